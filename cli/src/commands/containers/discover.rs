//! `mesh agent containers discover`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_agent::containers::{discover, grant_path};
use mesh_core::catalog::ContainerPlatform;

use super::host::write;
use super::{platform, read_grant};
use crate::context::Context;
use crate::error::CliError;
use crate::util::time::parse_duration;

/// Propose labels and rules for the running containers of Docker or Podman
#[derive(Args)]
#[command(after_help = "\
Reads the containers' listeners and connections, and Compose's depends_on. Nothing else changes. \
The proposed labels leave all ports open, so that services can join one at a time.

Examples:
  mesh agent containers discover docker
  mesh agent containers discover docker --for 1h --out proposal")]
pub(super) struct DiscoverArgs {
    /// What runs the containers
    #[arg(value_parser = platform())]
    platform: ContainerPlatform,
    /// How long to watch their connections
    #[arg(long = "for", env = "MESH_AGENT_CONTAINERS_DISCOVER_FOR", default_value = "10s")]
    #[arg(value_parser = parse_duration, value_name = "TIME")]
    duration: Duration,
    /// New directory for the proposed files [default: only print them]
    #[arg(long, env = "MESH_AGENT_CONTAINERS_DISCOVER_OUT", value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(super) async fn run(
    context: &Context, DiscoverArgs { platform, duration, out }: DiscoverArgs, services_dir: &Path,
) -> Result<(), CliError> {
    if platform.uses_cni() {
        return Err(CliError::Refused(format!(
            "only docker and podman can be discovered\n  hint: on {platform}, claim a service with \
             mesh.plaintext=permissive, and read its clients in `mesh status --adoption`"
        )));
    }
    if let Some(dir) = out.as_ref().filter(|dir| dir.exists()) {
        return Err(CliError::Refused(format!(
            "{} exists\n  hint: name a new directory",
            dir.display()
        )));
    }
    let grant = read_grant(platform, &grant_path(services_dir, platform))?.unwrap_or_default();
    let files = discover(platform, &grant, duration).await.map_err(|error| {
        let fix = String::from(mesh_core::remedy::start_engine(platform));
        CliError::Refused(format!("cannot list the containers: {error}\n  hint: {fix}"))
    })?;
    if let Some(dir) = &out {
        for (name, text) in &files {
            write(&dir.join(name), text.as_bytes(), 0o644)?;
        }
    }
    context.output.show(&files, || {
        let all = Vec::from_iter(files.iter().map(|(name, text)| format!("# {name}\n{text}")));
        match all.join("\n").trim_end() {
            "" => "no running container needs labels or rules".to_owned(),
            text => text.to_owned(),
        }
    })
}
