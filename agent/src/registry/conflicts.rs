//! Decides between declarations that need the same name or address. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use mesh_core::hostfile::{InstanceDefinition, InstanceFile, print_definitions};
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::InstanceId;

use super::files::problem;
use super::ports::{PortClaims, listen_addresses, reserved_addresses};
use super::validate::precedence;
use super::{HostProblem, HostState};

/// Returns the reason why `file` cannot be added to `state`, if any.
pub(super) fn find_conflict(
    state: &HostState, path: &Path, file: &InstanceFile,
) -> Option<HostProblem> {
    if let Some(first) = state.instances.get(&file.id) {
        let (id, line, other) = (&file.id, file.origin.line, &first.file.origin);
        let other = mesh_net::escape::one_line(&other.to_string());
        let message = format!(
            "line {line}: instance.{id} is declared twice, first at {other}, which takes precedence"
        );
        return Some(problem(path, message));
    }
    (state.instances.len() >= INSTANCES_PER_NODE_MAX).then(|| {
        let id = &file.id;
        problem(
            path,
            format!(
                "instance.{id} exceeds the limit of {INSTANCES_PER_NODE_MAX} instances per host"
            ),
        )
    })
}

/// Assigns each listen address to the first instance that declares it. Later instances lose only
/// that listener.
pub(super) fn take_listens(
    listens: &mut BTreeMap<SocketAddr, InstanceId>, path: &Path, file: &mut InstanceFile,
) -> Vec<HostProblem> {
    let mut problems = Vec::new();
    for upstream in &mut file.upstreams {
        let Some(listen) = upstream.listen else { continue };
        match listens.get(&listen) {
            Some(first) => {
                let message = format!(
                    "instance.{}: listen address {listen} is taken by instance.{first}: change one port",
                    file.id
                );
                problems.push(problem(path, message));
                upstream.listen = None;
            }
            None => drop(listens.insert(listen, file.id.clone())),
        }
    }
    problems
}

/// Returns the conflict if the application of `new` has the address of an upstream of `other`.
pub(super) fn takes_listener(
    new: &InstanceDefinition, other: &InstanceDefinition,
) -> Option<String> {
    let address = listen_addresses(other).find(|at| reserved_addresses([new]).contains_key(at))?;
    Some(listener_conflict(new, address, other))
}

fn listener_conflict(
    new: &InstanceDefinition, address: SocketAddr, other: &InstanceDefinition,
) -> String {
    let (new, other) = (&new.file.id, &other.file.id);
    format!(
        "instance.{new} needs {address}, where an upstream of instance.{other} listens: change one port"
    )
}

/// Returns why a file must not change from `before` to `after`: an existing instance or listener
/// would lose a new conflict. `others` are the instances of the other files.
pub(super) fn find_displacement<'a>(
    before: &[InstanceDefinition], after: &[InstanceDefinition],
    mut others: impl Iterator<Item = &'a InstanceDefinition>,
) -> Option<String> {
    let old = |new: &InstanceDefinition| before.iter().find(|old| old.file.id == new.file.id);
    let changes = Vec::from_iter(after.iter().map(|new| (old(new), new)));
    others.find_map(|other| {
        changes.iter().find_map(|(old, new)| {
            let conflict = harmful_conflict(new, other, old.is_some())?;
            let is_new = old.is_none_or(|old| harmful_conflict(old, other, true).is_none());
            let at = mesh_net::escape::one_line(&other.file.origin.to_string());
            is_new.then(|| format!("it conflicts with {at}: {conflict}"))
        })
    })
}

/// Returns a conflict that `other` would lose, or that `new` would lose although it `exists`.
fn harmful_conflict(
    new: &InstanceDefinition, other: &InstanceDefinition, exists: bool,
) -> Option<String> {
    let [new_rank, other_rank] =
        [new, other].map(|one| precedence(Path::new(&one.file.origin.file)));
    let wins = new_rank < other_rank;
    // An exact copy changes nothing, and is the first step of moving an instance to another file.
    let text = |one| print_definitions(std::slice::from_ref(one));
    if new.file.id == other.file.id && text(new) == text(other) {
        return None;
    }
    if wins && new.file.id == other.file.id {
        return Some(format!("instance.{} is declared twice: remove one", new.file.id));
    }
    let mut ports = PortClaims::default();
    if (wins || exists)
        && let Err(conflict) = ports.claim(other).and_then(|()| ports.claim(new))
    {
        return Some(conflict);
    }
    let shared = listen_addresses(new)
        .find(|at| (wins || exists) && listen_addresses(other).any(|it| it == *at));
    shared
        .map(|at| listener_conflict(new, at, other))
        .or_else(|| takes_listener(new, other))
        .or_else(|| takes_listener(other, new).filter(|_| exists))
}
