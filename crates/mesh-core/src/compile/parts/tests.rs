//! Properties of all parts, over every key of the states of random logs.

use super::*;
use crate::access::{AccessRequest, RequestContext, decide_with_options};
use crate::command::FEATURE_LEVEL;
use crate::compile::{self, Touched, lower::lower};
use crate::policy::{EndUser, HttpRequest, ProxyOptions};
use crate::pseudo_service::{index_service, trust_service};
use crate::secret::{SecretId, SecretValue};
use crate::testing::{LogStep, name, random_log, seeds};
use crate::trust::SealedKey;

/// Returns logs that start at each level, and more that start at the newest.
fn steps() -> impl Iterator<Item = LogStep> {
    let levels = (1..FEATURE_LEVEL).chain([FEATURE_LEVEL; 16]);
    let all = levels.zip(0..).flat_map(|(level, seed)| random_log(level, seeds(seed, 300)));
    all.filter(|step| step.before != step.after)
}

/// Returns every key that means something before or after `step`, and those of an unknown service.
fn keys(step: &LogStep) -> Vec<ResourceKey> {
    let mut services = BTreeSet::from([name("unknown"), name("sample"), index_service().clone()]);
    for state in [&step.before, &step.after] {
        services.extend(state.services.keys().chain(state.policy.services.keys()).cloned());
        services.extend(state.peers().iter().filter_map(|(peer, _)| trust_service(peer)));
    }
    let kinds = [ResourceKey::Routes, ResourceKey::Endpoints, ResourceKey::Access];
    let keys = services.iter().flat_map(|service| kinds.map(|kind| kind(service.clone())));
    keys.chain([ResourceKey::Bundle]).collect()
}

/// Random logs encrypt a value again by replacing any number of 7s with 8s.
fn open(_: &ServiceName, _: &SecretId, sealed: &SealedKey) -> Option<SecretValue> {
    Some(SecretValue(sealed.0.iter().copied().filter(|byte| !matches!(byte, 7 | 8)).collect()))
}

/// Calls `check` for each version of each key, with the newest configuration.
fn for_each_config(mut check: impl FnMut(&ClusterState, &ResourceKey, AgentConfig)) {
    for step in steps() {
        for key in keys(&step) {
            if compile::modified(&step.before, &key) != compile::modified(&step.after, &key) {
                check(
                    &step.after,
                    &key,
                    step.after.agent_config(&key, FEATURE_LEVEL, &open).unwrap(),
                );
            }
        }
    }
}

/// A changed configuration has a newer revision and is reported as touched, so that no agent misses a
/// change.
#[test]
fn changed_resources_get_newer_revisions() {
    for step in steps() {
        let LogStep { before, after, entry, .. } = &step;
        let touched = compile::touched(before, after);
        for key in keys(&step) {
            let [old, new] =
                [before, after].map(|state| state.agent_config(&key, FEATURE_LEVEL, &open));
            let [was, is] = [before, after].map(|state| compile::modified_of(state.view(), &key));
            assert_eq!(is, compile::modified(after, &key), "the index changes the result");
            assert!(
                was <= is && is <= after.revision,
                "{key:?} went from {was} to {is}: {entry:?}"
            );
            assert!(old == new || was < is, "{key:?} changed but stayed at {is}: {entry:?}");
            let is_named = match (&touched, PartInput::new(after, &key, None)) {
                (Touched::All, _) => true,
                (Touched::Services(all), input) => input.is_some_and(|it| all.contains(it.service)),
            };
            // The revision of the index rises with all policy. Only other content wakes agents.
            let is_same_index = key == ResourceKey::Routes(index_service().clone())
                && old.map(|config| config.options) == new.map(|config| config.options);
            assert!(was == is || is_named || is_same_index, "{key:?} changed unnoticed: {entry:?}");
        }
    }
}

/// The other properties prove nothing about a part that the logs never use, or whose own revision never
/// matters.
#[test]
fn random_logs_reach_every_part() {
    let mut unused: BTreeSet<_> = PARTS.iter().map(|part| format!("{part:?}")).collect();
    let (mut revised, mut decisive) = (BTreeSet::new(), BTreeSet::new());
    for_each_config(|state, key, _| {
        let Some(input) = PartInput::new(state, key, Some(&open)) else { return };
        let resource = compile::resource(state, key).unwrap();
        let mut config = AgentConfig { resource, edge: None, options: None };
        for part in PARTS {
            let (before, part_name) = (config.clone(), format!("{part:?}"));
            part.add(&input, &mut config);
            if config == before {
                continue;
            }
            assert!(part.feature(state, key).is_some(), "{part:?} has no feature for {key:?}");
            unused.remove(&part_name);
            if let Some(revision) = part.revision(state.view(), key) {
                revised.insert(part_name.clone());
                decisive
                    .extend((revision > compile::own_revision(state, key)).then_some(part_name));
            }
        }
    });
    assert_eq!(unused, BTreeSet::new(), "extend `testing::random_log`");
    assert_eq!(revised, decisive, "extend `testing::random_log`");
}

#[test]
fn needs_lowering_misses_no_difference() {
    let mut skipped = 0;
    for_each_config(|state, key, newest| {
        assert_eq!(newer_than(state, key, FEATURE_LEVEL).count(), 0, "{key:?}");
        for level in (0..=FEATURE_LEVEL).filter(|level| !state.needs_lowering(key, *level)) {
            assert_eq!(lower(state, key, newest.clone(), level), newest, "level {level}");
            skipped += usize::from(level < 4);
        }
    });
    assert!(skipped > 100, "only {skipped} configurations were the same for every agent");
}

/// Returns whether an agent with `config` admits `request`, as far as its rules decide.
fn allows(
    config: &mut AgentConfig, request: &AccessRequest<'_>, context: RequestContext<'_>,
) -> bool {
    let options = config.options.as_ref().map_or(ProxyOptions::DEFAULT, |it| it.options.clone());
    decide_with_options(config.access_mut().unwrap(), &options, request, context).allowed
}

/// Returns whether `service` has something besides its rules that can reject every request, and that
/// an agent at `level` lacks.
fn lacks_restriction(state: &ClusterState, service: &ServiceName, level: u32) -> bool {
    let options = state.view().options_or_default(service);
    let restrictions = [
        (4, metering(state.view(), service).is_some_and(|all| all.is_enforced())),
        (4, !options.users.is_empty() || options.authorize.is_some() || options.proxy_protocol),
        (5, options.clustered || options.preserves_source_address()),
        (5, state.is_transparent(service) && options.preserve_source_address.is_none()),
        (5, !options.claim_headers.is_empty() || state.egress_gateway(service).is_some()),
    ];
    restrictions.into_iter().any(|(needed, is_set)| is_set && level < needed)
}

/// An agent that knows less never allows a request that the newest one would reject.
#[test]
fn lowering_never_allows_what_was_denied() {
    let user = |source: &str, claim: &str, value: &str| EndUser {
        sources: vec![name(source)],
        subject: "ann".to_owned(),
        claims: [(claim.to_owned(), vec![value.to_owned()])].into(),
    };
    let users = [user("staff", "groups", "support"), user("partners", "plan", "closed")];
    let contexts = [None, Some(&users[0]), Some(&users[1])]
        .map(|user| [None, Some(name("10.0.0.7"))].map(|client| RequestContext { user, client }));
    let contexts = contexts.as_flattened();
    let http = |method, path| Some(HttpRequest { method, path, headers: &[] });
    let mut seen = BTreeSet::new();
    for_each_config(|state, key, mut new| {
        let Some(service) = new.access_mut().map(|access| access.service.clone()) else { return };
        let local =
            ["web", "edge", "shop", "shop-a", "batch-a"].map(|one| state.service_id(&name(one)));
        let of_peer = name("spiffe://td.mesh.internal/ns/default/dc/east/svc/web");
        let callers: Vec<_> = local.into_iter().flatten().chain([of_peer]).collect();
        for level in (3..FEATURE_LEVEL).filter(|level| state.needs_lowering(key, *level)) {
            let mut old = state.agent_config(key, level, &open).unwrap();
            let is_restricted = lacks_restriction(state, &service, level);
            let requests = callers.iter().flat_map(|caller| {
                [None, http("GET", "/v2/a"), http("DELETE", "/health")]
                    .map(|http| AccessRequest { caller, http })
            });
            for (request, context) in
                requests.flat_map(|one| contexts.iter().map(move |it| (one, *it)))
            {
                // An agent below level 4 knows no end user and no client address.
                let known = if level < 4 { RequestContext::default() } else { context };
                let is_allowed = !is_restricted && allows(&mut new, &request, context);
                let was_allowed = allows(&mut old, &request, known);
                assert!(is_allowed || !was_allowed, "level {level} allows {request:?}: {old:?}");
                seen.insert((level, is_allowed, was_allowed));
            }
        }
    });
    for level in [3, 4] {
        for case in [(level, true, true), (level, true, false), (level, false, false)] {
            assert!(seen.contains(&case), "{case:?} never occurred");
        }
    }
}
