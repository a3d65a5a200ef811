//! [`Out`]: why a person, or a unit that stops, took an instance out of service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{CheckStatus, Health, InstanceSpec};

/// The check by which an agent says that an instance is under maintenance.
pub const MAINTENANCE: &str = "maintenance";
/// The check by which it says that an instance is drained.
pub const DRAINED: &str = "drained";

/// Why an instance takes no new calls though it may work. The two are apart: a unit that starts again is
/// back from being drained, and stays under the maintenance that a person wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Out {
    /// By `mesh service maintenance`, with the reason.
    pub maintenance: Option<String>,
    /// By `mesh service drain`, with the reason.
    pub drained: Option<String>,
}

impl Out {
    /// Whether it is in service.
    pub fn is_none(&self) -> bool {
        self.maintenance.is_none() && self.drained.is_none()
    }

    /// In a few words, such as `maintenance: a disk`; `None` if it is in service.
    pub fn reason(&self) -> Option<String> {
        let said = |what: &str, why: &Option<String>| match why.as_deref()? {
            "" => Some(what.to_owned()),
            why => Some(format!("{what}: {why}")),
        };
        said(MAINTENANCE, &self.maintenance).or_else(|| said(DRAINED, &self.drained))
    }

    /// The health of an instance whose checks come to `health`, and what is added to `checks`: who calls
    /// elsewhere is told why. What fails stays failing.
    pub fn cover(&self, health: Health, checks: &mut BTreeMap<String, CheckStatus>) -> Health {
        for (name, why) in [(MAINTENANCE, &self.maintenance), (DRAINED, &self.drained)] {
            if let Some(why) = why {
                let status = CheckStatus { passing: false, output: why.clone() };
                checks.insert(name.to_owned(), status);
            }
        }
        match health {
            Health::Passing if !self.is_none() => Health::Draining,
            Health::Passing | Health::Critical | Health::Draining => health,
        }
    }
}

impl InstanceSpec {
    /// Why its host took it out of service, as its agent said by [`Out::cover`].
    pub fn out(&self) -> Out {
        let why = |name| self.checks.get(name).map(|status: &CheckStatus| status.output.clone());
        Out { maintenance: why(MAINTENANCE), drained: why(DRAINED) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_out_takes_no_new_calls_and_says_why() {
        let out = |maintenance: Option<&str>, drained: Option<&str>| Out {
            maintenance: maintenance.map(str::to_owned),
            drained: drained.map(str::to_owned),
        };
        let (passing, critical) = (Health::Passing, Health::Critical);
        let cases = [
            (out(None, None), passing, Health::Passing, None),
            (out(Some("a disk"), None), passing, Health::Draining, Some("maintenance: a disk")),
            (out(None, Some("")), passing, Health::Draining, Some("drained")),
            (out(Some("x"), Some("y")), passing, Health::Draining, Some("maintenance: x")),
            (out(None, Some("it stops")), critical, Health::Critical, Some("drained: it stops")),
        ];
        for (out, health, want, reason) in cases {
            let mut checks = BTreeMap::new();
            assert_eq!(out.cover(health, &mut checks), want, "{out:?}");
            assert_eq!(out.reason().as_deref(), reason);
            assert_eq!(out.is_none(), reason.is_none());
            let spec = InstanceSpec {
                id: "web-1".parse().unwrap(),
                service: "web".parse().unwrap(),
                port: 80,
                weight: InstanceSpec::WEIGHT,
                meta: BTreeMap::new(),
                upstreams: Vec::new(),
                health,
                checks,
            };
            assert_eq!(spec.out(), out, "the servers know it as it is");
        }
    }
}
