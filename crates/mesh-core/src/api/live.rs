//! API types for the live stream.

use serde::{Deserialize, Serialize};

use super::{Event, TrafficProblem, TrafficStats, Window};
use crate::name::ServerName;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// One line of `GET /v1/live`. Clients must ignore types that they do not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", rename_all = "snake_case")]
#[non_exhaustive]
pub enum LiveLine {
    /// The first line. One line each of `state`, `events`, `problems` and `traffic` follows.
    Hello {
        /// The responding server.
        server: ServerName,
        /// The server's time.
        now: UnixMillis,
    },
    /// The replicated state or the leader has changed. Changes in quick succession are merged.
    State {
        /// The state's revision.
        revision: Revision,
        /// The active policy version.
        policy_version: u64,
        /// When the version that is pending confirmation is rolled back, if there is one.
        confirm_until: Option<UnixMillis>,
        /// The leader, if the server knows one.
        leader: Option<ServerName>,
    },
    /// New events. The first such line has the newest 50 that happened before.
    Events {
        /// The events, oldest first.
        events: Vec<Event>,
    },
    /// All current problems. Sent when one begins or ends, and every 15 seconds.
    Problems {
        /// The problems, as in `GET /v1/problems`.
        problems: Vec<TrafficProblem>,
        /// The number of further problems that exceeded the size limit.
        omitted: u64,
    },
    /// The traffic of the last minute that the caller may see. Sent every five seconds.
    Traffic {
        /// The time range covered.
        window: Window,
        /// The totals.
        stats: TrafficStats,
    },
    /// Sent after one second without another line.
    Heartbeat {
        /// The server's time.
        now: UnixMillis,
    },
    /// The last line.
    End {
        /// `unauthorized` if the credential was revoked or has expired, `stopping` if the server
        /// is shutting down, or `timeout` if `wait` has passed.
        reason: String,
    },
    /// A line of a later release. Servers never send this type.
    #[serde(other)]
    Unknown,
}
