//! Derives the instances and the conditions of a host from its containers.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::hostfile::{CheckKind, InstanceDefinition};
use mesh_core::remedy;
use tokio::time::Instant;

use crate::containers::claim::Claim;
use crate::containers::kubernetes::pods::Pods;
use crate::containers::protocol::{Attachment, ListedContainer, Listing, Phase};

/// How long a running pod may be missing from the list. Its status lags when it ends.
const UNATTACHED_AFTER: Duration = Duration::from_secs(10);

/// Returns an instance for each attached container. Of two runs of one container, the newer counts.
pub(super) fn of(listing: &Listing, pods: &Pods) -> Vec<InstanceDefinition> {
    let mut oldest_first = Vec::from_iter(&listing.containers);
    oldest_first.sort_by_key(|listed| std::cmp::Reverse(listed.phase));
    let all = oldest_first.into_iter().filter_map(|listed| instance(listed, pods));
    BTreeMap::from_iter(all.map(|one| (one.file.id.clone(), one))).into_values().collect()
}

fn instance(listed: &ListedContainer, pods: &Pods) -> Option<InstanceDefinition> {
    let attachment = listed.attachment.as_ref().ok()?;
    let is_on_host = matches!(attachment, Attachment::Cgroup(_));
    let mut instance = Claim::of(&listed.container, is_on_host).ok()?.instance;
    let InstanceDefinition { file, options } = &mut instance;
    let container = options.container.get_or_insert_default();
    container.is_stopping = listed.phase != Phase::Running;
    container.unready = listed.unready.clone();
    // Until the API server has answered, only the instance's own check decides.
    if let Some((uid, all)) = listed.container.pod.as_ref().zip(pods.by_uid.as_ref()) {
        let is_ready = all.get(uid).map_or(pods.error.is_some(), |pod| pod.is_ready);
        container.unready = (!is_ready).then(|| "the pod is not ready".to_owned());
        container.is_stopping |= all.get(uid).is_some_and(|pod| pod.is_deleted);
    }
    if file.is_client_only() {
        container.unready = None;
    }
    if let Attachment::Cgroup(path) = attachment {
        file.unit = Some(path.clone());
        return Some(instance);
    }
    container.network = Some(listed.key.clone());
    options.attributes.container = Some(listed.platform());
    for (index, _) in
        file.checks.iter().enumerate().filter(|(_, check)| check.kind != CheckKind::Unit)
    {
        options.checks.entry(index).or_default().network = Some(listed.key.clone());
    }
    Some(instance)
}

/// Returns the faults for `mesh status`. `unattached_since` remembers the pods that are missing.
pub(super) fn conditions(
    listing: &Listing, pods: &Pods, unattached_since: &mut BTreeMap<String, Instant>,
) -> Vec<Condition> {
    let fault =
        |message: String, fix: String| Condition::warning("container_platform", None, message, fix);
    let mut found = Vec::from_iter(
        listing
            .faults
            .iter()
            .map(|(subject, (message, fix))| fault(message.clone(), fix.clone()).about(subject)),
    );
    found.extend(pods.error.as_ref().map(|error| {
        fault(format!("its pods cannot be watched: {error}"), remedy::watch_pods().into())
            .about("pods")
    }));
    let running = listing.containers.iter().filter(|listed| listed.phase == Phase::Running);
    found.extend(running.filter_map(|listed| Some(container_fault(listed)?.about(listed.name()))));

    let is_listed = |uid: &String| {
        listing.containers.iter().any(|listed| listed.container.pod.as_ref() == Some(uid))
    };
    let before = std::mem::take(unattached_since);
    let all = pods.by_uid.iter().flatten().filter(|_| pods.error.is_none());
    for (uid, pod) in all.filter(|(uid, pod)| pod.has_network && !pod.is_deleted && !is_listed(uid))
    {
        let since = before.get(uid).copied().unwrap_or_else(Instant::now);
        unattached_since.insert(uid.clone(), since);
        let (cause, fix) = match pod.is_on_host {
            true => ("it has hostNetwork", "remove hostNetwork or its mesh annotations".to_owned()),
            false => (
                "it started without the mesh's CNI plugin or its annotations",
                remedy::recreate_pod().into(),
            ),
        };
        let message = format!("pod {} runs outside the mesh, because {cause}", pod.name);
        let condition =
            Condition::outage("container_unattached", None, message, fix).about(&pod.name);
        found.extend((since.elapsed() >= UNATTACHED_AFTER).then_some(condition));
    }
    found
}

fn container_fault(listed: &ListedContainer) -> Option<Condition> {
    let (container, service) = (&listed.container, listed.service());
    if let Err(reason) = &listed.attachment {
        let message = format!("{container} is not in the mesh: {reason}");
        return Some(Condition::outage(
            "container_unattached",
            service,
            message,
            remedy::list_containers().into(),
        ));
    }
    let late = || {
        let message = format!("{container} was attached only after it had started: recreate it");
        (!listed.is_hooked).then(|| Condition::notice("container_late", listed.service(), message))
    };
    closed_port(listed).or_else(late)
}

fn closed_port(listed: &ListedContainer) -> Option<Condition> {
    let (container, service) = (&listed.container, listed.service());
    let claim = Claim::of(container, false).ok().filter(|claim| !claim.is_open)?;
    let port = container.published.iter().find(|port| {
        !claim.instance.options.direct_ports.contains(port) && !claim.has_udp_port(**port)
    })?;
    let message = format!("{container} publishes its port {port}, which the mesh closes");
    let label = format!("{port} ({port}/udp for UDP alone)");
    Some(Condition::warning(
        "container_port_closed",
        service,
        message,
        claim.with_grant(remedy::unpublish_port(label).into()),
    ))
}
