//! What a leader tells each peer unasked, because it changes every second: how the peer's canaries do for
//! this mesh's callers, and what this mesh has used of shared quotas.
//!
//! A lost report of a rollout only delays its verdict. A quota's balance is a total, and is sent until it
//! has arrived. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::api::{PeerFetchRequest, PeerReport};
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::name::Datacenter;
use mesh_core::state::ClusterState;
use mesh_core::trust::Principal;
use mesh_core::usage::{Account, QuotaBalance, QuotaReply};
use mesh_net::clock;
use tokio::time::sleep;

use super::remote::CachedRemote;
use crate::controllers::rollouts::{PEER_COUNTS, RolloutController};
use crate::credentials::Credentials;
use crate::leader;
use crate::usage::quotas::QuotaBalancer;

const REPORT_EVERY: Duration = Duration::from_secs(1);

/// How often all balances are sent again, for a peer that has lost them or has only now got the quota.
const RESEND_EVERY: Duration = Duration::from_secs(60);

/// The size of the rows in one report.
const ROW_BYTES_MAX: usize = 256 << 10;

/// The pause after storing a report. It limits how fast peers can make this mesh write.
const STORE_PAUSE: Duration = Duration::from_millis(100);

/// Sends reports to peers, and receives theirs.
pub(crate) struct PeerReports {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) rollouts: Arc<RolloutController>,
    pub(crate) quotas: Arc<QuotaBalancer>,
    /// Held while a report is stored.
    pub(crate) writes: tokio::sync::Mutex<()>,
}

impl PeerReports {
    /// Reports to the peer `name`, while this server is the leader.
    pub(super) async fn send(&self, name: &Datacenter) -> Infallible {
        let (mut remote, mut pause) = (CachedRemote::default(), REPORT_EVERY);
        let (mut sent, mut sent_since) = (BTreeMap::new(), Instant::now());
        loop {
            sleep(pause).await;
            let (state, started_at) = (self.credentials.node.cluster_state(), Instant::now());
            let mut report = self.rollouts.take_counts_for(name);
            let peer =
                state.peers().get(name).filter(|peer| peer.mesh.supports(Feature::PeerUsers));
            let Some(peer) = peer else { continue };
            let is_complete;
            (report.quotas, is_complete) = self.unsent_balances(&state, name, &sent);
            pause = REPORT_EVERY.max(started_at.elapsed() * 20);
            if report != PeerReport::default() {
                let (mut request, balances) = (PeerFetchRequest::default(), report.quotas.clone());
                request.report = Some(report);
                if remote.call(&self.credentials, &state, peer, request).await.is_ok() {
                    for (account, rows) in balances {
                        sent.entry(account).or_insert_with(BTreeMap::new).extend(rows);
                    }
                }
            }
            if is_complete && sent_since.elapsed() >= RESEND_EVERY {
                (sent, sent_since) = (BTreeMap::new(), Instant::now());
            }
        }
    }

    /// Returns balances that differ from what was `sent`, and whether those are all of them.
    fn unsent_balances(
        &self, state: &ClusterState, peer: &Datacenter,
        sent: &BTreeMap<Account, BTreeMap<String, QuotaBalance>>,
    ) -> (QuotaReply, bool) {
        let (mut found, mut bytes) = (QuotaReply::new(), 0);
        for (own, theirs) in state.accounts_offered_to(peer, clock::now()) {
            let known = sent.get(&theirs);
            let mut rows = Vec::from_iter(self.quotas.own_balances(state, &own));
            let unsent = |(row, balance): &(String, QuotaBalance)| {
                let before = known.and_then(|known| known.get(row)).copied().unwrap_or_default();
                (before != *balance).then(|| balance.used.saturating_sub(before.used))
            };
            rows.retain(|row| unsent(row).is_some());
            // Busy rows must not keep the others waiting for ever.
            rows.sort_by_cached_key(|row| std::cmp::Reverse(unsent(row)));
            rows.retain(|(row, _)| {
                bytes += 64 + row.len();
                bytes <= ROW_BYTES_MAX
            });
            found.extend((!rows.is_empty()).then_some((theirs, rows)));
        }
        (found, bytes <= ROW_BYTES_MAX)
    }

    /// Handles the `report` of the peer `name` on any server.
    ///
    /// # Errors
    /// Returns the reason if the leader did not take it.
    pub(crate) async fn receive(
        &self, name: &Datacenter, mut report: PeerReport,
    ) -> Result<(), String> {
        let (node, reported) = (&self.credentials.node, std::mem::take(&mut report.quotas));
        if report != PeerReport::default() {
            let entry = (name.clone(), report);
            leader::ask(node, PEER_COUNTS, &entry, || self.rollouts.add_peer_counts(&entry))
                .await?;
        }
        let balances = node.cluster_state().new_peer_balances(name, &reported, clock::now());
        if balances.is_empty() {
            return Ok(());
        }
        let _turn = self.writes.lock().await;
        let entry = TableChange::PeerUsage(name.clone(), balances)
            .proposed_by(Principal::Server(node.name().clone()), None);
        let stored = node.propose_entry(entry).await;
        sleep(STORE_PAUSE).await;
        stored.map(drop).map_err(|error| error.to_string())
    }
}
