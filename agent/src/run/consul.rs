//! Sets up Consul's HTTP API, if `consul_http` is set.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh_net::listeners::Listeners;
use mesh_proxy::listener::container::LocalAddress;
use mesh_proxy::listener::instance_address;
use mesh_proxy::{ProxyError, ProxyHandle};

use super::tasks::HostFileHandles;
use super::{AgentParts, TaskChannels};
use crate::consul::{self, ConsulDeps, ConsulListeners};
use crate::containers::AgentServers;
use crate::error::RunError;

/// Starts serving the instances' addresses, and returns what the API needs in order to start.
pub(super) async fn open(
    parts: &AgentParts, channels: &TaskChannels, files: &HostFileHandles, proxy: &mut ProxyHandle,
    listeners: &Listeners,
) -> Result<Option<(ConsulListeners, ConsulDeps)>, RunError> {
    let config = &parts.config;
    let Some(address) = config.consul_http else { return Ok(None) };
    let instance_port = config.instance_port();
    let bind = |address, purpose, key| {
        listeners.tcp(address).map_err(|source| ProxyError::Bind { address, purpose, key, source })
    };
    let mut api = ConsulListeners::new(bind(address, "Consul's HTTP API", "consul_http")?);
    if let Some((address, files)) = config.consul_remote.clone() {
        let listener = bind(address, "Consul's HTTP API with tokens", "consul_remote.listen")?;
        api.add_remote(listener, files).await.map_err(RunError::RemoteCertificate)?;
    }
    let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, instance_port));
    let instances = bind(wildcard, "the addresses of instances", "consul_instance_port")?;
    channels.catalog.send_replace(consul::load_catalog(&config.data_dir));
    let catalog = channels.catalog.subscribe();
    let lookup = move |address| catalog.borrow().as_ref()?.target(address);
    instance_address::serve(&proxy.workers, &instances, lookup).map_err(RunError::Accept)?;
    proxy.fixed_listeners.push(instances);
    let of_proxy = proxy.fixed_listeners.iter().map(|listener| listener.local_addr().ok());
    let remote = config.consul_remote.as_ref().map(|(address, _)| *address);
    let own = of_proxy.chain([Some(address), remote, config.admin, config.dns, config.dns_consul]);
    let deps = ConsulDeps {
        identity: parts.enrolled.host.clone(),
        instance_port,
        agent_ports: own.flatten().map(|address| address.port()).collect(),
        catalog: channels.catalog.subscribe(),
        host: channels.host.subscribe(),
        health: channels.health.subscribe(),
        status: parts.status_registry.changed(),
        commands: files.commands.clone(),
        check_updates: files.check_updates.clone(),
        clients: parts.clients.clone(),
        callers: parts.callers.clone(),
        identities: parts.identities.clone(),
        clock: parts.clock.clone(),
    };
    Ok(Some((api, deps)))
}

/// Returns what containers reach at the agent's own addresses.
pub(super) fn agent_servers(
    parts: &AgentParts, channels: &TaskChannels, consul: Option<&(ConsulListeners, ConsulDeps)>,
) -> AgentServers {
    let (http, api) = (parts.config.http, parts.config.consul_http);
    let (catalog, instance_port) = (channels.catalog.subscribe(), parts.config.instance_port());
    let queue = consul.map(|(listeners, _)| listeners.container_queue());
    Arc::new(move |key, service, address| match address {
        _ if Some(address) == http => Some(LocalAddress::ByHost),
        _ if Some(address) == api => {
            let (queue, key, service) = (queue.clone()?, key.to_owned(), service.clone());
            // A full queue closes the connection.
            Some(LocalAddress::Server(Box::new(move |stream| {
                drop(queue.try_send(consul::ContainerConnection { stream, key, service }));
            })))
        }
        SocketAddr::V4(address) if address.port() == instance_port => {
            catalog.borrow().as_ref()?.target(*address.ip()).map(LocalAddress::Instance)
        }
        _ => None,
    })
}
