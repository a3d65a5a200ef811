//! The key by which the API's limits tell callers apart.

use std::net::IpAddr;

use mesh_core::trust::Principal;
use mesh_net::peer::network;

/// The key that identifies a caller: a principal, or the network of an unauthenticated client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CallerKey {
    Principal(String),
    Network(IpAddr),
}

impl CallerKey {
    pub(super) fn of(principal: &Principal, address: IpAddr) -> Self {
        match principal {
            Principal::Anonymous => Self::Network(network(address)),
            Principal::Server(_)
            | Principal::Node(_)
            | Principal::ExpiredNode(_)
            | Principal::Service(_) => Self::Principal(principal.to_string()),
            // All logins made with one token share that token's limit.
            Principal::Token { id: token, .. } | Principal::Operator { token, .. } => {
                Self::Principal(format!("token:{token}"))
            }
        }
    }
}
