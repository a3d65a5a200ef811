//! `[[test.NAME]]`: assertions about access and routing that are stored with the policy.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Claims, Method, Origin, RuleKind, Source};
use crate::name::{ServiceName, SubsetName, UserSourceName};

/// One call to a service, and its expected outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyTest {
    /// The service that is called.
    pub service: ServiceName,
    /// The test's name, which is unique within the service.
    pub name: String,
    /// The caller. It is one identity, never a pattern.
    pub from: Source,
    /// The method, and the path with its query. `None` is a TCP connection.
    pub request: Option<(Method, String)>,
    /// The request headers.
    pub headers: Vec<(String, String)>,
    /// The entry of `[service.NAME.users]` that authenticates the end user.
    pub user: Option<UserSourceName>,
    /// The end user's claims.
    pub claims: Claims,
    /// The address of the client outside the mesh.
    pub client: Option<IpAddr>,
    /// Whether the call must be allowed or denied.
    pub expect: RuleKind,
    /// The service that must receive every such call.
    pub to: Option<ServiceName>,
    /// The subset that must receive every such call.
    pub subset: Option<SubsetName>,
    /// Where it is defined.
    pub origin: Origin,
}
