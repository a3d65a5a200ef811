//! The methods of the SPIFFE Workload API.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_core::jwt_issuer::JwtIssuer;
use mesh_core::name::ServiceName;
use mesh_net::clock;
use mesh_proxy::attest::{Callers, UnixClient};
use mesh_proxy::state::config_store::ConfigStore;
use prost::Message;
use tokio::sync::{Mutex, watch};

use super::client::{ContainerNetworks, Workload};
use super::messages::{
    JwtBundlesResponse, JwtSvid, JwtSvidRequest, JwtSvidResponse, Struct, ValidateJwtSvidRequest,
    ValidateJwtSvidResponse, X509BundlesResponse, X509Svid, X509SvidResponse,
};
use super::tokens::{TokenStore, not_yet};
use crate::identity::{Identities, check_export};
use crate::registry::Host;

/// A method of `SpiffeWorkloadAPI`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    FetchX509Svid,
    FetchX509Bundles,
    FetchJwtSvid,
    FetchJwtBundles,
    ValidateJwtSvid,
}

impl Method {
    pub(super) fn at(path: &str) -> Option<Self> {
        Some(match path.strip_prefix("/SpiffeWorkloadAPI/")? {
            "FetchX509SVID" => Self::FetchX509Svid,
            "FetchX509Bundles" => Self::FetchX509Bundles,
            "FetchJWTSVID" => Self::FetchJwtSvid,
            "FetchJWTBundles" => Self::FetchJwtBundles,
            "ValidateJWTSVID" => Self::ValidateJwtSvid,
            _ => return None,
        })
    }

    /// Returns whether it responds again after every change.
    pub(super) fn is_stream(self) -> bool {
        !matches!(self, Self::FetchJwtSvid | Self::ValidateJwtSvid)
    }
}

/// How a gRPC call ends.
#[derive(Debug)]
pub(super) struct Status {
    pub(super) code: u8,
    pub(super) message: String,
}

impl Status {
    const PERMISSION_DENIED: u8 = 7;

    pub(super) const OK: Self = Self { code: 0, message: String::new() };

    pub(super) fn invalid(message: impl ToString) -> Self {
        Self { code: 3, message: message.to_string() }
    }

    pub(super) fn denied(message: String) -> Self {
        Self { code: Self::PERMISSION_DENIED, message }
    }

    pub(super) fn unimplemented(message: &str) -> Self {
        Self { code: 12, message: message.to_owned() }
    }

    /// Libraries try again after this one.
    pub(super) fn unavailable(message: String) -> Self {
        Self { code: 14, message }
    }
}

/// What the Workload API is served from.
pub(crate) struct WorkloadApi {
    pub(super) callers: Arc<Callers>,
    pub(super) host: watch::Receiver<Arc<Host>>,
    pub(super) networks: Mutex<ContainerNetworks>,
    config: Arc<ConfigStore>,
    identities: Arc<Identities>,
    tokens: Arc<TokenStore>,
}

impl WorkloadApi {
    pub(crate) fn new(
        callers: Arc<Callers>, host: watch::Receiver<Arc<Host>>, config: Arc<ConfigStore>,
        identities: Arc<Identities>, tokens: Arc<TokenStore>,
    ) -> Self {
        Self { callers, host, networks: Mutex::default(), config, identities, tokens }
    }

    /// Returns the service of `client`, and the message that it gets now for `request`.
    pub(super) async fn respond(
        &self, client: &UnixClient, method: Method, request: &[u8],
    ) -> Result<(ServiceName, Vec<u8>), Status> {
        let response = async {
            let workload = self.identify(client).await?;
            let service = &workload.service;
            let id = self.config.load().host.service_id(service);
            if self.tokens.is_revoked(&id) {
                return Err(Status::denied(format!("{id} is revoked, or this node was removed")));
            }
            let message = match method {
                Method::FetchX509Svid => self.x509_svid(&workload)?.encode_to_vec(),
                Method::FetchX509Bundles => {
                    X509BundlesResponse { bundles: [(self.trust_domain(), self.roots())].into() }
                        .encode_to_vec()
                }
                Method::FetchJwtSvid => {
                    let request = JwtSvidRequest::decode(request).map_err(Status::invalid)?;
                    self.jwt_svid(service, request).await?.encode_to_vec()
                }
                Method::FetchJwtBundles => {
                    let keys = self.issuer(service)?.key_set("jwt-svid").to_string().into_bytes();
                    // Libraries look up the keys by the trust domain of a token's subject.
                    let subject = self.config.current().service(service).jwt_subject.clone();
                    let foreign =
                        subject.and_then(|id| Some(format!("spiffe://{}", id.split('/').nth(2)?)));
                    let domains = foreign.into_iter().chain([self.trust_domain()]);
                    JwtBundlesResponse {
                        bundles: domains.map(|name| (name, keys.clone())).collect(),
                    }
                    .encode_to_vec()
                }
                Method::ValidateJwtSvid => {
                    let request =
                        ValidateJwtSvidRequest::decode(request).map_err(Status::invalid)?;
                    self.validate(service, &request)?.encode_to_vec()
                }
            };
            Ok((workload.service, message))
        };
        response.await.inspect_err(|status: &Status| {
            if status.code == Status::PERMISSION_DENIED {
                self.callers.report_refused(client, format!("Workload API: {}", status.message));
            }
        })
    }

    fn x509_svid(
        &self, Workload { service, network }: &Workload,
    ) -> Result<X509SvidResponse, Status> {
        let host = self.host.borrow().clone();
        check_export(&host, service, network.as_deref()).map_err(Status::denied)?;
        let svid = self.identities.service(service).map(|source| source.current());
        let missing = || Status::unavailable(format!("{service} has no valid certificate now"));
        let svid = svid.filter(|svid| clock::now() < svid.not_after).ok_or_else(missing)?;
        let svid = X509Svid {
            spiffe_id: svid.id.to_string(),
            chain: svid.chain.iter().flat_map(|certificate| certificate.iter().copied()).collect(),
            key: svid.reveal_key().to_vec(),
            bundle: self.roots(),
        };
        Ok(X509SvidResponse { svids: vec![svid] })
    }

    async fn jwt_svid(
        &self, service: &ServiceName, request: JwtSvidRequest,
    ) -> Result<JwtSvidResponse, Status> {
        self.tokens.await_first(service).await;
        let config = self.config.current();
        let own_id = || config.snapshot.host.service_id(service).to_string();
        let spiffe_id = config.service(service).jwt_subject.clone().unwrap_or_else(own_id);
        let audiences = BTreeSet::from_iter(request.audience);
        let first =
            audiences.first().ok_or_else(|| Status::invalid("an audience is required"))?.clone();
        let listed = &config.service(service).jwt;
        if !request.spiffe_id.is_empty() && request.spiffe_id != spiffe_id {
            return Err(Status::denied(format!("the process has only the identity {spiffe_id}")));
        } else if !config.snapshot.routes.contains_key(service) {
            return Err(Status::unavailable(not_yet(service)));
        } else if !audiences.iter().all(|audience| listed.values().any(|one| one == audience)) {
            return Err(Status::denied(format!(
                "jwt in [service.{service}] does not list the audience"
            )));
        }
        let token = match audiences.len() {
            1 => self.tokens.get(service, &first).map(|(token, _)| token),
            _ => self
                .tokens
                .fetch(service, audiences)
                .await
                .map_err(Status::unavailable)?
                .tokens
                .remove(&first),
        };
        let svid = token.ok_or_else(|| Status::unavailable(not_yet(service)))?;
        Ok(JwtSvidResponse { svids: vec![JwtSvid { spiffe_id, svid }] })
    }

    fn validate(
        &self, service: &ServiceName, request: &ValidateJwtSvidRequest,
    ) -> Result<ValidateJwtSvidResponse, Status> {
        let issuer = self.issuer(service)?;
        let claims =
            mesh_auth::verify_jwt_svid(&request.svid, &issuer, &request.audience, clock::now());
        let claims = claims.map_err(Status::invalid)?;
        let spiffe_id =
            claims.get("sub").and_then(|subject| subject.as_str()).unwrap_or_default().to_owned();
        let own_id = claims.get("mesh_id").and_then(|id| id.as_str()).unwrap_or(&spiffe_id);
        if own_id.parse().is_ok_and(|id| self.tokens.is_revoked(&id)) {
            return Err(Status::invalid(format!("{spiffe_id} is revoked")));
        }
        let fields = claims.into_iter().map(|(name, value)| (name, value.into())).collect();
        Ok(ValidateJwtSvidResponse { spiffe_id, claims: Some(Struct { fields }) })
    }

    fn issuer(&self, service: &ServiceName) -> Result<Arc<JwtIssuer>, Status> {
        let issuer = self.config.current().service(service).jwt_issuer.clone();
        let missing = "this host knows no keys for JWTs: policy needs [spiffe] with an issuer";
        issuer
            .filter(|issuer| !issuer.keys.is_empty())
            .ok_or_else(|| Status::unavailable(missing.to_owned()))
    }

    fn trust_domain(&self) -> String {
        format!("spiffe://{}", self.identities.trust().bundle().trust_domain)
    }

    fn roots(&self) -> Vec<u8> {
        self.identities
            .trust()
            .bundle()
            .roots
            .iter()
            .flat_map(|root| root.0.iter().copied())
            .collect()
    }
}
