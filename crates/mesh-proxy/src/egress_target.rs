//! How a stream to an external service names its host.
//!
//! A link's `OPEN` frame has only an instance, so `SERVICE/HOST` takes its place. A stream to an
//! egress gateway that leaves the host open has just `SERVICE`. Released agents have this format,
//! which only this module knows.

use mesh_core::name::ServiceName;
use mesh_core::policy::egress::HostPattern;

/// The instance field of a stream to an external service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EgressTarget<'a> {
    service: &'a str,
    /// The host that the caller has asked for, which is not validated yet.
    pub(crate) host: Option<&'a str>,
}

impl<'a> EgressTarget<'a> {
    pub(crate) fn encode(service: &ServiceName, host: &HostPattern) -> String {
        format!("{service}/{host}")
    }

    pub(crate) fn decode(instance: &'a str) -> Self {
        match instance.split_once('/') {
            Some((service, host)) => Self { service, host: Some(host) },
            None => Self { service: instance, host: None },
        }
    }

    /// Returns the external service, if the stream was opened to an egress gateway.
    pub(crate) fn service(self) -> Option<ServiceName> {
        self.service.parse().ok()
    }
}
