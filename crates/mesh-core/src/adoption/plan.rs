//! What an admin asks of an adopted host. A plan holds only names, addresses and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::intercept::Net;
use crate::name::{NodeName, ServiceName};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::tomltext::string;
use crate::unit::UnitPath;

/// A program of a host that calls other hosts, listens on one port, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AdoptedInstance {
    /// The cgroup of the processes that call as the service.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub unit: Option<UnitPath>,
    /// The name or ID of their user.
    pub user: Option<String>,
    /// The port on which it listens.
    pub port: Option<u16>,
    /// Its address, if another program has the same port on another one.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub address: Option<IpAddr>,
    /// The clients that may go on connecting directly.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub except_from: BTreeSet<Net>,
    /// Whether every client may go on connecting directly.
    pub public: bool,
}

impl AdoptedInstance {
    /// Returns whether a connection to `server`, an address of its host, reaches this instance.
    pub fn listens_at(&self, server: SocketAddr) -> bool {
        self.port == Some(server.port()) && self.address.is_none_or(|own| own == server.ip())
    }

    /// Returns whether `client` may connect directly once the port is closed.
    pub fn excepts(&self, client: IpAddr) -> bool {
        self.public || self.except_from.iter().any(|net| net.contains(client))
    }

    /// Returns the service file that declares it.
    pub fn service_file(&self, service: &ServiceName) -> String {
        let transparent = if self.port.is_some() { "transparent = true\n" } else { "" };
        format!("[instance.{service}]\nservice = \"{service}\"\n{}{transparent}", self.keys())
    }

    /// Returns the keys that a service file and a proposal have in common.
    pub(super) fn keys(&self) -> String {
        let short = |unit: &UnitPath| {
            let name = unit.as_str().rsplit('/').next().unwrap_or_default();
            string(if name.parse().as_ref() == Ok(unit) { name } else { unit.as_str() })
        };
        let user = |user: &String| user.parse().map_or(string(user), |uid: u32| uid.to_string());
        let keys = [
            ("unit", self.unit.as_ref().map(short)),
            ("user", self.user.as_ref().map(user)),
            ("port", self.port.map(|port| port.to_string())),
            ("address", self.address.map(|address| format!("\"{address}\""))),
            ("public", self.public.then(|| "true".to_owned())),
        ];
        keys.into_iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", value?))).collect()
    }
}

/// The adopted programs of one host, and how far the switch has come there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HostPlan {
    /// The host's instance of each service.
    pub instances: BTreeMap<ServiceName, AdoptedInstance>,
    /// The services that the host calls directly, although they are transparent.
    pub paused: BTreeSet<ServiceName>,
    /// The local services whose audit has ended.
    pub enforced: BTreeSet<ServiceName>,
    /// The local services whose port refuses direct connections.
    pub closed: BTreeSet<ServiceName>,
    /// The local services whose new calls go directly, so that they can be removed.
    pub leaving: BTreeSet<ServiceName>,
}

/// The plan of a host, as the servers store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HostAdoption {
    /// What the host is to do.
    pub plan: HostPlan,
    /// If set, `plan` is a trial, and the host returns to this one after five minutes.
    pub fallback: Option<HostPlan>,
    /// The revision of the last change. A change must name the one that it replaces.
    pub revision: Option<Revision>,
    /// The time of the last change. The servers set it.
    pub changed_at: Option<UnixMillis>,
    /// The services that adoption has added to the node's policy. The servers set them.
    pub granted: BTreeSet<ServiceName>,
}

impl HostAdoption {
    /// How long a trial lasts, in milliseconds.
    pub const TRIAL_MS: u64 = 300_000;

    /// Returns the plan that applies at the time `now`.
    pub fn active_plan(&self, now: UnixMillis) -> &HostPlan {
        let has_lapsed = self.changed_at.is_none_or(|at| now >= at.plus(Self::TRIAL_MS));
        self.fallback.as_ref().filter(|_| has_lapsed).unwrap_or(&self.plan)
    }

    /// Returns the last plan that was no trial.
    pub fn confirmed_plan(&self) -> &HostPlan {
        self.fallback.as_ref().unwrap_or(&self.plan)
    }
}

/// Replaces the plans of some hosts at once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AdoptionChange {
    /// The new plans. An empty plan ends the adoption of its host.
    pub hosts: BTreeMap<NodeName, HostAdoption>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconfirmed_plan_lapses() {
        let plan = HostPlan { closed: ["db".parse().unwrap()].into(), ..HostPlan::default() };
        let changed_at = Some(UnixMillis(1_000));
        let mut adoption = HostAdoption { plan: plan.clone(), changed_at, ..Default::default() };
        assert_eq!(adoption.active_plan(UnixMillis(301_000)), &plan);
        adoption.fallback = Some(HostPlan::default());
        assert_eq!(adoption.active_plan(UnixMillis(300_999)), &plan);
        assert_eq!(adoption.active_plan(UnixMillis(301_000)), &HostPlan::default());
    }

    #[test]
    fn user_stays_text_in_the_service_file() {
        let user = Some("a\"\ncheck = [{ exec = [\"id\"] }]\n#".to_owned());
        let instance = AdoptedInstance { user, port: Some(80), ..Default::default() };
        let text = instance.service_file(&"web".parse().unwrap());
        assert!(!text.lines().any(|line| line.starts_with("check")), "{text}");
    }
}
