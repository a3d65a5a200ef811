//! The resources that a dev mesh reserves: a block of loopback addresses and a directory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use crate::error::CliError;

/// The first two octets of every dev mesh address, outside the range of service virtual IPs.
const PREFIX: (u8, u8) = (127, 33);
/// The API port of every server.
pub(super) const API: u16 = 7300;
/// The Raft port of every server.
pub(super) const RAFT: u16 = 7301;
/// The inbound port of every agent.
pub(super) const INBOUND: u16 = 7443;
/// The admin port of every agent.
pub(super) const ADMIN: u16 = 7302;
/// The Host-routed listener of every agent.
pub(super) const HTTP: u16 = 7380;

/// The DNS port of the first host's agent.
pub(super) const DNS: u16 = 5354;
/// The gateway's port on 127.0.0.1 for the first block. Each further block has the next port.
const GATEWAY_FIRST: u16 = 18400;

/// A `127.33.N.0/24` block, reserved against other dev meshes until this value is dropped.
#[derive(Debug)]
pub(super) struct AddressBlock {
    third_octet: u8,
    _reservation: TcpListener,
}

impl AddressBlock {
    /// Reserves the first free block.
    pub(super) fn take() -> Result<Self, CliError> {
        for third_octet in 0..=u8::MAX {
            let address = Ipv4Addr::new(PREFIX.0, PREFIX.1, third_octet, 254);
            // A bound port marks the block as taken for other dev meshes.
            if let Ok(reservation) = TcpListener::bind((address, API)) {
                let block = Self { third_octet, _reservation: reservation };
                if TcpListener::bind(block.gateway()).is_ok() {
                    return Ok(block);
                }
            }
        }
        Err(CliError::Unavailable(
            "no free block of loopback addresses in 127.33.0.0/16; stop another `mesh dev`".into(),
        ))
    }

    /// Returns the address of the gateway. It is outside the block, so that it has a host name.
    pub(super) fn gateway(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, GATEWAY_FIRST + u16::from(self.third_octet)).into()
    }

    /// Returns the address of the host with this number.
    pub(super) fn ip(&self, host: u8) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(PREFIX.0, PREFIX.1, self.third_octet, host))
    }

    /// Returns the socket address for `port` on the host with this number.
    pub(super) fn port(&self, host: u8, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip(host), port)
    }
}

/// The directory for keys, state and policy files. It is removed on drop unless the user specified
/// it.
#[derive(Debug)]
pub(super) struct DevDir {
    /// The directory.
    pub(super) dir: PathBuf,
    keep: bool,
}

impl DevDir {
    /// Uses `wanted`, which must be empty or not exist yet, or else creates a temporary directory.
    pub(super) fn take(wanted: Option<&PathBuf>) -> Result<Self, CliError> {
        let (dir, keep) = match wanted {
            Some(dir) => (dir.clone(), true),
            None => (std::env::temp_dir().join(format!("mesh-dev-{}", std::process::id())), false),
        };
        std::fs::create_dir_all(&dir).map_err(|error| CliError::file("create", &dir, error))?;
        let mut content =
            std::fs::read_dir(&dir).map_err(|error| CliError::file("read", &dir, error))?;
        if content.next().is_some() {
            let error = "it is not empty; choose a new directory, or remove this one";
            return Err(CliError::file("use", &dir, error));
        }
        Ok(Self { dir, keep })
    }

    /// Writes a file below the directory.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<PathBuf, CliError> {
        let path = self.dir.join(name);
        let folder = path.parent().unwrap_or(&self.dir);
        std::fs::create_dir_all(folder).map_err(|error| CliError::file("create", folder, error))?;
        std::fs::write(&path, text).map_err(|error| CliError::file("write", &path, error))?;
        Ok(path)
    }
}

impl Drop for DevDir {
    fn drop(&mut self) {
        let remove = || std::fs::remove_dir_all(&self.dir);
        // Removal fails if the last write of a stopped agent creates or renames a file meanwhile.
        if !self.keep
            && let Err(error) = remove().or_else(|_| remove()).or_else(|_| remove())
        {
            tracing::warn!(dir = %self.dir.display(), %error, "the directory could not be removed");
        }
    }
}
