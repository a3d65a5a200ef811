//! The agent's settings as one value.
//!
//! The released `Config` cannot gain fields, so later settings are in `ExtendedConfig`. The two are
//! joined here. A new setting is a field of `ExtendedConfig`, and needs no change in this file.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::path::PathBuf;

use mesh_core::name::{NodeName, ZoneName};

use super::{
    Collector, Config, ExtendedConfig, InterceptOthers, Limits, LocalCallers, LogFormat, SinkConfig,
};

/// Every setting of the agent. [`Config`] describes these fields.
#[derive(Clone, Debug)]
pub(crate) struct AgentSettings {
    pub(crate) node: NodeName,
    pub(crate) servers: Vec<String>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) data_dir: PathBuf,
    pub(crate) services_dir: PathBuf,
    pub(crate) address: Option<IpAddr>,
    pub(crate) inbound: SocketAddr,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) intercept: Option<SocketAddr>,
    pub(crate) intercept_others: InterceptOthers,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) socket: Option<PathBuf>,
    pub(crate) local_callers: LocalCallers,
    pub(crate) dns_zone: String,
    pub(crate) dns: Option<SocketAddr>,
    pub(crate) dns_consul: Option<SocketAddr>,
    pub(crate) dns_left_ports: BTreeSet<u16>,
    pub(crate) zone: Option<ZoneName>,
    pub(crate) ca_bundle: PathBuf,
    pub(crate) cgroup_root: Option<PathBuf>,
    pub(crate) workers: usize,
    pub(crate) limits: Limits,
    pub(crate) access_log: Vec<SinkConfig>,
    pub(crate) otlp: Option<Collector>,
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
    /// All settings as the admin listener shows them.
    pub(crate) description: String,
    later: ExtendedConfig,
}

impl Deref for AgentSettings {
    type Target = ExtendedConfig;

    fn deref(&self) -> &ExtendedConfig {
        &self.later
    }
}

impl AgentSettings {
    pub(crate) fn new(config: Config, later: ExtendedConfig) -> Self {
        Self {
            description: format!("{config:#?}\n{later:#?}\n"),
            node: config.node,
            servers: config.servers,
            token_file: config.token_file,
            data_dir: config.data_dir,
            services_dir: config.services_dir,
            address: config.address,
            inbound: config.inbound,
            http: config.http,
            intercept: config.intercept,
            intercept_others: config.intercept_others,
            admin: config.admin,
            socket: config.socket,
            local_callers: config.local_callers,
            dns_zone: config.dns_zone,
            dns: config.dns,
            dns_consul: config.dns_consul,
            dns_left_ports: config.dns_left_ports,
            zone: config.zone,
            ca_bundle: config.ca_bundle,
            cgroup_root: config.cgroup_root,
            workers: config.workers,
            limits: config.limits,
            access_log: config.access_log,
            otlp: config.otlp,
            log: config.log,
            log_format: config.log_format,
            later,
        }
    }
}

#[cfg(test)]
impl From<Config> for AgentSettings {
    fn from(config: Config) -> Self {
        Self::new(config, ExtendedConfig::default())
    }
}
