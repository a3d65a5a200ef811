use super::*;
use crate::access::{AccessRequest, RequestContext, decide_with_options};
use crate::catalog::Health;
use crate::diagnosis::diagnose_edge;
use crate::feature::FEATURE_LEVEL;
use crate::peering::{PeerChange, PeerHealth};
use crate::policy::lint;
use crate::resource::EndpointState::{Critical, Healthy};
use crate::resource::{Resource, ResourceKey};
use crate::testing::peers::world::PeerWorld;
use crate::testing::peers::{exported, peer_mesh};
use crate::testing::{START, agent, file, name, set_health, spec, sync};
use crate::why::{WhyCaller, WhyQuery, why_indexed};

const EXPORT: &str = "[peer.east]\nexport = [\"ord*\"]\n";
const FAILOVER: &str = r#"
[service.orders]
protocol = "http"
failover = { to = ["orders-east"] }
[service.orders-east]
protocol = "http"
import = "orders@east"
"#;
const SUBSETS: &str = r#"
[service.orders]
protocol = "http"
subset.old.meta = { v = "1" }
subset.new.meta = { v = "2" }
[[service.orders.route]]
match = { path_prefix = "/beta" }
to = [{ subset = "new" }]
[[service.orders.route]]
"#;

/// Returns whether `web@east` may connect to `orders`, and checks that `why` and the peer agree.
fn admits(policy: &str) -> bool {
    let mut world = PeerWorld::new();
    world.policy(policy);
    let (state, orders) = (&world.0, name::<ServiceName>("orders"));
    let caller: SpiffeId = state.local_id(&certified("web")).unwrap();
    let config = |key| state.agent_config(&key, FEATURE_LEVEL, &|_, _, _| None).unwrap();
    let Resource::Access(access) = config(ResourceKey::Access(orders.clone())).resource else {
        panic!("no access")
    };
    let options = config(ResourceKey::Access(orders.clone()))
        .options
        .map(|table| table.options)
        .unwrap_or_default();
    let request = AccessRequest { caller: &caller, http: None };
    let allowed =
        decide_with_options(&access, &options, &request, RequestContext::default()).allowed;
    let query =
        WhyQuery { from: WhyCaller::Spiffe(certified("web")), to: orders.clone(), http: None };
    assert_eq!(why_indexed(state, &query, true).unwrap().allowed, allowed, "{policy}");
    let told = state.exports(&name("east")).contains(&orders)
        && state.export(&name("east"), &orders, &BTreeSet::new()).unwrap().admits(&name("web"));
    assert_eq!(told, allowed, "{policy}");
    allowed
}

fn certified(service: &str) -> SpiffeId {
    SpiffeId::service(&name("east.internal"), &name("dc1"), &name(service))
}

fn rule(kind: &str, source: &str) -> String {
    format!("[[{kind}.orders]]\nfrom = [\"{source}\"]\n")
}

#[test]
fn deny_that_is_older_than_the_peering_is_sent_again() {
    let denied = certified("batch");
    for table in ["deny.orders", "deny.\"ord*\""] {
        let mut world = PeerWorld::new();
        world.change("east", PeerChange::Remove).unwrap();
        let allow = rule("allow", "*@east");
        world.policy(&format!("{EXPORT}{allow}[[{table}]]\nfrom = [\"{denied}\"]\n"));
        let (key, before) = (ResourceKey::Access(name("orders")), world.0.revision);
        let held = [(key.clone(), before)].into();
        world.change("east", PeerChange::Join(peer_mesh("east.internal"), Vec::new())).unwrap();

        let state = &world.0;
        let batch = state.plan_batch(&name("host-1"), &held, before).unwrap();
        assert_eq!(batch.resources, [(key.clone(), state.revision)], "{table}");
        let mut config = state.agent_config(&key, FEATURE_LEVEL, &|_, _, _| None).unwrap();
        let access = config.access_mut().unwrap();
        assert_eq!(access.revision, state.revision);
        assert_eq!(access.rules[0].from, [Source::Spiffe(state.local_id(&denied).unwrap())]);
    }
}

#[test]
fn new_names_cannot_collide_with_pseudo_services() {
    let mut world = PeerWorld::new();
    world.policy("[service.mesh-peer-west]\n");
    let state = &world.0;
    let cases = [
        ("mesh-egress-hosts", false),
        ("mesh-peer-east", false),
        ("mesh-peer-west", true),
        ("mesh-peer-discovery", true),
        ("orders", true),
    ];
    for (service, is_free) in cases {
        assert_eq!(state.check_service_name(&name(service)).is_ok(), is_free, "{service}");
    }
    assert!(state.check_no_service_named_after(&name("west")).is_err());
    assert_eq!(state.check_no_service_named_after(&name("north")), Ok(()));
    // A service that an earlier release accepted keeps working.
    world.policy("[service.mesh-peer-east]\n");
    assert_eq!(world.0.check_service_name(&name("mesh-peer-east")), Ok(()));
    let policy = file("a.toml", "[service.mesh-egress-hosts]\n");
    let warnings: Vec<_> = lint(policy.objects.iter(), policy.objects.iter()).collect();
    let expected = "a.toml:1: the name mesh-egress-hosts is reserved for the index of external hosts: rename the service";
    assert_eq!(warnings, [expected]);
}

#[test]
fn only_an_allow_that_names_the_peer_admits_it() {
    for (source, expected) in [
        ("web@east", true),
        ("*@east", true),
        ("w*@east", true),
        ("web", false),
        ("*", false),
        ("w*", false),
        ("web@dc1", false),
        ("web@west", false),
        ("api@east", false),
    ] {
        assert_eq!(admits(&format!("{EXPORT}{}", rule("allow", source))), expected, "{source}");
    }
    assert!(!admits(&rule("allow", "web@east")), "not exported");
    assert!(!admits(&format!("{EXPORT}[service.orders]\naccess = \"audit\"")));
}

#[test]
fn deny_matches_a_peer_without_naming_it() {
    let id = certified("web").to_string();
    for (source, expected) in [
        ("web", false),
        ("w*", false),
        ("*", false),
        ("web@east", false),
        (&id, false),
        ("web@dc1", true),
        ("api", true),
    ] {
        let policy = format!(
            "{EXPORT}[service.orders]\naccess = \"audit\"\n{}{}",
            rule("allow", "*@east"),
            rule("deny", source)
        );
        assert_eq!(admits(&policy), expected, "{source}");
    }
}

#[test]
fn export_follows_the_catch_all_route_and_skips_older_agents() {
    let weights = |to: &str, older: &[&str]| {
        let mut world = PeerWorld::new();
        world
            .command(
                agent("host-1"),
                sync("host-1", vec![spec("next", "orders", &[("v", "2")])], &[]),
            )
            .unwrap();
        world.policy(&format!("{EXPORT}{SUBSETS}to = [{to}]"));
        let older = older.iter().map(|node| name(node)).collect();
        let endpoints = world.0.export(&name("east"), &name("orders"), &older).unwrap().endpoints;
        Vec::from_iter(endpoints.iter().map(|one| format!("{} {}", one.instance, one.weight)))
            .join(", ")
    };
    assert_eq!(weights(r#"{ subset = "old" }"#, &[]), "orders 100");
    assert_eq!(weights(r#"{ subset = "old" }"#, &["host-1"]), "");
    assert_eq!(
        weights(r#"{ subset = "old", weight = 80 }, { subset = "new", weight = 20 }"#, &[]),
        "next 250, orders 1000"
    );
}

#[test]
fn lint_warns_of_routes_that_a_peer_skips() {
    let warnings = |export: &str| {
        let objects =
            file("a.toml", &format!("{export}{SUBSETS}to = [{{ subset = \"old\" }}]")).objects;
        lint(objects.iter(), objects.iter())
            .filter(|text| text.contains("callers in east skip"))
            .count()
    };
    assert_eq!((warnings(""), warnings(EXPORT)), (0, 2));
}

#[test]
fn imports_and_external_services_are_not_exported() {
    let mut world = PeerWorld::new();
    world.policy(&format!("{EXPORT}{FAILOVER}[external.orders-saas]\nhosts = [\"saas.test:443\"]"));
    assert_eq!(world.0.exports(&name("east")), [name("orders")].into());
}

#[test]
fn status_names_a_standby_that_would_not_work_and_active_failover() {
    let mut world = PeerWorld::new();
    world.policy(&format!("{FAILOVER}[[allow.orders]]\nfrom = ['web']\n"));
    let status = |world: &PeerWorld| {
        Vec::from_iter(
            diagnose_edge(&world.0, START)
                .iter()
                .map(|one| format!("{}: {}", one.kind, one.message)),
        )
        .join("\n")
    };
    let working = exported(&[Healthy, Critical]);
    for (said, cause) in [
        (None, "east does not export orders to this mesh"),
        (Some(exported(&[Critical])), "orders@east has no usable endpoint"),
        (
            Some(ExportedService { protocol: None, ..working.clone() }),
            "orders@east has the protocol tcp",
        ),
        (
            Some(ExportedService { denied: vec![name("w*")], ..working.clone() }),
            "the rules of orders@east do not admit web of this mesh",
        ),
    ] {
        world.fetch(said);
        assert_eq!(
            status(&world),
            format!("standby_broken: service orders could not fail over to orders-east: {cause}")
        );
    }
    world.fetch(Some(working));
    assert_eq!(status(&world), "");
    world.command(agent("host-1"), set_health("host-1", &[("orders", Health::Critical)])).unwrap();
    assert!(
        status(&world).starts_with("failed_over: service orders has failed over to orders-east")
    );
    let query = WhyQuery { from: WhyCaller::Service(name("web")), to: name("orders"), http: None };
    let response = why_indexed(&world.0, &query, true).unwrap();
    assert!(
        response.allowed && response.notes.iter().any(|note| note.starts_with("decided by east"))
    );

    let health =
        PeerHealth { fault: Some((START, PeerHealth::REMOVED.to_owned())), is_clock_off: false };
    world.change("east", PeerChange::SetHealth(health)).unwrap();
    assert!(
        status(&world).contains("could not fail over to orders-east: east has removed this mesh")
    );
}
