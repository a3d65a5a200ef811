//! Configures a client's servers, trust and credentials.

use std::sync::Arc;
use std::time::Duration;

use super::request::Client;
use super::shared::ClientShared;
use super::{ADDRESSES_MAX, CALL_TIMEOUT, CONNECT_TIMEOUT, ClientError};
use crate::tls::{Expected, SvidSource, TrustStore, roots_from_pem};
use crate::token::Secret;

/// How the client verifies servers. They are always verified by their control server identity,
/// never by host name.
#[derive(Clone, Debug)]
pub enum Trust {
    /// The mesh's trust bundle and deny list, which the store's owner keeps up to date.
    Store(Arc<TrustStore>),
    /// CA certificates in PEM.
    Pem(String),
    /// The SHA-256 of the root certificate, as included in tokens.
    Pin([u8; 32]),
}

/// Builds a `Client`.
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    addresses: Vec<String>,
    trust: Option<Trust>,
    identity: Option<Arc<SvidSource>>,
    token: Option<Secret>,
    connect_timeout: Duration,
    call_timeout: Duration,
}

impl ClientBuilder {
    /// Creates a builder for servers at these `host:port` addresses, which are tried in order.
    pub fn new<S: Into<String>>(addresses: impl IntoIterator<Item = S>) -> Self {
        Self {
            addresses: addresses.into_iter().map(Into::into).collect(),
            trust: None,
            identity: None,
            token: None,
            connect_timeout: CONNECT_TIMEOUT,
            call_timeout: CALL_TIMEOUT,
        }
    }

    /// Sets how servers are verified. This is required.
    #[must_use]
    pub fn trust(mut self, trust: Trust) -> Self {
        self.trust = Some(trust);
        self
    }

    /// Sets the client certificate. If it is replaced, new connections use the new one.
    #[must_use]
    pub fn identity(mut self, identity: Arc<SvidSource>) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Sets the API token.
    #[must_use]
    pub fn token(mut self, token: Secret) -> Self {
        self.token = Some(token);
        self
    }

    /// Sets the timeout for connecting to one server.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the total timeout of a request, including retries. A blocking query adds its wait time.
    #[must_use]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = timeout;
        self
    }

    /// Builds the client without connecting.
    ///
    /// # Errors
    /// Returns `ClientError` if an address, the trust or the token is invalid.
    pub fn build(self) -> Result<Client, ClientError> {
        let addresses = check_addresses(self.addresses)?;
        let (store, expected) = match self.trust.ok_or(ClientError::NoTrust)? {
            Trust::Store(store) => (store, Expected::AnyServer),
            Trust::Pem(pem) => (TrustStore::empty(), Expected::Roots(roots_from_pem(&pem)?)),
            Trust::Pin(pin) => (TrustStore::empty(), Expected::Pin(pin)),
        };
        let authorization = self.token.map(|token| bearer(&token)).transpose()?;
        let shared =
            ClientShared::new(addresses, store, expected, self.identity, self.connect_timeout)?;
        Ok(Client { shared: Arc::new(shared), authorization, call_timeout: self.call_timeout })
    }
}

/// Checks that each address is `host:port` and that their number is within limits.
pub(crate) fn check_addresses(addresses: Vec<String>) -> Result<Vec<String>, ClientError> {
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX {
        return Err(ClientError::Addresses { found: addresses.len() });
    }
    for address in &addresses {
        let authority: Option<http::uri::Authority> = address.parse().ok();
        let is_valid = authority.is_some_and(|authority| {
            let has_host = !authority.host().is_empty() && !address.contains('@');
            has_host && authority.port_u16().is_some()
        });
        if !is_valid {
            return Err(ClientError::Address { found: address.clone() });
        }
    }
    Ok(addresses)
}

pub(super) fn bearer(token: &Secret) -> Result<http::HeaderValue, ClientError> {
    let text = zeroize::Zeroizing::new(format!("Bearer {}", token.reveal()));
    let mut value = http::HeaderValue::from_str(&text).map_err(|_| ClientError::Token)?;
    value.set_sensitive(true);
    Ok(value)
}
