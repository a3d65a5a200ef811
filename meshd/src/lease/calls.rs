//! What servers ask each other about agents, over the Raft port.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use mesh_core::api::AgentStatus;
use mesh_core::limits::RECONNECT_MS_MAX;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::revision::Revision;
use mesh_net::pack;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Rules;
use super::agents::AgentReport;
use crate::ask;
use crate::autopilot;
use crate::flows;
use crate::raft::{AppHandler, CallError};
use crate::server::Server;
use crate::shares;
use crate::watch::KNOW_LOOK;

/// Agents in one answer, or less where reports are large.
const CALL_AGENTS: usize = 500;
/// Below the 4 MiB of a call. One report alone is below it, too: what it may hold is bounded.
pub(super) const CALL_BYTES_MAX: usize = 3 << 20;
const CALL_MAX: Duration = Duration::from_secs(5);
/// How long agents have to acknowledge that instances take no new calls.
const KNOW_MAX: Duration = Duration::from_secs(1);

/// A server's agents, for the leader.
pub(super) const HEARTBEATS: &str = "heartbeats";
/// All agents, of the leader.
const AGENTS: &str = "agents";

/// Whether all agents of a server have what concerns them of a revision.
const KNOW: &str = "know";

/// See [`HEARTBEATS`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Heartbeats {
    pub(super) agents: Vec<AgentReport>,
}

/// See [`AGENTS`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AgentsAfter {
    after: Option<NodeName>,
}

/// Answers the other servers. Weak, because the server owns the Raft node that holds this.
pub(crate) struct App(pub(crate) Weak<Server>);

impl AppHandler for App {
    fn call<'a>(
        &'a self, from: ServerName, name: &'a str, body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        async move {
            let server = self.0.upgrade().ok_or("the server is stopping")?;
            if name == autopilot::MARK {
                return autopilot::mark(&server);
            }
            if let Some(answer) = ask::answer(&server, name, &body).await {
                return answer;
            }
            if name == KNOW {
                return write(&know(&server, read(&body)?).await);
            }
            if name == flows::SOON {
                server.flows.expect(&from);
                return Ok(Bytes::new());
            }
            if name == flows::ALL {
                return server.flows.give(&body);
            }
            if name == flows::CALL {
                return server.flows.told(&body).await;
            }
            if !server.node.is_leader() {
                return Err("this server does not lead".to_owned());
            }
            match name {
                HEARTBEATS => {
                    let Heartbeats { agents } = read(&body)?;
                    server.agents.merge(agents);
                    let now = server.agents.now();
                    server.balance.told(from, now);
                    write(&server.balance.spread(&server, now))
                }
                AGENTS => {
                    let AgentsAfter { after } = read(&body)?;
                    page(&server, after.as_ref())
                }
                autopilot::HEALTH => server.view.answer(),
                shares::CALL => shares::told(&server, &body),
                _ => Err(format!("no call {name:?}")),
            }
        }
        .boxed()
    }
}

/// All agents as the leader knows them, asked of it if that is another server.
///
/// # Errors
/// Why the leader did not answer, for people.
pub(crate) async fn all_agents(server: &Server) -> Result<Vec<AgentStatus>, String> {
    if server.node.is_leader() {
        return Ok(server.agents.all());
    }
    let leader = server.node.leader().ok_or("no leader is known")?;
    let mut all: Vec<AgentStatus> = Vec::new();
    loop {
        let after = AgentsAfter { after: all.last().map(|status| status.node.clone()) };
        let body = pack::to_vec(&after).map_err(|error| error.to_string())?;
        let answer = server.node.call(&leader, AGENTS, body.into(), CALL_MAX).await;
        let answer = answer.map_err(|error: CallError| error.to_string())?;
        let page: Vec<AgentStatus> = read(&answer)?;
        if page.is_empty() || all.len() > mesh_core::limits::NODES_MAX {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Whether every agent that is connected to any server has all that concerns it up to `revision`,
/// within [`KNOW_MAX`].
pub(crate) async fn all_know(server: &Server, revision: Revision) -> bool {
    let state = server.node.state();
    let others = state.servers.values().filter(|record| record.name != server.name);
    let others =
        others.map(async |record| (record.id, answer_of(server, &record.name, revision).await));
    let (here, others, healths) =
        tokio::join!(know(server, revision), join_all(others), autopilot::view(server));
    here && others.into_iter().all(|(id, answer)| {
        let silent_ms = healths.get(&id).map(|health| health.silent_ms);
        is_known(answer, silent_ms, server.rules)
    })
}

/// What another server says of its agents, if it answers.
async fn answer_of(server: &Server, name: &ServerName, revision: Revision) -> Option<bool> {
    let body = pack::to_vec(&revision).ok()?;
    let answer = server.node.call(name, KNOW, body.into(), KNOW_MAX * 2).await;
    read(&answer.ok()?).ok()
}

/// Whether all agents of a server know, by its `answer`, or else because it has none any more.
///
/// A server that the leader has not heard for a lease and the longest way back has lost its agents, or sent
/// them away: they are asked where they are now. Who reaches no other server stays, and cannot be told
/// anything; nobody is to wait for that.
pub(super) fn is_known(answer: Option<bool>, silent_ms: Option<u64>, rules: Rules) -> bool {
    let is_left = || silent_ms.is_some_and(|silent| silent >= rules.ttl + RECONNECT_MS_MAX);
    answer.unwrap_or_else(is_left)
}

async fn know(server: &Server, revision: Revision) -> bool {
    let look = async {
        while !server.subscribers.know(revision) {
            tokio::time::sleep(KNOW_LOOK).await;
        }
    };
    timeout(KNOW_MAX, look).await.is_ok()
}

/// The agents after `after`, as many as fit into an answer; none at the end.
fn page(server: &Server, after: Option<&NodeName>) -> Result<Bytes, String> {
    let mut max = CALL_AGENTS;
    loop {
        let page = server.agents.page(after, max);
        let body = pack::to_vec(&page).map_err(|error| error.to_string())?;
        if body.len() <= CALL_BYTES_MAX || page.len() <= 1 {
            return Ok(body.into());
        }
        max = page.len() / 2;
    }
}

/// Bodies of one call each that hold all of `agents`, in order; one at least.
pub(super) fn bodies(mut agents: Vec<AgentReport>) -> Result<Vec<Bytes>, String> {
    let mut bodies = Vec::new();
    loop {
        let heartbeats = Heartbeats { agents };
        let body = pack::to_vec(&heartbeats).map_err(|error| error.to_string())?;
        let Heartbeats { agents: mut first } = heartbeats;
        if body.len() <= CALL_BYTES_MAX || first.len() <= 1 {
            bodies.push(body.into());
            return Ok(bodies);
        }
        let rest = first.split_off(first.len() / 2);
        bodies.extend(self::bodies(first)?);
        agents = rest;
    }
}

fn write<T: Serialize>(value: &T) -> Result<Bytes, String> {
    pack::to_vec(value).map(Bytes::from).map_err(|error| error.to_string())
}

pub(super) fn read<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    pack::from_slice(body).map_err(|error| mesh_net::tls::describe(&error))
}
