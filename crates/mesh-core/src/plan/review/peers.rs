//! Judges imports, failover, and what peers lose. Calls that a standby would get are on no record.

use super::Review;
use super::tables::covers;
use crate::name::ServiceName;
use crate::plan::is_deployed;
use crate::policy::UserSource;

impl Review<'_> {
    pub(super) fn peers(&self, name: &ServiceName) -> Option<()> {
        let states = [self.before, self.after];
        let [old, new] = states.map(|state| state.view().options_or_default(name));
        if old.import != new.import && is_deployed(self.before, name) {
            self.unknown(
                format!("service.{name}/import"),
                "its callers would reach other instances, under other rules",
            );
        }
        // `spill` and `return_after` are harmless: they only say when traffic moves.
        let [old, new] = states.map(|state| state.standbys_of(name));
        if old.iter().any(|one| !new.contains(one)) {
            self.unknown(format!("service.{name}/failover"), "the standby may be in use");
        }
        let has_users = self
            .before
            .view()
            .options_or_default(name)
            .users
            .values()
            .any(|it| !matches!(it, UserSource::Jwt(_)));
        let is_gateway = self.before.view().sites(Some(name)).any(|site| site.login.is_some());
        for peer in self.before.vouching_peers(name).filter(|_| has_users || is_gateway) {
            if !self.after.trusts_users_of(peer, name) {
                self.unknown(
                    format!("peer.{peer}/{name}/trust_users"),
                    "the logins and API keys of the peer become invalid",
                );
            }
        }
        let [old, new] = states.map(|state| state.view().exported_to(name));
        for peer in old.iter().filter(|peer| self.before.own_member_name() != Some(peer)) {
            let [allowed, denied] = self.before.access(name)?.callers_in(peer);
            let [next_allowed, next_denied] = self.after.access(name)?.callers_in(peer);
            let is_kept = new.contains(peer)
                && covers(&next_allowed, &allowed)
                && covers(&denied, &next_denied);
            if !allowed.is_empty() && !is_kept {
                self.unknown(
                    format!("peer.{peer}/{name}"),
                    "callers of the peer lose access, and may count on it as a standby",
                );
            }
        }
        Some(())
    }
}
