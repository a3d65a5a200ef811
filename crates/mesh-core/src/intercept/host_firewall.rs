//! Works out what a host's own nftables rules would have done with a call, without the mesh.
//!
//! A call through the mesh leaves the caller for loopback, and reaches the application on loopback.
//! It therefore misses the rules that name the application's port. This module follows a SYN
//! through the output of `nft --terse list ruleset` to find those rules, and any that stop the
//! agent's own connection, which has the caller's address but arrives on loopback.
//!
//! A port that is closed for everyone is no finding: that is how a firewall keeps plaintext out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{Net, Ports};

/// nftables allows no deeper jumps.
const JUMPS_MAX: usize = 16;
const RULE_CHARS_MAX: usize = 160;
/// The numbers of client addresses, and of interfaces, that are tried if the callers are unknown.
const SAMPLES_MAX: usize = 32;
const LOOPBACK: &str = "lo";

/// A connection that the mesh has carried, with the addresses that it would have had otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CarriedCall {
    /// The caller's address.
    pub client: IpAddr,
    /// The application's address.
    pub server: SocketAddr,
    /// Whether the application, and not the caller, is on this host.
    pub is_inbound: bool,
}

impl CarriedCall {
    /// Maximum number of calls that are checked at once.
    pub const CHECKED_MAX: usize = 1_024;

    /// Returns a call to an application on this host.
    pub fn inbound(client: IpAddr, server: SocketAddr) -> Self {
        Self { client, server, is_inbound: true }
    }

    /// Returns a call from this host.
    pub fn outbound(client: IpAddr, server: SocketAddr) -> Self {
        Self { client, server, is_inbound: false }
    }

    /// Returns the address of the other host.
    pub fn peer(&self) -> IpAddr {
        if self.is_inbound { self.client } else { self.server.ip() }
    }

    fn hooks(&self) -> [&'static str; 2] {
        if self.is_inbound { ["prerouting", "input"] } else { ["output", "postrouting"] }
    }
}

/// A rule that treats a call through the mesh otherwise than a direct one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuleConflict {
    /// The rule, with its table and chain.
    pub text: String,
    /// What the rule does.
    pub effect: RuleEffect,
    /// False if the result depends on a condition that is not evaluated, such as a user or a set.
    pub is_certain: bool,
}

/// What a rule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RuleEffect {
    /// It refuses the direct call.
    Refuses,
    /// It sends the direct call elsewhere.
    Translates,
    /// It gives the direct call a conntrack helper, which admits related connections.
    Tracks,
    /// It refuses the agent's connection to the application.
    StopsAgent,
}

/// The rules of a host, without those of the mesh.
#[derive(Debug, Default)]
pub struct HostFirewall<'a> {
    /// By table, with its family, and name.
    chains: BTreeMap<(&'a str, &'a str), Chain<'a>>,
}

#[derive(Debug, Default)]
struct Chain<'a> {
    hook: Option<&'a str>,
    drops_by_default: bool,
    rules: Vec<Rule<'a>>,
}

#[derive(Debug)]
struct Rule<'a> {
    text: &'a str,
    /// Each with whether it is negated.
    conditions: Vec<(Condition<'a>, bool)>,
    action: Action<'a>,
}

#[derive(Debug)]
enum Condition<'a> {
    Port(Vec<Ports>),
    Source(Vec<Net>),
    Destination(Vec<Net>),
    Interface(Vec<&'a str>),
    LocalDestination,
    /// It depends on a set or on the caller's process, so it may hold.
    Open,
    /// It is about other protocols, or later packets of a connection.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action<'a> {
    Accept,
    Refuse,
    Translate,
    Track,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

impl<'a> HostFirewall<'a> {
    /// Reads the output of `nft --terse list ruleset`.
    pub fn parse(listing: &'a str) -> Self {
        let (mut firewall, mut table, mut chain) = (Self::default(), None, None);
        for line in listing.lines() {
            if let Some(name) = line.strip_prefix("table ") {
                let is_foreign = |name: &&str| !name.contains(" mesh_") && !name.ends_with(" mesh");
                table = name.split(" {").next().filter(is_foreign);
            } else if let Some(name) = line.strip_prefix("\tchain ") {
                chain = name.strip_suffix(" {");
            } else if line == "\t}" {
                chain = None;
            } else if let Some(key) = table.zip(chain) {
                let (chain, line) = (firewall.chains.entry(key).or_default(), line.trim());
                match line.strip_prefix("type ") {
                    Some(head) => {
                        chain.hook = head.split(' ').nth(2);
                        chain.drops_by_default = head.contains("policy drop");
                    }
                    None => chain.rules.extend(Rule::parse(line)),
                }
            }
        }
        firewall
    }

    /// Returns a rule that conflicts with `call`. `interface` leads to the other host.
    pub fn conflict(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let stopping = self.refusal(call, LOOPBACK).filter(|_| call.is_inbound);
        let stopping = stopping.map(|rule| RuleConflict { effect: RuleEffect::StopsAgent, ..rule });
        stopping.or_else(|| self.skipped_rule(call, interface))
    }

    /// Returns a rule that would break calls to the local `server` which work directly, whoever the
    /// callers are. It tries the addresses and interfaces in the rules, and one more of each.
    pub fn obstacle(&self, server: SocketAddr) -> Option<RuleConflict> {
        let (mut clients, mut interfaces) = (BTreeSet::new(), BTreeSet::from([""]));
        let rules = self.chains.values().flat_map(|chain| &chain.rules);
        for (condition, _) in rules.flat_map(|rule| &rule.conditions) {
            match condition {
                Condition::Source(nets) => clients.extend(nets.iter().map(Net::first)),
                Condition::Interface(names) => interfaces.extend(names),
                _ => {}
            }
        }
        clients.retain(|client| client.is_ipv4() == server.is_ipv4() && !client.is_loopback());
        interfaces.remove(LOOPBACK);
        let mut clients = clients.into_iter().take(SAMPLES_MAX).chain([server.ip()]);
        clients.find_map(|client| {
            let call = CarriedCall::inbound(client, server);
            let all = interfaces.iter().take(SAMPLES_MAX);
            let mut admitting = all.filter(|interface| self.refusal(&call, interface).is_none());
            admitting.find_map(|it| self.conflict(&call, it).filter(|rule| rule.is_certain))
        })
    }

    fn skipped_rule(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let at = |hook| self.walks(hook, call, interface).find_map(|walk| walk.skipped_rule());
        // A container engine publishes a port at both hooks, so a local connection ends up alike.
        let translates = |hook| at(hook).is_some_and(|rule| rule.effect == RuleEffect::Translates);
        if translates("prerouting") && translates("output") {
            return None;
        }
        call.hooks().into_iter().find_map(at)
    }

    fn refusal(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let mut walks = call.hooks().into_iter().flat_map(|hook| self.walks(hook, call, interface));
        let walk = walks.find(|walk| walk.action == Action::Refuse)?;
        Some(walk.conflict(walk.deciding, RuleEffect::Refuses))
    }

    /// Follows `call` through each base chain at `hook`.
    fn walks<'b>(
        &'b self, hook: &'b str, call: &'b CarriedCall, interface: &'b str,
    ) -> impl Iterator<Item = Walk<'b>> {
        let family = if call.server.is_ipv4() { "ip " } else { "ip6 " };
        let chains = self.chains.iter().filter(move |((table, _), chain)| {
            chain.hook == Some(hook) && (table.starts_with(family) || table.starts_with("inet "))
        });
        chains.map(move |((table, name), chain)| {
            let mut walk = Walk {
                firewall: self,
                table,
                call,
                interface,
                action: if chain.drops_by_default { Action::Refuse } else { Action::Accept },
                deciding: (name, "policy drop"),
                special: None,
                tracking: None,
                is_certain: true,
            };
            walk.through(name, 0, false);
            walk
        })
    }
}

/// The name of a chain, and the text of a rule in it.
type Place<'a> = (&'a str, &'a str);

/// The path of one SYN from one base chain.
struct Walk<'a> {
    firewall: &'a HostFirewall<'a>,
    table: &'a str,
    call: &'a CarriedCall,
    interface: &'a str,
    /// What happens in the end, and by which rule.
    action: Action<'a>,
    deciding: Place<'a>,
    /// The last rule that treats some calls to the port specially.
    special: Option<Place<'a>>,
    /// The rule that assigns a conntrack helper.
    tracking: Option<Place<'a>>,
    is_certain: bool,
}

impl<'a> Walk<'a> {
    /// Returns whether the chain `name` decides. `is_for_port` is set if a rule that names the port
    /// has led there.
    fn through(&mut self, name: &'a str, depth: usize, is_for_port: bool) -> bool {
        let chain = self.firewall.chains.get(&(self.table, name)).filter(|_| depth < JUMPS_MAX);
        for rule in chain.into_iter().flat_map(|chain| &chain.rules) {
            let Some(is_for_port) = self.meet((name, rule), is_for_port) else { continue };
            match rule.action {
                Action::Return => return false,
                Action::Track => self.tracking = Some((name, rule.text)),
                Action::Goto(next) => return self.through(next, depth + 1, is_for_port),
                Action::Jump(next) if self.through(next, depth + 1, is_for_port) => return true,
                Action::Jump(_) => {}
                Action::Accept | Action::Refuse | Action::Translate => {
                    (self.action, self.deciding) = (rule.action, (name, rule.text));
                    return true;
                }
            }
        }
        false
    }

    /// Returns `None` if `rule` does not match, and otherwise whether it is for the port. A rule
    /// that may match counts only if it stops calls to the port.
    fn meet(&mut self, (chain, rule): (&'a str, &Rule<'a>), mut is_for_port: bool) -> Option<bool> {
        let (mut has_source, mut is_other_source, mut is_open) = (false, false, false);
        for (condition, is_negated) in &rule.conditions {
            let holds = self.holds(condition).map(|holds| holds != *is_negated);
            is_open |= holds.is_none();
            is_for_port |= matches!(condition, Condition::Port(_)) && !is_negated;
            if matches!(condition, Condition::Source(_)) {
                (has_source, is_other_source) = (true, is_other_source || holds == Some(false));
            } else if matches!(condition, Condition::Destination(_)) && self.call.is_inbound {
                // A rule for another address of the host tells calls apart too.
                is_other_source |= holds == Some(false);
            } else if holds == Some(false) {
                return None;
            }
        }
        let stops = matches!(rule.action, Action::Refuse | Action::Translate);
        let is_closure = rule.action == Action::Refuse && self.call.is_inbound;
        let is_special = match stops {
            true => !is_other_source && (has_source || is_open || !is_closure),
            false => is_other_source || is_open,
        };
        let other_family = if self.call.server.is_ipv4() { "ip6 " } else { "ip " };
        let is_worse = self.special.is_some() && rule.text.contains(other_family);
        if is_for_port && is_special && !is_worse {
            self.special = Some((chain, rule.text));
        }
        self.is_certain &= is_other_source || !is_open || stops && !is_for_port;
        (!is_other_source && (!is_open || stops && is_for_port)).then_some(is_for_port)
    }

    fn skipped_rule(&self) -> Option<RuleConflict> {
        match self.action {
            Action::Refuse => Some(self.conflict(self.special?, RuleEffect::Refuses)),
            Action::Translate => Some(self.conflict(self.special?, RuleEffect::Translates)),
            _ => Some(self.conflict(self.tracking?, RuleEffect::Tracks)),
        }
    }

    fn conflict(&self, (chain, rule): Place<'_>, effect: RuleEffect) -> RuleConflict {
        let rule: String = rule.chars().take(RULE_CHARS_MAX).collect();
        let text = format!("\"{rule}\" in chain {chain} of table {}", self.table);
        RuleConflict { text, effect, is_certain: self.is_certain }
    }

    /// Returns `None` if that is open.
    fn holds(&self, condition: &Condition<'_>) -> Option<bool> {
        let CarriedCall { client, server, is_inbound } = *self.call;
        let is_interface = |name: &&str| match name.strip_suffix('*') {
            Some(prefix) => self.interface.starts_with(prefix),
            None => *name == self.interface,
        };
        match condition {
            Condition::Port(all) => Some(all.iter().any(|ports| ports.contains(server.port()))),
            Condition::Source(nets) => Some(nets.iter().any(|net| net.contains(client))),
            Condition::Destination(nets) if server.ip().is_unspecified() => {
                Some(nets.iter().any(|net| !net.first().is_loopback()))
            }
            Condition::Destination(nets) => Some(nets.iter().any(|net| net.contains(server.ip()))),
            Condition::Interface(names) => Some(names.iter().any(is_interface)),
            Condition::LocalDestination => Some(is_inbound),
            Condition::Open => None,
            Condition::Other => Some(false),
        }
    }
}

impl<'a> Rule<'a> {
    /// Returns `None` for a rule that decides nothing.
    fn parse(text: &'a str) -> Option<Self> {
        let (mut words, mut conditions) = (words_of(text).peekable(), Vec::new());
        let action = loop {
            let mut key = words.next()?;
            match key {
                "accept" => break Action::Accept,
                "drop" | "reject" | "\"REJECT\"" => break Action::Refuse,
                "redirect" | "dnat" | "\"REDIRECT\"" | "\"DNAT\"" => break Action::Translate,
                "helper" if words.next_if_eq(&"set").is_some() => break Action::Track,
                "return" => break Action::Return,
                "jump" => break Action::Jump(words.next()?),
                "goto" => break Action::Goto(words.next()?),
                "udp" | "icmp" | "icmpv6" | "limit" | "sport" => {
                    conditions.push((Condition::Other, false));
                    words.next_if_eq(&"dport");
                    continue;
                }
                "skuid" | "skgid" | "cgroup" | "cgroupv2" | "mark" | "match" | "helper" => {
                    conditions.push((Condition::Open, false));
                    continue;
                }
                "saddr" | "daddr" if words.next_if_eq(&"type").is_some() => key = "type",
                "dport" | "saddr" | "daddr" | "iif" | "iifname" | "oif" | "oifname" | "l4proto"
                | "protocol" | "nexthdr" | "state" | "status" | "flags" => {}
                _ => continue,
            }
            let is_negated = words.next_if_eq(&"!=").is_some();
            conditions.extend(Condition::parse(key, words.next()?, is_negated));
        };
        Some(Self { text, conditions, action })
    }
}

impl<'a> Condition<'a> {
    /// Returns `None` for a condition that every SYN meets.
    fn parse(key: &str, value: &'a str, is_negated: bool) -> Option<(Self, bool)> {
        let items = || value.split(',').map(|item| item.trim_matches([' ', '{', '}', '"']));
        let nets = || items().map(|item| item.parse().ok()).collect::<Option<_>>();
        let unless = |wanted| {
            (items().any(|item| item == wanted) == is_negated).then_some((Self::Other, false))
        };
        let condition = match key {
            "l4proto" | "protocol" | "nexthdr" => return unless("tcp"),
            "state" => return unless("new"),
            "status" => return unless("no status"),
            "flags" => return unless("syn"),
            "type" if value == "local" => Some(Self::LocalDestination),
            "type" => return unless("unicast"),
            "dport" => items().map(|item| item.parse().ok()).collect::<Option<_>>().map(Self::Port),
            "saddr" => nets().map(Self::Source),
            "daddr" => nets().map(Self::Destination),
            _ => Some(Self::Interface(items().collect())),
        };
        Some((condition.unwrap_or(Self::Open), is_negated))
    }
}

/// Splits a rule at spaces, apart from those in braces and quotes.
fn words_of(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        rest = rest.trim_start();
        let end = match rest.chars().next()? {
            '{' => rest.find('}').map(|at| at + 1),
            '"' => rest.get(1..)?.find('"').map(|at| at + 2),
            _ => rest.find(' '),
        };
        let word;
        (word, rest) = rest.split_at_checked(end.unwrap_or(rest.len()))?;
        Some(word)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `rules` are those of a base chain at `hook`, and may jump to `more`.
    fn listing(hook: &str, policy: &str, rules: &[&str], more: &[&str]) -> String {
        format!(
            "table inet own {{\n\tchain base {{\n\t\ttype filter hook {hook} priority 0; policy \
             {policy};\n{}\n\t}}\n\n\tchain more {{\n{}\n\t}}\n}}\n",
            rules.join("\n"),
            more.join("\n")
        )
    }

    /// Returns the rule that a call from 10.0.0.2 to 10.0.0.3:25 over eth0 skips, and whether that
    /// is certain.
    fn skipped(hook: &str, policy: &str, rules: &[&str], more: &[&str]) -> Option<(String, bool)> {
        let listing = listing(hook, policy, &[&["iif \"lo\" accept"], rules].concat(), more);
        let (client, server) = ("10.0.0.2".parse().unwrap(), "10.0.0.3:25".parse().unwrap());
        let call = CarriedCall { client, server, is_inbound: hook != "output" };
        let own = listing.replace("inet own", "inet mesh_keep");
        assert_eq!(HostFirewall::parse(&own).conflict(&call, "eth0"), None);
        let rule = HostFirewall::parse(&listing).conflict(&call, "eth0")?;
        let text = rule.text.strip_prefix('"')?.rsplit_once('"')?.0;
        Some((text.to_owned(), rule.is_certain))
    }

    #[test]
    fn obstacles_break_calls_that_work_directly() {
        use RuleEffect::{StopsAgent, Tracks, Translates};
        let (local, lan) =
            ("ip saddr 127.0.0.1 accept", "ip saddr 10.0.0.0/24 tcp dport 25 accept");
        let lan_by_interface = format!("iifname \"eth0\" {lan}");
        let cases: [(&str, &[&str], _); 7] = [
            ("input", &[local, &lan_by_interface, "drop"], Some(StopsAgent)),
            ("input", &["iif \"lo\" accept", &lan_by_interface, "drop"], None),
            ("input", &[local, lan, "drop"], None),
            ("input", &["ip saddr 10.0.0.9 tcp dport 25 reject"], None),
            ("input", &["tcp dport 25 ct helper set \"ftp\""], Some(Tracks)),
            ("input", &["tcp dport 21 ct helper set \"ftp\""], None),
            ("prerouting", &["ip daddr 10.0.0.3 tcp dport 25 redirect to :26"], Some(Translates)),
        ];
        for (hook, rules, effect) in cases {
            let listing = listing(hook, "accept", rules, &[]);
            let found = HostFirewall::parse(&listing).obstacle("0.0.0.0:25".parse().unwrap());
            assert_eq!(found.map(|rule| rule.effect), effect, "{rules:?}");
        }
    }

    #[test]
    fn rules_that_single_out_a_caller_are_found() {
        let usual = ["ct state established,related accept", "jump more"];
        for (hook, policy, rule, is_certain) in [
            ("input", "accept", "ip saddr 10.0.0.2 tcp dport 25 counter packets 0 drop", true),
            ("input", "accept", "ip saddr != 10.9.0.0/16 tcp dport { 25, 465 } reject", true),
            ("input", "accept", "iifname \"eth*\" ip saddr 10.0.0.0/8 tcp dport 20-30 drop", true),
            ("input", "drop", "meta l4proto tcp ip saddr 10.0.0.1 tcp dport 25 accept", true),
            ("input", "drop", "ip daddr 10.0.0.4 tcp dport 25 accept", true),
            ("input", "drop", "ip saddr @relays tcp dport 25 accept", false),
            ("prerouting", "accept", "tcp dport 25 redirect to :2525", true),
            ("output", "accept", "tcp dport 25 reject comment \"do not accept\"", true),
            ("output", "accept", "ip daddr 10.0.0.3 tcp dport 25 dnat ip to 10.0.0.4", true),
            ("output", "accept", "tcp dport 25 meta skuid != 105 reject", false),
        ] {
            let found = skipped(hook, policy, &usual, &[rule]);
            assert_eq!(found, Some((rule.to_owned(), is_certain)));
        }
        let list = ["ip saddr 10.0.0.1 accept", "drop"];
        let found = skipped("input", "accept", &["tcp dport 25 jump more"], &list);
        assert_eq!(found, Some((list[0].to_owned(), true)));
    }

    #[test]
    fn calls_that_would_pass_and_closed_ports_are_no_findings() {
        let cases: [(&str, &str, &[&str]); 10] = [
            ("input", "drop", &["tcp dport 7443 accept"]),
            ("input", "accept", &["iif \"eth0\" tcp dport 25 drop"]),
            ("input", "drop", &["ip saddr 10.0.0.0/8 tcp dport 25 accept"]),
            ("input", "drop", &["ip saddr 10.0.0.1 tcp dport 25 accept", "iif \"eth0\" accept"]),
            ("input", "accept", &["iif \"wan\" ip saddr 10.0.0.2 tcp dport 25 drop"]),
            ("input", "accept", &["ip saddr 10.0.0.2 udp dport 25 drop"]),
            ("input", "accept", &["ip saddr 10.0.0.2 tcp dport 25 log prefix \"drop it\""]),
            ("input", "accept", &["ip saddr 10.0.0.9 tcp dport 25 drop", "tcp dport 25 drop"]),
            ("output", "accept", &["ip daddr 10.0.0.3 return", "tcp dport 25 reject"]),
            ("output", "accept", &["fib daddr type local tcp dport 25 dnat to 172.17.0.2"]),
        ];
        for (hook, policy, rules) in cases {
            assert_eq!(skipped(hook, policy, rules, &[]), None, "{rules:?}");
        }
    }
}
