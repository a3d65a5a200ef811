//! Watches the pods of this node, for their readiness and their deletion.
//!
//! A pod is attached without this. While the API server cannot be reached, the last state stays.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_net::registry_client::{RegistryAccess, RegistryClient, RegistryError, WATCH_SECONDS};
use mesh_net::telemetry::Chain;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;

use super::protocol::mesh_labels;
use crate::backoff;

/// The attempts after which a failure is reported.
const FAILURES_MIN: u32 = 4;
const WATCH_PAUSE: Duration = Duration::from_millis(200);

/// The pods that have an annotation of the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pods {
    /// By UID. `None` until they have been listed.
    pub(super) by_uid: Option<BTreeMap<String, Pod>>,
    pub(super) error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pod {
    /// Its namespace and name.
    pub(super) name: String,
    pub(super) is_running: bool,
    pub(super) is_ready: bool,
    pub(super) is_deleted: bool,
    pub(super) is_on_host: bool,
}

#[derive(Deserialize)]
struct WatchEvent {
    r#type: String,
    object: Value,
}

/// Keeps `pods` equal to those of `node`. Never returns.
pub(super) async fn follow(access: RegistryAccess, node: &str, pods: &watch::Sender<Pods>) {
    let (client, selector) = (RegistryClient::new(access), format!("spec.nodeName={node}"));
    let mut failures = 0;
    loop {
        let listed = || failures = 0;
        let Err(error) = list_and_watch(&client, &selector, pods, listed).await else {
            sleep(WATCH_PAUSE).await;
            continue;
        };
        failures += 1;
        if failures >= FAILURES_MIN {
            pods.send_modify(|pods| pods.error = Some(Chain(&error).to_string()));
        }
        sleep(backoff::wait_before(failures.min(FAILURES_MIN), backoff::random_permille())).await;
    }
}

/// Returns once the server no longer has the version from which to continue.
async fn list_and_watch(
    client: &RegistryClient, selector: &str, pods: &watch::Sender<Pods>, mut watched: impl FnMut(),
) -> Result<(), RegistryError> {
    const PATH: [&str; 3] = ["api", "v1", "pods"];
    let version_of =
        |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap_or("").to_owned();
    let query = [("fieldSelector", selector), ("resourceVersion", "0")];
    let list: Value = client.get(&PATH, &query).await?.json().await?;
    let all = list["items"].as_array().into_iter().flatten().filter_map(describe).collect();
    pods.send_modify(|pods| pods.by_uid = Some(all));
    let (mut version, seconds) = (version_of(&list), WATCH_SECONDS.to_string());
    drop(list);
    loop {
        let query = [
            ("fieldSelector", selector),
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", &version),
            ("timeoutSeconds", &seconds),
        ];
        let mut events = client.get(&PATH, &query).await?;
        watched();
        pods.send_if_modified(|pods| pods.error.take().is_some());
        while let Some(WatchEvent { r#type, object }) = events.json_line().await? {
            if r#type == "ERROR" {
                return Ok(());
            }
            version = version_of(&object);
            let Some((uid, pod)) = describe(&object) else { continue };
            pods.send_if_modified(|pods| {
                let all = pods.by_uid.get_or_insert_default();
                match r#type.as_str() {
                    // The kubelet keeps running a static pod, and makes a new mirror of it.
                    "DELETED" if mirrored_uid(&object).is_some() => {
                        all.insert(uid, Pod { is_running: false, ..pod }).is_some()
                    }
                    "DELETED" => all.remove(&uid).is_some(),
                    _ => all.insert(uid, pod.clone()) != Some(pod),
                }
            });
        }
        sleep(WATCH_PAUSE).await;
    }
}

fn describe(pod: &Value) -> Option<(String, Pod)> {
    let (metadata, status) = (&pod["metadata"], &pod["status"]);
    let annotations =
        metadata["annotations"].as_object()?.keys().map(|key| (key.clone(), String::new()));
    mesh_labels(annotations).first_key_value()?;
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let described = Pod {
        name: format!("{}/{}", metadata["namespace"].as_str()?, metadata["name"].as_str()?),
        is_running: status["phase"] == "Running",
        is_ready: conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True"),
        is_deleted: !metadata["deletionTimestamp"].is_null() && mirrored_uid(pod).is_none(),
        is_on_host: pod["spec"]["hostNetwork"] == true,
    };
    Some((mirrored_uid(pod).or(metadata["uid"].as_str())?.to_owned(), described))
}

/// Returns the UID that the runtime knows, if `pod` is the mirror of a static pod.
fn mirrored_uid(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].as_str()
}
