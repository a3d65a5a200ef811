//! Maps route IDs to handlers. Clippy rejects a route without one.

use axum::body::Body;
use axum::http::Version;
use mesh_core::api_routes::ApiRoute;
use mesh_core::query::AgentQuery;
use mesh_net::metrics::MetricsResponse;
use mesh_sys::sync::Unpoisoned;

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{
    BINARY, HandlerResponse, JSON, access, authors, backup, ca, diagnostics, enrol, flows, keys,
    live, logins, node_commands, node_lifecycle, nodes, openapi, owners, policy, problems, read,
    rules, scrape, secrets, series, servers, sites, sources, tokens, usage,
};
use super::{auth_methods, group_join, groups, sign_in};
use crate::distribution::{self, Caller};

#[deny(clippy::wildcard_enum_match_arm)]
pub(super) async fn dispatch(
    request: ApiRequest, stream: Option<Body>,
) -> Result<HandlerResponse, Failure> {
    match request.spec.id {
        ApiRoute::Ready => read::ready(&request),
        ApiRoute::OpenApi => Ok(HandlerResponse::of(openapi::text(), JSON, None)),
        ApiRoute::Metrics => metrics(&request),
        ApiRoute::Scrape => scrape::targets(&request),
        ApiRoute::Status => read::status(&request),
        ApiRoute::Agents => read::agents(&request).await,
        ApiRoute::WhyHost => read::why_host(&request),
        ApiRoute::SuggestEgress => super::recording::suggest_egress(&request).await,
        ApiRoute::Why => read::why(&request).await,
        ApiRoute::PolicyAuthors => authors::list(&request),
        ApiRoute::NodeWhy => node_commands::why(&request).await,
        ApiRoute::LeaveNode => node_commands::leave(&request).await,
        ApiRoute::CheckLeave => node_commands::check_leave(&request).await,
        ApiRoute::Bundle
        | ApiRoute::Servers
        | ApiRoute::Tokens
        | ApiRoute::Logins
        | ApiRoute::Audit
        | ApiRoute::OwnInstances
        | ApiRoute::OwnAttributes
        | ApiRoute::OwnSources
        | ApiRoute::CatalogSummary
        | ApiRoute::Nodes
        | ApiRoute::Node
        | ApiRoute::Services
        | ApiRoute::Service
        | ApiRoute::Health
        | ApiRoute::Policy
        | ApiRoute::PolicyObject
        | ApiRoute::PolicyVersions
        | ApiRoute::PolicyVersion => read::blocking_read(&request).await,
        ApiRoute::JoinServer => servers::join(&request).await,
        ApiRoute::TransferLeader => servers::transfer(&request).await,
        ApiRoute::RemoveServer => servers::remove(&request).await,
        ApiRoute::CreateToken => tokens::create(&request).await,
        ApiRoute::DeleteToken => tokens::delete(&request).await,
        ApiRoute::WhoAmI => super::whoami::whoami(&request),
        ApiRoute::Login => logins::login(&request).await,
        ApiRoute::Enrol => enrol::enrol(&request).await,
        ApiRoute::CheckEnrol => enrol::check(&request).await,
        ApiRoute::Renew => enrol::renew(&request),
        ApiRoute::Issue => enrol::issue(&request).await,
        ApiRoute::Stream => open_stream(request, stream),
        ApiRoute::SyncInstances => nodes::sync(&request).await,
        ApiRoute::SyncAttributes => nodes::sync_with_attributes(&request).await,
        ApiRoute::ReportExchanges => super::exchanges::report(&request),
        ApiRoute::Exchanges => super::exchanges::list(&request),
        ApiRoute::Incidents => problems::incidents(&request).await,
        ApiRoute::ReportConditions => problems::report_conditions(&request).await,
        ApiRoute::Conditions => problems::conditions(&request).await,
        ApiRoute::SetAddress => nodes::set_address(&request).await,
        ApiRoute::SetNodePolicy => nodes::set_policy(&request).await,
        ApiRoute::ReportAddresses => nodes::report_addresses(&request).await,
        ApiRoute::ReleaseNode => nodes::release(&request).await,
        ApiRoute::RemoveNode => nodes::remove(&request).await,
        ApiRoute::DrainNode => node_lifecycle::drain(&request).await,
        ApiRoute::AcceptLoss => node_lifecycle::accept_loss(&request).await,
        ApiRoute::PruneNodes => node_lifecycle::prune(&request).await,
        ApiRoute::Revoke => nodes::revoke(&request).await,
        ApiRoute::ApplyPolicy => policy::apply(&request).await,
        ApiRoute::DeletePolicy => policy::delete(&request).await,
        ApiRoute::ConfirmPolicy => policy::confirm(&request).await,
        ApiRoute::RollbackPolicy => policy::rollback(&request).await,
        ApiRoute::SetAccess => access::set(&request).await,
        ApiRoute::Ca => ca::status(&request).await,
        ApiRoute::RotateCa => ca::rotate(&request).await,
        ApiRoute::RotateCaSelfSigned => ca::rotate_self_signed(&request).await,
        ApiRoute::JwtIssuer => super::jwts::describe(&request),
        ApiRoute::RotateJwtKey => super::jwts::rotate(&request).await,
        ApiRoute::IssueJwts => super::jwts::issue(&request).await,
        ApiRoute::UpstreamChains => super::upstream_ca::list(&request),
        ApiRoute::RenewUpstream => super::upstream_ca::renew(&request).await,
        ApiRoute::AuthMethods => auth_methods::list(&request),
        ApiRoute::SetAuthMethod => auth_methods::set(&request).await,
        ApiRoute::DeleteAuthMethod => auth_methods::delete(&request).await,
        ApiRoute::SsoSessions => auth_methods::sessions(&request),
        ApiRoute::OwnedCredentials => owners::list(&request),
        ApiRoute::ReportLogout => sites::report_logout(&request).await,
        ApiRoute::RevokeSessions => auth_methods::revoke(&request).await,
        ApiRoute::SignInMethods => sign_in::methods(&request),
        ApiRoute::BeginSignIn => sign_in::begin(&request).await,
        ApiRoute::SignIn => sign_in::finish(&request).await,
        ApiRoute::SignOut => sign_in::sign_out(&request).await,
        ApiRoute::Peers => super::peers::list(&request).await,
        ApiRoute::CreatePeerToken => super::peers::create_token(&request).await,
        ApiRoute::JoinPeer => super::peers::join(&request).await,
        ApiRoute::MovePeer => super::peers::relocate(&request).await,
        ApiRoute::RemovePeer => super::peers::remove(&request).await,
        ApiRoute::AcceptPeer => super::peers::accept(&request).await,
        ApiRoute::PeerFetch => super::peers::fetch(&request).await,
        ApiRoute::StepCa => ca::step(&request).await,
        ApiRoute::CaCsr => ca::csr(&request).await,
        ApiRoute::ImportCa => ca::import(&request).await,
        ApiRoute::Flows => flows::flows(&request),
        ApiRoute::Edges => flows::edges(&request),
        ApiRoute::SaveSnapshot => backup::save(&request).await,
        ApiRoute::RestoreSnapshot => backup::restore(&request).await,
        ApiRoute::NodeProxy => diagnostics::node(&request, AgentQuery::Proxy).await,
        ApiRoute::NodeSockets => super::adoption::sockets(&request).await,
        ApiRoute::Adoption => super::adoption::progress(&request).await,
        ApiRoute::ChangeAdoption => super::adoption::change(&request).await,
        ApiRoute::AdoptionProposal => super::adoption::proposal(&request).await,
        ApiRoute::NodeReport => diagnostics::node(&request, AgentQuery::Report).await,
        ApiRoute::Report => diagnostics::report(&request).await,
        ApiRoute::Slow => diagnostics::slow(&request).await,
        ApiRoute::Tap => diagnostics::tap(&request).await,
        ApiRoute::Events => read::events(&request),
        ApiRoute::Problems => problems::problems(&request).await,
        ApiRoute::Time => problems::time(&request),
        ApiRoute::Live => live::open(request),
        ApiRoute::Series => series::series(&request).await,
        ApiRoute::Topology => series::topology(&request),
        ApiRoute::ServiceRules => rules::get(&request),
        ApiRoute::PlanPolicy => policy::plan::plan(&request).await,
        ApiRoute::WatchPolicy => policy::plan::watch(&request).await,
        ApiRoute::SuggestRules => super::recording::suggest(&request).await,
        ApiRoute::ReportRequests => super::recording::report(&request).await,
        ApiRoute::LintPolicy => policy::lint::lint(&request).await,
        ApiRoute::SetMaintenance => diagnostics::set_maintenance(&request).await,
        ApiRoute::Secrets => secrets::list(&request),
        ApiRoute::SetSecret => secrets::set(&request).await,
        ApiRoute::DeleteSecret => secrets::delete(&request).await,
        ApiRoute::PutManagedSecret => secrets::put_managed(&request).await,
        ApiRoute::Keys => keys::list(&request),
        ApiRoute::CreateKey => keys::create(&request).await,
        ApiRoute::RevokeKey => keys::revoke(&request).await,
        ApiRoute::CatalogPage => super::node_catalog::page(&request),
        ApiRoute::ChangeAgentless => super::node_catalog::change_agentless(&request).await,
        ApiRoute::KvStatus => super::kv::status(&request),
        ApiRoute::KvChanges => super::kv::changes(&request).await,
        ApiRoute::ReadKv | ApiRoute::WriteKv | ApiRoute::NodeKv => {
            super::kv::handle(&request).await
        }
        ApiRoute::Sources => sources::list(&request),
        ApiRoute::ReportSources => sources::report(&request).await,
        ApiRoute::ReplaceSlot => super::scale::replace(&request).await,
        ApiRoute::PollPools => super::scale::poll(&request).await,
        ApiRoute::PrepareRollout => super::scale::prepare(&request).await,
        ApiRoute::PurgeUsage => usage::purge(&request).await,
        ApiRoute::Releases => super::rollouts::releases(&request),
        ApiRoute::StartRelease => super::rollouts::start(&request).await,
        ApiRoute::ReportOutcomes => super::rollouts::report_outcomes(&request).await,
        ApiRoute::Rollouts => super::rollouts::list(&request).await,
        ApiRoute::ChangeRollout => super::rollouts::act(&request).await,
        ApiRoute::SetPolicyGates => super::rollouts::set_gates(&request).await,
        ApiRoute::ScaleList => super::scale::list(&request).await,
        ApiRoute::ScaleDetail => super::scale::detail(&request).await,
        ApiRoute::OverrideScaling => super::scale::set_override(&request).await,
        ApiRoute::ResumeScaling => super::scale::resume(&request).await,
        ApiRoute::Usage => usage::query(&request).await,
        ApiRoute::ExportUsage => usage::export(&request).await,
        ApiRoute::UsageChains => usage::chains(&request).await,
        ApiRoute::VerifyUsage => usage::verify(&request).await,
        ApiRoute::UploadUsage => usage::upload(&request).await,
        ApiRoute::Quotas => usage::list_quotas(&request).await,
        ApiRoute::GrantQuota => usage::grant(&request).await,
        ApiRoute::Sites => sites::list(&request).await,
        ApiRoute::Kek => super::kek::status(&request).await,
        ApiRoute::RotateKek => super::kek::rotate(&request).await,
        ApiRoute::RotateLoginKeys => sites::rotate_login_keys(&request).await,
        ApiRoute::RenewSite => sites::renew(&request).await,
        ApiRoute::RevokeUser => sites::revoke_user(&request).await,
        ApiRoute::Groups => groups::list(&request),
        ApiRoute::Group => groups::get(&request).await,
        ApiRoute::SetGroup => groups::set(&request).await,
        ApiRoute::DeleteGroup => groups::delete(&request).await,
        ApiRoute::CreateGroupToken => groups::create_token(&request).await,
        ApiRoute::JoinGroup => group_join::join(&request).await,
        ApiRoute::UnblockHost => groups::unblock(&request).await,
        ApiRoute::DrainGroupHost => groups::drain(&request).await,
        ApiRoute::Explain => read::explain(&request).await,
        _ => Err(Failure::new(FailureKind::NotFound, "no_route", "the route has no handler")),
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
    let registry = server.registry.lock().unpoisoned();
    // The lock keeps a concurrent scrape from seeing these gauges while they are rebuilt.
    problems::update_metric(request);
    let state = node.cluster_state();
    server.metrics.sites.update(&state);
    server.metrics.usage.update(&state, mesh_net::clock::now());
    mesh_net::metrics::page(&registry, accept).map_err(|error| Failure::internal(&error))
}

fn open_stream(request: ApiRequest, stream: Option<Body>) -> Result<HandlerResponse, Failure> {
    use futures_util::TryStreamExt;
    if request.version != Version::HTTP_2 {
        let text = format!("the stream was opened over {:?}, expected HTTP/2", request.version);
        return Err(Failure::new(FailureKind::Invalid, "http2_required", text));
    }
    let node = nodes::calling_node(&request)?;
    // The agent would lose its secrets.
    super::kek::require_active(&request.server)?;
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
        Caller { node, peer, level: request.client_level },
        incoming,
    );
    Ok(HandlerResponse::of(Body::new(outgoing), BINARY, None))
}
