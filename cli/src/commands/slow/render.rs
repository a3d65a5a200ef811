//! Formats the slowest requests, two lines each.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::api::SlowResponse;
use mesh_core::name::ServiceName;
use mesh_core::query::SlowCall;

use crate::output::sanitize;
use crate::util::numbers::{format_micros, percent};
use crate::util::time::coarse;

/// The line width, which fits any terminal.
const COLUMNS: usize = 80;
/// Maximum number of unresponsive hosts listed.
const MISSING_SHOWN: usize = 5;

/// By service, the delays that its policy injects, in milliseconds.
pub(super) type InjectedDelays = BTreeMap<String, Vec<u64>>;

/// Formats the slowest requests within `since`, for `service` or for all services, and lists the
/// hosts that did not respond.
pub(super) fn slow(
    response: &SlowResponse, since: Duration, service: Option<&ServiceName>,
    delays: &InjectedDelays,
) -> String {
    let SlowResponse { calls, asked, missing } = response;
    let mut out: Vec<String> = calls.iter().map(|one| call(one, delays)).collect();
    if calls.is_empty() {
        let ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let to = service.map_or(String::new(), |service| format!(" from or to {service}"));
        out.push(format!("no HTTP request{to} was made in the last {}", coarse(ms)));
    }
    if !missing.is_empty() {
        let names: Vec<&str> =
            missing.iter().take(MISSING_SHOWN).map(|name| name.as_str()).collect();
        let more = if missing.len() > names.len() { " and others" } else { "" };
        let (count, names) = (missing.len(), names.join(", "));
        out.push(format!("\n{count} of {asked} hosts did not respond: {names}{more}"));
    }
    out.join("\n")
}

fn call(call: &SlowCall, delays: &InjectedDelays) -> String {
    let SlowCall { src, dst, method, template, code, took_us, stages, trace, .. } = call;
    let (stage, us) = stages.longest();
    let stage = if us == stages.agents_us && is_delayed(call, delays) { "delay" } else { stage };
    let stage = format!("{stage} {}", percent(us, *took_us));
    let what = format!("{src} -> {dst}  {code}  {method} {template}");
    let endpoint = match (&call.instance, &call.node) {
        (Some(instance), Some(node)) => format!("{instance} on {node}"),
        (_, _) => "no endpoint".to_owned(),
    };
    let time: String = call.at.to_string().chars().skip(11).take(8).collect();
    let first = format!("{:>8}  {stage:<13}  {what}", format_micros(*took_us));
    let second = format!("{:>8}  {trace}  {endpoint}", time);
    format!("{}\n{}", truncate_line(&first), truncate_line(&second))
}

/// Returns whether an injected delay explains most of the time that `call` spent in the agents, which
/// do not report it separately. A timeout ends a delay early.
fn is_delayed(call: &SlowCall, delays: &InjectedDelays) -> bool {
    let took_ms = call.stages.agents_us.div_ceil(1000);
    let explains = |&ms: &u64| took_ms / 2 < ms && (ms <= took_ms || call.code == "504");
    delays.get(&call.dst).is_some_and(|all| all.iter().any(explains))
}

/// Truncates `line` to the terminal width. The JSON output is not truncated.
fn truncate_line(line: &str) -> String {
    let line = sanitize(line);
    if line.chars().count() <= COLUMNS {
        return line;
    }
    line.chars().take(COLUMNS - 3).chain("...".chars()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::query::Stages;

    use super::*;
    use crate::commands::samples::NOW;

    fn one(path: &str, stages: Stages, instance: Option<&str>) -> SlowCall {
        SlowCall {
            at: NOW,
            src: "web".to_owned(),
            dst: "orders".to_owned(),
            method: "GET".to_owned(),
            template: path.to_owned(),
            code: "200".to_owned(),
            instance: instance.map(ToOwned::to_owned),
            node: instance.map(|_| "app-2".to_owned()),
            trace: "0af7651916cd43dd8448eb211c80319c".to_owned(),
            took_us: stages.all().iter().map(|(_, us)| us).sum(),
            stages,
        }
    }

    #[test]
    fn slow_request_shows_its_longest_stage() {
        let app = Stages { connect_us: 40_000, app_us: 4_160_000, ..Stages::default() };
        let endpoint = Stages { place_us: 900_000, ..Stages::default() };
        let long = format!("/{}", "x".repeat(90));
        let calls = vec![one("/v2/items/*", app, Some("orders-1")), one(&long, endpoint, None)];
        let missing = vec!["db-1".parse().unwrap()];
        let (response, delays) = (SlowResponse { calls, asked: 3, missing }, InjectedDelays::new());
        let text = slow(&response, Duration::from_secs(900), None, &delays);
        let want = [
            "   4.2 s  app 99 %       web -> orders  200  GET /v2/items/*",
            "17:01:01  0af7651916cd43dd8448eb211c80319c  orders-1 on app-2",
            "  900 ms  place 100 %    web -> orders  200  GET /xxxxxxxxxxxxxxxxxxxxxxxxxxx...",
            "17:01:01  0af7651916cd43dd8448eb211c80319c  no endpoint",
            "",
            "1 of 3 hosts did not respond: db-1",
        ]
        .join("\n");
        assert_eq!(text, want);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        let none = SlowResponse { calls: vec![], asked: 3, missing: vec![] };
        let said = |service: Option<&str>| {
            let service = service.map(|name| name.parse().unwrap());
            slow(&none, Duration::from_secs(900), service.as_ref(), &delays)
        };
        assert_eq!(said(None), "no HTTP request was made in the last 15m");
        assert_eq!(
            said(Some("orders")),
            "no HTTP request from or to orders was made in the last 15m"
        );
    }

    #[test]
    fn injected_delay_is_not_blamed_on_the_agents() {
        let delays = InjectedDelays::from([("orders".to_owned(), vec![7_000])]);
        let cases = [
            (7_002_000, "200", "delay 100 %"),
            (3_000_000, "504", "delay 100 %"),
            (3_000_000, "200", "agents 100 %"),
            (20_000_000, "200", "agents 100 %"),
        ];
        for (agents_us, code, want) in cases {
            let mut request = one("/", Stages { agents_us, ..Stages::default() }, None);
            request.code = code.to_owned();
            let text = call(&request, &delays);
            assert!(text.contains(want), "{text}");
        }
    }
}
