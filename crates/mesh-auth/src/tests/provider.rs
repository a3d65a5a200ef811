//! An identity provider on loopback that serves whatever a test tells it to.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, Default)]
pub(super) struct TestProvider {
    pub(super) url: String,
    responses: Arc<Mutex<HashMap<&'static str, Value>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl TestProvider {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let provider = Self { url, ..Self::default() };
        provider.publish_metadata("client_secret_basic");
        provider.publish_keys(&[1]);
        let server = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A client may give up at any point.
                let _ = server.respond(BufReader::new(stream)).await;
            }
        });
        provider
    }

    /// Sets the response for `path`. A null stands for status 500.
    pub(super) fn serve(&self, path: &'static str, body: Value) {
        self.responses.lock().unwrap().insert(path, body);
    }

    pub(super) fn publish_metadata(&self, auth_method: &str) {
        let mut metadata = json!({"issuer": self.url, "jwks_uri": format!("{}/keys", self.url)});
        metadata["token_endpoint_auth_methods_supported"] = json!([auth_method]);
        for name in ["authorization", "token", "userinfo"] {
            metadata[format!("{name}_endpoint")] = json!(format!("{}/{name}", self.url));
        }
        self.serve("/.well-known/openid-configuration", metadata);
    }

    pub(super) fn publish_keys(&self, keys: &[u8]) {
        self.serve("/keys", json!({"keys": keys.iter().copied().map(jwk).collect::<Value>()}));
    }

    /// Returns the text of the requests for `path` so far.
    pub(super) fn requests(&self, path: &str) -> Vec<String> {
        let all = self.requests.lock().unwrap();
        all.iter().filter(|request| request.split(' ').nth(1) == Some(path)).cloned().collect()
    }

    async fn respond(&self, mut stream: BufReader<TcpStream>) -> std::io::Result<()> {
        let mut request = String::new();
        while stream.read_line(&mut request).await? > 2 {}
        let length =
            request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut request).await?;
        let path = request.split(' ').nth(1).unwrap_or_default();
        let body = self.responses.lock().unwrap().get(path).cloned().unwrap_or_default();
        self.requests.lock().unwrap().push(request);
        let status = if body.is_null() { "500 Failed" } else { "200 OK" };
        stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n{body}").as_bytes()).await
    }
}

pub(super) fn jwk(key: u8) -> Value {
    let x = BASE64.encode(key_pair(key).public_key());
    json!({"kty": "OKP", "crv": "Ed25519", "kid": key.to_string(), "x": x})
}

pub(super) fn sign(key: u8, claims: &Value) -> String {
    sign_with_header(key, &json!({"alg": "EdDSA", "kid": key.to_string()}), claims)
}

pub(super) fn sign_with_header(key: u8, header: &Value, claims: &Value) -> String {
    let message = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{message}.{}", BASE64.encode(key_pair(key).sign(message.as_bytes())))
}

fn key_pair(key: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[key; 32]).unwrap()
}
