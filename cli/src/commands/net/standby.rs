//! The table that stands in for the mesh's tables between a flush and their return. Pure.
//!
//! A process owns it, so no flush removes it. It has copies of their chains, which run after the
//! originals and decide the same. The originals remain, because they must outlive that process.

use mesh_core::intercept::TABLE;

const STANDBY_TABLE: &str = "inet mesh_keep";
const HEAD: &str =
    "flags owner; comment \"owned by mesh-net-watch.service: leave it out of saved rules\";";

/// Without these, Linux stops translating the addresses of open connections when the last NAT chain
/// is gone. They turn on connection tracking, which only a redirect needs.
const TRANSLATION: &str = "chain translate { type nat hook output priority 0; }; \
chain track { type filter hook output priority 0; ct state untracked accept; };";

/// These keep state in sets of their table, so only the originals have them.
const STATEFUL_CHAINS: [&str; 7] =
    ["end_stale", "missed", "ended", "after_nat", "bound", "misrouted", "routed"];

/// Returns one line that creates the table, which must work even if nftables rejects the copies.
pub(super) fn creation(copies: &str) -> String {
    let chains = if copies.contains("type nat") { TRANSLATION } else { "" };
    format!("add table {STANDBY_TABLE} {{ {HEAD} {chains} }}\n")
}

/// Returns a script that adds the chains in `listings` to the table, or nothing if there are none.
/// `registrations` fills the sets of cgroups in the originals.
pub(super) fn copies(listings: &[&str], registrations: &str) -> String {
    let mut body = String::new();
    for (index, listing) in listings.iter().enumerate() {
        let mut is_copied = false;
        for line in listing.lines() {
            if let Some(name) = line.strip_prefix("\tchain ") {
                is_copied = !STATEFUL_CHAINS.contains(&name.trim_end_matches(" {"));
                body.extend(is_copied.then(|| format!("\tchain copy_{index}_{name}\n")));
                continue;
            }
            // The sets of redirected addresses are declared in one line.
            body.extend(line.starts_with("\tset to").then(|| format!("{line}\n")));
            is_copied |= line.starts_with("\tset unit_");
            // The originals count and log.
            if is_copied && !line.contains(" update @") && !line.contains(" log prefix ") {
                body += &after_original(line);
                body.push('\n');
            }
            is_copied &= line != "\t}";
        }
    }
    if body.is_empty() {
        return body;
    }
    let registrations = registrations.replace(&format!(" {TABLE} "), &format!(" {STANDBY_TABLE} "));
    format!("table {STANDBY_TABLE} {{\n\tflags owner\n{body}}}\n{registrations}")
}

fn after_original(line: &str) -> String {
    let priority = match line.trim_start().split(' ').take(4).collect::<Vec<_>>()[..] {
        ["type", "nat", ..] | ["type", "filter", _, "prerouting"] => -109,
        ["type", "filter", _, "output"] => -299,
        // The ports that adoption has closed.
        ["type", "filter", ..] if line.contains(" priority 1001;") => 1002,
        ["type", "filter", ..] => 1,
        _ => return line.to_owned(),
    };
    let hook = line.split(" priority ").next().unwrap_or(line);
    format!("{hook} priority {priority}; policy accept;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_decide_but_do_not_count() {
        let listing = "table inet mesh {
\tset unit_1 {
\t\ttype cgroupsv2
\t}

\tset callers4 {
\t\tsize 16384
\t}

\tchain after_nat {
\t\ttcp dport 80 goto missed
\t}

\tchain inbound {
\t\ttype filter hook input priority filter; policy accept;
\t\ttcp dport 80 update @callers4 { ip saddr . tcp dport counter }
\t\ttcp dport 80 reject with tcp reset
\t}
}
";
        let want = "table inet mesh_keep {
\tflags owner
\tset unit_1 {
\t\ttype cgroupsv2
\t}
\tchain copy_0_inbound {
\t\ttype filter hook input priority 1; policy accept;
\t\ttcp dport 80 reject with tcp reset
\t}
}
flush set inet mesh_keep unit_1
";
        assert_eq!(copies(&[listing, ""], "flush set inet mesh unit_1\n"), want);
        assert!(!creation(want).contains("nat"));
        assert_eq!(copies(&["", ""], ""), "");
    }
}
