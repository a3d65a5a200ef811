//! Makes a wrapper Docker's default runtime, in daemon.json. Docker reloads that without a restart.

use std::path::Path;
use std::time::Duration;

use mesh_agent::containers::Grant;
use mesh_core::catalog::ContainerPlatform;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use super::host::{output, read, remove, systemctl, write, write_wrapper};
use crate::error::{CliError, count};
use crate::output::note;
use crate::util::subprocess;

const CONFIG: &str = "/etc/docker/daemon.json";
const NAME: &str = "mesh";
/// Not in /etc/mesh, which may be deleted while Docker still needs it to start any container.
const WRAPPER: &str = "/etc/docker/mesh/runtime";
/// A copy of daemon.json from before the install. It is empty if there was none.
const ORIGINAL: &str = "/etc/docker/mesh/daemon.json.original";
/// A copy of daemon.json as `restore` has left it, by which the helper knows to warn.
const RESTORED: &str = "/etc/docker/mesh/daemon.json.restored";
const DEFAULT: &str = "default-runtime";
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);
const RELOAD_POLL: Duration = Duration::from_millis(100);

pub(super) fn is_hooked() -> bool {
    Path::new(WRAPPER).exists()
        && load(Path::new(CONFIG)).is_ok_and(|(_, config)| config[DEFAULT] == NAME)
}

pub(super) async fn install(grant: &Grant) -> Result<bool, CliError> {
    if subprocess::find("dockerd").is_none() {
        return Err(CliError::Refused("dockerd is missing\n  hint: install Docker".to_owned()));
    }
    if let Some(flag) = conflicting_flag().await {
        return Err(CliError::Refused(format!(
            "dockerd runs with {flag}, and would ignore or reject the mesh's runtime\n  hint: move that setting from `systemctl cat docker` to {CONFIG}, and restart Docker"
        )));
    }
    let (bytes, mut config) = load(Path::new(CONFIG))?;
    let (is_new, lacks_runtime) = (config[DEFAULT] != NAME, config["runtimes"][NAME].is_null());
    if is_new {
        remove(Path::new(ORIGINAL))?;
        write(Path::new(ORIGINAL), &bytes, 0o600)?;
    }
    let (_, mut entry, runtime) = wrapped_runtime()?;
    entry["path"] = json!(WRAPPER);
    let has_wrapper = write_wrapper(Path::new(WRAPPER), Some("docker"), &runtime)?;
    (config["runtimes"][NAME], config[DEFAULT]) = (entry, NAME.into());
    let has_config = (is_new || lacks_runtime) && store(&config)?;
    remove(Path::new(RESTORED))?;
    if let Err(error) = reload(grant, NAME).await {
        write(Path::new(CONFIG), &bytes, 0o644)?;
        return Err(error);
    }
    Ok(has_wrapper || has_config)
}

/// Puts the mesh's runtime back into a file that another program has rewritten. Docker could
/// otherwise start no container that was created with it, labeled or not.
pub(super) async fn restore() -> Result<bool, CliError> {
    let (_, mut config) = load(Path::new(CONFIG))?;
    let is_needed = Path::new(WRAPPER).exists() && config["runtimes"][NAME].is_null();
    if !is_needed || conflicting_flag().await.is_some() {
        return Ok(false);
    }
    let (name, mut entry, _) = wrapped_runtime()?;
    entry["path"] = json!(WRAPPER);
    config["runtimes"][NAME] = entry;
    // Another default, such as one for GPUs, is the operator's choice.
    if config[DEFAULT].as_str().is_none_or(|default| default == name) {
        config[DEFAULT] = NAME.into();
    }
    write(Path::new(RESTORED), config.to_string().as_bytes(), 0o600)?;
    store(&config)
}

/// A container keeps the runtime that it was created with, so the name stays for as long as one has it.
pub(super) async fn uninstall(grant: &Grant) -> Result<bool, CliError> {
    if !Path::new(WRAPPER).exists() {
        return Ok(false);
    }
    let ((name, _, runtime), (_, mut config)) = (wrapped_runtime()?, load(Path::new(CONFIG))?);
    let (bytes, original) = load(Path::new(ORIGINAL))?;
    write_wrapper(Path::new(WRAPPER), None, &runtime)?;
    remove(Path::new(RESTORED))?;
    if config[DEFAULT] == NAME {
        // A reload ignores a key that is missing.
        config[DEFAULT] = name.as_str().into();
        store(&config)?;
        reload(grant, &name).await?;
    }
    let users = users(grant).await;
    if let (Some(0), Some(Value::Object(runtimes))) = (users, config.get_mut("runtimes")) {
        runtimes.remove(NAME);
        store(&config)?;
        reload(grant, config[DEFAULT].as_str().unwrap_or(&name)).await?;
    }
    let is_added = |key: &str, value: &Value| {
        original.get(key).is_none()
            && (key == DEFAULT && *value == name || key == "runtimes" && *value == json!({}))
    };
    config
        .as_object_mut()
        .into_iter()
        .for_each(|all| all.retain(|key, value| !is_added(key, value)));
    match (config == original, bytes.is_empty()) {
        (true, true) => remove(Path::new(CONFIG))?,
        (true, false) => write(Path::new(CONFIG), &bytes, 0o644)?,
        (false, _) => store(&config)?,
    };
    if users == Some(0) {
        return Ok(remove(Path::new(ORIGINAL))? | remove(Path::new(WRAPPER))?);
    }
    let who = users
        .map_or("containers may".to_owned(), |users| format!("{} must", count(users, "container")));
    note(&format!(
        "kept the runtime {NAME} as another name of {name}, because {who} keep it: repeat this command once Docker runs without them"
    ));
    Ok(true)
}

/// Returns a flag of dockerd that conflicts with the mesh's settings. A reload may pass with one, and
/// the next start then fails.
async fn conflicting_flag() -> Option<&'static str> {
    let show = ["show", "docker.service", "--property=ExecStart,MainPID"];
    let unit = output("systemctl", &show).await.ok()?;
    let pid = unit.lines().find_map(|line| line.strip_prefix("MainPID="))?;
    let running = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = format!("{unit} {running}").replace(['\0', '='], " ");
    let words = words.replace(&format!("--config-file {CONFIG}"), "");
    ["--add-runtime", "--default-runtime", "--config-file"]
        .into_iter()
        .find(|flag| words.contains(flag))
}

/// Returns the name, the entry and the program of the runtime that was the default.
fn wrapped_runtime() -> Result<(String, Value, String), CliError> {
    let (_, original) = load(Path::new(ORIGINAL))?;
    let name = original[DEFAULT].as_str().filter(|name| *name != NAME).unwrap_or("runc");
    let runc = || (name == "runc").then(|| json!({ "path": name }));
    let entry = original["runtimes"].get(name).cloned().or_else(runc).unwrap_or_default();
    match entry["path"].as_str().and_then(subprocess::find) {
        Some(program) => Ok((name.to_owned(), entry, program.display().to_string())),
        None => Err(CliError::Refused(format!(
            "Docker's default runtime {name:?} is not a program on this host\n  hint: the mesh needs runc, crun or a wrapper of one as {DEFAULT} in {CONFIG}"
        ))),
    }
}

fn load(path: &Path) -> Result<(Vec<u8>, Value), CliError> {
    let bytes = read(path)?.unwrap_or_default();
    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).trim_ascii();
    let parsed = if text.is_empty() { Ok(Map::new()) } else { serde_json::from_slice(text) };
    let config = parsed.map_err(|error| CliError::file("parse", path, error))?;
    if config.get("runtimes").is_some_and(|runtimes| !runtimes.is_object()) {
        return Err(CliError::file("parse", path, "runtimes is not an object"));
    }
    Ok((bytes, config.into()))
}

fn store(config: &Value) -> Result<bool, CliError> {
    write(Path::new(CONFIG), format!("{config:#}\n").as_bytes(), 0o644)
}

/// Returns `None` if Docker is stopped, because asking would start it.
async fn ask(grant: &Grant, args: &[&str]) -> Option<Result<String, CliError>> {
    systemctl(&["is-active", "--quiet", "docker.service"]).await.ok()?;
    let host =
        format!("--host=unix://{}", grant.engine_socket(ContainerPlatform::Docker).display());
    Some(output("docker", &[&[host.as_str()], args].concat()).await)
}

/// Has a running Docker read its file, and waits until its default runtime is `name`.
async fn reload(grant: &Grant, name: &str) -> Result<(), CliError> {
    let (current, deadline) =
        (["info", "--format={{.DefaultRuntime}}"], Instant::now() + RELOAD_TIMEOUT);
    if ask(grant, &current).await.transpose()?.is_some() {
        systemctl(&["reload", "docker.service"]).await?;
    }
    loop {
        sleep(RELOAD_POLL).await;
        match ask(grant, &current).await.transpose()? {
            Some(found) if found != name && Instant::now() >= deadline => {
                return Err(CliError::Refused(format!(
                    "Docker has kept the default runtime {found}\n  hint: see `journalctl -u docker -n 20`; it must read {CONFIG}, and have no flag that sets a runtime"
                )));
            }
            Some(found) if found != name => {}
            _ => return Ok(()),
        }
    }
}

/// Returns how many containers have the mesh's runtime, if Docker tells.
async fn users(grant: &Grant) -> Option<usize> {
    let ids = ask(grant, &["ps", "--all", "--quiet"]).await?.ok()?;
    if ids.is_empty() {
        return Some(0);
    }
    let inspect = ["inspect", "--format={{.HostConfig.Runtime}}"].into_iter().chain(ids.lines());
    let runtimes = ask(grant, &Vec::from_iter(inspect)).await?.ok()?;
    Some(runtimes.lines().filter(|runtime| *runtime == NAME).count())
}
