//! Diagnostic queries to agents. Queries and responses use the agent's stream, so a server never
//! connects to an agent.
//!
//! [`dispatcher`] tracks this server's streams and the pending queries. [`forward`] relays a query to
//! the server that holds the stream. [`tap`] and [`slow`](mod@slow) merge the responses of many hosts.

mod dispatcher;
mod forward;
mod slow;
mod tap;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
pub(crate) use dispatcher::{Answer, Desk, Line, Turn};
pub(crate) use forward::{Held, answer};
use mesh_core::limits::ANSWER_BYTES_MAX;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::query::{Part, Question};
use mesh_raft::Node;
pub(crate) use slow::slow;
pub(crate) use tap::{Tap, look};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The timeout of a non-streaming query, which is shorter than the client's.
const DOCUMENT_MAX: Duration = Duration::from_secs(8);

/// Routes each query to the agent's stream, on this server or on another one.
pub(crate) struct QueryRouter {
    pub(crate) node: Node,
    /// Pending queries to agents and their waiters. Ephemeral.
    pub(crate) dispatcher: Arc<Desk>,
    /// Query responses held for other servers to fetch. Ephemeral.
    pub(crate) forwarded: Held,
    /// The tasks of running queries, awaited on shutdown.
    pub(crate) tasks: TaskTracker,
    /// Cancelled on shutdown.
    pub(crate) stop: CancellationToken,
}

/// The reason why a query got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoAnswer {
    /// No reachable server has a stream from that agent.
    #[error("its agent is away: no server has a stream of it{}", unheard(.0))]
    Away(Vec<ServerName>),
    /// Too many queries are already pending.
    #[error("{0}")]
    Crowded(String),
    /// The agent rejected the query, or disconnected before it finished responding.
    #[error("its agent gave no answer: {0}")]
    Failed(String),
    /// The query timed out.
    #[error("its agent gave no answer within {0:?}")]
    Late(Duration),
}

/// Formats the servers that could not say whether they hold the stream.
fn unheard(servers: &[ServerName]) -> String {
    if servers.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = servers.iter().map(ServerName::as_str).collect();
    format!(" ({} did not answer)", names.join(", "))
}

/// Queries the agent of `node` through whichever server holds its stream. Dropping the response
/// cancels the query.
///
/// # Errors
/// `QueryError::Away` and `QueryError::Crowded`. Errors from the agent itself arrive as response
/// parts.
pub(crate) async fn ask(
    router: &Arc<QueryRouter>, node: &NodeName, question: Question, time: Duration,
) -> Result<Answer, NoAnswer> {
    match router.dispatcher.ask(node, &question, time)? {
        Some(answer) => Ok(answer),
        None => forward::ask(router, node, question, time).await,
    }
}

/// Runs a non-streaming query and returns the complete response.
///
/// # Errors
/// Any `QueryError`.
pub(crate) async fn document(
    router: &Arc<QueryRouter>, node: &NodeName, question: Question,
) -> Result<Bytes, NoAnswer> {
    let whole = async {
        let mut answer = ask(router, node, question, DOCUMENT_MAX).await?;
        let mut bytes = BytesMut::new();
        loop {
            match answer.next().await {
                Part::Piece(piece) if bytes.len() + piece.len() <= ANSWER_BYTES_MAX => {
                    bytes.extend_from_slice(&piece);
                }
                Part::Piece(_) | Part::Calls(_) => {
                    return Err(NoAnswer::Failed("it said what it was not asked".to_owned()));
                }
                Part::End => return Ok(bytes.freeze()),
                Part::Failed(why) => return Err(NoAnswer::Failed(why)),
            }
        }
    };
    timeout(DOCUMENT_MAX, whole).await.unwrap_or(Err(NoAnswer::Late(DOCUMENT_MAX)))
}
