//! API types for the audit log and the event stream.

use serde::{Deserialize, Serialize};

use crate::audit::{AuditEntry, ChainPosition};
use crate::name::ServerName;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// A page of the audit log, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AuditAnswer"))]
pub struct AuditResponse {
    /// The last entry that was dropped from the log. Its number is 0 if none was dropped.
    pub dropped: ChainPosition,
    /// The newest entry.
    pub head: ChainPosition,
    /// The requested entries, up to 1,000.
    pub entries: Vec<AuditEntry>,
    /// The state's revision.
    pub revision: Revision,
}

/// An event in the mesh. Events that result from state changes sort in the order of those changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Event"))]
pub struct Event {
    /// The time of the event, by the mesh's clock.
    pub at: UnixMillis,
    /// The revision that the event produced. Absent for events that only the reporting server
    /// observed.
    pub revision: Option<Revision>,
    /// The event type: an audit log action, or `node_alive`, `node_suspect`, `node_gone`,
    /// `instance_passing`, `instance_critical`, `instance_draining`, `leader`, `no_leader`,
    /// `leader_back`, `incident_began`, `incident_ended`, `certificate_refused` or `access_denied`.
    pub what: String,
    /// What the event is about, such as `web-7`.
    pub subject: String,
    /// Who caused or observed the event, such as `token:k3v9` or `server:ctl-1`.
    pub by: String,
    /// Human-readable details.
    pub text: String,
}

/// The events that one server knows of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "EventsAnswer"))]
pub struct EventsResponse {
    /// The reporting server.
    pub server: ServerName,
    /// When the server started recording events other than audit log entries. If this value
    /// changes, event numbering has restarted.
    pub since: UnixMillis,
    /// The number of the last event returned. Use it to request later events.
    pub last: u64,
    /// Up to 1,000 events, oldest first.
    pub events: Vec<Event>,
}
