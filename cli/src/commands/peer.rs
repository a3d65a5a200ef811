//! `mesh peer`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::api::{AddPeerRequest, AddPeerResponse, MovePeerRequest, PeerInfo};
use mesh_core::api_routes::{JsonRoute, route};
use mesh_core::name::Datacenter;
use mesh_net::client::Client;
use mesh_net::clock::now;

use crate::commands::output_file::OutputKind;
use crate::commands::token::lasting::{LastingArgs, note_if_shortened};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{comma_list, note, sanitize, table};
use crate::util::input::read_text;
use crate::util::prompt::confirm;
use crate::util::time::{parse_duration, relative, whole_seconds};

/// How long a server may try the other mesh's servers.
const PEER_WAIT: Duration = Duration::from_secs(20);

/// The number of services that a line lists before it only counts the rest.
const LISTED_MAX: usize = 20;

/// Connect this mesh to those of other datacenters
#[derive(Args)]
#[command(after_help = "\
Examples:
  mesh peer token west --out peer.token
  mesh peer join east --file peer.token")]
pub(crate) struct PeerArgs {
    #[command(subcommand)]
    command: PeerCommand,
}

#[derive(Subcommand)]
enum PeerCommand {
    /// Create the token with which another mesh becomes a peer
    #[command(after_help = "Examples:\n  mesh peer token west --out peer.token")]
    Token {
        #[command(flatten)]
        peer: NewPeer,
        /// How long the token can be used
        #[arg(long, env = "MESH_PEER_TOKEN_TTL", default_value = "1h", value_parser = parse_duration)]
        ttl: Duration,
        /// Write the token to this file instead of printing it
        #[arg(long, env = "MESH_PEER_TOKEN_OUT", value_name = "FILE")]
        out: Option<PathBuf>,
        /// Replace the output file even if it holds something else
        #[arg(long, env = "MESH_PEER_TOKEN_FORCE", value_parser = FalseyValueParser::new())]
        force: bool,
        /// Let the token outlast your single sign-on session and its revocation; this is audited
        #[arg(long, env = "MESH_PEER_TOKEN_LASTING", value_parser = FalseyValueParser::new())]
        lasting: bool,
    },
    /// Become a peer of the mesh that created a token
    #[command(after_help = "Examples:\n  mesh peer join east --file peer.token")]
    Join {
        #[command(flatten)]
        peer: NewPeer,
        /// File with the token from `mesh peer token`, or - for standard input
        #[arg(long, env = "MESH_PEER_JOIN_FILE", value_name = "FILE")]
        file: PathBuf,
    },
    /// List the peers with their exports and imports
    #[command(after_help = "Examples:\n  mesh peer list")]
    List,
    /// Follow a peer whose servers were rebuilt at other addresses
    #[command(after_help = "\
The servers there must prove the peer's identity. A restored copy can do that too, so check the \
addresses with the peer's admins.

Examples:
  mesh peer move west --api-address 10.2.0.9:7300")]
    Move {
        /// Name of the peer
        name: Datacenter,
        /// Where this mesh reaches a server of the peer; repeatable
        #[arg(
            long = "api-address",
            env = "MESH_PEER_MOVE_API_ADDRESS",
            value_name = "HOST:PORT",
            value_delimiter = ',',
            required = true
        )]
        address: Vec<String>,
    },
    /// Remove a peer or its token, and close its connections
    #[command(after_help = "Examples:\n  mesh peer remove west")]
    Remove {
        /// Name of the peer
        name: Datacenter,
        /// Do not ask, although services import from the peer
        #[arg(long, env = "MESH_PEER_REMOVE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
}

#[derive(Args)]
struct NewPeer {
    /// What this mesh calls the other one, as in web@NAME
    name: Datacenter,
    /// Where the other mesh reaches a server of this one; repeatable [default: the API addresses]
    #[arg(
        long = "api-address",
        env = "MESH_PEER_API_ADDRESS",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    address: Vec<String>,
    /// Accept the stored rules that name the peer without a prompt
    #[arg(long, env = "MESH_PEER_YES", value_parser = FalseyValueParser::new())]
    yes: bool,
}

/// `mesh peer`.
pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let Some(PeerArgs { command }) = context.added_args()? else { return Ok(()) };
    let (output, mut request) = (&context.output, AddPeerRequest::default());
    match command {
        PeerCommand::Token { peer, ttl, out, force, lasting } => {
            let kind =
                OutputKind { name: "a peering token", start: "meshpeer1:", is_renamed: true };
            out.iter().try_for_each(|path| kind.check_unless(force, path))?;
            let (seconds, lasting) = (whole_seconds("--ttl", ttl), LastingArgs { lasting });
            request.ttl_seconds = Some(seconds);
            let mut response =
                add::<route::CreatePeerToken>(context, &peer, request, lasting.query()).await?;
            note_if_shortened(now().plus(seconds * 1000), response.expires_at.unwrap_or_default());
            if let Some(path) = &out {
                let text = response.token.take().unwrap_or_default() + "\n";
                mesh_net::files::write_atomic(path, text.as_bytes())
                    .map_err(|error| CliError::file("write", path, error))?;
            }
            let expiry = relative(response.expires_at.unwrap_or_default(), now());
            note(&format!(
                "the token works once, and expires {expiry}; in the other mesh, run `mesh peer join NAME --file FILE`"
            ));
            output.show(&response, || match &out {
                Some(path) => format!("wrote the token for {} to {}", peer.name, path.display()),
                None => response.token.clone().unwrap_or_default(),
            })
        }
        PeerCommand::Join { peer, file } => {
            request.token = Some(read_text(&file)?.trim_start_matches('\u{feff}').to_owned());
            let response = add::<route::JoinPeer>(context, &peer, request, None).await?;
            output.show(&response, || {
                format!(
                    "peered with {}; `mesh peer list` shows what policy exports and imports",
                    peer.name
                )
            })
        }
        PeerCommand::List => {
            let peers = context.client()?.route::<route::Peers>().send(&()).await?.value;
            output.show(&peers, || render(&peers))
        }
        PeerCommand::Move { name, address } => {
            let (client, mut request) = (context.client()?, MovePeerRequest::default());
            request.addresses = address;
            let response =
                client.route::<route::MovePeer>().name(name.as_str()).send(&request).await?;
            output.show(&response.value, || {
                let addresses = sanitize(&request.addresses.join(", "));
                format!(
                    "this mesh now looks for {name} at {addresses}; check with `mesh peer list`"
                )
            })
        }
        PeerCommand::Remove { name, yes } => {
            let client = context.client()?;
            let peers = client.route::<route::Peers>().send(&()).await?.value;
            let used = peers.iter().filter(|peer| peer.name == name && peer.trust_domain.is_some());
            let warnings = used.flat_map(|peer| {
                let imports =
                    peer.imports.iter().map(|one| format!("calls to {} will fail", one.name));
                imports.take(LISTED_MAX).chain(
                    (!peer.exports.is_empty())
                        .then(|| format!("{name} will lose {}", names(&peer.exports))),
                )
            });
            let mut warnings = Vec::from_iter(warnings);
            warnings.extend(lost_keys(&client, &name).await?);
            crate::util::prompt::confirm_impact(&warnings, yes)?;
            let response =
                client.route::<route::RemovePeer>().name(name.as_str()).send(&()).await?;
            output.show(&response.value, || {
                format!("removed the peer {name}; remove this mesh there too")
            })
        }
    }
}

/// Returns a warning about the API keys that were created in `peer`, and are accepted here.
async fn lost_keys(client: &Client, peer: &Datacenter) -> Result<Option<String>, CliError> {
    let keys = client.route::<route::Keys>().send_extended(&()).await?.value;
    let own = keys.iter().filter(|key| key.companion.peer.as_ref() == Some(peer));
    let lost = BTreeSet::from_iter(own.map(|key| format!("{}/{}", key.body.set, key.body.name)));
    Ok((!lost.is_empty()).then(|| {
        format!(
            "the API keys that were created in {peer} will be refused, and its users' logins too: \
             {}; keep the peer until `mesh gateway key list` shows none of its keys that \
             customers need",
            names(&Vec::from_iter(lost))
        )
    }))
}

/// Sends `request`, and again once the admin has confirmed the rules that would admit the peer.
async fn add<R>(
    context: &Context, peer: &NewPeer, mut request: AddPeerRequest,
    query: Option<(&'static str, String)>,
) -> Result<AddPeerResponse, CliError>
where
    R: JsonRoute<Request = AddPeerRequest, Response = AddPeerResponse>,
{
    let (client, name) = (context.client()?, &peer.name);
    request.addresses.clone_from(&peer.address);
    loop {
        let call = client.route::<R>().name(name.as_str()).query(query.clone());
        let response = call.extra_time(PEER_WAIT).send(&request).await?.value;
        if response.unconfirmed.is_empty() {
            return Ok(response);
        }
        let lines: Vec<_> =
            response.unconfirmed.iter().map(|grant| format!("  {}", sanitize(grant))).collect();
        let text = format!(
            "the stored policy names {name}, and will admit its services to what is exported to it:\n{}",
            lines.join("\n")
        );
        match peer.yes {
            true => note(&text),
            false => confirm(&text, "cancelled; nothing was changed")?,
        }
        request.confirmed = response.unconfirmed;
    }
}

fn names<T: ToString>(all: &[T]) -> String {
    let first = comma_list(all.iter().take(LISTED_MAX).map(T::to_string));
    match all.len().saturating_sub(LISTED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn render(peers: &[PeerInfo]) -> String {
    if peers.is_empty() {
        return "no peers: `mesh peer token` adds one".to_owned();
    }
    let row = |peer: &PeerInfo| {
        let state = match peer.state.as_str() {
            "invited" => format!("invited, expires {}", relative(peer.at, now())),
            "stale" => format!("stale since {}", relative(peer.at, now())),
            other => sanitize(other),
        };
        vec![
            peer.name.to_string(),
            state,
            sanitize(&names(&peer.addresses)),
            names(&peer.exports),
            names(&peer.offers),
        ]
    };
    let mut parts = vec![table(
        &["PEER", "STATE", "SERVERS", "WE EXPORT", "IT EXPORTS"],
        peers.iter().map(row),
    )];
    let imports = peers.iter().flat_map(|peer| {
        peer.imports.iter().map(move |one| {
            let (source, usable) = (
                format!("{}@{}", one.service, peer.name),
                format!("{} of {}", one.usable, one.endpoints),
            );
            vec![
                one.name.to_string(),
                source,
                usable,
                names(&one.standby_for),
                sanitize(one.problem.as_deref().unwrap_or("-")),
            ]
        })
    });
    if peers.iter().any(|peer| !peer.imports.is_empty()) {
        parts.push(table(&["IMPORT", "FROM", "USABLE", "STANDBY FOR", "PROBLEM"], imports));
    }
    parts.extend(
        peers
            .iter()
            .filter_map(|peer| Some(format!("{}: {}", peer.name, sanitize(peer.error.as_ref()?)))),
    );
    parts.join("\n\n")
}
