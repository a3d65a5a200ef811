//! Runs `mesh server`.

use mesh_core::api::{ServerInfo, TransferRequest};
use mesh_core::name::ServerName;
use mesh_net::client::{Client, ReadOptions};
use tokio::time::{Instant, sleep};

use super::args::{ServerAddArgs, ServerCommand};
use super::{join, recover, render};
use crate::commands::token::args::TokenCreateArgs;
use crate::commands::wait::STATUS_POLL;
use crate::commands::{print_committed, token};
use crate::context::Context;
use crate::error::{CliError, count};
use crate::output::note;
use crate::util::prompt::confirm_impact;

/// Runs `mesh server`.
pub(crate) async fn run(context: &Context, command: ServerCommand) -> Result<(), CliError> {
    match command {
        ServerCommand::List => list(context).await,
        ServerCommand::Add(args) => add(context, args).await,
        ServerCommand::Join(args) => join::run(context, *args).await,
        ServerCommand::Recover(args) => recover::run(context, *args).await,
        ServerCommand::Remove { server } => remove(context, &server, false).await,
        ServerCommand::RemoveServer { server, yes } => remove(context, &server, yes).await,
        ServerCommand::Transfer(args) => {
            let request = TransferRequest { to: args.to };
            let response = context.client()?.transfer(&request).await?;
            let to = request.to.map_or_else(|| "another server".to_owned(), |to| to.to_string());
            print_committed(context, response, &format!("transferring leadership to {to}"))
        }
    }
}

/// Lists the servers, with the leader's autopilot settings.
pub(crate) async fn list(context: &Context) -> Result<(), CliError> {
    let credentials = context.credentials()?;
    let client = credentials.client(context.addresses())?;
    let servers = client.servers(context.read()).await?.value;
    let leader = servers.iter().find(|server| server.leader);
    // Only the leader's settings apply. The list is still useful without them.
    let status = match leader.map(|leader| credentials.client(vec![leader.api_address.clone()])) {
        Some(Ok(leader_client)) => leader_client.status().await.ok().map(|response| response.value),
        Some(Err(_)) | None => None,
    };
    context.output.show(&servers, || render::list(&servers, status.as_ref()))
}

/// Removes a server, after a warning if it is a working voter.
async fn remove(context: &Context, server: &ServerName, yes: bool) -> Result<(), CliError> {
    let client = context.client()?;
    // A stale read, because the removal itself reports a missing quorum.
    let servers = client.servers(ReadOptions::stale()).await?.value;
    confirm_impact(removal_warning(&servers, server).as_slice(), yes)?;
    let response = client.remove_server(server).await?;
    print_committed(context, response, &format!("{server} is no longer a member"))
}

/// Describes the fault tolerance that remains without `name`, if that is a working voter.
fn removal_warning(servers: &[ServerInfo], name: &ServerName) -> Option<String> {
    let is_working = |server: &ServerInfo| {
        server.health.as_ref().is_none_or(|health| health.silent_ms <= REPLACEABLE_AFTER_MS)
    };
    let (removed, remaining): (Vec<&ServerInfo>, Vec<&ServerInfo>) =
        servers.iter().filter(|server| server.voter).partition(|server| server.name == *name);
    let removed = removed.into_iter().find(|server| is_working(server))?;
    let role = if removed.leader { "the leader" } else { "a working voter" };
    let working = remaining.iter().filter(|server| is_working(server)).count();
    let tolerated = working.saturating_sub(remaining.len() / 2 + 1);
    Some(format!(
        "{name} is {role}, and its key will be revoked; without it the cluster has {} and tolerates {}",
        count(remaining.len(), "voter"),
        count(tolerated, "server failure")
    ))
}

/// Creates a join token. The new server then joins from its own host.
async fn add(context: &Context, args: ServerAddArgs) -> Result<(), CliError> {
    let ServerAddArgs { server, ttl, out, wait } = args;
    let client = context.client()?;
    let existing = find(&client, &server).await?;
    let is_responding = |existing: &ServerInfo| {
        existing.health.as_ref().is_some_and(|health| health.silent_ms <= REPLACEABLE_AFTER_MS)
    };
    match &existing {
        Some(existing) if is_responding(existing) => {
            return Err(CliError::Refused(format!(
                "server {server} already exists and is responding; choose another name"
            )));
        }
        Some(existing) => note(&format!(
            "server {server} with id {} is not responding: the new server will replace it, and the old one's data and key will be rejected from then on",
            existing.id
        )),
        None => {}
    }
    let note_text = format!("mesh server add {server}");
    let token = TokenCreateArgs {
        node: None,
        any_node: false,
        server: Some(server.clone()),
        any_server: false,
        role: None,
        service: Vec::new(),
        ttl,
        note: note_text,
        out,
    };
    token::run::create(context, token).await?;
    let Some(limit) = wait else { return Ok(()) };
    let (old, deadline) = (existing.map(|existing| existing.id), Instant::now() + limit);
    loop {
        let joined = find(&client, &server).await?.filter(|one| Some(one.id) != old);
        if let Some(joined) = joined.filter(|one| one.voter) {
            note(&format!("server {server} is a voter, with id {}", joined.id));
            return Ok(());
        }
        if Instant::now() >= deadline {
            let text = format!("server {server} has not become a voter within {limit:?}");
            return Err(CliError::Refused(text));
        }
        sleep(STATUS_POLL).await;
    }
}

async fn find(client: &Client, server: &ServerName) -> Result<Option<ServerInfo>, CliError> {
    let servers = client.servers(ReadOptions::default()).await?.value;
    Ok(servers.into_iter().find(|one| one.name == *server))
}

/// A server that has been unreachable for longer than this can be replaced. The servers use the
/// same threshold.
const REPLACEABLE_AFTER_MS: u64 = 5_000;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::ServerHealth;

    use super::*;

    #[test]
    fn only_removing_a_working_voter_causes_a_warning() {
        let server = |id: u64, silent_ms| ServerInfo {
            name: format!("ctl-{id}").parse().unwrap(),
            id,
            api_address: String::new(),
            raft_address: String::new(),
            voter: true,
            leader: id == 1,
            feature_level: 1,
            health: Some(ServerHealth {
                well: silent_ms == 0,
                for_ms: 0,
                silent_ms,
                behind: 0,
                same_state: None,
                clock_off_ms: None,
            }),
        };
        let servers = [server(1, 0), server(2, 0), server(3, 0), server(4, 60_000)];
        let warning = |name: &str| removal_warning(&servers, &name.parse().unwrap());
        let leader = warning("ctl-1").unwrap();
        assert!(leader.starts_with("ctl-1 is the leader"), "{leader}");
        assert!(leader.ends_with("3 voters and tolerates 0 server failures"), "{leader}");
        assert_eq!((warning("ctl-4"), warning("ctl-9")), (None, None));
    }
}
