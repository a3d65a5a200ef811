//! `mesh agent`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::name::ServiceName;
use mesh_net::clock::now;
use mesh_net::telemetry::Chain;
use mesh_net::{files, tls};
use tokio::time::{Instant, sleep};

use crate::agent_socket::{AgentProcess, AgentRequest, ExportedIdentity, SocketArgs, query_agent};
use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::util::time::{parse_duration, relative};

/// How often to check whether a new agent process has taken over.
const RELOAD_POLL: Duration = Duration::from_millis(50);

/// The subcommands of `mesh agent`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mesh agent reload")]
pub enum AgentCommand {
    /// Hot-restart the agent with the binary and settings on disk, without dropping requests
    #[command(after_help = "\
Examples:
  mesh agent reload")]
    Reload(AgentReloadArgs),
    /// Export a local service's certificate, for a program that does its own TLS
    #[command(after_help = "\
Writes identity.pem (certificate and private key) and ca.pem (the mesh's root CAs). Needs root. \
The agent renews certificates, so enable mesh-certificate@SERVICE.timer to export them every ten \
minutes.

Examples:
  mesh agent certificate prometheus --out /var/lib/prometheus/mesh")]
    Certificate(AgentCertificateArgs),
}

/// The arguments of `mesh agent certificate`.
#[derive(Clone, Debug, Args)]
pub struct AgentCertificateArgs {
    /// Service name, such as prometheus
    pub service: ServiceName,
    /// Output directory; if it has the setgid bit, its group can read the files
    #[arg(long, env = "MESH_AGENT_CERTIFICATE_OUT", value_name = "DIR")]
    pub out: PathBuf,
    /// The local agent's socket.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// The arguments of `mesh agent reload`.
#[derive(Clone, Debug, Args)]
pub struct AgentReloadArgs {
    /// Maximum time to wait for the new process
    #[arg(long = "for", env = "MESH_AGENT_RELOAD_FOR", default_value = "90s", value_parser = parse_duration)]
    pub limit: Duration,
    /// The local agent's socket.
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

/// Writes a service's identity to files. The certificate and key share one file, so that a reader
/// never gets a mismatched pair during replacement.
async fn certificate(context: &Context, args: AgentCertificateArgs) -> Result<(), CliError> {
    let AgentCertificateArgs { service, out, socket } = args;
    let request = AgentRequest::Certificate { service: service.to_string() };
    let identity: ExportedIdentity = query_agent(&socket.socket, &request).await?;
    // Certificates of other origins begin alike, so only a mesh's identity shows whose directory it is.
    if !is_mesh_identity(&out.join("identity.pem")) {
        let roots = OutputKind {
            name: "the mesh's roots",
            start: identity.roots_pem.get(..200).unwrap_or("-"),
            is_renamed: true,
        };
        roots.check(context, &out.join("ca.pem"))?;
        OutputKind { name: "a certificate of the mesh", start: "\0", ..roots }
            .check(context, &out.join("identity.pem"))?;
    }
    for (name, text) in [("ca.pem", &identity.roots_pem), ("identity.pem", &identity.identity_pem)]
    {
        let path = out.join(name);
        let written = files::write_for_group(&path, text.as_bytes());
        written.map_err(|error| CliError::Refused(Chain(&error).to_string()))?;
    }
    let value = serde_json::json!({ "folder": out, "expires_at": identity.expires_at });
    context.output.show(&value, || {
        let expires = relative(identity.expires_at, now());
        format!("wrote the certificate of {service} to {}; it expires {expires}", out.display())
    })
}

fn is_mesh_identity(path: &Path) -> bool {
    let text =
        files::read_bounded(path, 1 << 20).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let chain = text.and_then(|text| tls::roots_from_pem(&text).ok()).unwrap_or_default();
    let chain = Vec::from_iter(chain.into_iter().map(|certificate| certificate.0.into()));
    matches!(tls::peer_identity(Some(&chain)), Ok(Some(_)))
}

/// Requests a hot restart and waits for the new process, which takes over the same socket.
async fn reload(context: &Context, args: AgentReloadArgs) -> Result<(), CliError> {
    let socket = &args.socket.socket;
    let before: AgentProcess = query_agent(socket, &AgentRequest::Status).await?;
    let () = query_agent(socket, &AgentRequest::Reload).await?;
    let deadline = Instant::now() + args.limit;
    loop {
        sleep(RELOAD_POLL).await;
        let status = query_agent::<AgentProcess>(socket, &AgentRequest::Status).await;
        match status {
            Ok(process) if process.generation > before.generation => {
                return context.output.show(&process, || {
                    format!("the agent was reloaded and runs version {}", process.version)
                });
            }
            Ok(AgentProcess { reload_error: Some(error), .. }) => {
                return Err(CliError::Refused(format!(
                    "{error}\n  the old agent process keeps running; see `journalctl -u mesh-agent` for details"
                )));
            }
            // The old process may close the connection while responding.
            Ok(_) | Err(_) if Instant::now() < deadline => {}
            Ok(_) => {
                let text = format!("no new agent process took over within {:?}", args.limit);
                return Err(CliError::Refused(text));
            }
            Err(error) => return Err(error),
        }
    }
}
