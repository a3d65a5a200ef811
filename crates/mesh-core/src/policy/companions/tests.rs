//! Follows keys that only tests have from the text to the agents.

use crate::command::{FEATURE_LEVEL, Outcome, Rejected};
use crate::compile::AgentConfig;
use crate::policy::{PolicyFile, PolicyObject, diff, text};
use crate::resource::{Resource, ResourceKey};
use crate::state::ClusterState;
use crate::testing::{World, admin, file, files, name};

const POLICY: &str = r#"[service.web]
protocol = "http"

[[service.web.route]]
to = [{ weight = 1 }]
sample_setting = true

[[service.web.route]]
to = [{ weight = 1 }]
sample_restriction = true

[[allow.web]]
name = "narrow"
from = ["a"]
sample_restriction = true

[[allow.web]]
name = "plain"
from = ["b"]

[[deny.web]]
name = "narrow"
from = ["c"]
sample_restriction = true

[site.narrow]
gateway = "edge"
hosts = ["a.test"]
tls = false
to = "web"
sample_restriction = true

[site.routed]
gateway = "edge"
hosts = ["b.test"]
tls = false
to = "web"

[[site.routed.route]]
to = [{ weight = 1 }]
sample_restriction = true

[external.mail]
hosts = ["a.example:25"]

[[allow.mail]]
name = "narrow"
from = ["a"]
sample_restriction = true
"#;

/// The level of the last release, which lacks the sample keys.
const RELEASED_LEVEL: u32 = FEATURE_LEVEL - 1;

fn mesh() -> ClusterState {
    let mut world = World::new();
    world.level(FEATURE_LEVEL);
    world.policy("a.toml", POLICY);
    world.state.into()
}

fn config(key: ResourceKey, level: u32) -> AgentConfig {
    mesh().agent_config(&key, level, &|_, _, _| None).unwrap()
}

fn answering(routes: &crate::resource::ServiceRoutes) -> Vec<bool> {
    routes.routes.iter().map(|route| route.steering.answer.is_some()).collect()
}

#[test]
fn keys_are_printed_stored_and_compared_with_their_table() {
    let parsed = file("a.toml", POLICY);
    assert_eq!(text::print(&parsed.objects), POLICY);
    let stored: PolicyFile =
        rmp_serde::from_slice(&rmp_serde::to_vec_named(&parsed).unwrap()).unwrap();
    assert_eq!(stored, parsed);
    let tables = parsed.objects.iter().filter(|one| !matches!(one, PolicyObject::Options(_)));
    assert_eq!(mesh().with_options(tables.cloned()), parsed.objects);

    let changed = file("a.toml", &POLICY.replace("restriction = true", "restriction = false"));
    let ids: Vec<_> = diff([&parsed], [&changed]).into_iter().map(|change| change.id).collect();
    let rules = ["allow.mail/narrow", "allow.web/narrow", "deny.web/narrow"];
    assert_eq!(ids, [rules, ["service.web", "site.narrow", "site.routed"]].concat());
}

#[test]
fn rules_that_differ_only_in_a_further_key_have_different_names() {
    let rule = "[[allow.web]]\nfrom = ['a']\n";
    let both = file("a.toml", &format!("{rule}{rule}sample_restriction = true"));
    assert_eq!(text::check(&[both]), []);
}

#[test]
fn misplaced_and_misspelled_keys_are_errors() {
    for (policy, expected) in [
        (
            "allow.'a*' = [{ from = ['a'], sample_restriction = true }]",
            "needs a rule for a service",
        ),
        (
            "allow.a = [{ from = ['a'], sample_restrictio = true }]",
            "expected \"sample_restriction\"",
        ),
        ("allow.a = [{ from = ['a'], sample_restriction = 7 }]", "true or false"),
        ("service.a.sample_restriction = true", "unknown key"),
    ] {
        let errors = text::parse("a.toml", policy).unwrap_err();
        assert!(errors[0].message.contains(expected), "{policy}: {errors:?}");
    }
}

#[test]
fn keys_enter_the_log_only_at_their_level() {
    let mut world = World::new();
    world.level(RELEASED_LEVEL);
    for table in POLICY.split("\n\n").filter(|table| table.contains("sample_")) {
        let site = "[site.routed]\ngateway = 'edge'\nhosts = ['b.test']\ntls = false\nto = 'web'\n";
        let policy = format!("{site}{table}");
        let outcome = world.apply(&admin(), files(vec![file("a.toml", &policy)], &[]));
        let rejected = Rejected::FeatureLevel { now: RELEASED_LEVEL, found: FEATURE_LEVEL };
        assert_eq!(outcome, Outcome::Rejected(rejected));
    }
    assert_eq!(mesh().level(), FEATURE_LEVEL);
}

#[test]
fn callers_get_the_keys_of_routes_and_older_ones_a_503() {
    let [new, old] = [FEATURE_LEVEL, RELEASED_LEVEL]
        .map(|level| config(ResourceKey::Routes(name("web")), level));
    let options = new.options.unwrap().options;
    assert_eq!((options.routes.len(), options.rules.len()), (2, 0));
    let Resource::Routes(routes) = old.resource else { panic!("{old:?}") };
    assert_eq!((answering(&routes), old.options), (vec![false, true], None));
}

#[test]
fn hosts_get_the_keys_of_rules_and_older_ones_lose_the_allow() {
    let key = ResourceKey::Access(name("web"));
    let options = config(key.clone(), FEATURE_LEVEL).options.unwrap();
    assert_eq!(options.options.rules.len(), 2);
    assert_eq!(Resource::Options(options).key(), key);
    for level in 3..=RELEASED_LEVEL {
        let old = config(key.clone(), level);
        let Resource::Access(access) = old.resource else { panic!("{old:?}") };
        let ids: Vec<_> = access.rules.iter().map(|rule| rule.id.to_string()).collect();
        assert_eq!(ids, ["deny.web/narrow", "allow.web/plain"]);
        assert_eq!(old.options, None);
    }
}

#[test]
fn callers_of_an_external_service_get_the_keys_of_its_rules() {
    let [new, old] = [FEATURE_LEVEL, RELEASED_LEVEL]
        .map(|level| config(ResourceKey::Routes(name("mail")), level));
    assert_eq!(new.options.unwrap().options.rules.len(), 1);
    let Resource::Routes(routes) = old.resource else { panic!("{old:?}") };
    assert_eq!((routes.outside.unwrap().access.rules, old.options), (vec![], None));
}

#[test]
fn older_gateway_serves_neither_a_restricted_site_nor_a_restricted_route() {
    let [new, old] = [FEATURE_LEVEL, RELEASED_LEVEL]
        .map(|level| config(ResourceKey::Access(name("edge")), level));
    assert_eq!((new.edge.unwrap().sites.len(), new.options.unwrap().options.sites.len()), (2, 2));
    let sites = old.edge.unwrap().sites;
    let served: Vec<_> =
        sites.iter().map(|s| (s.site.name.as_str(), answering(&s.routes))).collect();
    assert_eq!((served, old.options), (vec![("routed", vec![true])], None));
}
