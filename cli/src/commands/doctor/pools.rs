//! Checks that this host can start the instances of its pools.

use std::path::Path;
use std::time::Duration;

use mesh_agent::starter;
use mesh_core::hostfile::{Pool, parse_pools};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::files::read_bounded;
use tokio::process::Command;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// Something that keeps a pool's instances from starting, or from stopping cleanly.
#[derive(Clone, Debug)]
pub(super) struct PoolFault {
    /// Whether every start fails.
    pub(super) is_fatal: bool,
    pub(super) message: String,
    pub(super) fix: String,
}

/// Returns the faults of the pools in `services_dir`. Other checks report invalid files.
pub(super) async fn faults(services_dir: &Path) -> Vec<PoolFault> {
    let entries = std::fs::read_dir(services_dir).into_iter().flatten().flatten();
    let pools: Vec<_> = entries
        .filter(|entry| {
            entry
                .file_name()
                .to_str()
                .is_some_and(|name| name.ends_with(".toml") && !name.starts_with('.'))
        })
        .filter_map(|entry| read_bounded(&entry.path(), POLICY_FILE_BYTES_MAX as u64).ok())
        .flat_map(|bytes| parse_pools("", &bytes).unwrap_or_default())
        .collect();
    let (mut faults, socket) = (Vec::new(), starter::socket_path());
    if !pools.is_empty() && !socket.exists() {
        let message = format!("the unit starter does not listen at {}", socket.display());
        let fix = "systemctl enable --now mesh-units.socket".to_owned();
        faults.push(PoolFault { is_fatal: true, message, fix });
    }
    for pool in pools {
        faults.extend(unit_fault(&pool).await);
        faults.extend(ephemeral_ports(&pool));
    }
    faults
}

/// Returns the values of the comma-separated `properties` of the pool's first unit.
async fn show(pool: &Pool, properties: &str) -> Option<String> {
    let mut command = Command::new("systemctl");
    command
        .args(["show", &format!("--property={properties}"), "--value", "--"])
        .arg(pool.unit_name(*pool.ports.start())?);
    let output = tokio::time::timeout(SYSTEMCTL_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.ok().and_then(Result::ok).filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

async fn unit_fault(pool: &Pool) -> Option<PoolFault> {
    let unit = pool.template_name();
    let (cause, fix) = match show(pool, "LoadState").await.as_deref() {
        Some("loaded") => return missing_order(pool).await,
        Some("not-found") => (
            "does not exist".to_owned(),
            format!("create /etc/systemd/system/{unit} and run `systemctl daemon-reload`"),
        ),
        Some(state) => (format!("cannot be loaded ({state})"), format!("systemctl cat '{unit}'")),
        None => (
            "cannot be looked up".to_owned(),
            "pools need systemd: check that `systemctl status` works".to_owned(),
        ),
    };
    Some(PoolFault {
        is_fatal: true,
        message: format!("pool.{}: unit {unit} {cause}", pool.name),
        fix,
    })
}

/// A unit that is ordered after the mesh is left alone, because the fix would create a cycle.
async fn missing_order(pool: &Pool) -> Option<PoolFault> {
    let (others, unit) = (show(pool, "Before,After").await?, pool.template_name());
    let is_ordered = others.split_whitespace().any(|other| other.starts_with("mesh-"));
    (!is_ordered).then(|| PoolFault {
        is_fatal: false,
        message: format!(
            "pool.{}: at shutdown, {unit} stops before the agent has drained it",
            pool.name
        ),
        fix: format!(
            "add Before=mesh-agent.service to [Unit] in {unit}, and run `systemctl daemon-reload`"
        ),
    })
}

fn ephemeral_ports(pool: &Pool) -> Option<PoolFault> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut bounds = text.split_whitespace().filter_map(|word| word.parse::<u16>().ok());
    let (first, last) = (bounds.next()?, bounds.next()?);
    (*pool.ports.start() <= last && first <= *pool.ports.end()).then(|| PoolFault {
        is_fatal: false,
        message: format!("pool.{}: its ports are in the ephemeral range {first}-{last}, so an outgoing connection can take one", pool.name),
        fix: format!("use ports below {first}"),
    })
}
