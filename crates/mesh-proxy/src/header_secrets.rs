//! Resolves the secrets that request header rules name.
//!
//! A secret belongs to the caller, whereas a route belongs to the called service. That service
//! receives the secret only if its owner has listed it, or any service could read its callers'
//! secrets by writing a route. The same holds for each service that the route sends the request on to.

use mesh_core::name::{SecretName, ServiceName};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::SecretId;
use mesh_http::message::is_value;

use crate::error::RequestError;

/// The secrets that one route may use.
pub(crate) struct HeaderSecrets<'a> {
    pub(crate) caller: &'a str,
    pub(crate) edge: Option<&'a ServiceEdge>,
    /// The service that owns the route or receives the request, or `None` for a site, which belongs to the caller itself.
    pub(crate) recipient: Option<&'a ServiceName>,
}

impl<'a> HeaderSecrets<'a> {
    /// Returns the secret `name`, which is a valid header value.
    pub(crate) fn get(&self, name: &SecretName) -> Result<&'a [u8], RequestError> {
        self.get_if(name, is_value)
    }

    /// Like `get`, for a secret that may have several lines.
    pub(crate) fn get_file(&self, name: &SecretName) -> Result<&'a [u8], RequestError> {
        self.get_if(name, |_| true)
    }

    fn get_if(
        &self, name: &SecretName, is_valid: fn(&[u8]) -> bool,
    ) -> Result<&'a [u8], RequestError> {
        let Self { caller, edge, recipient } = self;
        let problem = match edge.and_then(|edge| edge.secrets.get(&SecretId::Named(name.clone()))) {
            None => "does not exist",
            Some(secret) if recipient.is_some_and(|to| !secret.meta.send_to.contains(to)) => {
                "may not be sent to this service"
            }
            Some(secret) if !is_valid(&secret.value.0) => "contains a control character",
            Some(secret) => return Ok(secret.value.0.trim_ascii()),
        };
        let recipients = self.recipients(name);
        let flag = if recipients.is_empty() { "" } else { " --send-to " };
        Err(RequestError::SecretUnavailable(format!(
            "the route needs the secret {name} of {caller}, which {problem}; \
             run `mesh service secret set {name} --service {caller}{flag}{recipients} --file FILE`"
        )))
    }

    /// Returns what follows the first `--send-to` of a command that sets the secret `name` again.
    pub(crate) fn recipients(&self, name: &SecretName) -> String {
        let stored = self.edge.and_then(|edge| edge.secrets.get(&SecretId::Named(name.clone())));
        let listed = stored.into_iter().flat_map(|secret| &secret.meta.send_to);
        let all = listed.filter(|to| Some(*to) != self.recipient).chain(self.recipient);
        Vec::from_iter(all.map(ServiceName::as_str)).join(" --send-to ")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::secret::{Secret, SecretMeta, SecretValue};

    use super::*;

    #[test]
    fn secret_reaches_only_listed_services_and_cannot_add_headers() {
        let mut edge = ServiceEdge::empty("web".parse().unwrap());
        for (name, value) in [("key", "hunter2"), ("lines", "hunter2\r\nx-admin: 1")] {
            let meta = SecretMeta { send_to: vec!["mail".parse().unwrap()], ..Default::default() };
            let secret = Secret { version: 1, value: SecretValue(value.into()), meta };
            edge.secrets.insert(SecretId::Named(name.parse().unwrap()), secret);
        }
        for (name, recipient, is_sent) in [
            ("key", Some("mail"), true),
            ("key", None, true),
            ("key", Some("other"), false),
            ("lines", Some("mail"), false),
            ("missing", None, false),
        ] {
            let to = recipient.map(|to| to.parse().unwrap());
            let secrets =
                HeaderSecrets { caller: "web", edge: Some(&edge), recipient: to.as_ref() };
            match secrets.get(&name.parse().unwrap()) {
                Ok(value) => assert!(is_sent && value == b"hunter2", "{name} to {recipient:?}"),
                Err(error) => {
                    assert!(!is_sent && !error.to_string().contains("hunter2"), "{error}")
                }
            }
        }
    }
}
