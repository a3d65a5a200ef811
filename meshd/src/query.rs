//! Diagnostic queries to agents. Queries and responses use the agent's stream, so a server never
//! connects to an agent.
//!
//! [`dispatcher`] tracks this server's streams and the pending queries. [`forward`] relays a query
//! to the server that holds the stream. [`tap`] and [`slow`](mod@slow) merge the responses of many
//! hosts.

mod dispatcher;
mod forward;
mod slow;
mod tap;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
pub(crate) use dispatcher::{AgentResponse, QueryChannel, QueryDispatcher, QueryPermit};
pub(crate) use forward::{ForwardedResponses, handle_query_rpc};
use mesh_core::limits::ANSWER_BYTES_MAX;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::query::{AgentQuery, ResponsePart};
use mesh_raft::Node;
pub(crate) use slow::slow;
pub(crate) use tap::{Tap, start_tap};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The timeout of a non-streaming query, which is shorter than the client's.
const DOCUMENT_MAX: Duration = Duration::from_secs(8);

/// Routes each query to the agent's stream, on this server or on another one.
pub(crate) struct QueryRouter {
    pub(crate) node: Node,
    /// Pending queries to agents and their waiters. Ephemeral.
    pub(crate) dispatcher: Arc<QueryDispatcher>,
    /// Query responses held for other servers to fetch. Ephemeral.
    pub(crate) forwarded: ForwardedResponses,
    /// The tasks of running queries, awaited on shutdown.
    pub(crate) tasks: TaskTracker,
    /// Cancelled on shutdown.
    pub(crate) stop: CancellationToken,
}

/// The reason why a query got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QueryError {
    /// No reachable server has a stream from that agent.
    #[error("its agent is unreachable: it has no stream to any server{}", format_unreachable(.0))]
    Unreachable(Vec<ServerName>),
    /// Too many queries are already pending.
    #[error("{0}")]
    TooManyPending(String),
    /// The agent rejected the query, or disconnected before it finished responding.
    #[error("the query to its agent failed: {0}")]
    Failed(String),
    /// The query timed out.
    #[error("its agent did not respond within {0:?}")]
    Timeout(Duration),
}

/// Formats the servers that could not say whether they hold the stream.
fn format_unreachable(servers: &[ServerName]) -> String {
    if servers.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = servers.iter().map(ServerName::as_str).collect();
    format!(" ({} did not respond)", names.join(", "))
}

/// Queries the agent of `node` through whichever server holds its stream. Dropping the response
/// cancels the query.
///
/// # Errors
/// `QueryError::Unreachable` and `QueryError::Crowded`. Errors from the agent itself arrive as response
/// parts.
pub(crate) async fn query_agent(
    router: &Arc<QueryRouter>, node: &NodeName, query: AgentQuery, time_limit: Duration,
) -> Result<AgentResponse, QueryError> {
    match router.dispatcher.send_query(node, &query, time_limit)? {
        Some(response) => Ok(response),
        None => forward::forward_query(router, node, query, time_limit).await,
    }
}

/// Runs a non-streaming query and returns the complete response.
///
/// # Errors
/// Any `QueryError`.
pub(crate) async fn fetch_document(
    router: &Arc<QueryRouter>, node: &NodeName, query: AgentQuery,
) -> Result<Bytes, QueryError> {
    let collect = async {
        let mut response = query_agent(router, node, query, DOCUMENT_MAX).await?;
        let mut bytes = BytesMut::new();
        loop {
            match response.next().await {
                ResponsePart::Piece(piece) if bytes.len() + piece.len() <= ANSWER_BYTES_MAX => {
                    bytes.extend_from_slice(&piece);
                }
                ResponsePart::Piece(_) | ResponsePart::Calls(_) => {
                    return Err(QueryError::Failed(
                        "it sent an unexpected or oversized response".to_owned(),
                    ));
                }
                ResponsePart::End => return Ok(bytes.freeze()),
                ResponsePart::Failed(reason) => return Err(QueryError::Failed(reason)),
            }
        }
    };
    timeout(DOCUMENT_MAX, collect).await.unwrap_or(Err(QueryError::Timeout(DOCUMENT_MAX)))
}
