//! Keeps the address translation of other programs, such as Docker, Podman and CNI's portmap, from
//! leading connections past the mesh's rules.
//!
//! They translate at the standard priority, where the newer chain wins, and the packets that they
//! forward never reach the input hook. The chains here therefore come first. They are derived from the
//! text of the input chain, because confirmed rules are stored only as a script.

use super::stale_entries::with_stale_entry_rules;

/// The priority of the chains that precede destination NAT, whose standard priority is -100.
pub(super) const BEFORE_NAT: i32 = -110;

const INPUT_CHAIN: &str = "\tchain inbound {\n";
const DIALED_CHAIN: &str = "\tchain dialed {\n";
const REJECT: &str = " reject with tcp reset";

/// Returns `script` with the derived chains, which the script of an earlier release lacks.
pub fn with_forwarding_rules(script: &str) -> String {
    let script = script
        .replace("hook output priority -100;", &format!("hook output priority {BEFORE_NAT};"));
    let script = with_stale_entry_rules(script);
    let parts = script.strip_suffix("\t}\n}\n").and_then(|rest| rest.split_once(INPUT_CHAIN));
    let Some((head, input)) = parts.filter(|_| !script.contains(DIALED_CHAIN)) else {
        return script;
    };
    // A connection to a local listener passes both chains, so each has sets of its own.
    let sets = head.find("\tset callers4").and_then(|at| head.get(at..)).unwrap_or_default();
    let sets = sets.replace("callers", "dialed");
    let rules = input.lines().skip(1).filter(|rule| !rule.contains(" log prefix "));
    let rules: String = rules.map(|rule| rule.replace("@callers", "@dialed") + "\n").collect();
    let probes = input.lines().find_map(|rule| rule.strip_suffix(REJECT)).map(probe_chain);
    let probes = probes.unwrap_or_default();
    format!(
        "{head}{INPUT_CHAIN}{input}\t}}\n{sets}{DIALED_CHAIN}\
         \t\ttype filter hook prerouting priority {BEFORE_NAT}; policy accept;\n\
         \t\tfib daddr type != local accept\n{rules}\t}}\n{probes}}}\n"
    )
}

/// Exempts the agent's probes of the strict `ports` from translation on their way out, so that they
/// meet the same rules as another host's connections. A firewall would drop the reset that answers them
/// as invalid, so that is not tracked either.
fn probe_chain(ports: &str) -> String {
    let resets = ports.replace("dport", "sport") + " tcp flags & rst == rst";
    format!(
        "\tchain probes {{\n\t\ttype filter hook output priority -300; policy accept;\n\
         {ports} ip saddr 127.0.0.1 ip daddr != 127.0.0.0/8 notrack\n\
         {ports} ip6 saddr ::1 ip6 daddr != ::1 notrack\n\
         {resets} ip daddr 127.0.0.1 ip saddr != 127.0.0.0/8 notrack\n\
         {resets} ip6 daddr ::1 ip6 saddr != ::1 notrack\n\t}}\n"
    )
}
