//! The reasons for which an operator, or a stopping unit, takes an instance out of service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{CheckStatus, Health, InstanceSpec};

/// The name of the check by which an agent reports that an instance is under maintenance.
pub const MAINTENANCE: &str = "maintenance";
/// The name of the check by which an agent reports that an instance is drained.
pub const DRAINED: &str = "drained";

/// Why an instance receives no new requests even though it may be healthy. The two reasons are
/// independent: restarting a unit ends its drain, but not maintenance that an operator set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutOfServiceReason {
    /// The reason given to `mesh service maintenance`.
    pub maintenance: Option<String>,
    /// The reason given to `mesh service drain`.
    pub drained: Option<String>,
}

impl OutOfServiceReason {
    /// Returns whether the instance is in service.
    pub fn is_none(&self) -> bool {
        self.maintenance.is_none() && self.drained.is_none()
    }

    /// Returns a short description such as `maintenance: a disk`, or `None` if the instance is in
    /// service.
    pub fn reason(&self) -> Option<String> {
        let describe = |what: &str, reason: &Option<String>| match reason.as_deref()? {
            "" => Some(what.to_owned()),
            reason => Some(format!("{what}: {reason}")),
        };
        describe(MAINTENANCE, &self.maintenance).or_else(|| describe(DRAINED, &self.drained))
    }

    /// Parses the result of [`reason`](Self::reason), which is all that the API sends.
    pub fn from_reason(text: &str) -> Self {
        let (what, reason) = text.split_once(": ").unwrap_or((text, ""));
        let reason_for = |name| (what == name).then(|| reason.to_owned());
        Self { maintenance: reason_for(MAINTENANCE), drained: reason_for(DRAINED) }
    }

    /// Returns the instance's effective health, given the `health` from its checks. Each reason is
    /// added to `checks` as a failing check, so that other hosts can see it. A critical instance
    /// stays critical.
    pub fn cover(&self, health: Health, checks: &mut BTreeMap<String, CheckStatus>) -> Health {
        for (name, reason) in [(MAINTENANCE, &self.maintenance), (DRAINED, &self.drained)] {
            if let Some(reason) = reason {
                let status = CheckStatus { passing: false, output: reason.clone() };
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
    /// Returns why the instance is out of service, from the checks that `OutOfServiceReason::cover`
    /// added.
    pub fn out(&self) -> OutOfServiceReason {
        let reason = |name| self.checks.get(name).map(|status: &CheckStatus| status.output.clone());
        OutOfServiceReason { maintenance: reason(MAINTENANCE), drained: reason(DRAINED) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_round_trips() {
        for text in ["maintenance", "maintenance: a: b", "drained", "drained: maintenance"] {
            assert_eq!(OutOfServiceReason::from_reason(text).reason().as_deref(), Some(text));
        }
        assert!(OutOfServiceReason::from_reason("another reason").is_none());
    }

    #[test]
    fn out_of_service_instance_drains_and_reports_reason() {
        let out = |maintenance: Option<&str>, drained: Option<&str>| OutOfServiceReason {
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
            assert_eq!(spec.out(), out, "the reason can be recovered from the checks");
        }
    }
}
