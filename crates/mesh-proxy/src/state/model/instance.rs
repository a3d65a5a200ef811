//! What the proxy needs of the host's instances besides their address and health.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;

use mesh_core::hostfile::{GatewayOptions, InstanceOptions};
use mesh_core::intercept::Net;
use mesh_core::name::{InstanceId, ServiceName};

use crate::state::config_store::{GatewayStates, Gateways};

/// The instances that have further ports, a Unix socket, a container or former names.
pub(crate) type AppListeners = BTreeMap<InstanceId, AppListener>;

/// Where and under which names an instance is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppListener(InstanceOptions);

impl Deref for AppListener {
    type Target = InstanceOptions;

    fn deref(&self) -> &InstanceOptions {
        &self.0
    }
}

impl AppListener {
    /// Returns `None` for an instance that has only its name and its port.
    pub(in crate::state) fn new(options: &InstanceOptions) -> Option<Self> {
        let is_plain = options.attributes.is_empty() && options.former_names.is_empty();
        (!is_plain).then(|| Self(options.clone()))
    }
}

/// The gateway instances on this host.
pub(crate) type GatewayInstances = BTreeMap<InstanceId, GatewayInstance>;

/// An instance with the table `gateway`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GatewayInstance {
    pub(crate) service: ServiceName,
    pub(crate) https: Option<SocketAddr>,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) tcp: Vec<SocketAddr>,
    pub(crate) proxy_protocol_from: Vec<Net>,
    pub(crate) max_connections_per_client: Option<u32>,
    pub(crate) max_handshakes_per_client: Option<u32>,
    /// Whether the instance is drained or in maintenance.
    pub(crate) is_out: bool,
    keys: GatewayOptions,
}

impl Deref for GatewayInstance {
    type Target = GatewayOptions;

    fn deref(&self) -> &GatewayOptions {
        &self.keys
    }
}

impl GatewayInstance {
    pub(in crate::state) fn all_of(
        gateways: &Gateways, states: &GatewayStates,
    ) -> GatewayInstances {
        let all = gateways.iter().map(|(id, (service, listeners))| {
            let (keys, is_out) = states.get(id).cloned().unwrap_or_default();
            let instance = Self {
                service: service.clone(),
                https: listeners.https,
                http: listeners.http,
                tcp: listeners.tcp.clone(),
                proxy_protocol_from: listeners.proxy_protocol_from.clone(),
                max_connections_per_client: listeners.max_connections_per_client,
                max_handshakes_per_client: listeners.max_handshakes_per_client,
                is_out,
                keys,
            };
            (id.clone(), instance)
        });
        all.collect()
    }
}
