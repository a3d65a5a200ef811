#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use mesh_core::catalog::CheckStatus;
use proptest::prelude::*;

use super::*;

fn spec(id: &str, service: &str, port: u16, health: Health) -> InstanceSpec {
    InstanceSpec {
        weight: InstanceSpec::WEIGHT,
        id: id.parse().unwrap(),
        service: service.parse().unwrap(),
        port,
        meta: BTreeMap::new(),
        upstreams: vec![],
        health,
        checks: BTreeMap::new(),
    }
}

fn apply(mut acked: Specs, request: SyncRequest) -> Specs {
    request.remove.iter().for_each(|id| drop(acked.remove(id)));
    acked.extend(request.upsert.into_iter().map(|spec| (spec.id.clone(), spec)));
    acked
}

fn registrations(specs: &Specs) -> Vec<(&InstanceId, &str, u16)> {
    specs.values().map(|spec| (&spec.id, spec.service.as_str(), spec.port)).collect()
}

fn specs() -> impl Strategy<Value = Specs> {
    let one = ("[a-d]", "[x-z]", 1..3u16, any::<bool>());
    prop::collection::vec(one, 0..6).prop_map(|all| {
        let health = |good| if good { Health::Passing } else { Health::Critical };
        let spec = |(id, service, port, good): (String, String, u16, bool)| {
            spec(&id, &service, port, health(good))
        };
        all.into_iter().map(spec).map(|spec| (spec.id.clone(), spec)).collect()
    })
}

proptest! {
    #[test]
    fn applying_diff_yields_desired_state(desired in specs(), acked in specs()) {
        let request = diff(&desired, &acked);
        let after = apply(acked.clone(), request.clone());
        prop_assert_eq!(registrations(&after), registrations(&desired));
        let again = diff(&desired, &after);
        prop_assert!(again.upsert.is_empty() && again.remove.is_empty(), "not settled");
        // The diff is minimal: nothing is sent unnecessarily.
        for spec in &request.upsert {
            prop_assert!(acked.get(&spec.id).is_none_or(|k| !same_registration(k, spec)));
        }
        prop_assert!(request.remove.iter().all(|id| acked.contains_key(id)));
    }

    #[test]
    fn splitting_loses_nothing(desired in specs(), acked in specs()) {
        let request = diff(&desired, &acked);
        let parts = split(request.clone());
        prop_assert!(parts.iter().all(|part| part.upsert.len() <= 1));
        let after = parts.into_iter().fold(acked.clone(), apply);
        prop_assert_eq!(after, apply(acked, request));
    }
}

#[test]
fn health_change_alone_gives_empty_diff() {
    let good = Specs::from([("a".parse().unwrap(), spec("a", "x", 1, Health::Passing))]);
    let bad = Specs::from([("a".parse().unwrap(), spec("a", "x", 1, Health::Critical))]);
    assert!(diff(&good, &bad).upsert.is_empty());
    assert!(is_health_stale(&good, &bad), "the stream must report the health again");
    assert!(!is_health_stale(&good, &good) && !is_health_stale(&good, &Specs::new()));
}

#[test]
fn specs_include_known_health() {
    let host = crate::registry::tests::host(
        "[instance.web-1]\nservice = \"web\"\nport = 80\nupstreams = [\"db\"]\nmeta = { v = \"1\" }\n\
         [instance.web-2]\nservice = \"web\"\nport = 81\n",
    );
    let status = CheckStatus { passing: true, output: String::new() };
    let change = HealthChange {
        health: Health::Passing,
        checks: BTreeMap::from([("tcp".to_owned(), status)]),
    };
    let report = Report::from([("web-1".parse().unwrap(), change)]);
    let specs = desired(&host, &report);
    let (one, two) = (&specs["web-1"], &specs["web-2"]);
    assert_eq!((one.health, one.checks.len(), one.upstreams.len()), (Health::Passing, 1, 1));
    assert_eq!(one.meta["v"], "1");
    assert_eq!(two.health, Health::Critical, "not known yet");
    assert_eq!(one.check(), Ok(()));
}

#[test]
fn service_is_forbidden_only_if_policy_rejects_all_instances() {
    let host = crate::registry::tests::host(
        "[instance.web-1]\nservice = \"web\"\nport = 80\n\
         [instance.web-2]\nservice = \"web\"\nport = 81\n\
         [instance.db-1]\nservice = \"db\"\nport = 82\n",
    );
    // Each rejected instance, its service, and whether the policy was the reason.
    type Refused = &'static [(&'static str, &'static str, bool)];
    let cases: [(&str, Refused, &[&str]); 5] = [
        ("nothing is refused", &[], &[]),
        ("the policy", &[("web-1", "web", true), ("web-2", "web", true)], &["web"]),
        ("another reason", &[("db-1", "db", false)], &[]),
        ("one is taken", &[("web-1", "web", true), ("db-1", "db", true)], &["db"]),
        ("a mistake that was undone", &[("db-1", "mail", true)], &["mail"]),
    ];
    for (name, refused, want) in cases {
        let refusal = |(id, service, by_policy): &(&str, &str, bool)| {
            let spec = spec(id, service, 80, Health::Passing);
            let (retry_at, reason) = (Instant::now(), String::new());
            (spec.id.clone(), RejectedInstance { spec, retry_at, reason, by_policy: *by_policy })
        };
        let found = forbidden_services(&refused.iter().map(refusal).collect(), &host);
        let found: Vec<&str> = found.iter().map(ServiceName::as_str).collect();
        assert_eq!(found, want, "{name}");
    }
}

#[test]
fn node_record_schedules_a_comparison_only_for_unseen_changes() {
    let (own, other) = ("10.0.0.7:7443", "10.0.0.8:7443");
    // The agent fetched at revision 1.10 and wrote its address at 1.11.
    let cases = [
        ("already fetched", 10, own, false, false),
        ("older than the agent's address", 9, other, false, false),
        ("instances or node policy changed", 12, own, true, false),
        ("a clone overwrote the address", 12, other, true, true),
    ];
    for (name, index, address, compares, resends) in cases {
        let now = Instant::now();
        let sent = AddressRequest { address: [10, 0, 0, 7].into(), port: 7443, zone: None };
        let mut progress = SyncProgress {
            fetched_at: Some(now),
            fetched_revision: Revision::new(1, 10),
            last_sent_address: Some((1, sent)),
            address_revision: Revision::new(1, 11),
            ..SyncProgress::default()
        };
        let modified = Revision::new(1, index);
        progress.note_record(NodeRecord1 { modified, address: address.parse().unwrap() }, now);
        assert_eq!(progress.resync_at, compares.then(|| now + RESYNC_INTERVAL_MIN), "{name}");
        assert_eq!(progress.last_sent_address.is_none(), resends, "{name}");
    }
}
