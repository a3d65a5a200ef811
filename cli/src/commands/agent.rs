//! `mesh agent`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::name::ServiceName;
use mesh_net::clock::now;
use mesh_net::files;
use mesh_net::telemetry::Chain;
use tokio::time::{Instant, sleep};

use crate::agent_socket::{AgentProcess, Identity, Request, SocketArgs, ask};
use crate::context::Context;
use crate::error::CliError;
use crate::util::time::{parse_duration, relative};

/// How often it is looked whether another process has taken over.
const RELOAD_LOOK: Duration = Duration::from_millis(50);

/// `mesh agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Have another process take over, with the binary and the settings that are on disk now; no call
    /// is lost
    Reload(AgentReloadArgs),
    /// Write the certificate of a service of this host into files, for a program that speaks TLS by
    /// itself
    Certificate(AgentCertificateArgs),
}

/// `mesh agent certificate`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Writes identity.pem, the certificate with its key, and ca.pem, by which others of the mesh are verified. The agent renews \
certificates: mesh-certificate@SERVICE.timer runs this every ten minutes. Needs root.")]
pub struct AgentCertificateArgs {
    /// The service, such as prometheus
    pub service: ServiceName,
    /// Where to; the group of this folder may read them if its setgid bit is set
    #[arg(long, env = "MESH_AGENT_CERTIFICATE_OUT", value_name = "DIR")]
    pub out: PathBuf,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// `mesh agent reload`.
#[derive(Clone, Debug, Args)]
pub struct AgentReloadArgs {
    /// Longest wait for the other process
    #[arg(long = "for", env = "MESH_AGENT_RELOAD_FOR", default_value = "90s", value_parser = parse_duration)]
    pub limit: Duration,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// `mesh agent`.
pub(crate) async fn run(context: &Context, command: AgentCommand) -> Result<(), CliError> {
    match command {
        AgentCommand::Reload(args) => reload(context, args).await,
        AgentCommand::Certificate(args) => certificate(context, args).await,
    }
}

/// Writes the identity of a service into files. Certificate and key are in one: who reads while they
/// are replaced never has those of two.
async fn certificate(context: &Context, args: AgentCertificateArgs) -> Result<(), CliError> {
    let AgentCertificateArgs { service, out, socket } = args;
    let request = Request::Certificate { service: service.to_string() };
    let identity: Identity = ask(&socket.socket, &request).await?;
    for (name, text) in [("ca.pem", &identity.roots_pem), ("identity.pem", &identity.identity_pem)]
    {
        let path = out.join(name);
        let written = files::write_for_group(&path, text.as_bytes());
        written.map_err(|why| CliError::file("write", &path, Chain(&why)))?;
    }
    let value = serde_json::json!({ "folder": out, "expires_at": identity.expires_at });
    context.output.show(&value, || {
        let ends = relative(identity.expires_at, now());
        format!("{} holds the certificate of {service}; it ends {ends}", out.display())
    })
}

/// Asks for another process and waits for it. Both answer at the same socket, one after the other.
async fn reload(context: &Context, args: AgentReloadArgs) -> Result<(), CliError> {
    let socket = &args.socket.socket;
    let before: AgentProcess = ask(socket, &Request::Status).await?;
    let () = ask(socket, &Request::Reload).await?;
    let deadline = Instant::now() + args.limit;
    loop {
        sleep(RELOAD_LOOK).await;
        let seen = ask::<AgentProcess>(socket, &Request::Status).await;
        match seen {
            Ok(now) if now.generation > before.generation => {
                return context
                    .output
                    .show(&now, || format!("another process serves, release {}", now.version));
            }
            Ok(AgentProcess { reload_error: Some(why), .. }) => {
                return Err(CliError::Refused(format!(
                    "{why}\n  the agent goes on as it was; `journalctl -u mesh-agent` has more"
                )));
            }
            // the old process may close while it answers
            Ok(_) | Err(_) if Instant::now() < deadline => {}
            Ok(_) => {
                let text = format!("no other process took over within {:?}", args.limit);
                return Err(CliError::Refused(text));
            }
            Err(why) => return Err(why),
        }
    }
}
