//! Fetches what a provider publishes, and keeps a copy on disk.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use mesh_core::time::UnixMillis;
use mesh_net::files::{read_checked, write_checked};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::discovery::Endpoints;
use crate::fetch::{FetchError, LazyClient, RESPONSE_BYTES_MAX, parse_secure_url};

const FILE_BYTES_MAX: u64 = 4 * RESPONSE_BYTES_MAX as u64;

/// Where a provider's documents come from. Issuers share keys only if all of this is equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) issuer: String,
    pub(crate) jwks_url: Option<String>,
    pub(crate) uses_discovery: bool,
}

/// A provider's documents as it served them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Documents {
    pub(crate) fetched_at: UnixMillis,
    pub(crate) discovery: Option<Value>,
    pub(crate) jwks: Value,
}

impl Location {
    pub(crate) fn file_name(&self) -> String {
        let id = serde_json::json!([self.issuer, self.jwks_url, self.uses_discovery]);
        mesh_net::hash::key_hash(id.to_string().as_bytes()).to_string()
    }

    pub(crate) async fn fetch(&self, client: &LazyClient) -> Result<Documents, FetchError> {
        let mut discovery = None;
        if self.uses_discovery {
            discovery = Some(client.get_json(Endpoints::discovery_url(&self.issuer)?).await?);
        }
        let jwks_url = match (self.jwks_url.as_deref(), &discovery) {
            (None, Some(document)) => Endpoints::parse(document, &self.issuer)?.jwks,
            (url, _) => url.and_then(parse_secure_url).ok_or(FetchError::Endpoint("jwks_url"))?,
        };
        let jwks = client.get_json(jwks_url).await?;
        Ok(Documents { fetched_at: mesh_net::clock::now(), discovery, jwks })
    }
}

impl Documents {
    pub(crate) async fn load(path: &Path) -> io::Result<Option<Self>> {
        let path = path.to_owned();
        match tokio::task::spawn_blocking(move || read_checked(&path, FILE_BYTES_MAX)).await? {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    pub(crate) async fn save(&self, path: &Path) -> io::Result<()> {
        let (path, bytes) = (path.to_owned(), serde_json::to_vec(self)?);
        let write = move || {
            if let Some(directory) = path.parent() {
                DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            }
            write_checked(&path, &bytes).map_err(io::Error::other)
        };
        tokio::task::spawn_blocking(write).await?
    }
}
