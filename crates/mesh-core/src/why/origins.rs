//! Tells which table each setting of a request comes from.

use std::collections::{BTreeMap, BTreeSet};

use super::WhyBackend;
use crate::access::Reason;
use crate::name::ServiceName;
use crate::policy::{Balance, Origin, PolicyTable, Resilience, Route, ServicePolicy};
use crate::route::RouteSelection;
use crate::state::ClusterState;

/// The start of each note in a `WhyResponse` that tells where values come from.
pub const ORIGIN_NOTE_PREFIX: &str = "origin: ";

/// The start of the first note in a `WhyResponse` about a call that rules allow, but that the mesh
/// does not carry.
pub const NOT_CARRIED_PREFIX: &str = "not carried: ";

/// If `note` of a `WhyResponse` tells where values come from, returns it without its prefix.
pub fn parse_origin_note(note: &str) -> Option<&str> {
    note.strip_prefix(ORIGIN_NOTE_PREFIX)
}

/// The keys that have a value even if no table sets them.
const BUILT_IN: [&str; 2] = ["timeout", "connect_timeout"];
/// The keys that belong to the backend, whichever service's route leads to it.
const OF_BACKEND: [&str; 6] =
    ["balance", "slow_start", "locality", "outlier", "circuit", "concurrency"];

/// A table's description, and the keys that it sets.
type Layer = (String, Vec<&'static str>);

/// Returns one note for each table that contributes to a call to `service`.
pub(super) fn notes(
    state: &ClusterState, service: &ServiceName, selection: &RouteSelection<'_>,
    backends: &[WhyBackend],
) -> Vec<String> {
    let route = match selection {
        RouteSelection::Route(compiled) => state
            .service_policy(service)
            .and_then(|policy| policy.routes.get(compiled.index as usize)),
        RouteSelection::Default => None,
    };
    let backends: BTreeMap<_, _> = backends.iter().map(|one| (&one.service, one)).collect();
    let applies = |key: &str| backends.contains_key(service) || !OF_BACKEND.contains(&key);
    let mut notes = describe(layers(state, service, route), "", applies);
    for (name, backend) in backends {
        if name != service {
            let layers = layers(state, name, None);
            notes.extend(describe(layers, &format!(" of {name}"), |key| OF_BACKEND.contains(&key)));
        }
        notes.extend(pattern_note(state, backend));
    }
    notes
}

/// Returns the tables that apply to `service`, from the highest precedence to the lowest.
fn layers(state: &ClusterState, service: &ServiceName, route: Option<&Route>) -> Vec<Layer> {
    let Some(effective) = state.effective_policy(service) else { return Vec::new() };
    let mut layers = Vec::new();
    if let Some(route) = route {
        let keys = route_keys(route.timeout_ms, &route.resilience);
        layers.push((locate(state, "the route", &route.origin), keys));
    }
    if let Some(own) = state.service_policy(service) {
        layers.push((locate(state, &format!("service.{service}"), &own.origin), service_keys(own)));
    }
    if let Some(defaults) = state.defaults() {
        layers.push((locate(state, "defaults", &defaults.origin), service_keys(&effective)));
    }
    layers.push(("the built-in defaults".to_owned(), BUILT_IN.to_vec()));
    layers
}

/// Attributes each key that `applies` to the first layer that sets it.
fn describe(layers: Vec<Layer>, owner: &str, applies: impl Fn(&str) -> bool) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let notes = layers.into_iter().filter_map(|(table, mut keys)| {
        keys.retain(|key| applies(key) && seen.insert(*key));
        let keys = keys.join(", ");
        (!keys.is_empty()).then(|| format!("{ORIGIN_NOTE_PREFIX}{keys}{owner} from {table}"))
    });
    notes.collect()
}

fn pattern_note(state: &ClusterState, backend: &WhyBackend) -> Option<String> {
    let Reason::Rule(deciding) = &backend.decision.reason else { return None };
    let (pattern, _) = state.pattern_rules(&backend.service).into_iter().find(|(rule, _)| {
        *rule.origin() == deciding.origin && rule.template.id.name == deciding.id.name
    })?;
    let table = locate(state, &pattern.id(), pattern.origin());
    Some(format!("{ORIGIN_NOTE_PREFIX}{} from {table}", deciding.id))
}

fn locate(state: &ClusterState, table: &str, origin: &Origin) -> String {
    let version = state.policy.files.get(&origin.file).map_or(0, |file| file.version);
    format!("{table} at {origin}@v{version}")
}

fn service_keys(policy: &ServicePolicy) -> Vec<&'static str> {
    let Balance { by, slow_start_ms, panic_percent, locality } = &policy.balance;
    let is_usual = *by == Balance::USUAL.by && *panic_percent == Balance::USUAL.panic_percent;
    let keys = [
        policy.protocol.map(|_| "protocol"),
        policy.access.map(|_| "access"),
        policy.connect_timeout_ms.map(|_| "connect_timeout"),
        policy.trace.map(|_| "trace"),
        (!is_usual).then_some("balance"),
        slow_start_ms.map(|_| "slow_start"),
        locality.map(|_| "locality"),
    ];
    keys.into_iter().flatten().chain(route_keys(policy.timeout_ms, &policy.resilience)).collect()
}

fn route_keys(timeout_ms: Option<u64>, resilience: &Resilience) -> Vec<&'static str> {
    let keys = [
        timeout_ms.map(|_| "timeout"),
        resilience.per_try_timeout_ms.map(|_| "per_try_timeout"),
        resilience.idle_timeout_ms.map(|_| "idle_timeout"),
        resilience.stream_timeout_ms.map(|_| "stream_timeout"),
        resilience.retry.as_ref().map(|_| "retry"),
        resilience.hedge.map(|_| "hedge"),
        resilience.outlier.as_ref().map(|_| "outlier"),
        resilience.circuit.as_ref().map(|_| "circuit"),
        resilience.adaptive.then_some("concurrency"),
    ];
    keys.into_iter().flatten().collect()
}
