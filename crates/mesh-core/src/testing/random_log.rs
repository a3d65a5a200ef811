//! Generates whole Raft logs, and applies them to the state that servers run.
//!
//! A test in `tests/releases` fails unless these logs reach every stored field and variant, and
//! have every command accepted at every feature level that allows it.

mod company;
mod fleet;
mod kv;
mod peers;
mod policy;
mod tables;
mod usage;

use std::collections::BTreeSet;

use super::{
    START, TestRng, admin, agent, command, enrol, init, join_node, name, operator, restore,
    restore_cluster, server, spec, sync, token,
};
use crate::command::{Command, CommandKind, EndTrial1, LogEntry, Outcome};
use crate::compile;
use crate::feature::Feature;
use crate::policy::AccessMode;
use crate::resource::{Resource, ResourceKey};
use crate::secret::SecretValue;
use crate::state::ClusterState;
use crate::time::UnixMillis;
use crate::trust::{Principal, Role, SealedKey};

/// The nodes that every log starts with.
const HOSTS: [&str; 2] = ["host-1", "host-2"];
/// The services that the hosts run.
const HOSTED: [&str; 4] = ["shop", "cart", "edge", "db"];
const DAY_MS: u64 = 86_400_000;

/// A command and the principal that may propose it.
type Proposal = (CommandKind, Principal);

/// One applied entry of a log.
#[non_exhaustive]
pub struct LogStep {
    pub index: u64,
    pub entry: LogEntry,
    pub outcome: Outcome,
    pub before: ClusterState,
    pub after: ClusterState,
}

impl LogStep {
    /// Applies `entry` to `state`.
    pub fn apply(state: &mut ClusterState, index: u64, entry: LogEntry) -> Self {
        let before = state.clone();
        let outcome = state.apply_entry(index, &entry);
        Self { index, entry, outcome, before, after: state.clone() }
    }

    /// Returns what an agent at `level` that subscribes to everything is sent after this entry.
    pub fn sent(&self, level: u32) -> Vec<Resource> {
        let Self { before, after, .. } = self;
        let known = after.services.keys().chain(after.policy.services.keys()).cloned();
        let services: BTreeSet<_> = known
            .chain([name("unknown")])
            .chain(
                after.peers().iter().filter_map(|(peer, _)| crate::peer_trust::trust_service(peer)),
            )
            .collect();
        let kinds = [ResourceKey::Routes, ResourceKey::Endpoints, ResourceKey::Access];
        let keys = services.iter().flat_map(|service| kinds.map(|kind| kind(service.clone())));
        let open = |_: &_, _: &_, sealed: &SealedKey| Some(SecretValue(sealed.0.clone()));
        keys.chain([ResourceKey::Bundle])
            .filter(|key| compile::modified(before, key) != compile::modified(after, key))
            .filter_map(|key| after.agent_config(&key, level, &open))
            .flat_map(|config| config.into_resources().into_iter().flatten())
            .collect()
    }
}

/// Returns a log that sets up a mesh at feature level `level`, followed by one random command for
/// each seed. Fewer seeds make a shorter log, so that failures shrink.
pub fn random_log(
    level: u32, seeds: impl IntoIterator<Item = u64>,
) -> impl Iterator<Item = LogStep> {
    let (mut setup, mut seeds) = (setup(level).into_iter(), seeds.into_iter());
    let (mut state, mut backup, mut index) = (ClusterState::default(), None, 0);
    std::iter::from_fn(move || {
        let entry = match setup.next() {
            Some((kind, by)) => LogEntry::Command(Command { at: START, by, kind }),
            None => {
                let rng = &mut TestRng(seeds.next()?);
                if backup.is_none() || rng.below(20) == 0 {
                    backup = Some(state.clone());
                }
                match rng.below(30) {
                    0 => tables::any_table_change(rng, &state),
                    1..=4 if state.supports(Feature::KvStore) => kv::any_entry(rng),
                    5 | 6 if state.supports(Feature::SingleSignOn) => {
                        company::any_entry(rng, &state)
                    }
                    9 if state.supports(Feature::AgentlessNodes) => tables::any_agentless(rng),
                    10 if state.supports(Feature::WorkloadJwts) => tables::any_jwt_key(rng),
                    11 if state.supports(Feature::Transparency) => {
                        tables::any_addresses(rng, &state)
                    }
                    12 if state.supports(Feature::Adoption) => tables::any_adoption(rng, &state),
                    13 if state.supports(Feature::Releases) => tables::any_release(rng),
                    7 | 8 if state.supports(Feature::Peers) => peers::any_entry(rng, &state),
                    _ => LogEntry::Command(any_command(rng, &state, backup.as_ref()?)),
                }
            }
        };
        index += 1;
        Some(LogStep::apply(&mut state, index, entry))
    })
}

/// Returns `count` seeds for [`random_log`] that depend only on `seed`.
pub fn seeds(seed: u64, count: usize) -> impl Iterator<Item = u64> {
    let mut rng = TestRng(seed);
    std::iter::repeat_with(move || rng.below(u64::MAX)).take(count)
}

fn setup(level: u32) -> Vec<Proposal> {
    let mut first = init(AccessMode::Enforce);
    if let CommandKind::InitMesh1(init) = &mut first {
        init.server.feature_level = level;
    }
    let mut log = vec![(first, server())];
    for (host, number) in HOSTS.into_iter().zip(1..) {
        let version = number.to_string();
        let instances = HOSTED.map(|service| spec(service, service, &[("v", &version)]));
        log.extend([
            (CommandKind::CreateToken1(token(host, join_node(Some(host), &["*"]))), admin()),
            (CommandKind::EnrolNode1(enrol(host, host, 10 + number)), Principal::Anonymous),
            (sync(host, instances.into(), &[]), agent(host)),
        ]);
    }
    log
}

fn any_command(rng: &mut TestRng, state: &ClusterState, backup: &ClusterState) -> Command {
    // Commands above the mesh's level are rare, because they only get rejected.
    let has_tables = tables::are_supported(state) || rng.below(8) == 0;
    let (kind, by) = match rng.below(24) {
        0..=2 if state.policy.trial.is_some() => {
            tables::any_gate(rng, state).unwrap_or_else(|| {
                let end = EndTrial1 { version: state.policy.version, keep: rng.below(4) > 0 };
                (CommandKind::EndTrial1(end), admin())
            })
        }
        0..=2 => (policy::any_apply(rng, state), admin()),
        3..=6 => fleet::any_host_change(rng, state),
        7 => fleet::any_server(rng, state),
        8 => fleet::next_ca_step(rng, state),
        9 if rng.below(4) == 0 => (any_restore(rng, state, backup), admin()),
        10..=18 if has_tables => tables::any_change(rng, state),
        _ => {
            // Stay at a level for long enough to try every command there.
            let is_usual = |one: &Command| !matches!(one.kind, CommandKind::SetFeatureLevel1(2..));
            return std::iter::repeat_with(|| command(rng, state)).find(is_usual).unwrap();
        }
    };
    let by = if rng.below(16) == 0 { any_principal(rng) } else { by };
    let at = match rng.below(60) {
        // Expired data is removed when the mesh's clock reaches a new hour.
        0 => state.clock.plus(rng.below(45 * DAY_MS)),
        _ => START.plus(rng.below(60_000)),
    };
    Command { at, by, kind }
}

fn any_principal(rng: &mut TestRng) -> Principal {
    match rng.below(6) {
        0 => Principal::Service(name("web")),
        1 => Principal::ExpiredNode(name("host-1")),
        2 => Principal::Token { id: name("scrape"), role: Role::Metrics },
        3 => operator(&["shop"]),
        4 => Principal::Operator { name: name("alice"), token: name("root"), role: Role::Admin },
        _ => agent("host-2"),
    }
}

/// Restores an earlier state of this mesh, or the same as if it came from another mesh.
fn any_restore(rng: &mut TestRng, state: &ClusterState, backup: &ClusterState) -> CommandKind {
    let (epoch, mut backup) = (state.revision.epoch + 1, backup.clone());
    if let Some(mesh) = backup.core_mut().mesh.as_mut().filter(|_| rng.below(3) == 0) {
        std::sync::Arc::make_mut(mesh).created_at = UnixMillis(rng.below(START.0));
    }
    if rng.below(4) > 0 {
        backup.core_mut().strip_history();
    }
    if backup.extensions.is_empty() || rng.below(4) == 0 {
        restore(epoch, &backup)
    } else {
        restore_cluster(epoch, &backup)
    }
}
