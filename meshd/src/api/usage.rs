//! Handlers for usage and quotas.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{
    ChainAudit, GrantQuotaRequest, UsageChain, UsageChains, UsageExportRequest, UsageFormat,
    UsagePositions, UsageQuery, UsageUpload,
};
use mesh_core::command::{CommandKind, TableChange, UsageChange1};
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{CalendarUnit, LimitKey, UsageQuota};
use mesh_core::query::AgentQuery;
use mesh_core::state::ClusterState;
use mesh_core::trust::{Principal, may_write};
use mesh_core::usage::{
    Account, ChainId, SEPARATOR, StoredChain, UsageBatch, VerifiedRecord, audit_chain,
};
use mesh_net::clock;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, write, write_table};
use super::request::ApiRequest;
use super::secrets::{is_listed, is_visible};
use crate::query;
use crate::usage::export::Exporter;
use crate::usage::quotas;
use crate::usage::report::{self, PricedReport, ReportError};

const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// The maximum number of lines, and of lost chains, in one upload.
const UPLOAD_ITEMS_MAX: usize = 1_000;
const FAULT_CHARS_MAX: usize = 512;
/// Limits how many reports are computed at once, because each can read the whole ledger.
static REPORT_PERMITS: Semaphore = Semaphore::const_new(2);

impl From<ReportError> for Failure {
    fn from(error: ReportError) -> Self {
        Self::field("query", error.to_string())
    }
}

pub(super) async fn query(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    with_report(request, (request.json()?, false), |state, _, (report, _)| {
        HandlerResponse::json(report, state.revision)
    })
    .await
}

pub(super) async fn export(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let UsageExportRequest { mut query, format } = request.json()?;
    query.per = query.per.or(match format {
        UsageFormat::Csv => None,
        UsageFormat::Focus => Some(CalendarUnit::Month),
        UsageFormat::CloudEvents => Some(CalendarUnit::Day),
    });
    let render =
        move |state: &ClusterState, query: &UsageQuery, (report, prices): &PricedReport| {
            let mesh = state.mesh.as_ref().ok_or_else(Failure::not_initialised)?;
            let (trust_domain, peers) = (&mesh.trust_domain.to_string(), state.peers().iter());
            let peers = peers.filter(|(_, peer)| peer.mesh.trust.trust_domain == mesh.trust_domain);
            let since = peers.map(|(_, peer)| peer.since).min();
            let ledger = query.by.is_none().then(|| state.ledger());
            let exporter = Exporter {
                report,
                prices,
                filter: &query.filter,
                ledger,
                trust_domain,
                shared_since: since.map(|since| (mesh.datacenter.as_str(), since)),
                now: clock::now(),
            };
            HandlerResponse::json(&exporter.export(format)?, state.revision)
        };
    with_report(request, (query, format == UsageFormat::Focus), render).await
}

async fn with_report(
    request: &ApiRequest, (query, by_price): (UsageQuery, bool),
    render: impl FnOnce(&ClusterState, &UsageQuery, &PricedReport) -> Result<HandlerResponse, Failure>
    + Send
    + 'static,
) -> Result<HandlerResponse, Failure> {
    let principal = request.principal.clone();
    check_visible(&principal, query.service.as_ref())?;
    let permit = REPORT_PERMITS.acquire().await;
    let (state, now) = (current_state(request).await?, clock::now());
    let compute = move || {
        let _permit = permit;
        let is_selected = |service: &ServiceName| {
            is_visible(&principal, service)
                && query.service.as_ref().is_none_or(|only| only == service)
        };
        report::check_meter(&state, &query, is_selected)?;
        let (mut report, prices) =
            report::report(state.ledger(), (&query, by_price), now, is_selected)?;
        report.gaps = report::gaps(&state, now, is_selected);
        report.gaps.retain(|gap| gap.from < report.to && gap.to >= report.from);
        render(&state, &query, &(report, prices))
    };
    spawn_blocking(compute).await?
}

pub(super) async fn upload(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let UsageUpload { epoch, started_at, mut fault, lost, chain, lines } = request.json()?;
    if lines.len().max(lost.len()) > UPLOAD_ITEMS_MAX {
        return Err(Failure::field(
            "lines",
            format!("expected at most {UPLOAD_ITEMS_MAX} lines and lost chains"),
        ));
    }
    if let Some(fault) = &mut fault {
        fault.message = fault.message.chars().take(FAULT_CHARS_MAX).collect();
    }
    let (node, state) = (calling_node(request)?, request.server.node.cluster_state());
    let sender = node.clone();
    let verify =
        move || Vec::from_iter(lines.iter().map(|line| verify_line(&state, &sender, chain, line)));
    let records = spawn_blocking(verify).await?;
    let batch = UsageBatch { epoch, node: node.clone(), started_at, fault, lost, chain, records };
    request
        .propose(CommandKind::ChangeUsage1(Box::new(UsageChange1::Add(batch))))
        .await?
        .revision()?;
    let state = current_state(request).await?;
    let chains = || state.ledger().chains_of(&node);
    let positions = UsagePositions {
        open: chains()
            .filter(|(_, head)| !head.is_closed)
            .map(|(id, head)| (id, head.number))
            .collect(),
        closed: chains().filter(|(_, head)| head.is_closed).map(|(id, _)| id).collect(),
        forgotten: state.ledger().forgotten.get(&node).copied().unwrap_or(0),
    };
    HandlerResponse::json(&positions, state.revision)
}

/// Returns the record in `line` if it belongs to `chain` and `node` signed it.
fn verify_line(
    state: &ClusterState, node: &NodeName, chain: ChainId, line: &str,
) -> Option<VerifiedRecord> {
    // The keys differ if the host has joined again.
    let first_key = state.ledger().chains.get(&(node.clone(), chain)).map(|head| head.key);
    let keys = [first_key, state.nodes.get(node).map(|node| node.key)];
    mesh_net::usage::verify(line).filter(|VerifiedRecord { record, key, .. }| {
        record.node == *node && record.chain == chain && keys.contains(&Some(*key))
    })
}

pub(super) async fn chains(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = current_state(request).await?;
    let list = move || {
        let chains =
            state.ledger().chains.keys().cloned().map(|(node, chain)| UsageChain { node, chain });
        let (balanced, gaps) =
            (state.ledger().is_balanced(), report::gaps(&state, clock::now(), |_| true));
        HandlerResponse::json(
            &UsageChains { balanced, chains: chains.collect(), gaps },
            state.revision,
        )
    };
    spawn_blocking(list).await?
}

pub(super) async fn verify(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let UsageChain { node, chain } = request.json()?;
    let state = current_state(request).await?;
    let head = state.ledger().chains.get(&(node.clone(), chain)).cloned();
    let head = head.ok_or_else(|| Failure::not_found("chain", format!("{node}/{chain}")))?;
    let stored = if state.nodes.contains_key(&node) {
        fetch_chain(request, &node, chain).await
    } else {
        Ok(StoredChain::Expired)
    };
    let audit = move || {
        let problem = match &stored {
            Ok(StoredChain::Text(text)) => {
                audit_chain(&head, text.lines().map(|line| verify_line(&state, &node, chain, line)))
            }
            Ok(StoredChain::Missing) => Some("the file is missing".to_owned()),
            Ok(StoredChain::Expired) => None,
            Err(error) => Some(format!("cannot be read: {error}")),
        };
        let expired = stored == Ok(StoredChain::Expired);
        HandlerResponse::json(
            &ChainAudit { records: head.number, expired, problem },
            state.revision,
        )
    };
    spawn_blocking(audit).await?
}

async fn fetch_chain(
    request: &ApiRequest, node: &NodeName, chain: ChainId,
) -> Result<StoredChain, String> {
    let queries = &request.server.queries;
    let _permit =
        queries.dispatcher.acquire_permit(&request.principal).map_err(|error| error.to_string())?;
    let bytes = query::fetch_document(queries, node, AgentQuery::UsageChain(chain)).await;
    serde_json::from_slice(&bytes.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())
}

pub(super) async fn list_quotas(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    check_visible(&request.principal, request.query.service.as_ref())?;
    let permit = REPORT_PERMITS.acquire().await;
    let state = current_state(request).await?;
    let listed = Vec::from_iter(
        state.tables::<UsageQuota>().filter(|quota| is_listed(request, &quota.service)).cloned(),
    );
    let list = move || {
        let _permit = permit;
        let all = listed.iter().map(|quota| quotas::status(&state, quota, clock::now()));
        HandlerResponse::json(&Vec::from_iter(all), state.revision)
    };
    spawn_blocking(list).await?
}

pub(super) async fn grant(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let GrantQuotaRequest { service, name, key, amount, replace } = request.json()?;
    let id = format!("quota.{service}/{name}");
    if !may_write(&request.principal, &service) {
        let text = format!("{} may not change {id}", request.principal);
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    let state = current_state(request).await?;
    let quota =
        state.tables::<UsageQuota>().find(|quota| quota.service == service && quota.name == name);
    let quota = quota.ok_or_else(|| Failure::not_found("quota", format!("{service}/{name}")))?;
    if amount.unit != quota.limit.unit && amount.count > 0 {
        let text = format!(
            "{id} counts {}, expected an amount such as {}",
            quota.limit.unit.as_str(),
            quota.limit
        );
        return Err(Failure::field("amount", text));
    }
    let (account, names) = (
        Account::of_quota(quota, clock::now()),
        Vec::from_iter(quota.key.iter().map(LimitKey::to_string)),
    );
    let row: Option<String> =
        names.iter().map(|name| Some(format!("{}{SEPARATOR}", key.get(name)?))).collect();
    let Some(row) = row.filter(|row| key.len() == names.len() && account.is_well_formed(row))
    else {
        let text = format!(
            "{id} has the keys {names:?}, expected one value for each, as `mesh service quota list` shows it"
        );
        return Err(Failure::field("key", text));
    };
    let change = UsageChange1::Grant { account, row, amount: amount.count, replace };
    write(request, CommandKind::ChangeUsage1(Box::new(change))).await
}

pub(super) async fn purge(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write_table(request, TableChange::PurgeUsage(request.json()?)).await
}

fn check_visible(principal: &Principal, service: Option<&ServiceName>) -> Result<(), Failure> {
    let Some(service) = service.filter(|service| !is_visible(principal, service)) else {
        return Ok(());
    };
    Err(Failure::new(
        FailureKind::Forbidden,
        "forbidden",
        format!("{principal} may not see the usage of {service}"),
    ))
}

/// Returns a state with every completed write, because a bill must not come from a stale server.
async fn current_state(request: &ApiRequest) -> Result<Arc<ClusterState>, Failure> {
    request.server.node.linearizable(CATCH_UP_MAX).await?;
    Ok(request.server.node.cluster_state())
}
