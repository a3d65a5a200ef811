//! The annotated pods of this node, for their readiness and their deletion. Pure.

use serde_json::Value;

use super::watch::{Resource, Watched, text};
use crate::containers::protocol::{Labels, mesh_labels};

pub(in crate::containers) type Pods = Watched<Pod>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::containers) struct Pod {
    /// Its namespace and name.
    pub(in crate::containers) name: String,
    /// Whether it runs, if only its init containers.
    pub(in crate::containers) has_network: bool,
    pub(in crate::containers) is_ready: bool,
    pub(in crate::containers) is_deleted: bool,
    pub(in crate::containers) is_on_host: bool,
}

impl Resource for Pod {
    const PLURAL: &'static str = "pods";

    fn key(pod: &Value) -> Option<&str> {
        mirrored_uid(pod).or(pod["metadata"]["uid"].as_str())
    }

    fn describe(pod: &Value) -> Option<Self> {
        let (metadata, status) = (&pod["metadata"], &pod["status"]);
        claimed(pod).first_key_value()?;
        let is_starting = status["phase"] == "Pending" && !text(&status["podIP"]).is_empty();
        Some(Self {
            name: format!("{}/{}", metadata["namespace"].as_str()?, metadata["name"].as_str()?),
            has_network: status["phase"] == "Running" || is_starting,
            is_ready: is_ready(pod),
            is_deleted: !metadata["deletionTimestamp"].is_null() && mirrored_uid(pod).is_none(),
            is_on_host: pod["spec"]["hostNetwork"] == true,
        })
    }

    /// The kubelet keeps running a static pod, and makes a new mirror of it.
    fn describe_deleted(pod: &Value) -> Option<Self> {
        mirrored_uid(pod)?;
        Some(Self { has_network: false, ..Self::describe(pod)? })
    }
}

/// Returns the mesh's annotations of `pod`.
pub(super) fn claimed(pod: &Value) -> Labels {
    mesh_labels(strings(&pod["metadata"]["annotations"]))
}

/// Returns the entries of a map of strings.
pub(super) fn strings(map: &Value) -> impl Iterator<Item = (String, String)> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value)))
}

pub(super) fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the UID that the runtime knows, if `pod` is the mirror of a static pod.
fn mirrored_uid(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].as_str()
}
