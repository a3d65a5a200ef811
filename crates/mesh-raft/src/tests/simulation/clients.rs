//! Clients of the simulated servers. Their responses must be linearizable.

use std::sync::Mutex;

use mesh_core::command::{ApplyPolicy1, Rejected};
use mesh_core::name::ServiceName;
use mesh_core::policy::text::parse;
use mesh_net::testing::linearizability::{History, Operation, OperationResult, Value};
use tokio::time::{sleep, timeout};

use super::*;
use crate::wal::sim::Rng;

/// The number of registers, which is small so that clients conflict.
const REGISTERS: u64 = 3;
/// How long a client waits for an unresponsive server.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The history of client operations and their results.
#[derive(Default)]
pub(super) struct Clients {
    record: History,
    next: AtomicU64,
    acknowledged: Mutex<Vec<usize>>,
    refused: Mutex<Vec<usize>>,
}

impl Clients {
    /// Sends operations to random servers until `stop`.
    pub(super) async fn go(&self, lab: &Lab, mut rng: Rng, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(5 + rng.draw(200))).await;
            let Some(server) = lab.any(&mut rng) else { continue };
            let key = rng.draw(REGISTERS) as usize;
            match rng.draw(4) {
                0 => self.write_numbered(&server).await,
                1 => self.write(&server, key, None).await,
                _ => {
                    let Ok((from, version)) = self.read(&server, key).await else { continue };
                    let Some(server) = lab.any(&mut rng) else { continue };
                    self.write(&server, key, Some((from, version))).await;
                }
            }
        }
    }

    /// Returns the register's value and the policy version that it was read at.
    async fn read(&self, (node, host): &Server, key: usize) -> Result<(Value, u64), String> {
        let asked = self.record.ask(key, Operation::Read);
        let read = host.run(async {
            node.linearizable(CLIENT_TIMEOUT / 2).await.map_err(|error| error.to_string())?;
            let state = node.state();
            let file = state.policy.files.get(&file(key));
            let text = file.map(|one| one.file.text.trim_start_matches("# "));
            let value = text.map(|text| text.lines().next().unwrap().parse().unwrap());
            Ok((value, state.policy.version))
        });
        let read =
            timeout(CLIENT_TIMEOUT, read).await.unwrap_or_else(|_| Err("silence".to_owned()));
        let told = read
            .as_ref()
            .map_or(OperationResult::Nothing, |(value, _)| OperationResult::Holds(*value));
        self.record.answer(asked, told);
        read
    }

    /// Writes the register. If `since` is set, the write only succeeds if nothing was written since
    /// that read.
    async fn write(&self, server: &Server, key: usize, since: Option<(Value, u64)>) {
        let to = self.next.fetch_add(1, Ordering::Relaxed);
        // Declare a service, so that agents receive an update.
        let text = format!("# {to}\n[service.register-{key}]");
        let ask = since.map_or(Operation::Write(to), |(from, _)| Operation::Swap { from, to });
        let apply = ApplyPolicy1 {
            expected: since.map(|(_, version)| version),
            files: vec![parse(&file(key), &text).unwrap()],
            remove: Vec::new(),
            message: String::new(),
            confirm_ms: None,
        };
        let asked = self.record.ask(key, ask);
        let told = propose(server, CommandKind::ApplyPolicy1(apply)).await;
        self.record.answer(asked, told);
    }

    /// Writes a numbered value that is never removed.
    async fn write_numbered(&self, server: &Server) {
        let number = self.next.fetch_add(1, Ordering::Relaxed) as usize;
        match propose(server, numbered(number)).await {
            OperationResult::Done => self.acknowledged.lock().unwrap().push(number),
            OperationResult::Refused => self.refused.lock().unwrap().push(number),
            OperationResult::Holds(_) | OperationResult::Nothing => {}
        }
    }

    /// Reads all registers at `server` one last time, which must succeed.
    pub(super) async fn read_all(&self, server: &Server) -> Result<(), String> {
        for key in 0..REGISTERS as usize {
            let read = self.read(server, key).await;
            read.map_err(|error| format!("{} fails the final read: {error}", server.0.name()))?;
        }
        Ok(())
    }

    /// Checks that the history is linearizable and that `node` holds the right writes. Returns the
    /// number of responses.
    pub(super) fn verify(&self, node: &Node) -> Result<usize, String> {
        self.record.judge().map_err(|wrong| wrong.to_string())?;
        let (acknowledged, refused) =
            (self.acknowledged.lock().unwrap(), self.refused.lock().unwrap());
        let lost: Vec<_> = acknowledged.iter().filter(|number| !holds(node, **number)).collect();
        let ghosts: Vec<_> = refused.iter().filter(|number| holds(node, **number)).collect();
        if lost.is_empty() && ghosts.is_empty() {
            return Ok(self.record.answered() + acknowledged.len());
        }
        Err(format!("{} lost {lost:?}, and has {ghosts:?} that were refused", node.name()))
    }
}

fn file(key: usize) -> String {
    format!("register-{key}.toml")
}

/// Returns the services that the registers declare.
pub(super) fn services() -> impl Iterator<Item = ServiceName> {
    (0..REGISTERS).map(|key| format!("register-{key}").parse().unwrap())
}

/// Only a write that was definitely not applied counts as refused.
async fn propose((node, host): &Server, kind: CommandKind) -> OperationResult {
    let write = host.run(node.propose_within(admin(), kind, CLIENT_TIMEOUT / 2));
    match timeout(CLIENT_TIMEOUT, write).await {
        Ok(Ok(_)) => OperationResult::Done,
        Ok(Err(ProposeError::Rejected(Rejected::Conflict { .. }))) => OperationResult::Refused,
        Ok(Err(ProposeError::NoLeader(_) | ProposeError::Unavailable(_))) => {
            OperationResult::Refused
        }
        Ok(Err(ProposeError::Unknown(_))) | Err(_) => OperationResult::Nothing,
        Ok(Err(error)) => panic!("{error}"),
    }
}
