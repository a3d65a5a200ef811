//! Mesh-wide policy, which users declare in TOML files.
//!
//! State kind: *replicated* (`PolicyObject` is part of `MeshState`). Text is parsed by the `text`
//! module before a command is proposed, never in `apply`, so that a parser change cannot make
//! replicas diverge.

mod assertion;
mod balance;
mod basic_auth;
mod client_headers;
mod companions;
mod consul;
mod cors;
mod diff;
mod extension;
mod external;
mod fault;
mod headers;
mod index;
pub(crate) mod keys;
mod lint;
mod matcher;
mod metering;
mod options;
mod pattern;
mod peer;
mod rate_limit;
mod resilience;
mod rollout;
mod route_action;
mod rule;
mod sameness;
mod scale;
mod service;
mod shared;
mod site;
pub(crate) mod spiffe;
mod stripped_headers;
mod template;
mod unused_settings;
mod user;

pub mod egress;
pub mod text;

pub use assertion::PolicyTest;
pub use balance::{Balance, Balancer, HashKey, Locality};
pub use basic_auth::BasicAuth;
pub use client_headers::{ClientAttribute, ClientRequest};
pub use companions::{
    AccountBinding, AcmeOptions, ClientCertificates, IssuerOptions, OptionsByRoute, RolloutOptions,
    RouteOptions, RuleOptions, SiteOptions,
};
pub use consul::{ConsulPolicy, KvPrefix, RegistrarGrant};
pub(crate) use cors::origin;
pub use cors::{Cors, InvalidOrigin, preflight};
pub use diff::{ChangeAction, FieldChange, ObjectChange, diff};
pub use extension::{CheckContext, ExtensionKind, PolicyTable, TableScope};
pub use external::{
    DiscoveredEndpoint, Discovery, External, ExternalHost, ExternalTls, InvalidExternalHost,
    SourceQuery, SyncStatus, is_host_local,
};
pub use fault::{Abort, Bandwidth, Delay, Fault, InvalidShare, Percent, Throttle};
pub use headers::{Field, FieldChanges, FieldName, InvalidField};
pub use lint::lint;
pub use matcher::{
    HeaderMatch, HttpMatch, HttpRequest, InvalidMatch, Method, PathMatch, QueryMatch, ValueMatch,
    is_under_any,
};
pub(crate) use matcher::{header_name, strip_segment_prefix};
pub use metering::{CalendarUnit, Meter, Metering, Price, QuotaAmount, QuotaUnit, UsageQuota};
pub use options::{
    EdgeChange, OnUnhealthy, ProxyOptions, ServiceOptions, is_http_upgrade, is_upgrade_protocol,
};
pub use pattern::Pattern;
pub(crate) use peer::Callers;
pub use peer::{Failover, FailoverBar, PeerPolicy, PeerService};
pub use rate_limit::{InvalidLimit, Limit, LimitId, LimitKey, LimitScope, OnLoss, Rate};
pub use resilience::{Circuit, Fallback, Hedge, Outlier, Resilience, Retry, RetryOn};
pub use rollout::{CanarySplit, Gate, GateSet, InvalidGate, Rollout};
pub use route_action::{
    DirectResponse, HeaderChanges, Mirror, Redirect, Respond, Rewrite, RouteActions, Scheme,
};
pub use rule::{Mode, Rule, RuleId, RuleKind, Source};
pub use sameness::{SamenessGroup, may_be_implicit_import, name_at};
pub use scale::{ScalePolicy, ScaleTarget};
use serde::{Deserialize, Serialize};
pub use service::{AccessMode, Protocol, Route, RouteMatch, ServicePolicy, Subset, Target};
pub use shared::{Defaults, PatternRule};
pub use site::{AcmeChallenge, AcmeProvider, Site, SiteLogin, SiteMode};
pub use spiffe::SpiffePolicy;
pub(crate) use stripped_headers::strip_reason;
pub use stripped_headers::{is_forwarding_header, stripped_header_warnings};
pub use unused_settings::unused;
pub use user::{
    AuthzProtocol, Claims, ConditionalSource, EndUser, ExternalAuthz, Issuer, JwtSource, UserSource,
};

#[doc(hidden)]
pub use crate::compat::policy_aliases::*;
use crate::feature::Feature;
use crate::name::ServiceName;
pub use crate::tomltext::{Meta, Origin};

extension::extensions! {
    /// `[[meter.NAME]]`.
    Meter(Meter) = Metering,
    /// `[[quota.NAME]]`.
    Quota(UsageQuota) = Quotas,
    /// `[scale.NAME]`.
    Scale(ScalePolicy) = Scaling,
    /// `[defaults]`.
    Defaults(Defaults) = SharedPolicy,
    /// `[[allow."PATTERN"]]` or `[[deny."PATTERN"]]`.
    PatternRule(PatternRule) = SharedPolicy,
    /// `[[test.NAME]]`.
    Test(PolicyTest) = PolicyTests,
    /// `[rollout.NAME]`.
    Rollout(Rollout) = Rollouts,
    /// `[consul]`.
    Consul(ConsulPolicy) = ConsulApi,
}

extension::added_tables! {
    /// `[[consul.kv]]`.
    KvPrefix(KvPrefix) = KvStore,
    /// `[[consul.register]]`.
    Registrar(RegistrarGrant) = ConsulRegistrations,
    /// `[peer.NAME]`.
    Peer(PeerPolicy) = Peers,
    /// `[sameness_group]`.
    Sameness(SamenessGroup) = SamenessGroups,
    /// `[spiffe]`.
    Spiffe(SpiffePolicy) = WorkloadJwts,
}

/// A policy object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(clippy::large_enum_variant, reason = "the variants' types are released")]
pub enum PolicyObject {
    /// `[service.NAME]`.
    Service(ServicePolicy),
    /// `[[allow.NAME]]` or `[[deny.NAME]]`.
    Rule(Rule),
    /// `[[limit.NAME]]`.
    Limit(Limit),
    /// `[external.NAME]`.
    External(External),
    /// The further keys of the table that it follows, if that sets any, or an [`AddedTable`].
    Options(ServiceOptions),
    /// `[site.NAME]`.
    Site(Box<Site>),
    /// `[issuer.NAME]`.
    Issuer(Issuer),
    /// `[acme.NAME]`.
    Acme(AcmeProvider),
    /// Any other table.
    Extension(Extension),
}

impl PolicyObject {
    /// Returns the service that the object applies to: the name that an operator's token must
    /// cover. For a site that is its gateway, and for an issuer or ACME provider its own name.
    /// A table that is not about one service returns the reserved name `mesh`: see [`Self::scope`].
    pub fn service(&self) -> &ServiceName {
        match self {
            Self::Service(policy) => &policy.service,
            Self::Rule(rule) => &rule.id.service,
            Self::Limit(limit) => &limit.id.service,
            Self::External(external) => &external.service,
            Self::Options(options) => &options.service,
            Self::Site(site) => &site.gateway,
            Self::Issuer(issuer) => &issuer.name,
            Self::Acme(provider) => &provider.name,
            Self::Extension(extension) => match extension.table().scope() {
                TableScope::Service(service) => service,
                TableScope::Pattern(_) | TableScope::Mesh => ServiceName::whole_mesh(),
            },
        }
    }

    /// Returns what the object applies to.
    pub fn scope(&self) -> TableScope<'_> {
        match self {
            Self::Options(keys) if keys.is_of_defaults() => TableScope::Mesh,
            _ => self.table().map_or(TableScope::Service(self.service()), PolicyTable::scope),
        }
    }

    /// Returns the table, if the object is an [`Extension`] or an [`AddedTable`].
    pub fn table(&self) -> Option<&dyn PolicyTable> {
        match self {
            Self::Extension(extension) => Some(extension.table()),
            other => other.added_table().map(AddedTable::table),
        }
    }

    /// Returns whether the object only holds further keys of the table that it follows.
    pub(crate) fn is_companion(&self) -> bool {
        matches!(self, Self::Options(object) if object.added.is_none())
    }

    pub(crate) fn added_table(&self) -> Option<&AddedTable> {
        if let Self::Options(object) = self { object.added.as_deref() } else { None }
    }

    /// Returns where the object is defined.
    pub fn origin(&self) -> &Origin {
        match self {
            Self::Service(policy) => &policy.origin,
            Self::Rule(rule) => &rule.origin,
            Self::Limit(limit) => &limit.origin,
            Self::External(external) => &external.origin,
            Self::Options(options) => &options.origin,
            Self::Site(site) => &site.origin,
            Self::Issuer(issuer) => &issuer.origin,
            Self::Acme(provider) => &provider.origin,
            Self::Extension(extension) => extension.table().origin(),
        }
    }

    /// The object's id: `service.NAME`, or the rule's id such as `allow.NAME/readers`.
    pub fn id(&self) -> String {
        match self {
            Self::Service(policy) => format!("service.{}", policy.service),
            Self::Rule(rule) => rule.id.to_string(),
            Self::Limit(limit) => limit.id.to_string(),
            Self::External(external) => format!("external.{}", external.service),
            Self::Options(ServiceOptions { added: Some(added), .. }) => added.table().id(),
            Self::Options(options) => format!("{}/options", options.table_id()),
            Self::Site(site) => format!("site.{}", site.name),
            Self::Issuer(issuer) => format!("issuer.{}", issuer.name),
            Self::Acme(provider) => format!("acme.{}", provider.name),
            Self::Extension(extension) => extension.table().id(),
        }
    }

    /// Returns the routes of a service or a site. Other objects have none.
    pub fn routes(&self) -> &[Route] {
        match self {
            Self::Service(policy) => &policy.routes,
            Self::Site(site) => &site.routes,
            Self::Rule(_)
            | Self::Limit(_)
            | Self::External(_)
            | Self::Options(_)
            | Self::Issuer(_)
            | Self::Acme(_)
            | Self::Extension(_) => &[],
        }
    }

    /// Returns whether the object needs feature level [`ProxyOptions::LEVEL`] or a higher one.
    pub fn needs_level_4(&self) -> bool {
        self.feature().level() >= ProxyOptions::LEVEL
    }

    /// Returns the newest feature that the object uses.
    pub fn feature(&self) -> Feature {
        let feature = match self {
            Self::Service(policy) => policy.feature(),
            Self::Rule(rule) => rule.feature(),
            Self::Limit(limit) => limit.feature(),
            Self::External(external) => external.feature(),
            Self::Options(ServiceOptions { added: Some(added), .. }) => Some(added.feature()),
            Self::Options(table) => Some(table.options.feature()),
            Self::Site(site) => Feature::newest(
                site.routes.iter().filter_map(Route::feature).chain([Feature::Sites]),
            ),
            Self::Acme(_) => Some(Feature::Sites),
            Self::Issuer(_) => Some(Feature::EndUsers),
            Self::Extension(Extension::PatternRule(rule)) if rule.mandatory => {
                Some(Feature::MandatoryRules)
            }
            Self::Extension(extension) => Some(extension.feature()),
        };
        feature.unwrap_or(Feature::Catalog)
    }

    /// Returns the options, if the object holds those of a `[service.NAME]` table.
    pub fn service_options(&self) -> Option<&ServiceOptions> {
        match self {
            Self::Options(table) if table.is_of_service() => Some(table),
            _ => None,
        }
    }
}

// The values that later feature levels added to released types.

impl ServicePolicy {
    pub(crate) fn feature(&self) -> Option<Feature> {
        Feature::newest(self.routes.iter().filter_map(Route::feature))
    }
}

impl Route {
    fn feature(&self) -> Option<Feature> {
        let mut origins = self.steering.cors.iter().flat_map(|cors| &cors.origins);
        let wildcard =
            origins.any(|origin| origin.contains("://*.")).then_some(Feature::RouteExtras);
        wildcard.or_else(|| self.secrets().next().map(|_| Feature::Secrets))
    }
}

impl Rule {
    pub(crate) fn feature(&self) -> Option<Feature> {
        let has_pattern = self.callers().iter().any(Source::is_pattern);
        let feature = if has_pattern { Feature::CallerPatterns } else { Feature::EndUsers };
        self.needs_level_4().then_some(feature)
    }
}

impl Limit {
    pub(crate) fn feature(&self) -> Option<Feature> {
        self.key.iter().any(LimitKey::needs_context).then_some(Feature::EndUsers)
    }
}

impl External {
    pub(crate) fn feature(&self) -> Option<Feature> {
        let remote_only = self.has_remote_only_hosts().then_some(Feature::RemoteOnlyHosts);
        self.discovery().map(|_| Feature::RegistrySources).or(remote_only)
    }
}

/// A parsed policy file, with its objects in source order, except that shared objects come last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    /// The file's name relative to the applied directory, such as `orders.toml`.
    pub name: String,
    /// The text as the user wrote it.
    pub text: String,
    /// The objects that the text declares.
    pub objects: Vec<PolicyObject>,
}

impl PolicyFile {
    /// Returns whether any of its objects needs feature level [`ProxyOptions::LEVEL`].
    pub fn needs_level_4(&self) -> bool {
        self.objects.iter().any(PolicyObject::needs_level_4)
    }

    /// Returns the newest feature that its objects use.
    pub fn feature(&self) -> Feature {
        Feature::newest(self.objects.iter().map(PolicyObject::feature)).unwrap_or(Feature::Catalog)
    }
}
