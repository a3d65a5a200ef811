//! Connection-bound authentication: NTLM and Negotiate (RFC 4559) log in a connection, not a request.
//!
//! From its first such request on, a client connection has an id. Its requests stay with one endpoint,
//! where they get application connections of their own, which close when the client's does.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use mesh_core::name::ServiceName;
use mesh_core::resource::Endpoint;
use mesh_http::PoolKey;
use mesh_http::message::{Fields, name};
use mesh_link::Target;
use mesh_telemetry::trace::Ids;

use super::endpoints::Choice;
use crate::http::headers::CONNECTION_ID;

/// The most endpoints that one client connection stays with. The oldest is forgotten first.
const PINNED_MAX: usize = 64;

/// Whether a request with `fields` logs in its connection.
pub(crate) fn authenticates_connection(fields: &Fields) -> bool {
    fields.get_all(name::AUTHORIZATION).any(|value| {
        let scheme = value.trim_ascii().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        [&b"ntlm"[..], b"negotiate", b"kerberos"]
            .iter()
            .any(|bound| scheme.eq_ignore_ascii_case(bound))
    })
}

/// The state of one client connection. It is empty until the client logs in.
#[derive(Debug, Default)]
pub(crate) struct Binding(OnceLock<Box<Bound>>);

/// A client connection that has logged in.
#[derive(Debug)]
pub(crate) struct Bound {
    pub(crate) id: u128,
    pinned: Mutex<Vec<(ServiceName, Endpoint)>>,
}

impl Binding {
    /// Marks a request with `fields` if its connection has logged in, now or before.
    pub(crate) fn mark(&self, fields: &mut Fields, ids: &Ids) -> Option<&Bound> {
        if authenticates_connection(fields) {
            self.0.get_or_init(|| Box::new(Bound { id: ids.unique(), pinned: Mutex::default() }));
        }
        let bound = self.0.get()?;
        fields.set(CONNECTION_ID, format!("{:x}", bound.id).as_bytes());
        Some(bound)
    }

    /// Ends the binding, if there is one.
    pub(crate) fn take(&mut self) -> Option<Box<Bound>> {
        self.0.take()
    }
}

impl Bound {
    /// The endpoint of `choice` that this connection used last, if it still takes calls.
    pub(crate) fn endpoint<'e>(&self, choice: &Choice<'e>) -> Option<&'e Endpoint> {
        let pinned = self.pinned.lock().unwrap_or_else(PoisonError::into_inner);
        let mut of_service =
            pinned.iter().rev().filter(|(service, _)| *service == choice.endpoints.service);
        of_service.find_map(|(_, used)| {
            let now = choice.endpoints.endpoints.iter().find(|one| is_same(one, used))?;
            let is_in_subset = choice.subset.is_none_or(|subset| now.subsets.contains(subset));
            (now.state.usable() && is_in_subset).then_some(now)
        })
    }

    /// Notes that a request of this connection goes to `endpoint` of `service`.
    pub(crate) fn pin(&self, service: &ServiceName, endpoint: &Endpoint) {
        let mut pinned = self.pinned.lock().unwrap_or_else(PoisonError::into_inner);
        pinned.retain(|(of, used)| of != service || !is_same(used, endpoint));
        if pinned.len() == PINNED_MAX {
            pinned.remove(0);
        }
        pinned.push((service.clone(), endpoint.clone()));
    }

    /// The endpoints that may hold application connections for this one.
    pub(crate) fn into_pinned(self) -> Vec<(ServiceName, Endpoint)> {
        self.pinned.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_same(one: &Endpoint, other: &Endpoint) -> bool {
    one.node == other.node && one.instance == other.instance
}
