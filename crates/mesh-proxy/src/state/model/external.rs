//! An external service.

use std::ops::Deref;

use mesh_core::policy::ProxyOptions;
use mesh_core::policy::egress::EgressOptions;
use mesh_core::resource::{ExternalHost, ExternalService, ExternalTls, Protocol};

/// The keys of `[external.NAME]`.
#[derive(Debug)]
pub(crate) struct External {
    /// The hosts, any of which may be used. Wildcards are not among them.
    pub(crate) hosts: Vec<ExternalHost>,
    /// `None` means plaintext.
    pub(crate) tls: Option<ExternalTls>,
    /// The timeout for connecting to one address, in milliseconds.
    pub(crate) connect_timeout_ms: u64,
    pub(crate) protocol: Protocol,
    keys: EgressOptions,
}

impl Deref for External {
    type Target = EgressOptions;

    fn deref(&self) -> &EgressOptions {
        &self.keys
    }
}

impl External {
    pub(super) fn new(external: &ExternalService, options: &ProxyOptions) -> Self {
        Self {
            hosts: external.hosts.clone(),
            tls: external.tls.clone(),
            connect_timeout_ms: external.connect_timeout_ms,
            protocol: external.access.protocol.unwrap_or_default(),
            keys: options.egress.as_deref().cloned().unwrap_or_default(),
        }
    }

    /// Returns whether both connect to a host in the same way.
    pub(crate) fn connects_like(&self, other: &Self) -> bool {
        self.tls == other.tls && self.keys == other.keys
    }
}
