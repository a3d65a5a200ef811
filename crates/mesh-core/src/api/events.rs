//! API types for the audit log and the event stream.

use serde::{Deserialize, Serialize};

use crate::audit::{AuditEntry, Mark};
use crate::name::ServerName;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// A part of the audit log, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AuditAnswer"))]
pub struct AuditAnswer {
    /// The last entry that the log has no more; number 0 if it has all.
    pub dropped: Mark,
    /// The newest entry.
    pub head: Mark,
    /// The entries asked for, at most a thousand.
    pub entries: Vec<AuditEntry>,
    /// The state's revision.
    pub revision: Revision,
}

/// Something that happened. In the order in which they are made by the state, if they are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Event"))]
pub struct Event {
    /// When, by the mesh's clock.
    pub at: UnixMillis,
    /// The state that it made; none for what only the server that tells it saw.
    pub revision: Option<Revision>,
    /// What: as in the audit log, or `node_alive`, `node_suspect`, `node_gone`, `instance_passing`,
    /// `instance_critical`, `instance_draining`, `leader`, `no_leader`, `leader_back`,
    /// `certificate_refused`, `access_denied`.
    pub what: String,
    /// To whom or what, such as `web-7`.
    pub subject: String,
    /// On whose behalf, or who saw it, such as `token:k3v9` or `server:ctl-1`.
    pub by: String,
    /// More, for people.
    pub text: String,
}

/// What a server knows of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EventsAnswer"))]
pub struct EventsAnswer {
    /// Who tells it.
    pub server: ServerName,
    /// Since when it remembers all but what is in the audit log. Another time than before: it has
    /// begun anew to count.
    pub since: UnixMillis,
    /// The number of the last event here, to ask for those after it.
    pub last: u64,
    /// The events, at most a thousand, the oldest first.
    pub events: Vec<Event>,
}
