//! The responses that the gateway makes itself.

use std::net::IpAddr;

use http::StatusCode;
use mesh_auth::{LoginError, login_link};
use mesh_core::jwt_issuer::JwtIssuer;
use mesh_http::RecvBody;
use mesh_http::message::{Fields, Request, Response, name};

use super::response::{CHALLENGE, apply_error_page, apply_site_headers, set_page};
use super::sites::ServedSite;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize::ValidatedTarget;
use crate::http::{grpc, headers};
use crate::outbound::LocalConnection;
use crate::telemetry::client::{ClientSource, REQUEST_ID};
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// Why the gateway responds to a request itself.
pub(super) enum LocalReply {
    Respond(Box<Response<ProxyBody>>),
    Reject(RequestError),
    Limited {
        client: IpAddr,
        retry_after_secs: u64,
    },
    /// The request lacks a password for this realm.
    PasswordRequired(String),
    /// A step of the login.
    Login(Result<Box<Response<ProxyBody>>, LoginError>),
}

/// What is known about a request that the gateway responds to.
#[derive(Clone, Copy)]
pub(super) struct ReplyContext<'a> {
    pub(super) gateway: &'a str,
    pub(super) request: &'a Request<RecvBody>,
    /// `None` if the request is ambiguous. Its forwarding headers are then the client's own.
    pub(super) target: Option<&'a ValidatedTarget>,
    pub(super) site: Option<&'a ServedSite>,
}

impl LocalReply {
    pub(super) fn respond(response: Response<ProxyBody>) -> Self {
        Self::Respond(Box::new(response))
    }

    pub(super) fn reject(
        status: StatusCode, code: &'static str, reason: impl Into<String>,
    ) -> Self {
        Self::Reject(RequestError::Gateway { status, code, reason: reason.into() })
    }

    /// Responds with the public document `name` of `issuer`.
    #[cold]
    pub(super) fn issuer_document(issuer: &JwtIssuer, name: &str, worker: &Worker) -> Self {
        let bundle = worker.shared.identities.trust().bundle();
        let document = issuer.documents(&mesh_net::jwk::of_roots(&bundle.roots)).remove(name);
        let body = ProxyBody::from_bytes(document.unwrap_or_default().to_string());
        let mut response = Response::new(StatusCode::OK, body);
        response.fields.set(name::CONTENT_TYPE, b"application/json");
        response.fields.set("cache-control", b"max-age=60");
        Self::respond(response)
    }

    pub(super) fn no_site() -> Self {
        Self::reject(StatusCode::NOT_FOUND, "no_site", "no site has this host name")
    }

    /// Records and builds the response.
    #[cold]
    pub(super) fn into_response(
        self, outbound: &LocalConnection, context: ReplyContext<'_>,
    ) -> Response<ProxyBody> {
        let ReplyContext { gateway, request, target, site } = context;
        let is_login = matches!(self, Self::Login(_) | Self::PasswordRequired(_));
        let (mut response, error) = self.build(context);
        let status = error.as_ref().map_or(response.status, RequestError::status);
        let path = target.map_or("", |target| target.canonical.path(&target.target));
        let client = ClientSource {
            site: site.map_or("", |site| site.name.as_str()),
            user: "",
            fields: &request.fields,
        };
        outbound.worker.recorder.observe(&RequestRecord {
            request: target.map(|_| (request.method.as_str(), path)),
            error: error.as_ref(),
            client: target.map(|_| client),
            ..RequestRecord::new(Side::Outbound, (gateway, gateway), status.as_str())
        });
        if let Some((site, target)) = site.zip(target) {
            let mut essential = response.fields.clone();
            essential
                .retain(|name, _| matches!(name, b"location" | b"set-cookie" | b"cache-control"));
            apply_site_headers(site, &mut response);
            if is_login {
                response = outbound.apply_site_route(&site.routes, (request, target), response);
            }
            restore(&mut response.fields, &essential);
            if headers::accepts_html(&request.fields) {
                apply_error_page(
                    site,
                    request.fields.get(REQUEST_ID).unwrap_or_default(),
                    &mut response,
                );
            }
        }
        // After an ambiguous request, nothing else on the connection is unambiguous.
        let needs_handshake = error.is_some_and(|error| error.code() == "client_certificate");
        if target.is_none() || needs_handshake || outbound.worker.shared.overload.is_closing() {
            response.fields.set(name::CONNECTION, b"close");
        }
        response
    }

    fn build(self, context: ReplyContext<'_>) -> (Response<ProxyBody>, Option<RequestError>) {
        let is_grpc = grpc::is_grpc_request(context.request);
        let reject = |status, code, reason| {
            let error = RequestError::Gateway { status, code, reason };
            (error.response_to(is_grpc), Some(error))
        };
        match self {
            Self::Respond(response) | Self::Login(Ok(response)) => (*response, None),
            Self::Reject(error) => (error.response_to(is_grpc), Some(error)),
            Self::Limited { client, retry_after_secs } => {
                let reason = format!("too many requests from {client}");
                let (mut response, error) =
                    reject(StatusCode::TOO_MANY_REQUESTS, "limited", reason);
                response.fields.set_number("retry-after", retry_after_secs);
                (response, error)
            }
            Self::PasswordRequired(realm) => {
                let reason = "this site needs a user name and a password".to_owned();
                let (mut response, error) =
                    reject(StatusCode::UNAUTHORIZED, "login_required", reason);
                let challenge = format!("Basic realm=\"{realm}\", charset=\"UTF-8\"");
                response.fields.set("www-authenticate", challenge.as_bytes());
                (response, error)
            }
            Self::Login(Err(cause)) => {
                let (mut response, error) = reject(cause.status(), cause.code(), cause.to_string());
                response.fields.set("cache-control", b"no-store");
                if cause == LoginError::Required {
                    response.fields.set("www-authenticate", CHALLENGE);
                    offer_login(&mut response, context);
                }
                (response, error)
            }
        }
    }
}

/// Gives a browser that could not be redirected, for example from a form, a link to the login.
fn offer_login(
    response: &mut Response<ProxyBody>, ReplyContext { request, target, .. }: ReplyContext<'_>,
) {
    if let Some(target) = target.filter(|_| headers::accepts_html(&request.fields)) {
        let link =
            login_link(if request.method == http::Method::GET { &target.target } else { "/" });
        let text = "<!doctype html>\n<title>Login required</title>\n<p>You are not logged in.";
        set_page(response, format!("{text} <a href=\"{link}\">Log in</a></p>\n"));
    }
}

/// Undoes the changes to the headers in `original`.
fn restore(fields: &mut Fields, original: &Fields) {
    fields.retain(|name, _| original.iter().all(|(other, _)| other != name));
    for (name, value) in original.pairs() {
        super::headers::append(fields, name, value);
    }
}
