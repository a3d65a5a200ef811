//! The output of `mesh rollout`.

use mesh_core::api::{ReleaseInfo, RolloutExtras, RolloutStatus, RolloutSubset};
use mesh_core::rollout::RolloutPhase;
use mesh_core::time::UnixMillis;

use super::FullStatus;
use crate::output::{green, red, sanitize, table};
use crate::util::numbers::{format_micros, percent};
use crate::util::time::relative;

const FAILED_TO_START: &str = "failed to start";
const UNSEEN_MAX: usize = 10;

pub(super) fn list(rollouts: &[RolloutStatus], extras: &RolloutExtras) -> String {
    if rollouts.is_empty() {
        return "no rollouts; apply a [rollout.NAME] table, and run `mesh rollout start`"
            .to_owned();
    }
    let share = |subset: &RolloutSubset| format!("{} {}%", subset.name, subset.percent);
    let rows = rollouts.iter().map(|one| {
        vec![
            one.service.to_string(),
            match extras.details.get(&one.service) {
                Some(detail) if detail.failed_to_start => FAILED_TO_START.to_owned(),
                _ => one.phase.as_str().to_owned(),
            },
            format!("{}/{}", one.step, one.steps.len()),
            share(&one.stable),
            share(&one.canary),
            sanitize(&one.message),
        ]
    });
    table(&["SERVICE", "PHASE", "STEP", "STABLE", "CANARY", "MESSAGE"], rows)
}

pub(super) fn history(releases: &[ReleaseInfo], now: UnixMillis) -> String {
    if releases.is_empty() {
        return "no releases; applying a [rollout.NAME] table starts the history".to_owned();
    }
    let rows = releases.iter().map(|one| {
        let meta = Vec::from_iter(one.meta.iter().map(|(key, value)| format!("{key}={value}")));
        vec![
            one.service.to_string(),
            one.subset.to_string(),
            sanitize(&meta.join(",")),
            one.state.as_str().to_owned(),
            one.instances.to_string(),
            relative(one.since, now),
            sanitize(&one.reason),
        ]
    });
    table(&["SERVICE", "SUBSET", "META", "STATE", "INSTANCES", "SINCE", "REASON"], rows)
}

/// Returns the phase, the step and the canary's share in one line.
pub(super) fn headline(status: &FullStatus) -> String {
    let RolloutStatus { service, phase, step, steps, canary, .. } = &status.body;
    let phase = match phase {
        _ if status.companion.failed_to_start => red(FAILED_TO_START),
        RolloutPhase::Promoted => green(phase.as_str()),
        RolloutPhase::RolledBack => red(phase.as_str()),
        RolloutPhase::Progressing | RolloutPhase::Paused => phase.as_str().to_owned(),
    };
    let (share, name) = (canary.percent, &canary.name);
    format!("{service}: {phase} at step {step} of {}, {share}% to {name}", steps.len())
}

/// Shows the stable subset and the canary side by side.
pub(super) fn detail(full: &FullStatus) -> String {
    let (status, detail) = (&full.body, &full.companion);
    let row = |label: &str, cell: &dyn Fn(&RolloutSubset) -> String| {
        vec![label.to_owned(), cell(&status.stable), cell(&status.canary)]
    };
    let latency = |of: &RolloutSubset| match of.requests {
        0 => "-".to_owned(),
        _ => format_micros(of.mean_latency_us),
    };
    let mut rows = vec![
        row("subset", &|of| of.name.to_string()),
        row("traffic", &|of| format!("{}%", of.percent)),
        row("healthy instances", &|of| of.instances.to_string()),
        row("requests", &|of| of.requests.to_string()),
        row("mean latency", &latency),
    ];
    let open = [detail.stable_connections, detail.canary_connections];
    if open != [0, 0] {
        rows.push(vec!["open connections".to_owned(), open[0].to_string(), open[1].to_string()]);
    }
    for (index, gate) in status.gates.iter().enumerate() {
        let outcome = if gate.starts_with("errors") { "failed" } else { "too slow" };
        rows.push(row(&sanitize(gate), &|of| match of.bad.get(index) {
            Some(0) if of.requests > 0 => format!("0 {outcome}"),
            Some(bad) if of.requests > 0 => {
                format!("{bad} {outcome} ({})", percent(*bad, of.requests))
            }
            Some(_) | None => "-".to_owned(),
        }));
    }
    let comparison = table(&["", "STABLE", "CANARY"], rows);
    let (headline, message) = (headline(full), sanitize(&status.message));
    let notes = unseen(full).into_iter().chain(hint(full));
    let text = format!("{headline}\n{message}\n\n{}", comparison.trim_end());
    notes.fold(text, |text, note| text + "\n\n" + &note)
}

/// Lists what stable serves and the canary has not seen.
pub(super) fn unseen(status: &FullStatus) -> Option<String> {
    let all = &status.companion.unseen;
    let first = sanitize(&all.chunks(UNSEEN_MAX).next()?.join(", "));
    let more = if all.len() > UNSEEN_MAX { "; --output json lists more" } else { "" };
    Some(format!("not yet seen by the canary: {first}{more}"))
}

/// Returns what the user can do next.
pub(super) fn hint(full: &FullStatus) -> Option<String> {
    let status = &full.body;
    let RolloutStatus { service, stable, .. } = status;
    Some(match status.phase {
        RolloutPhase::Progressing if status.needs_approval => {
            format!("to approve: mesh rollout promote {service}")
        }
        RolloutPhase::Progressing => return None,
        RolloutPhase::Paused => format!("to continue: mesh rollout resume {service}"),
        RolloutPhase::RolledBack => format!("to start over: mesh rollout retry {service}"),
        RolloutPhase::Promoted if full.companion.started_by_command => {
            format!("to go back to {}: mesh rollout undo {service}", stable.name)
        }
        RolloutPhase::Promoted => format!(
            "before you delete [rollout.{service}], stop {} and update the routes that name it",
            stable.name
        ),
    })
}
