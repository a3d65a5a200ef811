//! `mesh gateway key`.

use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::api::{ApiKeyExtras, ApiKeyInfo, CreateKeyRequest, Extended, RevokeKeyRequest};
use mesh_core::api_routes::route;
use mesh_core::name::{KeyName, KeySetName, ServiceName};
use mesh_core::policy::Claims;
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;

use crate::context::Context;
use crate::error::CliError;
use crate::output::{comma_list, note, table};
use crate::util::time::{parse_duration, relative, whole_seconds};

/// The subcommands of `mesh gateway key`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
API keys authenticate the clients of your services. For access to the mesh's own API, see \
`mesh token`.

Examples:
  mesh gateway key create partners --name acme --claim plan=gold --ttl 90d
  mesh gateway key list")]
#[non_exhaustive]
pub enum KeyCommand {
    /// Create an API key; it is shown only once
    Create(KeyCreateArgs),
    /// List the names, claims and expiry of API keys
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh gateway key list
  mesh gateway key list partners --service orders")]
    #[non_exhaustive]
    List {
        /// Only list the keys of this set
        set: Option<KeySetName>,
        /// Only list the keys of this service
        #[arg(long = "for", env = "MESH_KEY_LIST_FOR")]
        service: Option<ServiceName>,
    },
    /// Revoke an API key
    Revoke(KeyRevokeArgs),
}

/// The arguments of `mesh gateway key create`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The key's services are fixed when it is created. Only the key is printed to standard output.

Examples:
  mesh gateway key create partners --name acme --claim plan=gold --ttl 90d
  mesh gateway key create partners --name globex --service orders,billing")]
pub struct KeyCreateArgs {
    /// Key set, as named by `keys` in a service's users table
    set: KeySetName,
    /// Name of the key, which applications receive in x-mesh-user
    #[arg(long, env = "MESH_KEY_CREATE_NAME")]
    name: KeyName,
    /// Services for which the key is valid [default: those whose policy accepts the set]
    #[arg(
        long = "for",
        env = "MESH_KEY_CREATE_FOR",
        value_name = "SERVICE",
        value_delimiter = ','
    )]
    services: Vec<ServiceName>,
    /// Claim for rules and rate limits; repeat a name to give it several values
    #[arg(long, env = "MESH_KEY_CREATE_CLAIM", value_name = "NAME=VALUE", value_parser = parse_claim)]
    claim: Vec<(String, String)>,
    /// Lifetime of the key [default: no expiry]
    #[arg(long, env = "MESH_KEY_CREATE_TTL", value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
}

/// The arguments of `mesh gateway key revoke`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh gateway key revoke partners --name acme")]
pub struct KeyRevokeArgs {
    /// Key set
    set: KeySetName,
    /// Name of the key
    #[arg(long, env = "MESH_KEY_REVOKE_NAME")]
    name: KeyName,
    /// Services that lose the key [default: all that have it]
    #[arg(
        long = "for",
        env = "MESH_KEY_REVOKE_FOR",
        value_name = "SERVICE",
        value_delimiter = ','
    )]
    services: Vec<ServiceName>,
}

/// `mesh gateway key`.
pub(crate) async fn run(context: &Context, command: KeyCommand) -> Result<(), CliError> {
    match command {
        KeyCommand::Create(args) => create(context, args).await,
        KeyCommand::List { set, service } => {
            let (client, service) =
                (context.client()?, service.map(|it| ("service", it.to_string())));
            let mut keys =
                client.route::<route::Keys>().query(service).send_extended(&()).await?.value;
            keys.retain(|key| set.as_ref().is_none_or(|set| *set == key.body.set));
            context.output.show(&keys, || render(&keys, now()))
        }
        KeyCommand::Revoke(args) => revoke(context, args).await,
    }
}

async fn create(context: &Context, args: KeyCreateArgs) -> Result<(), CliError> {
    let KeyCreateArgs { set, name, services, claim, ttl } = args;
    let mut claims = Claims::new();
    for (name, value) in claim {
        claims.entry(name).or_default().push(value);
    }
    let ttl_seconds = ttl.map(|ttl| whole_seconds("ttl", ttl));
    let request = CreateKeyRequest { set, name, services, claims, ttl_seconds };
    let created = context.client()?.create_key(&request).await?;
    context.output.show(&created, || created.key.clone())?;
    let expiry = match created.expires_at {
        Some(at) => format!("expires {}", relative(at, now())),
        None => "does not expire".to_owned(),
    };
    let (name, services) = (request.name, comma_list(&created.services));
    note(&format!("key {name} is valid for {services} and {expiry}; it is not shown again"));
    for warning in &created.warnings {
        note(&format!("warning: {warning}"));
    }
    Ok(())
}

async fn revoke(context: &Context, args: KeyRevokeArgs) -> Result<(), CliError> {
    let KeyRevokeArgs { set, name, services } = args;
    let request = RevokeKeyRequest { set, name, services };
    let revoked = context.client()?.revoke_key(&request).await?;
    let (name, services) = (request.name, comma_list(&revoked.services));
    context.output.show(&revoked, || {
        format!("key {name} is revoked for {services} (revision {})", revoked.revision)
    })?;
    if !revoked.remaining.is_empty() {
        note(&format!("warning: it is still valid for {}", comma_list(&revoked.remaining)));
    }
    Ok(())
}

fn render(keys: &[Extended<ApiKeyInfo, ApiKeyExtras>], now: UnixMillis) -> String {
    if keys.is_empty() {
        return "no API keys; `mesh gateway key create` creates one".to_owned();
    }
    let has_peers = keys.iter().any(|key| key.companion.peer.is_some());
    let rows = keys.iter().map(|Extended { body: key, companion, .. }| {
        let claims = key
            .claims
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}={value}")));
        let mut row = vec![
            key.service.to_string(),
            key.set.to_string(),
            key.name.to_string(),
            relative(key.created_at, now),
            key.expires_at.map_or("never".to_owned(), |at| relative(at, now)),
            comma_list(claims),
        ];
        let peer = companion.peer.as_ref().map_or("-".to_owned(), ToString::to_string);
        row.extend(has_peers.then_some(peer));
        row
    });
    let columns = ["SERVICE", "SET", "NAME", "CREATED", "EXPIRES", "CLAIMS", "PEER"];
    table(&columns[..columns.len() - usize::from(!has_peers)], rows)
}

fn parse_claim(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE, such as plan=gold".to_owned()),
    }
}
