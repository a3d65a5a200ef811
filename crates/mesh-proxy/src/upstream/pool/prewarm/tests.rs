#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;

/// The window within which a service counts as recently used.
fn recent_window() -> Duration {
    Duration::from_secs(600)
}

fn id(name: &str) -> SpiffeId {
    format!("spiffe://test.mesh/ns/default/dc/dc1/svc/{name}").parse().unwrap()
}

fn agent(at: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, at], 7443))
}

fn key(destination: &str, at: u8) -> LinkKey {
    LinkKey::new(id("web"), id(destination), agent(at), None)
}

/// Creates a target. One that has not been used counts as declared.
fn want(destination: &str, used: Option<u64>, agents: &[u8]) -> WarmTarget {
    WarmTarget {
        declared: used.is_none(),
        source: id("web"),
        destination: id(destination),
        since_last_use: used.map(Duration::from_secs),
        agents: agents.iter().map(|at| agent(*at)).collect(),
    }
}

/// Creates the status of a key with `open` links, of which `aging` are due for replacement, last
/// `used` that many seconds ago.
fn slot_status(
    key: LinkKey, worker: usize, (open, aging): (usize, usize), used: Option<u64>,
) -> SlotStatus {
    SlotStatus {
        key,
        worker,
        open,
        aging,
        since_last_use: used.map(Duration::from_secs),
        blocked: false,
    }
}

fn waiting(key: LinkKey) -> SlotStatus {
    SlotStatus { blocked: true, ..slot_status(key, 0, (0, 0), None) }
}

fn prewarm(destination: &str, at: u8) -> PlannedLink {
    PlannedLink { key: key(destination, at), replaces: None }
}

#[test]
fn links_are_only_prewarmed_where_requests_are_expected() {
    let declared = || vec![want("orders", None, &[1])];
    let used = |ago| vec![want("orders", Some(ago), &[1])];
    let two = || vec![want("orders", None, &[1, 2])];
    let at = |open, aging, used| vec![slot_status(key("orders", 1), 1, (open, aging), used)];
    let successor = || vec![PlannedLink { key: key("orders", 1), replaces: Some(1) }];
    // Each case is the targets, the slots, whether the key has had a link, and the limit → the
    // links to open.
    type Case = (&'static str, Vec<WarmTarget>, Vec<SlotStatus>, bool, usize, Vec<PlannedLink>);
    let cases: Vec<Case> = vec![
        ("nothing", vec![], vec![], false, 9, vec![]),
        ("declared", declared(), vec![], false, 9, vec![prewarm("orders", 1)]),
        ("nowhere yet", vec![want("orders", None, &[])], vec![], false, 9, vec![]),
        ("it is there", declared(), at(1, 0, None), true, 9, vec![]),
        (
            "in progress, or just failed",
            declared(),
            vec![waiting(key("orders", 1))],
            false,
            9,
            vec![],
        ),
        ("declared, none is left", declared(), at(0, 0, None), true, 9, vec![prewarm("orders", 1)]),
        ("and forgotten", declared(), vec![], true, 9, vec![prewarm("orders", 1)]),
        (
            "another agent has one",
            two(),
            vec![slot_status(key("orders", 2), 0, (1, 0), None)],
            true,
            9,
            vec![],
        ),
        ("used long ago, idled out", used(600), at(0, 0, Some(600)), true, 9, vec![]),
        ("lost while in use", used(5), at(0, 0, Some(5)), true, 9, vec![prewarm("orders", 1)]),
        ("ages in use", used(5), at(1, 1, Some(5)), true, 9, successor()),
        ("ages in use, no room", used(5), at(1, 1, Some(5)), true, 0, successor()),
        ("both age", used(5), at(2, 2, Some(5)), true, 9, successor()),
        ("one of both ages", used(5), at(2, 1, Some(5)), true, 9, vec![]),
        ("ages unused", declared(), at(1, 1, None), true, 9, vec![]),
        ("ages, leads nowhere now", vec![], at(1, 1, Some(5)), true, 9, vec![]),
        ("no room", declared(), vec![], false, 0, vec![]),
    ];
    for (name, wanted, present, known, most, want) in cases {
        let known = known.then(|| key("orders", 1)).into_iter().collect();
        assert_eq!(plan(&wanted, &present, &known, recent_window(), most), want, "{name}");
    }
}

#[test]
fn recently_used_services_come_first_and_agents_are_interleaved() {
    let wanted = [
        want("declared", None, &[1, 2]),
        want("used", Some(90), &[3]),
        want("busy", Some(1), &[4, 5, 6]),
    ];
    let makes = |most, present: &[SlotStatus]| {
        plan(&wanted, present, &HashSet::new(), recent_window(), most)
    };
    let all =
        [("busy", 4), ("used", 3), ("declared", 1), ("busy", 5), ("declared", 2), ("busy", 6)];
    let all = all.map(|(name, at)| prewarm(name, at));
    assert_eq!(makes(9, &[]), all);
    assert_eq!(makes(4, &[]), all[..4], "up to the cap");
    let other = slot_status(key("other", 9), 0, (2, 0), Some(1));
    assert_eq!(makes(4, &[other]), all[..2], "existing links count against the cap");
}

#[test]
fn idled_out_key_is_remembered_while_it_is_wanted() {
    let (mut known, wanted) = (HashSet::new(), [want("orders", Some(900), &[1])]);
    update_known_keys(&mut known, &wanted, &[slot_status(key("orders", 1), 0, (1, 0), None)]);
    update_known_keys(&mut known, &wanted, &[slot_status(key("orders", 1), 0, (0, 0), None)]);
    assert_eq!(plan(&wanted, &[], &known, recent_window(), 9), []);
    update_known_keys(&mut known, &[want("orders", Some(900), &[2])], &[]);
    assert_eq!(
        plan(&wanted, &[], &known, recent_window(), 9),
        [prewarm("orders", 1)],
        "the agent came back"
    );
}

#[test]
fn failed_attempt_is_retried_while_aging_link_still_serves() {
    // Each case is open and aging links, and whether an attempt just failed → whether to retry.
    let cases = [
        ("none", (0, 0), true, true),
        ("none, idled out", (0, 0), false, false),
        ("the only one ages", (1, 1), true, true),
        ("both age", (2, 2), true, true),
        ("its successor is due now", (1, 1), false, false),
        ("one of both ages", (2, 1), true, false),
        ("it serves, a second one failed", (1, 0), true, false),
    ];
    for (name, links, waits, want) in cases {
        let entry =
            SlotStatus { blocked: waits, ..slot_status(key("orders", 1), 0, links, Some(5)) };
        assert_eq!(needs_retry(&entry), want, "{name}");
    }
}
