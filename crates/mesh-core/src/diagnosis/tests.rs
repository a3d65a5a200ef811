//! Tests each kind of problem, and that a healthy mesh has none.

mod measure;
mod simulation;

use super::*;
use crate::catalog::{Health, InstanceSpec};
use crate::flow::{Class, FlowKey, Sums, Verdict, Wire};
use crate::revision::Revision;
use crate::stream::Heartbeat1;
use crate::testing::{self, START, World, name, set_health, spec, sync};

const SUBSETS: &str = "[service.orders]\nprotocol = \"http\"\n\
    [service.orders.subset.v1]\nmeta = { version = \"1\" }\n\
    [service.orders.subset.v2]\nmeta = { version = \"2\" }\n";

/// Returns a mesh in which `web` on `front` declares `upstreams`, and `back` runs `orders`.
fn world(upstreams: &[&str]) -> World {
    let mut world = World::new();
    world.node("front", &["web"], 1);
    world.node("back", &["orders"], 2);
    world.host("back", "orders-1", "orders", &[("version", "2")]);
    let upstreams = upstreams.iter().map(|service| name(service)).collect();
    let web = InstanceSpec { upstreams, ..spec("web-1", "web", &[]) };
    world.apply_ok(&testing::agent("front"), sync("front", vec![web], &[]));
    world
}

fn stop_orders(world: &mut World) {
    world.apply_ok(&testing::agent("back"), set_health("back", &[("orders-1", Health::Critical)]));
}

fn agent(node: &str, warning: &str) -> AgentStatus {
    AgentStatus {
        node: name(node),
        connected: true,
        server: None,
        generation: 1,
        version: String::new(),
        seen: START,
        report: Heartbeat1 { warnings: vec![warning.to_owned()], ..Heartbeat1::default() },
        error: None,
        wanted: Revision::ZERO,
    }
}

/// Requests to `orders`: the caller, the outcome and their number. The outcome is `ok`, `5xx`, an
/// error code, or the rule that denied them.
type Calls<'a> = (&'a str, &'a str, u64);

fn traffic(slots: &[&[Calls<'_>]]) -> RecentTraffic {
    let flow = |&(src, outcome, calls): &Calls<'_>| {
        let (verdict, rule, class, flags) = match outcome {
            "ok" => (Verdict::Allowed, "", Class::Success, ""),
            "5xx" => (Verdict::Allowed, "", Class::Server, ""),
            "default" | "deny.orders/x" => (Verdict::Denied, outcome, Class::Client, "denied"),
            code => (Verdict::Undecided, "", Class::Server, code),
        };
        let key = FlowKey {
            src: src.to_owned(),
            dst: "orders".to_owned(),
            method: "GET".to_owned(),
            template: "/".to_owned(),
            verdict,
            rule: rule.to_owned(),
            class,
            flags: flags.to_owned(),
            wire: Wire::Mtls,
        };
        (Arc::new(key), Sums { calls, ..Sums::default() })
    };
    let slots = slots.iter().map(|slot| Arc::new(slot.iter().map(flow).collect::<Flows>()));
    RecentTraffic { slots: slots.collect(), called: BTreeSet::from([name("orders")]) }
}

fn messages(world: &World, agents: &[AgentStatus], traffic: &RecentTraffic) -> Vec<String> {
    diagnose(&world.state, agents, traffic, |_| true).into_iter().map(|one| one.message).collect()
}

fn idle_messages(world: &World) -> Vec<String> {
    messages(world, &[], &RecentTraffic::default())
}

#[test]
fn only_a_called_service_needs_an_endpoint() {
    let down = "service orders is called but has no usable endpoint: orders-1 on back is critical: check http: said";
    let mut declared = world(&["orders"]);
    assert!(idle_messages(&declared).is_empty());
    stop_orders(&mut declared);
    assert_eq!(idle_messages(&declared), [down]);
    let failing = traffic(&[&[("web", "no_endpoint", 9)]]);
    assert_eq!(messages(&declared, &[], &failing), [down], "the symptom is not repeated");

    let mut undeclared = world(&[]);
    stop_orders(&mut undeclared);
    assert!(idle_messages(&undeclared).is_empty());
    assert_eq!(messages(&undeclared, &[], &traffic(&[])), [down]);

    let missing = "service db is called but has no usable endpoint: no instance is registered";
    assert_eq!(idle_messages(&world(&["db"])), [missing]);
}

#[test]
fn routes_decide_which_service_needs_an_endpoint() {
    let mut world = world(&["shop"]);
    let route = "[service.shop]\nprotocol = \"http\"\n[[service.shop.route]]\nto = [{ service = \"orders\" }]\n";
    world.policy("orders.toml", "[service.orders]\nprotocol = \"http\"\n");
    world.policy("shop.toml", route);
    assert!(idle_messages(&world).is_empty(), "shop needs no instances");
    stop_orders(&mut world);
    let found = idle_messages(&world);
    assert!(found.len() == 1 && found[0].starts_with("service orders is called"), "{found:?}");
}

#[test]
fn empty_weighted_subset_is_reported_without_traffic() {
    let split = |weight: u32| {
        let mut world = world(&[]);
        let to =
            format!("{{ subset = \"v1\", weight = {weight} }}, {{ subset = \"v2\", weight = 10 }}");
        world.policy("orders.toml", &format!("{SUBSETS}[[service.orders.route]]\nto = [{to}]\n"));
        idle_messages(&world)
    };
    let want = "a route sends traffic to subset v1 of service orders, which has no usable endpoint: no instance has the meta version=1";
    assert_eq!(split(90), [want]);
    assert!(split(0).is_empty());
}

#[test]
fn subset_of_an_undeployed_service_matters_only_once_it_is_called() {
    let undeployed = |upstreams: &[&str]| {
        let mut world = world(upstreams);
        let policy = format!("{SUBSETS}[[service.orders.route]]\nto = [{{ subset = \"v1\" }}]\n");
        world.policy("cart.toml", &policy.replace("orders", "cart"));
        idle_messages(&world)
    };
    assert!(undeployed(&[]).is_empty());
    let missing = "service cart is called but has no usable endpoint: no instance is registered";
    assert_eq!(undeployed(&["cart"]), [missing]);
}

#[test]
fn stray_request_to_a_client_only_service_is_no_outage() {
    let mut world = World::new();
    world.node("back", &["orders"], 2);
    world.level(InstanceSpec::CLIENT_ONLY_LEVEL);
    let job = InstanceSpec { port: 0, ..spec("job", "orders", &[]) };
    world.apply_ok(&testing::agent("back"), sync("back", vec![job], &[]));
    assert!(messages(&world, &[], &traffic(&[&[("web", "no_endpoint", 1)]])).is_empty());
}

#[test]
fn mostly_failing_requests_are_reported() {
    type Case<'a> = (&'a str, &'a [&'a [Calls<'a>]], Option<&'a str>);
    let cases: &[Case<'_>] = &[
        ("too few", &[&[("web", "connect", 4)]], None),
        ("enough", &[&[("web", "connect", 5)]], Some("5 of the last 5 (connect)")),
        ("half", &[&[("web", "connect", 5), ("web", "ok", 5)]], None),
        ("most", &[&[("web", "5xx", 6), ("web", "ok", 5)]], Some("11 (application error)")),
        ("slow", &[&[("web", "timeout", 3)], &[("web", "timeout", 3)]], Some("6 (timeout)")),
        ("just began", &[&[("web", "ok", 900)], &[("web", "broken", 9)]], Some("9 (broken)")),
        ("just fixed", &[&[("web", "broken", 900)], &[("web", "ok", 9)]], None),
        ("one caller", &[&[("web", "ok", 900), ("job", "shed", 9)]], Some("from job are")),
        ("no allow rule", &[&[("job", "default", 10)]], Some("(denied)")),
        ("a policy test", &[&[("job", "default", 9)]], None),
        ("a deny rule", &[&[("job", "deny.orders/x", 10)]], None),
    ];
    let world = world(&["orders"]);
    for (case, slots, want) in cases {
        let found = messages(&world, &[], &traffic(slots));
        assert_eq!(found.len(), usize::from(want.is_some()), "{case}: {found:?}");
        assert!(want.is_none_or(|want| found[0].contains(want)), "{case}: {found:?}");
    }
    let failing = traffic(&[&[("web", "connect", 9)]]);
    assert!(diagnose(&world.state, &[], &failing, |_| false).is_empty(), "not visible");
}

#[test]
fn warnings_of_connected_agents_become_problems() {
    let world = world(&["orders"]);
    let back = world.state.nodes.get("back").unwrap();
    let address = std::net::SocketAddr::new(back.address, back.port);
    let unreachable = format!("cannot reach back at {address}: refused");
    let cases = [
        (agent("front", &unreachable), "unreachable_host", "from front: refused", "on back"),
        (agent("back", "its clock is off by -600 s"), "clock_skew", "600 s behind", "timedatectl"),
        (
            agent("back", &AgentWarning::Duplicate.to_string()),
            "duplicate_agent",
            "two agents",
            "a new node",
        ),
        (
            agent("back", "instance db-1 of service db was rejected: no"),
            "rejected_registration",
            "the node policy does not allow",
            "`mesh node allow back db`",
        ),
        (
            agent("back", "instance o-2 of service orders was rejected: too large"),
            "rejected_registration",
            "too large",
            "mesh service list",
        ),
    ];
    let idle = RecentTraffic::default();
    for (agent, kind, message, fix) in cases {
        let found = diagnose(&world.state, std::slice::from_ref(&agent), &idle, |_| true);
        let [problem] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((problem.kind.as_str(), problem.node.as_ref()), (kind, Some(&back.name)));
        assert!(problem.message.contains(message) && problem.fix.contains(fix), "{problem:?}");
        let disconnected = AgentStatus { connected: false, ..agent };
        assert!(messages(&world, &[disconnected], &idle).is_empty(), "{kind}");
    }
    let moved = agent("front", "cannot reach back at 192.0.2.1:1: refused");
    assert!(messages(&world, &[moved, agent("back", "a.toml: no")], &idle).is_empty());
}

#[test]
fn rejected_end_users_are_no_outage() {
    let mut world = world(&[]);
    world.level(4);
    let site = "gateway = \"edge\"\nhosts = [\"example.com\"]\ntls = false\nto = \"orders\"";
    let site = format!("{SUBSETS}[site.shop]\n{site}");
    world.policy("shop.toml", &site);
    let locked_out = traffic(&[&[("edge", "default", 50)]]);
    assert_eq!(diagnose(&world.state, &[], &locked_out, |_| true).len(), 1);
    let rule = "[[allow.orders]]\nfrom = ['edge']\nhttp = [{ path = '/' }]";
    world.policy("shop.toml", &format!("{site}\n{rule}"));
    let cases = [
        ("web", "unauthenticated", 0),
        ("edge", "default", 0),
        ("web", "default", 1),
        ("edge", "keys_unavailable", 1),
    ];
    for (caller, outcome, want) in cases {
        let found = diagnose(&world.state, &[], &traffic(&[&[(caller, outcome, 50)]]), |_| true);
        assert_eq!(found.len(), want, "{outcome} from {caller}");
    }
}

#[test]
fn agents_too_old_for_a_restriction_are_named() {
    let problems = |keys: &str, version: &str| {
        let mut world = world(&["orders"]);
        world.level(crate::command::FEATURE_LEVEL);
        world.policy("orders.toml", &format!("[service.orders]\nprotocol = 'http'\n{keys}"));
        let agents = ["front", "back"]
            .map(|node| AgentStatus { version: version.to_owned(), ..agent(node, "") });
        let problems = diagnose_hosts(&ClusterState::from(world.state), &agents, &[]);
        problems.into_iter().map(|one| (one.kind, one.message)).collect::<Vec<_>>()
    };
    let users = "users.one.keys = 'one'\n";
    let cases = [
        (format!("{users}claim_headers = {{ x-plan = 'plan' }}"), ProblemKind::HostOutage, "back"),
        (
            format!(
                "{users}[[allow.orders]]\nname = 'a'\nfrom = ['web']\nclaims = {{ plan = {{ prefix = 'p' }} }}"
            ),
            ProblemKind::HostWarning,
            "back",
        ),
        (
            "[[service.orders.route]]\nto = [{}]\nmax_body_size = '1MiB'".to_owned(),
            ProblemKind::HostWarning,
            "front",
        ),
    ];
    for (keys, kind, node) in cases {
        let found = problems(&keys, "0.1.0");
        let want = format!("{node}: its agent is of release 0.1.0, and does not support");
        assert!(
            matches!(&found[..], [(one, text)] if one == kind.as_str() && text.starts_with(&want)),
            "{keys}: {found:?}"
        );
        assert_eq!(problems(&keys, env!("CARGO_PKG_VERSION")), [], "{keys}");
    }
    assert_eq!(problems(users, "0.1.0"), []);
}
