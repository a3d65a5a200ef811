//! Gives the agent's connections to applications the addresses of their callers. See
//! `mesh_core::intercept::MemberRules` for the rules. State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::intercept::MemberRules;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpSocket;
use tokio::time::Instant;

use super::firewall::Firewall;

/// An entry that no connection has used for this long is dropped. Open connections do not need it.
const UNUSED_MAX: Duration = Duration::from_secs(3600);

/// A caller's address, and where the application listens.
type Route = (IpAddr, SocketAddr);

/// The ports that stand for each caller and application.
#[derive(Debug, Default)]
pub(super) struct SourceNat {
    entries: Mutex<BTreeMap<Route, Entry>>,
    /// Held while the rules are changed. Those who wait for it share the next change.
    installing: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Entry {
    port: Arc<ReservedPort>,
    installed_at: Option<Instant>,
    used_at: Instant,
}

/// A port that is bound but does not listen, so that it belongs to one process and refuses
/// connections unless a rule rewrites them.
#[derive(Debug)]
pub(super) struct ReservedPort {
    pub(super) address: SocketAddr,
    _socket: TcpSocket,
}

impl SourceNat {
    /// Returns the port to dial for `route`, once its rule is installed. A rule from before
    /// `lost_at` is installed again.
    ///
    /// # Errors
    /// Returns the reason if no port is free or the rules cannot be changed.
    pub(super) async fn port_for(
        &self, firewall: &Firewall, route: Route, lost_at: Option<Instant>,
    ) -> io::Result<Arc<ReservedPort>> {
        if let (port, true) = self.entry(route, lost_at)? {
            return Ok(port);
        }
        let _turn = self.installing.lock().await;
        let (port, is_installed) = self.entry(route, lost_at)?;
        if is_installed {
            return Ok(port);
        }
        let (started_at, mut rules) = (Instant::now(), MemberRules::default());
        let ports: Vec<_> =
            self.lock().iter().map(|(route, entry)| (*route, Arc::clone(&entry.port))).collect();
        rules.sources =
            Some(ports.iter().map(|(route, port)| (port.address.port(), *route)).collect());
        firewall.apply(rules).await.map_err(io::Error::other)?;
        let mut entries = self.lock();
        for (route, port) in &ports {
            if let Some(entry) =
                entries.get_mut(route).filter(|entry| Arc::ptr_eq(&entry.port, port))
            {
                entry.installed_at = Some(started_at);
            }
        }
        Ok(port)
    }

    /// Returns the port of `route`, and whether its rule was installed after `lost_at`.
    fn entry(
        &self, route: Route, lost_at: Option<Instant>,
    ) -> io::Result<(Arc<ReservedPort>, bool)> {
        let (mut entries, now) = (self.lock(), Instant::now());
        if let Some(entry) = entries.get_mut(&route) {
            entry.used_at = now;
            return Ok((Arc::clone(&entry.port), entry.installed_at > lost_at));
        }
        entries.retain(|_, entry| now - entry.used_at < UNUSED_MAX);
        if entries.len() >= MemberRules::ENTRIES_MAX {
            let oldest =
                entries.iter().min_by_key(|(_, entry)| entry.used_at).map(|(route, _)| *route);
            entries.retain(|route, _| Some(*route) != oldest);
        }
        let socket = bound_socket(MemberRules::dialed_address(route.0))?;
        let port = Arc::new(ReservedPort { address: socket.local_addr()?, _socket: socket });
        entries.insert(route, Entry { port: Arc::clone(&port), installed_at: None, used_at: now });
        Ok((port, false))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Route, Entry>> {
        self.entries.lock().unpoisoned()
    }
}

fn bound_socket(ip: IpAddr) -> io::Result<TcpSocket> {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(ip, 0))?;
    Ok(socket)
}
