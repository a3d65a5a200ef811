//! Lets a socket that is bound to an interface connect directly, instead of hanging.
//!
//! Such a socket cannot reach loopback, and no rule can recognize it before NAT. Its redirected SYN
//! is therefore noted and lost, and the retransmission a second later is exempt and counted. With
//! IPv4, that SYN is about to leave through the interface. With IPv6, it has no route, so every SYN
//! is noted, and forgotten once it has been routed.

use super::Ports;
use super::forwarding::BEFORE_NAT;
use super::nftables::{NOT_SYN, chain};

const FLOW4: &str = "ip daddr . tcp dport . tcp sport";
const FLOW6: &str = "ip6 daddr . tcp dport . tcp sport";

/// Returns the rules that precede the redirects.
pub(super) fn outbound_rules() -> [String; 3] {
    let is_new = "ip6 daddr . tcp dport @to6 ct status & confirmed == 0";
    [
        format!("{FLOW4} @bound4 update @bound4 {{ {FLOW4} }} counter return"),
        format!("{FLOW6} @bound6 update @bound6 {{ {FLOW6} }} counter return"),
        format!("{is_new} update @bound6 {{ {FLOW6} }}"),
    ]
}

/// Returns the rest, for a table that redirects to the agent's `ports`.
pub(super) fn sets_and_chains(ports: Ports) -> String {
    let set = |version: u8| {
        let key = format!("type ipv{version}_addr . inet_service . inet_service");
        format!("\tset bound{version} {{ {key}; flags dynamic,timeout; timeout 4s; }}\n")
    };
    let hook = |kind: &str, hook: &str, priority: i32| {
        format!("type {kind} hook {hook} priority {priority}; policy accept;")
    };
    let original =
        |family: &str| format!("ct original {family} daddr . ct original proto-dst . tcp sport");
    let (original4, original6) = (original("ip"), original("ip6"));
    let is_redirected = format!("tcp dport {ports} ct status dnat");
    // A translation that changes nothing keeps the chains of other tables from redirecting.
    let exempt = [
        hook("nat", "output", BEFORE_NAT - 1),
        format!("{FLOW4} @bound4 dnat ip to ip daddr"),
        format!("{FLOW6} @bound6 dnat ip6 to ip6 daddr"),
    ];
    let misrouted = [
        hook("filter", "postrouting", -300),
        format!(
            "ip daddr 127.0.0.1 oif != lo {is_redirected} update @bound4 {{ {original4} }} drop"
        ),
    ];
    let routed = [
        hook("filter", "output", -95),
        format!("{NOT_SYN} return"),
        format!("ip6 daddr ::1 {is_redirected} delete @bound6 {{ {original6} }}"),
    ];
    let chains = [("bound", &exempt[..]), ("misrouted", &misrouted), ("routed", &routed)];
    set(4) + &set(6) + &chains.map(|(name, lines)| chain(name, lines)).concat()
}
