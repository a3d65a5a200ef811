//! Finds the client and the site of a request, and applies the site's rules on connections and
//! clients.

use std::borrow::Cow;
use std::net::IpAddr;

use http::StatusCode;
use mesh_core::intercept::Net;
use mesh_core::path::host_and_port;
use mesh_core::policy::{Scheme, SiteMode};
use mesh_http::message::{Fields, Response, Target};

use super::client::{GatewayClient, accepts_chain};
use super::client_limits::RequestPermit;
use super::forwarded;
use super::reply::LocalReply;
use super::response::text_response;
use super::sites::{ServedSite, SiteTable};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize::{ValidatedTarget, host_of};

/// Where a request comes from.
#[derive(Clone, Copy)]
pub(super) struct RequestOrigin<'a> {
    peer: &'a GatewayClient,
    /// The name that selected the certificate, or `None` if the connection has no TLS.
    server_name: Option<&'a str>,
    /// Whether the peer is in `forwarded_from`.
    is_proxy: bool,
    /// Whether the peer says that its client used HTTPS, be it trusted or not.
    claims_https: bool,
    /// The client's address.
    pub(super) address: IpAddr,
    /// The scheme that the client used.
    pub(super) scheme: Scheme,
}

impl<'a> RequestOrigin<'a> {
    pub(super) fn of(
        peer: &'a GatewayClient, server_name: Option<&'a str>, fields: &Fields, proxies: &[Net],
    ) -> Result<Self, RequestError> {
        let is_proxy = proxies.iter().any(|network| network.contains(peer.address));
        let is_tls = server_name.is_some() || peer.is_tls_at_proxy;
        let claimed = (is_proxy || !is_tls).then(|| forwarded::scheme(fields)).flatten();
        let (mut address, mut scheme) =
            (peer.address, if is_tls { Scheme::Https } else { Scheme::Http });
        if is_proxy {
            address = forwarded::client_address(fields, address, proxies).ok_or_else(|| {
                RequestError::BadRequest(
                    "a proxy's entry in X-Forwarded-For is not an IP address".to_owned(),
                )
            })?;
            scheme = claimed.unwrap_or(scheme);
        }
        Ok(Self {
            peer,
            server_name,
            is_proxy,
            claims_https: claimed == Some(Scheme::Https),
            address,
            scheme,
        })
    }

    /// Returns the canonical host of `target`.
    pub(super) fn host<'t>(self, target: &'t ValidatedTarget) -> Cow<'t, str> {
        match self.server_name {
            Some(name) if name == target.authority => Cow::Borrowed(target.authority.as_str()),
            Some(_) | None => host_of(canonical_authority(target)),
        }
    }

    /// Decides whether `site`, which has `host`, serves the request.
    pub(super) fn admit(
        self, (sites, site): (&SiteTable, &ServedSite), host: &str, target: &ValidatedTarget,
    ) -> Result<RequestPermit, LocalReply> {
        // A CDN may fetch the challenge by HTTPS.
        if let Some(answer) = sites.key_authorization(host, &target.target) {
            return Err(LocalReply::respond(text_response(StatusCode::OK, answer.to_owned())));
        }
        self.check_scheme(site, target)?;
        if !self.may_share_connection((sites, site), host) {
            let reason = "this host name needs a connection of its own";
            return Err(LocalReply::reject(StatusCode::MISDIRECTED_REQUEST, "misdirected", reason));
        }
        if !accepts_chain(site, self.peer.chain.as_deref()) {
            // On a new connection, the client is asked for a certificate.
            let status = if self.server_name.is_some() {
                StatusCode::MISDIRECTED_REQUEST
            } else {
                StatusCode::FORBIDDEN
            };
            let reason = "this site needs a client certificate that it accepts";
            return Err(LocalReply::reject(status, "client_certificate", reason));
        }
        if !site.allows(self.address) {
            let reason = format!("the address {} may not use this site", self.address);
            return Err(LocalReply::reject(StatusCode::FORBIDDEN, "client_denied", reason));
        }
        let limited =
            |retry_after_secs| LocalReply::Limited { client: self.address, retry_after_secs };
        site.count(self.address).map_err(|empty| limited(empty.wait.ceil() as u64))?;
        self.peer.permit.admit_request().ok_or_else(|| limited(1))
    }

    fn check_scheme(self, site: &ServedSite, target: &ValidatedTarget) -> Result<(), LocalReply> {
        let is_plaintext = site.mode == SiteMode::Plaintext;
        if self.scheme == Scheme::Https || is_plaintext && !site.require_https {
            return Ok(());
        }
        if is_plaintext && self.claims_https {
            // The client would follow the redirect forever.
            let reason =
                format!("the proxy at {} is not in the gateway's forwarded_from", self.address);
            return Err(LocalReply::reject(StatusCode::FORBIDDEN, "untrusted_proxy", reason));
        }
        let port = match is_plaintext || self.is_proxy {
            true => Some(443),
            false => self.peer.gateway.settings.load().https.map(|address| address.port()),
        };
        let location =
            port.and_then(|port| https_location(canonical_authority(target), port, &target.target));
        let mut response = Response::new(StatusCode::PERMANENT_REDIRECT, ProxyBody::empty());
        response
            .fields
            .set("location", &Target::encode_latin1(&location.ok_or_else(LocalReply::no_site)?));
        Err(LocalReply::respond(response))
    }

    /// Browsers reuse a connection for every name in its certificate (RFC 9113 §9.1.1), and a proxy
    /// uses any for all.
    fn may_share_connection(self, (sites, site): (&SiteTable, &ServedSite), host: &str) -> bool {
        let Some(server_name) = self.server_name else { return site.mode.is_http() };
        if self.is_proxy {
            return site.mode.is_http();
        }
        let is_asked = site.client_certificates.is_none() || self.peer.chain.is_some();
        server_name == host && matches!(site.mode, SiteMode::Acme(_) | SiteMode::Secret(_))
            || sites.by_host(server_name).is_some_and(|first| {
                first.shares_certificate(site) && (is_asked || std::ptr::eq(first, site))
            })
    }
}

pub(super) fn canonical_authority(target: &ValidatedTarget) -> &str {
    target.canonical.authority().unwrap_or(&target.authority)
}

/// Returns the HTTPS URL for a plaintext request. A client that used the default port is sent to the
/// default port, because a load balancer may map both to others.
fn https_location(authority: &str, https_port: u16, target: &str) -> Option<String> {
    let (host, port) = host_and_port(authority).ok()?;
    let target = if target == "*" { "/" } else { target };
    Some(if https_port == 443 || port.is_none_or(|port| port.get() == 80) {
        format!("https://{host}{target}")
    } else {
        format!("https://{host}:{https_port}{target}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_names_a_port_only_if_the_client_did() {
        for (authority, port, target, expected) in [
            ("shop.test", 8443, "/a?b", "https://shop.test/a?b"),
            ("shop.test:80", 8443, "*", "https://shop.test/"),
            ("shop.test:8080", 8443, "/", "https://shop.test:8443/"),
            ("[::1]:8080", 443, "//other.test", "https://[::1]//other.test"),
        ] {
            assert_eq!(https_location(authority, port, target).as_deref(), Some(expected));
        }
    }
}
