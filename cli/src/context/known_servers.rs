//! The servers that the CLI has learned from the cluster, so that it can fail over to them.
//!
//! The state is derived. It is kept next to the settings file, which stays as the user wrote it,
//! and is ignored if it is damaged or the configured addresses have changed.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mesh_net::client::ADDRESSES_MAX;
use mesh_net::files::{read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The configured and the learned server addresses.
#[derive(Debug)]
pub(super) struct KnownServers {
    path: PathBuf,
    list: ServerList,
}

/// The contents of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ServerList {
    configured: Vec<String>,
    /// The servers that are not in `configured`.
    learned: Vec<String>,
}

impl KnownServers {
    /// Reads what was learned from the servers `configured` in the settings file at `settings`.
    pub(super) fn read(settings: &Path, configured: Vec<String>) -> Self {
        let path = settings.with_extension("servers.json");
        let bytes = read_bounded(&path, FILE_BYTES_MAX).unwrap_or_default();
        let saved = serde_json::from_slice::<ServerList>(&bytes).ok();
        let saved = saved.filter(|saved| saved.configured == configured);
        let servers = saved.map(|saved| saved.learned).unwrap_or_default();
        Self { path, list: ServerList::new(configured, servers) }
    }

    /// Returns the configured addresses, then the learned ones.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.list.configured.iter().chain(&self.list.learned).cloned().collect()
    }

    /// Replaces the learned servers, if they have changed and this user may write the file.
    pub(super) fn save(&self, servers: Vec<String>) {
        let list = ServerList::new(self.list.configured.clone(), servers);
        if list != self.list
            && let Ok(bytes) = serde_json::to_vec(&list)
            && write_atomic(&self.path, &bytes).is_ok()
        {
            // It holds no secret, and users who cannot write it still benefit from it.
            let _ = std::fs::set_permissions(&self.path, Permissions::from_mode(0o644));
        }
    }
}

impl ServerList {
    fn new(configured: Vec<String>, mut learned: Vec<String>) -> Self {
        // One invalid address would make every later command fail.
        learned.retain(|server| !configured.contains(server) && is_address(server));
        learned.truncate(ADDRESSES_MAX.saturating_sub(configured.len()));
        Self { configured, learned }
    }
}

fn is_address(text: &str) -> bool {
    let authority = text.parse::<http::uri::Authority>();
    !text.contains('@')
        && authority.is_ok_and(|at| !at.host().is_empty() && at.port_u16().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn learned_servers_follow_the_configured_ones_until_those_change() {
        let dir = tempfile::tempdir().unwrap();
        let settings = dir.path().join("cli.toml");
        let read = |configured: &str| KnownServers::read(&settings, list(&[configured]));
        read("a:1").save(list(&["a:1"]));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was learned");
        read("a:1").save(list(&["b:1", "a:1", "no port", "[::1]:1"]));
        assert_eq!(read("a:1").addresses(), ["a:1", "b:1", "[::1]:1"]);
        assert_eq!(read("other:1").addresses(), ["other:1"]);
        read("a:1").save(list(&["b:1"]));
        assert_eq!(read("a:1").addresses(), ["a:1", "b:1"], "a removed server is forgotten");
        read("a:1").save((0..1000).map(|n| format!("s{n}:1")).collect());
        assert_eq!(read("a:1").addresses().len(), ADDRESSES_MAX);
        std::fs::write(dir.path().join("cli.servers.json"), "{").unwrap();
        assert_eq!(read("a:1").addresses(), ["a:1"]);
    }
}
