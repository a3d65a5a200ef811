//! Text that the traffic reports share: requests, time windows and gaps in the data.

use mesh_core::api::{Series, SeriesResponse, Window};
use mesh_core::flow::{FlowKey, OTHER, Traffic};
use mesh_core::time::UnixMillis;

use super::time::coarse;

/// Maximum number of data gaps listed individually.
const GAPS_SHOWN: usize = 3;
/// Maximum number of hosts or servers named in a note.
const NAMES_SHOWN: usize = 5;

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

/// Returns the name and the totals of a series by subset or instance.
pub(crate) fn series_totals(series: &Series) -> (String, Traffic) {
    let name = if series.name.is_empty() { "(no subset)" } else { series.name.as_str() };
    let (total, latency) = (series.total, series.latency.clone());
    let (calls, failed, denied, limited) = (total.calls, total.failed, total.denied, total.limited);
    (name.to_owned(), Traffic { calls, failed, denied, limited, latency, ..Traffic::default() })
}

/// Returns one note for each reason why series by subset or instance are incomplete.
pub(crate) fn series_notes(response: &SeriesResponse) -> Vec<String> {
    let mut notes = Vec::new();
    if !response.older_agents.is_empty() {
        let hosts = short_list(&response.older_agents);
        notes.push(format!("requests from hosts with older agents are not counted: {hosts}"));
    }
    if !response.missing_servers.is_empty() {
        let servers = short_list(&response.missing_servers);
        notes.push(format!("counts are incomplete, because servers did not respond: {servers}"));
    }
    if response.omitted > 0 {
        notes.push(format!("at least {} more rows are not shown", response.omitted));
    }
    notes
}

fn short_list(names: &[impl ToString]) -> String {
    let shown: Vec<String> = names.iter().take(NAMES_SHOWN).map(ToString::to_string).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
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
