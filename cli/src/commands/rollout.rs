//! `mesh rollout`, and the gates of `mesh apply --confirm`.

mod capacity;
mod render;
pub(crate) mod start;
mod watch;

use std::time::Duration;

pub(crate) use capacity::CapacityArgs;
use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::api::{
    ApplyResponse, Extended, PolicyGatesRequest, PrepareRolloutRequest, ReleaseInfo, RolloutDetail,
    RolloutRequest, RolloutStatus,
};
use mesh_core::api_routes::route;
use mesh_core::name::ServiceName;
use mesh_core::rollout::{Gate, RolloutAction};
use mesh_net::client::Client;
use watch::Watch;

use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::time::parse_duration;

/// The subcommands of `mesh rollout`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
A service needs a [rollout.NAME] table. If the table names subsets, applying it starts a rollout. \
These commands never change the policy.

Examples:
  mesh rollout start orders --meta build=43
  mesh rollout status
  mesh rollout watch orders")]
#[non_exhaustive]
pub enum RolloutCommand {
    /// List rollouts, or compare the stable and canary subsets of one
    #[command(after_help = "Examples:\n  mesh rollout status\n  mesh rollout status orders")]
    #[non_exhaustive]
    Status {
        /// Service to show in detail
        service: Option<ServiceName>,
    },
    /// Follow a release; exit 0 if promoted, 1 if rolled back, 4 if it fails to start, 5 if superseded
    #[command(after_help = "Examples:\n  mesh rollout watch orders --max-wait 1h")]
    #[non_exhaustive]
    Watch {
        /// Service that has the rollout
        service: ServiceName,
        /// Exit 1 if it has not ended after this long, such as 1h; the rollout continues
        #[arg(long = "for", env = "MESH_ROLLOUT_WATCH_FOR", value_parser = parse_duration, value_name = "TIME")]
        limit: Option<Duration>,
    },
    /// Stay at the current step; the gates still apply
    #[command(after_help = "Examples:\n  mesh rollout pause orders")]
    #[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_PAUSE_MESSAGE")))]
    Pause(RolloutTarget),
    /// Continue after a pause
    #[command(after_help = "Examples:\n  mesh rollout resume orders")]
    #[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_RESUME_MESSAGE")))]
    Resume(RolloutTarget),
    /// Approve the next step, and take it now
    #[command(
        after_help = "Examples:\n  mesh rollout promote orders\n  mesh rollout promote orders --full"
    )]
    #[non_exhaustive]
    #[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_PROMOTE_MESSAGE")))]
    Promote {
        /// The rollout.
        #[command(flatten)]
        target: RolloutTarget,
        /// Skip all remaining steps and gates
        #[arg(long, env = "MESH_ROLLOUT_PROMOTE_FULL", value_parser = FalseyValueParser::new())]
        full: bool,
    },
    /// Return all traffic to the stable subset
    #[command(after_help = "Examples:\n  mesh rollout abort orders -m 'wrong totals'")]
    #[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_ABORT_MESSAGE")))]
    Abort(RolloutTarget),
    /// Start over from the first step after a rollback
    #[command(after_help = "Examples:\n  mesh rollout retry orders")]
    #[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_RETRY_MESSAGE")))]
    Retry(RolloutTarget),
}

/// The rollout that a command changes.
#[derive(Clone, Debug, Args)]
pub struct RolloutTarget {
    /// Service that has the rollout
    service: ServiceName,
    /// Reason, for the audit log
    #[arg(long, short)]
    message: Option<String>,
}

/// List the serving, retired and rejected releases
#[derive(Args)]
#[command(after_help = "Examples:\n  mesh rollout history\n  mesh rollout history orders")]
pub(crate) struct HistoryArgs {
    /// Show only this service
    service: Option<ServiceName>,
}

/// `mesh rollout history`.
pub(crate) async fn history(context: &Context) -> Result<(), CliError> {
    let Some(HistoryArgs { service }) = context.added_args()? else { return Ok(()) };
    let mut releases =
        context.client()?.route::<route::Releases>().with_level().send(&()).await?.value;
    releases.retain(|release| service.as_ref().is_none_or(|only| *only == release.service));
    context.output.show(&releases, || render::history(&releases, mesh_net::clock::now()))
}

/// `mesh rollout`.
pub(crate) async fn run(context: &Context, command: RolloutCommand) -> Result<(), CliError> {
    let client = context.client()?;
    let (RolloutTarget { service, message }, action) = match command {
        RolloutCommand::Status { service: None } => {
            let list = client.route::<route::Rollouts>().send_extended(&()).await?.value;
            return context
                .output
                .show(&list, || render::list(&list.body.rollouts, &list.companion));
        }
        RolloutCommand::Status { service: Some(service) } => {
            let status = fetch(&client, &service).await?;
            return context.output.show(&status, || render::detail(&status));
        }
        RolloutCommand::Watch { service, limit } => {
            let watch = Watch { context, client: &client, service: &service, limit };
            return watch.to_the_end().await;
        }
        RolloutCommand::Pause(target) => (target, RolloutAction::Pause),
        RolloutCommand::Resume(target) => (target, RolloutAction::Resume),
        RolloutCommand::Promote { target, full: false } => (target, RolloutAction::Promote),
        RolloutCommand::Promote { target, full: true } => (target, RolloutAction::PromoteFull),
        RolloutCommand::Abort(target) => (target, RolloutAction::Abort),
        RolloutCommand::Retry(target) => (target, RolloutAction::Retry),
    };
    let before = fetch(&client, &service).await?.body;
    if context.added_args::<CapacityArgs>()?.is_some_and(|args| !args.now) {
        capacity::wait(&client, &PrepareRolloutRequest::new(service.clone(), action)).await?;
    }
    // A promotion that is sent twice, or that races with the leader, must not skip a step.
    let expected = (action == RolloutAction::Promote).then_some(before.modified);
    let request = RolloutRequest { service, action, expected, message };
    let written = client.change_rollout(&request).await?;
    let after = fetch(&client, &request.service).await.ok();
    context.output.show(&written, || {
        after.map_or_else(
            || format!("rollout.{} is changed", request.service),
            |of| render::headline(&of),
        )
    })
}

/// Checks, before a policy is applied, that the servers will accept `gates` for it.
pub(super) async fn check_gates(client: &Client, gates: &[Gate]) -> Result<(), CliError> {
    let (count, max) = (gates.len(), Gate::COUNT_MAX);
    if count > max {
        return Err(CliError::Usage(format!(
            "--gate is given {count} times, expected at most {max}"
        )));
    }
    if count > 0 {
        client.rollouts().await?;
    }
    Ok(())
}

/// Sets `gates` for the version that an apply created, if it created one.
pub(super) async fn set_gates(
    client: &Client, applied: &ApplyResponse, gates: &[Gate],
) -> Result<(), CliError> {
    if gates.is_empty() || applied.confirm_until.is_none() {
        return Ok(());
    }
    let version = applied.version;
    let request =
        PolicyGatesRequest { version, gates: gates.iter().map(Gate::to_string).collect() };
    client.set_policy_gates(&request).await.inspect_err(|_| {
        note(&format!(
            "v{version} is active without gates; `mesh policy confirm --undo` rolls it back"
        ));
    })?;
    note(&format!("it will be rolled back sooner if a gate fails: {}", request.gates.join(", ")));
    Ok(())
}

/// The state of one rollout.
type FullStatus = Extended<RolloutStatus, RolloutDetail>;

async fn fetch(client: &Client, service: &ServiceName) -> Result<FullStatus, CliError> {
    find(client, service).await?.ok_or_else(|| no_rollout(service))
}

async fn find(client: &Client, service: &ServiceName) -> Result<Option<FullStatus>, CliError> {
    let mut list = client.route::<route::Rollouts>().send_extended(&()).await?.value;
    let status = list.body.rollouts.into_iter().find(|status| status.service == *service);
    let detail = list.companion.details.remove(service).unwrap_or_default();
    Ok(status.map(|status| Extended::new(status, detail)))
}

fn no_rollout(service: &ServiceName) -> CliError {
    CliError::Refused(format!(
        "{service} has no rollout: apply a [rollout.{service}] table, and run `mesh rollout start`"
    ))
}

/// Returns the releases of `service`, newest first.
async fn releases(client: &Client, service: &ServiceName) -> Result<Vec<ReleaseInfo>, CliError> {
    let mut all = client.route::<route::Releases>().with_level().send(&()).await?.value;
    all.retain(|release| release.service == *service);
    Ok(all)
}
