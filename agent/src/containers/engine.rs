//! The client of Docker's API, which Podman also serves.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_net::registry_client::{RegistryClient, RegistryResponse};
use mesh_net::telemetry::Chain;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::protocol::{Container, Labels, mesh_labels};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SIGTERM: u32 = 15;
pub(super) const SIGKILL: u32 = 9;

pub(super) struct Engine(RegistryClient);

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
        Container {
            platform,
            id: self.id.clone(),
            name: self.name.trim_start_matches('/').to_owned(),
            namespace: None,
            labels: self.config.mesh_labels(),
            network: format!("/proc/{pid}/ns/net").into(),
            stop_signal: Some(stop_signal(
                &signal.as_str().map_or(signal.to_string(), str::to_owned),
            )),
            pod: None,
            addresses: Vec::new(),
            published: self.published(),
        }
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
    pub(super) fn new(socket: &Path) -> Result<Self, String> {
        RegistryClient::on_socket(socket)
            .map(Self)
            .ok_or_else(|| "cannot create a client".to_owned())
    }

    /// Returns the IDs of the running containers that have a label of the mesh.
    pub(super) async fn labeled(&self) -> Result<Vec<String>, String> {
        #[derive(Deserialize)]
        struct Summary {
            #[serde(rename = "Id")]
            id: String,
            #[serde(flatten)]
            settings: Settings,
        }
        let all: Vec<Summary> = self.get(&["containers", "json"]).await?;
        Ok(all
            .into_iter()
            .filter(|one| !one.settings.mesh_labels().is_empty())
            .map(|one| one.id)
            .collect())
    }

    pub(super) async fn inspect(&self, id: &str) -> Result<Inspected, String> {
        self.get(&["containers", id, "json"]).await
    }

    /// Returns why containers of `image` are refused. An engine copies an image's labels to its
    /// containers, so the image's author could otherwise choose an identity.
    pub(super) async fn image_fault(&self, image: &str) -> Result<Option<String>, String> {
        let path = Vec::from_iter(["images"].into_iter().chain(image.split('/')).chain(["json"]));
        let Inspected { config, .. } = self.get(&path).await?;
        Ok(config.mesh_labels().into_keys().next().map(|key| {
            format!("its image has the label mesh.{}, and only a container may claim a service: rebuild the image without it", key.escape_debug())
        }))
    }

    /// Returns a stream of [`Event`]s, with further `parameters`.
    pub(super) async fn events(
        &self, parameters: &[(&str, &str)],
    ) -> Result<RegistryResponse, String> {
        limited(self.0.get(&["events"], parameters)).await
    }

    async fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Result<T, String> {
        limited(async { self.0.get(path, &[]).await?.json().await }).await
    }
}

async fn limited<T, E: std::error::Error + 'static>(
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    let result = timeout(REQUEST_TIMEOUT, request).await;
    let result =
        result.map_err(|_| format!("the engine did not respond within {REQUEST_TIMEOUT:?}"))?;
    result.map_err(|error| Chain(&error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_several_spellings() {
        let found = ["SIGQUIT", "quit", "3", "SIGRTMIN+3", "", "null"].map(stop_signal);
        assert_eq!(found, [3, 3, 3, 37, 15, 15]);
    }
}
