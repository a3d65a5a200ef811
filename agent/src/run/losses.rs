//! Passes the reports of dropped data to the next process. A stopping agent can no longer tell the
//! servers what its own stop has dropped.

use std::path::Path;

use mesh_core::api::{Condition, Severity};
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_proxy::Viewer;

const FILE_NAME: &str = "losses";
const FILE_BYTES_MAX: u64 = 1 << 20;
const EARLIER: &str = "before the agent last stopped, ";

/// Saves the losses of which `mesh status` would now warn.
pub(super) fn save(data_dir: &Path, viewer: &Viewer) {
    let mut losses = viewer.conditions();
    losses.retain(|loss| loss.kind == "data_dropped" && loss.severity == Severity::Warning);
    losses.truncate(Condition::PER_NODE_MAX);
    if !losses.is_empty()
        && let Ok(bytes) = msgpack::to_vec(&losses)
        && let Err(error) = files::write_checked(&data_dir.join(FILE_NAME), &bytes)
    {
        tracing::error!("cannot save the reports of dropped data: {}", Chain(&error));
    }
}

/// Reports the saved losses, once. A damaged file is ignored, because the log has them too.
pub(super) fn restore(data_dir: &Path, viewer: &Viewer) {
    let path = data_dir.join(FILE_NAME);
    let bytes = files::read_checked(&path, FILE_BYTES_MAX).unwrap_or_default();
    for mut loss in msgpack::from_slice::<Vec<Condition>>(&bytes).unwrap_or_default() {
        loss.message = format!("{EARLIER}{}", loss.message.trim_start_matches(EARLIER));
        viewer.report_loss(loss);
    }
    let _absent = std::fs::remove_file(path);
}
