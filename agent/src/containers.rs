//! Containers, pods and allocations as instances (docs/internals/decisions/0026-containers.md).
//!
//! The helper (`mesh-agent containers`, as root) *attaches* a container: it opens listeners and loads
//! an nftables table in its network namespace. The runtime `hook` and the `cni` plugin ask it to before
//! the container's first instruction. The agent `follow`s the helper's list, and serves the listeners.
//!
//! - A label only claims a service. A file that only root can write grants it.
//! - The agent can only read the list, get sockets in the containers on it, and name addresses
//!   that those redirect to it.
//! - A container that claims nothing starts without the helper.

mod claim;
pub mod cni;
mod direct;
mod discovery;
mod engine;
mod follow;
mod grant;
mod helper;
mod hook;
mod kubernetes;
mod neighbors;
mod proc_net;
mod protocol;
mod rules;
mod udp_replies;

use std::ffi::OsString;
use std::process::ExitCode;

pub use discovery::discover;
pub(crate) use follow::{AgentServers, ContainerFollower, Containers, FollowerDeps};
pub use grant::{Grant, grant_path};
pub use protocol::{ListedContainer, list, release};

/// Runs the helper, the hook or the CNI plugin, if the command line `words` select one of them.
pub fn main(words: &[OsString]) -> Option<ExitCode> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let is_plugin = std::path::Path::new(words.first()?).ends_with(grant::PLUGIN);
    let result = match words.get(1).and_then(|word| word.to_str()) {
        _ if is_plugin => return Some(runtime().ok()?.block_on(cni::run())),
        Some("containers") => runtime().ok()?.block_on(helper::run()),
        Some("container-hook") => runtime().ok()?.block_on(hook::run(&words[2..])),
        _ => return None,
    };
    Some(result.map_or_else(
        |error| {
            eprintln!("mesh: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    ))
}
