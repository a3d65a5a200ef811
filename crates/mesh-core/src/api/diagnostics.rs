//! What people ask of servers and, through them, of agents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::NodeName;
use crate::query::{SlowCall, TapFilter, TappedCall};

/// What a daemon says of itself, for who looks for a fault: texts by the name of a file. No secret is
/// in them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Report"))]
pub struct Report {
    /// Such as `status.json` and `log.txt`.
    pub files: BTreeMap<String, String>,
}

/// The slowest calls of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SlowAnswer"))]
pub struct SlowAnswer {
    /// Slowest first, at most [`SLOW_CALLS_MAX`](crate::limits::SLOW_CALLS_MAX).
    pub calls: Vec<SlowCall>,
    /// How many hosts were asked.
    pub asked: u64,
    /// Those that did not answer.
    pub missing: Vec<NodeName>,
}

/// Asks to see the calls of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapRequest"))]
pub struct TapRequest {
    /// Which.
    pub filter: TapFilter,
    /// On which hosts; none: on all that run the service.
    #[serde(default)]
    pub nodes: Vec<NodeName>,
    /// For how long, at most [`TAP_SECONDS_MAX`](crate::limits::TAP_SECONDS_MAX).
    pub seconds: u64,
}

/// One line of the answer: what one host tells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapLine"))]
pub struct TapLine {
    /// The host.
    pub node: NodeName,
    /// What it tells.
    pub told: TapTold,
}

/// See [`TapLine::told`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TapTold"))]
pub enum TapTold {
    /// A call.
    Call(Box<TappedCall>),
    /// There were so many more, which are not told: too many came at once.
    LeftOut(u64),
    /// Its calls are seen from now on.
    Begun,
    /// Its calls are not seen, for this reason; it is asked again.
    Missing(String),
}
