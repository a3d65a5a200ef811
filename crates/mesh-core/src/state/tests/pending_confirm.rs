//! Tests of policy versions that are rolled back unless they are confirmed.

use super::*;
use crate::command::EndTrial1;
use crate::time::UnixMillis;

const WEB: &str = "[service.web]\nprotocol = \"http\"\n";
const READERS: &str = "[[allow.web]]\nname = \"readers\"\nfrom = [\"web\"]\n";

/// Returns a world in which v1 has two files, and v2 changes one, removes one and adds one. v2 is
/// pending confirmation for a minute.
fn world_with_pending_version() -> World {
    let mut world = World::new();
    world.level(2);
    world.apply_ok(&admin(), files(vec![file("a.toml", WEB), file("b.toml", READERS)], &[]));
    let put = vec![file("a.toml", &format!("# new\n{WEB}")), file("c.toml", "")];
    world.apply_ok(&admin(), with_confirmation(files(put, &["b.toml"]), 60_000));
    world
}

fn end(version: u64, keep: bool) -> CommandKind {
    CommandKind::EndTrial1(EndTrial1 { version, keep })
}

fn texts(world: &World) -> Vec<(String, String)> {
    let texts = world.state.texts().into_iter();
    texts.map(|(name, text)| (name.to_owned(), text.to_owned())).collect()
}

#[test]
fn any_leader_rolls_back_unconfirmed_version() {
    let mut world = world_with_pending_version();
    let until = START.plus(60_000);
    assert_eq!(world.state.overdue(UnixMillis(until.0 - 1)), None);
    let kind = world.state.overdue(until).unwrap();
    assert_eq!(kind, end(2, false));
    let early = rejected(world.apply(&server(), kind.clone()));
    assert!(matches!(early, Rejected::Forbidden { .. }), "a leader whose clock is wrong: {early}");
    world.at = until;
    let other = Principal::Server(name("ctl-2"));
    let done = world.apply_ok(&other, kind.clone());
    assert_eq!(done, Outcome::Policy { revision: world.state.revision, version: 3 });
    assert_eq!(
        texts(&world),
        [("a.toml", WEB), ("b.toml", READERS)].map(|(a, b)| (a.into(), b.into()))
    );
    assert_eq!(world.invariant_violation(), None);
    assert_eq!(world.state.overdue(until), None);
    assert_eq!(world.state.policy.versions[&3].message, "v2 was not confirmed in time");
    // Two successive leaders propose the same rollback.
    assert_eq!(rejected(world.apply(&server(), kind)), not_found("pending policy version", "v2"));
}

#[test]
fn confirmed_version_stays() {
    let mut world = world_with_pending_version();
    let before = texts(&world);
    assert!(matches!(rejected(world.apply(&server(), end(2, true))), Rejected::Forbidden { .. }));
    assert_eq!(
        rejected(world.apply(&admin(), end(1, true))),
        not_found("pending policy version", "v1")
    );
    world.apply_ok(&admin(), end(2, true));
    assert_eq!((texts(&world), world.state.policy.version), (before, 2));
    assert_eq!(world.state.overdue(UnixMillis(u64::MAX)), None);
}

#[test]
fn pending_version_blocks_other_applies() {
    let mut world = world_with_pending_version();
    let reason = rejected(world.apply(&admin(), files(vec![file("d.toml", "")], &[])));
    assert_eq!(reason, Rejected::OnTrial { version: 2, until: START.plus(60_000) });
    world.apply_ok(&admin(), end(2, false));
    assert_eq!(world.state.policy.version, 3, "rolled back before the deadline");
    world.apply_ok(&admin(), files(vec![file("d.toml", "")], &[]));
}

#[test]
fn another_team_changes_its_own_files_while_a_version_is_pending() {
    let (web, orders) = (operator(&["web"]), operator(&["orders"]));
    let orders_file = |more: &str| {
        let text = format!("[service.orders]\nprotocol = \"http\"\n{more}");
        files(vec![file("o.toml", &text)], &[])
    };
    let mut world = World::new();
    world.level(crate::feature::FEATURE_LEVEL);
    world.apply_ok(&web, files(vec![file("a.toml", WEB)], &[]));
    let subset = format!("{WEB}[service.web.subset.v2]\nmeta = {{ v = \"2\" }}\n");
    world.apply_ok(&web, with_confirmation(files(vec![file("a.toml", &subset)], &[]), 60_000));
    let needs_subset = "[[service.orders.route]]\nto = [{ service = \"web\", subset = \"v2\" }]\n";
    for (by, kind) in [
        (&web, files(vec![file("b.toml", READERS)], &[])),
        (&orders, with_confirmation(orders_file(""), 60_000)),
        (&orders, orders_file(needs_subset)),
    ] {
        let reason = rejected(world.apply(by, kind));
        assert!(matches!(reason, Rejected::OnTrial { version: 2, .. }), "{reason}");
    }
    world.apply_ok(&orders, orders_file(""));
    world.apply_ok(&web, end(2, false));
    let kept = texts(&world);
    assert_eq!((kept.len(), kept[0].1.as_str()), (2, WEB));
    assert_eq!(world.invariant_violation(), None);
}

#[test]
fn only_writers_of_changed_services_can_confirm() {
    let mut world = world_with_pending_version();
    for (globs, keep) in [(&["orders"], true), (&["orders"], false)] {
        let reason = rejected(world.apply(&operator(globs), end(2, keep)));
        assert!(matches!(reason, Rejected::Forbidden { .. }), "{reason}");
    }
    world.apply_ok(&operator(&["web"]), end(2, true));
}

#[test]
fn confirmation_is_time_limited_and_needs_a_change() {
    let mut world = World::new();
    world.level(2);
    let kind = files(vec![file("a.toml", WEB)], &[]);
    let long = with_confirmation(kind.clone(), limits::CONFIRM_MS_MAX + 1);
    assert!(matches!(rejected(world.apply(&admin(), long)), Rejected::TooMany { .. }));
    world.apply_ok(&admin(), kind.clone());
    world.apply_ok(&admin(), with_confirmation(kind, 1));
    assert_eq!(world.state.policy.trial, None);
}

#[test]
fn restore_rolls_back_pending_version() {
    let mut world = world_with_pending_version();
    let (backup, on_trial) = (world.state.clone(), texts(&world));
    world.apply_ok(&admin(), end(2, false));
    let before = texts(&world);
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(world.state.overdue(UnixMillis(u64::MAX)), None);
    assert_eq!(
        (texts(&world), world.invariant_violation()),
        (before, None),
        "the version was never confirmed"
    );
    let restored = world.state.texts_at(4).unwrap().into_iter();
    let restored: Vec<_> = restored.map(|(a, b)| (a.to_owned(), b.to_owned())).collect();
    assert_eq!((restored, world.state.policy.version), (on_trial, 5));
}

#[test]
fn leader_clock_ahead_does_not_shorten_deadline() {
    let mut world = World::new();
    world.level(2);
    world.at = START.plus(7 * 86_400_000);
    world.apply_ok(&admin(), files(vec![file("a.toml", WEB)], &[]));
    world.at = START;
    world.apply_ok(&admin(), with_confirmation(files(vec![file("b.toml", READERS)], &[]), 60_000));
    assert_eq!(world.state.policy.trial.as_ref().unwrap().until, START.plus(60_000));
    let early = rejected(world.apply(&server(), end(2, false)));
    assert!(matches!(early, Rejected::Forbidden { .. }), "{early}");
}
