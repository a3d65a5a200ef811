//! Stores what the proxy has learned about the addresses that it redirects, and reads root's
//! exceptions to those redirects.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_core::intercept::{self, Destinations, Ports};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_net::telemetry::Chain;
use mesh_net::{files, msgpack};
use mesh_proxy::LocalDestinations;
use mesh_proxy::state::config_store::ConfigStore;
use tokio_util::sync::CancellationToken;

use crate::config::AgentSettings;

const FILE_NAME: &str = "destinations";
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The default ports of the servers' API and of Raft.
const SERVER_PORTS: [u16; 2] = [7300, 7301];

/// Gives `store` the destinations of the previous process. Without them, the addresses are
/// confirmed again. Blocks on disk I/O.
pub(crate) fn restore(data_dir: &Path, store: &ConfigStore) {
    let error = match files::read_checked(&data_dir.join(FILE_NAME), FILE_BYTES_MAX) {
        Ok(bytes) => match msgpack::from_slice::<LocalDestinations>(&bytes) {
            Ok(stored) => return store.set_destinations(&stored),
            Err(error) => Chain(&error).to_string(),
        },
        Err(error) if error.is_not_found() => return,
        Err(error) => Chain(&error).to_string(),
    };
    tracing::warn!("cannot load the redirected addresses, so they are confirmed again: {error}");
}

/// Saves the destinations whenever they change, and once more at `stop`.
pub(crate) async fn save(data_dir: PathBuf, store: Arc<ConfigStore>, stop: CancellationToken) {
    let (path, mut changed) = (data_dir.join(FILE_NAME), store.changed());
    // What is on disk may be another process's.
    let mut saved = (!path.exists()).then(Arc::default);
    loop {
        let (is_last, current) = (stop.is_cancelled(), store.destinations());
        if saved.as_ref() != Some(&current) {
            let (path, stored) = (path.clone(), Arc::clone(&current));
            // A panic in that task has already been logged.
            let written = tokio::task::spawn_blocking(move || write(&path, &stored)).await;
            saved = written.is_ok_and(|is_written| is_written).then_some(current);
        }
        if is_last {
            return;
        }
        stop.run_until_cancelled(changed.changed()).await;
    }
}

fn write(path: &Path, destinations: &LocalDestinations) -> bool {
    let error = match msgpack::to_vec(destinations) {
        Ok(bytes) => match files::write_checked(path, &bytes) {
            Ok(()) => return true,
            Err(error) => Chain(&error).to_string(),
        },
        Err(error) => Chain(&error).to_string(),
    };
    tracing::warn!("cannot save the redirected addresses: {error}");
    false
}

/// Returns a function that tells what must never be redirected: the mesh's own ports, and `except`
/// and `except_ports` of `intercept.toml`. While that file is broken, its last exceptions stay.
pub(crate) fn exceptions(config: &AgentSettings) -> impl FnMut() -> Destinations + Send + use<> {
    let of_servers =
        config.servers.iter().filter_map(|server| server.rsplit_once(':')?.1.parse().ok());
    let own = of_servers.chain(SERVER_PORTS).chain([config.inbound.port()]);
    let own = Vec::from_iter(own.filter_map(Ports::one));
    let (path, mut last) =
        (config.services_dir.with_file_name("intercept.toml"), Destinations::default());
    move || {
        let text = match files::read_bounded(&path, POLICY_FILE_BYTES_MAX as u64) {
            Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) => error.is_not_found().then(String::new),
        };
        match text.and_then(|text| intercept::parse("intercept.toml", &text).ok()) {
            Some(settings) => last = settings.reach,
            None => tracing::error!(
                "cannot read {}, so changes to its exceptions do not apply to transparent services",
                path.display()
            ),
        }
        let mut all = last.clone();
        all.except_ports.extend(&own);
        all
    }
}
