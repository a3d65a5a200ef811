//! What agents report about their own hosts.

use serde::{Deserialize, Serialize};

use crate::name::{NodeName, ServiceName};

/// Something that an operator should know about one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Condition {
    /// What it is about, such as `connections_cut` or `reload_failed`. Later releases may add kinds.
    pub kind: String,
    /// How much it matters.
    pub severity: Severity,
    /// The affected service, if there is one.
    pub service: Option<ServiceName>,
    /// What is the case and why, for people to read.
    pub message: String,
    /// What to do about it, or empty.
    pub fix: String,
    /// Which of the service's objects it is about, if the kind has several: the name of a site, or the
    /// URL of an issuer. Agents before 0.1.3 leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// How much a condition matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Severity {
    /// Traffic fails, or does not get what policy promises.
    Outage,
    /// Traffic works, but something needs to be fixed.
    Warning,
    /// Nothing needs to be done. A severity of a later release is read as this one.
    #[serde(other)]
    Notice,
}

impl Condition {
    /// Maximum number of conditions per host.
    pub const PER_NODE_MAX: usize = 32;
    /// Maximum length of each text, in characters.
    const TEXT_CHARS_MAX: usize = 512;

    /// Creates a notice.
    pub fn notice(kind: &str, service: Option<ServiceName>, message: String) -> Self {
        let (kind, severity) = (kind.to_owned(), Severity::Notice);
        Self { kind, severity, service, message, fix: String::new(), subject: None }
    }

    /// Creates a warning.
    pub fn warning(kind: &str, service: Option<ServiceName>, message: String, fix: String) -> Self {
        Self {
            kind: kind.to_owned(),
            severity: Severity::Warning,
            service,
            message,
            fix,
            subject: None,
        }
    }

    /// Creates an outage.
    pub fn outage(kind: &str, service: Option<ServiceName>, message: String, fix: String) -> Self {
        Self {
            kind: kind.to_owned(),
            severity: Severity::Outage,
            service,
            message,
            fix,
            subject: None,
        }
    }

    /// Sets the `subject`.
    #[must_use]
    pub fn about(self, subject: impl ToString) -> Self {
        Self { subject: Some(subject.to_string()), ..self }
    }

    /// Returns whether it has this `subject`, or names none.
    pub(crate) fn may_be_about(&self, subject: &str) -> bool {
        let reported = subject.chars().take(Self::TEXT_CHARS_MAX);
        self.subject.as_ref().is_none_or(|own| own.chars().eq(reported))
    }
}

/// `PUT /v1/node/conditions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ConditionReport {
    /// All conditions of the host. They replace its previous ones, and expire after 45 seconds.
    pub conditions: Vec<Condition>,
}

impl ConditionReport {
    /// How long a report counts, in milliseconds.
    pub const LIFETIME_MS: u64 = 45_000;

    /// Creates a report of the most severe `conditions`, with long texts shortened.
    pub fn new(mut conditions: Vec<Condition>) -> Self {
        conditions.sort_by_key(|condition| condition.severity);
        conditions.truncate(Condition::PER_NODE_MAX);
        for Condition { kind, message, fix, subject, .. } in &mut conditions {
            for text in [kind, message, fix].into_iter().chain(subject) {
                *text = text.chars().take(Condition::TEXT_CHARS_MAX).collect();
            }
        }
        Self { conditions }
    }
}

/// An item of `GET /v1/conditions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeCondition {
    /// The node whose agent reports it, or the name of the server that does.
    pub node: NodeName,
    /// The condition.
    pub condition: Condition,
}

impl NodeCondition {
    /// Creates an item.
    pub fn new(node: NodeName, condition: Condition) -> Self {
        Self { node, condition }
    }
}
