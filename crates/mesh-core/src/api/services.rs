//! API types for services and the health of their instances.

use serde::{Deserialize, Serialize};

use crate::catalog::Instance;
use crate::identity::SpiffeId;
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::policy::{AccessMode, Protocol};
use crate::resource::Endpoint;
use crate::revision::Revision;

/// One of `GET /v1/services`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServiceSummary"))]
pub struct ServiceSummary {
    /// The service.
    pub service: ServiceName,
    /// What it speaks; `None` is undeclared.
    pub protocol: Option<Protocol>,
    /// What happens to calls that no rule allows.
    pub access: AccessMode,
    /// Instances that may be used.
    pub healthy: u64,
    /// All instances.
    pub instances: u64,
    /// Rules about it.
    pub rules: u64,
    /// The last change.
    pub modified: Revision,
    /// Instances that their hosts took out of service: by people, or because they stop.
    #[serde(default)]
    pub out: Vec<OutOfService>,
}

/// An instance that takes no new calls though it may work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "OutOfService"))]
pub struct OutOfService {
    /// Where it runs.
    pub node: NodeName,
    /// Its name there.
    pub instance: InstanceId,
    /// Why, such as `maintenance: a disk`.
    pub reason: String,
}

/// `GET /v1/services/{service}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServiceAnswer"))]
pub struct ServiceAnswer {
    /// In short.
    pub summary: ServiceSummary,
    /// Its identity.
    pub id: SpiffeId,
    /// Its instances as peers reach them.
    pub endpoints: Vec<Endpoint>,
    /// Its instances as registered.
    pub instances: Vec<Instance>,
    /// Its policy as TOML.
    pub policy: String,
}

/// One of `GET /v1/health/{service}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "InstanceHealth"))]
pub struct InstanceHealth {
    /// The instance as registered.
    pub instance: Instance,
    /// As peers reach it.
    pub endpoint: Endpoint,
}
