//! Maps route IDs to handlers. The match is exhaustive, so a route without a handler does not
//! compile.

use axum::body::Body;
use axum::http::Version;
use mesh_core::api::RouteId;
use mesh_core::query::AgentQuery;
use mesh_net::metrics::MetricsResponse;

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{
    BINARY, HandlerResponse, JSON, access, backup, ca, diagnostics, enrol, flows, logins,
    node_lifecycle, nodes, openapi, policy, read, scrape, servers, tokens,
};
use crate::distribution::{self, Caller};

pub(super) async fn dispatch(
    call: ApiRequest, stream: Option<Body>,
) -> Result<HandlerResponse, Failure> {
    match call.spec.id {
        RouteId::Ready => read::ready(&call),
        RouteId::OpenApi => Ok(HandlerResponse::of(openapi::text(), JSON, None)),
        RouteId::Metrics => metrics(&call),
        RouteId::Scrape => scrape::targets(&call),
        RouteId::Status => read::status(&call),
        RouteId::Agents => read::agents(&call).await,
        RouteId::Why => read::why(&call),
        RouteId::Bundle
        | RouteId::Servers
        | RouteId::Tokens
        | RouteId::Logins
        | RouteId::Audit
        | RouteId::OwnInstances
        | RouteId::Nodes
        | RouteId::Node
        | RouteId::Services
        | RouteId::Service
        | RouteId::Health
        | RouteId::Policy
        | RouteId::PolicyObject
        | RouteId::PolicyVersions
        | RouteId::PolicyVersion => read::blocking_read(&call).await,
        RouteId::JoinServer => servers::join(&call).await,
        RouteId::TransferLeader => servers::transfer(&call).await,
        RouteId::RemoveServer => servers::remove(&call).await,
        RouteId::CreateToken => tokens::create(&call).await,
        RouteId::DeleteToken => tokens::delete(&call).await,
        RouteId::Login => logins::login(&call).await,
        RouteId::Enrol => enrol::enrol(&call).await,
        RouteId::Renew => enrol::renew(&call),
        RouteId::Issue => enrol::issue(&call).await,
        RouteId::Stream => open_stream(call, stream),
        RouteId::SyncInstances => nodes::sync(&call).await,
        RouteId::SetAddress => nodes::set_address(&call).await,
        RouteId::SetNodePolicy => nodes::set_policy(&call).await,
        RouteId::RemoveNode => nodes::remove(&call).await,
        RouteId::DrainNode => node_lifecycle::drain(&call).await,
        RouteId::AcceptLoss => node_lifecycle::accept_loss(&call).await,
        RouteId::PruneNodes => node_lifecycle::prune(&call).await,
        RouteId::Revoke => nodes::revoke(&call).await,
        RouteId::ApplyPolicy => policy::apply(&call).await,
        RouteId::DeletePolicy => policy::delete(&call).await,
        RouteId::ConfirmPolicy => policy::confirm(&call).await,
        RouteId::RollbackPolicy => policy::rollback(&call).await,
        RouteId::SetAccess => access::set(&call).await,
        RouteId::Ca => ca::status(&call).await,
        RouteId::RotateCa => ca::rotate(&call).await,
        RouteId::StepCa => ca::step(&call).await,
        RouteId::CaCsr => ca::csr(&call).await,
        RouteId::ImportCa => ca::import(&call).await,
        RouteId::Flows => flows::flows(&call),
        RouteId::Edges => flows::edges(&call),
        RouteId::SaveSnapshot => backup::save(&call).await,
        RouteId::RestoreSnapshot => backup::restore(&call).await,
        RouteId::NodeProxy => diagnostics::node(&call, AgentQuery::Proxy).await,
        RouteId::NodeSockets => diagnostics::node(&call, AgentQuery::Sockets).await,
        RouteId::NodeReport => diagnostics::node(&call, AgentQuery::Report).await,
        RouteId::Report => diagnostics::report(&call).await,
        RouteId::Slow => diagnostics::slow(&call).await,
        RouteId::Tap => diagnostics::tap(&call).await,
        RouteId::Events => read::events(&call),
    }
}

fn metrics(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let MetricsResponse { kind, body } = metrics_page(call, &call.accept)?;
    Ok(HandlerResponse::of(body, kind, None))
}

/// Renders this server's metrics in the format that `accept` prefers.
pub(super) fn metrics_page(call: &ApiRequest, accept: &str) -> Result<MetricsResponse, Failure> {
    let (server, node) = (&call.server, &call.server.node);
    server.metrics.raft(&node.metrics(), node.leader().is_some());
    server.metrics.nodes(node.state().nodes.values().map(|node| node.liveness));
    let registry = server.registry.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    mesh_net::metrics::page(&registry, accept).map_err(|error| Failure::internal(&error))
}

fn open_stream(call: ApiRequest, stream: Option<Body>) -> Result<HandlerResponse, Failure> {
    use futures_util::TryStreamExt;
    if call.version != Version::HTTP_2 {
        let text = format!("the stream was opened over {:?}, expected HTTP/2", call.version);
        return Err(Failure::new(FailureKind::Invalid, "http2_required", text));
    }
    let node = nodes::calling_node(&call)?;
    let peer = call.peer.and_then(|peer| peer.identity);
    let (Some(peer), Some(body)) = (peer, stream) else {
        return Err(Failure::new(
            FailureKind::Unauthenticated,
            "unauthenticated",
            "no certificate",
        ));
    };
    let incoming = body.into_data_stream().map_err(|error| error.to_string());
    let outgoing = distribution::open(
        &call.server.distributor,
        Caller { node, peer, level: call.agent_level },
        incoming,
    );
    Ok(HandlerResponse::of(Body::new(outgoing), BINARY, None))
}
