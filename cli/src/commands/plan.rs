//! `mesh plan`.

mod render;
pub(super) mod saved;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::api::{
    AccessGain, ApplyRequest, PlanRequest, PlanVerdict, PlannedChange, PolicyWatchRequest,
    ScopedApplyRequest,
};
use mesh_core::api_routes::route;
use mesh_core::recording::{PolicyWatch, RETENTION_MS};
use mesh_core::time::UnixMillis;
use mesh_net::client::{Client, ClientError};
pub(super) use render::{coverage_lines, quantity};

use super::apply::apply_error;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::files::{check_policy, collect};
use crate::util::time::{coarse, parse_duration, whole_seconds};

/// The arguments of `mesh plan`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exits with 1 if recorded requests that pass now would or may fail, or if the effect of a change is \
unknown.

Examples:
  mesh plan policy/
  mesh plan policy/ --watch 10m
  mesh plan policy/ --accept-finding service.orders/timeout
  mesh plan policy/ --prune --out change.plan && mesh apply change.plan")]
#[non_exhaustive]
pub struct PlanArgs {
    /// Files, directories (searched recursively for *.toml), or - for standard input
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// Team or repository that the files come from, as in `mesh apply`
    #[arg(long, env = "MESH_PLAN_SOURCE", value_name = "NAME")]
    pub source: Option<String>,
    /// Plan to delete the applied files of the same source that are not among the given files
    #[arg(long, env = "MESH_PLAN_PRUNE", value_parser = FalseyValueParser::new())]
    pub prune: bool,
    /// Plan to replace a file even with an empty or unrelated one
    #[arg(long, env = "MESH_PLAN_FORCE", value_parser = FalseyValueParser::new())]
    pub force: bool,
    /// How far back to replay requests
    #[arg(long, env = "MESH_PLAN_SINCE", default_value = "35d", value_parser = parse_since, value_name = "TIME")]
    pub since: Duration,
    /// First evaluate the files on live requests for this long (up to 24h), without enforcing them
    #[arg(long, env = "MESH_PLAN_WATCH", value_parser = parse_watch, value_name = "TIME")]
    pub watch: Option<Duration>,
    /// Save the plan for `mesh apply`, unless the exit code is 1; the name must end in .plan
    #[arg(long, env = "MESH_PLAN_OUT", value_parser = saved::parse_path, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Exit with 0 even if requests would fail
    #[arg(long, env = "MESH_PLAN_ACCEPT", value_parser = FalseyValueParser::new())]
    pub accept: bool,
}

/// Further arguments of `mesh plan`.
#[derive(Args, Default)]
pub(crate) struct FindingArgs {
    /// Do not fail for the finding with this ID; repeat for others
    #[arg(long, env = "MESH_PLAN_ACCEPT_FINDING", value_name = "ID", value_delimiter = ',')]
    accept_finding: Vec<String>,
    /// Also exit with 1 if the change gives anyone more access
    #[arg(long, env = "MESH_PLAN_FAIL_ON_WIDENING", value_parser = FalseyValueParser::new())]
    fail_on_widening: bool,
}

/// How much longer than other requests a plan may take.
pub(super) const REPLAY_WAIT: Duration = Duration::from_secs(30);

pub(crate) async fn run(context: &Context, args: PlanArgs) -> Result<(), CliError> {
    let mut files = collect(&args.paths)?;
    let checked = check_policy(&files);
    if !checked.errors.is_empty() {
        return Err(CliError::Files(checked.errors));
    }
    let apply = ApplyRequest {
        expected: None,
        files: checked.policy.into_iter().map(|file| (file.name, file.text)).collect(),
        prune: args.prune,
        dry_run: true,
        message: String::new(),
        confirm_seconds: None,
    };
    let apply = ScopedApplyRequest::new(apply, args.source, args.force);
    for file in &mut files {
        file.name = apply.stored_name(&file.name);
    }
    let (client, explain) = (context.client()?, |error| apply_error(error, &files));
    let watched_since = match args.watch {
        Some(duration) => watch(&client, apply.clone(), duration).await.map_err(explain)?,
        None => None,
    };
    let since_seconds = Some(whole_seconds("since", args.since));
    let request =
        PlanRequest { change: PlannedChange::Apply(apply.clone()), since_seconds, watched_since };
    let call = client.route::<route::PlanPolicy>().idempotent().extra_time(REPLAY_WAIT);
    let response = call.send_extended(&request).await.map_err(explain)?.value;
    let FindingArgs { accept_finding: accepted, fail_on_widening } =
        context.added_args()?.unwrap_or_default();
    context
        .output
        .show(&response, || render::plan(&response.body, &response.companion, &accepted))?;
    let (plan, findings) = (response.body, response.companion.findings);
    let gains = response.companion.gains;
    let ids = || {
        findings
            .iter()
            .flat_map(|finding| finding.group.iter().chain([&finding.id]))
            .chain(gains.iter().flatten().map(|gain| &gain.id))
    };
    for id in accepted.iter().filter(|id| ids().all(|known| known != *id)) {
        note(&format!("warning: the plan has no finding {id:?}"));
    }
    let open = Vec::from_iter(findings.iter().filter(|finding| !finding.is_accepted(&accepted)));
    // A server of an earlier release lists no findings.
    let is_accepted = args.accept || !findings.is_empty() && open.is_empty();
    if plan.verdict != PlanVerdict::Passes && !is_accepted {
        note(&render::hint(&plan, &open, args.watch.is_some(), args.out.is_some()));
        return Err(CliError::No);
    }
    if fail_on_widening {
        refuse_gains(gains, &accepted)?;
    }
    match &args.out {
        Some(path) => saved::write(&client, path, apply, plan.dry_run).await,
        None => Ok(()),
    }
}

fn refuse_gains(gains: Option<Vec<AccessGain>>, accepted: &[String]) -> Result<(), CliError> {
    let too_old =
        || CliError::Refused("this server does not say who gains access: upgrade it".to_owned());
    let mut open = Vec::from_iter(gains.ok_or_else(too_old)?.into_iter().map(|gain| gain.id));
    open.retain(|id| !accepted.contains(id));
    open.dedup();
    if open.is_empty() {
        return Ok(());
    }
    let ids = sanitize(&open.join(",")).replace('\'', r"'\''");
    Err(CliError::Refused(format!(
        "the change widens access: if that is intended, add --accept-finding '{ids}'"
    )))
}

/// Has the agents evaluate `apply` until `duration` has passed or the user interrupts. Returns when
/// they started, or `None` if there is nothing to evaluate.
async fn watch(
    client: &Client, apply: ScopedApplyRequest, duration: Duration,
) -> Result<Option<UnixMillis>, ClientError> {
    let seconds = whole_seconds("watch", duration);
    let started = client.watch_policy(&PolicyWatchRequest { apply, seconds }).await?;
    if started.services.is_empty() {
        note("nothing to watch: no rule or route changes");
        return Ok(None);
    }
    if !started.missing.is_empty() {
        let hosts = render::names(&started.missing);
        note(&format!("warning: these hosts are unreachable or too old to watch: {hosts}"));
    }
    let (services, time) = (render::names(&started.services), coarse(seconds * 1000));
    // The branches are polled in order, so Ctrl-C is handled before it is offered.
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {}
        () = async {
            note(&format!("watching requests to {services} for {time}; press Ctrl-C to finish early"));
            tokio::time::sleep(duration).await;
        } => {}
    }
    Ok(Some(started.since))
}

pub(super) fn parse_since(text: &str) -> Result<Duration, String> {
    parse_up_to(text, RETENTION_MS / 1000, "35d")
}

fn parse_watch(text: &str) -> Result<Duration, String> {
    parse_up_to(text, PolicyWatch::SECONDS_MAX, "24h")
}

fn parse_up_to(text: &str, seconds_max: u64, max: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    let is_valid = (1..=seconds_max).contains(&duration.as_secs());
    if is_valid { Ok(duration) } else { Err(format!("found {text:?}, expected 1s to {max}")) }
}
