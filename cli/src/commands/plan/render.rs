//! The text output of `mesh plan`.

use mesh_core::api::{
    AccessGain, FlipImpact, PlanExtras, PlanFinding, PlanResponse, PlanVerdict, RecordCoverage,
    RequestFlip, ShareChange, TargetReplay,
};
use mesh_core::recording::{DecisionStage, RecordTarget};
use mesh_core::time::UnixMillis;

use crate::output::{green, red, sanitize};
use crate::util::time::{coarse, relative};

/// The maximum number of flips under one heading, and of names in one list.
const FLIPS_MAX: usize = 25;
const NAMES_MAX: usize = 10;
const FINDINGS_MAX: usize = 100;

pub(super) fn plan(plan: &PlanResponse, extras: &PlanExtras, accepted: &[String]) -> String {
    let version = plan.dry_run.version;
    let warnings = plan.dry_run.warnings.iter().map(|text| format!("warning: {}", sanitize(text)));
    if plan.changes.is_empty() && plan.services.is_empty() {
        let first = format!("nothing changes: policy v{version} is active");
        return [first].into_iter().chain(warnings).collect::<Vec<_>>().join("\n");
    }
    let mut changes = vec![format!("Changes to policy v{version}:")];
    for change in &plan.changes {
        changes.extend(change.to_string().lines().map(|line| format!("  {line}")));
    }
    let affected = vec![
        format!("Services affected: {}", names(&plan.services)),
        format!("Hosts affected:    {}", names(&plan.hosts)),
    ];
    let mut sections = vec![changes, warnings.collect(), affected, share_lines(&extras.shares)];
    let groups = plan.replay.flips.chunk_by(|a, b| heading(a) == heading(b));
    sections.extend(groups.map(|flips| flip_lines(flips, plan.coverage.to)));
    let findings = &extras.findings;
    let is_accepted = !findings.is_empty() && findings.iter().all(|one| one.is_accepted(accepted));
    let conclusion =
        if is_accepted { "All findings are accepted.".to_owned() } else { conclusion(plan) };
    sections.extend([
        gain_lines(extras.gains.as_deref().unwrap_or_default()),
        replay_lines(plan),
        finding_lines(plan, findings, accepted),
        vec![conclusion],
    ]);
    sections.retain(|lines| !lines.is_empty());
    sections.iter().map(|lines| lines.join("\n")).collect::<Vec<_>>().join("\n\n")
}

fn heading(flip: &RequestFlip) -> &'static str {
    match (flip.impact, flip.depends_on.is_empty()) {
        (FlipImpact::Breaks, true) => "Flips to failing:",
        (FlipImpact::Breaks, false) => "May flip to failing:",
        (FlipImpact::Allows, true) => "Flips to allowed:",
        (FlipImpact::Allows, false) => "May flip to allowed:",
        (FlipImpact::Reroutes, true) => "Flips to another route:",
        (FlipImpact::Reroutes, false) => "May flip to another route:",
    }
}

fn flip_lines(flips: &[RequestFlip], now: UnixMillis) -> Vec<String> {
    let mut lines: Vec<String> =
        flips.iter().take(1).map(|flip| heading(flip).to_owned()).collect();
    for flip in flips.iter().take(FLIPS_MAX) {
        let (request, count) = match flip.method.as_str() {
            "" => ("TCP".to_owned(), quantity(flip.requests, "connection")),
            method => (format!("{method} {}", flip.path), quantity(flip.requests, "request")),
        };
        let (to, last) = (destination(&flip.target), relative(flip.last_seen.min(now), now));
        lines.push(format!("  {} -> {to}  {request}  ({count}, last seen {last})", flip.caller));
        lines.push(format!("    before: {}", flip.before));
        lines.push(format!("    after:  {}", flip.after));
        if !flip.depends_on.is_empty() {
            lines.push(format!("    depends on {}", names(&flip.depends_on)));
        }
    }
    if flips.len() > FLIPS_MAX {
        lines.push(format!("  and {} more; --output json lists them", flips.len() - FLIPS_MAX));
    }
    lines.iter().map(|line| sanitize(line)).collect()
}

fn replay_lines(plan: &PlanResponse) -> Vec<String> {
    let (targets, mut lines) = (&plan.replay.targets, Vec::new());
    if !targets.is_empty() {
        let decisions = quantity(total(plan, |one| one.requests), "decision");
        lines = coverage_lines(&format!("Replayed {decisions}"), &plan.coverage);
    }
    let empty = targets.iter().filter(|one| one.requests == 0);
    let mut empty: Vec<_> = empty.map(|one| destination(&one.target)).collect();
    empty.dedup();
    if !empty.is_empty() {
        lines.push(format!("  No requests are on record for {}.", names(&empty)));
    }
    if let settled @ 1.. = total(plan, |one| one.settled) {
        let settled = quantity(settled, "earlier request");
        lines.push(format!("  Watched requests of the same kind stand in for {settled}."));
    }
    if let unlisted @ 1.. = plan.replay.unlisted_flips {
        lines.push(format!("  Counted but not listed: {}.", quantity(unlisted, "flip")));
    }
    lines
}

fn share_lines(shares: &[ShareChange]) -> Vec<String> {
    let percent = |share: Option<f64>| share.map_or("no rollout".to_owned(), |it| format!("{it}%"));
    let lines = shares.iter().map(|one| {
        format!(
            "  {}/{}  {} -> {}",
            one.service,
            one.subset,
            percent(one.before),
            percent(one.after)
        )
    });
    shares.first().map(|_| "Shares of traffic:".to_owned()).into_iter().chain(lines).collect()
}

fn gain_lines(gains: &[AccessGain]) -> Vec<String> {
    let lines = gains.iter().map(|gain| sanitize(&format!("  {}: {}", gain.id, gain.message)));
    gains.first().map(|_| "Wider access:".to_owned()).into_iter().chain(lines).collect()
}

fn finding_lines(
    plan: &PlanResponse, findings: &[PlanFinding], accepted: &[String],
) -> Vec<String> {
    if findings.is_empty() {
        // A server of an earlier release only names what it does not judge.
        let text = format!("Not replayed: {}.", names(&plan.not_replayed));
        return plan.not_replayed.first().map(|_| text).into_iter().collect();
    }
    let mut findings = Vec::from_iter(findings);
    findings.sort_by_key(|finding| finding.is_accepted(accepted));
    let more = findings.len().checked_sub(FINDINGS_MAX).filter(|more| *more > 0);
    let more = more.map(|more| format!("  and {more} more; --output json lists them"));
    let lines = findings.into_iter().take(FINDINGS_MAX).map(|finding| {
        let PlanFinding { id, verdict, message, .. } = finding;
        let label = match verdict {
            _ if finding.is_accepted(accepted) => "accepted",
            PlanVerdict::Breaks => "breaks",
            PlanVerdict::MayBreak => "may break",
            PlanVerdict::Unknown | PlanVerdict::Passes => "unknown",
        };
        sanitize(&format!("  {label:9}  {id}: {message}"))
    });
    ["Findings:".to_owned()].into_iter().chain(lines).chain(more).collect()
}

/// Describes the recorded period in a sentence that begins with `start`, and then its gaps.
pub(in crate::commands) fn coverage_lines(start: &str, coverage: &RecordCoverage) -> Vec<String> {
    let RecordCoverage { from, to, gaps } = coverage;
    let mut lines =
        vec![format!("{start} from the last {} (since {from}).", coarse(to.since(*from)))];
    for (silent, text) in
        [(true, "Hosts that are unreachable or too old to record"), (false, "Gaps in the record")]
    {
        let hosts = gaps.iter().filter(|gap| gap.silent == silent);
        let hosts: Vec<_> =
            hosts.map(|gap| format!("{} ({})", gap.node, coarse(gap.missing_ms))).collect();
        if !hosts.is_empty() {
            lines.push(format!("  {text}: {}.", names(&hosts)));
        }
    }
    lines
}

fn conclusion(plan: &PlanResponse) -> String {
    let (breaks, may_break) = (total(plan, |one| one.breaks), total(plan, |one| one.may_break));
    let recorded = |count| quantity(count, "recorded request");
    match plan.verdict {
        PlanVerdict::Breaks if breaks == 0 => red("Requests would fail."),
        PlanVerdict::MayBreak if may_break == 0 => red("Requests may fail."),
        PlanVerdict::Unknown if !plan.not_replayed.is_empty() => red("The effect is unknown."),
        PlanVerdict::Breaks if may_break > 0 => {
            red(&format!("{} would fail, and {may_break} more may fail.", recorded(breaks)))
        }
        PlanVerdict::Breaks => red(&format!("{} would fail.", recorded(breaks))),
        PlanVerdict::MayBreak => red(&format!("{} may fail.", recorded(may_break))),
        PlanVerdict::Unknown => {
            red("The effect is unknown: the change restricts requests that are not on record.")
        }
        PlanVerdict::Passes if !plan.not_replayed.is_empty() => {
            "The replay found no failure, but it does not cover the whole change.".to_owned()
        }
        PlanVerdict::Passes if plan.replay.targets.is_empty() => {
            "No access or routing decision changes, and no other setting is known to fail requests."
                .to_owned()
        }
        PlanVerdict::Passes if total(plan, |one| one.requests) == 0 => {
            "There are no requests to replay.".to_owned()
        }
        PlanVerdict::Passes
            if !plan.coverage.gaps.is_empty()
                || plan.replay.targets.iter().any(|one| one.requests == 0) =>
        {
            "No recorded request would fail, but the record is incomplete.".to_owned()
        }
        PlanVerdict::Passes => {
            let period = coarse(plan.coverage.to.since(plan.coverage.from));
            green(&format!("No recorded request would fail. The record covers {period}."))
        }
    }
}

/// Says how to go on after a plan that does not pass.
pub(super) fn hint(
    plan: &PlanResponse, open: &[&PlanFinding], has_watched: bool, wants_file: bool,
) -> String {
    let can_settle = plan
        .replay
        .flips
        .iter()
        .any(|flip| flip.impact == FlipImpact::Breaks && flip.is_watchable());
    let watch = match plan.verdict == PlanVerdict::MayBreak && can_settle && !has_watched {
        true => "--watch 10m evaluates the files on live requests; ",
        false => "",
    };
    let unsaved = if wants_file { "the plan was not saved\n" } else { "" };
    let flags = open.iter().take(NAMES_MAX).map(|it| format!("--accept-finding {} ", word(&it.id)));
    let mut each = String::from_iter(flags);
    each.extend((!open.is_empty()).then_some("or for all findings "));
    format!("{unsaved}hint: {watch}if the change is intended, add {each}--accept")
}

/// Returns `id` as one word of a shell command. A path in it may come from any client.
fn word(id: &str) -> String {
    match id.chars().all(|it| it.is_ascii_alphanumeric() || "/._-:@%+=".contains(it)) {
        true => id.to_owned(),
        false => format!("'{}'", sanitize(id).replace('\'', r"'\''")),
    }
}

fn total(plan: &PlanResponse, count: fn(&TargetReplay) -> u64) -> u64 {
    plan.replay.targets.iter().map(count).sum()
}

fn destination(target: &RecordTarget) -> String {
    match &target.stage {
        DecisionStage::Access | DecisionStage::Route => target.service.to_string(),
        DecisionStage::Site(site) => format!("site {site}"),
    }
}

pub(in crate::commands) fn quantity(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Lists the first of `items`, and says how many more there are.
pub(super) fn names(items: &[impl ToString]) -> String {
    let shown: Vec<_> = items.iter().take(NAMES_MAX).map(ToString::to_string).collect();
    match items.len() {
        0 => "none".to_owned(),
        1..=NAMES_MAX => sanitize(&shown.join(", ")),
        all => format!("{} and {} more", sanitize(&shown.join(", ")), all - NAMES_MAX),
    }
}
