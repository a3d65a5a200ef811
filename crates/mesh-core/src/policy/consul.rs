//! `[consul]`: access to the catalog through Consul's HTTP API.

use serde::{Deserialize, Serialize};

use super::Origin;
use crate::catalog::ServiceGlob;

/// The `[consul]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsulPolicy {
    /// The services that see the whole catalog. Others see themselves and their upstreams.
    pub catalog: Vec<ServiceGlob>,
    /// Where it is defined.
    pub origin: Origin,
}
