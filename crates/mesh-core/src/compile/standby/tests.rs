//! Compares a service with its standby on random rules and requests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::access::{AccessRequest, RequestContext, decide_with_options};
use crate::command::{CommandKind, SetServerLevel1};
use crate::diagnosis::diagnose_edge;
use crate::feature::FEATURE_LEVEL;
use crate::identity::SpiffeId;
use crate::policy::{EndUser, HttpRequest};
use crate::resource::EndpointState::Healthy;
use crate::resource::ResourceKey;
use crate::testing::peers::exported;
use crate::testing::peers::world::PeerWorld;
use crate::testing::{START, TestRng, name, server};

const CALLERS: [&str; 4] = ["web", "batch-1", "batch-2", "cart"];
const KEYS: &str = "users.staff.keys = 'staff'\nusers.partners.keys = 'partners'";
const USERS: &str = "users.staff = { issuer = 'idp', audience = 'staff' }\n\
                     users.partners = { issuer = 'idp', audience = 'partners' }";
const ISSUER: &str = "[issuer.idp]\nurl = 'https://idp.test'\n";
const CONDITIONS: [&str; 13] = [
    "",
    "",
    "http = [{ methods = ['GET'] }]",
    "http = [{ methods = ['GET', 'POST'], path_prefix = '/a' }]",
    "http = [{ path_prefix = '/a' }, { path = '/c' }]",
    "http = [{ path_prefix = '/a/b' }]",
    "http = [{ path_regex = '/a/.*' }]",
    "user = ['staff']",
    "user = ['staff', 'partners']",
    "claims = { group = 'x' }",
    "user = ['staff']\nclaims = { group = ['x', 'y'] }",
    "claims = { group = { prefix = 'x' } }",
    "client = ['10.0.0.0/8']",
];

fn world(policy: &str) -> PeerWorld {
    let mut world = PeerWorld::new();
    let name = world.0.servers.keys().next().unwrap().clone();
    let set = SetServerLevel1 { server: name, level: FEATURE_LEVEL };
    world.command(server(), CommandKind::SetServerLevel1(set)).unwrap();
    world.command(server(), CommandKind::SetFeatureLevel1(FEATURE_LEVEL)).unwrap();
    world.policy(&format!("{ISSUER}{policy}"));
    world
}

/// A rule's kind, callers and conditions.
type Rule = (&'static str, &'static str, &'static str);

fn any_rule(rng: &mut TestRng) -> Rule {
    let kind = rng.pick(&["allow", "allow", "deny"]);
    (kind, rng.pick(&["web", "batch-*", "batch-1", "*"]), rng.pick(&CONDITIONS))
}

fn print(service: &str, rules: &[Rule], suffix: &str) -> String {
    let print = |(number, (kind, from, conditions)): (usize, &Rule)| {
        format!(
            "[[{kind}.{service}]]\nname = 'r{number}'\nfrom = ['{from}{suffix}']\n{conditions}\n"
        )
    };
    rules.iter().enumerate().map(print).collect()
}

/// Returns a mesh whose `orders` has the standbys `spare` and `orders-east`, and the mesh of the
/// latter, which calls the first one `east` too.
fn sites(
    own: &[Rule], standby: &[Rule], (users, standby_users): (&str, &str),
) -> (PeerWorld, PeerWorld) {
    let trusted = |suffix| format!("protocol = 'http'\ntrusted_proxies = ['web{suffix}']");
    let mut remote = world(&format!(
        "[peer.east]\nexport = ['orders']\n[service.orders]\n{}\n{standby_users}\n{}",
        trusted("@east"),
        print("orders", standby, "@east")
    ));
    let mesh = remote.0.core_mut().mesh.as_mut().unwrap();
    std::sync::Arc::make_mut(mesh).datacenter = name("dc2");
    let mut local = world(&format!(
        "[service.orders]\n{0}\n{users}\nfailover.to = ['spare', 'orders-east']\n\
         [service.spare]\n{0}\n{standby_users}\n\
         [service.orders-east]\nprotocol = 'http'\nimport = 'orders@east'\n{1}{2}",
        trusted(""),
        print("orders", own, ""),
        print("spare", standby, "")
    ));
    let mut export = remote.0.export(&name("east"), &name("orders"), &BTreeSet::new()).unwrap();
    export.endpoints = exported(&[Healthy]).endpoints;
    local.fetch(Some(export));
    (local, remote)
}

/// Returns, for each of many requests by `caller`, whether `service` admits it.
fn verdicts(state: &ClusterState, service: &str, caller: &SpiffeId) -> Vec<bool> {
    let (access, options) =
        (state.access(&name(service)).unwrap(), state.view().access_options(&name(service)));
    let user = |source: &str, group: &str| EndUser {
        sources: vec![name(source)],
        subject: "ann".to_owned(),
        claims: [("group".to_owned(), vec![group.to_owned()])].into(),
    };
    let users =
        [user("staff", "x"), user("staff", "y"), user("partners", "x"), user("partners", "z")];
    let mut all = Vec::new();
    for (method, path) in ["GET", "POST", "PUT"]
        .into_iter()
        .flat_map(|one| ["/", "/a", "/a/b", "/c"].map(|path| (one, path)))
    {
        for user in users.iter().map(Some).chain([None]) {
            for client in [None, Some([10, 0, 0, 1].into()), Some([192, 0, 2, 1].into())] {
                let request = AccessRequest {
                    caller,
                    http: Some(HttpRequest { method, path, headers: &[] }),
                };
                all.push(
                    decide_with_options(
                        &access,
                        &options,
                        &request,
                        RequestContext { user, client },
                    )
                    .allowed,
                );
            }
        }
    }
    all
}

fn is_barred(state: &ClusterState, caller: &str, standby: &str) -> bool {
    let caller = state.service_id(&name(caller)).unwrap();
    state.failover_bars(&name("orders")).iter().any(|bar| bar.applies_to(&caller, &name(standby)))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn failover_admits_nothing_that_the_service_refuses(seed: u64) {
        let rng = &mut TestRng(seed);
        let own = Vec::from_iter((0..=rng.below(3)).map(|_| any_rule(rng)));
        let mut standby = own.clone();
        standby.retain(|_| rng.below(4) > 0);
        standby.extend((0..rng.below(2)).map(|_| any_rule(rng)));
        let (PeerWorld(local), PeerWorld(remote)) = sites(&own, &standby, (USERS, USERS));
        for caller in CALLERS {
            let id = local.service_id(&name(caller)).unwrap();
            let at_peer = SpiffeId::service(&id.trust_domain, &name("east"), &name(caller));
            let service = verdicts(&local, "orders", &id);
            let standbys = [("spare", verdicts(&local, "spare", &id)), ("orders-east", verdicts(&remote, "orders", &at_peer))];
            for (to, admitted) in standbys {
                let admits_more = admitted.iter().zip(&service).any(|(theirs, ours)| *theirs && !ours);
                let is_barred = is_barred(&local, caller, to);
                prop_assert!(is_barred || !admits_more, "{caller} to {to}: {own:?} {standby:?}");
                prop_assert!(!is_barred || own != standby, "{caller} to {to}: {own:?}");
            }
        }
    }
}

#[test]
fn standby_without_the_services_keys_is_barred_and_reported() {
    let (PeerWorld(state), _) =
        sites(&[("allow", "web", "user = ['partners']")], &[("allow", "web", "")], (KEYS, ""));
    assert!(is_barred(&state, "web", "orders-east") && is_barred(&state, "web", "spare"));
    let problems = diagnose_edge(&state, START);
    let expected = "could not fail over to orders-east: calls from web do not go there";
    let problem = problems.iter().find(|one| one.message.contains(expected));
    assert!(problem.is_some_and(|one| one.message.contains("API keys")), "{problems:?}");
    let routes = ResourceKey::Routes(name("orders"));
    let config = state.agent_config(&routes, Feature::Peers.level(), &|_, _, _| None).unwrap();
    assert_eq!(config.options.unwrap().options.failover, None, "an older agent stays at home");
}

#[test]
fn standby_that_admits_other_callers_too_serves_those_of_the_service() {
    let (PeerWorld(state), _) =
        sites(&[("allow", "web", "")], &[("allow", "*", "")], (USERS, USERS));
    assert!(!is_barred(&state, "web", "orders-east") && is_barred(&state, "cart", "orders-east"));
    assert!(
        diagnose_edge(&state, START).iter().all(|one| !one.message.contains("do not go there"))
    );
}

#[test]
fn standby_with_the_same_rules_and_laxer_settings_is_barred() {
    let rules = [("allow", "web", "user = ['staff']\nhttp = [{ path_prefix = '/a' }]")];
    let with = |keys: &str| format!("{USERS}\n{keys}");
    let cases = [
        (USERS, USERS.to_owned(), false),
        (USERS, with("path_allows = [';']"), true),
        (USERS, with("path_allows = ['%2F']"), true),
        (USERS, with("upgrades = ['spdy/3.1']"), true),
        (&with("path_allows = [';']"), USERS.to_owned(), false),
        (KEYS, KEYS.to_owned(), true),
    ];
    for (own, theirs, barred) in cases {
        let (PeerWorld(state), _) = sites(&rules, &rules, (own, &theirs));
        assert_eq!(is_barred(&state, "web", "orders-east"), barred, "{theirs}");
    }
    let open = [("allow", "web", "")];
    let (PeerWorld(state), _) = sites(&open, &open, (KEYS, KEYS));
    assert!(!is_barred(&state, "web", "orders-east"), "it needs no key");
}

#[test]
fn standby_that_believes_other_proxies_or_keys_is_barred() {
    let bars = |own: &str, spare: &str| {
        let PeerWorld(state) = world(&format!(
            "[issuer.copy]\nurl = 'https://idp.test'\njwks_url = 'https://other.test/keys'\n\
             [service.orders]\nprotocol = 'http'\nfailover.to = ['spare']\n{own}\n\
             [service.spare]\nprotocol = 'http'\n{spare}\n\
             [[allow.orders]]\nfrom = ['web', 'cart']\n[[allow.spare]]\nfrom = ['web', 'cart']\n"
        ));
        ["web", "cart"].map(|caller| is_barred(&state, caller, "spare"))
    };
    assert_eq!(bars("", "trusted_proxies = ['web']"), [true, false]);
    assert_eq!(bars("trusted_proxies = ['web']", ""), [false, false]);
    assert_eq!(bars(USERS, &USERS.replace("idp", "copy")), [true, true]);
}

#[test]
fn fallback_that_admits_more_than_its_service_is_reported() {
    let policy = "service.a = { protocol = 'http', circuit.fallback.service = 'b' }\nservice.b.protocol = 'http'\n";
    let rules = "allow.S = [{ from = ['web'] }]\ndeny.S = [{ from = ['web'], http = [{ path = '/admin' }] }]\n";
    for (path, is_weaker) in [("/admin", false), ("/other", true)] {
        let mut world = world("");
        let (own, other) =
            (rules.replace('S', "a"), rules.replace('S', "b").replace("/admin", path));
        world.policy(&format!("{policy}{own}{other}"));
        let problems = diagnose_edge(&world.0, START);
        let is_reported = problems.iter().any(|one| one.message.contains("the fallback b would"));
        assert_eq!(is_reported, is_weaker, "{problems:?}");
    }
}
