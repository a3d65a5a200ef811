//! The fleet of simulated agents: creating them and waiting for all of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use mesh_core::api::{CreateTokenRequest, CreateTokenResponse, TokenPurpose};
use mesh_core::catalog::NodePolicy;
use mesh_core::name::ServiceName;
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_net::client::{Client, ClientError};
use mesh_net::telemetry::Chain;
use tokio::task::JoinSet;

use super::agent::{Agent, Plan, address};
use super::{Options, UPSTREAMS};

/// The number of agents that enroll concurrently.
const JOINING_AT_ONCE: usize = 64;
const TOKENS_AT_ONCE: usize = 16;
/// The delay after a server has rate-limited token creation.
const TOKEN_PAUSE: Duration = Duration::from_millis(100);
/// The interval between new streams to one server, slightly longer than its admission rate
/// requires.
const OPEN_EVERY: Duration = Duration::from_millis(6);
/// The number of agents that connect without waiting for each other.
const CONNECT_BURST: usize = 2_000;
/// The number of further agents that connect concurrently. A longer queue for the CPUs, which they
/// share with the servers, makes them time out and start again.
const CONNECTING_AT_ONCE: usize = 128;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The agents, each with its task.
#[derive(Default)]
pub(super) struct Fleet {
    pub(super) agents: Vec<Arc<Agent>>,
    tasks: JoinSet<()>,
}

/// Returns the name of the service with this number.
pub(super) fn service(number: usize, options: &Options) -> ServiceName {
    let name = format!("s-{}", number % options.services);
    name.parse().expect("a service's name")
}

/// Returns the services that agent `number` hosts. Instances are assigned round robin, and each
/// round starts with a different service, so that no agent has two instances of one service.
fn hosted(options: &Options, number: usize) -> Vec<ServiceName> {
    let rounds = (number..options.instances).step_by(options.agents).enumerate();
    rounds.map(|(round, instance)| service(instance + round, options)).collect()
}

/// Returns each agent's plan. Services and preferred servers are assigned round robin.
pub(super) fn plans(options: &Options, ip: IpAddr, servers: &[String]) -> Vec<Plan> {
    let plan = |number: usize| {
        let mut servers = servers.to_vec();
        servers.rotate_left(number % options.servers);
        let upstreams = 1..=UPSTREAMS.min(options.services - 1);
        let mut hosted = hosted(options, number);
        Plan {
            node: format!("n-{number}").parse().expect("a node's name"),
            service: hosted.remove(0),
            others: hosted,
            upstreams: upstreams.map(|next| service(number + next, options)).collect(),
            address: address(ip),
            servers,
        }
    };
    (0..options.agents).map(plan).collect()
}

/// Creates a join token for each plan.
pub(super) async fn tokens(
    admin: &Client, plans: &[Plan],
) -> Result<Vec<CreateTokenResponse>, String> {
    let token = async |plan: &Plan| {
        let services = plan.hosted().map(|name| name.as_str().parse().expect("a service's name"));
        let services = services.collect();
        let name = Some(plan.node.clone());
        let purpose = TokenPurpose::Node { name, policy: NodePolicy { services } };
        let request = CreateTokenRequest { purpose, ttl_seconds: 3600, note: String::new() };
        within_rate(async || admin.create_token(&request).await).await
    };
    let all = stream::iter(plans).map(token).buffered(TOKENS_AT_ONCE);
    all.collect::<Vec<_>>().await.into_iter().collect()
}

/// Deletes `tokens`, which count towards the limit even after their use.
pub(super) async fn delete_tokens(
    admin: &Client, tokens: &[CreateTokenResponse],
) -> Result<(), String> {
    let delete = async |token: &CreateTokenResponse| {
        within_rate(async || admin.delete_token(&token.id).await).await.map(drop)
    };
    let all = stream::iter(tokens).map(delete).buffered(TOKENS_AT_ONCE);
    all.collect::<Vec<_>>().await.into_iter().collect()
}

/// Repeats a request about a token for as long as it is rate-limited.
async fn within_rate<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, String> {
    loop {
        match request().await {
            Err(ClientError::Api { error, .. }) if error.code == "too_many_requests" => {
                tokio::time::sleep(TOKEN_PAUSE).await;
            }
            result => return result.map_err(|cause| format!("join token: {}", Chain(&cause))),
        }
    }
}

impl Fleet {
    /// Enrolls every agent and returns how long each took. No streams are opened yet: every write
    /// would wake every stream, which makes the total time quadratic.
    pub(super) async fn join(
        &mut self, plans: Vec<Plan>, tokens: &[CreateTokenResponse],
    ) -> Result<Vec<Duration>, String> {
        let enrol = async |(plan, token): (Plan, &CreateTokenResponse)| {
            let began = Instant::now();
            let node = plan.node.clone();
            let agent = Agent::enrol(plan, &token.token).await;
            agent.map(|agent| (agent, began.elapsed())).map_err(|error| format!("{node}: {error}"))
        };
        let joining = stream::iter(plans.into_iter().zip(tokens));
        let mut joining = std::pin::pin!(joining.map(enrol).buffer_unordered(JOINING_AT_ONCE));
        let mut times = Vec::new();
        while let Some(joined) = joining.next().await {
            let (agent, took) = joined?;
            times.push(took);
            self.agents.push(agent);
        }
        Ok(times)
    }

    /// Opens the agents' streams as fast as this number of `servers` admits them.
    pub(super) async fn connect(&mut self, servers: usize, end: Instant) {
        let mut connecting: Vec<&Agent> = Vec::new();
        for (round, agents) in self.agents.chunks(servers).enumerate() {
            for agent in agents {
                self.tasks.spawn(agent.clone().run());
                connecting.push(agent);
            }
            tokio::time::sleep(OPEN_EVERY).await;
            while round * servers >= CONNECT_BURST && Instant::now() < end {
                connecting.retain(|agent| !agent.is_synced());
                if connecting.len() < CONNECTING_AT_ONCE {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the agents that subscribe to `key`.
    pub(super) fn subscribers_of(&self, key: &ResourceKey) -> Vec<Arc<Agent>> {
        self.agents.iter().filter(|agent| agent.wants(key)).cloned().collect()
    }

    /// Returns the number of open streams per server.
    pub(super) fn streams(&self) -> BTreeMap<String, usize> {
        let mut streams = BTreeMap::new();
        for server in self.agents.iter().filter_map(|agent| agent.seen().server.clone()) {
            *streams.entry(server).or_default() += 1;
        }
        streams
    }

    /// Clears the recorded acknowledgements.
    pub(super) fn forget_acks(&self) {
        self.agents.iter().for_each(|agent| agent.seen().acks.clear());
    }
}

/// Waits until all `agents` have acknowledged `revision` or a later one, and returns when each did.
///
/// # Errors
/// At `end`, describes the agents that have not.
pub(super) async fn acknowledged(
    agents: &[Arc<Agent>], revision: Revision, end: Instant,
) -> Result<Vec<Instant>, String> {
    let first = |agent: &Agent| {
        let seen = agent.seen();
        seen.acks.iter().find(|(acked, _)| *acked >= revision).map(|(_, at)| *at)
    };
    wait_for_all(agents, end, &format!("acknowledged {revision}"), first).await
}

/// Waits until `look` returns a value for each of `agents`, and returns those values.
///
/// # Errors
/// At `end`, describes the agents for which it has not.
pub(super) async fn wait_for_all<T>(
    agents: &[Arc<Agent>], end: Instant, what: &str, look: impl Fn(&Agent) -> Option<T>,
) -> Result<Vec<T>, String> {
    // Poll one agent at a time. Polling thousands repeatedly would take a CPU core away from them.
    let mut found = Vec::with_capacity(agents.len());
    while let Some(agent) = agents.get(found.len()) {
        if let Some(seen) = look(agent) {
            found.push(seen);
        } else if Instant::now() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            let others = agents[found.len() + 1..].iter().filter(|agent| look(agent).is_none());
            let (count, all) = (1 + others.count(), agents.len());
            return Err(format!("{count} of {all} agents have not {what}; {}", agent.describe()));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::long::args::Args;

    #[test]
    fn instances_are_spread_evenly_without_duplicates() {
        for (agents, services, instances) in
            [(20, 5, 50), (20, 5, 20), (7, 3, 21), (2000, 500, 5000)]
        {
            let unset = Options::from_args(&mut Args::default()).unwrap();
            let options = Options { agents, services, instances, servers: 1, ..unset };
            let plans = plans(&options, [10, 0, 0, 1].into(), &["ctl-1:7300".to_owned()]);
            let mut counts = BTreeMap::new();
            for plan in &plans {
                let hosted: Vec<_> = plan.hosted().collect();
                let mut once = hosted.clone();
                once.sort();
                once.dedup();
                assert_eq!(once.len(), hosted.len(), "{plan:?}");
                hosted.into_iter().for_each(|name| *counts.entry(name.clone()).or_insert(0) += 1);
            }
            assert_eq!(counts.values().sum::<usize>(), instances);
            let (least, most) = (counts.values().min(), counts.values().max());
            let even = most.zip(least).is_some_and(|(most, least)| most - least <= 2);
            assert!(even && counts.len() == services, "{counts:?}");
        }
    }
}
