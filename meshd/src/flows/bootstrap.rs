//! Bootstraps the flows of a server that has none, because it is new or lost its disk, by copying
//! them from a peer.
//!
//! The server counts nothing until the copy is complete or no peer provides one. The peers queue
//! the reports that arrive in the meantime, so the server ends up with the same totals as the
//! others.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use mesh_core::name::ServerName;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use tokio::time::{Instant, sleep};

use super::aggregate::{FlowTable, push_part, split_parts};
use super::records::StoreWrite;
use super::store::Pairs;
use super::{Flows, REPLICATE_BYTES_MAX, REPLICATE_RETRY_AFTER, REPLICATE_TIMEOUT};

/// The maximum number of records copied from another server, which exceeds what one can hold.
const COPY_MAX: usize = 1_000_000;
/// How long a new server keeps trying to copy flows from the others.
const BOOTSTRAP_MAX: Duration = Duration::from_secs(10);

/// The RPC that fetches one page of all flows of a server.
pub(crate) const CALL: &str = "flows-all";

/// The RPC that announces a bootstrap, so that the other servers queue new reports for the caller.
pub(crate) const SOON: &str = "flows-soon";

/// The point-in-time copy that is served page by page. Only the most recent requester is served.
#[derive(Debug, Default)]
pub(super) struct BootstrapSnapshot(Mutex<Option<(u64, Arc<Pairs>)>>);

/// A request for the page that starts at record `from` of copy `copy`. A `copy` of 0 requests a new
/// copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PageRequest {
    copy: u64,
    from: u64,
}

impl PageRequest {
    fn write(self) -> Bytes {
        let mut body = BytesMut::with_capacity(16);
        body.put_u64(self.copy);
        body.put_u64(self.from);
        body.freeze()
    }

    fn read(mut body: &[u8]) -> Option<Self> {
        Some(Self { copy: body.try_get_u64().ok()?, from: body.try_get_u64().ok()? })
    }
}

impl Flows {
    /// Serves one page to another server: the copy's number and its records from the requested
    /// position. The last page has no records.
    ///
    /// # Errors
    /// A message for the other server's log.
    pub(crate) fn serve_bootstrap_page(&self, body: &[u8]) -> Result<Bytes, String> {
        let request = PageRequest::read(body).ok_or("malformed request for flows")?;
        if !*self.ready.borrow() {
            return Err("this server has not loaded its flows yet".to_owned());
        }
        let mut snapshot = self.snapshot.0.lock().unpoisoned();
        if request.copy == 0 {
            // Encode from a clone, because agents' reports wait for the lock.
            let table = self.lock().clone();
            let all = table.all().map_err(|error| error.to_string())?;
            let pair = |write| match write {
                StoreWrite::Put(name, value) => Some((name, value)),
                StoreWrite::Drop(_) => None,
            };
            let number = snapshot.as_ref().map_or(0, |(number, _)| *number) + 1;
            *snapshot = Some((number, Arc::new(all.into_iter().filter_map(pair).collect())));
        }
        let copy =
            snapshot.as_ref().filter(|(number, _)| request.copy == 0 || *number == request.copy);
        let (number, pairs) = copy.ok_or("another server has requested a newer copy")?;
        let mut page = BytesMut::new();
        page.put_u64(*number);
        let from = usize::try_from(request.from).unwrap_or(usize::MAX);
        for (name, value) in pairs.iter().skip(from) {
            if page.len() > REPLICATE_BYTES_MAX {
                break;
            }
            push_part(&mut page, name);
            push_part(&mut page, value);
        }
        Ok(page.freeze())
    }
}

/// Copies all flows from one of `peers`. They are tried in order, and repeatedly for up to
/// `BOOTSTRAP_MAX`, because a server that has just started may not reach them yet.
pub(super) async fn bootstrap_from_peers(
    node: &Node, peers: &BTreeSet<ServerName>,
) -> Option<FlowTable> {
    let deadline = Instant::now() + BOOTSTRAP_MAX;
    let mut unnotified = peers.clone();
    while !peers.is_empty() && Instant::now() < deadline {
        // Announce first, or reports that arrive between the copy and the peers' discovery of this
        // server would be lost here.
        let announcements = unnotified.iter().map(async |other| {
            let result = node.call(other, SOON, Bytes::new(), REPLICATE_TIMEOUT).await;
            result.is_ok().then(|| other.clone())
        });
        let notified: Vec<ServerName> =
            join_all(announcements).await.into_iter().flatten().collect();
        unnotified.retain(|other| !notified.contains(other));
        for other in peers {
            match copy_from(node, other).await {
                Ok(table) => {
                    let flows = table.ring.len();
                    tracing::info!(%other, flows, "copied the flows from another server");
                    return Some(table);
                }
                Err(error) => {
                    tracing::debug!(%other, why = error, "cannot copy the flows from another server")
                }
            }
        }
        sleep(REPLICATE_RETRY_AFTER).await;
    }
    None
}

async fn copy_from(node: &Node, other: &ServerName) -> Result<FlowTable, String> {
    let (mut request, mut pairs) = (PageRequest::default(), Pairs::new());
    loop {
        let page = node.call(other, CALL, request.write(), REPLICATE_TIMEOUT).await;
        let mut page = page.map_err(|error| error.to_string())?;
        request.copy = page.try_get_u64().map_err(|_| "the page is truncated")?;
        let records = split_parts(&page).ok_or("the page is truncated")?;
        if records.is_empty() {
            return FlowTable::load(&pairs).ok_or_else(|| "a record cannot be read".to_owned());
        }
        for [name, value] in records.as_chunks().0 {
            pairs.push((name.to_vec(), value.to_vec()));
        }
        if pairs.len() > COPY_MAX {
            return Err(format!("it has over {COPY_MAX} records"));
        }
        request.from = pairs.len() as u64;
    }
}
