//! What servers send to agents: three resources per service, and the bundle.
//!
//! State kind: *derived*, by [`crate::compile`]. Plain data that a proxy matches; it never holds
//! user policy.

mod delta;

use std::net::{Ipv4Addr, SocketAddr};

pub use delta::EndpointsDelta;
use serde::{Deserialize, Serialize};

use crate::identity::SpiffeId;
use crate::name::{InstanceId, NodeName, ServiceName, SubsetName, ZoneName};
use crate::path::Spellings;
use crate::policy::{AccessMode, HttpMatch, Mode, Origin, Rate, RouteMatch, RuleId, Source};
pub use crate::policy::{
    Balance, Balancer, Bandwidth, Circuit, Cors, Fallback, Fault, FieldChanges, HashKey, Hedge,
    LimitId, LimitKey, LimitScope, Locality, Mirror, OnLoss, Outlier, OutsideHost, OutsideTls,
    OwnAnswer, Percent, Protocol, ProxyOptions, Redirect, Resilience, Respond, Retry, RetryOn,
    Rewrite, RuleKind, ServiceOptions, Steering, is_forwarding_header, is_http_upgrade,
    is_upgrade_protocol, preflight,
};
use crate::revision::Revision;
use crate::trust::Bundle;

/// Names one resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ResourceKey {
    /// For everyone.
    Bundle,
    /// For callers of the service.
    Routes(ServiceName),
    /// For callers of the service.
    Endpoints(ServiceName),
    /// For hosts of the service only.
    Access(ServiceName),
}

/// One resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    /// See [`ResourceKey::Bundle`].
    Bundle(Bundle),
    /// See [`ResourceKey::Routes`].
    Routes(Box<ServiceRoutes>),
    /// See [`ResourceKey::Endpoints`].
    Endpoints(ServiceEndpoints),
    /// See [`ResourceKey::Access`].
    Access(ServiceAccess),
    /// Follows the routes of a service that sets options, in the same batch and under their key.
    /// Routes without it mean default options. Only agents that announce
    /// [`ProxyOptions::LEVEL`] are sent it.
    Options(Box<ServiceOptions>),
}

impl Resource {
    /// The resource's name.
    pub fn key(&self) -> ResourceKey {
        match self {
            Self::Bundle(_) => ResourceKey::Bundle,
            Self::Routes(routes) => ResourceKey::Routes(routes.service.clone()),
            Self::Endpoints(endpoints) => ResourceKey::Endpoints(endpoints.service.clone()),
            Self::Access(access) => ResourceKey::Access(access.service.clone()),
            Self::Options(options) => ResourceKey::Routes(options.service.clone()),
        }
    }
}

/// How to call a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceRoutes {
    /// The service.
    pub service: ServiceName,
    /// Whom a caller must find at the other end.
    pub id: SpiffeId,
    /// The last change that touched this resource.
    pub revision: Revision,
    /// What the service speaks; `None` is undeclared: opaque TCP.
    pub protocol: Option<Protocol>,
    /// Longest time for one request, in milliseconds.
    pub timeout_ms: u64,
    /// Longest time to connect, in milliseconds.
    pub connect_timeout_ms: u64,
    /// How its endpoints are chosen among.
    pub balance: Balance,
    /// What callers do when it is slow, failing or busy.
    pub resilience: Resilience,
    /// Failures on purpose, where no route has its own.
    pub fault: Option<Fault>,
    /// How many of the traces that begin with a call of it are recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Percent>,
    /// Odd spellings that paths of its requests may have.
    #[serde(default, skip_serializing_if = "Spellings::is_none")]
    pub path_allows: Spellings,
    /// Where the service's table stands, if it has one.
    pub origin: Option<Origin>,
    /// The version of the policy file it stands in; 0 if it has none.
    pub version: u64,
    /// First match wins; no match goes to all endpoints of the service.
    pub routes: Vec<CompiledRoute>,
    /// Where it is, if outside of the mesh.
    pub outside: Option<Box<Outside>>,
}

/// A service outside of the mesh: with no agent there, that of the caller decides and counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outside {
    /// Any of these. Never empty.
    pub hosts: Vec<OutsideHost>,
    /// `None` speaks in plain.
    pub tls: Option<OutsideTls>,
    /// Longest time to connect to one address, in milliseconds.
    pub connect_timeout_ms: u64,
    /// Who may call it, and how often.
    pub access: ServiceAccess,
}

/// One route of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompiledRoute {
    /// Its place among the routes, from 0: `service.orders/route[0]`.
    pub index: u32,
    /// Which requests.
    pub matches: RouteMatch,
    /// Where they go. Weights sum to at least 1; empty only if the route answers itself.
    pub backends: Vec<Backend>,
    /// Longest time for one request, in milliseconds.
    pub timeout_ms: u64,
    /// What holds for its requests: the service's, with the route's own on top.
    pub resilience: Resilience,
    /// What else is done to its requests.
    pub steering: Steering,
    /// Where it stands.
    pub origin: Origin,
}

impl CompiledRoute {
    /// Every service that requests of this route, or copies of them, go to.
    pub fn leads_to(&self) -> impl Iterator<Item = &ServiceName> {
        let mirror = self.steering.mirror.as_ref();
        let copies = mirror.and_then(|mirror| mirror.service.as_ref());
        self.backends.iter().map(|backend| &backend.service).chain(copies)
    }
}

/// One destination of a route: a service, or a subset of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backend {
    /// The service.
    pub service: ServiceName,
    /// Whom a caller must find at the other end.
    pub id: SpiffeId,
    /// A subset of its endpoints; `None` is all.
    pub subset: Option<SubsetName>,
    /// Share of the route's requests.
    pub weight: u32,
}

/// Where the instances of a service are reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceEndpoints {
    /// The service.
    pub service: ServiceName,
    /// The last change that touched this resource.
    pub revision: Revision,
    /// In node and instance order. Healthy and suspect ones, and those that are out with their
    /// reason, so that `mesh why` can say why.
    pub endpoints: Vec<Endpoint>,
    /// Where the service's name leads on every host, of 127.64.0.0/10; `None` if there is no such
    /// service.
    pub address: Option<Ipv4Addr>,
}

/// One instance as peers reach it: through its node's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Endpoint"))]
pub struct Endpoint {
    /// The instance.
    pub instance: InstanceId,
    /// Its node.
    pub node: NodeName,
    /// The inbound mTLS port of the node's agent.
    pub address: SocketAddr,
    /// Its share of the calls beside that of others, 1 to 1000.
    pub weight: u32,
    /// Where its node stands.
    pub zone: Option<ZoneName>,
    /// The subsets that the instance belongs to, in order.
    pub subsets: Vec<SubsetName>,
    /// Whether it may be used.
    pub state: EndpointState,
    /// The port that the instance itself listens on at its node; calls do not go there.
    pub port: u16,
}

/// Whether an endpoint may be used, and if not, why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EndpointState"))]
pub enum EndpointState {
    /// It may.
    Healthy,
    /// After healthy ones: its node's lease expired together with many others.
    Suspect,
    /// A check of it fails.
    Critical,
    /// It is being taken out of service.
    Draining,
    /// Its node's lease expired.
    Gone,
}

impl EndpointState {
    /// Whether calls may go there.
    pub fn usable(self) -> bool {
        match self {
            Self::Healthy | Self::Suspect => true,
            Self::Critical | Self::Draining | Self::Gone => false,
        }
    }

    /// Why calls do not go there, for people.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Suspect => "suspect: its node stopped answering together with many others",
            Self::Critical => "critical: a check fails or has not passed yet",
            Self::Draining => "draining: it is being taken out of service",
            Self::Gone => "gone: its node's lease expired",
        }
    }
}

/// Who may call a service: decided by the agents that host it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceAccess {
    /// The service.
    pub service: ServiceName,
    /// Its identity.
    pub id: SpiffeId,
    /// The last change that touched this resource.
    pub revision: Revision,
    /// What the service speaks; `None` is undeclared: opaque TCP.
    pub protocol: Option<Protocol>,
    /// What happens to a call that no rule allows.
    pub mode: AccessMode,
    /// The newest version of a file that speaks of the service; 0 if none does.
    pub version: u64,
    /// Denies first, each kind in id order.
    pub rules: Vec<CompiledRule>,
    /// How often it may be called, in id order: a call must keep all that count it.
    pub limits: Vec<CompiledLimit>,
    /// Odd spellings that paths of its requests may have.
    #[serde(default, skip_serializing_if = "Spellings::is_none")]
    pub path_allows: Spellings,
}

/// One limit, ready to count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompiledLimit {
    /// Its stable id.
    pub id: LimitId,
    /// How often.
    pub rate: Rate,
    /// How many calls may come at once.
    pub burst: u32,
    /// Over what it holds.
    pub scope: LimitScope,
    /// What calls are counted apart by; empty counts all together.
    pub key: Vec<LimitKey>,
    /// Any of these requests; empty is every request and every connection.
    pub http: Vec<HttpMatch>,
    /// Where it stands.
    pub origin: Origin,
    /// The version of the file it stands in.
    pub version: u64,
}

/// One rule, ready to match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompiledRule {
    /// Its stable id.
    pub id: RuleId,
    /// Any of these callers.
    pub from: Vec<Source>,
    /// Any of these requests; empty is every request and every connection.
    pub http: Vec<HttpMatch>,
    /// Acts or only counts.
    pub mode: Mode,
    /// Where it stands.
    pub origin: Origin,
    /// The version of the file it stands in.
    pub version: u64,
}
