//! Three meshes with the same policy, which exchange what their servers would.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::access::{AccessRequest, RequestContext, decide_with_options};
use crate::api::{Condition, NodeCondition};
use crate::catalog::{Health, InstanceSpec, KeyHash};
use crate::command::{CommandKind, SecretChange1, SetServerLevel1, TableChange};
use crate::diagnosis::{PEER_UNREACHABLE, PeerEvidence, diagnose_observed_edge};
use crate::feature::FEATURE_LEVEL;
use crate::identity::SpiffeId;
use crate::peering::{PeerChange, UserUpdate};
use crate::policy::{HttpRequest, UsageQuota};
use crate::recording::{
    DailyCounts, DecisionStage, History, RecordTarget, RecordedRow, RequestKind,
};
use crate::resource::{Resource, ResourceKey, ServiceEdge};
use crate::secret::SecretValue;
use crate::testing::peers::peer_mesh;
use crate::testing::peers::world::PeerWorld;
use crate::testing::{
    SITE_POLICY, START, TestRng, admin, agent, create_api_key, file, files, name, put_secret,
    revoke_api_key, revoke_user, server, set_health, spec, sync,
};
use crate::trust::SealedKey;
use crate::usage::{Account, QuotaBalance, UnsealedUsage};

const NAMES: [&str; 3] = ["east", "west", "north"];
const EAST: usize = 0;
const WEST: usize = 1;
const NORTH: usize = 2;
const GROUP: &str = "[sameness_group]\nmembers = ['east', 'west', 'north']\n\
                     services = ['orders', 'web', 'edge', 'batch-*']\nfailover = ['orders']\n";
const TRUST: &str = "trust_users = ['east', 'west', 'north']\n";
const ORDERS: &str = "[service.orders]\nprotocol = 'http'\n";
const KEYS: &str = "[service.orders]\nprotocol = 'http'\nusers.partners.keys = 'partners'\n\
                    [[allow.orders]]\nfrom = ['web']\nuser = ['partners']\n";

fn open(_: &ServiceName, _: &crate::secret::SecretId, sealed: &SealedKey) -> Option<SecretValue> {
    Some(SecretValue(sealed.0.clone()))
}

/// All have the datacenter `dc1`.
struct Sites([PeerWorld; 3]);

impl Sites {
    fn new(policy: &str) -> Self {
        let mut sites = Self(NAMES.map(|own| {
            let mut world = PeerWorld::new();
            world.change("east", PeerChange::Remove).unwrap();
            let mesh = world.0.core_mut().mesh.as_mut().unwrap();
            Arc::make_mut(mesh).trust_domain = name(&format!("{own}.internal"));
            let first = world.0.servers.keys().next().unwrap().clone();
            let set = SetServerLevel1 { server: first, level: FEATURE_LEVEL };
            world.command(server(), CommandKind::SetServerLevel1(set)).unwrap();
            world.command(server(), CommandKind::SetFeatureLevel1(FEATURE_LEVEL)).unwrap();
            for peer in NAMES.into_iter().filter(|peer| *peer != own) {
                let mesh = peer_mesh(&format!("{peer}.internal"));
                world.change(peer, PeerChange::Join(mesh, Vec::new())).unwrap();
            }
            world.policy(policy);
            world
        }));
        sites.settle();
        sites
    }

    /// Has the mesh `to` fetch from the mesh `from`.
    fn fetch(&mut self, to: usize, from: usize) {
        let (source, us, peer) = (self.0[from].0.clone(), name(NAMES[to]), NAMES[from]);
        let (world, mut mesh) =
            (&mut self.0[to], Arc::unwrap_or_clone(peer_mesh(&format!("{peer}.internal"))));
        (mesh.digest, mesh.level) = (1, Some(FEATURE_LEVEL));
        mesh.exports = source.exports(&us).into_iter().collect();
        let export = |service: &ServiceName| {
            (service.clone(), source.export_with_details(&us, service, &BTreeSet::new()))
        };
        let services = mesh.exports.iter().map(export).collect();
        world.change(peer, PeerChange::SetMesh(mesh.into())).unwrap();
        world.change(peer, PeerChange::SetServices(START, services)).unwrap();
        if world.0.trusts_any_users_of(&name(peer)) {
            let updates = source.user_updates(&us, &world.0.user_digests(&name(peer)), &open);
            let seal = |UserUpdate { id, part, secret }: UserUpdate| UserUpdate {
                id,
                part,
                secret: secret.map(|value| (name("edge"), SealedKey(value.0))),
            };
            world
                .change(peer, PeerChange::SetUsers(START, updates.into_iter().map(seal).collect()))
                .unwrap();
        }
    }

    fn settle(&mut self) {
        for (to, from) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)].repeat(3) {
            self.fetch(to, from);
        }
    }

    fn edge(&self, site: usize, service: &str) -> ServiceEdge {
        let config =
            self.0[site].0.agent_config(&ResourceKey::Access(name(service)), FEATURE_LEVEL, &open);
        *config.unwrap().edge.unwrap()
    }

    /// Returns, for each of some requests, whether `orders` in `site` admits it from `caller` in `from`.
    fn verdicts(&self, site: usize, caller: &str, from: usize) -> Vec<bool> {
        let state = &self.0[site].0;
        let config =
            state.agent_config(&ResourceKey::Access(name("orders")), FEATURE_LEVEL, &open).unwrap();
        let (Resource::Access(access), options) =
            (config.resource, config.options.unwrap().options)
        else {
            panic!("no rules")
        };
        let datacenter = name(if site == from { "dc1" } else { NAMES[from] });
        let caller = &SpiffeId::service(&access.id.trust_domain, &datacenter, &name(caller));
        let decide = |(method, path)| {
            let request =
                AccessRequest { caller, http: Some(HttpRequest { method, path, headers: &[] }) };
            decide_with_options(&access, &options, &request, RequestContext::default()).allowed
        };
        REQUESTS.map(decide).into()
    }

    fn problems(&self, site: usize, evidence: PeerEvidence<'_>) -> Vec<String> {
        let problems = diagnose_observed_edge(&self.0[site].0, &evidence, START);
        problems.into_iter().map(|problem| problem.message).collect()
    }
}

const REQUESTS: [(&str, &str); 4] = [("GET", "/"), ("GET", "/a"), ("POST", "/a"), ("POST", "/b")];

fn any_rules(rng: &mut TestRng) -> String {
    let rule = |number| {
        let kind = if number == 0 { "allow" } else { rng.pick(&["allow", "deny"]) };
        let from =
            rng.pick(&["web", "batch-*", "batch-1", "b*", "*", "cart", "web@west", "*@east"]);
        let http =
            rng.pick(&["", "http = [{ methods = ['GET'] }]", "http = [{ path_prefix = '/a' }]"]);
        format!("[[{kind}.orders]]\nname = 'r{number}'\nfrom = ['{from}']\n{http}\n")
    };
    (0..3).map(rule).collect()
}

fn history(state: &ClusterState, requests: &[(&str, &str)]) -> History {
    let mut history = History::new(100);
    for (method, path) in requests {
        history.add(RecordedRow {
            target: RecordTarget { service: name("orders"), stage: DecisionStage::Access },
            caller: state.service_id(&name("web")).unwrap(),
            kind: RequestKind {
                method: (*method).into(),
                path: (*path).into(),
                ..RequestKind::default()
            },
            counts: DailyCounts::new(START, 3),
        });
    }
    history
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn shared_caller_is_treated_alike_in_every_member(seed: u64) {
        let rules = any_rules(&mut TestRng(seed));
        let sites = Sites::new(&format!("{GROUP}{ORDERS}{rules}"));
        for (home, away) in [(WEST, EAST), (EAST, NORTH), (NORTH, WEST)] {
            for caller in ["web", "batch-1", "batch-2"] {
                let verdicts = sites.verdicts(home, caller, home);
                prop_assert_eq!(&verdicts, &sites.verdicts(away, caller, home), "{} {}", caller, rules);
                let (state, standby) = (&sites.0[home].0, name(&format!("orders-at-{}", NAMES[away])));
                let id = state.service_id(&name(caller)).unwrap();
                let bars = state.failover_bars(&name("orders"));
                prop_assert!(!bars.iter().any(|bar| bar.applies_to(&id, &standby)), "{caller} {rules}");
            }
            let is_named = home == EAST && rules.contains("*@east");
            prop_assert!(is_named || !sites.verdicts(away, "cart", home).contains(&true), "{rules}");
            prop_assert_eq!(sites.problems(home, PeerEvidence::default()), [""; 0], "{}", rules);
        }
    }

    #[test]
    fn status_names_exactly_the_standbys_that_refuse_a_recorded_request(seed: u64) {
        let rng = &mut TestRng(seed);
        let mut sites = Sites::new(&format!("{GROUP}{ORDERS}[[allow.orders]]\nfrom = ['web']\n"));
        let rules = any_rules(rng);
        sites.0[EAST].policy(&format!("{GROUP}{ORDERS}{rules}"));
        sites.settle();
        let verdicts = REQUESTS.into_iter().zip(sites.verdicts(EAST, "web", WEST));
        let (requests, admitted): (Vec<_>, Vec<_>) = verdicts.filter(|_| rng.below(2) == 0).unzip();
        let history = history(&sites.0[WEST].0, &requests);
        let problems = sites.problems(WEST, PeerEvidence { requests: Some((&history, START)), ..PeerEvidence::default() });
        let admits_any = sites.verdicts(EAST, "web", WEST).contains(&true);
        let is_reported = problems.iter().any(|one| one.contains("could not fail over to orders-at-east"));
        prop_assert!(is_reported == admitted.contains(&false) || !admits_any && is_reported, "{requests:?} {rules} {problems:?}");
    }

    /// The model is one set of keys: a revocation ends those of that name that its mesh knew.
    #[test]
    fn api_keys_and_their_revocations_reach_every_member(seed: u64) {
        let (rng, mut sites) = (&mut TestRng(seed), Sites::new(&format!("{GROUP}{TRUST}{KEYS}")));
        let valid = |sites: &Sites, site| BTreeSet::from_iter(sites.edge(site, "orders").api_keys.into_iter().map(|key| (key.name, key.hash)));
        let (mut model, mut revoked) = (BTreeSet::new(), [(); 3].map(|()| BTreeSet::new()));
        for step in 0..30 {
            let (site, customer) = (*rng.pick(&[&EAST, &WEST, &NORTH]), rng.pick(&["acme", "globex"]));
            match rng.below(4) {
                0 => {
                    let (mut command, hash) = (create_api_key(&["orders"], customer), KeyHash([step * 7; 32]));
                    if let CommandKind::ChangeSecrets1(change) = &mut command && let SecretChange1::CreateKey { key, .. } = &mut **change {
                        key.hash = hash;
                    }
                    model.extend(sites.0[site].command(admin(), command).ok().map(|()| (name(customer), hash)));
                }
                1 => {
                    let known = Vec::from_iter(valid(&sites, site).into_iter().filter(|(of, _)| of.as_str() == customer));
                    let result = sites.0[site].command(admin(), revoke_api_key(&["orders"], customer));
                    prop_assert_eq!(result.is_ok(), !known.is_empty());
                    model.retain(|key| !known.contains(key));
                    revoked[site].extend(known);
                }
                _ => sites.fetch(site, (site + rng.pick(&[&1, &2])) % 3),
            }
            prop_assert!(valid(&sites, site).is_disjoint(&revoked[site]), "a key has returned");
        }
        sites.settle();
        for site in [EAST, WEST, NORTH] {
            prop_assert_eq!(valid(&sites, site), model.clone(), "in {}", NAMES[site]);
        }
    }
}

#[test]
fn services_fail_over_in_the_order_of_the_members_unless_they_opt_out() {
    let mut sites = Sites::new(&format!("{GROUP}spill = '70%'\n{ORDERS}"));
    let failover = |sites: &Sites, service| {
        let config = sites.0[WEST].0.agent_config(&ResourceKey::Routes(name(service)), 5, &open);
        config.unwrap().options.and_then(|table| table.options.failover)
    };
    let own = failover(&sites, "orders").unwrap();
    assert_eq!(
        (own.to, own.spill_percent),
        (vec![name("orders-at-east"), name("orders-at-north")], Some(70))
    );
    assert_eq!(failover(&sites, "web"), None);
    sites.0[WEST].policy(&format!("{GROUP}{ORDERS}failover = false\n"));
    assert_eq!(failover(&sites, "orders"), None);
}

#[test]
fn name_of_this_mesh_outlasts_the_removal_of_a_peer() {
    let mut sites = Sites::new(&format!("{GROUP}{ORDERS}[[allow.orders]]\nfrom = ['web@west']\n"));
    sites.0[WEST].change("north", PeerChange::Remove).unwrap();
    assert_eq!(sites.verdicts(WEST, "web", WEST), [true; 4]);
    assert_eq!(sites.verdicts(EAST, "web", EAST), [false; 4]);
    assert_eq!(
        sites.problems(WEST, PeerEvidence::default()),
        ["policy shares services with north, which is not a peer"]
    );
}

#[test]
fn policy_cannot_use_the_name_of_an_implicit_import() {
    let mut sites = Sites::new(GROUP);
    let taken = files(vec![file("b.toml", "[service.orders-at-east]")], &[]);
    let error = sites.0[WEST].command(admin(), taken).unwrap_err().to_string();
    assert!(error.contains("stands for orders@east"), "{error}");
    assert!(sites.0[WEST].0.check_service_name(&name("orders-at-north")).is_err());
    assert!(sites.0[WEST].0.check_service_name(&name("cart-at-north")).is_ok());
}

#[test]
fn service_that_runs_only_in_another_member_has_an_address_and_its_port() {
    let mut sites = Sites::new(&GROUP.replace("failover = ['orders']", "failover = ['batch-*']"));
    let instance = InstanceSpec { port: 9999, ..spec("batch-1", "batch-1", &[]) };
    sites.0[EAST].command(agent("host-1"), sync("host-1", vec![instance], &[])).unwrap();
    sites.settle();
    let config = |key| sites.0[WEST].0.agent_config(&key, FEATURE_LEVEL, &open).unwrap();
    for service in ["batch-1", "batch-1-at-east"] {
        let endpoints = config(ResourceKey::Endpoints(name(service))).resource;
        assert!(
            matches!(endpoints, Resource::Endpoints(all) if all.address.is_some()),
            "{service}"
        );
    }
    assert_eq!(config(ResourceKey::Routes(name("batch-1"))).options.unwrap().options.ports, [9999]);
}

#[test]
fn status_judges_each_routed_subset_in_each_member() {
    let routes = "subset.rw.meta.role = 'rw'\nroute = [{ to = [{ subset = 'rw' }] }]\n";
    let mut sites =
        Sites::new(&format!("{GROUP}{ORDERS}{routes}[[allow.orders]]\nfrom = ['web']\n"));
    let mut run = |site: usize, role: &str| {
        let meta = [("role".to_owned(), role.to_owned())].into();
        let all = vec![
            InstanceSpec { meta, ..spec("orders", "orders", &[]) },
            InstanceSpec { upstreams: vec![name("orders")], ..spec("web", "web", &[]) },
        ];
        sites.0[site].command(agent("host-1"), sync("host-1", all, &[])).unwrap();
        sites.settle();
        sites.problems(WEST, PeerEvidence::default()).join("\n")
    };
    run(WEST, "rw");
    let broken = run(EAST, "ro");
    assert!(broken.contains("could not fail over to orders-at-east"), "{broken}");
    assert!(run(WEST, "ro").contains("subset rw of service orders, which has no usable endpoint"));
    assert_eq!(
        run(EAST, "rw"),
        "subset rw of service orders has failed over to orders-at-east\n\
         service orders could not fail over to orders-at-north: its subset rw has no usable endpoint"
    );
}

#[test]
fn status_follows_the_probes_of_callers() {
    let mut sites = Sites::new(&format!("{GROUP}{ORDERS}[[allow.orders]]\nfrom = ['web']\n"));
    sites.0[WEST]
        .command(agent("host-1"), set_health("host-1", &[("orders", Health::Critical)]))
        .unwrap();
    let lost = |peer: &str| {
        let mut condition =
            Condition::warning(PEER_UNREACHABLE, None, "no response".to_owned(), String::new());
        condition.subject = Some(peer.to_owned());
        NodeCondition::new(name("host-1"), condition)
    };
    let said = |conditions: &[NodeCondition]| {
        sites.problems(WEST, PeerEvidence { conditions, ..PeerEvidence::default() }).join("\n")
    };
    assert!(said(&[]).starts_with("service orders has failed over to orders-at-east"));
    let text = said(&[lost("east")]);
    assert!(
        text.contains("could not go to peer east")
            && text.contains("failed over to orders-at-north"),
        "{text}"
    );
    let text = said(&[lost("east"), lost("north")]);
    assert!(
        text.contains("service orders is called, but") && !text.contains("failed over"),
        "{text}"
    );
}

#[test]
fn standby_that_accepts_the_keys_of_further_meshes_is_barred() {
    let mut sites = Sites::new(&format!("{GROUP}{TRUST}{KEYS}"));
    assert_eq!(sites.0[WEST].0.failover_bars(&name("orders")), []);
    sites.0[WEST].policy(&format!("{GROUP}trust_users = ['east']\n{KEYS}"));
    sites.settle();
    assert!(
        sites.0[WEST]
            .0
            .failover_bars(&name("orders"))
            .iter()
            .any(|bar| bar.takes_away(&name("orders-at-east")))
    );
    let text = sites.problems(WEST, PeerEvidence::default()).join("\n");
    assert!(
        text.contains("only one of them accepts the API keys of the mesh north.internal"),
        "{text}"
    );
}

#[test]
fn login_secret_reaches_only_a_member_that_may_vouch_and_goes_with_the_trust() {
    let policy = |trusted: &str| format!("{GROUP}trust_users = [{trusted}]\n{SITE_POLICY}");
    let mut sites = Sites::new(&policy("'east', 'west'"));
    let west = &mut sites.0[WEST];
    west.command(agent("host-1"), sync("host-1", vec![spec("edge", "edge", &[])], &[])).unwrap();
    west.command(agent("host-1"), put_secret("edge", "login-keys/shop", Some(0), b"secret"))
        .unwrap();
    west.command(admin(), revoke_user("shop", "mallory")).unwrap();
    sites.settle();
    let has_secret = |sites: &Sites, site| {
        sites.edge(site, "edge").secrets.values().any(|one| one.value.0 == b"secret")
    };
    assert_eq!([EAST, NORTH].map(|site| has_secret(&sites, site)), [true, false]);
    sites.0[EAST].policy(&policy("'east'"));
    assert!(!has_secret(&sites, EAST));
    for site in [EAST, NORTH] {
        assert!(
            sites.edge(site, "orders").revoked_users[&name::<crate::name::SiteName>("shop")]
                .contains_key("mallory")
        );
    }
}

#[test]
fn caller_has_one_allowance_in_all_members() {
    let quota = "[[quota.orders]]\nname = 'free'\nkey = ['identity']\nrequests = '10/day'\n";
    let mut sites = Sites::new(&format!("{GROUP}{ORDERS}{quota}"));
    let east = &mut sites.0[EAST];
    let account = Account::of_quota(east.0.tables::<UsageQuota>().next().unwrap(), START);
    for (peer, used) in [("west", 7), ("north", 2), ("west", 5)] {
        let reported =
            vec![(account.clone(), vec![("web\t".to_owned(), QuotaBalance { used, granted: 1 })])];
        let change = TableChange::PeerUsage(
            name(peer),
            east.0.new_peer_balances(&name(peer), &reported, START),
        );
        let mut entry = change.proposed_by(server(), None);
        entry.set_time(START);
        east.apply(&entry).unwrap();
    }
    let balance = |row| east.0.total_balance(&UnsealedUsage::default(), &account, row);
    assert_eq!(
        [balance("web\t"), balance("web@west\t")],
        [QuotaBalance { used: 9, granted: 2 }; 2]
    );
    assert_eq!(balance("web@partner\t"), QuotaBalance::default());
}
