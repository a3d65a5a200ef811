//! Policy that many services share: `[defaults]`, and rules for a pattern such as `shop-*`.
//!
//! It is resolved when a service is compiled, so it also covers services that register later.

use serde::{Deserialize, Serialize};

use super::{
    Balance, Extension, ExtensionKind, Locality, Mode, Origin, Percent, PolicyFile, PolicyObject,
    Protocol, Resilience, RetryOn, Rule, RuleKind, ServicePolicy, Source,
};
use crate::catalog::ServiceGlob;
use crate::name::ServiceName;
use crate::path::Spellings;

/// `[defaults]`: the settings of every service that does not set them itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Defaults {
    /// The protocol.
    pub protocol: Option<Protocol>,
    /// The request timeout, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// The connect timeout, in milliseconds.
    pub connect_timeout_ms: Option<u64>,
    /// The timeout, retry, outlier and circuit breaker settings.
    pub resilience: Resilience,
    /// `balance.slow_start`, in milliseconds.
    pub slow_start_ms: Option<u64>,
    /// `balance.locality`.
    pub locality: Option<Locality>,
    /// The sampling rate for traces.
    pub trace: Option<Percent>,
    /// Where it is defined.
    pub origin: Origin,
}

impl Defaults {
    /// Returns the settings of `service`, whose own table is `own`. Each key is inherited as a
    /// whole, and a TCP service inherits nothing that needs HTTP.
    pub fn apply(&self, service: &ServiceName, own: Option<&ServicePolicy>) -> ServicePolicy {
        let mut policy = own.cloned().unwrap_or_else(|| self.empty_table(service));
        let mut resilience = self.resilience.clone();
        policy.protocol = policy.protocol.or(self.protocol);
        policy.connect_timeout_ms = policy.connect_timeout_ms.or(self.connect_timeout_ms);
        if policy.protocol.is_some_and(Protocol::is_http) {
            policy.timeout_ms = policy.timeout_ms.or(self.timeout_ms);
            policy.trace = policy.trace.or(self.trace);
        } else {
            resilience.per_try_timeout_ms = None;
            if let Some(retry) = &mut resilience.retry {
                retry.on.retain(|on| *on == RetryOn::Connect);
            }
        }
        // With consistent hashing, callers in all zones must agree on the instance for a key.
        if policy.balance.by.key().is_none() {
            policy.balance.slow_start_ms = policy.balance.slow_start_ms.or(self.slow_start_ms);
            policy.balance.locality = policy.balance.locality.or(self.locality);
        }
        policy.resilience = policy.resilience.over(&resilience);
        policy
    }

    fn empty_table(&self, service: &ServiceName) -> ServicePolicy {
        ServicePolicy {
            service: service.clone(),
            protocol: None,
            timeout_ms: None,
            connect_timeout_ms: None,
            access: None,
            balance: Balance::USUAL,
            resilience: Resilience::default(),
            fault: None,
            trace: None,
            path_allows: Spellings::NONE,
            subsets: Default::default(),
            routes: Vec::new(),
            origin: self.origin.clone(),
        }
    }
}

/// `[[allow."PATTERN"]]` or `[[deny."PATTERN"]]`: a rule of every service that a pattern matches. A
/// mandatory rule is one too, even if it names one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PatternRule {
    /// The services that get the rule.
    pub services: ServiceGlob,
    /// The rule, whose ID has a placeholder for the service.
    pub(crate) template: Rule,
    /// Whether only admins may change this deny rule, and audit mode does not lift it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) mandatory: bool,
}

impl PatternRule {
    /// Returns whether only admins may change the rule, and audit mode does not lift it.
    pub fn is_mandatory(&self) -> bool {
        self.mandatory
    }

    /// Returns the callers that the rule applies to.
    pub fn callers(&self) -> &[Source] {
        &self.template.from
    }

    /// Returns whether it is an enforced deny rule with HTTP matches. On a TCP service, such a rule
    /// denies every connection of its callers.
    pub fn denies_by_request(&self) -> bool {
        let rule = &self.template;
        rule.id.kind == RuleKind::Deny && rule.mode == Mode::Enforce && !rule.http.is_empty()
    }

    /// Returns the rule as `service` has it.
    pub fn for_service(&self, service: &ServiceName) -> Rule {
        let mut rule = self.template.clone();
        rule.id.service = service.clone();
        rule
    }
}

impl PolicyObject {
    /// Returns the kind of the rule, if the object is an enforced rule with a pattern in `from`.
    pub fn caller_pattern_kind(&self) -> Option<RuleKind> {
        let rule =
            if let Self::Rule(rule) = self { rule } else { &PatternRule::of(self)?.template };
        (rule.mode == Mode::Enforce && rule.from.iter().any(Source::is_pattern))
            .then_some(rule.id.kind)
    }

    /// Returns whether the object is a mandatory deny rule.
    pub fn is_mandatory(&self) -> bool {
        PatternRule::of(self).is_some_and(PatternRule::is_mandatory)
    }

    /// Returns whether the object is `[defaults]`, `[sameness_group]`, `[spiffe]` or a rule for a pattern.
    pub fn is_shared(&self) -> bool {
        matches!(self, Self::Extension(Extension::Defaults(_) | Extension::PatternRule(_)))
            || matches!(self, Self::Options(keys) if keys.is_of_defaults())
            || matches!(
                self.added_table(),
                Some(super::AddedTable::Sameness(_) | super::AddedTable::Spiffe(_))
            )
    }
}

impl PolicyFile {
    /// Returns its shared objects. The parser puts them last, so the others are not visited.
    pub fn shared_objects(&self) -> impl Iterator<Item = &PolicyObject> {
        self.objects.iter().rev().take_while(|object| object.is_shared())
    }
}
