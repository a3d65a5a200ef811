//! Checks `import` and `failover` against the rest of the policy.

use super::Checker;
use crate::name::ServiceName;
use crate::policy::text::option_keys;
use crate::policy::{Origin, PolicyObject, SamenessGroup, ServiceOptions};

/// The keys that only the hosts of a service act on.
const KEYS_OF_HOSTS: [&str; 9] = [
    "transparent",
    "jwt",
    "host_connection_limit",
    "users",
    "authorize",
    "claim_headers",
    "preserve_source_address",
    "on_unhealthy",
    "proxy_protocol",
];

impl Checker<'_> {
    pub(super) fn import(&mut self, file: usize, table: &ServiceOptions) {
        let (name, Some(import)) = (&table.service, &table.options.import) else { return };
        let mut keys = option_keys(&table.options);
        keys.retain(|key| KEYS_OF_HOSTS.contains(key));
        if let Some(policy) = self.services.get(name) {
            keys.extend(policy.access.map(|_| "access"));
            keys.extend((!policy.subsets.is_empty()).then_some("subset"));
            keys.extend(policy.balance.locality.map(|_| "locality"));
        }
        for key in keys {
            let message = format!(
                "service.{name} has {key}, but it imports {import}: set that in {}",
                import.peer
            );
            self.error(file, table.origin.line, message);
        }
        if self.externals.contains_key(name) {
            let message = format!(
                "service.{name} has import, but it is an external service: remove one of them"
            );
            self.error(file, table.origin.line, message);
        }
    }

    /// Rejects the table `id` if `service` is an import, whose hosts would never see it.
    pub(super) fn not_of_import(
        &mut self, file: usize, service: &ServiceName, (id, origin): (&str, &Origin),
    ) {
        if let Some(import) = &self.index.options_of(service).import {
            let message = format!(
                "{id} has no effect, because {service} imports {import}: move it to {}",
                import.peer
            );
            self.error(file, origin.line, message);
        }
    }

    /// Rejects `object` if it is about a name that `group` uses for the service of a member.
    pub(super) fn not_of_member(
        &mut self, file: usize, object: &PolicyObject, group: &SamenessGroup,
    ) {
        if let Some(import) = group.import(object.service()).filter(|_| !object.is_companion()) {
            let message = format!(
                "{} has a name that stands for {import} of [sameness_group] ({}): rename the service",
                object.id(),
                group.origin
            );
            self.error(file, object.origin().line, message);
        }
    }

    pub(super) fn failover(&mut self, file: usize, table: &ServiceOptions) {
        let name = &table.service;
        for to in table.options.standbys() {
            let problem = match (self.non_http_reason(name), self.non_http_reason(to)) {
                _ if to == name => "that is the service itself".to_owned(),
                _ if [name, to].iter().any(|one| self.externals.contains_key(one)) => {
                    "external services have no failover: use circuit.fallback".to_owned()
                }
                _ if !self.services.contains_key(to) => {
                    format!("there is no [service.{to}]: add it, with import = \"{name}@PEER\"")
                }
                (None, Some(reason)) => reason,
                (Some(reason), None) => format!("that speaks HTTP, and {reason}"),
                (None, None) | (Some(_), Some(_)) => continue,
            };
            self.error(
                file,
                table.origin.line,
                format!("service.{name} fails over to {to}, but {problem}"),
            );
        }
    }
}
