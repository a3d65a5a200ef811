use crate::access::{AccessRequest, decide};
use crate::command::{CommandKind, EndTrial1, Outcome};
use crate::compile;
use crate::policy::{Protocol, ProxyOptions, text};
use crate::resource::{ResourceKey, ServiceAccess};
use crate::testing::{TestRng, World, admin, file, files, name, operator, with_confirmation};

fn world_with(policy: &str) -> World {
    let mut world = World::new();
    world.level(4);
    world.policy("a.toml", policy);
    world
}

fn allows(world: &World, access: &ServiceAccess, caller: &str) -> bool {
    let caller = world.state.service_id(&name(caller)).unwrap();
    decide(access, &AccessRequest { caller: &caller, http: None }).allowed
}

#[test]
fn service_overrides_defaults_and_tcp_inherits_no_http_settings() {
    let world = world_with(
        "[defaults]\nprotocol = 'http'\ntimeout = '3s'\nper_try_timeout = '1s'\nretry.on = [503]\n\
         [service.slow]\ntimeout = '9s'\npreserve_header_case = true\n[service.db]\nprotocol = 'tcp'",
    );
    let [new, slow, db] =
        ["new", "slow", "db"].map(|one| compile::routes(&world.state, &name(one)).unwrap());
    assert_eq!((new.protocol, new.timeout_ms, new.origin), (Some(Protocol::Http), 3000, None));
    assert_eq!((slow.timeout_ms, slow.resilience.per_try_timeout_ms), (9000, Some(1000)));
    assert!(db.resilience.http_only_keys().iter().all(|(_, is_set)| !is_set));
    assert!(world.state.options(&name("slow")).is_some());
}

#[test]
fn locality_and_slow_start_are_inherited_except_with_a_hash() {
    let defaults = "[defaults]\nbalance = { slow_start = '9s', locality.prefer = 'zone' }\n";
    let objects = file("a.toml", defaults).objects;
    assert_eq!(file("a.toml", &text::print(&objects)).objects, objects);
    let world = world_with(&format!(
        "{defaults}[service]\nown.balance.slow_start = '2s'\ncache.balance = 'maglev'"
    ));
    let found = ["new", "own", "cache"].map(|one| {
        let balance = compile::routes(&world.state, &name(one)).unwrap().balance;
        (balance.slow_start_ms, balance.locality.is_some())
    });
    assert_eq!(found, [(Some(9000), true), (Some(2000), true), (None, false)]);
}

#[test]
fn each_policy_version_resolves_its_own_patterns() {
    let (mut world, mut versions) = (world_with(""), Vec::new());
    for n in 0..10 {
        versions.push(world.state.clone());
        let rules =
            format!("allow.'a*' = [{{ from = ['c{n}'] }}]\nallow.'*' = [{{ from = ['d{n}'] }}]");
        world.policy(&format!("{n}.toml"), &rules);
        for (count, state) in versions.iter().enumerate() {
            let found = ["a", "b"].map(|one| state.pattern_rules(&name(one)).len());
            assert_eq!(found, [2 * count, count]);
        }
    }
}

#[test]
fn patterns_match_callers_and_callees_and_fail_closed_on_older_agents() {
    let world = world_with(
        "allow.'shop-*' = [{ from = ['shop-*', 'web', 'job-*@dc2'] }]\n\
         deny.shop-db = [{ from = ['shop-test*'] }]",
    );
    let cases = [
        ("shop-a", "shop-b", true, false),
        ("web", "shop-b", true, true),
        ("shop", "shop-b", false, false),
        ("job-a", "shop-b", false, false),
        ("shop-a", "shopping", false, false),
        ("shop-test", "shop-db", false, false),
        ("web", "shop-db", true, false),
    ];
    for (from, to, current, older) in cases {
        let access = compile::access(&world.state, &name(to)).unwrap();
        assert_eq!(allows(&world, &access, from), current, "{from} -> {to}");
        let access = access.for_older_agent(&ProxyOptions::DEFAULT).unwrap_or(access);
        assert_eq!(allows(&world, &access, from), older, "{from} -> {to} on an older agent");
    }
}

#[test]
fn operator_writes_only_patterns_within_its_token() {
    let cases = [
        ("shop-*", "allow.'shop-*' = [{ from = ['*'] }]", true),
        ("shop-*", "allow.'shop-eu-*' = [{ from = ['*'] }]", true),
        ("shop-*", "allow.'shop*' = [{ from = ['*'] }]", false),
        ("shop", "allow.'shop*' = [{ from = ['*'] }]", false),
        ("m*", "deny.'*' = [{ from = ['*'] }]", false),
        ("*", "defaults.timeout = '1s'", false),
        ("shop-*", "test.pay = [{ name = 'a', from = 'shop-a', expect = 'deny' }]", false),
    ];
    for (glob, policy, is_allowed) in cases {
        let write = (world_with(""), files(vec![file("b.toml", policy)], &[]));
        let remove = (world_with(policy), files(Vec::new(), &["a.toml"]));
        for (mut world, change) in [write, remove] {
            let outcome = world.apply(&operator(&[glob]), change);
            assert_eq!(!matches!(outcome, Outcome::Rejected(_)), is_allowed, "{glob}: {policy}");
        }
    }
}

#[test]
fn nested_patterns_share_a_limit() {
    let rules = |pattern: &str| -> String {
        (0..200).map(|n| format!("[[allow.'{pattern}']]\nfrom = ['c{n}']\n")).collect()
    };
    assert_eq!(text::check(&[file("a", &(rules("*") + &rules("a*") + &rules("b*")))]), []);
    let errors = text::check(&[file("a", &(rules("a*") + &rules("ab*")))]);
    assert!(errors[0].message.contains("ab* get 400 rules"), "{errors:?}");
}

/// Applies `command`, and asserts that no resource changes without a new revision.
fn apply(world: &mut World, command: CommandKind) -> bool {
    let before = world.state.clone();
    let outcome = world.apply(&admin(), command);
    for service in ["a1", "a2", "b"] {
        for key in [ResourceKey::Access(name(service)), ResourceKey::Routes(name(service))] {
            let [old, new] = [&before, &world.state]
                .map(|state| (compile::resource(state, &key), compile::modified(state, &key)));
            assert!(old.0 == new.0 || old.1 < new.1, "{old:?} became {new:?}");
        }
    }
    !matches!(outcome, Outcome::Rejected(_))
}

#[test]
fn shared_policy_is_validated_and_raises_revisions() {
    let texts = [
        "",
        "defaults.protocol = 'http'",
        "defaults.connect_timeout = '1s'",
        "allow.'a*' = [{ from = ['b*'] }]",
        "deny.'a*' = [{ from = ['*'], http = [{ path = '/x' }] }]",
        "service.a1.protocol = 'tcp'",
        "allow.a1 = [{ from = ['b'] }]",
        "allow.b = [{ from = ['*'], http = [{ path = '/x' }] }]",
    ];
    let (mut world, mut rng, mut rejected) = (world_with(""), TestRng(5), 0);
    for step in 0..600 {
        let policy = format!("{}\n# {step}", rng.pick(&texts));
        let new = file(rng.pick(&["1", "2", "3", "4"]), &policy);
        let kept = world.state.policy.files.values().filter(|old| old.file.name != new.name);
        let all: Vec<_> = kept.map(|old| old.file.clone()).chain([new.clone()]).collect();
        let is_applied = apply(&mut world, with_confirmation(files(vec![new], &[]), 60_000));
        assert_eq!(is_applied, text::check(&all).is_empty(), "step {step}");
        rejected += usize::from(!is_applied);
        let end = EndTrial1 { version: world.state.policy.version, keep: rng.below(4) > 0 };
        apply(&mut world, CommandKind::EndTrial1(end));
    }
    assert!((50..500).contains(&rejected), "{rejected} were rejected");
}
