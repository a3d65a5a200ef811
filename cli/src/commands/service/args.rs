//! The arguments of `mesh service`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand, ValueEnum};
use mesh_core::name::{InstanceId, ServiceName};

use crate::agent_socket::SocketArgs;
use crate::util::time::parse_duration;

/// `name=value`.
fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} has no '=', expected NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

/// `mesh service adopt`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Writes a host file, and a drop-in by which systemd starts the unit after the agent and drains it before it stops. \
The unit itself goes on as it is.\n\
Examples:\n  \
mesh service adopt nginx.service --dry-run\n  \
mesh service adopt nginx.service --port 80\n  \
mesh service adopt nginx.service --undo")]
pub struct ServiceAdoptArgs {
    /// The systemd unit, such as nginx.service
    pub unit: String,
    /// The port, if the unit listens on several
    #[arg(long, env = "MESH_SERVICE_ADOPT_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// The service that it is a copy of [default: the unit's name]
    #[arg(long, env = "MESH_SERVICE_ADOPT_SERVICE")]
    pub service: Option<ServiceName>,
    /// Only show what would be written
    #[arg(long, env = "MESH_SERVICE_ADOPT_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
    /// Take back what was written
    #[arg(long, env = "MESH_SERVICE_ADOPT_UNDO", value_parser = FalseyValueParser::new(), conflicts_with_all = ["port", "service"])]
    pub undo: bool,
    /// Where host files are
    #[arg(
        long,
        env = "MESH_SERVICE_ADOPT_SERVICES_DIR",
        default_value = "/etc/mesh/services.d",
        value_name = "DIR"
    )]
    pub services_dir: PathBuf,
    /// Where the host's own units and drop-ins are
    #[arg(
        long,
        env = "MESH_SERVICE_ADOPT_UNITS_DIR",
        default_value = "/etc/systemd/system",
        value_name = "DIR"
    )]
    pub units_dir: PathBuf,
}

/// `mesh service pass`, `warn` and `fail`.
#[derive(Clone, Debug, Args)]
pub struct WordArgs {
    /// An instance, or a service with all its instances here
    pub name: InstanceId,
    /// More, for people
    #[arg(default_value = "")]
    pub note: String,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// `mesh service maintenance`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
It stays so when the agent, the host or the application starts again.\n\
Example:\n  \
mesh service maintenance web-1 on --reason \"a new disk\"")]
pub struct MaintenanceArgs {
    /// An instance, or a service with all its instances here
    pub name: InstanceId,
    /// Whether it is under maintenance
    #[arg(value_enum)]
    pub switch: Switch,
    /// Why, for people
    #[arg(long, env = "MESH_SERVICE_MAINTENANCE_REASON", default_value = "")]
    pub reason: String,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Out of service
    On,
    /// In service
    Off,
}

/// `mesh service drain`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example, before a restart by hand:\n  \
mesh service drain web-1 --wait && systemctl restart web && mesh service undrain web-1\n\
`mesh service adopt web.service` has systemd do that.")]
pub struct DrainArgs {
    /// An instance, or a service with all its instances here
    pub name: InstanceId,
    /// Why, for people
    #[arg(long, env = "MESH_SERVICE_DRAIN_REASON", default_value = "")]
    pub reason: String,
    /// Return once all callers know and what was under way has ended: it is safe to stop then
    #[arg(long, env = "MESH_SERVICE_DRAIN_WAIT", value_parser = FalseyValueParser::new())]
    pub wait: bool,
    /// Longest wait; exit code 1 if it was too short
    #[arg(long = "for", env = "MESH_SERVICE_DRAIN_FOR", default_value = "30s", value_parser = parse_duration)]
    pub limit: Duration,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// `mesh service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Declare an instance of a service on this host
    Add(ServiceAddArgs),
    /// List what this host declares
    #[command(visible_alias = "ls")]
    List(SocketArgs),
    /// Take back an instance declared by `mesh service add`
    #[command(visible_alias = "rm")]
    Remove {
        /// The instance
        name: InstanceId,
        /// Where the agent listens.
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Say that an instance with a `ttl` check works; again before its time is over
    Pass(WordArgs),
    /// Say that it works, though not well
    Warn(WordArgs),
    /// Say that it does not work
    Fail(WordArgs),
    /// Take an instance out of service for as long as you like, or back into it
    Maintenance(MaintenanceArgs),
    /// Have callers go elsewhere, before an instance stops
    Drain(DrainArgs),
    /// Take an instance back that was drained
    Undrain {
        /// An instance, or a service with all its instances here
        name: InstanceId,
        /// Where the agent listens.
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Take a systemd unit of this host into the mesh, or out of it
    Adopt(Box<ServiceAdoptArgs>),
    /// Show a service of the mesh: instances and policy
    Show {
        /// The service
        service: ServiceName,
    },
}

/// `mesh service add`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh service add web --port 8080 --check http:/health --upstream orders=127.0.0.1:9001\n  \
mesh service add -f web.toml")]
pub struct ServiceAddArgs {
    /// The service
    #[arg(required_unless_present = "file", requires = "port")]
    pub service: Option<ServiceName>,
    /// The port it listens on
    #[arg(long, env = "MESH_SERVICE_ADD_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// The instance's name, unique on this host [default: the service's]
    #[arg(long, env = "MESH_SERVICE_ADD_NAME")]
    pub name: Option<InstanceId>,
    /// The address it listens on [default: 127.0.0.1]
    #[arg(long, env = "MESH_SERVICE_ADD_ADDRESS")]
    pub address: Option<IpAddr>,
    /// The systemd unit it runs in
    #[arg(long, env = "MESH_SERVICE_ADD_UNIT")]
    pub unit: Option<String>,
    /// The user it runs as
    #[arg(long, env = "MESH_SERVICE_ADD_USER")]
    pub user: Option<String>,
    /// A fact to select by, such as version=2
    #[arg(long, env = "MESH_SERVICE_ADD_META", value_delimiter = ',', value_parser = pair, value_name = "NAME=VALUE")]
    pub meta: Vec<(String, String)>,
    /// A service it calls, and perhaps the loopback address on which it finds it
    #[arg(long, env = "MESH_SERVICE_ADD_UPSTREAM", value_delimiter = ',', value_parser = upstream, value_name = "SERVICE[=IP:PORT]")]
    pub upstream: Vec<(ServiceName, Option<SocketAddr>)>,
    /// How to tell that it works: http:/PATH, tcp, grpc, grpc:SERVICE, ttl:30s, unit or alias:INSTANCE
    #[arg(long, env = "MESH_SERVICE_ADD_CHECK", value_parser = check, value_name = "CHECK")]
    pub check: Vec<Check>,
    /// A host file instead of the flags, - for standard input
    #[arg(long, short, env = "MESH_SERVICE_ADD_FILE", conflicts_with_all = ["service", "port", "address", "unit", "user", "meta", "upstream", "check"])]
    pub file: Option<PathBuf>,
    /// Where the agent listens.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// One of `--check`: a key of `[[instance.NAME.check]]`, and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The key.
    pub key: &'static str,
    /// A text; `None` is `true`.
    pub value: Option<String>,
}

fn check(text: &str) -> Result<Check, String> {
    let told = |key, value: &str| Ok(Check { key, value: Some(value.to_owned()) });
    match text.split_once(':').map_or((text, None), |(key, value)| (key, Some(value))) {
        ("tcp", None) => Ok(Check { key: "tcp", value: None }),
        ("grpc", None) => Ok(Check { key: "grpc", value: None }),
        ("unit", None) => Ok(Check { key: "unit", value: None }),
        ("grpc", Some(service)) => told("grpc", service),
        ("http", Some(path)) if path.starts_with('/') => told("http", path),
        ("ttl", Some(time)) => parse_duration(time).and_then(|_| told("ttl", time)),
        ("alias", Some(instance)) => told("alias", instance),
        _ => Err(format!(
            "check is {text:?}, expected http:/PATH, tcp, grpc, grpc:SERVICE, ttl:30s, unit or \
             alias:INSTANCE"
        )),
    }
}

fn upstream(text: &str) -> Result<(ServiceName, Option<SocketAddr>), String> {
    let (service, listen) = match text.split_once('=') {
        None => (text, None),
        Some((service, listen)) => (service, Some(listen)),
    };
    let service = service.parse().map_err(|why| format!("{why}"))?;
    let listen = listen.map(str::parse).transpose();
    let listen = listen.map_err(|_| format!("{text:?} has no IP:PORT after '='"))?;
    Ok((service, listen))
}
