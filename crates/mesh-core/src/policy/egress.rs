//! Egress by host name: which external service a host name stands for, and where it may lead.
//!
//! Agents look names up in the [`HostIndex`]. It only chooses a service. That service's own hosts
//! and rules decide the connection, on the host that dials it.

mod index;
mod pattern;
mod recorded;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use index::{HostIndex, HostRule};
pub use pattern::{HostPattern, InvalidHostPattern};
pub use recorded::{PASSED_METHOD, REQUIRED_METHOD, RecordedHost};
use serde::{Deserialize, Serialize};

use crate::feature::Feature;
use crate::intercept::Net;
use crate::name::{SecretName, ServiceName};
use crate::policy::{ExternalHost, Field, is_host_local};
pub use crate::pseudo_service::index_service;

/// The further keys of `[external.NAME]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct EgressOptions {
    /// The wildcards and networks among `hosts`, and the names with `_`, which `ExternalHost` refuses.
    pub wildcards: Vec<HostPattern>,
    /// The service whose egress gateways connect to the hosts, instead of the callers' agents.
    pub via: Option<ServiceName>,
    /// The request headers that the gateway sets, with its own secrets.
    pub headers: Vec<Field>,
    /// The local and private networks that a name may resolve to.
    pub allow_networks: Vec<Net>,
    /// The proxy through which the gateway connects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ForwardProxy>,
    /// `tls.certificate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateSource>,
}

/// An HTTP proxy such as Squid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ForwardProxy {
    /// Its host and port.
    pub host: HostPattern,
    /// The gateway's secret that holds `USER:PASSWORD`.
    pub secret: Option<SecretName>,
}

/// The client certificate that an external host gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CertificateSource {
    /// The calling service's own.
    Caller,
    /// A secret of the gateway, or without one of the caller.
    Secret(SecretName),
}

impl EgressOptions {
    /// The maximum number of wildcards of one service.
    pub const WILDCARDS_MAX: usize = 256;

    pub(crate) fn feature(&self) -> Feature {
        if self.proxy.is_some() || self.certificate.is_some() {
            Feature::EgressCredentials
        } else if self.wildcards.iter().any(|host| host.network().is_some()) {
            Feature::EgressNetworks
        } else if self.via.is_some() {
            Feature::EgressGateways
        } else {
            Feature::EgressHosts
        }
    }

    /// Returns the secrets that the connecting agent needs.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &SecretName> {
        let of_certificate = match &self.certificate {
            Some(CertificateSource::Secret(name)) => Some(name),
            Some(CertificateSource::Caller) | None => None,
        };
        let of_proxy = self.proxy.as_ref().and_then(|proxy| proxy.secret.as_ref());
        self.headers.iter().filter_map(Field::secret).chain(of_proxy).chain(of_certificate)
    }

    /// Returns whether a private network in `hosts` has `address`. One such as `0.0.0.0/0` stands for
    /// the Internet.
    pub fn has_private_network_for(&self, address: SocketAddr) -> bool {
        let at_port = self.wildcards.iter().filter(|host| host.port() == address.port());
        at_port.filter_map(HostPattern::network).any(|network| {
            let ends = [network.network(), network.broadcast()];
            network.contains(&address.ip())
                && ends.into_iter().all(|end| is_private(end) && !is_host_local(end))
        })
    }

    /// Returns whether one of the wildcards matches `host`.
    pub fn has_wildcard_for(&self, host: &HostPattern) -> bool {
        host.patterns().any(|pattern| self.wildcards.contains(&pattern))
    }

    /// Returns whether `allow_networks` lists `address`.
    pub fn lists(&self, address: IpAddr) -> bool {
        self.allow_networks.iter().any(|network| network.contains(address.to_canonical()))
    }
}

/// Returns the one of `hosts` that is `host`.
pub fn find_exact<'a>(hosts: &'a [ExternalHost], host: &HostPattern) -> Option<&'a ExternalHost> {
    hosts.iter().find(|one| one.name() == host.name() && one.port() == host.port())
}

/// Returns whether `address` does not belong to the Internet: it is host-local, private (RFC 1918,
/// RFC 4193), shared (RFC 6598), for benchmarks, multicast or reserved.
pub fn is_private(address: IpAddr) -> bool {
    is_host_local(address)
        || match address.to_canonical() {
            IpAddr::V4(v4) => {
                v4.is_private()
                    || matches!(
                        v4.octets(),
                        [100, 64..128, ..] | [192, 0, 0, _] | [198, 18..20, ..] | [224..=255, ..]
                    )
            }
            IpAddr::V6(v6) => match v6.octets() {
                // NAT64 (RFC 6052) leads to the embedded address.
                [0, 0x64, 0xff, 0x9b, .., a, b, c, d] => {
                    is_private(Ipv4Addr::new(a, b, c, d).into())
                }
                [first, ..] => first >= 0xfc,
            },
        }
}
