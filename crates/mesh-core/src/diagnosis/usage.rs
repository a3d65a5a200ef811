//! Finds usage that is being lost or soon would be, and quotas that are running out.

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::name::NodeName;
use crate::policy::{LimitKey, Mode, PolicyTable, QuotaUnit, UsageQuota};
use crate::remedy::{self, Remedy};
use crate::state::ClusterState;
use crate::time::UnixMillis;
use crate::usage::{Ledger, Period};

/// The used parts of a quota and of a share of the ledger from which they are reported.
const QUOTA_WARNING: f64 = 0.8;
const SHARE_WARNING: f64 = 0.6;

/// Customers use up their own allowances in the ordinary course, so those are left to the events.
pub(super) fn quotas(
    state: &ClusterState, now: UnixMillis,
) -> impl Iterator<Item = TrafficProblem> {
    let is_shared = |key: &LimitKey| matches!(key, LimitKey::Identity | LimitKey::Route);
    let quotas = state
        .tables::<UsageQuota>()
        .filter(move |it| it.mode == Mode::Enforce && it.key.iter().all(is_shared));
    quotas.filter_map(move |quota| {
        let most =
            state.used_parts(quota, now).reduce(f64::max).filter(|most| *most >= QUOTA_WARNING)?;
        let (service, end) = (&quota.service, Period::containing(quota.per, now).end());
        // Whole tenths of the limit, enough to end the warning.
        let tenths = ((most / QUOTA_WARNING - 1.0) * 10.0) as u64 + 1;
        let extra = quota.limit.count.div_ceil(10).saturating_mul(tenths);
        let amount = match quota.limit.unit {
            QuotaUnit::Requests => extra.to_string(),
            QuotaUnit::Bytes => format!("{}KiB", extra.div_ceil(1 << 10)),
        };
        // The list shows which caller or route needs it.
        let keys = String::from_iter(quota.key.iter().map(|key| format!(" --key {key}=VALUE")));
        let problem = ProblemKind::QuotaNearlyUsed.problem(
            format!("{} is {}% used, and renews at {end}", quota.id(), (most * 100.0).floor()),
            remedy::raise_quota(service, &quota.name, amount, keys),
        );
        Some(TrafficProblem { service: Some(service.clone()), ..problem })
    })
}

pub(super) fn shares(ledger: &Ledger) -> impl Iterator<Item = TrafficProblem> {
    let filling = ledger.shares().into_iter().filter(|(_, (_, part))| *part >= SHARE_WARNING);
    filling.map(|(service, (bytes, part))| {
        let problem = ProblemKind::LedgerFilling.problem(
            format!(
                "the usage of service {service} takes {} MiB, {}% of its share of the ledger; its daily totals expire early from 75%, and new values count as (other) from 100%",
                bytes >> 20,
                (part * 100.0).floor()
            ),
            remedy::purge_usage(service),
        );
        TrafficProblem { service: Some(service.clone()), ..problem }
    })
}

pub(super) fn problems(ledger: &Ledger) -> impl Iterator<Item = TrafficProblem> {
    let faults = ledger.faults.iter().map(|(node, fault)| {
        let message = format!("{node} keeps usage only in memory: {}", fault.message);
        problem(node, message, remedy::repair_disk(node))
    });
    faults.chain(ledger.old_agents.keys().map(|node| {
        let message = format!("{node} counts no usage: its agent is too old to meter");
        problem(node, message, remedy::upgrade_agent(node))
    }))
}

fn problem(node: &NodeName, message: String, fix: Remedy) -> TrafficProblem {
    TrafficProblem {
        node: Some(node.clone()),
        ..ProblemKind::MeteringFailing.problem(message, fix)
    }
}
