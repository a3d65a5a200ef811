//! The data directory: this server's identity, its key, and the last trust bundle it knew.
//!
//! ```text
//! server.json   the server's identity; written last, so it marks a completed init or join
//! server.key    its private key, PKCS#8 in DER, 0600
//! server.pem    its certificate, its intermediate and the root
//! roots.pem     the root CAs
//! raft/         log and checkpoints
//! flows/        recent flows; recreated if missing
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use mesh_core::trust::Bundle;
use mesh_net::files::{self, FileError};
use mesh_net::tls::{self, Svid, SvidSource, TlsError, TrustStore};
use mesh_raft::ServerIdentity;
use zeroize::Zeroizing;

/// The maximum size of an identity file in the data directory.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason why the data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The directory cannot be created, listed or modified.
    #[error("cannot {action} the data directory {}", path.display())]
    Directory {
        /// The operation that failed.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The directory already has content.
    #[error(
        "the data directory {} is not empty: this server was already set up, fully or partly; start it with `meshd`, or move the directory away to start over",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The directory has not been set up yet.
    #[error(
        "the data directory {} holds no server: run `mesh server init` on the first server, or `meshd join` on an additional one",
        .0.display()
    )]
    NotSetUp(PathBuf),
    /// A file is not in the format that this program writes.
    #[error("{} is damaged: {why}; restore it from a backup, or remove this server and join it again", path.display())]
    Damaged {
        /// The path of the file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The certificate or the bundle is not usable.
    #[error("the certificates in {} are not usable", path.display())]
    Tls {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: Box<TlsError>,
    },
}

/// The data directory.
#[derive(Clone, Debug)]
pub(crate) struct DataDir(PathBuf);

impl DataDir {
    pub(crate) fn new(root: &Path) -> Self {
        Self(root.to_owned())
    }

    /// Makes a file without secrets readable by all users.
    pub(crate) fn world_readable(path: &Path) -> Result<(), DiskError> {
        use std::os::unix::fs::PermissionsExt;
        let mode = fs::Permissions::from_mode(0o644);
        fs::set_permissions(path, mode).map_err(|source| DiskError::Directory {
            action: "make a public file of",
            path: path.to_owned(),
            source,
        })
    }

    /// Creates the directory (mode 0700) for a new server.
    ///
    /// # Errors
    /// `DiskError::NotEmpty` if it contains a server or anything else.
    pub(crate) fn create(&self) -> Result<(), DiskError> {
        use std::os::unix::fs::DirBuilderExt;
        let failed =
            |action| move |source| DiskError::Directory { action, path: self.0.clone(), source };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .map_err(failed("create"))?;
        let mut entries = fs::read_dir(&self.0).map_err(failed("read"))?;
        let foreign = |entry: &io::Result<fs::DirEntry>| {
            entry.as_ref().map_or(true, |entry| entry.file_name() != "lost+found")
        };
        if entries.any(|entry| foreign(&entry)) {
            return Err(DiskError::NotEmpty(self.0.clone()));
        }
        self.make_private()
    }

    /// Restricts the directory to its owner (mode 0700), because a mount point or a manually
    /// created directory is often open to others. Blocks the thread.
    ///
    /// # Errors
    /// `DiskError::Directory` if the mode cannot be changed, for example because another user owns
    /// the directory.
    pub(crate) fn make_private(&self) -> Result<(), DiskError> {
        use std::os::unix::fs::PermissionsExt;
        let failed =
            |action| move |source| DiskError::Directory { action, path: self.0.clone(), source };
        let mode = fs::metadata(&self.0).map_err(failed("inspect"))?.permissions().mode();
        if mode & 0o077 != 0 {
            let private = fs::Permissions::from_mode(0o700);
            fs::set_permissions(&self.0, private).map_err(failed("set mode 0700 on"))?;
            tracing::warn!(path = %self.0.display(), "the data directory was accessible to other users; its mode is now 0700");
        }
        Ok(())
    }

    /// Changes the owner of files written by root to the owner of the data directory, because meshd
    /// runs as its own user. Blocks the thread.
    pub(crate) fn chown_to_owner(&self) -> Result<(), DiskError> {
        use std::os::unix::fs::MetadataExt;
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| DiskError::Directory { action: "restore the ownership of", path, source }
        };
        if !rustix::process::geteuid().is_root() {
            return Ok(()); // A non-root user has written the files under its own ID.
        }
        let owner = fs::metadata(&self.0).map_err(failed(&self.0))?;
        let list_dir = |path: &Path| -> Result<Vec<PathBuf>, DiskError> {
            let entries = fs::read_dir(path).map_err(failed(path))?;
            entries.map(|entry| Ok(entry.map_err(failed(path))?.path())).collect()
        };
        // The directory itself may be a symlink or a separate file system.
        let mut pending = list_dir(&self.0)?;
        pending.retain(|path| !path.ends_with("lost+found"));
        while let Some(path) = pending.pop() {
            let meta = fs::symlink_metadata(&path).map_err(failed(&path))?;
            if (meta.uid(), meta.gid()) != (owner.uid(), owner.gid()) {
                let (uid, gid) = (Some(owner.uid()), Some(owner.gid()));
                std::os::unix::fs::lchown(&path, uid, gid).map_err(failed(&path))?;
            }
            if meta.is_dir() {
                pending.extend(list_dir(&path)?);
            }
        }
        Ok(())
    }

    /// Returns the directory of the Raft log and checkpoints.
    pub(crate) fn raft(&self) -> PathBuf {
        self.0.join("raft")
    }

    /// Returns the directory of the flow store.
    pub(crate) fn flows(&self) -> PathBuf {
        self.0.join("flows")
    }

    /// The file with the events of past incidents.
    pub(crate) fn incidents(&self) -> PathBuf {
        self.0.join("incidents")
    }

    /// The file with what is usual for each edge, route and instance.
    pub(crate) fn usual_traffic(&self) -> PathBuf {
        self.0.join("usual-traffic")
    }

    /// The file with the recorded request kinds.
    pub(crate) fn recorded_requests(&self) -> PathBuf {
        self.0.join("recorded-requests")
    }

    /// Writes the key, chain and roots of a new server. Blocks the thread.
    pub(crate) fn write_identity(
        &self, key_pkcs8: &[u8], chain_pem: &str, roots_pem: &str,
    ) -> Result<(), DiskError> {
        files::write_atomic(&self.0.join(KEY), key_pkcs8)?;
        self.write_chain(chain_pem)?;
        self.write_roots(roots_pem)
    }

    /// Writes a renewed certificate. Blocks the thread.
    pub(crate) fn write_chain(&self, chain_pem: &str) -> Result<(), DiskError> {
        Ok(files::write_atomic(&self.0.join(CHAIN), chain_pem.as_bytes())?)
    }

    /// Writes the root CAs. Blocks the thread.
    pub(crate) fn write_roots(&self, roots_pem: &str) -> Result<(), DiskError> {
        Ok(files::write_atomic(&self.0.join(ROOTS), roots_pem.as_bytes())?)
    }

    /// Writes this server's identity, as the last step of init and join. Blocks the thread.
    pub(crate) fn write_membership(&self, identity: &ServerIdentity) -> Result<(), DiskError> {
        let path = self.0.join(MEMBERSHIP);
        let text = serde_json::to_vec_pretty(identity)
            .map_err(|e| DiskError::Damaged { path: path.clone(), why: e.to_string() })?;
        files::write_atomic(&path, &text)?;
        self.chown_to_owner()
    }

    /// Reads this server's identity.
    ///
    /// # Errors
    /// `DiskError::NotSetUp` before init or join.
    pub(crate) fn membership(&self) -> Result<ServerIdentity, DiskError> {
        let path = self.0.join(MEMBERSHIP);
        let bytes = match files::read_bounded(&path, FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.is_not_found() => {
                return Err(DiskError::NotSetUp(self.0.clone()));
            }
            Err(error) => return Err(error.into()),
        };
        serde_json::from_slice(&bytes)
            .map_err(|error| DiskError::Damaged { path, why: error.to_string() })
    }

    /// Reads this server's private key (PKCS#8 in DER).
    pub(crate) fn key(&self) -> Result<Zeroizing<Vec<u8>>, DiskError> {
        Ok(Zeroizing::new(files::read_key(&self.0.join(KEY), FILE_BYTES_MAX)?))
    }

    /// Reads this server's SVID, which may have expired while the server was down.
    pub(crate) fn svid(&self, key_pkcs8: &[u8]) -> Result<Arc<SvidSource>, DiskError> {
        let chain = self.text(CHAIN)?;
        let svid = Svid::from_pem(&chain, key_pkcs8).map_err(|source| self.tls(source))?;
        Ok(SvidSource::new(svid))
    }

    /// Reads the last known trust bundle. It has no deny list, because that is in the state.
    pub(crate) fn trust(&self, identity: &ServerIdentity) -> Result<Arc<TrustStore>, DiskError> {
        let roots = tls::roots_from_pem(&self.text(ROOTS)?).map_err(|source| self.tls(source))?;
        let trust_domain = identity.trust_domain.clone();
        let bundle = Bundle { trust_domain, roots, revoked: Vec::new() };
        TrustStore::new(&bundle).map_err(|source| self.tls(source))
    }

    fn text(&self, name: &str) -> Result<String, DiskError> {
        let path = self.0.join(name);
        let bytes = files::read_bounded(&path, FILE_BYTES_MAX)?;
        String::from_utf8(bytes)
            .map_err(|_| DiskError::Damaged { path, why: "it is not valid UTF-8".to_owned() })
    }

    fn tls(&self, source: TlsError) -> DiskError {
        DiskError::Tls { path: self.0.clone(), source: Box::new(source) }
    }
}

const MEMBERSHIP: &str = "server.json";
const KEY: &str = "server.key";
const CHAIN: &str = "server.pem";
const ROOTS: &str = "roots.pem";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn data_directory_can_be_set_up_only_once() {
        let root = tempfile::tempdir().unwrap();
        let disk = DataDir::new(&root.path().join("meshd"));
        assert!(matches!(disk.membership(), Err(DiskError::NotSetUp(_))));
        disk.create().unwrap();
        disk.create().unwrap();
        let identity = ServerIdentity {
            id: 1,
            name: "ctl-1".parse().unwrap(),
            trust_domain: "td".parse().unwrap(),
            datacenter: "dc1".parse().unwrap(),
        };
        disk.write_membership(&identity).unwrap();
        assert_eq!(disk.membership().unwrap(), identity);
        assert!(matches!(disk.create(), Err(DiskError::NotEmpty(_))));
        fs::write(root.path().join("meshd/server.json"), b"{").unwrap();
        assert!(matches!(disk.membership(), Err(DiskError::Damaged { .. })));
    }
}
