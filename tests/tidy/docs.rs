//! Checks of the manual: examples parse, links resolve, and reference tables are complete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use mesh_core::api_routes::API_ROUTES;
use mesh_core::sso::AuthSettings;
use mesh_core::{hostfile, intercept, policy};

use crate::{files, manifest_of, members, relative, root};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Every Markdown page of the repository, with its text.
fn pages() -> Vec<(String, String)> {
    let names = files(&root(), "md").into_iter().map(|path| relative(&path));
    names.map(|name| (name.clone(), read(&name))).collect()
}

/// The inline code spans of `text`.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Splits a page into its prose and its fenced blocks, each with its language.
fn split_fences(page: &str) -> (String, Vec<(&str, String)>) {
    let (mut prose, mut blocks) = (String::new(), Vec::new());
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            prose.extend([line, "\n"]);
            continue;
        };
        let indent = &line[..line.len() - line.trim_start().len()];
        let body = lines.by_ref().take_while(|line| line.trim() != "```");
        let body = body.flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"]);
        blocks.push((language, body.collect()));
    }
    (prose, blocks)
}

fn toml_blocks(page: &str) -> impl Iterator<Item = String> {
    let blocks = split_fences(page).1.into_iter();
    blocks.filter_map(|(language, block)| (language == "toml").then_some(block))
}

/// The code spans in the first column of the tables whose first heading is `Key`.
fn documented_keys(page: &str) -> BTreeSet<&str> {
    let tables = page.split("\n\n").filter(|paragraph| paragraph.starts_with("| Key |"));
    let cells = tables.flat_map(str::lines).filter_map(|row| row.split('|').nth(1));
    cells.flat_map(spans).collect()
}

#[test]
fn every_dependency_is_documented_and_used() {
    let workspace = manifest_of(".");
    let declared = workspace["workspace"]["dependencies"].as_table().unwrap().keys();
    let declared: BTreeSet<&str> =
        declared.map(String::as_str).filter(|name| !name.starts_with("mesh")).collect();

    let manifests: Vec<toml::Table> = members().iter().map(|member| manifest_of(member)).collect();
    let tables = manifests.iter().flat_map(|manifest| {
        ["dependencies", "dev-dependencies"].into_iter().filter_map(|name| manifest.get(name))
    });
    for name in &declared {
        assert!(tables.clone().any(|table| table.get(name).is_some()), "no crate uses {name}");
    }

    let page = read("docs/internals/dependencies.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(rows.collect::<BTreeSet<_>>(), declared, "docs/internals/dependencies.md");
}

#[test]
fn files_and_tests_named_in_the_docs_exist() {
    let dirs = ["crates", "meshd", "agent", "cli", "tests"];
    let sources = dirs.iter().flat_map(|dir| files(&root().join(dir), "rs"));
    let sources = sources.chain(files(&root().join("tests/compat"), "py"));
    let sources: Vec<(String, String)> =
        sources.map(|path| (relative(&path), fs::read_to_string(path).unwrap())).collect();
    let invariants = "docs/internals/invariants.md";

    for name in ["ARCHITECTURE.md", invariants] {
        let (prose, _) = split_fences(&read(name));
        let paths = spans(&prose).filter(|span| span.ends_with(".rs") && !span.contains(' '));
        let absent: Vec<_> = paths
            .filter(|path| {
                let end = format!("/{path}");
                !sources.iter().any(|(name, _)| name == path || name.ends_with(&end))
            })
            .collect();
        assert!(absent.is_empty(), "{name} names files that do not exist: {absent:?}");
    }

    let testing = read("docs/internals/testing.md");
    let (_, coverage) = testing.split_once("### Fault coverage").unwrap();
    let (coverage, _) = coverage.split_once("\n## ").unwrap();
    for (page, text) in [(invariants, read(invariants).as_str()), ("testing.md", coverage)] {
        let (prose, _) = split_fences(text);
        let named: Vec<&str> = spans(&prose).filter_map(function).collect();
        assert!(named.len() > 30, "only {} functions are named: {named:?}", named.len());
        let absent: Vec<_> = named.into_iter().filter(|name| !is_defined(&sources, name)).collect();
        assert!(absent.is_empty(), "{page} names functions that do not exist: {absent:?}");
    }
}

/// Returns the function that a code span names, such as `Outcome::revision`, `idle_link_is_closed` or
/// `cve_*`.
fn function(span: &str) -> Option<&str> {
    let name = span.rsplit("::").next().unwrap_or(span);
    let plain = name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
    let family = name.strip_suffix('*').is_some();
    let named = span.contains("::") || name.contains('_');
    (named && (plain || family)).then_some(name)
}

fn is_defined(sources: &[(String, String)], name: &str) -> bool {
    let needle = match name.strip_suffix('*') {
        Some(start) => format!("fn {start}"),
        None if name.starts_with("test_") => format!("def {name}("),
        None => format!("fn {name}("),
    };
    sources.iter().any(|(_, text)| text.contains(&needle))
}

#[test]
fn toml_examples_are_valid() {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut errors = Vec::new();
    for (name, page) in pages() {
        for block in toml_blocks(&page) {
            match check_example(&block) {
                Ok(kind) => *counts.entry(kind).or_default() += 1,
                Err(error) => errors.push(format!("{name}: {error}\n{block}")),
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    for kind in ["policy", "service", "intercept", "settings"] {
        assert!(counts.contains_key(kind), "no example of the kind {kind}: {counts:?}");
    }
}

/// Validates an example as the file that its first line names, and returns its kind.
///
/// This package does not depend on the programs, so their settings are checked against the keys
/// of their reference pages.
fn check_example(block: &str) -> Result<&'static str, String> {
    let table: toml::Table = block.parse().map_err(|error| format!("{error}"))?;
    let path = block.strip_prefix("# ").and_then(|rest| rest.split_whitespace().next());
    let path = path.filter(|path| path.ends_with(".toml"));
    let path = path.ok_or("the first line must name the file, such as `# policy/orders.toml`")?;
    let result = match path.rsplit('/').next().unwrap() {
        "Cargo.toml" | "config.toml" => Ok("cargo"),
        name @ ("agent.toml" | "meshd.toml" | "cli.toml") => {
            let reference = format!("docs/reference/{}", name.replace(".toml", "-config.md"));
            let page = read(&reference);
            let documented = documented_keys(&page);
            let unknown = setting_keys(&table).into_iter().find(|key| !documented.contains(&**key));
            return unknown.map_or(Ok("settings"), |key| Err(format!("{reference} has no {key}")));
        }
        "intercept.toml" => intercept::parse(path, block).map(|_| "intercept"),
        _ if path.starts_with("auth/") => AuthSettings::parse(path, block).map(|_| "auth method"),
        _ if path.contains("services.d/") => hostfile::parse(path, block).map(|_| "service"),
        _ => policy::text::parse(path, block).map(|_| "policy"),
    };
    result.map_err(|diagnostics| format!("{diagnostics:?}"))
}

/// The keys of a settings file as the reference spells them: `limits.drain`, but just `to` for
/// `access_log.NAME.to`.
fn setting_keys(table: &toml::Table) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, value) in table {
        let Some(section) = value.as_table() else {
            keys.push(key.clone());
            continue;
        };
        for (inner, value) in section {
            match value.as_table() {
                Some(named) if key == "access_log" || key == "source" => {
                    keys.extend(named.keys().cloned())
                }
                Some(nested) => {
                    keys.extend(nested.keys().map(|last| format!("{key}.{inner}.{last}")))
                }
                None => keys.push(format!("{key}.{inner}")),
            }
        }
    }
    keys
}

#[test]
fn every_daemon_setting_is_documented() {
    for (dir, name) in [("agent", "agent-config.md"), ("meshd", "meshd-config.md")] {
        let sources = files(&root().join(dir).join("src"), "rs");
        let texts = sources.iter().map(|path| fs::read_to_string(path).unwrap());
        let declared: Vec<String> = texts
            .filter(|text| text.contains("static SETTINGS"))
            .flat_map(|text| quoted_after(&text, "Key::new("))
            .collect();
        assert!(declared.len() > 20, "{dir} declares only {declared:?}");
        let page = read(&format!("docs/reference/{name}"));
        let documented = documented_keys(&page);
        let missing: Vec<_> = declared.iter().filter(|key| !documented.contains(&***key)).collect();
        assert!(missing.is_empty(), "docs/reference/{name} has no row for {missing:?}");
    }
}

#[test]
fn relative_links_resolve() {
    let canonical = |name: &str| root().join(name).canonicalize().unwrap();
    let pages: Vec<(String, String)> =
        pages().into_iter().map(|(name, page)| (name, split_fences(&page).0)).collect();
    let anchors: BTreeMap<PathBuf, BTreeSet<String>> =
        pages.iter().map(|(name, prose)| (canonical(name), anchors_of(prose))).collect();

    let (mut checked, mut broken) = (0, Vec::new());
    for (name, prose) in &pages {
        let page = canonical(name);
        let without_code: String = prose.split('`').step_by(2).collect();
        let links = without_code.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            let resolves = target.canonicalize().is_ok_and(|target| {
                anchor.is_empty() || anchors.get(&target).is_some_and(|all| all.contains(anchor))
            });
            if !resolves {
                broken.push(format!("{name}: {link}"));
            }
            checked += 1;
        }
    }
    assert!(checked > 100, "found only {checked} links");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// The anchors of a page's headings, by GitHub's rules.
fn anchors_of(prose: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose.lines().filter(|line| line.starts_with('#')) {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug: String =
            title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect();
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

#[test]
fn every_key_of_policy_has_an_example() {
    let parts = pages().into_iter().filter(|(name, _)| name.starts_with("docs/reference/policy"));
    let page = String::from_iter(parts.map(|(_, text)| text));
    let keys = documented_keys(&page).into_iter().filter_map(|key| key.rsplit('.').next());
    let keys: BTreeSet<String> = keys.map(str::to_owned).collect();
    assert!(keys.len() > 70, "only {} keys are documented: {keys:?}", keys.len());

    let mut shown = BTreeSet::new();
    for block in toml_blocks(&page) {
        keys_of(&block.parse().unwrap(), &mut shown);
    }
    let missing: Vec<_> = keys.difference(&shown).collect();
    assert!(missing.is_empty(), "the policy reference has no example of {missing:?}");
}

fn keys_of(table: &toml::Table, found: &mut BTreeSet<String>) {
    for (key, value) in table {
        found.insert(key.clone());
        let inner = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        inner.iter().filter_map(toml::Value::as_table).for_each(|inner| keys_of(inner, found));
    }
}

/// The string literals that directly follow `open`.
fn quoted_after(text: &str, open: &str) -> BTreeSet<String> {
    let parts = text.split(open).skip(1);
    let quoted = parts.filter_map(|part| part.trim_start().strip_prefix('"')?.split('"').next());
    quoted.map(str::to_owned).collect()
}

#[test]
fn every_metric_is_in_the_tables() {
    let page = read("docs/reference/metrics.md");
    let row = |line: &str| Some(line.strip_prefix("| `")?.split('`').next()?.to_owned());
    let bare = |name: String| {
        let ends = ["_total", "_info"].iter().find_map(|end| name.strip_suffix(end));
        ends.map_or(name.clone(), str::to_owned)
    };
    let documented: BTreeSet<String> = page.lines().filter_map(row).map(bare).collect();
    let sources = ["crates", "agent", "meshd"].map(|dir| files(&root().join(dir), "rs"));
    let sources = sources.iter().flatten().map(|path| fs::read_to_string(path).unwrap());
    let mut registered = BTreeSet::new();
    for text in sources {
        let text = text.split("#[cfg(test)]").next().unwrap_or_default();
        registered.extend(quoted_after(text, ".register("));
        registered.extend(quoted_after(text, "&mut encoder,"));
        registered.extend(quoted_after(text, "encode_descriptor("));
    }
    assert!(registered.len() > 60, "{registered:?}");
    assert_eq!(documented, registered, "docs/reference/metrics.md, and what is registered");
}

#[test]
fn every_route_is_in_the_table() {
    let page = read("docs/reference/http-api.md");
    let rows = API_ROUTES.iter().map(|route| format!("\n| `{} {}` |", route.method, route.path));
    let absent: Vec<String> = rows.filter(|row| !page.contains(row)).collect();
    assert!(absent.is_empty(), "docs/reference/http-api.md has no row for {absent:?}");
}

#[test]
fn every_alert_says_what_to_do() {
    let rules = read("packaging/prometheus/rules.yml");
    let page = read("docs/how-to/troubleshooting.md");
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(alerts.len() > 15);
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        let link = format!("runbook_url: docs/how-to/troubleshooting.md#{}\n", name.to_lowercase());
        for part in ["summary: ", "description: ", &link] {
            assert!(alert.contains(part), "{name} has no {part}");
        }
        assert!(
            page.contains(&format!("\n### {name}\n")),
            "docs/how-to/troubleshooting.md, {name}"
        );
    }
}
