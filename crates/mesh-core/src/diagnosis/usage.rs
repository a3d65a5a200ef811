//! Finds hosts whose usage is being lost, or would be in a crash.

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::name::NodeName;
use crate::usage::Ledger;

pub(super) fn problems(ledger: &Ledger) -> impl Iterator<Item = TrafficProblem> {
    let faults = ledger.faults.iter().map(|(node, fault)| {
        let message = format!("{node} keeps usage only in memory: {}", fault.message);
        problem(
            node,
            message,
            format!("free space or repair the disk on {node} before its agent stops"),
        )
    });
    faults.chain(ledger.old_agents.keys().map(|node| {
        let message = format!("{node} counts no usage: its agent is too old to meter");
        problem(node, message, format!("upgrade mesh-agent on {node}"))
    }))
}

fn problem(node: &NodeName, message: String, fix: String) -> TrafficProblem {
    TrafficProblem {
        node: Some(node.clone()),
        ..ProblemKind::MeteringFailing.problem(message, fix)
    }
}
