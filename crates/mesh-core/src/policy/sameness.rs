//! `[sameness_group]`: the peers that run the same services as this mesh.
//!
//! The table is the same in every member, so it also lists this mesh. Nothing here needs to know which
//! member that is: a name that is no peer gets no export, has nothing to import, and makes no call.

use serde::{Deserialize, Serialize};

use super::{Origin, PeerService, Source};
use crate::catalog::ServiceGlob;
use crate::name::{Datacenter, ServiceName};

/// Separates the service from the peer in the name of an implicit import, as in `orders-at-east`.
const AT: &str = "-at-";

/// `[sameness_group]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SamenessGroup {
    /// The meshes, in the order of failover.
    pub members: Vec<Datacenter>,
    /// The names that mean the same service in every member.
    pub services: Vec<ServiceGlob>,
    /// Those of them that fail over to the other members.
    pub failover: Vec<ServiceGlob>,
    /// See [`Failover::spill_percent`](super::Failover::spill_percent).
    pub spill_percent: Option<u32>,
    /// See [`Failover::return_after_ms`](super::Failover::return_after_ms).
    pub return_after_ms: u64,
    /// The members whose logins and API keys are valid here.
    pub trust_users: Vec<Datacenter>,
    /// Where it is defined.
    pub origin: Origin,
}

impl SamenessGroup {
    /// Returns whether `service` is the same in every member.
    pub fn shares(&self, service: &ServiceName) -> bool {
        self.services.iter().any(|glob| glob.matches(service)) && self.import(service).is_none()
    }

    pub(crate) fn fails_over(&self, service: &ServiceName) -> bool {
        self.failover.iter().any(|glob| glob.matches(service))
    }

    /// Returns the service of a member that `name` stands for, if it is an implicit import.
    pub fn import(&self, name: &ServiceName) -> Option<PeerService> {
        let import = self.members.iter().find_map(|member| {
            let service = name.as_str().strip_suffix(member.as_str())?.strip_suffix(AT)?;
            Some(PeerService::new(member.clone(), service.parse().ok()?))
        });
        import.filter(|import| self.shares(&import.service))
    }

    /// Adds the same callers in each member to `sources`, which are those of a grant.
    pub(crate) fn widen(&self, sources: &mut Vec<Source>) {
        if let [Source::Conditional(conditions)] = sources.as_mut_slice() {
            return self.widen(&mut conditions.from);
        }
        let mut shared: Vec<_> = sources.iter().flat_map(|source| self.among(source)).collect();
        shared.sort();
        shared.dedup();
        for member in &self.members {
            let of_member = |services: &ServiceGlob| {
                let dc = Some(member.clone());
                match services.exact_name().and_then(|name| name.parse().ok()) {
                    Some(service) => Source::Service { service, dc },
                    None => Source::Pattern { services: services.clone(), dc },
                }
            };
            let added = shared.iter().map(of_member).filter(|source| !sources.contains(source));
            sources.extend(Vec::from_iter(added));
        }
    }

    /// Returns the shared services among those that `source` names without a datacenter.
    fn among(&self, source: &Source) -> Vec<ServiceGlob> {
        let named: Option<ServiceGlob> = match source {
            Source::Any => return self.services.clone(),
            Source::Service { service, dc: None } => service.as_str().parse().ok(),
            Source::Pattern { services, dc: None } => Some(services.clone()),
            Source::Service { .. }
            | Source::Pattern { .. }
            | Source::Node(_)
            | Source::Spiffe(_)
            | Source::Conditional(_) => None,
        };
        match named {
            Some(named) if self.services.iter().any(|glob| glob.covers(&named)) => vec![named],
            Some(named) => {
                self.services.iter().filter(|glob| named.covers(glob)).cloned().collect()
            }
            None => Vec::new(),
        }
    }
}

/// Returns the local name for what `peer` calls `name`, unless that is too long.
pub fn name_at<T: std::str::FromStr + std::fmt::Display>(name: &T, peer: &Datacenter) -> Option<T> {
    format!("{name}{AT}{peer}").parse().ok()
}

/// Returns whether `name` may be that of an implicit import. This needs no policy.
pub fn may_be_implicit_import(name: &ServiceName) -> bool {
    name.as_str().contains(AT)
}
