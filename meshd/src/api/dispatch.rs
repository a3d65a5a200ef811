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
    BINARY, HandlerResponse, JSON, access, authors, backup, ca, diagnostics, enrol, flows, keys,
    live, logins, node_commands, node_lifecycle, nodes, openapi, policy, problems, read, rules,
    scrape, secrets, series, servers, sites, sources, tokens, usage,
};
use super::{group_join, groups};
use crate::distribution::{self, Caller};

pub(super) async fn dispatch(
    request: ApiRequest, stream: Option<Body>,
) -> Result<HandlerResponse, Failure> {
    match request.spec.id {
        RouteId::Ready => read::ready(&request),
        RouteId::OpenApi => Ok(HandlerResponse::of(openapi::text(), JSON, None)),
        RouteId::Metrics => metrics(&request),
        RouteId::Scrape => scrape::targets(&request),
        RouteId::Status => read::status(&request),
        RouteId::Agents => read::agents(&request).await,
        RouteId::Why => read::why(&request),
        RouteId::PolicyAuthors => authors::list(&request),
        RouteId::NodeWhy => node_commands::why(&request),
        RouteId::LeaveNode => node_commands::leave(&request).await,
        RouteId::CheckLeave => node_commands::check_leave(&request).await,
        RouteId::Bundle
        | RouteId::Servers
        | RouteId::Tokens
        | RouteId::Logins
        | RouteId::Audit
        | RouteId::OwnInstances
        | RouteId::OwnSources
        | RouteId::CatalogSummary
        | RouteId::Nodes
        | RouteId::Node
        | RouteId::Services
        | RouteId::Service
        | RouteId::Health
        | RouteId::Policy
        | RouteId::PolicyObject
        | RouteId::PolicyVersions
        | RouteId::PolicyVersion => read::blocking_read(&request).await,
        RouteId::JoinServer => servers::join(&request).await,
        RouteId::TransferLeader => servers::transfer(&request).await,
        RouteId::RemoveServer => servers::remove(&request).await,
        RouteId::CreateToken => tokens::create(&request).await,
        RouteId::DeleteToken => tokens::delete(&request).await,
        RouteId::WhoAmI => super::whoami::whoami(&request),
        RouteId::Login => logins::login(&request).await,
        RouteId::Enrol => enrol::enrol(&request).await,
        RouteId::CheckEnrol => enrol::check(&request).await,
        RouteId::Renew => enrol::renew(&request),
        RouteId::Issue => enrol::issue(&request).await,
        RouteId::Stream => open_stream(request, stream),
        RouteId::SyncInstances => nodes::sync(&request).await,
        RouteId::SetAddress => nodes::set_address(&request).await,
        RouteId::SetNodePolicy => nodes::set_policy(&request).await,
        RouteId::RemoveNode => nodes::remove(&request).await,
        RouteId::DrainNode => node_lifecycle::drain(&request).await,
        RouteId::AcceptLoss => node_lifecycle::accept_loss(&request).await,
        RouteId::PruneNodes => node_lifecycle::prune(&request).await,
        RouteId::Revoke => nodes::revoke(&request).await,
        RouteId::ApplyPolicy => policy::apply(&request).await,
        RouteId::DeletePolicy => policy::delete(&request).await,
        RouteId::ConfirmPolicy => policy::confirm(&request).await,
        RouteId::RollbackPolicy => policy::rollback(&request).await,
        RouteId::SetAccess => access::set(&request).await,
        RouteId::Ca => ca::status(&request).await,
        RouteId::RotateCa => ca::rotate(&request).await,
        RouteId::StepCa => ca::step(&request).await,
        RouteId::CaCsr => ca::csr(&request).await,
        RouteId::ImportCa => ca::import(&request).await,
        RouteId::Flows => flows::flows(&request),
        RouteId::Edges => flows::edges(&request),
        RouteId::SaveSnapshot => backup::save(&request).await,
        RouteId::RestoreSnapshot => backup::restore(&request).await,
        RouteId::NodeProxy => diagnostics::node(&request, AgentQuery::Proxy).await,
        RouteId::NodeSockets => diagnostics::node(&request, AgentQuery::Sockets).await,
        RouteId::NodeReport => diagnostics::node(&request, AgentQuery::Report).await,
        RouteId::Report => diagnostics::report(&request).await,
        RouteId::Slow => diagnostics::slow(&request).await,
        RouteId::Tap => diagnostics::tap(&request).await,
        RouteId::Events => read::events(&request),
        RouteId::Problems => problems::problems(&request).await,
        RouteId::Time => problems::time(&request),
        RouteId::Live => live::open(request),
        RouteId::Series => series::series(&request).await,
        RouteId::Topology => series::topology(&request),
        RouteId::ServiceRules => rules::get(&request),
        RouteId::PlanPolicy => policy::plan::plan(&request).await,
        RouteId::WatchPolicy => policy::plan::watch(&request).await,
        RouteId::SuggestRules => super::recording::suggest(&request).await,
        RouteId::ReportRequests => super::recording::report(&request).await,
        RouteId::LintPolicy => policy::lint::lint(&request).await,
        RouteId::SetMaintenance => diagnostics::set_maintenance(&request).await,
        RouteId::Secrets => secrets::list(&request),
        RouteId::SetSecret => secrets::set(&request).await,
        RouteId::DeleteSecret => secrets::delete(&request).await,
        RouteId::PutManagedSecret => secrets::put_managed(&request).await,
        RouteId::Keys => keys::list(&request),
        RouteId::CreateKey => keys::create(&request).await,
        RouteId::RevokeKey => keys::revoke(&request).await,
        RouteId::CatalogPage => super::node_catalog::page(&request),
        RouteId::Sources => sources::list(&request),
        RouteId::ReportSources => sources::report(&request).await,
        RouteId::Rollouts => super::rollouts::list(&request).await,
        RouteId::ChangeRollout => super::rollouts::act(&request).await,
        RouteId::SetPolicyGates => super::rollouts::set_gates(&request).await,
        RouteId::ScaleList => super::scale::list(&request).await,
        RouteId::ScaleDetail => super::scale::detail(&request).await,
        RouteId::OverrideScaling => super::scale::set_override(&request).await,
        RouteId::ResumeScaling => super::scale::resume(&request).await,
        RouteId::Usage => usage::query(&request).await,
        RouteId::ExportUsage => usage::export(&request).await,
        RouteId::UsageChains => usage::chains(&request).await,
        RouteId::VerifyUsage => usage::verify(&request).await,
        RouteId::UploadUsage => usage::upload(&request).await,
        RouteId::Quotas => usage::list_quotas(&request).await,
        RouteId::GrantQuota => usage::grant(&request).await,
        RouteId::Sites => sites::list(&request),
        RouteId::RenewSite => sites::renew(&request).await,
        RouteId::RevokeUser => sites::revoke_user(&request).await,
        RouteId::Groups => groups::list(&request),
        RouteId::Group => groups::get(&request).await,
        RouteId::SetGroup => groups::set(&request).await,
        RouteId::DeleteGroup => groups::delete(&request).await,
        RouteId::CreateGroupToken => groups::create_token(&request).await,
        RouteId::JoinGroup => group_join::join(&request).await,
        RouteId::UnblockHost => groups::unblock(&request).await,
        RouteId::DrainGroupHost => groups::drain(&request).await,
        RouteId::Explain => read::explain(&request),
    }
}

fn metrics(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let MetricsResponse { kind, body } = metrics_page(request, &request.accept)?;
    Ok(HandlerResponse::of(body, kind, None))
}

/// Renders this server's metrics in the format that `accept` prefers.
pub(super) fn metrics_page(request: &ApiRequest, accept: &str) -> Result<MetricsResponse, Failure> {
    let (server, node) = (&request.server, &request.server.node);
    server.metrics.raft(&node.metrics(), node.leader().is_some());
    let state = node.cluster_state();
    let expected = state.nodes.values().filter(|node| !state.has_vanished(node));
    server.metrics.nodes(expected.map(|node| node.liveness));
    problems::update_metric(request);
    let registry = server.registry.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    // The lock keeps a concurrent scrape from seeing these gauges while they are rebuilt.
    let state = node.cluster_state();
    server.metrics.sites.update(&server.distributor.edges.index(&state), state.secrets());
    mesh_net::metrics::page(&registry, accept).map_err(|error| Failure::internal(&error))
}

fn open_stream(request: ApiRequest, stream: Option<Body>) -> Result<HandlerResponse, Failure> {
    use futures_util::TryStreamExt;
    if request.version != Version::HTTP_2 {
        let text = format!("the stream was opened over {:?}, expected HTTP/2", request.version);
        return Err(Failure::new(FailureKind::Invalid, "http2_required", text));
    }
    let node = nodes::calling_node(&request)?;
    let peer = request.peer.and_then(|peer| peer.identity);
    let (Some(peer), Some(body)) = (peer, stream) else {
        return Err(Failure::new(
            FailureKind::Unauthenticated,
            "unauthenticated",
            "no certificate",
        ));
    };
    let incoming = body.into_data_stream().map_err(|error| error.to_string());
    let outgoing = distribution::open(
        &request.server.distributor,
        Caller { node, peer, level: request.agent_level },
        incoming,
    );
    Ok(HandlerResponse::of(Body::new(outgoing), BINARY, None))
}
