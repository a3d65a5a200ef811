//! Reports what this host cannot do for clustered services, before a caller finds out.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::intercept::MemberRules;
use mesh_core::remedy;
use mesh_core::snapshot::HostedInstance;
use tokio::time::sleep;

use crate::inbound::dialer::{DialTarget, OPT_OUT};
use crate::state::members::is_listening;
use crate::state::model::{ProxyConfig, ServiceConfig};
use crate::worker::Worker;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a fault counts after the check that found it.
const FAULT_LASTS: Duration = Duration::from_secs(5);

/// Checks the host until the proxy stops. It sleeps while no service needs anything.
pub(crate) async fn run(worker: Arc<Worker>) {
    let mut changed = worker.shared.config.changed();
    let checking = async {
        loop {
            if check(&worker, &worker.shared.config.current()).await {
                sleep(CHECK_INTERVAL).await;
            } else if changed.changed().await.is_err() {
                return;
            }
        }
    };
    worker.shared.closing.run_until_cancelled(checking).await;
}

/// Returns whether there was anything to check.
async fn check(worker: &Worker, config: &ProxyConfig) -> bool {
    let (mut needs_firewall, mut has_instances) = (false, false);
    let served = config.services().filter(|(_, settings)| settings.preserves_source_address());
    for (service, settings) in served {
        // An instance is checked once it is registered, because that tells the host's address.
        for endpoint in config
            .endpoints_of(service)
            .filter(|endpoint| config.snapshot.is_local(service, endpoint))
        {
            let Some(instance) = config.snapshot.hosted.get(&endpoint.instance) else { continue };
            (has_instances, needs_firewall) =
                (true, needs_firewall || !endpoint.address.ip().is_loopback());
            check_instance(worker, instance, settings).await;
        }
    }
    if needs_firewall {
        check_firewall(worker).await;
    }
    needs_firewall || has_instances
}

async fn check_firewall(worker: &Worker) {
    let members = &worker.shared.members;
    if members.firewall.last_result() == Some(Ok(())) {
        return;
    }
    if let Err(reason) = members.firewall.apply(MemberRules::default()).await {
        let message = format!(
            "cannot change nftables rules, so remote callers are refused where their real addresses are required: {reason}"
        );
        let fix = &remedy::start_helper().to_string();
        members.report_fault("firewall", FAULT_LASTS, None, (message, fix));
    }
}

async fn check_instance(worker: &Worker, instance: &HostedInstance, settings: &ServiceConfig) {
    let (members, HostedInstance { id, service, address, .. }) = (&worker.shared.members, instance);
    let listeners = worker.shared.config.app_listeners().get(id).map(|of| of.attributes.clone());
    for port in listeners.iter().flat_map(|of| of.further_ports()).chain([address.port()]) {
        // This reports its own faults.
        let Ok(dialer) =
            worker.app_dialer(DialTarget { instance, address: *address, port }, None, settings)
        else {
            return;
        };
        if dialer.may_use_loopback() || dialer.reports_other_address(&worker.shared.callers) {
            return;
        }
        let (declared, needed) = (SocketAddr::new(address.ip(), port), dialer.address);
        let is_open = async |address| {
            worker.shared.callers.has_listener(address) || is_listening(address).await
        };
        let is_only_declared = async || is_open(declared).await && !is_open(needed).await;
        // Twice, because the application may be starting or stopping.
        if declared != needed && is_only_declared().await && sleep_then(is_only_declared()).await {
            let message = format!(
                "callers of {service} are refused, because {id} must see their real addresses but listens only on {declared}"
            );
            let fix = format!("let it listen on {needed} too, {OPT_OUT}");
            return members.report_fault(
                &format!("listener {id}"),
                FAULT_LASTS,
                Some(service),
                (message, &fix),
            );
        }
    }
}

async fn sleep_then(check: impl Future<Output = bool>) -> bool {
    sleep(CHECK_INTERVAL / 10).await;
    check.await
}
