//! Gives Podman a wrapper as the program of its default runtime.

use std::path::Path;

use super::host::{output, remove, systemctl, write, write_wrapper};
use crate::error::CliError;

const CONFIG: &str = "/etc/containers/containers.conf.d/90-mesh.conf";
const WRAPPER: &str = "/etc/mesh/runtime/podman";
const WANTS: &str = "/etc/systemd/system/mesh-containers.socket.wants/podman.socket";

pub(super) fn is_hooked() -> bool {
    Path::new(WRAPPER).exists() && Path::new(CONFIG).exists()
}

pub(super) async fn install() -> Result<bool, CliError> {
    let (wrapper, name) = (Path::new(WRAPPER), info("OCIRuntime.Name").await?);
    if info("EventLogger").await? == "none" {
        let text = "Podman logs no events, from which the mesh reads labels\n  hint: remove events_logger from containers.conf";
        return Err(CliError::Refused(text.to_owned()));
    }
    systemctl(&["add-wants", "mesh-containers.socket", "podman.socket"]).await?;
    systemctl(&["start", "podman.socket"]).await?;
    let runtime = info("OCIRuntime.Path").await?;
    if Path::new(&runtime) == wrapper {
        return Ok(false);
    }
    write_wrapper(wrapper, Some("podman"), &runtime)?;
    let paths = toml::Value::from(vec![wrapper.display().to_string(), runtime]);
    let text =
        format!("# Written by `mesh agent containers`.\n[engine.runtimes]\n{name:?} = {paths}\n");
    write(Path::new(CONFIG), text.as_bytes(), 0o644)?;
    if Path::new(&info("OCIRuntime.Path").await?) != wrapper {
        let hint =
            "set `runtime` in containers.conf to a name such as crun, and unset CONTAINERS_CONF";
        return Err(CliError::Refused(format!("Podman ignores {CONFIG}\n  hint: {hint}")));
    }
    Ok(true)
}

pub(super) fn uninstall() -> Result<bool, CliError> {
    let has_changed =
        remove(Path::new(CONFIG))? | remove(Path::new(WRAPPER))? | remove(Path::new(WANTS))?;
    let _not_empty = Path::new(CONFIG).parent().map(std::fs::remove_dir);
    Ok(has_changed)
}

async fn info(field: &str) -> Result<String, CliError> {
    output("podman", &["info", &format!("--format={{{{.Host.{field}}}}}")]).await
}
