//! Finds a change that would give a working instance a service that the servers refuse. Pure.

use mesh_core::catalog::ServiceGlob;
use mesh_core::hostfile::InstanceDefinition;
use mesh_core::name::ServiceName;

use super::renames::is_same_application;

/// The services that this node may host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AllowedServices {
    /// This process has not reached a server yet.
    Unknown,
    /// The servers are too old to say.
    Any,
    Only(Vec<ServiceGlob>),
}

impl AllowedServices {
    /// Returns why `new` must not take the place of `old`.
    pub(super) fn find_refusal(
        &self, old: &InstanceDefinition, new: &InstanceDefinition,
    ) -> Option<String> {
        let service = &new.file.service;
        let is_successor = old.file.id == new.file.id || is_same_application(old, new);
        if !is_successor || *service == old.file.service {
            return None;
        }
        match self {
            Self::Unknown => Some(format!(
                "no server has confirmed yet that this node may host {service}: check the agent's connection"
            )),
            Self::Any => None,
            Self::Only(globs) => {
                let allows = |name: &ServiceName| globs.iter().any(|glob| glob.matches(name));
                (allows(&old.file.service) && !allows(service)).then(|| {
                    format!(
                        "this node may not host {service}: correct the name, or run `mesh node allow NODE {service}`"
                    )
                })
            }
        }
    }
}
