//! The client of Docker's API, which Podman also serves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use http::StatusCode;
use mesh_core::catalog::ContainerPlatform;
use mesh_net::registry_client::{RegistryClient, RegistryError, RegistryResponse};
use mesh_net::telemetry::Chain;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::protocol::{Container, Labels, mesh_labels};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SIGTERM: u32 = 15;
pub(super) const SIGKILL: u32 = 9;

pub(super) struct Engine(RegistryClient);

#[derive(Debug, thiserror::Error)]
pub(super) enum EngineError {
    #[error("cannot create a client")]
    Client,
    #[error("the engine did not respond within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("the engine has ended its stream of events")]
    Ended,
    /// The container or image does not exist.
    #[error("{0}")]
    NotFound(String),
    #[error("{}", Chain(.0))]
    Request(RegistryError),
}

impl From<RegistryError> for EngineError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Status(StatusCode::NOT_FOUND, message) => Self::NotFound(message),
            other => Self::Request(other),
        }
    }
}

/// The result of inspecting a container. Docker stores it in the same form.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Inspected {
    #[serde(alias = "ID")]
    id: String,
    name: String,
    pub(super) image: String,
    config: Settings,
    pub(super) state: State,
    host_config: HostConfig,
    network_settings: NetworkSettings,
    pub(super) has_been_started_before: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Settings {
    labels: Option<BTreeMap<String, String>>,
    stop_signal: serde_json::Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct State {
    pub(super) pid: u32,
    paused: bool,
    health: Option<HealthState>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HealthState {
    status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    ports: Option<BTreeMap<String, Option<Vec<serde::de::IgnoredAny>>>>,
    networks: Option<BTreeMap<String, serde_json::Value>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Event {
    pub(super) action: String,
    pub(super) actor: Actor,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    /// The container's labels, and a few others such as `name`.
    pub(super) attributes: BTreeMap<String, String>,
}

impl Inspected {
    /// Describes the container, whose first process is `pid`.
    pub(super) fn container(&self, platform: ContainerPlatform, pid: u32) -> Container {
        let signal = &self.config.stop_signal;
        let name = self.name.trim_start_matches('/').to_owned();
        Container {
            network: format!("/proc/{pid}/ns/net").into(),
            stop_signal: Some(stop_signal(
                &signal.as_str().map_or(signal.to_string(), str::to_owned),
            )),
            published: self.published(),
            ..Container::new(platform, self.id.clone(), name, self.config.mesh_labels())
        }
    }

    /// Returns all of its labels.
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        self.config.labels.clone().unwrap_or_default()
    }

    /// Returns whether it uses the network of another container.
    pub(super) fn is_guest(&self) -> bool {
        self.host_config.network_mode.starts_with("container:")
    }

    /// Returns its addresses, unless they are those of another container.
    pub(super) fn interfaces(&self) -> Option<Vec<IpAddr>> {
        let networks =
            self.network_settings.networks.as_ref().filter(|_| !self.is_guest())?.values();
        let texts = networks.flat_map(|it| [&it["IPAddress"], &it["GlobalIPv6Address"]]);
        Some(texts.filter_map(|text| text.as_str()?.parse().ok()).collect())
    }

    /// Returns whether it is `unready` only because its first health check has not run.
    pub(super) fn is_starting(&self) -> bool {
        let status = self.state.health.as_ref().map(|health| health.status.as_str());
        !self.state.paused && self.unready().is_some() && status == Some("starting")
    }

    /// Returns why it can take no requests. `mesh.check` replaces the engine's health check.
    pub(super) fn unready(&self) -> Option<String> {
        if self.state.paused {
            return Some("it is paused".to_owned());
        }
        let has_own_check = self.config.mesh_labels().contains_key("check");
        let status = &self.state.health.as_ref().filter(|_| !has_own_check)?.status;
        matches!(status.as_str(), "starting" | "unhealthy")
            .then(|| format!("its HEALTHCHECK is {status}"))
    }

    /// Returns the container's ports that the engine forwards to.
    fn published(&self) -> Vec<u16> {
        let ports = self.network_settings.ports.iter().flatten();
        let ports =
            ports.filter(|(_, bindings)| bindings.as_ref().is_some_and(|all| !all.is_empty()));
        ports.filter_map(|(port, _)| port.split('/').next()?.parse().ok()).collect()
    }
}

impl Settings {
    fn mesh_labels(&self) -> Labels {
        mesh_labels(self.labels.clone().unwrap_or_default())
    }
}

/// Returns the number of a stop signal, which is SIGTERM by default.
pub(super) fn stop_signal(text: &str) -> u32 {
    signal_number(text).unwrap_or(SIGTERM)
}

/// Parses a signal as engines and runtimes write it.
pub(super) fn signal_number(text: &str) -> Option<u32> {
    const SIGRTMIN: u32 = 34;
    let names =
        [("HUP", 1), ("INT", 2), ("QUIT", 3), ("KILL", SIGKILL), ("USR1", 10), ("USR2", 12)];
    let mut names = names.into_iter().chain([("TERM", SIGTERM), ("WINCH", 28), ("PWR", 30)]);
    let text = text.to_ascii_uppercase();
    let name = text.trim_start_matches("SIG");
    let real_time = || name.strip_prefix("RTMIN+")?.parse::<u32>().ok()?.checked_add(SIGRTMIN);
    name.parse()
        .ok()
        .or_else(|| names.find(|(known, _)| *known == name).map(|it| it.1))
        .or_else(real_time)
}

impl Engine {
    pub(super) fn new(socket: &Path) -> Result<Self, EngineError> {
        RegistryClient::on_socket(socket).map(Self).ok_or(EngineError::Client)
    }

    /// Returns the IDs of the running containers, each with whether it has a label of the mesh.
    pub(super) async fn running(&self) -> Result<Vec<(String, bool)>, EngineError> {
        #[derive(Deserialize)]
        struct Summary {
            #[serde(rename = "Id")]
            id: String,
            #[serde(flatten)]
            settings: Settings,
        }
        let all: Vec<Summary> = self.get(&["containers", "json"]).await?;
        Ok(all.into_iter().map(|one| (one.id, !one.settings.mesh_labels().is_empty())).collect())
    }

    /// Returns `None` unless the container runs.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<Inspected>, EngineError> {
        match self.get::<Inspected>(&["containers", id, "json"]).await {
            Err(EngineError::NotFound(_)) => Ok(None),
            found => Ok(Some(found?).filter(|found| found.state.pid != 0)),
        }
    }

    /// Returns why containers of `image` are refused. An engine copies an image's labels to its
    /// containers, so the image's author could otherwise choose an identity.
    pub(super) async fn image_fault(&self, image: &str) -> Result<Option<String>, EngineError> {
        let path = Vec::from_iter(["images"].into_iter().chain(image.split('/')).chain(["json"]));
        let Inspected { config, .. } = self.get(&path).await?;
        Ok(config.mesh_labels().into_keys().next().map(|key| {
            format!("its image has the label mesh.{}, and only a container may claim a service: rebuild the image without it", key.escape_debug())
        }))
    }

    /// Returns a stream of [`Event`]s, with further `parameters`.
    pub(super) async fn events(
        &self, parameters: &[(&str, &str)],
    ) -> Result<RegistryResponse, EngineError> {
        limited(self.0.get(&["events"], parameters)).await
    }

    async fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Result<T, EngineError> {
        limited(async { self.0.get(path, &[]).await?.json().await }).await
    }
}

async fn limited<T>(
    request: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, EngineError> {
    Ok(timeout(REQUEST_TIMEOUT, request).await.map_err(|_| EngineError::Timeout)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_of_compose_run_only_calls() {
        for (is_one_off, want) in [("True", vec!["service"]), ("False", vec!["port", "service"])] {
            let labels = [
                ("mesh.service", "a"),
                ("mesh.port", "80"),
                ("com.docker.compose.oneoff", is_one_off),
            ];
            let labels = mesh_labels(labels.map(|(key, text)| (key.to_owned(), text.to_owned())));
            assert_eq!(Vec::from_iter(labels.keys()), want);
        }
    }

    #[test]
    fn signals_have_several_spellings() {
        let found = ["SIGQUIT", "quit", "3", "SIGRTMIN+3", "", "null"].map(stop_signal);
        assert_eq!(found, [3, 3, 3, 37, 15, 15]);
    }
}
