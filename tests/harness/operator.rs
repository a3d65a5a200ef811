//! Runs the `mesh` CLI against the servers, from any thread, while the mesh changes.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::net::Host;
use crate::process::{CommandOutput, output};

/// The server addresses and the token with which to run `mesh`.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The host on which commands run.
    pub host: Host,
    /// The servers' addresses, in the order in which they are tried.
    pub servers: Vec<String>,
    /// The token file.
    pub token: PathBuf,
}

impl Operator {
    /// Runs `mesh`.
    ///
    /// # Panics
    /// If it takes over 60 s.
    pub fn cli(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.host.mesh("mesh");
        command.env("MESH_ADDR", self.servers.join(",")).env("MESH_TOKEN_FILE", &self.token);
        command.args(args);
        output(command, Duration::from_secs(60))
    }

    /// The JSON that `mesh ... -o json` prints, whatever its exit code; null if it prints none.
    ///
    /// # Panics
    /// As [`Self::cli`].
    pub fn json(&self, args: &[&str]) -> Value {
        let ran = self.cli(&[args, &["-o", "json"]].concat());
        serde_json::from_str(&ran.stdout).unwrap_or_default()
    }
}
