//! Checks that the metrics of agents and servers match docs/reference/metrics.md in name, type and
//! labels.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::process::output;

/// The type and labels of a metric.
type Shape = (String, BTreeSet<String>);

/// Checks the metrics of the agents and a server against the documented tables.
pub(super) fn assert_metrics_documented(mesh: &Mesh) {
    let known = tables();
    let mut seen = 0;
    let agents = ["front", "back"].map(|host| scrape_agent(mesh, host));
    for page in agents.into_iter().chain([scrape_server(mesh)]) {
        for (name, found) in shapes(&page) {
            let documented = known.get(&name);
            assert_eq!(documented, Some(&found), "{name} in docs/reference/metrics.md");
            seen += 1;
        }
    }
    assert!(seen > 60, "only {seen} metrics were found");
}

/// Checks that `query` uses only documented metrics and labels. With `or vector(0)`, even a wrong
/// query would return data.
pub(super) fn assert_query_documented(query: &str) {
    let known = tables();
    let is_of_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = |text: &str| {
        let words = text.split(|c: char| !is_of_word(c)).filter(|word| !word.is_empty());
        words.map(str::to_owned).collect::<Vec<_>>()
    };
    // The labels that Prometheus adds for targets, alerts and histograms.
    let mut labels: BTreeSet<String> =
        ["node", "server", "service", "alertname", "alertstate", "le"].map(str::to_owned).into();
    for name in words(query).iter().filter(|word| word.starts_with("mesh")) {
        let suffixes = ["", "_bucket", "_sum", "_count"];
        let mut names = suffixes.iter().filter_map(|suffix| name.strip_suffix(suffix));
        let found = names.find_map(|name| known.get(name));
        let (_, of) =
            found.unwrap_or_else(|| panic!("{name} is not in docs/reference/metrics.md: {query}"));
        labels.extend(of.iter().cloned());
    }
    let grouped = query.split("by (").skip(1).filter_map(|rest| rest.split(')').next());
    let matched = query.split('{').skip(1).filter_map(|rest| rest.split('}').next());
    let matched =
        matched.flat_map(|all| all.split(',')).filter_map(|one| one.split(['=', '!']).next());
    for label in grouped.chain(matched).flat_map(words) {
        assert!(labels.contains(&label), "no metric has the label {label}: {query}");
    }
}

fn scrape_agent(mesh: &Mesh, host: &str) -> String {
    let mut curl = mesh.net.host(host).command("curl");
    curl.args(["-s", "-H", "accept: application/openmetrics-text", "127.0.0.1:7302/metrics"]);
    output(curl, Duration::from_secs(5)).good().stdout
}

fn scrape_server(mesh: &Mesh) -> String {
    let token = fs::read_to_string(mesh.admin_token()).unwrap();
    let server = mesh.server("ctl-1");
    let mut curl = server.host.command("curl");
    let url = format!("https://{}/v1/metrics", server.api());
    curl.args(["-sk", "-H", &format!("authorization: Bearer {}", token.trim()), &url]);
    output(curl, Duration::from_secs(5)).good().stdout
}

/// Parses the documented rows `| metric | type | unit | labels | meaning |`.
fn tables() -> BTreeMap<String, Shape> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let page = fs::read_to_string(page).unwrap();
    let rows = page.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let labels = cells[4].split(", ").filter(|label| !label.is_empty());
        let labels = labels.map(|label| label.trim_matches('`').to_owned()).collect();
        (cells[1].trim_matches('`').to_owned(), (cells[2].to_owned(), labels))
    })
    .collect()
}

/// Parses an OpenMetrics exposition, keyed by the names that queries use.
fn shapes(page: &str) -> BTreeMap<String, Shape> {
    let mut found = BTreeMap::new();
    let mut of = (String::new(), String::new());
    for line in page.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            let suffix = match kind {
                "counter" => "_total",
                "info" => "_info",
                _ => "",
            };
            of = (format!("{name}{suffix}"), kind.to_owned());
        } else if !line.starts_with('#') {
            let (name, kind) = &of;
            assert!(line.starts_with(name.as_str()), "{line} below {name}");
            let labels = line.split_once('{').map_or("", |(_, rest)| rest);
            let labels = labels.rsplit_once('}').map_or("", |(labels, _)| labels);
            let labels = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0));
            let labels = labels.filter(|label| *label != "le").map(str::to_owned);
            let one: &mut Shape =
                found.entry(name.clone()).or_insert_with(|| (kind.clone(), BTreeSet::new()));
            one.1.extend(labels);
        }
    }
    found
}
