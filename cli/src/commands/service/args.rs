//! The arguments of `mesh service`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{ArgPredicate, FalseyValueParser};
use clap::{ArgGroup, Args, Command, Subcommand, ValueEnum};
use mesh_core::name::{InstanceId, ServiceName};

use crate::agent_socket::SocketArgs;
use crate::util::time::parse_duration;

/// Parses `NAME=VALUE`.
fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} has no '=', expected NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The arguments of `mesh service adopt`.
#[derive(Clone, Debug, Args)]
pub struct ServiceAdoptArgs {
    /// systemd unit, such as nginx.service
    pub unit: String,
    /// Port to register, if the unit listens on several
    #[arg(long, env = "MESH_SERVICE_ADOPT_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Service name [default: the unit's name]
    #[arg(long, env = "MESH_SERVICE_ADOPT_SERVICE")]
    pub service: Option<ServiceName>,
    /// Show the files without writing them
    #[arg(long, env = "MESH_SERVICE_ADOPT_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
    /// Remove the files that an earlier run wrote
    #[arg(long, env = "MESH_SERVICE_ADOPT_UNDO", value_parser = FalseyValueParser::new(), conflicts_with_all = ["port", "service"])]
    pub undo: bool,
    /// Directory of service files
    #[arg(
        long,
        env = "MESH_SERVICE_ADOPT_SERVICES_DIR",
        default_value = "/etc/mesh/services.d",
        value_name = "DIR"
    )]
    pub services_dir: PathBuf,
    /// Directory of local systemd units and drop-ins
    #[arg(
        long,
        env = "MESH_SERVICE_ADOPT_UNITS_DIR",
        default_value = "/etc/systemd/system",
        value_name = "DIR"
    )]
    pub units_dir: PathBuf,
}

/// The arguments of `mesh service pass`, `warn` and `fail`.
#[derive(Clone, Debug, Args)]
pub struct WordArgs {
    /// Instance name, or a service name for all of its instances on this host
    pub name: InstanceId,
    /// Message to record as the check's output
    #[arg(default_value = "")]
    pub note: String,
    /// The local agent's socket.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// The arguments of `mesh service maintenance`.
#[derive(Clone, Debug, Args)]
pub struct MaintenanceArgs {
    /// Instance name, or a service name for all of its instances on this host
    pub name: InstanceId,
    /// New state of maintenance mode
    #[arg(value_enum)]
    pub switch: Switch,
    /// Reason, shown to other operators
    #[arg(long, env = "MESH_SERVICE_MAINTENANCE_REASON", default_value = "")]
    pub reason: String,
    /// The local agent's socket.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// The state of maintenance mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Take the instance out of service
    On,
    /// Return the instance to service
    Off,
}

/// The arguments of `mesh service drain`.
#[derive(Clone, Debug, Args)]
pub struct DrainArgs {
    /// Instance name, or a service name for all of its instances on this host
    pub name: InstanceId,
    /// Reason, shown to other operators
    #[arg(long, env = "MESH_SERVICE_DRAIN_REASON", default_value = "")]
    pub reason: String,
    /// Wait until all callers are updated and in-flight requests have finished
    #[arg(long, env = "MESH_SERVICE_DRAIN_WAIT", value_parser = FalseyValueParser::new())]
    pub wait: bool,
    /// Maximum time to wait; exits with 1 on timeout
    #[arg(long = "for", env = "MESH_SERVICE_DRAIN_FOR", default_value = "30s", value_parser = parse_duration)]
    pub limit: Duration,
    /// The local agent's socket.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// The subcommands of `mesh service`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Commands for instances act on this host. Use `mesh services` to list all services in \
the mesh.

Examples:
  mesh service add web --port 8080
  mesh service list")]
pub enum ServiceCommand {
    /// Register a service instance on this host
    #[command(after_help = "\
Examples:
  mesh service add web --port 8080 --health-check http:/health \\
      --upstream orders=127.0.0.1:9001
  mesh service add -f web.toml")]
    Add(ServiceAddArgs),
    /// List the instances on this host
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh service list")]
    List(SocketArgs),
    /// The same as `RemoveInstance` without `yes`.
    #[command(skip)]
    Remove {
        /// Instance name
        name: InstanceId,
        /// The local agent's socket.
        socket: SocketArgs,
    },
    /// Mark an instance's TTL check as passing; repeat before the TTL expires
    #[command(after_help = "\
Examples:
  mesh service pass web-1")]
    Pass(WordArgs),
    /// Mark an instance's TTL check as passing, with a warning
    #[command(after_help = "\
Examples:
  mesh service warn web-1 'disk almost full'")]
    Warn(WordArgs),
    /// Mark an instance's TTL check as failing
    #[command(after_help = "\
Examples:
  mesh service fail web-1 'database unreachable'")]
    Fail(WordArgs),
    /// The same as `SetMaintenance` without `yes`.
    #[command(skip)]
    Maintenance(MaintenanceArgs),
    /// The same as `DrainInstance` without `yes`.
    #[command(skip)]
    Drain(DrainArgs),
    /// Return a drained instance to service
    #[command(after_help = "\
Examples:
  mesh service undrain web-1")]
    Undrain {
        /// Instance name, or a service name for all of its instances on this host
        name: InstanceId,
        /// The local agent's socket.
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Add a systemd unit or a whole fleet to the mesh, or remove it with --undo
    #[command(after_help = "\
Writes a service file and a systemd drop-in, which starts the unit after the agent and drains it \
before it stops. The unit keeps running.

Examples:
  mesh service adopt nginx.service --dry-run
  mesh service adopt nginx.service --port 80
  mesh service adopt nginx.service --undo
  mesh service adopt --from fleet
  mesh service adopt --from fleet --undo")]
    Adopt(Box<ServiceAdoptArgs>),
    /// Show a service's policy and its instances on all nodes
    #[command(after_help = "\
Examples:
  mesh service show orders")]
    Show {
        /// Service name
        service: ServiceName,
    },
    /// Stop sending new traffic to an instance before it shuts down
    #[command(
        name = "drain",
        after_help = "\
`mesh service adopt` makes systemd drain a unit automatically. For a manual restart, use the \
example.

Examples:
  mesh service drain web-1 --wait
  systemctl restart web
  mesh service undrain web-1"
    )]
    DrainInstance {
        /// The instance and how to drain it.
        #[command(flatten)]
        args: DrainArgs,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_SERVICE_DRAIN_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Deregister an instance that was added with `mesh service add`
    #[command(name = "remove", visible_alias = "rm")]
    #[command(after_help = "\
Examples:
  mesh service remove web-1")]
    RemoveInstance {
        /// Instance name
        name: InstanceId,
        /// The local agent's socket.
        #[command(flatten)]
        socket: SocketArgs,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_SERVICE_REMOVE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Turn maintenance mode on or off for an instance
    #[command(name = "maintenance")]
    #[command(after_help = "\
An instance in maintenance mode receives no new traffic. The mode persists across restarts of the \
application, the agent and the host.

Examples:
  mesh service maintenance web-1 on --reason 'disk replacement'
  mesh service maintenance web-1 off")]
    SetMaintenance {
        /// The instance and its new state.
        #[command(flatten)]
        args: MaintenanceArgs,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_SERVICE_MAINTENANCE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
}

/// The arguments of `mesh service add`.
#[derive(Clone, Debug, Args)]
pub struct ServiceAddArgs {
    /// Service name
    #[arg(required_unless_present = "file")]
    pub service: Option<ServiceName>,
    /// Port that the application listens on; omit it for a job that only calls other services
    #[arg(long, env = "MESH_SERVICE_ADD_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Instance name, unique on this host [default: the service name]
    #[arg(long, env = "MESH_SERVICE_ADD_NAME")]
    pub name: Option<InstanceId>,
    /// Address that the application listens on [default: 127.0.0.1]
    #[arg(long, env = "MESH_SERVICE_ADD_ADDRESS")]
    pub address: Option<IpAddr>,
    /// systemd unit that runs the application
    #[arg(long, env = "MESH_SERVICE_ADD_UNIT")]
    pub unit: Option<String>,
    /// User that runs the application
    #[arg(long, env = "MESH_SERVICE_ADD_USER")]
    pub user: Option<String>,
    /// Metadata for selecting subsets, such as version=2
    #[arg(long, env = "MESH_SERVICE_ADD_META", value_delimiter = ',', value_parser = pair, value_name = "NAME=VALUE")]
    pub meta: Vec<(String, String)>,
    /// Service that the instance calls, optionally with a loopback address to listen on for it
    #[arg(long, env = "MESH_SERVICE_ADD_UPSTREAM", value_delimiter = ',', value_parser = upstream, value_name = "SERVICE[=IP:PORT]")]
    pub upstream: Vec<(ServiceName, Option<SocketAddr>)>,
    /// Health check: http:/PATH, tcp, grpc, grpc:SERVICE, ttl:30s, unit or alias:INSTANCE
    #[arg(long, env = "MESH_SERVICE_ADD_CHECK", value_parser = check, value_name = "CHECK")]
    pub check: Vec<Check>,
    /// Read a service file instead of flags, or - for standard input
    #[arg(long, short, env = "MESH_SERVICE_ADD_FILE", conflicts_with_all = ["service", "port", "address", "unit", "user", "meta", "upstream", "check"])]
    pub file: Option<PathBuf>,
    /// The local agent's socket.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// One `--health-check` value: a key of `[[instance.NAME.check]]` and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The TOML key.
    pub key: &'static str,
    /// The string value. `None` stands for `true`.
    pub value: Option<String>,
}

fn check(text: &str) -> Result<Check, String> {
    let with_value = |key, value: &str| Ok(Check { key, value: Some(value.to_owned()) });
    match text.split_once(':').map_or((text, None), |(key, value)| (key, Some(value))) {
        ("tcp", None) => Ok(Check { key: "tcp", value: None }),
        ("grpc", None) => Ok(Check { key: "grpc", value: None }),
        ("unit", None) => Ok(Check { key: "unit", value: None }),
        ("grpc", Some(service)) => with_value("grpc", service),
        ("http", Some(path)) if path.starts_with('/') => with_value("http", path),
        ("ttl", Some(time)) => parse_duration(time).and_then(|_| with_value("ttl", time)),
        ("alias", Some(instance)) => with_value("alias", instance),
        _ => Err(format!(
            "invalid check {text:?}: expected http:/PATH, tcp, grpc, grpc:SERVICE, ttl:30s, unit or \
             alias:INSTANCE"
        )),
    }
}

fn upstream(text: &str) -> Result<(ServiceName, Option<SocketAddr>), String> {
    let (service, listen) = match text.split_once('=') {
        None => (text, None),
        Some((service, listen)) => (service, Some(listen)),
    };
    let service = service.parse().map_err(|error| format!("{error}"))?;
    let listen = listen.map(str::parse).transpose();
    let listen = listen.map_err(|_| format!("{text:?} has no IP:PORT after '='"))?;
    Ok((service, listen))
}

/// Further arguments of `mesh service drain`.
#[derive(Args)]
pub(crate) struct LastInstanceArgs {
    /// Do nothing if no other instance could take the requests
    #[arg(long, env = "MESH_SERVICE_DRAIN_UNLESS_LAST", value_parser = FalseyValueParser::new())]
    pub(crate) unless_last: bool,
}

/// The further flags of `mesh service adopt`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct AddedAdoptArgs {
    /// Adopt the whole fleet, as proposed in this directory by `mesh service discover --all`
    #[arg(long, env = "MESH_SERVICE_ADOPT_FROM", value_name = "DIR")]
    #[arg(conflicts_with_all = ["unit", "port", "service", "meta", "services_dir", "units_dir"])]
    pub(crate) from: Option<PathBuf>,
    /// How long a fleet stays in audit mode [default: 1d]
    #[arg(long, env = "MESH_SERVICE_ADOPT_AUDIT_FOR", conflicts_with = "unit")]
    #[arg(value_parser = parse_duration, value_name = "TIME")]
    pub(crate) audit_for: Option<Duration>,
    /// How long to check a fleet's calls after each step, from 2s to 2m [default: 30s]
    #[arg(long, env = "MESH_SERVICE_ADOPT_CHECK_FOR", conflicts_with = "unit")]
    #[arg(value_parser = parse_duration, value_name = "TIME")]
    pub(crate) check_for: Option<Duration>,
    /// How long to wait for hosts, and for open connections to end [default: 30s]
    #[arg(long, env = "MESH_SERVICE_ADOPT_MAX_WAIT", requires = "moves_calls")]
    #[arg(value_parser = parse_duration, value_name = "TIME")]
    max_wait: Option<Duration>,
    /// Go on even if calls then fail, or are reset
    #[arg(long, env = "MESH_SERVICE_ADOPT_FORCE", requires = "moves_calls")]
    #[arg(value_parser = FalseyValueParser::new())]
    pub(crate) force: bool,
    /// Metadata for selecting subsets, such as version=2
    #[arg(long, env = "MESH_SERVICE_ADOPT_META", value_delimiter = ',', value_parser = pair, value_name = "NAME=VALUE", conflicts_with = "undo")]
    pub(crate) meta: Vec<(String, String)>,
}

impl AddedAdoptArgs {
    /// Adds the flags to `command`, whose unit `--from` replaces.
    pub(crate) fn add(command: Command) -> Command {
        let group = ArgGroup::new("moves_calls").args(["undo", "from"]).multiple(true);
        Self::augment_args(command).group(group).mut_arg("unit", |unit| {
            let unit = unit.required(false).required_unless_present("from");
            unit.default_value_if("from", ArgPredicate::IsPresent, "")
        })
    }

    pub(crate) fn max_wait(&self) -> Duration {
        self.max_wait.unwrap_or(Duration::from_secs(30))
    }
}
