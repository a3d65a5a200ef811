//! `mesh consul kv`.

pub(crate) mod dump;
mod status;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::api::{KvAction, KvRequest};
use mesh_core::api_routes::route;
use mesh_core::kv::{KvOp, KvQuery, KvReply, KvValue, KvVerb};
use mesh_net::client::Consistency;
use serde_json::json;

use self::dump::DumpedKey;
use crate::context::Context;
use crate::error::{CliError, count};
use crate::output::{self, sanitize};
use crate::util::input::read_bytes;

/// Read and write the KV store that Consul's clients use
#[derive(Args)]
#[command(after_help = "\
Applications use the store through the agent's Consul API. [[consul.kv]] tables in policy say which \
services may use which keys. An operator's token has the access of its services.

Examples:
  mesh consul kv put config/web/color blue
  mesh consul kv list config/
  mesh consul kv status")]
pub(crate) struct KvArgs {
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Subcommand)]
enum KvCommand {
    /// Print the value of a key
    #[command(after_help = "\
With -o json, it prints the value as base64, with its indexes and its session.

Examples:
  mesh consul kv get service/pg/leader")]
    Get {
        /// The key
        key: String,
    },
    /// Set the value of a key
    #[command(after_help = "\
Examples:
  mesh consul kv put config/web/color blue
  mesh consul kv put config/web/data --file application.yml --cas 0")]
    Put {
        /// The key
        key: String,
        /// The value
        #[arg(required_unless_present = "file", allow_negative_numbers = true)]
        value: Option<String>,
        /// File with the value, or - for standard input
        #[arg(long, short, env = "MESH_KV_PUT_FILE", conflicts_with = "value")]
        file: Option<PathBuf>,
        /// Number to store with the value
        #[arg(long, env = "MESH_KV_PUT_FLAGS", default_value_t = 0)]
        flags: u64,
        /// Only write if the key has this modify_index; 0 only creates it
        #[arg(long, env = "MESH_KV_PUT_CAS", value_name = "INDEX")]
        cas: Option<u64>,
    },
    /// Delete a key, or all keys with a prefix
    #[command(visible_alias = "rm")]
    #[command(after_help = "Examples:\n  mesh consul kv delete config/web/ --recurse")]
    Delete {
        /// The key, or with --recurse the start of the keys
        key: String,
        /// Delete all keys that start with KEY
        #[arg(long, env = "MESH_KV_DELETE_RECURSE", value_parser = FalseyValueParser::new())]
        recurse: bool,
        /// Only delete it if the key has this modify_index
        #[arg(long, env = "MESH_KV_DELETE_CAS", value_name = "INDEX", conflicts_with = "recurse")]
        cas: Option<u64>,
    },
    /// List keys
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  mesh consul kv list service/ --separator /")]
    List {
        /// The start of the keys [default: all]
        prefix: Option<String>,
        /// End each key after this text, as / does for directories
        #[arg(long, env = "MESH_KV_LIST_SEPARATOR")]
        separator: Option<String>,
    },
    /// Print keys and values in the format of `consul kv export`
    #[command(after_help = "Examples:\n  mesh consul kv export config/ > config.json")]
    Export {
        /// The start of the keys [default: all]
        prefix: Option<String>,
        /// Leave out the keys that a session holds
        #[arg(long, env = "MESH_KV_EXPORT_SKIP_LOCKED", value_parser = FalseyValueParser::new())]
        skip_locked: bool,
    },
    /// Set the keys in a file from `mesh consul kv export` or `consul kv export`
    #[command(after_help = "\
Existing keys are overwritten, and other keys stay.

Examples:
  mesh consul kv import imported/kv.json")]
    Import {
        /// The file, or - for standard input
        file: PathBuf,
    },
    /// Show the usage of each prefix, and the sessions with their locks
    #[command(after_help = "Examples:\n  mesh consul kv status")]
    Status,
    /// End a session, which releases its locks
    #[command(after_help = "\
Its holder loses the locks even if it is still running.

Examples:
  mesh consul kv end-session 4ca8e74b-6350-7587-addf-a18084928f3c")]
    EndSession {
        /// ID of the session
        id: String,
    },
}

/// `mesh consul kv`.
pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let Some(KvArgs { command }) = context.added_args()? else { return Ok(()) };
    match command {
        KvCommand::Get { key } => get(context, &key).await,
        KvCommand::Put { key, value, file, flags, cas } => {
            let value = match file {
                Some(file) => read_bytes(&file, KvValue::BYTES_MAX as u64)?,
                None => value.unwrap_or_default().into_bytes(),
            };
            dump::check_key(&key).map_err(CliError::Usage)?;
            if key.split_terminator('/').any(|segment| matches!(segment, "" | "." | "..")) {
                output::note(
                    "warning: Consul's clients cannot read a key with // or a dot segment",
                );
            }
            let mut op = KvOp::new(cas.map_or(KvVerb::Set, |_| KvVerb::Cas), &key);
            (op.value, op.flags, op.index) = (value[..].into(), flags, cas.unwrap_or(0));
            change(context, op, format!("set {}", sanitize(&key))).await
        }
        KvCommand::Delete { key, recurse: true, .. } => {
            let message = format!("deleted the keys that start with {key:?}");
            change(context, KvOp::new(KvVerb::DeleteTree, &key), message).await
        }
        KvCommand::Delete { key, cas, .. } => {
            let mut op = KvOp::new(cas.map_or(KvVerb::Delete, |_| KvVerb::DeleteCas), &key);
            op.index = cas.unwrap_or(0);
            change(context, op, format!("deleted {}", sanitize(&key))).await
        }
        KvCommand::List { prefix, separator } => {
            let (prefix, separator) = (prefix.unwrap_or_default(), separator.unwrap_or_default());
            let keys = read(context, KvQuery::keys(prefix, separator)).await?.keys;
            context.output.show(&keys, || keys.iter().map(|key| sanitize(key) + "\n").collect())
        }
        KvCommand::Export { prefix, skip_locked } => {
            let mut entries =
                read(context, KvQuery::Tree(prefix.unwrap_or_default())).await?.entries;
            entries.retain(|(_, entry)| !skip_locked || entry.session.is_none());
            let dumped = |(key, entry): (_, mesh_core::kv::KvEntry)| DumpedKey {
                key,
                flags: entry.flags,
                value: entry.value,
            };
            output::line(&dump::print(&Vec::from_iter(entries.into_iter().map(dumped))))
        }
        KvCommand::Import { file } => import(context, &file).await,
        KvCommand::Status => status::run(context).await,
        KvCommand::EndSession { id } => {
            if read(context, KvQuery::Session(id.clone())).await?.sessions.is_empty() {
                let text = format!("there is no session {id:?}: see `mesh consul kv status`");
                return Err(CliError::Refused(text));
            }
            let reply = send(context, KvAction::EndSession(id.clone())).await?;
            context.output.show(&json!({ "index": reply.index }), || format!("ended session {id}"))
        }
    }
}

async fn get(context: &Context, key: &str) -> Result<(), CliError> {
    let Some((_, entry)) = read(context, KvQuery::Key(key.to_owned())).await?.entries.pop() else {
        return Err(CliError::Refused(format!(
            "there is no key {key:?}: see `mesh consul kv list`"
        )));
    };
    let mut out = std::io::stdout();
    if context.output.format() == output::Format::Table && !out.is_terminal() {
        let written = out.write_all(entry.value.as_bytes()).and_then(|()| out.flush());
        return written.map_err(CliError::Output);
    }
    context.output.show(&entry, || String::from_utf8_lossy(entry.value.as_bytes()).into_owned())
}

async fn change(context: &Context, op: KvOp, message: String) -> Result<(), CliError> {
    let reply = send(context, KvAction::Txn(vec![op])).await?;
    let index = reply.entries.first().map_or(reply.index, |(_, entry)| entry.modify_index);
    context.output.show(&json!({ "index": index }), || message)
}

async fn import(context: &Context, file: &Path) -> Result<(), CliError> {
    let keys = dump::parse(&read_bytes(file, dump::BYTES_MAX)?)
        .map_err(|reason| CliError::file("import", file, reason))?;
    let (total, mut done) = (keys.len(), 0);
    for ops in dump::transactions(keys) {
        let size = ops.len();
        send(context, KvAction::Txn(ops)).await.inspect_err(|_| {
            output::note(&format!("imported {done} of {total} keys; it is safe to import again"));
        })?;
        done += size;
    }
    context.output.show(&json!({ "keys": total }), || format!("imported {}", count(total, "key")))
}

async fn read(context: &Context, query: KvQuery) -> Result<KvReply, CliError> {
    let reply = send(context, KvAction::Read(query)).await?;
    if reply.is_filtered {
        output::note("warning: the keys that this token may not read are left out");
    }
    Ok(reply)
}

async fn send(context: &Context, action: KvAction) -> Result<KvReply, CliError> {
    let (client, mut request) = (context.client()?, KvRequest::new(action));
    request.stale = context.read().consistency == Consistency::Stale;
    let reply = match request.action.is_read() {
        true => client.route::<route::ReadKv>().idempotent().send(&request).await?.value,
        false => client.route::<route::WriteKv>().send(&request).await?.value,
    };
    match reply.errors.first() {
        Some(error) => Err(CliError::Refused(sanitize(&error.message))),
        None => Ok(reply),
    }
}
