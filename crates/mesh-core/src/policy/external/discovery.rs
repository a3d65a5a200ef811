//! External services whose endpoints come from a registry source.
//!
//! The fields of [`External`] are released, so such a service has one [`ExternalHost`] that carries
//! a [`Discovery`] in place of an address. In a policy file it holds only the query. The
//! per-service index adds what agents report, and callers receive the endpoints with the routes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::{External, ExternalHost, is_host_local};
use crate::name::{NodeName, ServiceName, ZoneName};
use crate::time::UnixMillis;
use crate::tomltext::{inline, string, strings};

/// The `source` key of `[external.NAME]`: what to look up, and in which registry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SourceQuery {
    /// The source. A node may run it if its node policy allows this name.
    pub name: ServiceName,
    /// The service's name in the registry.
    pub service: Option<String>,
    /// The name or number of a port.
    pub port: Option<String>,
    /// Tags that an endpoint must have.
    pub tags: Vec<String>,
    /// Labels that an endpoint must have.
    pub labels: BTreeMap<String, String>,
    /// Whether callers connect to loopback addresses that the registry lists.
    pub allow_loopback: bool,
}

/// An endpoint that a registry lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiscoveredEndpoint {
    /// Its address or host name, and its port.
    #[serde(deserialize_with = "written_host")]
    pub host: ExternalHost,
    /// Whether it is used only when the other endpoints fail.
    pub backup: bool,
    /// Its load balancing weight, from 1 to 1000.
    pub weight: u32,
    /// Its zone.
    pub zone: Option<ZoneName>,
}

/// The latest report about one external service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SyncStatus {
    /// The node that sent it.
    pub node: NodeName,
    /// The source's type, such as `consul`.
    pub kind: String,
    /// When it was sent.
    pub reported_at: UnixMillis,
    /// When the endpoints were last known to match the registry.
    pub synced_at: Option<UnixMillis>,
    /// Why the registry cannot be read.
    pub error: Option<String>,
}

/// A query and its latest result. State kind: *replicated*. Requires feature level 4.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Discovery {
    /// What to look up.
    pub query: SourceQuery,
    /// The last complete listing, sorted.
    pub endpoints: Arc<Vec<DiscoveredEndpoint>>,
    /// The latest report. Callers do not receive it.
    pub status: Option<SyncStatus>,
}

impl SourceQuery {
    /// Returns whether callers may connect to `address`. Nobody reviews what a registry lists, so
    /// this applies to an admin's services too.
    pub fn permits(&self, address: IpAddr) -> bool {
        !is_host_local(address) || (self.allow_loopback && address.to_canonical().is_loopback())
    }

    /// Like [`permits`](Self::permits), as far as that is known without resolving a name.
    pub fn permits_host(&self, host: &ExternalHost) -> bool {
        match host.name().parse() {
            Ok(address) => self.permits(address),
            Err(_) => self.allow_loopback || !host.is_local(),
        }
    }
}

impl fmt::Display for SourceQuery {
    /// Writes the query as an inline TOML table.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = |port: &str| port.parse().map_or_else(|_| string(port), |n: u16| n.to_string());
        let labels = || inline(self.labels.iter().map(|(key, value)| (key, string(value))));
        let pairs = [
            ("name", Some(string(self.name.as_str()))),
            ("service", self.service.as_deref().map(string)),
            ("port", self.port.as_deref().map(port)),
            ("tags", (!self.tags.is_empty()).then(|| strings(&self.tags))),
            ("labels", (!self.labels.is_empty()).then(labels)),
            ("allow_loopback", self.allow_loopback.then(|| "true".to_owned())),
        ];
        f.write_str(&inline(pairs.into_iter().filter_map(|(key, value)| Some((key, value?)))))
    }
}

impl DiscoveredEndpoint {
    /// The maximum number of endpoints of one service.
    pub const PER_SERVICE_MAX: usize = 5_000;
    /// The highest weight.
    pub const WEIGHT_MAX: u32 = 1_000;

    /// Creates an endpoint of weight 1.
    pub fn new(host: ExternalHost) -> Self {
        Self { host, backup: false, weight: 1, zone: None }
    }
}

impl Discovery {
    /// Returns the discovery among the `hosts` of an external service, if it has a source.
    pub fn of(hosts: &[ExternalHost]) -> Option<&Self> {
        hosts.first()?.discovery.as_deref()
    }

    /// Returns the endpoints that the query permits.
    pub fn permitted(&self) -> impl Iterator<Item = &DiscoveredEndpoint> {
        self.endpoints.iter().filter(|endpoint| self.query.permits_host(&endpoint.host))
    }
}

impl External {
    /// Returns its query and the latest result, if it has a source.
    pub fn discovery(&self) -> Option<&Discovery> {
        Discovery::of(&self.hosts)
    }
}

impl ExternalHost {
    /// Returns the endpoints that callers use: the written `hosts`, or the discovered ones.
    pub fn endpoints(hosts: &[Self]) -> Vec<DiscoveredEndpoint> {
        let Some(discovery) = Discovery::of(hosts) else {
            return hosts.iter().cloned().map(DiscoveredEndpoint::new).collect();
        };
        let is_remote_only = hosts.iter().any(Self::is_remote_only);
        let inherit = |endpoint: &DiscoveredEndpoint| DiscoveredEndpoint {
            host: endpoint.host.with_remote_only(is_remote_only),
            ..endpoint.clone()
        };
        discovery.permitted().map(inherit).collect()
    }

    /// Returns the host of each of the [`endpoints`](Self::endpoints).
    pub fn expand(hosts: &[Self]) -> Vec<Self> {
        Self::endpoints(hosts).into_iter().map(|endpoint| endpoint.host).collect()
    }

    /// Returns a copy for callers, which changes only if the query or the endpoints do.
    pub(crate) fn without_status(&self) -> Self {
        let mut host = self.clone();
        if let Some(discovery) = host.discovery_mut() {
            discovery.status = None;
        }
        host
    }

    pub(crate) fn discovery_mut(&mut self) -> Option<&mut Discovery> {
        self.discovery.as_mut().map(Arc::make_mut)
    }
}

impl From<SourceQuery> for ExternalHost {
    fn from(query: SourceQuery) -> Self {
        let discovery = Arc::new(Discovery { query, endpoints: Arc::default(), status: None });
        StoredSource { discovery, remote_only: false }.into()
    }
}

/// The serialized form of an [`ExternalHost`] that stands for a source. Any other is a string.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoredSource {
    pub(super) discovery: Arc<Discovery>,
    pub(super) remote_only: bool,
}

impl From<StoredSource> for ExternalHost {
    /// The name identifies the query, so that a changed query counts as another host.
    fn from(StoredSource { discovery, remote_only }: StoredSource) -> Self {
        let name = format!("source {}", discovery.query);
        Self { name, port: 0, is_remote_only: remote_only, discovery: Some(discovery) }
    }
}

impl<'de> Deserialize<'de> for ExternalHost {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(HostVisitor)
    }
}

struct HostVisitor;

impl<'de> Visitor<'de> for HostVisitor {
    type Value = ExternalHost;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a host and port, or a source")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<ExternalHost, E> {
        ExternalHost::try_from(text.to_owned()).map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ExternalHost, A::Error> {
        StoredSource::deserialize(MapAccessDeserializer::new(map)).map(ExternalHost::from)
    }
}

/// Accepts only a host and port, so that sources cannot nest.
fn written_host<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ExternalHost, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}
