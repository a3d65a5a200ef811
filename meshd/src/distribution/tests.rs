//! Tests of batch planning and frame caching, without a real stream.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use mesh_core::batch_plan::{
    BatchPlan, HeldRevisions, Piece, latest_relevant_revision, mark_sent, plan, resource_updates,
};
use mesh_core::catalog::{CheckStatus, Health, Instance, InstanceSpec};
use mesh_core::command::HealthChange;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::state::{MeshState, ServiceInstances};

use super::cache::ResourceCache;
use super::health::is_within_limits;
use super::history::StateHistory;

fn node() -> NodeName {
    "web-7".parse().unwrap()
}

fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

/// Returns a state at revision `epoch.index` with an `orders` instance on the node, last changed at
/// index 5.
fn state(epoch: u64, index: u64) -> MeshState {
    let spec = InstanceSpec {
        weight: InstanceSpec::WEIGHT,
        id: "orders-1".parse().unwrap(),
        service: service("orders"),
        port: 80,
        meta: BTreeMap::new(),
        upstreams: Vec::new(),
        health: Health::Passing,
        checks: BTreeMap::new(),
    };
    let modified = Revision::new(epoch, 5);
    let instance = Instance { node: node(), spec: spec.clone(), modified };
    let of_node = OrdMap::unit(spec.id, Arc::new(instance));
    let entry = ServiceInstances { instances: OrdMap::unit(node(), of_node), modified };
    let mut state = MeshState { revision: Revision::new(epoch, index), ..MeshState::default() };
    state.services.insert(service("orders"), Arc::new(entry));
    state
}

fn held(keys: &[(&ResourceKey, Revision)]) -> HeldRevisions {
    keys.iter().map(|(key, revision)| ((*key).clone(), *revision)).collect()
}

#[test]
fn batch_contains_only_changed_resources() {
    let at = Revision::new;
    let endpoints = ResourceKey::Endpoints(service("orders"));
    let routes = ResourceKey::Routes(service("orders"));
    let foreign = ResourceKey::Access(service("payments"));
    let none = Revision::ZERO;
    let all = |full, resources: &[(&ResourceKey, Revision)]| {
        let resources = resources.iter().map(|(key, at)| ((*key).clone(), *at)).collect();
        Some(BatchPlan { revision: at(2, 9), full, resources })
    };
    let cases: &[(&str, HeldRevisions, Revision, Option<BatchPlan>)] = &[
        ("first", held(&[(&endpoints, none)]), none, all(true, &[(&endpoints, at(2, 5))])),
        ("nothing new", held(&[(&endpoints, at(2, 5))]), at(2, 9), None),
        ("only the revision", held(&[(&endpoints, at(2, 5))]), at(2, 8), all(false, &[])),
        (
            "one changed",
            held(&[(&endpoints, at(2, 4)), (&routes, at(2, 0))]),
            at(2, 4),
            all(false, &[(&endpoints, at(2, 5))]),
        ),
        (
            "a new subscription",
            held(&[(&endpoints, at(2, 5)), (&routes, none)]),
            at(2, 9),
            all(false, &[(&routes, at(2, 0))]),
        ),
        (
            "older epoch",
            held(&[(&endpoints, at(1, 900))]),
            at(1, 900),
            all(true, &[(&endpoints, at(2, 5))]),
        ),
        ("this server lags", held(&[(&endpoints, none)]), at(2, 10), None),
        ("this server is of an older epoch", held(&[(&endpoints, none)]), at(3, 1), None),
        ("not hosted here", held(&[(&foreign, none)]), at(2, 9), None),
    ];
    for (name, held, cursor, want) in cases {
        assert_eq!(plan(&state(2, 9), &node(), held, *cursor), *want, "case: {name}");
    }
}

#[test]
fn skipped_resource_stays_pending() {
    let (at, state) = (Revision::new, state(2, 9));
    let endpoints = ResourceKey::Endpoints(service("orders"));
    let access = ResourceKey::Access(service("orders"));
    for (full, cursor, base) in [(false, at(2, 4), at(2, 1)), (true, at(1, 4), Revision::ZERO)] {
        let mut held = held(&[(&endpoints, at(2, 1)), (&access, Revision::ZERO)]);
        let batch = plan(&state, &node(), &held, cursor).unwrap();
        let mut some = resource_updates(&held, &batch);
        assert_eq!((batch.full, some.len()), (full, 2));
        some.retain(|piece| piece.key == endpoints);
        assert_eq!(some[0].base, base, "full: {full}");
        mark_sent(&mut held, batch.full, &some);
        assert_eq!((held[&endpoints], held[&access]), (at(2, 5), Revision::ZERO));
        let next = plan(&state, &node(), &held, batch.revision).unwrap();
        assert_eq!(next.resources, [(access.clone(), at(2, 0))], "it is still to be sent");
    }
}

#[test]
fn access_rules_go_only_to_hosting_nodes() {
    let key = ResourceKey::Access(service("orders"));
    let held = held(&[(&key, Revision::ZERO)]);
    let here = plan(&state(1, 9), &node(), &held, Revision::new(1, 8)).unwrap();
    assert_eq!(here.resources.len(), 1);
    let other: NodeName = "web-8".parse().unwrap();
    let there = plan(&state(1, 9), &other, &held, Revision::new(1, 8)).unwrap();
    assert!(there.resources.is_empty());
    assert_eq!(latest_relevant_revision(&state(1, 9), &other, &held), Revision::ZERO);
}

fn frame(
    cache: &ResourceCache, state: &MeshState, history: &StateHistory, update: &Piece,
) -> Option<bytes::Bytes> {
    let (state, kek) = (state.clone().into(), crate::ca::Kek::generate().unwrap());
    let level = mesh_core::command::FEATURE_LEVEL;
    Some(cache.frames(&state, history, &kek, update, level)?.resource)
}

fn full_frame(
    cache: &ResourceCache, state: &MeshState, key: &ResourceKey, modified: Revision,
) -> Option<bytes::Bytes> {
    let update = Piece { key: key.clone(), modified, base: Revision::ZERO };
    frame(cache, state, &StateHistory::default(), &update)
}

#[test]
fn edge_accompanies_only_access_and_is_never_cached_for_an_older_agent() {
    let mut world = crate::testing::World::new();
    world.level(4);
    world.policy("shop.toml", crate::testing::SITE_POLICY);
    let (modified, kek) = (world.state.revision, crate::ca::Kek::generate().unwrap());
    let (state, cache) = (world.state.into(), ResourceCache::default());
    let has_edge = |key, level| {
        let update = Piece { key, modified, base: Revision::ZERO };
        let frames = cache.frames(&state, &StateHistory::default(), &kek, &update, level);
        !frames.unwrap().edge.is_empty()
    };
    for level in [3, 4, 3, 5] {
        assert_eq!(has_edge(ResourceKey::Access(service("edge")), level), level >= 4);
    }
    assert!(!has_edge(ResourceKey::Routes(service("edge")), 4));
    assert!(!has_edge(ResourceKey::Access(service("web")), 4));
}

#[test]
fn frames_are_cached_until_resource_changes() {
    let (cache, key) = (ResourceCache::default(), ResourceKey::Endpoints(service("orders")));
    let first = full_frame(&cache, &state(1, 9), &key, Revision::new(1, 5)).unwrap();
    let again = full_frame(&cache, &state(1, 20), &key, Revision::new(1, 5)).unwrap();
    assert_eq!(first.as_ptr(), again.as_ptr(), "the same bytes");
    let changed = full_frame(&cache, &state(2, 20), &key, Revision::new(2, 5)).unwrap();
    assert_ne!(first.as_ptr(), changed.as_ptr());
    assert!(
        full_frame(&cache, &state(1, 9), &ResourceKey::Bundle, Revision::ZERO).is_none(),
        "no mesh"
    );
}

#[test]
fn oversized_health_is_rejected() {
    // Pending changes are held in memory for up to a thousand instances, so each needs a size
    // limit.
    let change = |checks: usize, bytes: usize| {
        let status = CheckStatus { passing: true, output: "x".repeat(bytes) };
        let checks = (0..checks).map(|check| (format!("c{check}"), status.clone()));
        HealthChange { health: Health::Passing, checks: checks.collect() }
    };
    for (checks, bytes, want) in [(0, 0, true), (64, 256, true), (65, 1, false), (1, 257, false)] {
        assert_eq!(
            is_within_limits(&change(checks, bytes)),
            want,
            "{checks} checks of {bytes} bytes"
        );
    }
}

#[test]
fn agent_with_recent_endpoints_gets_delta() {
    let many = |index: u64, count: u64| {
        let mut state = state(1, index);
        let entry = Arc::make_mut(state.services.get_mut("orders").unwrap());
        entry.modified = Revision::new(1, index);
        let first = entry.instances[&node()]["orders-1"].clone();
        for number in 0..count {
            let mut one = Instance::clone(&first);
            one.spec.id = format!("i-{number}").parse().unwrap();
            entry.instances[&node()].insert(one.spec.id.clone(), Arc::new(one));
        }
        let seen = mesh_core::time::UnixMillis(0);
        let host = mesh_core::catalog::Node {
            name: node(),
            address: "10.0.0.1".parse().unwrap(),
            port: 7443,
            zone: None,
            policy: Default::default(),
            key: mesh_core::catalog::KeyHash([0; 32]),
            enrolled_at: seen,
            liveness: Default::default(),
            last_seen: seen,
            modified: Revision::ZERO,
            drained: None,
        };
        state.nodes.insert(node(), Arc::new(host));
        Arc::new(state)
    };
    let (cache, history) = (ResourceCache::default(), StateHistory::default());
    let key = ResourceKey::Endpoints(service("orders"));
    let (old, new) = (many(7, 100), many(8, 101));
    let piece = |base| Piece { key: key.clone(), modified: new.revision, base };
    let size = |base| frame(&cache, &new, &history, &piece(base)).unwrap().len();
    let whole = size(Revision::ZERO);
    assert_eq!(size(old.revision), whole, "that state is not known");
    history.record(&old);
    history.record(&new);
    assert!(size(old.revision) * 20 < whole, "{} of {whole}", size(old.revision));
    assert_eq!(size(Revision::new(1, 6)), whole, "nor is that one");
    let again = frame(&cache, &new, &history, &piece(old.revision)).unwrap();
    let shared = frame(&cache, &new, &history, &piece(old.revision)).unwrap();
    assert_eq!(again.as_ptr(), shared.as_ptr(), "made once");
    // Serving an old revision to a slow agent does not evict the current one.
    let before = full_frame(&cache, &new, &key, new.revision).unwrap();
    assert!(full_frame(&cache, &old, &key, old.revision).is_some());
    assert_eq!(full_frame(&cache, &new, &key, new.revision).unwrap().as_ptr(), before.as_ptr());
}
