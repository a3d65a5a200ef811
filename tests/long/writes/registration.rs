//! Writes to the mesh: instance registrations through the API, by nodes with their own
//! certificates.

use std::collections::BTreeMap;
use std::str::FromStr;

use hyper::{Request, Uri};
use mesh_core::api::{EnrolRequest, SyncRequest};
use mesh_core::catalog::{Health, InstanceSpec};
use mesh_core::name::NodeName;
use mesh_core::trust::Bundle;
use mesh_net::client::{ClientBuilder, Trust};
use mesh_net::csr;
use mesh_net::tls::{Expected, Svid, SvidSource, TrustStore, client_config, roots_from_pem};
use mesh_net::token::JoinToken;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::VALUE_BYTES;
use super::connections::{Http2Connections, dial};
use super::load::{Writer, value};

/// The service that the nodes may host.
pub(super) const SERVICE: &str = "written";

/// The nodes that write.
#[derive(Clone)]
pub(super) struct MeshWriter(Uri, Http2Connections);

impl MeshWriter {
    /// Enrols one node per token and connects it.
    pub(super) async fn connect(server: &str, tokens: &[String]) -> Self {
        let mut nodes = Vec::new();
        for (at, token) in tokens.iter().enumerate() {
            nodes.push(enrol(server, &format!("w-{at}"), token).await);
        }
        let uri = format!("https://{server}/v1/node/instances").parse().expect("a URI");
        Self(uri, Http2Connections::over(nodes).await)
    }
}

impl Writer for MeshWriter {
    async fn write(&self, client: usize, count: usize) -> Result<(), String> {
        let value = value(client, count, VALUE_BYTES);
        let spec = InstanceSpec {
            meta: BTreeMap::from([("value".to_owned(), value)]),
            ..instance(client)
        };
        let request = SyncRequest { upsert: vec![spec], remove: Vec::new() };
        let body = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
        let head = Request::put(&self.0).header("content-type", "application/json");
        self.1.send((client, count), head, body).await.map(drop)
    }
}

fn instance(client: usize) -> InstanceSpec {
    InstanceSpec {
        id: format!("i-{client}").parse().expect("an instance's name"),
        service: SERVICE.parse().expect("a service's name"),
        port: 8080,
        weight: InstanceSpec::WEIGHT,
        meta: BTreeMap::new(),
        upstreams: Vec::new(),
        health: Health::Passing,
        checks: BTreeMap::new(),
    }
}

async fn enrol(server: &str, node: &str, token: &str) -> TlsStream<TcpStream> {
    let servers = vec![server.to_owned()];
    let node: NodeName = node.parse().expect("a node's name");
    let token = JoinToken::from_str(token).expect("a token");
    let (key, csr_pem) = csr::generate().expect("a key");
    let pinned = ClientBuilder::new(servers).trust(Trust::Pin(token.ca)).build();
    let secret = token.secret_hex().to_string();
    let (address, port) = ([127, 0, 0, 1].into(), 7443);
    let request = EnrolRequest { token: token.id.clone(), secret, node, address, port, csr_pem };
    let answer = pinned.expect("a client").enrol(&request).await.expect("enrolment");
    let bundle = Bundle {
        trust_domain: answer.trust_domain,
        roots: roots_from_pem(&answer.roots_pem).expect("the mesh's root CAs"),
        revoked: Vec::new(),
    };
    let svid = Svid::from_pem(&answer.chain_pem, &key).expect("a certificate");
    let (own, trust) = (SvidSource::new(svid), TrustStore::new(&bundle).expect("trust"));
    let config = client_config(Some(own), trust, Expected::AnyServer, &[b"h2"]).expect("TLS");
    let name = "server".try_into().expect("a name");
    TlsConnector::from(config).connect(name, dial(server).await).await.expect("a handshake")
}
