//! API types for services and the health of their instances.

use serde::{Deserialize, Serialize};

use crate::catalog::Instance;
use crate::identity::SpiffeId;
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::policy::{AccessMode, Protocol};
use crate::resource::Endpoint;
use crate::revision::Revision;

/// An item of `GET /v1/services`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServiceSummary"))]
pub struct ServiceSummary {
    /// The service.
    pub service: ServiceName,
    /// The service's protocol, if declared.
    pub protocol: Option<Protocol>,
    /// The handling of requests that no rule allows.
    pub access: AccessMode,
    /// The number of instances that can receive traffic.
    pub healthy: u64,
    /// The total number of instances.
    pub instances: u64,
    /// The number of access rules for the service.
    pub rules: u64,
    /// The revision of the last change.
    pub modified: Revision,
    /// Instances that their hosts took out of service, at an operator's request or because they are
    /// stopping.
    #[serde(default)]
    pub out: Vec<OutOfService>,
}

/// An instance that receives no new requests, even though it may be healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "OutOfService"))]
pub struct OutOfService {
    /// The node that runs the instance.
    pub node: NodeName,
    /// The instance's ID on that node.
    pub instance: InstanceId,
    /// The reason, such as `maintenance: a disk`.
    pub reason: String,
}

/// `GET /v1/services/{service}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServiceAnswer"))]
pub struct ServiceResponse {
    /// A summary of the service.
    pub summary: ServiceSummary,
    /// Its identity.
    pub id: SpiffeId,
    /// Its endpoints, as other agents reach them.
    pub endpoints: Vec<Endpoint>,
    /// Its instances as registered.
    pub instances: Vec<Instance>,
    /// Its policy as TOML.
    pub policy: String,
}

/// An item of `GET /v1/health/{service}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "InstanceHealth"))]
pub struct InstanceHealth {
    /// The instance as registered.
    pub instance: Instance,
    /// The endpoint at which other agents reach the instance.
    pub endpoint: Endpoint,
}
