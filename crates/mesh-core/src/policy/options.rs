//! The keys of `[service.NAME]` that control how the proxy forwards messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::companions::{print_texts, quoted};
use super::keys::{Key, KeyTable, key};
use super::text::{authorize, foreign_names, options as text, peer, spiffe, user};
use super::{
    AcmeOptions, ExternalAuthz, Failover, IssuerOptions, Mirror, OptionsByRoute, Origin,
    PeerService, RouteOptions, RuleId, RuleOptions, SiteOptions, Source, UserSource,
};
use crate::catalog::{HostAddresses, InstanceAttributes, KeyHash, RemovedHost};
use crate::feature::Feature;
use crate::name::secret_id::SecretId;
use crate::name::{Datacenter, InstanceId, NodeName, ServiceName, SiteName, UserSourceName};
use crate::peer_trust::PeerTrust;
use crate::policy::egress::{EgressOptions, HostIndex};
use crate::revision::Revision;
use crate::tomltext::strings;

/// How the proxy forwards the traffic of one service. The default is what a service gets that sets
/// none of these keys.
///
/// These keys are an object of their own, at feature level 4, so that servers and agents of earlier
/// levels never have to decode them. A new field must be omitted while it is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ProxyOptions {
    /// Callers whose `Forwarded`, `X-Forwarded-*` and `X-Real-IP` headers reach the application.
    pub trusted_proxies: Vec<Source>,
    /// Protocols besides WebSocket that a request may upgrade to although the service has HTTP
    /// rules.
    pub upgrades: Vec<String>,
    /// Whether header names keep their case between HTTP/1.1 ends.
    pub preserve_header_case: bool,
    /// Whether each TCP connection to the application begins with a PROXY protocol v2 header.
    pub proxy_protocol: bool,
    /// Bytes whose escapes `path_allows` lists, besides `%2F`.
    pub path_escapes: BTreeSet<u8>,
    /// The largest header section of a request or response, in KiB.
    pub max_header_kib: Option<u32>,
    /// The most concurrent streams on one HTTP/2 connection of a caller.
    pub max_concurrent_streams: Option<u32>,
    /// Services whose operators may route, mirror or fall back to this service. The servers check
    /// it when policy is applied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accept_routes_from: Vec<ServiceName>,
    /// The end-user credentials that the service accepts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<UserSourceName, UserSource>,
    /// The external authorization service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorize: Option<ExternalAuthz>,
    /// Whether the instances are members of a cluster: an address means one member, and a member
    /// that is down refuses connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clustered: bool,
    /// Whether applications cannot tell the service from one outside the mesh: callers' hosts
    /// redirect its addresses, and those behave as they do with `clustered`. Agents get the
    /// effective value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transparent: Option<bool>,
    /// The addresses of the hosts that have several, if each means one host. Servers add them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<NodeName, HostAddresses>,
    /// The removed hosts that ran the service. Servers add them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_hosts: BTreeMap<NodeName, RemovedHost>,
    /// The transparent services whose rules allow this one. Servers add them for its hosts.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub callees: BTreeSet<ServiceName>,
    /// Whether the application sees its callers' real addresses. `None` follows `clustered` and
    /// `transparent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preserve_source_address: Option<bool>,
    /// What happens to the balanced connections of an instance whose checks fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_unhealthy: Option<OnUnhealthy>,
    /// How long established connections wait for an agent that does not respond, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_timeout_ms: Option<u64>,
    /// The most connections and requests that the service holds in one agent, as a caller and again
    /// as a callee.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_connection_limit: Option<u32>,
    /// Ports of the service's name that reach every instance, whatever port that listens on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The attributes of the instances that have any. Servers add them for agents.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<NodeName, BTreeMap<InstanceId, InstanceAttributes>>,
    /// The meters and quotas. Servers add them for agents, so stored policy never has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metering: Option<std::sync::Arc<super::Metering>>,
    /// The current step of the service's rollout. Servers add it when they send the options.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Box<super::CanarySplit>>,
    /// The gates of an unconfirmed policy version that affects the service. Servers add them too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial_gates: Option<Box<super::GateSet>>,
    /// The further keys of the service's routes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: OptionsByRoute,
    /// The further keys of the service's rules. Only the agents that enforce those get them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: BTreeMap<RuleId, RuleOptions>,
    /// The further keys of the sites that the service is the gateway of. Only its hosts get them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sites: BTreeMap<SiteName, SiteOptions>,
    /// The further keys of the issuers that the service's users and sites have. Only its hosts get
    /// them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub issuers: BTreeMap<ServiceName, IssuerOptions>,
    /// The same for the ACME servers of its sites.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub acme: BTreeMap<ServiceName, AcmeOptions>,
    /// The further keys of the service's rollout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout_keys: Option<super::RolloutOptions>,
    /// By lowercase header name, the claim that the application gets in it. Only its hosts get
    /// them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_headers: BTreeMap<String, String>,
    /// `authorize.sign_in`: where a browser goes if the check responds with 401.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sign_in: Option<String>,
    /// `authorize.skip_paths`: path prefixes that are not checked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchecked_paths: Vec<String>,
    /// The `x-forwarded-*` entries of `authorize.set_headers`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forwarded_by_hook: Vec<String>,
    /// Whether an external service gets the Host header of a site's clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub preserve_host: bool,
    /// The further keys of `[external.NAME]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<Box<EgressOptions>>,
    /// The hosts of all external services. Servers add it to the options of one reserved name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_index: Option<std::sync::Arc<HostIndex>>,
    /// The service of a peer that this name stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<PeerService>,
    /// Where callers go while the service cannot take their traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// The callers that may not use a standby. Servers add them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failover_bars: Vec<super::FailoverBar>,
    /// Whether this import is the same service in another member of `[sameness_group]`, and so has
    /// the same subsets. Servers add it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_counterpart: bool,
    /// The imports that have further members of this cluster. Servers add them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remote_members: Vec<ServiceName>,
    /// The peers that the service is exported to. Servers add them for its hosts.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub exported_to: BTreeSet<Datacenter>,
    /// A peer and its trust. Servers add it to the options of one reserved name for each peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_trust: Option<(Datacenter, std::sync::Arc<PeerTrust>)>,
    /// The healthy instances of `catalog/register`. Servers add them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agentless: Vec<crate::consul::agentless::AgentlessService>,
    /// The audiences for which the service gets JWTs, by the names of their files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub jwt: BTreeMap<String, String>,
    /// The `sub` of its JWTs, in place of its SPIFFE ID. Only an admin can grant it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt_subject: Option<String>,
    /// The DNS names in its certificates. Only an admin can grant them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_names: Vec<String>,
    /// The issuer of the mesh's JWTs. Servers add it for the service's hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt_issuer: Option<std::sync::Arc<super::spiffe::JwtIssuer>>,
}

/// The values of `on_unhealthy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnUnhealthy {
    /// Open connections stay. This is the default.
    Keep,
    /// Open connections are reset, so that their clients connect to another instance.
    Close,
}

impl KeyTable for ProxyOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("trusted_proxies", trusted_proxies, ProxyOptions, text::callers, text::print_sources),
        key!("upgrades", upgrades, ProxyOptions, text::upgrades, strings),
        key!("preserve_header_case", preserve_header_case, ProxyOptions, text::flag, text::show),
        key!("proxy_protocol", proxy_protocol, ProxyProtocol, text::flag, text::show),
        key!("max_header_size", max_header_kib, ProxyOptions, text::header_kib, text::print_kib, optional),
        key!("max_concurrent_streams", max_concurrent_streams, ProxyOptions, text::streams, text::show, optional),
        key!("accept_routes_from", accept_routes_from, ProxyOptions, text::services, strings),
        key!("users", users, EndUsers, text::users, text::print_users),
        key!("claim_headers", claim_headers, ClaimHeaders, user::claim_headers, print_texts),
        Key {
            print: authorize::print,
            ..key!("authorize", authorize, ExternalAuthorization, text::authorize, |_| String::new(), optional)
        },
        // It is printed with the other entries.
        key!("authorize.set_headers", forwarded_by_hook, ClaimHeaders, authorize::forwarded_headers, |_| String::new()),
        key!("authorize.sign_in", sign_in, AuthorizeSettings, authorize::sign_in, quoted, optional),
        key!("authorize.skip_paths", unchecked_paths, AuthorizeSettings, authorize::skip_paths, strings),
        key!("preserve_host", preserve_host, ExternalSites, text::flag, text::show),
        key!("clustered", clustered, SourceAddresses, text::flag, text::show),
        key!("transparent", transparent, Transparency, text::flag, text::show, optional),
        key!("preserve_source_address", preserve_source_address, SourceAddresses, text::flag, text::show, optional),
        key!("on_unhealthy", on_unhealthy, ConnectionOptions, text::on_unhealthy, text::print_on_unhealthy, optional),
        key!("peer_timeout", peer_timeout_ms, ConnectionOptions, text::peer_timeout, text::print_duration, optional),
        key!("host_connection_limit", host_connection_limit, HostConnectionLimit, text::connection_limit, text::show, optional),
        key!("ports", ports, ServicePorts, text::ports, text::print_ports),
        key!("import", import, Peers, peer::import, peer::print_import, optional),
        key!("failover", failover, Peers, peer::failover, peer::print_failover, optional),
        key!("jwt", jwt, WorkloadJwts, spiffe::audiences, print_texts),
        key!("jwt_subject", jwt_subject, ForeignNames, foreign_names::subject, quoted, optional),
        key!("dns_names", dns_names, ForeignNames, foreign_names::dns_names, strings),
    ];
}

impl ProxyOptions {
    /// The feature level that introduced these options.
    pub const LEVEL: u32 = Feature::ProxyOptions.level();
    /// The default `max_header_size`, in KiB.
    pub const HEADER_KIB: u32 = 64;
    /// The lowest `max_header_size`. It is the fixed limit of older agents, so they never exceed
    /// the configured value.
    pub const HEADER_KIB_MIN: u32 = 16;
    /// The highest `max_header_size`.
    pub const HEADER_KIB_MAX: u32 = 256;
    /// The default `max_concurrent_streams`.
    pub const STREAMS: u32 = 1_000;
    /// The lowest `max_concurrent_streams`: the fixed limit of earlier agents.
    pub const STREAMS_MIN: u32 = 100;
    /// The highest `max_concurrent_streams`.
    pub const STREAMS_MAX: u32 = 10_000;
    /// The default `peer_timeout`, in milliseconds. TCP doubles its retransmission interval, so it
    /// can take two minutes to recover from one minute of packet loss.
    pub const PEER_TIMEOUT_MS: u64 = 180_000;
    /// The lowest `peer_timeout`: the fixed limit of earlier agents.
    pub const PEER_TIMEOUT_MS_MIN: u64 = 5_000;
    /// The highest `peer_timeout`, which is about when Linux gives up on a direct connection.
    pub const PEER_TIMEOUT_MS_MAX: u64 = 900_000;

    /// The default, as a constant.
    pub const DEFAULT: Self = Self {
        trusted_proxies: Vec::new(),
        upgrades: Vec::new(),
        preserve_header_case: false,
        proxy_protocol: false,
        path_escapes: BTreeSet::new(),
        max_header_kib: None,
        max_concurrent_streams: None,
        accept_routes_from: Vec::new(),
        users: BTreeMap::new(),
        authorize: None,
        clustered: false,
        transparent: None,
        addresses: BTreeMap::new(),
        removed_hosts: BTreeMap::new(),
        callees: BTreeSet::new(),
        preserve_source_address: None,
        on_unhealthy: None,
        peer_timeout_ms: None,
        host_connection_limit: None,
        ports: Vec::new(),
        instances: BTreeMap::new(),
        metering: None,
        rollout: None,
        rollout_keys: None,
        trial_gates: None,
        routes: BTreeMap::new(),
        rules: BTreeMap::new(),
        sites: BTreeMap::new(),
        issuers: BTreeMap::new(),
        acme: BTreeMap::new(),
        claim_headers: BTreeMap::new(),
        sign_in: None,
        unchecked_paths: Vec::new(),
        forwarded_by_hook: Vec::new(),
        preserve_host: false,
        egress: None,
        host_index: None,
        import: None,
        failover: None,
        failover_bars: Vec::new(),
        is_counterpart: false,
        remote_members: Vec::new(),
        exported_to: BTreeSet::new(),
        peer_trust: None,
        agentless: Vec::new(),
        jwt: BTreeMap::new(),
        jwt_subject: None,
        dns_names: Vec::new(),
        jwt_issuer: None,
    };

    /// Moves the part that agents get with the access rules to `other`.
    pub fn move_access_part(&mut self, other: &mut Self) {
        other.rules.append(&mut self.rules);
        other.sites.append(&mut self.sites);
        other.issuers.append(&mut self.issuers);
        other.acme.append(&mut self.acme);
        other.claim_headers.append(&mut self.claim_headers);
        other.exported_to.append(&mut self.exported_to);
        other.callees.append(&mut self.callees);
        other.jwt_issuer = self.jwt_issuer.take().or(other.jwt_issuer.take());
    }

    /// Returns the further keys of the site `name`.
    pub fn site(&self, name: &SiteName) -> &SiteOptions {
        static DEFAULT: LazyLock<SiteOptions> = LazyLock::new(SiteOptions::default);
        self.sites.get(name).unwrap_or(&DEFAULT)
    }

    /// Returns the further keys of the issuer `name`.
    pub fn issuer(&self, name: &ServiceName) -> &IssuerOptions {
        static DEFAULT: LazyLock<IssuerOptions> = LazyLock::new(IssuerOptions::default);
        self.issuers.get(name).unwrap_or(&DEFAULT)
    }

    /// Returns the mirrors that its routes and those of its sites have after their first.
    pub fn further_mirrors(&self) -> impl Iterator<Item = &Mirror> {
        let of_sites = self.sites.values().flat_map(|site| site.routes.values());
        self.routes.values().chain(of_sites).flat_map(|route| &route.mirrors)
    }

    /// Returns the services that `failover` lists.
    pub fn standbys(&self) -> &[ServiceName] {
        self.failover.as_ref().map_or(&[], |failover| &failover.to)
    }

    /// Returns the newest feature that the keys use.
    pub(crate) fn feature(&self) -> Feature {
        let features = (self.key_features())
            .chain(self.routes.values().flat_map(RouteOptions::key_features))
            .chain(self.rules.values().flat_map(RuleOptions::key_features))
            .chain(self.sites.values().flat_map(SiteOptions::features))
            .chain(self.issuers.values().flat_map(IssuerOptions::key_features))
            .chain(self.acme.values().flat_map(AcmeOptions::key_features))
            .chain(self.rollout_keys.iter().flat_map(KeyTable::key_features))
            .chain(self.egress.iter().map(|egress| egress.feature()))
            .chain(
                self.failover.iter().filter(|it| it.to.is_empty()).map(|_| Feature::SamenessGroups),
            )
            .chain((self.import.is_some() && self.clustered).then_some(Feature::ExportDetails))
            .chain((!self.exported_to.is_empty()).then_some(Feature::Peers));
        Feature::newest(features).unwrap_or(Feature::ProxyOptions)
    }

    /// Returns whether the application sees its callers' real addresses.
    pub fn preserves_source_address(&self) -> bool {
        self.preserve_source_address.unwrap_or(self.pins_addresses())
    }

    /// Returns whether the key `transparent` is true.
    pub fn is_transparent(&self) -> bool {
        self.transparent == Some(true)
    }

    /// Returns whether a host's address means the instance on that host, and `connect` fails while
    /// that does not listen.
    pub fn pins_addresses(&self) -> bool {
        self.clustered || self.is_transparent()
    }

    /// Returns the attributes of `instance` on `node`, if it has any.
    pub fn attributes(
        &self, node: &NodeName, instance: &InstanceId,
    ) -> Option<&InstanceAttributes> {
        self.instances.get(node)?.get(instance)
    }

    /// Returns the attributes of all instances that have any.
    pub fn all_attributes(&self) -> impl Iterator<Item = &InstanceAttributes> {
        self.instances.values().flat_map(BTreeMap::values)
    }

    /// The largest header section, in bytes.
    pub fn max_header_bytes(&self) -> usize {
        (self.max_header_kib.unwrap_or(Self::HEADER_KIB) as usize) << 10
    }

    /// The most concurrent streams on one HTTP/2 connection.
    pub fn max_streams(&self) -> usize {
        self.max_concurrent_streams.unwrap_or(Self::STREAMS) as usize
    }
}

/// The [`ProxyOptions`] of a service that sets any: an object of policy, and a resource for agents.
///
/// In policy, one that follows a table other than a service holds only the further keys of that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// The service. A table for the whole mesh has a reserved name, which is not stored.
    #[serde(default = "whole_mesh", skip_serializing_if = "is_whole_mesh")]
    pub service: ServiceName,
    /// Its options.
    pub options: ProxyOptions,
    /// Where the table is.
    pub origin: Origin,
    /// Whether an agent gets this with the service's access rules instead of its routes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_access: bool,
    /// How the parts of a large edge in the same batch combine. Only servers set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edge_change: Option<Box<EdgeChange>>,
    /// The table, if this object of policy is one of its own. Agents never get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) added: Option<Box<super::AddedTable>>,
}

fn whole_mesh() -> ServiceName {
    ServiceName::whole_mesh().clone()
}

fn is_whole_mesh(service: &ServiceName) -> bool {
    service == ServiceName::whole_mesh()
}

/// Says that a service's edge arrives in parts. The first has everything but sites, secrets and API
/// keys. The others have those of them that are new or have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EdgeChange {
    /// The revision of the access rules whose edge this changes. With `None` the parts are
    /// complete.
    pub base: Option<Revision>,
    /// The sites to remove before the parts are added.
    pub removed_sites: Vec<SiteName>,
    /// The same for secrets.
    pub removed_secrets: Vec<SecretId>,
    /// The same for API keys.
    pub removed_keys: Vec<KeyHash>,
}

impl ServiceOptions {
    /// The `options` of `service`, declared at `origin`.
    pub fn new(service: ServiceName, options: ProxyOptions, origin: Origin) -> Self {
        Self { service, options, origin, follows_access: false, edge_change: None, added: None }
    }

    /// Returns whether this object of policy belongs to `[service.NAME]`, and not to another table.
    pub(crate) fn is_of_service(&self) -> bool {
        let ProxyOptions { rules, sites, issuers, acme, egress, rollout_keys, .. } = &self.options;
        let is_other = !(rules.is_empty() && sites.is_empty()) || self.added.is_some();
        !is_other
            && !self.is_of_defaults()
            && issuers.is_empty()
            && acme.is_empty()
            && egress.is_none()
            && rollout_keys.is_none()
    }

    /// Returns whether this object of policy holds the further keys of `[defaults]`.
    pub(crate) fn is_of_defaults(&self) -> bool {
        self.added.is_none() && is_whole_mesh(&self.service)
    }

    /// Returns the ID of the table that this object of policy belongs to.
    pub fn table_id(&self) -> String {
        if let Some(added) = &self.added {
            return added.table().id();
        }
        if self.is_of_defaults() {
            return "defaults".to_owned();
        }
        let (ProxyOptions { rules, sites, issuers, acme, .. }, name) =
            (&self.options, &self.service);
        match (rules.keys().next(), sites.keys().next()) {
            (Some(rule), _) => rule.to_string(),
            (None, Some(site)) => format!("site.{site}"),
            (None, None) if !issuers.is_empty() => format!("issuer.{name}"),
            (None, None) if !acme.is_empty() => format!("acme.{name}"),
            (None, None) if self.options.egress.is_some() => format!("external.{name}"),
            (None, None) if self.options.rollout_keys.is_some() => format!("rollout.{name}"),
            (None, None) => format!("service.{name}"),
        }
    }
}

/// Returns whether `protocol`, a token of an `Upgrade` header, would continue as HTTP or TLS. The
/// proxy never tunnels those, because the requests inside would bypass its rules and could forge
/// `x-mesh-caller`.
pub fn is_http_upgrade(protocol: &str) -> bool {
    let name = protocol.split('/').next().unwrap_or_default();
    ["h2c", "h2", "http", "tls"].iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Whether `text` is a protocol name with an optional version (RFC 9110 §7.8).
pub fn is_upgrade_protocol(text: &str) -> bool {
    let is_token_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    text.splitn(2, '/').all(|token| !token.is_empty() && token.bytes().all(is_token_byte))
}
