//! Picks the destination of an authorized inbound request.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::{Health, HostedInstance, ProxySnapshot};
use mesh_http::PoolKey;
use mesh_link::Target;

use super::dialer::DialTarget;
use crate::connection::peer::VerifiedPeer;
use crate::error::RequestError;
use crate::state::config_store::ConfigStore;
use crate::state::model::{External, ProxyConfig, ServiceConfig};
use crate::worker::Worker;

/// The destination of an authorized inbound request.
pub(crate) enum LocalTarget<'a> {
    /// An instance on this host.
    Instance(&'a HostedInstance),
    /// An external service, at the address with this name.
    External(&'a Arc<External>, &'a str),
}

/// A configuration, and the settings of one service in it.
type ServiceView<'a> = (&'a ProxyConfig, &'a ServiceConfig);

/// A request that `is_for_member` of a cluster reaches the requested instance whatever its health.
fn resolve_target<'a>(
    store: &ConfigStore, (config, settings): ServiceView<'a>, service: &ServiceName,
    target: &'a Target, is_for_member: bool,
) -> Result<LocalTarget<'a>, RequestError> {
    let snapshot = &*config.snapshot;
    // A caller may learn before this host does that an external service has moved into the mesh.
    let names_no_instance =
        || snapshot.hosted.get(target.instance.as_str()).is_none_or(|one| one.service != *service);
    match settings.external.as_ref().filter(|_| names_no_instance()) {
        Some(external) => Ok(LocalTarget::External(external, &target.instance)),
        None => pick_local_instance(store, snapshot, service, target, is_for_member)
            .map(|instance| LocalTarget::Instance(instance)),
    }
}

/// Returns the local instance of `service` that gets the request: the requested one, or else any.
/// It must pass its health checks, and one that is not draining is preferred.
fn pick_local_instance<'a>(
    store: &ConfigStore, snapshot: &'a ProxySnapshot, service: &ServiceName, target: &Target,
    is_for_member: bool,
) -> Result<&'a Arc<HostedInstance>, RequestError> {
    let found = if target.instance.is_empty() {
        let find = |health: Health| snapshot.instances_of(service).find(|one| one.health == health);
        // A caller may not know yet that an instance is draining, and the instance still works.
        find(Health::Passing).or_else(|| find(Health::Draining))
    } else {
        // Look it up by id instead of scanning, because a host may have a thousand instances.
        let requested = match is_for_member {
            true => dialed_instance(store, snapshot, service, target),
            false => store.instance_named(snapshot, &target.instance),
        };
        let is_usable = |one: &HostedInstance| {
            matches!(one.health, Health::Passing | Health::Draining)
                || (is_for_member && one.address.port() != 0)
        };
        requested.filter(|one| one.service == *service && is_usable(one))
    };
    if let Some(instance) = found {
        return Ok(instance);
    }
    Err(match snapshot.instances_of(service).next() {
        Some(_) => RequestError::NoEndpoint(format!("{service} on this host")),
        None => RequestError::NotHosted(service.to_string()),
    })
}

/// Returns the instance of `service` at the address that a caller has dialed. If the address has
/// moved to this host, the caller names an instance of the previous one, and only the port tells.
pub(super) fn dialed_instance<'a>(
    store: &ConfigStore, snapshot: &'a ProxySnapshot, service: &ServiceName, target: &Target,
) -> Option<&'a Arc<HostedInstance>> {
    let named = store.instance_named(snapshot, &target.instance);
    named.filter(|instance| instance.service == *service).or_else(|| {
        let listeners = store.app_listeners();
        snapshot.instances_of(service).filter(|_| target.port != 0).find(|instance| {
            instance.address.port() == target.port
                || listeners
                    .get(&instance.id)
                    .is_some_and(|listener| listener.attributes.has_port(target.port))
        })
    })
}

impl Worker {
    /// Like `resolve_target`, for a new request or connection, which a fenced instance turns away.
    pub(super) fn resolve_open_target<'a>(
        &self, view: ServiceView<'a>, service: &ServiceName, target: &'a Target,
        is_for_member: bool,
    ) -> Result<LocalTarget<'a>, RequestError> {
        let snapshot = &*view.0.snapshot;
        let mut resolved =
            resolve_target(&self.shared.config, view, service, target, is_for_member);
        let is_leaving = matches!(
            resolved,
            Err(_) | Ok(LocalTarget::Instance(HostedInstance { health: Health::Draining, .. }))
        );
        if is_leaving && !is_for_member {
            resolved =
                self.replacement(snapshot, service).map(LocalTarget::Instance).map_or(resolved, Ok);
        }
        match resolved? {
            LocalTarget::Instance(HostedInstance { id, health: Health::Draining, .. })
                if !is_for_member && self.shared.config.drain_fences().is_closed(id) =>
            {
                Err(RequestError::NoEndpoint(format!("{service} on this host")))
            }
            found @ LocalTarget::External(..) => {
                self.check_egress_role(snapshot, service).map(|()| found)
            }
            found => Ok(found),
        }
    }

    /// Returns a healthy container of `service` while the servers cannot be told of it. A replaced
    /// container has a new name, and callers still ask for the old one.
    pub(super) fn replacement<'a>(
        &self, snapshot: &'a ProxySnapshot, service: &ServiceName,
    ) -> Option<&'a HostedInstance> {
        let config = &self.shared.config;
        let listeners = config.is_unregistered().then(|| config.app_listeners())?;
        let is_container = |instance: &HostedInstance| {
            listeners.get(&instance.id).is_some_and(|app| app.attributes.container.is_some())
        };
        let mut instances = snapshot.instances_of(service).map(|instance| &**instance);
        instances.find(|instance| instance.health == Health::Passing && is_container(instance))
    }

    /// Closes the connections to `target` of `service` that were dedicated to client connection
    /// `connection_id` of `caller`.
    pub(crate) fn release_bound_connections(
        &self, (caller, peer): (&Arc<str>, Option<&VerifiedPeer>), connection_id: u128,
        service: &ServiceName, target: &Target,
    ) {
        let key = |address: SocketAddr| PoolKey {
            address,
            caller: Some(Arc::clone(caller)),
            owner: Some(connection_id),
        };
        let config = self.shared.config.current();
        let settings = config.service(service);
        match resolve_target(&self.shared.config, (&config, settings), service, target, false) {
            Ok(LocalTarget::Instance(instance)) => {
                let listeners = self.shared.config.app_listeners();
                let ports =
                    listeners.get(&instance.id).into_iter().flat_map(|of| &of.attributes.ports);
                for port in ports.copied().chain([0]) {
                    let dialed = DialTarget { instance, address: instance.address, port };
                    let Ok(dialer) = self.app_dialer(dialed, peer, settings) else {
                        continue;
                    };
                    self.shared.bound_apps.close(&key(dialer.pool_address()));
                    self.h2_apps.close(&key(dialer.pool_address()));
                }
            }
            Ok(LocalTarget::External(external, instance)) => {
                for number in 0..external.hosts.len() {
                    self.external_clients
                        .close(service, &key(super::external::pool_address(number)));
                }
                if let Some((address, _)) = self.shared.resolver.address(service, instance) {
                    self.external_clients.close(service, &key(address));
                }
            }
            // The instance is gone or failing. Its idle connections time out.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::testing::empty;

    #[test]
    fn draining_instance_is_used_as_last_resort() {
        use Health::{Critical, Draining, Passing};
        let service: ServiceName = "web".parse().unwrap();
        let cases: &[(&[Health], &str, Option<&str>)] = &[
            (&[Passing, Passing], "", Some("i0")),
            (&[Draining, Passing], "", Some("i1")),
            (&[Draining, Critical], "", Some("i0")),
            (&[Draining, Passing], "i0", Some("i0")),
            (&[Critical, Passing], "i0", None),
            (&[Critical, Critical], "", None),
        ];
        for (healths, asked, want) in cases {
            let mut snapshot = empty();
            for (at, health) in healths.iter().enumerate() {
                let id: mesh_core::name::InstanceId = format!("i{at}").parse().unwrap();
                let hosted = HostedInstance {
                    id: id.clone(),
                    service: service.clone(),
                    address: ([127, 0, 0, 1], 80).into(),
                    health: *health,
                    exclusive: false,
                    upstreams: Vec::new(),
                    dials: Vec::new(),
                };
                snapshot.hosted.insert(id, Arc::new(hosted));
            }
            let target = Target { instance: (*asked).to_owned(), ..Target::default() };
            let found = pick_local_instance(
                &ConfigStore::new(empty()),
                &snapshot,
                &service,
                &target,
                false,
            );
            let found = found.ok().map(|instance| instance.id.to_string());
            assert_eq!(found.as_deref(), *want, "{healths:?}, asked for {asked:?}");
        }
    }
}
