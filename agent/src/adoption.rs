//! Adoption of a running host: records its connections, and carries out its plan.
//!
//! Nothing happens unless root has opted in, and everything is undone if root opts out. The plan
//! and the observations are stored, so that they outlast a restart without servers.

mod helper;
mod host_setup;
mod instances;
mod jobs;
mod observer;
mod plaintext;
mod round;
mod strangers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::adoption::{AdoptionReport, HostAdoption};
use mesh_proxy::Viewer;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::round::Adopter;
use crate::firewall::HostConsent;
use crate::flows::PlaintextFlows;
use crate::hot_restart::OldProcesses;
use crate::registry::{Host, HostCommand};
use crate::status::StatusRegistry;

/// How often the kernel's records are read, and the plan is compared with the host.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// How long the agent waits for the last listing when it stops.
const LAST_ROUND_MAX: Duration = Duration::from_secs(3);

/// Connects the task of adoption to the rest of the agent.
#[derive(Debug)]
pub(crate) struct Adoption {
    /// The directory of root's files.
    etc: PathBuf,
    /// What the servers have, once they have said so.
    plan: watch::Sender<Option<HostAdoption>>,
    report: watch::Sender<Arc<AdoptionReport>>,
    wake: Notify,
}

/// The dependencies of that task.
pub(crate) struct AdoptionDeps {
    pub(crate) adoption: Arc<Adoption>,
    pub(crate) data_dir: PathBuf,
    pub(crate) cgroup_root: Option<PathBuf>,
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) commands: mpsc::Sender<HostCommand>,
    pub(crate) plaintext_flows: Arc<PlaintextFlows>,
    pub(crate) status_registry: Arc<StatusRegistry>,
}

impl Adoption {
    pub(crate) fn new(services_dir: &Path) -> Self {
        let etc = services_dir.with_file_name("");
        Self { etc, plan: Default::default(), report: Default::default(), wake: Notify::new() }
    }

    /// Takes the plan that the servers have.
    pub(crate) fn set_plan(&self, plan: Option<HostAdoption>) {
        if self.plan.send_replace(plan.clone()) != plan {
            self.wake.notify_one();
        }
    }

    /// Returns a fresh report, or `None` unless root has opted in and the servers can read one.
    pub(crate) async fn report(
        &self, viewer: &Viewer, old: &OldProcesses,
    ) -> Option<AdoptionReport> {
        let plan = self.plan.borrow().clone().filter(|_| HostConsent::is_given(&self.etc))?.plan;
        let mut reports = self.report.subscribe();
        self.wake.notify_one();
        reports.changed().await.ok()?;
        let mut report = AdoptionReport::clone(&reports.borrow());
        host_setup::add_to(&mut report).await;
        for service in &plan.leaving {
            let in_old = old.redirected_connections(Some(service)).await;
            let ends = format!("of {service}, from before the agent's reload");
            report.progress.open.extend((in_old > 0).then_some((ends, in_old)));
            report.progress.open.extend(viewer.redirected_connections(Some(service)));
        }
        Some(report)
    }
}

/// Runs a round whenever something has changed or a report is wanted, until `stop`.
pub(crate) async fn run(deps: AdoptionDeps, stop: CancellationToken) {
    let (adoption, mut config) = (Arc::clone(&deps.adoption), deps.config_store.changed());
    let mut running = spawn_blocking(move || Adopter::open(deps).run_round());
    let idle = loop {
        let Some(finished) = stop.run_until_cancelled(&mut running).await else { break None };
        // A panic has been logged, and so reported.
        let Ok(adopter) = finished else { return stop.cancelled().await };
        let withdrawn = adopter.withdrawn();
        let is_withdrawal_changed =
            async { while adopter.withdrawn() == withdrawn && config.changed().await.is_ok() {} };
        // Cancel safe: a notification that is lost causes the same round.
        tokio::select! {
            () = stop.cancelled() => break Some(adopter),
            () = adoption.wake.notified() => {}
            () = is_withdrawal_changed => {}
            () = sleep(ROUND_INTERVAL) => {}
        }
        running = spawn_blocking(move || adopter.run_round());
    };
    let close = async {
        let adopter = match idle {
            Some(adopter) => adopter,
            None => running.await?,
        };
        spawn_blocking(move || adopter.close()).await
    };
    let _late = timeout(LAST_ROUND_MAX, close).await;
}
