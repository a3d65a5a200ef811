//! The connections that one host has seen. Every table is bounded, and says when it was full.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::time::UnixMillis;
use crate::unit::UnitPath;

const OWNERS_MAX: usize = 512;
const SERVERS_MAX: usize = 1_024;
/// So that a crawler or a public port leaves room for the others.
const PEERS_EACH_MAX: usize = 4_096;
/// The limit for each direction.
const ENTRIES_MAX: usize = 32_768;
/// Longer than a quarter, so that the rules of rare jobs stay in later proposals.
const KEPT_MS: u64 = 100 * 86_400_000;
/// A blocked call keeps a port out of the proposal for this long.
const BLOCKED_MS: u64 = 86_400_000;

const SCHEDULERS: [&str; 5] = ["cron", "crond", "cronie", "anacron", "atd"];

/// Their listeners stand for published ports, whose packets a closed port would not stop.
const ENGINES: [&str; 3] = ["docker", "podman", "snap.docker.dockerd"];

/// Whose a socket is, in the terms by which the agent can identify a caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Owner {
    /// A unit, or the service of a timer.
    Unit(UnitPath),
    /// A job of this scheduler and user.
    Cron(UnitPath, String),
    /// Any other process of this user, such as a login.
    User(String),
    /// A service that one of the host's own files declares.
    Service(ServiceName),
    /// SSH or the mesh itself, which are never adopted.
    Reserved,
    /// A container or another machine, whose packets the host forwards.
    Forwarded,
    /// The kernel, or the process behind a mount.
    Kernel,
    /// Any process whose call the host's own firewall has refused, or sent elsewhere.
    Blocked,
}

impl Owner {
    /// Returns the owner of a socket of `user` in `cgroup`, if that is known.
    pub fn of(cgroup: Option<&str>, user: String, is_listener: bool) -> Self {
        let cgroup = cgroup.filter(|path| !path.starts_with("/user.slice/")).unwrap_or_default();
        let parts = cgroup.split('/').skip(1);
        let slices = Vec::from_iter(parts.clone().take_while(|part| part.ends_with(".slice")));
        let leaf = parts.clone().nth(slices.len()).and_then(|name| name.rsplit_once('.'));
        let (stem, kind) = leaf.unwrap_or_default();
        let template = stem.split('@').next().unwrap_or_default();
        let is_ssh = ["ssh", "sshd", "dropbear"].contains(&template);
        if stem == "meshd" || stem == "mesh-agent" || is_ssh && is_listener {
            return Self::Reserved;
        } else if is_listener && (ENGINES.contains(&stem) || stem.starts_with("libpod-conmon")) {
            return Self::Forwarded;
        }
        // These get a new name each time: transient units, and one per accepted connection.
        let is_transient = stem.starts_with("run-") || stem.contains(':');
        let path = String::from_iter(slices.iter().map(|slice| format!("/{slice}")));
        match (kind, format!("{path}/{stem}.service").parse()) {
            ("mount", _) => Self::Kernel,
            ("service", Ok(unit)) if SCHEDULERS.contains(&stem) => Self::Cron(unit, user),
            ("service" | "socket", Ok(unit)) if !is_ssh && !is_transient => Self::Unit(unit),
            _ => Self::User(user),
        }
    }
}

/// How often something was seen, and when last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Seen {
    /// The number of connections.
    pub count: u64,
    /// The time of the last one.
    pub last: UnixMillis,
}

impl Seen {
    /// Returns `count` connections, of which the last began at `last`.
    pub fn new(count: u64, last: UnixMillis) -> Self {
        Self { count, last }
    }

    pub(super) fn add_to<K: Ord>(self, table: &mut BTreeMap<K, Self>, key: K) {
        let sum = table.entry(key).or_insert(Self { count: 0, ..self });
        *sum = Self::new(sum.count.saturating_add(self.count).max(1), sum.last.max(self.last));
    }
}

/// What a host has seen since it opted in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Observations {
    /// How long the kernel has recorded, in milliseconds.
    pub observed_ms: u64,
    /// Whether connections went unrecorded, because a table was full.
    pub has_overflowed: bool,
    /// The attempts to connect to other hosts.
    #[serde(with = "pairs")]
    pub calls: BTreeMap<Owner, BTreeMap<SocketAddr, Seen>>,
    /// By local address and client, the direct connections that the host's firewall has admitted.
    pub admitted: BTreeMap<SocketAddr, BTreeMap<IpAddr, Seen>>,
    /// Likewise, the clients whose latest connection it has refused.
    pub refused: BTreeMap<SocketAddr, BTreeMap<IpAddr, Seen>>,
    /// When each port was last adopted. Policy may have denied the calls before that time.
    pub adopted_until: BTreeMap<u16, UnixMillis>,
}

impl Observations {
    /// Adds connections of `owner` to `server`.
    pub fn add_call(&mut self, owner: Owner, server: SocketAddr, seen: Seen) {
        self.has_overflowed |= !insert(&mut self.calls, OWNERS_MAX, owner, server, seen);
    }

    /// Adds direct connections of `client` to the local address `server`.
    pub fn add_admitted(&mut self, server: SocketAddr, client: IpAddr, seen: Seen) {
        self.has_overflowed |= !insert(&mut self.admitted, SERVERS_MAX, server, client, seen);
        self.refused.get_mut(&server).and_then(|all| all.remove(&client));
    }

    /// Notes that the firewall now refuses `client` at the local address `server`.
    pub fn add_refused(&mut self, server: SocketAddr, client: IpAddr, seen: Seen) {
        self.has_overflowed |= !insert(&mut self.refused, SERVERS_MAX, server, client, seen);
        self.admitted.get_mut(&server).and_then(|all| all.remove(&client));
    }

    /// Forgets what has not been seen for 100 days, except for the clients of the `adopted` ports,
    /// which no longer connect directly.
    pub fn expire(&mut self, now: UnixMillis, adopted: &BTreeSet<u16>) {
        self.adopted_until.extend(adopted.iter().map(|port| (*port, now)));
        self.adopted_until.retain(|_, until| now.since(*until) < KEPT_MS);
        self.calls.retain(|owner, servers| {
            keep_recent(servers, now, if *owner == Owner::Blocked { BLOCKED_MS } else { KEPT_MS })
        });
        self.refused.retain(|_, clients| keep_recent(clients, now, KEPT_MS));
        self.admitted.retain(|at, clients| {
            adopted.contains(&at.port()) || keep_recent(clients, now, KEPT_MS)
        });
    }
}

/// Returns whether there was room.
fn insert<K: Ord, P: Ord>(
    table: &mut BTreeMap<K, BTreeMap<P, Seen>>, keys_max: usize, key: K, peer: P, seen: Seen,
) -> bool {
    let peers = table.get(&key);
    let fits = peers.is_some_and(|peers| peers.contains_key(&peer))
        || peers.map_or(table.len() < keys_max, |peers| peers.len() < PEERS_EACH_MAX)
            && table.values().map(BTreeMap::len).sum::<usize>() < ENTRIES_MAX;
    if fits {
        seen.add_to(table.entry(key).or_default(), peer);
    }
    fits
}

/// Returns whether any peer is left.
fn keep_recent<P: Ord>(peers: &mut BTreeMap<P, Seen>, now: UnixMillis, kept_ms: u64) -> bool {
    peers.retain(|_, seen| now.since(seen.last) < kept_ms);
    !peers.is_empty()
}

/// Encodes a map as a list, because the keys of JSON are only strings.
pub(super) mod pairs {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<K: Serialize, V: Serialize, S: Serializer>(
        map: &BTreeMap<K, V>, serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map)
    }

    pub(crate) fn deserialize<'de, K, V, D>(deserializer: D) -> Result<BTreeMap<K, V>, D::Error>
    where
        K: Ord + Deserialize<'de>,
        V: Deserialize<'de>,
        D: Deserializer<'de>,
    {
        Vec::<(K, V)>::deserialize(deserializer).map(BTreeMap::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_what_outlasts_the_process() {
        let (unit, user) = (|name: &str| name.parse().unwrap(), || "ann".to_owned());
        let cases = [
            ("/system.slice/web.service/workers", Owner::Unit(unit("web.service"))),
            ("/system.slice/web.socket", Owner::Unit(unit("web.service"))),
            ("/system.slice/system-pg.slice/pg@15.service", Owner::Unit(unit("pg@15.service"))),
            ("/system.slice/cron.service", Owner::Cron(unit("cron.service"), user())),
            ("/user.slice/user-1.slice/user@1.service/app.slice", Owner::User(user())),
            ("/system.slice/run-u7.service", Owner::User(user())),
            ("/system.slice/ssh.service", Owner::User(user())),
            ("/system.slice/docker-1f.scope", Owner::User(user())),
            ("/system.slice/srv-share.mount", Owner::Kernel),
            ("/system.slice/meshd.service", Owner::Reserved),
        ];
        for (cgroup, owner) in cases {
            assert_eq!(Owner::of(Some(cgroup), user(), false), owner, "{cgroup}");
        }
        assert_eq!(Owner::of(Some("/system.slice/docker.service"), user(), true), Owner::Forwarded);
        assert_eq!(Owner::of(None, user(), false), Owner::User(user()));
        assert_eq!(Owner::of(Some("/system.slice/ssh.socket"), user(), true), Owner::Reserved);
    }

    #[test]
    fn clients_of_an_adopted_port_never_expire() {
        let (mut all, seen) = (Observations::default(), Seen::new(1, UnixMillis(0)));
        for port in [1, 2] {
            all.add_admitted(([10, 0, 0, 1], port).into(), [10, 0, 0, 2].into(), seen);
        }
        all.expire(UnixMillis(KEPT_MS - 1), &[2].into());
        assert_eq!(all.admitted.len(), 2);
        all.expire(UnixMillis(KEPT_MS), &[2].into());
        assert_eq!(Vec::from_iter(all.admitted.keys().map(SocketAddr::port)), [2]);
    }

    #[test]
    fn busy_owner_leaves_room_for_others() {
        let (mut all, seen) = (Observations::default(), Seen::new(1, UnixMillis(0)));
        (0..=4_096)
            .for_each(|port| all.add_call(Owner::Kernel, ([10, 0, 0, 1], port).into(), seen));
        all.add_call(Owner::Forwarded, ([10, 0, 0, 1], 1).into(), seen);
        assert!(all.has_overflowed);
        assert_eq!(Vec::from_iter(all.calls.values().map(BTreeMap::len)), [1, 4_096]);
    }
}
