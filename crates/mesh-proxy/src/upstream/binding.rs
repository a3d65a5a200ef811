//! Connection-bound authentication. NTLM and Negotiate (RFC 4559) authenticate a connection, not a
//! request.
//!
//! A client connection gets an id with its first such request. From then on its requests are pinned
//! to one endpoint, where they use dedicated application connections that close when the client
//! connection does.

use std::sync::{Mutex, OnceLock};

use mesh_core::name::ServiceName;
use mesh_core::resource::Endpoint;
use mesh_http::message::{Fields, name};
use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::trace::IdGenerator;

use super::endpoints::PickParams;
use crate::http::headers::CONNECTION_ID;

/// The maximum number of endpoints pinned to one client connection. The oldest is evicted first.
const PINNED_ENDPOINTS_MAX: usize = 64;

/// Returns whether a request with `fields` authenticates its connection.
pub(crate) fn authenticates_connection(fields: &Fields) -> bool {
    fields.get_all(name::AUTHORIZATION).any(|value| {
        let scheme = value.trim_ascii().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        [&b"ntlm"[..], b"negotiate", b"kerberos"]
            .iter()
            .any(|bound| scheme.eq_ignore_ascii_case(bound))
    })
}

/// The binding state of one client connection. It is empty until the client authenticates.
#[derive(Debug, Default)]
pub(crate) struct Binding(OnceLock<Box<BoundConnection>>);

/// A client connection that has used connection-bound authentication.
#[derive(Debug)]
pub(crate) struct BoundConnection {
    pub(crate) id: u128,
    pinned: Mutex<Vec<(ServiceName, Endpoint)>>,
}

impl Binding {
    /// Adds the connection id to `fields` if this or an earlier request authenticated the
    /// connection.
    pub(crate) fn mark(&self, fields: &mut Fields, ids: &IdGenerator) -> Option<&BoundConnection> {
        if authenticates_connection(fields) {
            self.0.get_or_init(|| {
                Box::new(BoundConnection { id: ids.unique(), pinned: Mutex::default() })
            });
        }
        let bound = self.0.get()?;
        fields.set(CONNECTION_ID, format!("{:x}", bound.id).as_bytes());
        Some(bound)
    }

    /// Ends the binding, if there is one.
    pub(crate) fn take(&mut self) -> Option<Box<BoundConnection>> {
        self.0.take()
    }
}

impl BoundConnection {
    /// Returns the endpoint of `pick_params` that this connection used last, if it is still usable.
    pub(crate) fn endpoint<'e>(&self, pick_params: &PickParams<'e>) -> Option<&'e Endpoint> {
        let pinned = self.pinned.lock().unpoisoned();
        let mut of_service =
            pinned.iter().rev().filter(|(service, _)| *service == pick_params.endpoints.service);
        of_service.find_map(|(_, used)| {
            let current =
                pick_params.endpoints.endpoints.iter().find(|one| is_same_endpoint(one, used))?;
            let is_in_subset =
                pick_params.subset.is_none_or(|subset| current.subsets.contains(subset));
            (current.state.usable() && is_in_subset).then_some(current)
        })
    }

    /// Records that a request on this connection goes to `endpoint` of `service`.
    pub(crate) fn pin(&self, service: &ServiceName, endpoint: &Endpoint) {
        let mut pinned = self.pinned.lock().unpoisoned();
        pinned.retain(|(of, used)| of != service || !is_same_endpoint(used, endpoint));
        if pinned.len() == PINNED_ENDPOINTS_MAX {
            pinned.remove(0);
        }
        pinned.push((service.clone(), endpoint.clone()));
    }

    /// Returns the endpoints that may hold application connections for this client connection.
    pub(crate) fn into_pinned(self) -> Vec<(ServiceName, Endpoint)> {
        self.pinned.into_inner().unpoisoned()
    }
}

fn is_same_endpoint(one: &Endpoint, other: &Endpoint) -> bool {
    one.node == other.node && one.instance == other.instance
}
