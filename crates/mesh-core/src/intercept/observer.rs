//! The nftables table that records a host's new TCP connections. It decides on no packet.
//!
//! The kernel counts each SYN in a set, so no connection is too short, and a reader that hangs
//! delays nothing. Entries expire, and the reader takes the differences between two listings.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::nftables::{NOT_SYN, chain};

const SET_SIZE: usize = 16_384;

/// Who has opened a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SynSource {
    /// A process of this user, with its cgroup as nft prints it: a number, or a path below
    /// `/sys/fs/cgroup`. Before Linux 5.13, the cgroup is unknown.
    Process(u32, Option<String>),
    /// A process of this user, whose SYN has passed this host's firewall. It is listed twice.
    Passed(u32),
    /// The kernel.
    Kernel,
    /// A container or machine whose packets this host forwards.
    Forwarded,
    /// A client on another host, whose SYN has yet to pass this host's firewall.
    Offered(IpAddr),
    /// A client on another host, which this host's firewall has admitted.
    Client(IpAddr),
}

/// One entry of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SynCount {
    /// Who has connected.
    pub source: SynSource,
    /// The address that it has dialed.
    pub server: SocketAddr,
    /// The number of SYNs since the entry was made.
    pub count: u64,
    /// The seconds since the last one, rounded up.
    pub age_seconds: u64,
}

/// The contents of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SynCounts {
    /// The entries of all sets.
    pub entries: Vec<SynCount>,
    /// Whether a set has ever been full.
    pub has_overflowed: bool,
    /// Whether the kernel records cgroups.
    pub has_cgroups: bool,
    /// Whether this is the only listing of `SynTable::Boot`.
    pub is_of_boot: bool,
}

/// A table that records connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SynTable {
    /// The one that the agent keeps reading.
    Current,
    /// The one that records from the start of a boot until the agent reads it.
    Boot,
}

impl SynTable {
    /// How deep a cgroup is recorded.
    pub const CGROUP_LEVELS: usize = 6;

    /// Returns the family and the name of the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Current => "inet mesh_observer",
            Self::Boot => "inet mesh_boot_observer",
        }
    }

    /// Returns how long an entry lasts, which is longer than a restart of the agent, or a boot.
    pub fn timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Boot { 900 } else { 60 })
    }

    /// Returns the script that creates the table. It ignores the user `agent`.
    pub fn script(self, agent: u32, has_cgroups: bool) -> String {
        let timeout = self.timeout().as_secs();
        let start = |hook: &str, priority: i32| {
            let base = format!("type filter hook {hook} priority {priority}; policy accept;");
            vec![base, "meta l4proto != tcp return".to_owned(), format!("{NOT_SYN} return")]
        };
        // Calls are recorded before any translation, and arrivals after every firewall.
        let (mut output, mut input) = (start("output", -350), start("input", 1000));
        let (mut forward, mut sets) = (start("forward", 1000), String::new());
        let (mut sent, mut offered) = (start("output", 1000), start("prerouting", -350));
        offered.extend(["iif lo return".to_owned(), "fib daddr type != local return".to_owned()]);
        for rules in [&mut output, &mut sent] {
            rules.extend(["oif lo return".to_owned(), format!("meta skuid {agent} return")]);
        }
        input.push("iif lo return".to_owned());
        for ip in ["ip", "ip6"] {
            let server = format!("{ip} daddr . tcp dport");
            let mut record = |rules: &mut Vec<String>, name: &str, source: &str| {
                if !sets.contains(&format!(" {name}_{ip} ")) {
                    sets += &format!(
                        "\tset {name}_{ip} {{ typeof {source}{server}; flags dynamic, timeout; \
                         timeout {timeout}s; size {SET_SIZE}; }}\n"
                    );
                }
                rules.push(format!("update @{name}_{ip} {{ {source}{server} counter }} return"));
            };
            // A rule does not match if the socket lacks a part of its key.
            for level in (1..=Self::CGROUP_LEVELS).rev().filter(|_| has_cgroups) {
                let source = format!("socket cgroupv2 level {level} . meta skuid . ");
                record(&mut output, "unit", &source);
            }
            record(&mut output, "user", "meta skuid . ");
            output.push(format!("{ip} version != 0 meta skuid != {agent} counter return"));
            record(&mut output, "kernel", "");
            record(&mut sent, "passed", "meta skuid . ");
            record(&mut forward, "forwarded", "");
            record(&mut offered, "offered", &format!("{ip} saddr . "));
            record(&mut input, "client", &format!("{ip} saddr . "));
        }
        // These count what a full set has not taken.
        [&mut output, &mut input, &mut forward]
            .into_iter()
            .for_each(|all| all.push("counter".into()));
        let chains = [
            chain("calls", &output),
            chain("sent", &sent),
            chain("offers", &offered),
            chain("arrivals", &input),
            chain("routed", &forward),
        ];
        format!("{}table {} {{\n{sets}{}}}\n", self.removal(), self.name(), chains.concat())
    }

    /// Returns the script that deletes the table, if it exists.
    pub fn removal(self) -> String {
        format!("table {0}\ndelete table {0}\n", self.name())
    }

    /// Reads `nft --json list table`. Returns `None` unless the table has its rules.
    pub fn parse(self, listing: &str) -> Option<SynCounts> {
        let listing: Value = serde_json::from_str(listing).ok()?;
        let objects = listing["nftables"].as_array()?;
        let mut statements = objects.iter().flat_map(|object| items(&object["rule"]["expr"]));
        statements.clone().next()?;
        let has_overflowed = statements.any(|rule| rule["counter"]["packets"].as_u64() > Some(0));
        let (mut entries, mut has_cgroups) = (Vec::new(), false);
        for set in objects.iter().map(|object| &object["set"]) {
            let Some(name) = set["name"].as_str() else { continue };
            has_cgroups |= name.starts_with("unit_");
            let all = items(&set["elem"]).iter();
            entries.extend(all.filter_map(|entry| read(name, &entry["elem"], self.timeout())));
        }
        Some(SynCounts { entries, has_overflowed, has_cgroups, is_of_boot: self == Self::Boot })
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn read(set: &str, entry: &Value, timeout: Duration) -> Option<SynCount> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let key = Vec::from_iter(items(&entry["val"]["concat"]).iter().map(text));
    let (source, [address, port]) = key.split_last_chunk()?;
    let source = match (set.split('_').next()?, source) {
        ("unit", [cgroup, uid]) => SynSource::Process(uid.parse().ok()?, Some(cgroup.clone())),
        ("user", [uid]) => SynSource::Process(uid.parse().ok()?, None),
        ("passed", [uid]) => SynSource::Passed(uid.parse().ok()?),
        ("kernel", []) => SynSource::Kernel,
        ("forwarded", []) => SynSource::Forwarded,
        ("offered", [client]) => SynSource::Offered(client.parse().ok()?),
        ("client", [client]) => SynSource::Client(client.parse().ok()?),
        _ => return None,
    };
    Some(SynCount {
        source,
        server: SocketAddr::new(address.parse().ok()?, port.parse().ok()?),
        count: entry["counter"]["packets"].as_u64()?,
        age_seconds: timeout.as_secs().saturating_sub(entry["expires"].as_u64().unwrap_or(0)),
    })
}
