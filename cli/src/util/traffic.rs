//! Text that the traffic reports share: requests, time windows and gaps in the data.

use mesh_core::api::Window;
use mesh_core::flow::{FlowKey, OTHER};
use mesh_core::time::UnixMillis;

use super::time::coarse;

/// Maximum number of data gaps listed individually.
const GAPS_SHOWN: usize = 3;

/// Describes a flow's request: its method and path, or `connection`.
pub(crate) fn request(flow: &FlowKey) -> String {
    match (flow.method.as_str(), flow.template.as_str()) {
        ("", "") => "connection".to_owned(),
        (OTHER, OTHER) => "others".to_owned(),
        // The request was rejected before its path was read.
        (method, "") => method.to_owned(),
        (method, path) => format!("{method} {path}"),
    }
}

/// Describes the window, such as `the last 5m`.
pub(crate) fn span(window: &Window) -> String {
    format!("the last {}", coarse(window.to.since(window.from)))
}

/// Returns notes about data that is missing from the window.
pub(crate) fn notes(window: &Window) -> String {
    let mut notes = String::new();
    if window.known_since > window.from {
        let at = window.known_since;
        notes.push_str(&format!("\n\nthe server that responded only has data since {at}"));
    }
    let time = |at: UnixMillis| at.to_string().chars().skip(11).take(8).collect::<String>();
    for missing in window.gaps.iter().take(GAPS_SHOWN) {
        let (node, from, to) = (&missing.node, time(missing.gap.from), time(missing.gap.to));
        notes.push_str(&format!("\n\n{node} lost its statistics from {from} to {to} UTC"));
    }
    if let more @ 1.. = window.gaps.len().saturating_sub(GAPS_SHOWN) {
        notes.push_str(&format!("\nand there are {more} more such gaps"));
    }
    notes
}
