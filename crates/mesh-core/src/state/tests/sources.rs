//! Endpoints from registry sources.

use super::*;
use crate::catalog::Liveness;
use crate::command::{SourceReport, SourceResult, SyncSources1};
use crate::compile;
use crate::policy::{DiscoveredEndpoint, ExternalHost, text};
use crate::resource::ServiceRoutes;

const POLICY: &str = "[external.db]\nsource = { name = 'reg', service = 'db' }\n\
                      [[allow.db]]\nfrom = ['web']\n";

fn new_world() -> World {
    let mut world = World::new();
    world.level(4);
    for (node, allowed, key) in [("a", "reg", 1), ("b", "reg", 2), ("other", "db", 3)] {
        world.node(node, &[allowed], key);
        world.apply_ok(&server(), set_liveness(node, Liveness::Alive));
    }
    world.policy("db.toml", POLICY);
    world
}

fn listed(hosts: &[&str]) -> SourceResult {
    SourceResult::Listed(hosts.iter().map(|host| DiscoveredEndpoint::new(name(host))).collect())
}

fn command(world: &World, node: &str, result: SourceResult) -> CommandKind {
    let query = world.state.discovery(&name("db")).unwrap().query.clone();
    let report = SourceReport { service: name("db"), query, kind: "file".to_owned(), result };
    CommandKind::SyncSources1(SyncSources1 { node: name(node), reports: vec![report] })
}

fn report(world: &mut World, node: &str, result: SourceResult) {
    world.apply_ok(&agent(node), command(world, node, result));
}

fn routes(world: &World) -> ServiceRoutes {
    compile::routes(&world.state, &name("db")).unwrap()
}

fn hosts(world: &World) -> Vec<String> {
    let hosts = ExternalHost::expand(&routes(world).outside.unwrap().hosts);
    hosts.into_iter().map(String::from).collect()
}

#[test]
fn only_a_changed_and_complete_listing_reaches_callers() {
    let world = &mut new_world();
    report(world, "a", listed(&["10.0.0.1:1"]));
    let before = routes(world);
    let oversized = listed(&["10.0.0.2:1"; DiscoveredEndpoint::PER_SERVICE_MAX + 1]);
    let failed = SourceResult::Failed("timeout".to_owned());
    for result in [listed(&["10.0.0.1:1"]), SourceResult::Unchanged, failed, oversized] {
        report(world, "a", result);
        assert_eq!(routes(world), before);
    }
    report(world, "a", listed(&["10.0.0.2:1"]));
    assert!(routes(world).revision > before.revision);
    assert_eq!(hosts(world), ["10.0.0.2:1"]);
}

#[test]
fn one_allowed_node_reports_until_it_fails_or_is_gone() {
    let world = &mut new_world();
    rejected(world.apply(&agent("other"), command(world, "a", listed(&["other:1"]))));
    for node in ["other", "a", "b"] {
        report(world, node, listed(&[&format!("{node}:1")]));
    }
    assert_eq!(hosts(world), ["a:1"]);
    report(world, "a", SourceResult::Failed("timeout".to_owned()));
    report(world, "b", listed(&["b:1"]));
    report(world, "a", listed(&["a:2"]));
    assert_eq!(hosts(world), ["b:1"]);
    world.apply_ok(&server(), set_liveness("b", Liveness::Gone));
    report(world, "a", listed(&["a:2"]));
    assert_eq!(hosts(world), ["a:2"]);

    let discovery = world.state.discovery(&name("db")).unwrap();
    let at = discovery.status.as_ref().unwrap().reported_at;
    assert!(world.state.current_sync(discovery, at.plus(59_999)).is_some());
    assert!(world.state.current_sync(discovery, at.plus(60_000)).is_none());
}

#[test]
fn endpoints_survive_policy_changes_and_backups_but_not_their_source() {
    let world = &mut new_world();
    report(world, "a", listed(&["a:1"]));
    let late = command(world, "a", listed(&["late:1"]));
    world.policy("db.toml", &POLICY.replace("service = 'db'", "service = 'next'"));
    world.apply_ok(&agent("a"), late);
    let backup = rmp_serde::from_slice(&rmp_serde::to_vec_named(&world.state).unwrap()).unwrap();
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!((hosts(world), world.state.level()), (vec!["a:1".to_owned()], 4));
    world.policy("db.toml", "[service.db]\n");
    world.policy("db.toml", POLICY);
    assert!(hosts(world).is_empty());
}

#[test]
fn local_addresses_are_left_out() {
    let world = &mut new_world();
    let all = ["10.0.0.1:1", "[::ffff:127.0.0.1]:1", "localhost:1", "[fe80::1]:1", "0.0.0.0:1"];
    report(world, "a", listed(&all));
    assert_eq!(hosts(world), all[..1]);
    world.policy("db.toml", &POLICY.replace(" }", ", allow_loopback = true }"));
    assert_eq!(hosts(world), all[..3]);
}

#[test]
fn older_agents_get_addresses_as_written_hosts_and_deny_unverified_names() {
    let world = &mut new_world();
    for (host, rules) in [("10.0.0.1:1", 1), ("db.example:1", 0)] {
        report(world, "a", listed(&[host]));
        let older = routes(world).for_older_agent().unwrap().outside.unwrap();
        assert_eq!(rmp_serde::to_vec(&older.hosts).unwrap(), rmp_serde::to_vec(&[host]).unwrap());
        assert_eq!(older.access.rules.len(), rules);
    }
}

#[test]
fn every_key_of_a_source_is_printed() {
    let source = r#"{ name = "a", service = "b\"", port = 80, tags = ["c"], labels = { "d.e" = "f" }, allow_loopback = true }"#;
    let parsed = file("a.toml", &format!("[external.db]\nsource = {source}\n"));
    assert!(text::print(&parsed.objects).contains(source));
}
