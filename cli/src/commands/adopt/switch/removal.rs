//! Takes adopted services off the mesh, in the order that loses no call.
//!
//! Ports open before callers go directly, and instances stay until their last connection through
//! the mesh has ended.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::adoption::{AdoptedInstance, FleetAdoption, HostPlan};
use mesh_core::api::{DeleteRequest, SOURCE_SEPARATOR};
use mesh_core::name::{NodeName, ServiceName};
use mesh_net::client::ErrorKind;
use tokio::time::sleep;

use super::hosts::{Fleet, retry};
use super::{POLICY_SOURCE, checks};
use crate::error::CliError;
use crate::output::note;
use crate::util::withdrawal::list;

/// The time for the hosts' firewalls to follow, and for HTTP clients to reconnect.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn undo(fleet: &mut Fleet) -> Result<(), CliError> {
    let plans = fleet.plans();
    let services = BTreeSet::from_iter(plans.values().flat_map(|plan| plan.instances.keys()));
    if !services.is_empty() {
        // No port opens unless all hosts can go on afterwards.
        change(fleet, |_, _| ()).await?;
        note("opening the ports");
        let open = |_: &_, plan: &mut HostPlan| (plan.closed, plan.enforced) = Default::default();
        change(fleet, open).await?;
        sleep(SETTLE_TIME).await;
        note("ending the redirects");
        let pause = |_: &_, plan: &mut HostPlan| {
            plan.paused
                .extend(services.iter().filter(|_| !plan.instances.is_empty()).copied().cloned());
        };
        change(fleet, pause).await?;
        remove(fleet, |_, _, _| false).await?;
    }
    let ids = vec![format!("{POLICY_SOURCE}{SOURCE_SEPARATOR}")];
    let request = DeleteRequest { expected: None, ids };
    match retry(async || fleet.client.delete_policy(&request).await).await {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        result => fleet.has_changed |= result.is_ok(),
    }
    change(fleet, |_, plan| *plan = HostPlan::default()).await
}

/// Removes the instances that are not kept. Their hosts open the ports first.
pub(super) async fn remove(
    fleet: &mut Fleet, is_kept: impl Fn(&NodeName, &ServiceName, &AdoptedInstance) -> bool,
) -> Result<(), CliError> {
    let mark = |node: &_, plan: &mut HostPlan| {
        let all = plan.instances.iter().filter(|(name, instance)| !is_kept(node, name, instance));
        plan.leaving = all.map(|(service, _)| service.clone()).collect();
        plan.closed = &plan.closed - &plan.leaving;
    };
    change(fleet, mark).await?;
    if fleet.plans().values().all(|plan| plan.leaving.is_empty()) {
        return Ok(());
    }
    note("removing instances");
    sleep(SETTLE_TIME).await;
    fleet.refresh().await?;
    let open = checks::open_connections(&fleet.state);
    if !open.is_empty() {
        note(&format!(
            "new calls go directly; waiting for these connections:{}",
            list(open.into_iter())
        ));
    }
    let open = fleet.wait_for(checks::open_connections).await?;
    let hint =
        "restart or reload those callers, and run this again; --force resets the connections";
    fleet.stop_unless_forced("connections are still open through the mesh", open, hint)?;
    let drop_leaving = |_: &_, plan: &mut HostPlan| {
        for service in std::mem::take(&mut plan.leaving) {
            plan.instances.remove(&service);
            plan.enforced.remove(&service);
        }
    };
    change(fleet, drop_leaving).await
}

/// Like `Fleet::change`, but a host that has opted out or refuses an instance is no obstacle.
async fn change(
    fleet: &mut Fleet, edit: impl Fn(&NodeName, &mut HostPlan),
) -> Result<(), CliError> {
    fleet.store(&fleet.edited(edit), false).await?;
    let waiting = |fleet: &FleetAdoption| {
        let adopted =
            fleet.hosts.iter().filter(|(_, host)| !host.adoption.plan.instances.is_empty());
        let causes = adopted.flat_map(|(node, host)| {
            let pending = host.progress.iter().flat_map(|progress| &progress.pending);
            host.error.iter().chain(pending).map(move |cause| format!("{node}: {cause}"))
        });
        causes.chain(checks::behind(fleet)).collect()
    };
    let waiting = fleet.wait_for(waiting).await?;
    let hint = "run this again, once any host that is down is back; with --force, calls to their \
                closed ports fail";
    fleet.stop_unless_forced("stopped, because these hosts have not followed", waiting, hint)
}
