//! What the doctor goes by: plain data, gathered by `look`, judged by `judge`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use mesh_agent::status::Status;

use crate::commands::status::problems::Problem;

/// What was found, or why nobody could look.
pub(super) type Look<T> = Result<T, String>;

/// The host itself.
#[derive(Clone, Debug)]
pub(super) struct Host {
    /// Whether a time service keeps its clock.
    pub(super) clock_kept: Look<bool>,
    /// Whether the kernel tells which unit a caller is in; an error: it does not even tell the user.
    pub(super) tells_units: Look<bool>,
    /// Connections that the kernel holds for a listener at most.
    pub(super) backlog: Look<u64>,
}

/// The host's agent.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    /// Its socket, for messages.
    pub(super) socket: String,
    /// What it says of itself.
    pub(super) answer: Answer,
    /// Instances whose unit has no processes, each with that.
    pub(super) idle_units: Vec<(String, String)>,
    /// How many files it may have open.
    pub(super) open_files: Look<u64>,
    /// How many connections its settings ask for.
    pub(super) connections: usize,
    /// Its listeners.
    pub(super) ports: Vec<Port>,
    /// The servers that it knows, each with why it is not reached.
    pub(super) servers: Vec<(String, Look<()>)>,
    /// Agents on hosts whose services this one calls, each with why it is not reached.
    pub(super) others: Vec<(String, Look<()>)>,
    /// What is wrong with the host files, if it does not run to say so.
    pub(super) host_files: Vec<String>,
    /// Where it keeps its keys.
    pub(super) disk: Disk,
}

/// Whether the agent answered.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// So it is.
    Status(Box<Status>),
    /// Nobody does.
    Silent,
    /// It does not tell us.
    Hidden(String),
}

/// A listener.
#[derive(Clone, Debug)]
pub(super) struct Port {
    /// Its key in the settings.
    pub(super) key: &'static str,
    /// Where it is, as reached from this host.
    pub(super) address: SocketAddr,
    /// Whether somebody accepts there.
    pub(super) answers: bool,
}

/// The disk below a data directory.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    /// The directory.
    pub(super) dir: PathBuf,
    /// Bytes left.
    pub(super) free: Look<u64>,
    /// How long a small write takes until it is on the disk: the median.
    pub(super) sync: Look<Duration>,
}

/// The host's control server.
#[derive(Clone, Debug)]
pub(super) struct Server {
    /// Its listeners.
    pub(super) ports: Vec<Port>,
    /// Where its log is.
    pub(super) disk: Disk,
}

/// How names of the mesh are resolved here.
#[derive(Clone, Debug)]
pub(super) struct Names {
    /// The agent's DNS; none if it is off.
    pub(super) listener: Option<SocketAddr>,
    /// Its zone, such as `mesh`.
    pub(super) zone: String,
    /// Whether it answers.
    pub(super) answers: Look<()>,
    /// A name that it knows, and where that leads.
    pub(super) known: Option<(String, IpAddr)>,
    /// Where the host's own resolver says that it leads.
    pub(super) resolved: Look<Vec<IpAddr>>,
    /// The nameservers of /etc/resolv.conf.
    pub(super) nameservers: Vec<String>,
}

/// The rules that redirect connections.
#[derive(Clone, Debug)]
pub(super) struct Interception {
    /// The ports to which they lead, and whether somebody accepts there.
    pub(super) ports: Vec<(u16, bool)>,
    /// Some were confirmed, and none are in force.
    pub(super) lost: bool,
}

/// The mesh, as its servers tell.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    /// Why the servers can change nothing, if they cannot.
    pub(super) quorum: Vec<Problem>,
    /// What else is wrong, by `mesh status`.
    pub(super) problems: Vec<Problem>,
    /// How many servers there are.
    pub(super) servers: usize,
    /// Each software version in use, and who runs it.
    pub(super) versions: Vec<(String, Vec<String>)>,
    /// How far this host's clock is ahead of the servers', in milliseconds, to some seconds; none if
    /// no agent is connected, by whose signs of life it is told.
    pub(super) ahead_ms: Option<i64>,
}
