//! Remembers the clients that only a closed port has seen, so that they get no exception after an
//! undo. The kernel records them like the clients that the host's own firewall admits.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use mesh_core::adoption::Observations;
use serde::{Deserialize, Serialize};

/// The local addresses and clients of which every connection was refused.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Strangers(BTreeSet<(SocketAddr, IpAddr)>);

impl Strangers {
    /// Takes note of the connections that are in `latest`, and not in `before`.
    pub(super) fn update(
        &mut self, before: &Observations, latest: &Observations,
        is_refused: impl Fn(SocketAddr, IpAddr) -> bool,
    ) {
        let count = |all: &Observations, server: &SocketAddr, client: &IpAddr| {
            Some(all.admitted.get(server)?.get(client)?.count)
        };
        self.0.retain(|(server, client)| {
            let count_now = count(latest, server, client);
            count_now.is_some()
                && (count_now == count(before, server, client) || is_refused(*server, *client))
        });
        for (server, clients) in &latest.admitted {
            let new = clients.keys().filter(|client| count(before, server, client).is_none());
            let refused = new.filter(|client| is_refused(*server, **client));
            self.0.extend(refused.map(|client| (*server, *client)));
        }
    }

    /// Removes them from `observations`, except at the `adopted` ports, whose proposal marks or
    /// omits them itself.
    pub(super) fn hide(&self, observations: &mut Observations, adopted: &BTreeSet<u16>) {
        for (server, client) in self.0.iter().filter(|(at, _)| !adopted.contains(&at.port())) {
            observations.admitted.get_mut(server).and_then(|clients| clients.remove(client));
        }
        observations.admitted.retain(|_, clients| !clients.is_empty());
    }
}
