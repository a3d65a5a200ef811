//! Renews the token of the agent's service account, by a TokenRequest that the token itself allows.
//!
//! The agent cannot write the configured file, so it uses a copy in its data directory. A newer
//! token in the configured file replaces that copy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mesh_core::api::Condition;
use mesh_core::remedy;
use mesh_net::files::{read_bounded, write_atomic};
use mesh_net::registry_client::{RegistryAccess, RegistryClient, RegistryError};
use mesh_net::telemetry::Chain;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const FILE_NAME: &str = "kubernetes-token";
const FILE_BYTES_MAX: u64 = 1 << 20;
const READ_EVERY: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// A failure is reported in this last part of a token's life. Another program may renew it earlier.
const LATE_PART: u64 = 8;

/// The token of a service account, with its unverified claims.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Token {
    #[serde(skip)]
    text: String,
    sub: String,
    iat: u64,
    exp: u64,
}

impl Token {
    fn parse(text: &str) -> Option<Self> {
        let claims = BASE64_URL_SAFE_NO_PAD.decode(text.trim().split('.').nth(1)?).ok()?;
        let token = Self { text: text.trim().to_owned(), ..serde_json::from_slice(&claims).ok()? };
        (token.account().is_some() && token.iat < token.exp).then_some(token)
    }

    fn read(path: &Path) -> Option<Self> {
        Self::parse(str::from_utf8(&read_bounded(path, FILE_BYTES_MAX).ok()?).ok()?)
    }

    /// Returns the namespace and name of its account.
    fn account(&self) -> Option<(&str, &str)> {
        self.sub.strip_prefix("system:serviceaccount:")?.split_once(':')
    }

    /// Returns whether less than this `part` of its life remains.
    fn is_in_last(&self, part: u64) -> bool {
        self.exp.saturating_sub(mesh_net::clock::now().0 / 1000) < (self.exp - self.iat) / part
    }

    fn replaces(&self, copy: &Self) -> bool {
        self.sub != copy.sub || self.iat > copy.iat
    }
}

pub(in crate::containers) struct Renewal {
    configured: PathBuf,
    copy: PathBuf,
    client: RegistryClient,
}

impl Renewal {
    /// Points `access` to the copy, if its token is one of a service account and expires.
    pub(in crate::containers) fn begin(
        access: &mut RegistryAccess, data_dir: &Path,
    ) -> Option<Self> {
        let (configured, copy) = (access.token_file.clone()?, data_dir.join(FILE_NAME));
        Token::read(&configured)?;
        let own = RegistryAccess { token_file: Some(copy.clone()), ..access.clone() };
        let renewal = Self { configured, copy, client: RegistryClient::new(own) };
        renewal.current()?;
        access.token_file = Some(renewal.copy.clone());
        Some(renewal)
    }

    /// Brings the copy up to date. Returns it, and whether it is the configured token.
    fn current(&self) -> Option<(Token, bool)> {
        let (configured, mut copy) = (Token::read(&self.configured), Token::read(&self.copy));
        if let Some(newer) = &configured
            && copy.as_ref().is_none_or(|copy| newer.replaces(copy))
        {
            match write_atomic(&self.copy, newer.text.as_bytes()) {
                Ok(()) => copy.clone_from(&configured),
                Err(error) => {
                    tracing::error!("cannot keep the Kubernetes token: {}", Chain(&error))
                }
            }
        }
        let is_configured = copy == configured;
        Some((copy?, is_configured))
    }

    /// Renews a configured token at once, and its successors at half of their lives. Never returns.
    pub(in crate::containers) async fn run(&self, report: impl Fn(Option<Condition>)) {
        let mut failure: Option<(Instant, String)> = None;
        loop {
            if let Some((token, is_configured)) = self.current() {
                let may_try = failure.as_ref().is_none_or(|(at, _)| at.elapsed() >= RETRY_PAUSE);
                if (is_configured || token.is_in_last(2)) && may_try {
                    let result = self.renew(&token).await;
                    failure = result.err().map(|error| (Instant::now(), Chain(&error).to_string()));
                }
                let late = failure.as_ref().filter(|_| token.is_in_last(LATE_PART));
                report(late.map(|(_, error)| {
                    let message = format!("its Kubernetes token ends and is not renewed: {error}");
                    let fix = remedy::renew_kubernetes_token().into();
                    Condition::warning("container_platform", None, message, fix).about("token")
                }));
            }
            sleep(READ_EVERY).await;
        }
    }

    async fn renew(&self, token: &Token) -> Result<(), RegistryError> {
        let (namespace, name) = token.account().unwrap_or_default();
        let path = ["api", "v1", "namespaces", namespace, "serviceaccounts", name, "token"];
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": { "expirationSeconds": token.exp - token.iat },
        });
        let response: Value = self.client.post(&path, &request).await?.json().await?;
        let renewed = response["status"]["token"].as_str().and_then(Token::parse);
        let missing = || RegistryError::Format(serde::de::Error::missing_field("token"));
        Ok(write_atomic(&self.copy, renewed.ok_or_else(missing)?.text.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn newest_token_of_the_configured_account_is_used() {
        let token = |name: &str, iat: u64| {
            let sub = format!("system:serviceaccount:default:{name}");
            let claims = json!({ "sub": sub, "iat": iat, "exp": iat + 600 }).to_string();
            format!("h.{}.s", BASE64_URL_SAFE_NO_PAD.encode(claims))
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("given");
        for (configured, copy, want) in [
            (token("a", 5), String::new(), token("a", 5)),
            (token("a", 5), token("a", 9), token("a", 9)),
            (token("a", 11), token("a", 9), token("a", 11)),
            (token("b", 5), token("a", 9), token("b", 5)),
            ("static".to_owned(), token("a", 9), "static".to_owned()),
        ] {
            std::fs::write(&path, configured).unwrap();
            std::fs::write(dir.path().join(FILE_NAME), copy).unwrap();
            let (url, token_file) = ("http://127.0.0.1".parse().unwrap(), Some(path.clone()));
            let mut access =
                RegistryAccess { url, token_file, token: None, ca: "".into(), identity: None };
            Renewal::begin(&mut access, dir.path());
            assert_eq!(std::fs::read_to_string(access.token_file.unwrap()).unwrap(), want);
        }
    }
}
