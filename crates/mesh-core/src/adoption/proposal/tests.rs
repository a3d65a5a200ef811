//! Compares proposals for generated fleets with the calls that those fleets make.

use std::net::{IpAddr, SocketAddr};

use proptest::prelude::*;

use super::*;
use crate::adoption::{IpFilter, Owner, Seen, audit_services, parse_hosts_file};
use crate::testing::{START, name};

/// A host, and one of its units. Unit N listens on port 8000 + N.
type Unit = (u16, u16);

#[derive(Default)]
struct Fleet {
    adoption: FleetAdoption,
    reports: BTreeMap<NodeName, AdoptionReport>,
}

fn address(host: u16) -> IpAddr {
    [10, 0, (host / 256) as u8, host as u8].into()
}

fn owner(unit: u16) -> Owner {
    Owner::Unit(name(&format!("u{unit}.service")))
}

impl Fleet {
    fn host(&mut self, host: u16) -> &mut AdoptionReport {
        self.adoption.hosts.entry(name(&format!("h{host}"))).or_default();
        let report = self.reports.entry(name(&format!("h{host}"))).or_default();
        report.addresses.insert(address(host));
        report
    }

    fn attempt(&mut self, host: u16, caller: Owner, to: Unit) {
        let server = SocketAddr::new(address(to.0), 8000 + to.1);
        self.host(host).observations.add_call(caller, server, Seen::new(1, START));
    }

    fn admit(&mut self, client: u16, to: Unit) {
        let (report, port) = (self.host(to.0), 8000 + to.1);
        report.listeners.insert(([0, 0, 0, 0], port).into(), owner(to.1));
        let server = SocketAddr::new(address(to.0), port);
        report.observations.add_admitted(server, address(client), Seen::new(1, START));
    }

    fn call(&mut self, from: Unit, to: Unit) {
        self.attempt(from.0, owner(from.1), to);
        self.admit(from.0, to);
    }

    fn propose(&self) -> FleetProposal {
        propose(&self.adoption, &self.reports, [name("u9")].into())
    }

    /// Adopts what the proposal's file says.
    fn adopt(&mut self) {
        for (node, instances) in parse_hosts_file(&self.propose().hosts_file()).unwrap() {
            self.adoption.hosts.get_mut(&node).unwrap().adoption.plan.instances = instances;
        }
    }
}

fn rules(proposal: &FleetProposal) -> Vec<String> {
    proposal.rules.iter().map(|rule| format!("{} {}", rule.from, rule.to)).collect()
}

/// Returns the calls between hosts that the rules allow.
fn allowed(proposal: &FleetProposal) -> BTreeSet<(Unit, Unit)> {
    let number = |text: &str| text.trim_matches(|c: char| !c.is_numeric()).parse::<u16>().unwrap();
    let mut all = BTreeSet::new();
    for rule in &proposal.rules {
        for (from, caller) in &proposal.services[&rule.from].instances {
            for (to, callee) in &proposal.services[&rule.to].instances {
                if let (Some(unit), Some(port), true) = (&caller.unit, callee.port, from != to) {
                    let caller = (number(from.as_str()), number(unit.as_str()));
                    all.insert((caller, (number(to.as_str()), port - 8000)));
                }
            }
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Each tier is a unit on a set of hosts that calls a unit on another set.
    #[test]
    fn rules_allow_exactly_the_calls_that_were_seen(
        tiers in prop::collection::vec((0..3_u16, 1..32_u16, 0..3_u16, 1..32_u16), 1..5),
    ) {
        let (mut fleet, mut seen) = (Fleet::default(), BTreeSet::new());
        let hosts = |set: u16| (0..5).filter(move |host| set >> host & 1 == 1);
        for (caller, callers, callee, callees) in tiers {
            for from in hosts(callers) {
                for to in hosts(callees).filter(|to| *to != from) {
                    fleet.call((from, caller), (to, callee));
                    seen.insert(((from, caller), (to, callee)));
                }
            }
        }
        let first = fleet.propose();
        prop_assert_eq!(allowed(&first), seen);
        let callees = first.rules.iter().map(|rule| rule.to.clone()).collect();
        let audited = audit_services(&first.policy_file(), &callees, &callees).unwrap();
        prop_assert!(!audited.contains("\"enforce\""));
        crate::testing::file("policy.toml", &audited);
        fleet.adopt();
        let second = fleet.propose();
        prop_assert_eq!(second.hosts_file(), first.hosts_file());
        prop_assert_eq!(second.rules, first.rules);
    }
}

#[test]
fn replicas_and_clusters_share_a_service_and_strangers_do_not() {
    let mut fleet = Fleet::default();
    for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        fleet.call((from, 1), (to, 1));
        fleet.call((0, 9), (to, 1));
    }
    fleet.call((4, 2), (5, 1));
    assert_eq!(rules(&fleet.propose()), ["u1 u1", "u9-h0 u1", "u2 u1-h5"]);

    fleet.adopt();
    fleet.call((6, 2), (5, 1));
    assert_eq!(fleet.propose().services["u2"].instances.len(), 2, "a new replica joins");
}

#[test]
fn what_no_redirect_covers_is_excepted_or_left_out() {
    let mut fleet = Fleet::default();
    (1..=3).for_each(|unit| fleet.call((0, 0), (1, unit)));
    fleet.admit(77, (1, 1));
    fleet.attempt(0, Owner::Forwarded, (1, 1));
    fleet.attempt(2, owner(0), (1, 1));
    fleet.attempt(0, owner(0), (88, 1));
    (100..117).for_each(|client| fleet.admit(client, (1, 2)));
    fleet.attempt(0, Owner::Kernel, (1, 3));
    let proposal = fleet.propose();
    assert_eq!(rules(&proposal), ["u0 u1", "u0 u2"]);
    let exceptions = |fleet: &Fleet| fleet.propose().services["u1"].instances["h1"].clone();
    assert_eq!(exceptions(&fleet).except_from, [address(0).into(), address(77).into()].into());
    assert!(proposal.services["u2"].instances["h1"].public);
    use GapKind::{Container, NeededAtBoot, OutsideClient, OutsideServer, Unanswered};
    assert_eq!(
        Vec::from_iter(proposal.gaps.iter().map(|gap| gap.kind)),
        [OutsideClient, OutsideClient, Container, NeededAtBoot, Unanswered, OutsideServer]
    );

    fleet.adopt();
    fleet.admit(66, (1, 1));
    fleet.call((77, 0), (1, 1));
    assert_eq!(exceptions(&fleet).except_from, [address(0).into()].into());
    assert!(fleet.propose().policy_file().contains("u1 on port 8001, from 10.0.0.0"));

    fleet.host(77).progress.callees.insert(name("u1"), 1);
    assert_eq!(exceptions(&fleet).except_from.len(), 2, "it redirects, and still calls directly");
}

#[test]
fn adopted_slice_covers_new_instances_of_its_template() {
    let (mut fleet, worker) = (Fleet::default(), |unit: &str| Owner::Unit(name(unit)));
    fleet.attempt(0, worker("worker@1.service"), (1, 1));
    fleet.admit(0, (1, 1));
    fleet.adopt();
    let plan = &mut fleet.adoption.hosts.get_mut("h0").unwrap().adoption.plan;
    plan.instances.get_mut("worker-1").unwrap().unit = Some(name("system-worker.slice"));
    fleet.attempt(0, worker("worker@2.service"), (1, 1));
    assert_eq!(rules(&fleet.propose()), ["worker-1 u1"]);
}

#[test]
fn no_rule_overrides_a_filter_that_tells_calls_apart() {
    let mut fleet = Fleet::default();
    (1..=5).for_each(|unit| fleet.call((0, 0), (1, unit)));
    fleet.host(0).addresses.insert(address(44));
    let refusing = &mut fleet.host(1).observations;
    refusing.add_refused((address(1), 8005).into(), address(44), Seen::new(1, START));
    fleet.attempt(0, Owner::Blocked, (1, 1));
    let only = |allowed: &str| IpFilter::new(vec![name(allowed)], vec![name("0.0.0.0/0")]).unwrap();
    fleet.host(1).sandboxes.insert(name("u2.service"), only("127.0.0.0/8"));
    fleet.call((2, 5), (1, 3));
    fleet.host(2).sandboxes.insert(name("u5.service"), only("10.0.0.0/8"));
    fleet.host(1).addresses.insert(address(33));
    fleet.attempt(0, owner(0), (33, 4));
    let proposal = fleet.propose();
    assert_eq!(rules(&proposal), ["u0 u4"]);
    assert_eq!(proposal.services["u4"].instances["h1"].address, Some(address(1)));
    assert!(proposal.policy_file().contains("u5 needs IPAddressAllow=localhost on h2"));
}

#[test]
fn port_stays_outside_for_a_caller_that_runs_without_the_agent() {
    let mut fleet = Fleet::default();
    [(1, 1), (2, 1), (2, 2)].iter().for_each(|(from, to)| fleet.call((0, *from), (1, 2 + to)));
    fleet.host(0).early_units.insert(name("u1.service"));
    let proposal = fleet.propose();
    assert_eq!(rules(&proposal), ["u2 u4"]);
    assert!(proposal.policy_file().contains("u3 on port 8003, for u1 on h0"));
}

#[test]
fn stopped_standby_is_an_instance_once_a_failover_was_seen() {
    let (mut fleet, floating) = (Fleet::default(), SocketAddr::new(address(50), 8001));
    let hold = |fleet: &mut Fleet, host| {
        fleet.attempt(0, owner(0), (50, 1));
        let report = fleet.host(host);
        report.addresses.insert(floating.ip());
        report.secondary_addresses.insert(floating.ip());
        report.listeners.insert(floating, owner(1));
        report.observations.add_admitted(floating, address(0), Seen::new(1, START));
    };
    hold(&mut fleet, 1);
    assert!(fleet.propose().policy_file().contains("a failover of 10.0.0.50"));

    let standby = fleet.host(1);
    standby.listeners.clear();
    standby.secondary_addresses.clear();
    standby.addresses.remove(&floating.ip());
    hold(&mut fleet, 2);
    let proposal = fleet.propose();
    assert_eq!(allowed(&proposal), [((0, 0), (1, 1)), ((0, 0), (2, 1))].into());
    assert_eq!((rules(&proposal), proposal.gaps), (vec!["u0 u1".to_owned()], vec![]));
}

#[test]
fn proposal_for_500_hosts_stays_short() {
    let mut fleet = Fleet::default();
    for host in 0..500 {
        let next = (host / 50 + 1) % 10;
        (0..50).for_each(|to| fleet.call((host, 10 + host / 50), (50 * next + to, 10 + next)));
        fleet.call((500, 1), (host, 2));
    }
    let proposal = fleet.propose();
    assert_eq!((proposal.services.len(), proposal.rules.len()), (12, 11));
}

#[test]
fn mistakes_in_the_files_are_named() {
    let table = "[[instance]]\nservice = \"a\"\nnodes = [\"h\"]\n";
    for (keys, message) in [
        ("port = 1\ncheck = []", "unknown field `check`"),
        ("", "a needs unit, user or port"),
        ("user = 7\npublic = true", "a needs a port"),
        (&format!("port = 1\n{table}port = 2"), "a has two instances on h"),
    ] {
        let error = parse_hosts_file(&format!("{table}{keys}")).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    let (callees, none) = ([name("a")].into(), BTreeSet::new());
    let error = audit_services("service.a.protocol = \"tcp\"", &callees, &none).unwrap_err();
    assert!(error.to_string().contains("[service.a]"), "{error}");
}

#[test]
fn port_that_is_open_for_one_transfer_is_no_service() {
    let mut fleet = Fleet::default();
    for unit in [0, 120, 900] {
        fleet.call((1, 1), (2, unit));
    }
    for unit in [100, 110, 150] {
        fleet.attempt(1, owner(1), (2, unit));
    }
    let proposal = fleet.propose();
    assert_eq!(rules(&proposal), ["u1 u0", "u1 u900"]);
    let gaps = Vec::from_iter(proposal.gaps.iter().map(|gap| &gap.subject));
    assert!(matches!(gaps[..], [gap] if gap.contains("ports beside port 8000")), "{gaps:?}");

    // Programs that have stopped are no sign of such ports.
    for unit in [100, 110, 150] {
        fleet.admit(1, (2, unit));
        fleet.host(2).listeners.retain(|address, _| address.port() != 8000 + unit);
    }
    assert_eq!(rules(&fleet.propose()), ["u1 u0", "u1 u120", "u1 u900"]);
}

#[test]
fn port_without_callers_is_listed() {
    let mut fleet = Fleet::default();
    fleet.call((1, 1), (2, 1));
    fleet.host(1).listeners.insert(([0, 0, 0, 0], 8001).into(), owner(1));
    fleet.host(1).listeners.insert(([0, 0, 0, 0], 22).into(), Owner::Reserved);
    let gaps = Vec::from_iter(fleet.propose().gaps.into_iter().map(|gap| gap.subject));
    assert_eq!(gaps, ["u1 on port 8001, which no host has reached"]);
}
