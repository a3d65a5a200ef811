//! Keeps a caller from skipping the redirect by inheriting a conntrack entry.
//!
//! NAT rules see only connections that conntrack does not know yet, and an entry outlives a reset from
//! the server by ten seconds. A caller that gets the same addresses and ports meanwhile inherits the
//! entry of the agent, or of another process that is not intercepted.
//!
//! The redirect rules are therefore repeated after NAT. A SYN that still matches is dropped. Its
//! retransmission is turned into a reset, which only conntrack sees and which ends the entry. The next
//! retransmission is redirected. The chains are derived from the text of the redirect chain, because
//! confirmed rules are stored only as a script.

const REDIRECT_CHAIN: &str = "\tchain outbound {\n";
const CHAIN_END: &str = "\t}\n";
const MISSED_CHAIN: &str = "\tchain missed {\n";

const SETS_AND_CHAINS: &str = "\
\tset stale4 { type ipv4_addr . inet_service . inet_service; flags dynamic,timeout; timeout 10s; }
\tset stale6 { type ipv6_addr . inet_service . inet_service; flags dynamic,timeout; timeout 10s; }
\tchain end_stale {
\t\ttype filter hook output priority -300; policy accept;
\t\ttcp flags & (fin | syn | rst | ack) != syn return
\t\tip daddr . tcp dport . tcp sport @stale4 tcp flags set rst
\t\tip6 daddr . tcp dport . tcp sport @stale6 tcp flags set rst
\t}
\tchain missed {
\t\tct state untracked reject with tcp reset
\t\tadd @stale4 { ip daddr . tcp dport . tcp sport }
\t\tadd @stale6 { ip6 daddr . tcp dport . tcp sport }
\t\tdrop
\t}
\tchain ended {
\t\tip daddr . tcp dport . tcp sport @stale4 delete @stale4 { ip daddr . tcp dport . tcp sport } drop
\t\tip6 daddr . tcp dport . tcp sport @stale6 delete @stale6 { ip6 daddr . tcp dport . tcp sport } drop
\t}
\tchain after_nat {
\t\ttype filter hook output priority -90; policy accept;
\t\tmeta l4proto != tcp return
\t\ttcp flags & (rst | ack) == rst goto ended
";

/// Returns `script` with the chains of this module, if it redirects anything and lacks them.
pub fn with_stale_entry_rules(script: String) -> String {
    let parts = script.split_once(REDIRECT_CHAIN).filter(|_| !script.contains(MISSED_CHAIN));
    let Some((head, (rules, tail))) =
        parts.and_then(|(head, rest)| Some((head, rest.split_once(CHAIN_END)?)))
    else {
        return script;
    };
    let repeat = |rule: &str| match rule.split_once("redirect to :") {
        Some((conditions, _)) => format!("{conditions}goto missed\n"),
        None => format!("{rule}\n"),
    };
    let repeated: String = rules.lines().skip(1).map(repeat).collect();
    format!("{head}{REDIRECT_CHAIN}{rules}{CHAIN_END}{SETS_AND_CHAINS}{repeated}{CHAIN_END}{tail}")
}
