//! Translates the rules of `iptables-legacy` into a listing of nftables, as far as they matter to a
//! call. ferm uses that backend even where `iptables` does not.

use std::collections::BTreeMap;

/// Their options are translated, or hold for every packet. Any other match stays opaque.
const KNOWN_MATCHES: [&str; 8] =
    ["tcp", "udp", "iprange", "multiport", "state", "conntrack", "addrtype", "comment"];

/// The rules of `iptables-legacy` for one version of IP.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LegacyRules {
    /// The file that lists the tables in use. Without one, reading would load kernel modules.
    pub tables: &'static str,
    /// The program that prints the rules, and its name on hosts that have only one backend.
    pub programs: [&'static str; 2],
    family: &'static str,
}

impl LegacyRules {
    /// Those of IPv4 and of IPv6.
    pub const ALL: [Self; 2] = [
        Self {
            tables: "/proc/net/ip_tables_names",
            programs: ["iptables-legacy-save", "iptables-save"],
            family: "ip",
        },
        Self {
            tables: "/proc/net/ip6_tables_names",
            programs: ["ip6tables-legacy-save", "ip6tables-save"],
            family: "ip6",
        },
    ];

    /// Returns what `nft list ruleset` would print for the output `saved` of one of the programs.
    pub fn listing(&self, saved: &str) -> String {
        let (mut listing, mut table, mut chains) = (String::new(), "", BTreeMap::new());
        for line in saved.lines() {
            let mut words = line.split(' ');
            match (words.next().unwrap_or_default(), words.next()) {
                ("-A", Some(chain)) => {
                    let rule = self.translate(words, |name| chains.contains_key(name));
                    chains.entry(chain).or_insert_with(Vec::new).extend(rule);
                }
                ("COMMIT", _) => {
                    listing += &format!("table {} iptables-legacy-{table} {{\n", self.family);
                    for (name, rules) in std::mem::take(&mut chains) {
                        listing += &format!("\tchain {name} {{\n{}\n\t}}\n", rules.join("\n"));
                    }
                }
                (first, Some(policy)) if let Some(name) = first.strip_prefix(':') => {
                    let head = format!("type filter hook {name} priority 0; policy {policy};");
                    let head = (policy != "-").then(|| head.to_ascii_lowercase());
                    chains.insert(name, Vec::from_iter(head));
                }
                (first, _) => table = first.strip_prefix('*').unwrap_or(table),
            }
        }
        listing
    }

    /// Returns `None` for a rule that decides nothing.
    fn translate<'a>(
        &self, mut words: impl Iterator<Item = &'a str>, is_chain: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let (mut rule, mut negation) = (String::new(), "");
        loop {
            // A rule without a target may record the call for a limit.
            let Some(option) = words.next() else { return Some(rule) };
            let key = match option {
                "!" => {
                    negation = "!= ";
                    continue;
                }
                "-s" | "--src-range" => format!("{} saddr", self.family),
                "-d" | "--dst-range" => format!("{} daddr", self.family),
                "-i" => "iifname".into(),
                "-o" => "oifname".into(),
                "-p" => "meta l4proto".into(),
                "--dport" | "--dports" | "--ports" => "tcp dport".into(),
                "--sport" | "--sports" => "tcp sport".into(),
                "--state" | "--ctstate" => "ct state".into(),
                "--src-type" => "fib saddr type".into(),
                "--dst-type" => "fib daddr type".into(),
                "--tcp-flags" => "tcp flags".into(),
                "-m" => "xt match".into(),
                "-j" | "-g" => return Some(rule + &verdict(option, words, is_chain)?),
                // Quoted text can have any words.
                _ if option.starts_with('"') && !option[1..].ends_with('"') => {
                    words.find(|word| word.ends_with('"') && !word.ends_with("\\\""));
                    continue;
                }
                _ => {
                    negation = "";
                    continue;
                }
            };
            let value = words.next()?;
            let value = match option {
                "-m" if KNOWN_MATCHES.contains(&value) => continue,
                "-i" | "-o" => value.replace('+', "*"),
                "-s" | "-d" | "--src-range" | "--dst-range" => value.to_owned(),
                "--tcp-flags" => format!("{} / {value}", words.next()?).replace("NONE", "0x0"),
                _ => value.replace(':', "-"),
            };
            let value = if key.ends_with("ifname") { value } else { value.to_ascii_lowercase() };
            rule += &format!("{key} {}{value} ", std::mem::take(&mut negation));
        }
    }
}

fn verdict<'a>(
    option: &str, mut words: impl Iterator<Item = &'a str>, is_chain: impl Fn(&str) -> bool,
) -> Option<String> {
    match words.next()? {
        chain if is_chain(chain) && option == "-g" => Some(format!("goto {chain}")),
        chain if is_chain(chain) => Some(format!("jump {chain}")),
        "CT" => words.any(|word| word == "--helper").then(|| "ct helper set".to_owned()),
        name @ ("ACCEPT" | "DROP" | "REJECT" | "RETURN" | "DNAT" | "REDIRECT" | "TPROXY") => {
            Some(name.to_ascii_lowercase())
        }
        _ => None,
    }
}
