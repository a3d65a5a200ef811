//! Access from any server to the ephemeral state that only the leader holds: agents' reports go
//! in, and API handlers read the result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::name::NodeName;
use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_raft::Node;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::rpc_codec::{decode_rpc, write};

/// The RPC that forwards an agent's report to the leader.
pub(crate) const REPORT: &str = "report";

const CALL_MAX: Duration = Duration::from_secs(2);

/// A controller that reads a section of the agents' reports.
pub(crate) trait ReportSink: Send + Sync {
    /// Handles a report on the leader, without blocking. `from` is authenticated, but the content
    /// is not: the sink bounds it and ignores what that node may not report.
    fn receive(&self, from: &NodeName, report: &LeaderReport1, reply: &mut LeaderReply1);
}

/// Delivers agents' reports to the leader's controllers.
pub(crate) struct ReportRouter {
    pub(crate) node: Node,
    pub(crate) sinks: Vec<Arc<dyn ReportSink>>,
}

impl ReportRouter {
    /// Delivers the report of an agent that is connected to this server.
    ///
    /// # Errors
    /// Returns a message for the log if the leader did not respond.
    pub(crate) async fn deliver(
        &self, from: &NodeName, report: &LeaderReport1,
    ) -> Result<LeaderReply1, String> {
        ask(&self.node, REPORT, &(from, report), || self.dispatch(from, report)).await
    }

    /// Handles a report that another server forwarded.
    ///
    /// # Errors
    /// Fails if `body` is malformed.
    pub(crate) fn serve(&self, body: &[u8]) -> Result<Bytes, String> {
        let (from, report): (NodeName, LeaderReport1) = decode_rpc(body)?;
        write(&self.dispatch(&from, &report))
    }

    fn dispatch(&self, from: &NodeName, report: &LeaderReport1) -> LeaderReply1 {
        let mut reply = LeaderReply1::default();
        for sink in &self.sinks {
            sink.receive(from, report, &mut reply);
        }
        reply
    }
}

/// Returns `local()` on the leader. Any other server sends `query` to the leader as the RPC `call`.
///
/// # Errors
/// Returns the reason if the leader did not respond.
pub(crate) async fn ask<Q: Serialize + Sync, R: DeserializeOwned>(
    node: &Node, call: &'static str, query: &Q, local: impl FnOnce() -> R + Send,
) -> Result<R, String> {
    if node.is_leader() {
        return Ok(local());
    }
    let leader = node.leader().ok_or("no leader is known")?;
    let response = node.call(&leader, call, write(query)?, CALL_MAX).await;
    decode_rpc(&response.map_err(|error| error.to_string())?)
}
