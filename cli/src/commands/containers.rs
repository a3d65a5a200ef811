//! `mesh agent containers`.

mod cni;
mod discover;
mod docker;
mod host;
mod podman;

use std::path::Path;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use host::{remove, systemctl, write};
use mesh_agent::containers::{self, Grant, ListedContainer, grant_path};
use mesh_core::catalog::{ContainerPlatform, ServiceGlob};
use mesh_core::name::ServiceName;
use serde_json::json;

use crate::context::Context;
use crate::error::{CliError, count};
use crate::interception::agent::AgentSettings;
use crate::output::{note, sanitize, table};
use crate::util::subprocess;

const UNITS: [&str; 2] = ["mesh-containers.socket", "mesh-containers.service"];

/// Bring the containers of Docker, Podman, Kubernetes or Nomad into the mesh
#[derive(Args)]
#[command(after_help = "\
Examples:
  mesh agent containers install docker
  docker run -d -l mesh.service=web -l mesh.port=80 nginx
  mesh agent containers list")]
pub(crate) struct ContainersArgs {
    #[command(subcommand)]
    command: ContainersCommand,
}

#[derive(Subcommand)]
enum ContainersCommand {
    /// Let a platform's containers claim services with a label
    #[command(after_help = "\
Writes the grant /etc/mesh/containers.d/PLATFORM.toml unless it exists, and hooks into the platform. No \
container is restarted.

Examples:
  mesh agent containers install docker --service 'shop-*'
  mesh agent containers install kubernetes --namespace shop --source cluster")]
    Install {
        /// What runs the containers
        #[arg(value_parser = platform())]
        platform: ContainerPlatform,
        #[command(flatten)]
        grant: GrantArgs,
    },
    /// Take a platform's containers out of the mesh, and undo `install`
    #[command(after_help = "Examples:\n  mesh agent containers uninstall docker")]
    Uninstall {
        /// What runs the containers
        #[arg(value_parser = platform())]
        platform: ContainerPlatform,
        /// Also if containers are attached, which lose the mesh and are then open to their neighbors
        #[arg(long, env = "MESH_AGENT_CONTAINERS_UNINSTALL_FORCE")]
        force: bool,
    },
    /// List the containers of this host that claim a service
    #[command(after_help = "Examples:\n  mesh agent containers list")]
    List,
    Discover(discover::DiscoverArgs),
    /// Put the mesh's runtime back into a rewritten daemon.json; docker.service runs this
    #[command(after_help = "Examples:\n  mesh agent containers restore")]
    Restore,
}

#[derive(Args, Default, PartialEq)]
struct GrantArgs {
    /// Service that containers may claim, such as web or 'shop-*' [default: all that this node may host]
    #[arg(long, env = "MESH_AGENT_CONTAINERS_INSTALL_SERVICE", value_delimiter = ',')]
    service: Vec<ServiceGlob>,
    /// Namespace of Kubernetes or Nomad that may claim them [default: default]
    #[arg(long, env = "MESH_AGENT_CONTAINERS_INSTALL_NAMESPACE", value_delimiter = ',')]
    namespace: Vec<String>,
    /// Name of the source in agent.toml that may watch this node's pods
    #[arg(long, env = "MESH_AGENT_CONTAINERS_INSTALL_SOURCE", value_name = "NAME")]
    source: Option<ServiceName>,
}

fn platform() -> impl TypedValueParser<Value = ContainerPlatform> {
    let all = ContainerPlatform::ALL.iter().copied();
    let parse = move |name: String| all.clone().find(|one| one.as_str() == name).ok_or("unknown");
    PossibleValuesParser::new(ContainerPlatform::ALL.iter().map(|one| one.as_str())).try_map(parse)
}

pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let Some(ContainersArgs { command }) = context.added_args()? else { return Ok(()) };
    if !rustix::process::geteuid().is_root() {
        let text = "mesh agent containers needs root\n  hint: use sudo";
        return Err(CliError::Refused(text.to_owned()));
    }
    let services_dir = AgentSettings::read(Path::new("/etc/mesh"))?.services_dir;
    let (platform, changed, text) = match command {
        ContainersCommand::List => return list(context, &services_dir).await,
        ContainersCommand::Discover(args) => {
            return discover::run(context, args, &services_dir).await;
        }
        ContainersCommand::Restore => {
            let changed = docker::restore().await?;
            let text = if changed { "restored the mesh's runtime" } else { "nothing changes" };
            (ContainerPlatform::Docker, changed, text.to_owned())
        }
        ContainersCommand::Install { platform, grant } => {
            let path = grant_path(&services_dir, platform);
            let changed = install(platform, grant, &path).await?;
            let claim = match platform {
                ContainerPlatform::Kubernetes => "annotate a pod with mesh.service and mesh.port",
                ContainerPlatform::Nomad => {
                    "run `systemctl restart nomad`, and give a group the network mode cni/mesh"
                }
                _ => "start a container with the labels mesh.service=NAME and mesh.port=PORT",
            };
            (
                platform,
                changed,
                format!("{platform} is installed\ngrant: {}\nnext: {claim}", path.display()),
            )
        }
        ContainersCommand::Uninstall { platform, force } => {
            let changed = uninstall(platform, force, &services_dir).await?;
            (platform, changed, format!("the mesh's integration with {platform} is removed"))
        }
    };
    context.output.show(&json!({ "platform": platform, "changed": changed }), || text)
}

/// Returns whether anything has changed. The grant comes first, because the hooks fail without it.
async fn install(
    platform: ContainerPlatform, args: GrantArgs, path: &Path,
) -> Result<bool, CliError> {
    let (existing, has_flags) = (read_grant(platform, path)?, args != GrantArgs::default());
    let mut grant = existing.clone().unwrap_or_default();
    if existing.is_none() || has_flags {
        args.apply(platform, &mut grant);
    }
    if existing.as_ref().is_some_and(|existing| *existing != grant) {
        let text = format!(
            "{} grants something else\n  hint: edit it, which takes effect at once",
            path.display()
        );
        return Err(CliError::Refused(text));
    }
    let text = toml::to_string(&grant).map_err(|error| CliError::file("write", path, error))?;
    Grant::parse(platform, text.as_bytes()).map_err(CliError::Usage)?;
    if subprocess::find("nft").is_none() {
        return Err(CliError::Refused("nft is missing\n  hint: install nftables".to_owned()));
    }
    if platform == ContainerPlatform::Nomad {
        cni::check_nomad().await?;
    }
    let installing = async {
        let is_new = existing.is_none() && write(path, text.as_bytes(), 0o644)?;
        systemctl(&[&["enable", "--now"], &UNITS[..]].concat()).await?;
        let hooked = match platform {
            ContainerPlatform::Docker => docker::install(&grant).await?,
            ContainerPlatform::Podman => podman::install().await?,
            _ => cni::install(platform, &grant)?,
        };
        Ok(is_new || hooked)
    };
    let result = installing.await;
    if result.is_err() && existing.is_none() {
        let _as_far_as_it_got = remove_platform(platform, &grant, path).await;
    }
    result
}

impl GrantArgs {
    fn apply(self, platform: ContainerPlatform, grant: &mut Grant) {
        let all = || Vec::from_iter("*".parse());
        let services = Some(self.service).filter(|given| !given.is_empty()).unwrap_or_else(all);
        let mut namespaces = self.namespace;
        namespaces
            .extend((namespaces.is_empty() && platform.uses_cni()).then(|| "default".to_owned()));
        grant.namespaces = namespaces.into_iter().map(|name| (name, services.clone())).collect();
        grant.services = if platform.uses_cni() { Vec::new() } else { services };
        grant.source = self.source.or(grant.source.take());
    }
}

fn read_grant(platform: ContainerPlatform, path: &Path) -> Result<Option<Grant>, CliError> {
    let parse = |bytes: Vec<u8>| {
        Grant::parse(platform, &bytes).map_err(|it| CliError::file("parse", path, it))
    };
    host::read(path)?.map(parse).transpose()
}

async fn uninstall(
    platform: ContainerPlatform, force: bool, services_dir: &Path,
) -> Result<bool, CliError> {
    let path = grant_path(services_dir, platform);
    let (all, _) = containers::list().await.unwrap_or_default();
    let is_running = |one: &&ListedContainer| one.state().is_ok_and(|state| state != "ended");
    let attached = all.iter().filter(|one| one.platform() == platform).filter(is_running).count();
    if attached > 0 && !force {
        return Err(CliError::Refused(format!(
            "{} of {platform} would lose the mesh\n  hint: stop those in `mesh agent containers list`, or add --force",
            count(attached, "container")
        )));
    }
    let grant = read_grant(platform, &path).ok().flatten().unwrap_or_default();
    remove_platform(platform, &grant, &path).await
}

async fn remove_platform(
    platform: ContainerPlatform, grant: &Grant, path: &Path,
) -> Result<bool, CliError> {
    let exists = |other: &ContainerPlatform| path.with_file_name(format!("{other}.toml")).exists();
    let mut others =
        ContainerPlatform::ALL.iter().filter(|other| **other != platform && exists(other));
    let unhooked = match platform {
        ContainerPlatform::Docker => docker::uninstall(grant).await?,
        ContainerPlatform::Podman => podman::uninstall()?,
        _ => cni::uninstall(platform, grant, others.clone().any(|other| other.uses_cni()))?,
    };
    if !remove(path)? {
        return Ok(unhooked);
    }
    if let Err(error) = containers::release(platform).await {
        note(&format!("warning: running containers keep their rules until they restart: {error}"));
    }
    if others.next().is_none() {
        systemctl(&[&["disable", "--now"], &UNITS[..]].concat()).await?;
        for dir in ["/run/mesh-containers", "/var/lib/mesh-containers"] {
            let _absent = std::fs::remove_dir_all(dir);
        }
    }
    Ok(true)
}

async fn list(context: &Context, services_dir: &Path) -> Result<(), CliError> {
    if !ContainerPlatform::ALL.iter().any(|one| grant_path(services_dir, *one).exists()) {
        let text = "no platform is installed\n  hint: run `mesh agent containers install PLATFORM`";
        return Err(CliError::Refused(text.to_owned()));
    }
    let (all, faults) =
        containers::list().await.map_err(|error| CliError::Refused(error.to_string()))?;
    faults
        .iter()
        .for_each(|(fault, fix)| note(&format!("warning: {}\n  hint: {fix}", sanitize(fault))));
    let describe = |one: &ListedContainer| {
        let (state, error) = (one.state().unwrap_or("refused"), one.state().err());
        json!({
            "platform": one.platform(), "name": one.name(), "service": one.service(),
            "instance": one.instance(), "state": state, "error": error,
        })
    };
    let rows = Vec::from_iter(all.iter().map(describe));
    context.output.show(&rows, || {
        let cells = |row: &serde_json::Value| {
            let state = if row["error"].is_null() { "state" } else { "error" };
            let keys = ["platform", "name", "service", "instance", state];
            keys.map(|key| sanitize(row[key].as_str().unwrap_or("-"))).to_vec()
        };
        table(&["PLATFORM", "CONTAINER", "SERVICE", "INSTANCE", "STATE"], rows.iter().map(cells))
    })
}

/// What a host has of a platform.
pub(crate) enum PlatformState {
    /// The platform is there, and its containers are not in the mesh.
    Offered,
    Installed,
    /// It has a grant, and another program has removed its hook.
    Unhooked,
}

/// Returns the platforms of this host.
pub(crate) fn detect(services_dir: &Path) -> Vec<(ContainerPlatform, PlatformState)> {
    let state = |platform: ContainerPlatform| {
        let path = grant_path(services_dir, platform);
        let grant = read_grant(platform, &path).ok().flatten().unwrap_or_default();
        let (exists, is_hooked) = match platform {
            ContainerPlatform::Docker => {
                (grant.engine_socket(platform).exists(), docker::is_hooked())
            }
            ContainerPlatform::Podman => (Path::new("/run/libpod").exists(), podman::is_hooked()),
            ContainerPlatform::Kubernetes => {
                (Path::new("/var/lib/kubelet").exists(), cni::is_hooked(&grant))
            }
            _ => (subprocess::find("nomad").is_some(), cni::is_hooked(&grant)),
        };
        match (path.exists(), is_hooked) {
            (true, true) => Some(PlatformState::Installed),
            (true, false) => Some(PlatformState::Unhooked),
            (false, _) => exists.then_some(PlatformState::Offered),
        }
    };
    ContainerPlatform::ALL.iter().filter_map(|one| Some((*one, state(*one)?))).collect()
}
