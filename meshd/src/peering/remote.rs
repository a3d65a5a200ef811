//! The calls to a peer's servers.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{AcceptPeerRequest, PeerFetchRequest, PeerFetchResponse};
use mesh_core::api_routes::route;
use mesh_core::peering::{PeerMesh, Peering};
use mesh_core::state::ClusterState;
use mesh_net::client::{Client, ClientBuilder, ClientError, Trust};
use mesh_net::clock;
use mesh_net::tls::{TrustStore, describe};

use super::token::PeerToken;
use super::{offer, proof};
use crate::credentials::Credentials;

/// How long a server holds a request back while nothing changes.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(5);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The length to which a peer's text is cut, in characters.
const ERROR_CHARS_MAX: usize = 400;

/// The servers of one peer.
pub(super) struct Remote(Client);

fn builder(addresses: &[String], trust: Trust) -> ClientBuilder {
    ClientBuilder::new(addresses)
        .trust(trust)
        .connect_timeout(CONNECT_TIMEOUT)
        .call_timeout(CALL_TIMEOUT)
}

fn explain(error: &ClientError) -> String {
    let text = error.api().map_or_else(|| describe(error), |error| error.message.clone());
    text.chars().filter(|c| !c.is_control()).take(ERROR_CHARS_MAX).collect()
}

/// Checks that a client could use `addresses`.
///
/// # Errors
/// Returns the reason for an operator to read.
pub(crate) fn check_addresses(addresses: &[String]) -> Result<(), String> {
    if addresses.iter().any(|address| address.contains(',')) {
        return Err("an address has a comma, expected HOST:PORT".to_owned());
    }
    builder(addresses, Trust::Pin([0; 32])).build().map(drop).map_err(|error| explain(&error))
}

pub(super) fn client(mesh: &PeerMesh) -> Result<Remote, String> {
    let trust = TrustStore::of_peer(&mesh.trust).map_err(|error| describe(&error))?;
    builder(&mesh.addresses, Trust::Store(trust))
        .build()
        .map(Remote)
        .map_err(|error| explain(&error))
}

/// Presents `token` and the description of this mesh, and returns that of the mesh that made it.
///
/// # Errors
/// Returns the reason for an operator to read.
pub(crate) async fn join(token: &PeerToken, own: PeerMesh) -> Result<PeerMesh, String> {
    let client = builder(&token.addresses, Trust::Pin(token.ca.0))
        .build()
        .map_err(|error| explain(&error))?;
    let request = AcceptPeerRequest::new(token.secret.clone(), own);
    let response = client.route::<route::AcceptPeer>().idempotent().send(&request).await;
    response.map(|response| response.value).map_err(|error| explain(&error))
}

/// The client for one peer, with the description that it was built from.
#[derive(Default)]
pub(super) struct CachedRemote(Option<(Arc<PeerMesh>, Remote)>);

impl CachedRemote {
    /// Completes, signs and sends `request`.
    pub(super) async fn call(
        &mut self, credentials: &Credentials, state: &ClusterState, peer: &Peering,
        mut request: PeerFetchRequest,
    ) -> Result<PeerFetchResponse, String> {
        (request.at, request.level) = (clock::now(), state.feature_level);
        request.addresses = offer::addresses(state, &peer.advertise);
        proof::sign(&mut request, &credentials.svid.current(), &peer.mesh.trust)
            .ok_or("this server's key cannot sign")?;
        self.0.take_if(|(old, _)| {
            (&old.trust, &old.addresses) != (&peer.mesh.trust, &peer.mesh.addresses)
        });
        let (_, Remote(client)) = match &mut self.0 {
            Some(cached) => cached,
            none => none.insert((Arc::clone(&peer.mesh), client(&peer.mesh)?)),
        };
        let call = client.route::<route::PeerFetch>();
        // A repeated report would be counted twice.
        let call =
            if request.report.is_some() { call } else { call.idempotent().extra_time(WAIT_MAX) };
        let response = call.send(&request).await.inspect_err(|_| client.prefer_next());
        response.map(|response| response.value).map_err(|error| explain(&error))
    }
}
