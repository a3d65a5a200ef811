//! Observes the calls of a boot for adoption, until the agent takes over.
//!
//! The kernel counts them in a table of their own, which the firewall helper hands to the agent. A
//! unit may have ended by then, so this process writes down the name of each new cgroup.

use std::fs::File;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_core::intercept::SynTable;
use mesh_proxy::attest::find_cgroup_root;

use super::adoption::{create_table, remove_table};
use super::programs::run;
use crate::cgroup_names::{BOOT_LOG, CgroupNames};

const AGENT_USER: &str = "mesh-agent";
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs `mesh-agent firewall observe-boot`.
pub(super) fn observe() -> io::Result<()> {
    let exists =
        |table: SynTable| run("nft", &format!("--terse list table {}", table.name()), "").is_ok();
    if exists(SynTable::Current) {
        mesh_net::notify::ready();
        return Ok(());
    }
    let agent = crate::accounts::user_ids().remove(AGENT_USER);
    let agent = agent.ok_or_else(|| io::Error::other("the user mesh-agent does not exist"))?;
    let (root, log) = (find_cgroup_root(None).map_err(io::Error::other)?, File::create(BOOT_LOG)?);
    let _following = root.map(|root| CgroupNames::follow(&root, Some(log))).transpose()?;
    create_table(SynTable::Boot, agent).map_err(io::Error::other)?;
    mesh_net::notify::ready();
    let ends_at = Instant::now() + SynTable::Boot.timeout();
    while Instant::now() < ends_at && exists(SynTable::Boot) {
        sleep(POLL_INTERVAL);
    }
    remove_table(SynTable::Boot).map_err(io::Error::other)
}
