//! The command tree and its parser.
//!
//! Every flag has an environment variable, `MESH_<COMMAND>_<FLAG>`, and every command has an
//! example. Tests walk the tree to check both.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::util::parse::parse_version;

pub use crate::compat::args::*;

/// Operates a service mesh of virtual and physical machines
#[derive(Debug, Parser)]
#[command(name = "mesh", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = "\
Exit codes: 0 done or yes, 1 no or refused, 2 wrong usage, 3 no server or agent reachable.\n\
Every flag has an environment variable; --help of a command names them.")]
pub struct Cli {
    /// What holds for every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Make a new mesh: its first server, its CA and its first admin token
    Init(Box<InitArgs>),
    /// Set this host up as a node: write the agent's settings and token
    Join(JoinArgs),
    /// Get a short-lived certificate for a token, to show instead of it
    Login(LoginArgs),
    /// Forget the certificate that lies here
    Logout,
    /// List the certificates of operators that count
    Logins,
    /// Control servers: list, join, remove, transfer
    #[command(subcommand, visible_alias = "servers")]
    Server(ServerCommand),
    /// Tokens: create, list, delete
    #[command(subcommand)]
    Token(TokenCommand),
    /// Services of this host: add, list, remove
    #[command(subcommand)]
    Service(ServiceCommand),
    /// The proxy of a host, right now: status, routes, endpoints
    #[command(subcommand)]
    Proxy(ProxyCommand),
    /// The agent of this host: reload
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Applications with fixed addresses: plan, apply, confirm, verify, explain, callers, undo
    Intercept(InterceptArgs),
    /// What mesh-net.service does: the packet filter's rules, and the mesh's names
    Net(NetArgs),
    /// Nodes: list, show, policy, remove
    #[command(subcommand)]
    Node(NodeCommand),
    /// List the tokens
    Tokens,
    /// List the nodes
    Nodes,
    /// List the services of the mesh
    Services,
    /// List servers and nodes, and whether they live
    Members,
    /// Put policy files in force
    Apply(ApplyArgs),
    /// Keep the version that was applied by --confirm, or take it back
    Confirm(ConfirmArgs),
    /// List the versions of policy: who, when, what and why
    Log(LogArgs),
    /// Print the files of a version of policy
    Show {
        /// The version, such as 12 or v12
        #[arg(value_parser = parse_version, value_name = "VERSION")]
        number: u64,
    },
    /// Say how two versions of policy differ
    Diff(DiffArgs),
    /// Put the files of an earlier version in force, as a new one
    Rollback(RollbackArgs),
    /// Check policy and host files without a server
    Lint {
        /// Files or directories, - for standard input
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// List the objects of policy, or print one
    Get(GetArgs),
    /// Take objects or files of policy out of force
    Delete(DeleteArgs),
    /// Say what happens to calls that no rule allows, or change it
    Access(AccessArgs),
    /// Say whether a call would pass, and why
    Why(WhyArgs),
    /// Say who calls whom lately: how much, how well, and whether by mTLS
    Edges(EdgesArgs),
    /// Say how a service fared: rates, failures and times, with their course
    Stat(StatArgs),
    /// Say which calls were refused lately, and by which rule
    Denied(DeniedArgs),
    /// Watch what is called: services, who calls them, and what for
    Top(TopArgs),
    /// Say whether the mesh is well: agents, certificates, servers, exposed ports
    Status(StatusArgs),
    /// Wait until the agents have a revision
    Wait(WaitArgs),
    /// Show calls of a service as they end
    Tap(TapArgs),
    /// Say which calls were slow lately, and where their time went
    Slow(SlowArgs),
    /// Say what happened in the mesh
    Events(EventsArgs),
    /// Collect what helps to find a fault into one archive
    Debug(DebugArgs),
    /// Look at this host and the mesh from end to end, and say what to do
    Doctor(DoctorArgs),
    /// Watch who talks with whom on this host, and propose files for the mesh
    Adopt(AdoptArgs),
    /// Refuse an identity, a key or a certificate from now on
    Revoke(RevokeArgs),
    /// The audit log, who changed what: list, verify
    #[command(subcommand)]
    Audit(AuditCommand),
    /// The CA: status, rotate, csr, import
    #[command(subcommand)]
    Ca(CaCommand),
    /// Backups of the whole state: save, restore, inspect
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Run a whole mesh in this process, on loopback
    Dev(DevArgs),
    /// Print completions for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write manual pages
    Man {
        /// The directory to write to
        dir: PathBuf,
    },
    /// Print the version
    Version,
}

/// Reads a command line.
///
/// # Errors
/// The exit code: 2 for wrong usage, which is said on standard error; 0 after help or version.
pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Cli, u8> {
    let read = || {
        let matches = Cli::command().try_get_matches_from(words)?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        prefer_flag(&matches, &mut cli.global);
        Ok(cli)
    };
    read().map_err(|shown: clap::Error| {
        // If help cannot be printed there is nobody to tell.
        let _ = shown.print();
        u8::try_from(shown.exit_code()).unwrap_or(2)
    })
}

/// A token named by a flag counts more than one that lies in the environment in the other form.
fn prefer_flag(matches: &ArgMatches, global: &mut GlobalArgs) {
    let by_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    match (by_flag("token"), by_flag("token_file")) {
        (true, false) => global.token_file = None,
        (false, true) => global.token = None,
        (true, true) | (false, false) => {}
    }
}

#[cfg(test)]
mod tests;
