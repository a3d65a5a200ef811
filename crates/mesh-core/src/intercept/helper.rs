//! The firewall helper's further requests, and the nftables tables that they change.
//!
//! **Held handshakes.** The agent's listener answers a caller's SYN at once. For the address of a
//! cluster's member or of a transparent service, that SYN-ACK is queued until the agent has asked
//! the member's host. It is then delivered, or turned into a reset. At the input hook it has the
//! address that the caller dialed.
//!
//! **Stamped users.** Older kernels forget the user of a socket once it is closed. A SYN on
//! loopback therefore carries that user in two fields which a SYN does not use.
//!
//! These rules touch only packets on loopback, so the helper need not trust the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{CarriedCall, ClosedPorts, MemberRules, Ports, Redirects, RuleConflict, SynCounts};

/// The netfilter queues of held handshakes. A new process takes one that no earlier one still has.
pub const HOLD_QUEUES: std::ops::Range<u16> = 28_000..28_010;
/// The TTL of a packet that another rule must queue. Many firewalls would overwrite a mark.
pub const HOLD_TTL: u8 = 213;
/// How long an address is held unless it is requested again, in seconds.
pub const HOLD_SECONDS: u64 = 30;

const HOLD_TABLE: &str = "inet mesh_handshakes";
const STAMP_TABLE: &str = "inet mesh_callers";
/// The urgent pointer of a SYN whose acknowledgment number is a user ID.
const STAMP: u16 = 0x6d65;

/// A connection that a local caller is opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Handshake {
    /// The caller's address.
    pub client: SocketAddr,
    /// The address that it has dialed.
    pub server: SocketAddr,
}

/// A request to the helper, besides [`MemberRules`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HelperRequest {
    /// Holds the handshakes with these addresses, each with its first and last port.
    Hold(BTreeSet<(IpAddr, u16, u16)>),
    /// Lets a held handshake complete. It gets no response.
    Accept(Handshake),
    /// Makes a held handshake fail. It gets no response.
    Refuse(Handshake),
    /// Stamps the SYNs of these users.
    Stamp(BTreeSet<u32>),
    /// Replaces the redirects of transparent services, unless they are in place.
    Redirect(Redirects),
    /// Looks for rules of the host's own firewall that conflict with these calls.
    CheckFirewall(BTreeSet<CarriedCall>),
    /// Lists the new connections that the kernel has recorded. Recording starts if root has opted
    /// in to adoption, and otherwise ends.
    Observe,
    /// Replaces the adopted ports that refuse direct connections, if root has opted in.
    ClosePorts(ClosedPorts),
}

/// What the helper sends on a connection whose requests are [`HelperRequest`]s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HelperEvent {
    /// The result of the oldest request that has had none.
    Done(Result<(), String>),
    /// A handshake waits for the agent's decision.
    Held(Handshake),
    /// The number of SYNs that went directly, because conntrack does not track them or their
    /// sockets are bound to an interface.
    Untracked(u64),
    /// A call conflicts with a rule of the host's own firewall.
    Conflict(CarriedCall, RuleConflict),
    /// What the kernel has recorded.
    Observed(SynCounts),
}

/// Returns the script for [`HelperRequest::Hold`]. Without a `queue`, it only marks the
/// packets. It deletes no chain, because that would drop those that are held.
pub fn hold_script(addresses: &BTreeSet<(IpAddr, u16, u16)>, queue: Option<u16>) -> String {
    let [action4, action6] = ["ip ttl", "ip6 hoplimit"].map(|field| match queue {
        Some(number) => format!("queue num {number} bypass"),
        None => format!("{field} set {HOLD_TTL}"),
    });
    let script = format!(
        "table {HOLD_TABLE} {{
\tset held4 {{ type ipv4_addr . inet_service; flags interval, timeout; }}
\tset held6 {{ type ipv6_addr . inet_service; flags interval, timeout; }}
\tchain hold {{ type filter hook input priority -160; }}
}}
flush table {HOLD_TABLE}
flush set {HOLD_TABLE} held4
flush set {HOLD_TABLE} held6
table {HOLD_TABLE} {{
\tchain hold {{
\t\tiif != lo return
\t\ttcp flags & (syn | ack) == syn | ack ct reply ip saddr 127.0.0.0/8 ip saddr . tcp sport @held4 {action4}
\t\ttcp flags & (syn | ack) == syn | ack ct reply ip6 saddr ::1 ip6 saddr . tcp sport @held6 {action6}
\t}}
}}
"
    );
    script + &elements(addresses, HOLD_TABLE, "held", &format!(" timeout {HOLD_SECONDS}s"))
}

/// Returns the commands that add `addresses` to the sets `NAME4` and `NAME6` of `table`, each
/// followed by `suffix`. Ranges are merged, because nftables rejects those that overlap.
pub(super) fn elements<'a>(
    addresses: impl IntoIterator<Item = &'a (IpAddr, u16, u16)>, table: &str, name: &str,
    suffix: &str,
) -> String {
    let mut by_ip = BTreeMap::<IpAddr, Vec<Ports>>::new();
    for (ip, first, last) in addresses.into_iter().take(Redirects::ADDRESSES_MAX) {
        by_ip.entry(*ip).or_default().extend(Ports::range(*first, *last));
    }
    let mut by_version = BTreeMap::<u8, Vec<String>>::new();
    for (ip, ports) in by_ip {
        let all = Ports::merged(&ports).into_iter().map(|ports| format!("{ip} . {ports}{suffix}"));
        by_version.entry(if ip.is_ipv4() { 4 } else { 6 }).or_default().extend(all);
    }
    let command = |(version, all): (u8, Vec<String>)| {
        format!("add element {table} {name}{version} {{ {} }}\n", all.join(", "))
    };
    by_version.into_iter().filter(|(_, all)| !all.is_empty()).map(command).collect()
}

/// Returns the script for [`HelperRequest::Stamp`]. nftables copies a user ID only from a map.
pub fn stamp_script(users: &BTreeSet<u32>) -> String {
    let mut script = format!(
        "table {STAMP_TABLE} {{
\tmap users {{ typeof meta skuid : tcp ackseq; }}
\tchain stamp {{ type filter hook postrouting priority 0; }}
}}
flush table {STAMP_TABLE}
flush map {STAMP_TABLE} users
add rule {STAMP_TABLE} stamp oif lo tcp flags & (fin | syn | rst | ack) == syn \
         tcp ackseq set meta skuid map @users tcp urgptr set {STAMP}
"
    );
    for user in users.iter().take(MemberRules::ENTRIES_MAX) {
        script += &format!("add element {STAMP_TABLE} users {{ {user} : {user} }}\n");
    }
    script
}

/// Returns the user in a stamped SYN, given from its IP header on.
pub fn stamped_user(syn: &[u8]) -> Option<u32> {
    let tcp = syn.get(tcp_offset(syn)?..)?;
    let user = u32::from_be_bytes(*tcp.get(8..)?.first_chunk()?);
    (tcp.get(18..20)? == STAMP.to_be_bytes()).then_some(user)
}

impl Handshake {
    /// Returns the handshake of a SYN-ACK, given from its IP header on.
    pub fn of_reply(packet: &[u8]) -> Option<Self> {
        let tcp = packet.get(tcp_offset(packet)?..)?;
        let address = |index: usize| {
            let ip = match packet.first()? >> 4 {
                4 => IpAddr::from(*packet.get(12 + 4 * index..)?.first_chunk::<4>()?),
                _ => IpAddr::from(*packet.get(8 + 16 * index..)?.first_chunk::<16>()?),
            };
            Some(SocketAddr::new(ip, u16::from_be_bytes(*tcp.get(2 * index..)?.first_chunk()?)))
        };
        let is_reply = *tcp.get(13)? & SYN_ACK == SYN_ACK;
        is_reply.then_some(Self { server: address(0)?, client: address(1)? })
    }

    /// Turns the SYN-ACK `packet` into the reset with which a closed port answers.
    pub fn refusal(mut packet: Vec<u8>) -> Option<Vec<u8>> {
        let at = tcp_offset(&packet)?;
        let tcp = packet.get_mut(at..)?.first_chunk_mut::<18>()?;
        tcp[13] ^= SYN_AND_RST;
        // The flags have grown by 2 (RFC 1624).
        let (sum, carries) = (!u16::from_be_bytes([tcp[16], tcp[17]])).overflowing_add(2);
        [tcp[16], tcp[17]] = (!(sum + u16::from(carries))).to_be_bytes();
        Some(packet)
    }
}

const SYN_ACK: u8 = 0x12;
const SYN_AND_RST: u8 = 0x06;

fn tcp_offset(packet: &[u8]) -> Option<usize> {
    const TCP: u8 = 6;
    match packet.first()? {
        first if first >> 4 == 4 => (*packet.get(9)? == TCP).then(|| usize::from(first & 15) * 4),
        _ => (*packet.get(6)? == TCP).then_some(40),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use proptest::prelude::*;

    use super::*;

    fn sum(bytes: &[u8]) -> u64 {
        bytes.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(pair[1])).sum::<u64>()
            % 0xffff
    }

    proptest! {
        #[test]
        fn refusal_keeps_the_checksum_valid(mut packet in prop::collection::vec(any::<u8>(), 40)) {
            (packet[0], packet[9], packet[33]) = (0x45, 6, SYN_ACK);
            let handshake = Handshake::of_reply(&packet).unwrap();
            prop_assert_eq!(handshake.server.port().to_be_bytes(), [packet[20], packet[21]]);
            let refusal = Handshake::refusal(packet.clone()).unwrap();
            prop_assert_eq!((refusal[33], sum(&refusal)), (0x14, sum(&packet)));
        }
    }

    #[test]
    fn overlapping_ports_become_one_element() {
        let ip = IpAddr::from([10, 0, 0, 1]);
        let script = hold_script(&[(ip, 7, 9), (ip, 8, 8), (ip, 10, 10)].into(), None);
        assert!(script.ends_with(
            "}\nadd element inet mesh_handshakes held4 { 10.0.0.1 . 7-10 timeout 30s }\n"
        ));
    }
}
