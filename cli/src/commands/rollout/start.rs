//! `mesh rollout start` and `mesh rollout undo`: a whole release in one command.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Args;
use mesh_core::api::{PrepareRolloutRequest, ReleaseInfo, RolloutRequest, RolloutStatus};
use mesh_core::api_routes::route;
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::policy::Meta;
use mesh_core::rollout::{ReleaseStart, ReleaseState, RolloutAction, RolloutPhase};
use mesh_net::client::Client;

use super::watch::{
    EXIT_FAILED_TO_START, EXIT_NEEDS_APPROVAL, EXIT_UNFINISHED, POLL_EVERY, Watch, WatchEnd,
};
use super::{capacity, fetch, find, releases, render};
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::time::parse_duration;

/// A build that has stopped counts as healthy until its checks have failed. By default, that takes
/// three probes, five seconds apart.
const CHECKS_FAIL_WITHIN: Duration = Duration::from_secs(17);

/// Release a build step by step, and wait for the result
#[derive(Args)]
#[command(after_help = "\
The service needs a [rollout.NAME] table without `from` and `to`. Whatever serves is the stable \
version. Running the command again for the same build follows its release.

Exits with 0 if the build is promoted, 1 if it is rolled back or COMMAND fails, 4 if it fails to \
start, 5 if another build supersedes it, 6 if it waits for approval, and 7 after --max-wait.

Examples:
  mesh rollout start orders --meta build=43
  mesh rollout start orders --meta build=43 -- ansible-playbook deploy.yml -e build=43")]
#[command(mut_arg("meta", |arg| arg.required(true).env("MESH_ROLLOUT_START_META")))]
#[command(mut_arg("max_wait", |arg| arg.env("MESH_ROLLOUT_START_MAX_WAIT")))]
#[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_START_MESSAGE")))]
pub(crate) struct StartArgs {
    #[command(flatten)]
    release: ReleaseArgs,
}

/// Go back to an earlier build, as soon as that is healthy
#[derive(Args)]
#[command(after_help = "\
Without --meta, ends a running release, or else returns to the build that served before. The gates \
do not apply. The build's instances or pools must still be registered, unless COMMAND deploys \
them. Exits with 4 if the build turns out not to run.

Examples:
  mesh rollout undo orders
  mesh rollout undo orders --meta build=41 -- ansible-playbook deploy.yml -e build=41")]
#[command(mut_arg("meta", |arg| arg.env("MESH_ROLLOUT_UNDO_META")))]
#[command(mut_arg("max_wait", |arg| arg.env("MESH_ROLLOUT_UNDO_MAX_WAIT")))]
#[command(mut_arg("message", |arg| arg.env("MESH_ROLLOUT_UNDO_MESSAGE")))]
pub(crate) struct UndoArgs {
    #[command(flatten)]
    release: ReleaseArgs,
}

#[derive(Args)]
struct ReleaseArgs {
    /// Service to release
    service: ServiceName,
    /// Metadata that the build's instances have, such as build=43; repeat for more
    #[arg(long, value_parser = parse_pair, value_name = "NAME=VALUE")]
    meta: Vec<(String, String)>,
    /// Stop waiting after this long, such as 1h; the release continues
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    max_wait: Option<Duration>,
    /// Reason, for the audit log
    #[arg(long, short)]
    message: Option<String>,
    /// Command that deploys the build, such as a playbook
    #[arg(last = true, value_name = "COMMAND")]
    deploy: Vec<OsString>,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a key and a value, such as build=43")]
struct InvalidPair;

#[derive(Debug, thiserror::Error)]
enum DeployError {
    #[error("{0} has failed ({1})")]
    Failed(String, std::process::ExitStatus),
    #[error("{0} cannot be run: {1}")]
    NotRun(String, std::io::Error),
}

fn parse_pair(text: &str) -> Result<(String, String), InvalidPair> {
    let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or(InvalidPair)
}

/// `mesh rollout start`.
pub(crate) async fn start(context: &Context) -> Result<(), CliError> {
    let Some(StartArgs { release }) = context.added_args()? else { return Ok(()) };
    let (client, meta) = (context.client()?, release.meta()?);
    release.begin(&client, &meta).await?;
    release.deploy_or_abort(&client, &meta).await?;
    let watch = release.watch(context, &client);
    match watch.until(Some(meta), |status| status.needs_approval).await? {
        WatchEnd::Promoted => Ok(()),
        WatchEnd::Reached => Err(CliError::Exited(EXIT_NEEDS_APPROVAL)),
        WatchEnd::TimedOut => Err(unfinished(&watch)),
    }
}

/// `mesh rollout undo`.
pub(crate) async fn undo(context: &Context) -> Result<(), CliError> {
    let Some(UndoArgs { release }) = context.added_args()? else { return Ok(()) };
    let (client, service) = (context.client()?, &release.service);
    let status = fetch(&client, service).await?.body;
    let history = releases(&client, service).await?;
    let target = release.undo_target(&status, &history)?;
    if target.state != ReleaseState::Serving && target.instances == 0 && release.deploy.is_empty() {
        let has_pools = client.scale_detail(service).await.is_ok_and(|it| !it.subsets.is_empty());
        if !has_pools {
            return Err(CliError::Refused(format!(
                "{} has no instance any more: give the command that deploys it after --",
                target.subset
            )));
        }
    }
    // The build gets no further traffic yet, so a deploy that fails changes nothing.
    release.run_deploy().await.map_err(|error| CliError::Refused(error.to_string()))?;
    let mut watched_until = Instant::now();
    if target.state != ReleaseState::Serving {
        if target.instances > 0 {
            watched_until += CHECKS_FAIL_WITHIN;
        }
        release.begin(&client, &target.meta).await?;
        let watch = release.watch(context, &client);
        match watch.until(Some(target.meta.clone()), |now| now.canary.instances > 0).await? {
            WatchEnd::Promoted => return Ok(()),
            WatchEnd::Reached => release.act(&client, &target.meta, RolloutAction::PromoteFull),
            WatchEnd::TimedOut => return Err(unfinished(&watch)),
        }
        .await?;
    } else if let Some(canary) = history.iter().find(|it| it.state == ReleaseState::Canary) {
        release.act(&client, &canary.meta, RolloutAction::Abort).await?;
    }
    // A build that has just been deployed needs its first checks.
    let started_by = Instant::now() + CHECKS_FAIL_WITHIN;
    while !release.deploy.is_empty()
        && Instant::now() < started_by
        && is_down(&fetch(&client, service).await?.body, &target.subset)
    {
        tokio::time::sleep(POLL_EVERY).await;
    }
    confirm_health(&client, service, &target.subset, watched_until).await?;
    let after = fetch(&client, service).await?;
    let line = format!("{}\n{} serves", render::headline(&after), target.subset);
    context.output.line(&after, || Some(line.clone()))
}

/// Fails if `build` has no healthy instance, now or before `deadline`.
async fn confirm_health(
    client: &Client, service: &ServiceName, build: &SubsetName, deadline: Instant,
) -> Result<(), CliError> {
    if Instant::now() < deadline {
        note("the traffic has moved; waiting for the health checks to confirm the build");
    }
    loop {
        match fetch(client, service).await {
            Err(CliError::Unavailable(_)) if Instant::now() < deadline => {}
            status => {
                if is_down(&status?.body, build) {
                    note(&format!(
                        "{build} has no healthy instance, and serves only once you start it"
                    ));
                    return Err(CliError::Exited(EXIT_FAILED_TO_START));
                }
            }
        }
        if Instant::now() >= deadline {
            return Ok(());
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn is_down(status: &RolloutStatus, build: &SubsetName) -> bool {
    [&status.stable, &status.canary].iter().any(|side| side.name == *build && side.instances == 0)
}

fn unfinished(watch: &Watch<'_>) -> CliError {
    note(&watch.unfinished());
    CliError::Exited(EXIT_UNFINISHED)
}

impl ReleaseArgs {
    fn meta(&self) -> Result<Meta, CliError> {
        let meta = Meta::from_iter(self.meta.iter().cloned());
        match meta.len() == self.meta.len() {
            true => Ok(meta),
            false => Err(CliError::Usage("--meta has the same key twice".to_owned())),
        }
    }

    /// Returns the build in `history` that `mesh rollout undo` goes back to.
    fn undo_target<'a>(
        &self, status: &RolloutStatus, history: &'a [ReleaseInfo],
    ) -> Result<&'a ReleaseInfo, CliError> {
        let (service, wanted) = (&self.service, self.meta()?);
        let is_running = !status.phase.is_final();
        let usual = if is_running { ReleaseState::Serving } else { ReleaseState::Retired };
        let target = history.iter().find(|known| match wanted.is_empty() {
            true => known.state == usual,
            false => known.meta == wanted,
        });
        // An earlier undo may still wait for the build.
        let is_kept = |state| match state {
            ReleaseState::Canary => status.step == 0,
            other => [ReleaseState::Serving, ReleaseState::Retired].contains(&other),
        };
        let Some(target) = target.filter(|known| is_kept(known.state)) else {
            let found = match target {
                Some(known) => {
                    format!("{} is {}, so it needs the gates", known.subset, known.state.as_str())
                }
                None => format!("no such build of {service} has served before"),
            };
            return Err(CliError::Refused(format!(
                "{found}: `mesh rollout history {service}` lists the builds, and \
                 `mesh rollout start` releases one"
            )));
        };
        if wanted.is_empty() && status.phase == RolloutPhase::RolledBack {
            return Err(CliError::Refused(format!(
                "{} is rolled back already, and {} serves: name a build with --meta to go further \
                 back",
                status.canary.name, status.stable.name
            )));
        }
        if is_running && wanted.is_empty() && !self.deploy.is_empty() {
            return Err(CliError::Refused(format!(
                "the release of {} is running: name the build that the command deploys with \
                 --meta, or leave the command out to end that release",
                status.canary.name
            )));
        }
        Ok(target)
    }

    fn watch<'a>(&'a self, context: &'a Context, client: &'a Client) -> Watch<'a> {
        Watch { context, client, service: &self.service, limit: self.max_wait }
    }

    async fn begin(&self, client: &Client, meta: &Meta) -> Result<(), CliError> {
        let message = self.message.clone().unwrap_or_default();
        let start = ReleaseStart::new(self.service.clone(), meta.clone(), message);
        Ok(client.route::<route::StartRelease>().send(&start).await.map(drop)?)
    }

    async fn run_deploy(&self) -> Result<(), DeployError> {
        let [program, arguments @ ..] = &*self.deploy else { return Ok(()) };
        // Standard output stays what `--output json` promises.
        let mut command = tokio::process::Command::new(program);
        let name = program.display().to_string();
        match command.args(arguments).stdout(std::io::stderr()).status().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(DeployError::Failed(name, status)),
            Err(error) => Err(DeployError::NotRun(name, error)),
        }
    }

    /// Deploys the build of `meta`, and rolls its release back if that fails.
    async fn deploy_or_abort(&self, client: &Client, meta: &Meta) -> Result<(), CliError> {
        let Err(failure) = self.run_deploy().await else { return Ok(()) };
        let failure = failure.to_string();
        let status = find(client, &self.service).await?;
        let phase = status.filter(|it| it.companion.meta == *meta).map(|it| it.body.phase);
        if phase == Some(RolloutPhase::Promoted) {
            return Err(CliError::Refused(format!(
                "{failure}, but the build is promoted and serves: `mesh rollout undo {}` goes back",
                self.service
            )));
        }
        if phase.is_some_and(|phase| !phase.is_final()) {
            let (service, action) = (self.service.clone(), RolloutAction::Abort);
            let message = Some(failure.chars().take(200).collect());
            client
                .change_rollout(&RolloutRequest { service, action, expected: None, message })
                .await?;
            return Err(CliError::Refused(format!("{failure}, so the release is rolled back")));
        }
        Err(CliError::Refused(failure))
    }

    /// Performs `action` once the pools are ready for it, if the release of `meta` still runs.
    async fn act(
        &self, client: &Client, meta: &Meta, action: RolloutAction,
    ) -> Result<(), CliError> {
        const TRIES: u32 = 5;
        let service = &self.service;
        capacity::wait(client, &PrepareRolloutRequest::new(service.clone(), action)).await?;
        for tries in 1.. {
            let status = fetch(client, service).await?;
            if status.companion.meta != *meta {
                let name = &status.body.canary.name;
                return Err(CliError::Refused(format!("{name} has been started in the meantime")));
            }
            if status.body.phase == RolloutPhase::Promoted && action == RolloutAction::PromoteFull {
                break;
            }
            // The leader may take a step first.
            let (expected, message) = (Some(status.body.modified), self.message.clone());
            let request = RolloutRequest { service: service.clone(), action, expected, message };
            match client.change_rollout(&request).await {
                Ok(_) => break,
                Err(error) if tries == TRIES => return Err(error.into()),
                Err(_) => {}
            }
        }
        Ok(())
    }
}
