//! The helper's side of adoption. It reads root's consent itself, and does not trust the agent.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_core::adoption::OPT_IN_FILE;
use mesh_core::intercept::{self, ClosedPorts, Net, Ports, SynCounts, SynTable};

use super::programs::{ProgramError, run};
use super::redirects::save;

/// The default ports of SSH, of the servers' API and Raft, and of the agents.
const RESERVED_PORTS: [u16; 4] = [22, 7300, 7301, 7443];

const STANDBY_WAIT: Duration = Duration::from_secs(10);

/// What root allows an admin of the mesh to do with this host.
#[derive(Debug)]
pub(crate) struct HostConsent {
    /// The ports that are never adopted or closed.
    protected: Vec<Ports>,
    /// The clients that no closed port refuses.
    pub(crate) except_from: Vec<Net>,
}

impl HostConsent {
    /// Returns whether root has opted in, with a file in the directory `etc`.
    pub(crate) fn is_given(etc: &Path) -> bool {
        fs::symlink_metadata(etc.join(OPT_IN_FILE)).is_ok_and(|file| file.uid() == 0)
    }

    /// Returns `None` while root's exceptions cannot be read.
    pub(crate) fn read(etc: &Path) -> Option<Self> {
        let text = match fs::read_to_string(etc.join("intercept.toml")) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            text => text.ok()?,
        };
        let settings = intercept::parse("intercept.toml", &text).ok()?;
        let drop_ins = fs::read_dir("/etc/ssh/sshd_config.d").into_iter().flatten().flatten();
        let files = drop_ins.map(|file| file.path()).chain(["/etc/ssh/sshd_config".into()]);
        let ssh = files.flat_map(|file| ssh_ports(&fs::read_to_string(file).unwrap_or_default()));
        let mut protected = settings.reach.except_ports;
        protected.extend(ssh.chain(RESERVED_PORTS).filter_map(Ports::one));
        Some(Self { protected, except_from: settings.except_from })
    }

    pub(crate) fn protects(&self, port: u16) -> bool {
        self.protected.iter().any(|ports| ports.contains(port))
    }
}

fn ssh_ports(config: &str) -> Vec<u16> {
    let port = |line: &str| {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        match words.next()?.to_ascii_lowercase().as_str() {
            "port" => words.next()?.parse().ok(),
            "listenaddress" => words.next()?.rsplit_once(':')?.1.parse().ok(),
            _ => None,
        }
    };
    config.lines().filter_map(port).collect()
}

/// Returns the directory of root's files, which `MESH_FIREWALL_ETC` overrides.
fn etc() -> PathBuf {
    std::env::var_os("MESH_FIREWALL_ETC").map_or_else(|| "/etc/mesh".into(), PathBuf::from)
}

/// Returns what the kernel has recorded, or `None` without root's consent. The first result after a
/// boot has the calls of that boot.
pub(super) fn observe(agent: u32) -> Result<Option<SynCounts>, ProgramError> {
    if !HostConsent::is_given(&etc()) {
        return remove_table(SynTable::Boot).and(remove_table(SynTable::Current)).map(|()| None);
    }
    if let Ok(counts) = list_table(SynTable::Current) {
        return Ok(Some(counts));
    }
    // Both tables exist for a moment, so that no call is missed.
    let empty = create_table(SynTable::Current, agent)?;
    let Ok(of_boot) = list_table(SynTable::Boot) else { return Ok(Some(empty)) };
    remove_table(SynTable::Boot).map(|()| Some(of_boot))
}

fn list_table(table: SynTable) -> Result<SynCounts, ProgramError> {
    let listing = run("nft", &format!("--json list table {}", table.name()), "")?;
    table.parse(&listing).ok_or(ProgramError::Listing)
}

pub(super) fn create_table(table: SynTable, agent: u32) -> Result<SynCounts, ProgramError> {
    // Older kernels and releases of nftables cannot put a cgroup into a set.
    let create = |has_cgroups| {
        run("nft", "-f -", &table.script(agent, has_cgroups))?;
        list_table(table)
    };
    create(true).or_else(|_| create(false))
}

pub(super) fn remove_table(table: SynTable) -> Result<(), ProgramError> {
    run("nft", "-f -", &table.removal()).map(drop)
}

/// Puts the closed `ports` in place, unless they are.
pub(super) fn close_ports(ports: &ClosedPorts) -> Result<(), ProgramError> {
    let consent = HostConsent::read(&etc()).filter(|_| HostConsent::is_given(&etc()));
    let is_protected = |port: &u16| consent.as_ref().is_none_or(|root| root.protects(*port));
    if let Some(port) = ports.ports().find(is_protected) {
        return Err(ProgramError::NoConsent(port));
    }
    let (script, comment) = ports.script(&consent.map(|root| root.except_from).unwrap_or_default());
    let listing = run("nft", &format!("list table {}", ClosedPorts::TABLE), "");
    let is_saved = fs::read_to_string(ClosedPorts::FILE).is_ok_and(|saved| saved == script);
    // First, because `mesh-net-watch` restores a deleted table from the file.
    let wanted = ports.ports().next().map(|_| &script);
    let saved = if is_saved { Ok(()) } else { save(ClosedPorts::FILE, wanted) };
    if !listing.is_ok_and(|listing| listing.contains(&comment)) {
        run("nft", "-f -", &script)?;
        await_standby(&comment);
    }
    saved
}

/// Waits a while until `mesh-net-watch` has no outdated copy, which would keep a port closed.
fn await_standby(comment: &str) {
    let deadline = Instant::now() + STANDBY_WAIT;
    let is_outdated = |copy: String| copy.contains("_closed {") && !copy.contains(comment);
    while run("nft", "--terse list table inet mesh_keep", "").is_ok_and(is_outdated)
        && Instant::now() < deadline
    {
        std::thread::sleep(STANDBY_WAIT / 100);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn ports_of_sshd_are_found() {
        let config =
            "#Port 1\nPort 2222\n\tport=2200\nListenAddress [::]:2022\nListenAddress 10.0.0.1";
        assert_eq!(super::ssh_ports(config), [2222, 2200, 2022]);
    }
}
