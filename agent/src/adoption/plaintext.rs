//! Reports plaintext that the counts of the adopted ports do not show.

use std::net::SocketAddr;

use mesh_core::adoption::{AdoptedInstance, HostPlan, Observations};
use mesh_core::api::Condition;
use mesh_core::diagnosis::PLAINTEXT_BYPASS;
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_net::clock::now;
use mesh_proxy::state::config_store::ConfigStore;

/// A program that calls this many ports of one address within a day is being sent to them.
const CHANGING_PORTS_MIN: usize = 16;
const RECENT_MS: u64 = 86_400_000;
const SHOWN_MAX: usize = 16;

/// Returns a warning for each service of `plan`, which this host has dropped at root's wish.
pub(super) fn after_opt_out(plan: &HostPlan) -> Vec<Condition> {
    let warning = |(service, instance): (&ServiceName, &AdoptedInstance)| {
        let open = instance.port.map(|port| format!(", and port {port} takes plaintext"));
        let message = format!(
            "root has deleted /etc/mesh/adopt, so {service} has left the mesh there{}",
            open.unwrap_or_default()
        );
        let service = Some(service.clone());
        Condition::warning(PLAINTEXT_BYPASS, service, message, remedy::opt_in_again().into())
    };
    plan.instances.iter().take(SHOWN_MAX).map(warning).collect()
}

/// Returns a notice for each service whose local callers also call changing ports of its host.
pub(super) fn at_changing_ports(store: &ConfigStore, observed: &Observations) -> Vec<Condition> {
    let notice = |dialed: &[SocketAddr]| {
        let (control, further) = dialed.split_first()?;
        further.get(CHANGING_PORTS_MIN - 1)?;
        let direct = |server| mesh_proxy::service_at(store, server).is_none();
        further.last().filter(|last| direct(**last))?;
        let service = mesh_proxy::service_at(store, *control)?;
        let message = format!(
            "a caller of {service} also connects to changing ports of {} in plaintext, as for \
             passive FTP",
            control.ip()
        );
        let mut notice = Condition::notice(PLAINTEXT_BYPASS, Some(service.clone()), message);
        notice.fix = remedy::declare_related_ports(&service).into();
        Some(notice)
    };
    let mut all = Vec::new();
    for servers in observed.calls.values() {
        let recent = servers.iter().filter(|(_, seen)| now().since(seen.last) < RECENT_MS);
        let recent = Vec::from_iter(recent.map(|(server, _)| *server));
        all.extend(recent.chunk_by(|first, second| first.ip() == second.ip()).filter_map(notice));
    }
    all.truncate(SHOWN_MAX);
    all
}
