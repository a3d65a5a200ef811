//! Recovery from a single server's state after quorum is lost.

use std::sync::Arc;

use super::MeshState;
use super::apply::not_found;
use crate::command::{Rejected, ServerRecord};
use crate::limits::SERVER_IDS_SKIPPED;
use crate::name::ServerName;
use crate::revision::Revision;
use crate::trust::{Revocation, Revoked};

impl MeshState {
    /// Returns this state with `this_server` added as a server under a new ID, for when all recorded servers
    /// are lost. If a lost server had the same name, its key is revoked.
    ///
    /// # Errors
    /// Returns `Rejected` if the deny list is full.
    pub fn with_newcomer(&self, mut this_server: ServerRecord) -> Result<Self, Rejected> {
        let mut next = self.clone();
        next.server_id_last = next.server_id_last.saturating_add(SERVER_IDS_SKIPPED);
        this_server.id = next.server_id_last;
        let name = this_server.name.clone();
        if let Some(lost) = next.servers.insert(name.clone(), Arc::new(this_server)) {
            next.revoke(&Revocation {
                what: Revoked::Key(lost.key),
                at: self.clock,
                reason: format!("server {name} was lost, and is made anew"),
            })?;
        }
        Ok(next)
    }

    /// Returns this state as the start of a cluster in which `this_server` is the only server, at `epoch`
    /// and log `index`. The other servers are removed and their keys revoked, so that they are not
    /// trusted if they return.
    ///
    /// # Errors
    /// Returns `Rejected` if `this_server` is not a known server, or `epoch` is not higher than this
    /// state's.
    pub fn recovered(
        &self, this_server: &ServerName, epoch: u64, index: u64,
    ) -> Result<Self, Rejected> {
        if !self.servers.contains_key(this_server) {
            return Err(not_found("server", this_server));
        }
        if epoch <= self.revision.epoch {
            let text = format!("epoch {epoch} is not above {}", self.revision.epoch);
            return Err(Rejected::Restore(text));
        }
        let mut next = self.clone();
        next.revision = Revision::new(epoch, index);
        // Servers that joined after this state was saved have higher IDs, and are neither recorded
        // nor revoked. Skip those IDs, because a server with an ID that was not yet assigned would
        // be mistaken for a newer leader.
        next.server_id_last = next.server_id_last.saturating_add(SERVER_IDS_SKIPPED);
        next.addresses.skip();
        let lost: Vec<_> =
            self.servers.values().filter(|server| server.name != *this_server).collect();
        let names: Vec<_> = lost.iter().map(|server| server.name.clone()).collect();
        for server in lost {
            next.servers.remove(&server.name);
            next.revoke(&Revocation {
                what: Revoked::Key(server.key),
                at: self.clock,
                reason: format!(
                    "server {} was given up when {this_server} went on alone",
                    server.name
                ),
            })?;
        }
        next.record_recovery(this_server, &names);
        next.touch_all();
        // Unchanged catalog and policy resources must move to the new epoch too.
        next.nodes = std::mem::take(&mut next.nodes)
            .into_iter()
            .map(|(name, mut node)| {
                Arc::make_mut(&mut node).modified = next.revision;
                (name, node)
            })
            .collect();
        Ok(next)
    }
}
