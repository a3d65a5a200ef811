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

async fn systemctl(args: &[&str]) -> Option<String> {
    let mut command = Command::new("systemctl");
    command.args(args);
    let output = tokio::time::timeout(SYSTEMCTL_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.ok().and_then(Result::ok).filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

async fn unit_fault(pool: &Pool) -> Option<PoolFault> {
    let unit = pool.template_name();
    let first = pool.unit_name(*pool.ports.start())?;
    let state = systemctl(&["show", "--property=LoadState", "--value", "--", &first]).await;
    let (cause, fix) = match state.as_deref() {
        Some("loaded") => return undrained_slot(pool).await,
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

/// Finds a running slot without its `mesh-slot@.service`, such as one that an earlier release started.
async fn undrained_slot(pool: &Pool) -> Option<PoolFault> {
    let pattern = format!("*{}", pool.template_name().replace('@', "@*"));
    let listed =
        systemctl(&["list-units", "--plain", "--no-legend", "--state=active", "--", &pattern])
            .await?;
    let active = Vec::from_iter(listed.lines().filter_map(|line| line.split_whitespace().next()));
    let unit = pool.ports.clone().filter_map(|port| pool.unit_name(port)).find(|unit| {
        active.contains(&unit.as_str()) && !active.contains(&format!("mesh-slot@{unit}").as_str())
    })?;
    Some(PoolFault {
        is_fatal: false,
        message: format!("pool.{}: at shutdown, {unit} would stop without a drain", pool.name),
        fix: format!(
            "check that mesh-slot@.service is installed, and run `mesh scale restart {}`",
            pool.template.file.service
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
