//! Runs `mesh status`.

use std::path::Path;
use std::time::Duration;

use mesh_agent::status::Status;
use mesh_core::api::{AgentStatus, ServerInfo, ServerStatus};
use mesh_core::api::{IncidentList, NodeCondition, Severity};
use mesh_core::api_routes::route;
use mesh_core::catalog::{Instance, Node};
use mesh_net::client::{Client, ClientError, ReadOptions};
use mesh_net::clock::now;

use super::adoption;
use super::args::{OutageArgs, StatusArgs};
use super::render::{self, MeshHealth, QueriedServer, StatusInputs};
use super::settle::settled_agents;
use crate::agent_socket::{self, AgentRequest};
use crate::context::{Context, Credentials};
use crate::error::CliError;
use crate::output::{Format, note, sanitize};
use crate::util::time::coarse;

/// Timeout for one server's status response.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// `mesh status`.
pub(crate) async fn run(context: &Context, args: StatusArgs) -> Result<(), CliError> {
    match args.adoption {
        true => adoption(context, args.since).await,
        false => status(context, &args.agent.socket).await,
    }
}

/// Prints the mesh's health. Any problem results in exit code 1, unless only outages count.
async fn status(context: &Context, socket: &Path) -> Result<(), CliError> {
    let health = match health(context).await {
        Ok(health) => health,
        Err(error) => {
            // Most hosts that run the CLI have no agent.
            if let Ok(agent) = agent_socket::query_agent(socket, &AgentRequest::Status).await {
                if context.prefers_agent() && context.output.format() == Format::Json {
                    let value = serde_json::json!({ "ok": false, "host": agent });
                    context.output.show(&value, String::new)?;
                } else if context.prefers_agent() {
                    note(&describe_host(&agent));
                }
                warn_if_stale(agent);
            }
            return Err(error);
        }
    };
    let args = context.added_args::<OutageArgs>()?;
    let all_agents = args.as_ref().is_some_and(|args| args.all_agents);
    context.output.show(&health, || render::status(&health, all_agents, now()))?;
    let only_outages = args.is_some_and(|args| args.outages);
    if health.ok || (only_outages && health.outages.is_empty()) {
        Ok(())
    } else {
        Err(CliError::No)
    }
}

/// Describes this host. It says nothing about the rest of the mesh, so the command still fails.
fn describe_host(agent: &Status) -> String {
    let connection = match &agent.server {
        Some(server) => format!("is connected to {server}"),
        None => format!(
            "is not connected: {}",
            agent.stream_error.as_deref().unwrap_or("it is starting")
        ),
    };
    let mut lines =
        vec![format!("this host, {}, runs agent {} and {connection}", agent.node, agent.version)];
    for (id, instance) in &agent.instances {
        let failing = instance.failing.iter().map(|(check, output)| format!("{check}: {output}"));
        let faults = failing.chain(instance.out.clone()).chain(agent.refused.get(id).cloned());
        let listeners = agent.listeners.iter().filter(|line| line.instance == *id);
        let faults = faults.chain(listeners.filter_map(|line| {
            let error = line.error.clone()?;
            Some(match agent.is_gateway_listener(line) {
                true => format!("cannot listen on {}: {error}", line.address),
                false => error,
            })
        }));
        let health =
            if agent.refused.contains_key(id) { "rejected" } else { instance.health.as_str() };
        let state = faults.fold(health.to_owned(), |state, fault| format!("{state}; {fault}"));
        lines.push(format!("  {id}, of service {}: {state}", instance.service));
    }
    lines.extend(lapsed_certificates(agent).map(|line| format!("  {line}")));
    for problem in &agent.problems {
        lines.extend(problem.to_string().lines().map(|line| format!("  {line}")));
    }
    lines
        .push("`mesh doctor` checks this host; the rest of the mesh needs an API token".to_owned());
    Vec::from_iter(lines.iter().map(|line| sanitize(line))).join("\n")
}

/// Describes the certificates of this host that are not valid now.
fn lapsed_certificates(agent: &Status) -> impl Iterator<Item = String> {
    let lapsed = agent.leaves.iter().filter(|(_, it)| !(it.begins..=it.ends).contains(&now()));
    lapsed.map(|(id, it)| {
        let (begins, ends) = (it.begins, it.ends);
        format!(
            "the certificate of {id} is valid only from {begins} to {ends}, so it cannot be \
         used: check the servers and the clock"
        )
    })
}

/// Warns if the local agent is serving a config that no server confirms.
fn warn_if_stale(agent: Status) {
    if agent.is_removed() {
        note(agent.stream_error.as_deref().unwrap_or_default());
    } else if let Some(since) = agent.stale_since {
        let can_serve = lapsed_certificates(&agent).next().is_none();
        let verb = if can_serve { "keeps serving" } else { "lacks valid certificates to serve" };
        let (node, revision, since) = (agent.node, agent.revision, coarse(now().since(since)));
        note(&format!(
            "this host, {node}, has been stale for {since}: it {verb} revision {revision}, which \
             no server confirms"
        ));
    }
}

/// Prints how much traffic goes through the mesh. The exit code is 1 while plaintext connections
/// are still possible.
async fn adoption(context: &Context, since: Duration) -> Result<(), CliError> {
    let client = context.client()?;
    let read = context.read();
    let edges = client.edges(since, None, false).await?.value;
    let services = client.services(read).await?.value;
    let nodes = client.nodes(read).await?.value;
    let agents = client.agents(ReadOptions::default()).await?.value;
    let conditions = match client.route::<route::Conditions>().send(&()).await {
        Err(error) if error.has_code("no_route") => Vec::new(),
        response => response?.value,
    };
    let mut instances = exposed_instances(&client, &agents, read).await;
    for node in nodes.iter().map(|node| &node.name) {
        if adoption::why_unverified(node, &conditions, &agents).is_some() {
            instances.extend(client.node(node, read).await?.value.instances);
        }
    }
    let mut adoption =
        adoption::build_adoption_report(&edges, &services, &nodes, (&agents, &instances));
    adoption.add_observations(&conditions, &agents, &instances);
    context.output.show(&adoption, || adoption::adoption(&adoption))?;
    if adoption.is_done() { Ok(()) } else { Err(CliError::No) }
}

/// Returns the instances of the nodes that have exposed ports.
async fn exposed_instances(
    client: &Client, agents: &[AgentStatus], read: ReadOptions,
) -> Vec<Instance> {
    let mut instances = Vec::new();
    for agent in agents.iter().filter(|agent| !agent.report.exposed.is_empty()) {
        // If the node has been removed meanwhile, its ports are reported without a service.
        let node = client.node(&agent.node, read).await;
        instances.extend(node.map(|response| response.value.instances).unwrap_or_default());
    }
    instances
}

/// Queries the servers and evaluates the mesh's health.
pub(crate) async fn health(context: &Context) -> Result<MeshHealth, CliError> {
    let credentials = context.credentials()?;
    let (client, status, servers) = query_servers(context, &credentials).await?;
    // Without a leader only stale reads work, and that is when the status matters most.
    let (read, live_read) = match status.leader {
        Some(_) => (context.read(), ReadOptions::default()),
        None => (ReadOptions::stale(), ReadOptions::stale()),
    };
    let nodes = client.nodes(read).await?.value;
    let fetch_agents = async || client.agents(live_read).await.map(|response| response.value);
    let mut agents = fetch_agents().await?;
    if status.leader.is_some() {
        agents = settled_agents(agents, &nodes, fetch_agents).await;
    }
    let instances = exposed_instances(&client, &agents, read).await;
    let services = client.services(read).await?.value;
    // Older releases lack this route. The rest of the status is still useful.
    let ca = client.ca(live_read).await.ok().map(|response| response.value);
    let traffic = match incidents(&client).await {
        Err(error) if error.has_code("no_route") => None,
        result => Some(result.map_err(|error| error.to_string())),
    };
    let missing_evidence = match traffic {
        Some(_) => missing_reports(&client, &nodes).await,
        None => Some("this server is too old to tell whether traffic works".to_owned()),
    };
    let mut inputs =
        StatusInputs { status, servers, agents, nodes, instances, services, ca, traffic };
    // Older releases have no host groups.
    let groups = client.groups().await.unwrap_or_default();
    let group_notes = super::groups::excuse_absent_hosts(&mut inputs, &groups, now());
    let mut health = render::evaluate_health(inputs, now());
    health.notes.extend(group_notes);
    health.notes.extend(missing_evidence.clone());
    health.is_complete = missing_evidence.is_none();
    // Older releases lack this route. The sites' problems are among the traffic problems.
    let sites = client.sites().await.unwrap_or_default();
    health.notes.extend(sites.iter().flat_map(|site| &site.warnings).map(|text| sanitize(text)));
    // Older releases lack this route, and so does a mesh without a leader.
    let conditions = client.route::<route::Conditions>().send(&()).await;
    health.notes.extend(notices(&conditions.map(|response| response.value).unwrap_or_default()));
    Ok(health)
}

/// Returns a note if the server has restarted so recently that failing calls would not show yet.
async fn missing_reports(client: &Client, nodes: &[Node]) -> Option<String> {
    /// The period of reports in which failing calls become a problem.
    const NEEDED_MS: u64 = 20_000;
    /// A mesh whose nodes are all younger is new, and has lost no reports.
    const NEW_MS: u64 = 60_000;
    nodes.iter().find(|node| now().since(node.enrolled_at) > NEW_MS)?;
    // Only the period is needed, and the filter keeps the response small.
    let query = [("since", format!("{}s", NEEDED_MS / 1000)), ("service", "none".to_owned())];
    let reports = client.route::<route::Exchanges>().query(query).send(&()).await.ok()?.value;
    (reports.duration_ms < NEEDED_MS).then(|| {
        "this server has just started, and has too few reports to tell whether traffic works: \
         run `mesh status` again in 30 seconds"
            .to_owned()
    })
}

/// Returns the server's incidents, or else the problems of an older one.
async fn incidents(client: &Client) -> Result<IncidentList, ClientError> {
    match client.route::<route::Incidents>().send(&()).await {
        Err(error) if error.has_code("no_route") => Ok(client.problems().await?.into()),
        response => Ok(response?.value),
    }
}

/// Returns a client for the further reads, the status of its server, and the responses of all servers.
/// If the first server is cut off from the leader, the client is that of one which is not.
async fn query_servers(
    context: &Context, credentials: &Credentials,
) -> Result<(Client, ServerStatus, Vec<QueriedServer>), CliError> {
    let mut client = credentials.client(context.addresses())?;
    let mut status = client.status().await?.value;
    let read = if status.leader.is_some() { context.read() } else { ReadOptions::stale() };
    let mut servers = query_each_server(credentials, client.servers(read).await?.value).await?;
    let with_leader = servers.iter().find_map(|server| {
        let status = server.status.as_ref().filter(|status| status.leader.is_some())?;
        Some((server.info.api_address.clone(), status.clone()))
    });
    if let Some((address, other)) = with_leader.filter(|_| status.leader.is_none()) {
        (client, status) = (credentials.client(vec![address])?, other);
        // Only the leader knows their health.
        let members = client.servers(context.read()).await?.value;
        for server in &mut servers {
            if let Some(member) = members.iter().find(|member| member.id == server.info.id) {
                server.info = member.clone();
            }
        }
    }
    Ok((client, status, servers))
}

/// Returns the first notices among `conditions`. The others are among the traffic problems.
fn notices(conditions: &[NodeCondition]) -> Vec<String> {
    const SHOWN_MAX: usize = 20;
    let mut notices = conditions.iter().filter(|one| one.condition.severity == Severity::Notice);
    let line = |one: &NodeCondition| format!("{}: {}", one.node, sanitize(&one.condition.message));
    let mut lines: Vec<String> = notices.by_ref().take(SHOWN_MAX).map(line).collect();
    if let more @ 1.. = notices.count() {
        lines.push(format!(
            "{more} further notices from agents are not shown; GET /v1/conditions lists them"
        ));
    }
    lines
}

/// Queries all servers directly and concurrently, because one server's view of the others may be
/// out of date.
async fn query_each_server(
    credentials: &Credentials, servers: Vec<ServerInfo>,
) -> Result<Vec<QueriedServer>, CliError> {
    let queries = servers.into_iter().map(async |info| {
        let client =
            credentials.client(vec![info.api_address.clone()])?.with_timeout(STATUS_TIMEOUT);
        let result = client.route::<route::Status>().send_extended(&()).await;
        let result = result.map(|response| response.value).map_err(|error| error.to_string());
        let supported_level =
            result.as_ref().ok().and_then(|status| status.companion.supported_feature_level);
        let server = QueriedServer::new(info, result.map(|status| status.body));
        Ok::<_, CliError>(QueriedServer { supported_level, ..server })
    });
    futures_util::future::try_join_all(queries).await
}
