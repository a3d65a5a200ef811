//! The index from host names to external services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{EgressOptions, HostPattern};
use crate::name::ServiceName;
use crate::policy::External;

/// The size at which the index ends, which keeps it within one message to an agent.
const BYTES_MAX: usize = 2 << 20;
/// The size of an entry besides its host and its service.
const ENTRY_BYTES: usize = 64;
/// The most services of one host whose rules are consulted.
const CANDIDATES_MAX: usize = 16;

/// The hosts of all external services. State kind: *derived*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostIndex {
    hosts: BTreeMap<HostPattern, Vec<HostRule>>,
    /// The ports of the hosts that clients may dial by name, each with whether a wildcard or a
    /// gateway uses it.
    ports: BTreeMap<u16, bool>,
    /// By gateway, the services that name it in `via`.
    relayed: BTreeMap<ServiceName, BTreeSet<ServiceName>>,
    /// The ports of the networks among the hosts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    network_ports: BTreeSet<u16>,
    /// The services that did not fit.
    #[serde(skip)]
    omitted: BTreeSet<ServiceName>,
}

/// A service that has a certain host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HostRule {
    /// The service.
    pub service: ServiceName,
    /// Whether clients speak to the host themselves, rather than the mesh speaking HTTP or TLS.
    pub is_opaque: bool,
    /// Whether an admin added the host.
    is_by_admin: bool,
}

impl HostIndex {
    /// Indexes `externals`, each with its further keys and whether its protocol is HTTP.
    pub(crate) fn new<'a>(
        externals: impl Iterator<Item = (&'a External, Option<&'a EgressOptions>, bool)>,
    ) -> Self {
        let (mut index, mut entries) = (Self::default(), Vec::new());
        for (external, egress, is_http) in externals {
            let (service, via) = (&external.service, egress.and_then(|egress| egress.via.as_ref()));
            if let Some(gateway) = via {
                index.relayed.entry(gateway.clone()).or_default().insert(service.clone());
            }
            let is_opaque = external.tls.is_none() && !is_http;
            let exact = external.hosts.iter().filter(|_| external.discovery().is_none());
            let exact = exact.map(|host| (HostPattern::from(host), !host.is_remote_only()));
            let wildcards = egress.into_iter().flat_map(|egress| egress.wildcards.clone());
            for (host, is_by_admin) in exact.chain(wildcards.map(|host| (host, true))) {
                let is_marked = via.is_some() || host.is_wildcard();
                let rule = HostRule { service: service.clone(), is_opaque, is_by_admin };
                entries.push((host, rule, is_marked));
            }
        }
        entries.sort_by_key(|(_, rule, _)| !rule.is_by_admin);
        let mut bytes = 0;
        for (host, rule, is_marked) in entries {
            bytes += host.name().len() + rule.service.as_str().len() + ENTRY_BYTES;
            if bytes > BYTES_MAX {
                index.omitted.insert(rule.service);
                continue;
            }
            if host.network().is_some() {
                index.network_ports.insert(host.port());
            } else if rule.is_opaque && !host.is_address() {
                *index.ports.entry(host.port()).or_default() |= is_marked;
            }
            index.hosts.entry(host).or_default().push(rule);
        }
        index
    }

    /// Returns the services that `host` may stand for, in order. The first whose rules allow the
    /// caller gets the connection, or else the very first.
    ///
    /// An exact host wins, and then the longest suffix. An operator must not take over the names that
    /// other teams dial. So an operator's host counts first only for a caller that `declares` the
    /// service as an upstream, and for others only if the connection would fail without it.
    pub fn candidates(
        &self, host: &HostPattern, declares: impl Fn(&ServiceName) -> bool, may_pass: bool,
    ) -> Vec<&HostRule> {
        let best = |is_eligible: &dyn Fn(&HostRule) -> bool| {
            host.patterns().find_map(|pattern| {
                let all = self.hosts.get(&pattern)?.iter();
                let found: Vec<_> =
                    all.filter(|rule| rule.is_opaque && is_eligible(rule)).collect();
                (!found.is_empty()).then_some(found)
            })
        };
        let found = best(&|rule| rule.is_by_admin || declares(&rule.service));
        let mut found = found.or_else(|| best(&|_| !may_pass)).unwrap_or_default();
        if found.iter().any(|rule| declares(&rule.service)) {
            found.retain(|rule| declares(&rule.service));
        }
        found.truncate(CANDIDATES_MAX);
        found
    }

    /// Returns a service for which the mesh speaks HTTP or TLS to `host` itself.
    pub fn originating(&self, host: &HostPattern) -> Option<&ServiceName> {
        self.hosts.get(host)?.iter().find(|rule| !rule.is_opaque).map(|rule| &rule.service)
    }

    /// Like `originating`, for a service whose host an admin has added or that the caller `declares`.
    pub fn binding_origin(
        &self, host: &HostPattern, declares: impl Fn(&ServiceName) -> bool,
    ) -> Option<&ServiceName> {
        let all = self.hosts.get(host)?.iter().filter(|rule| !rule.is_opaque);
        let declared = all.clone().find(|rule| declares(&rule.service));
        declared.or_else(|| all.clone().find(|rule| rule.is_by_admin)).map(|rule| &rule.service)
    }

    /// Explains why `host` has no candidate, and what to do.
    pub fn explain_miss(&self, host: &HostPattern, caller: &str) -> String {
        match self.originating(host) {
            Some(service) => format!(
                "the mesh speaks HTTP or TLS to {host} itself: call it without TLS by its service's name, as in http://{service}.mesh"
            ),
            None => format!(
                "no external service has the host {host}; `mesh policy suggest {caller} --egress` proposes one"
            ),
        }
    }

    /// Returns `address` as a host, if a declared network has it.
    pub fn in_network(&self, address: SocketAddr) -> Option<HostPattern> {
        self.network_ports.get(&address.port())?;
        let host: HostPattern = address.to_string().parse().ok()?;
        let is_declared =
            |pattern: HostPattern| self.hosts.contains_key(&pattern) && pattern.network().is_some();
        let is_found = host.patterns().any(is_declared);
        is_found.then_some(host)
    }

    /// Removes what an agent without `Feature::EgressNetworks` cannot decode.
    pub(crate) fn remove_networks(&mut self) {
        self.network_ports.clear();
        self.hosts.retain(|host, _| host.network().is_none());
    }

    /// Returns whether the name that a client sends to `port` can matter.
    pub fn has_names_at(&self, port: u16) -> bool {
        self.inspects_port(port, false) || self.names_at_port(port).next().is_some()
    }

    /// Returns the exact host names with `port`.
    pub fn names_at_port(&self, port: u16) -> impl Iterator<Item = &HostPattern> {
        let hosts = self.hosts.keys().filter(move |host| host.port() == port);
        hosts.filter(|host| !host.is_wildcard() && !host.is_address())
    }

    /// Returns whether `port` is that of HTTPS, or of a host that clients dial by name. With `may_pass`,
    /// only wildcards and the hosts behind gateways count.
    pub fn inspects_port(&self, port: u16, may_pass: bool) -> bool {
        port == 443 || self.ports.get(&port).is_some_and(|is_marked| *is_marked || !may_pass)
    }

    /// Returns the services whose traffic leaves through `gateway`.
    pub fn relayed_by(&self, gateway: &ServiceName) -> impl Iterator<Item = &ServiceName> {
        self.relayed.get(gateway).into_iter().flatten()
    }

    /// Returns the services whose hosts exceed the size of the index.
    pub(crate) fn omitted(&self) -> &BTreeSet<ServiceName> {
        &self.omitted
    }
}
