//! Checks that a listener's new address is available before its old one is closed.

use std::io;
use std::net::{IpAddr, SocketAddr};

use mesh_core::hostfile::InstanceDefinition;
use socket2::{Domain, Socket, Type};

use super::ports::{agent_addresses, covers};
use crate::host_addresses::host_addresses;

/// Returns the obstacle if changing `before` to `after` would close a listener, and fail to open
/// another. The listeners of `replaced` are about to close, but their applications may keep running.
pub(super) fn find_blocked_move<'a>(
    before: &[InstanceDefinition], after: &[InstanceDefinition],
    replaced: impl Iterator<Item = &'a InstanceDefinition>,
) -> Option<String> {
    let (old, new) = (listeners(before), listeners(after));
    if old.iter().all(|address| new.contains(address)) {
        return None;
    }
    let freed = Vec::from_iter(replaced.flat_map(agent_addresses));
    new.iter().filter(|address| !old.contains(address)).find_map(|address| {
        let error = try_bind(*address).err()?;
        let is_blocked = error.kind() != io::ErrorKind::AddrInUse || stays_in_use(*address, &freed);
        is_blocked.then(|| {
            format!(
                "the agent cannot listen on {address}: {error}; free it, or choose another address"
            )
        })
    })
}

/// Leaves out containers, which have networks of their own, and bridges, which may not exist yet.
fn listeners(instances: &[InstanceDefinition]) -> Vec<SocketAddr> {
    let of_host = instances
        .iter()
        .filter(|one| one.options.network().is_none() && one.options.bridge.is_none());
    of_host.flat_map(agent_addresses).collect()
}

/// A wildcard is tried as each address of the host, because the listeners on virtual IPs give way.
fn stays_in_use(address: SocketAddr, freed: &[SocketAddr]) -> bool {
    let is_freed =
        |ip: IpAddr| freed.iter().any(|old| old.port() == address.port() && covers(old.ip(), ip));
    if !address.ip().is_unspecified() {
        return !is_freed(address.ip());
    }
    let ips = host_addresses().into_iter().filter(|ip| covers(address.ip(), *ip) && !is_freed(*ip));
    ips.filter_map(|ip| try_bind(SocketAddr::new(ip, address.port())).err())
        .any(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Does not listen, so it takes no connection.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    // Without IPv6, a listener on `[::]` falls back to IPv4.
    let Ok(socket) = Socket::new(Domain::for_address(address), Type::STREAM, None) else {
        return Ok(());
    };
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}
