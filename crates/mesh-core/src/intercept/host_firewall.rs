//! Works out what a host's own nftables rules would have done with a call, without the mesh.
//!
//! A call through the mesh leaves the caller for loopback, and reaches the application on loopback.
//! It therefore misses the rules that name the application's port. This module follows a SYN
//! through the output of `nft --terse list ruleset` to find those rules, and any that stop the
//! agent's own connection, which has the caller's address but arrives on loopback.
//!
//! A port that is closed for everyone is no conflict: that is how a firewall keeps plaintext out.

mod legacy;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

pub use self::legacy::LegacyRules;
use self::rule::{Action, Condition, Limit, Packet, Rule};

/// nftables allows no deeper jumps.
const JUMPS_MAX: usize = 16;
const RULE_CHARS_MAX: usize = 160;
/// The numbers of client addresses, and of interfaces, that are tried if the callers are unknown.
const SAMPLES_MAX: usize = 32;
/// Addresses for documentation, which no firewall names.
const OTHER_CLIENTS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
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
    /// It refuses the direct calls of all clients.
    Closes,
    /// It sends the direct call elsewhere.
    Translates,
    /// It gives the direct call a conntrack helper, which admits related connections.
    Tracks,
    /// It refuses the agent's connection to the application.
    StopsAgent,
    /// It limits direct calls by their number, time or content.
    Limits,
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
        let skipped = self.skipped_rule(call, interface);
        // The firewall need not accept a port that it translates.
        let translation = skipped.clone().filter(|rule| rule.effect == RuleEffect::Translates);
        let found = translation.or(stopping).or(skipped);
        let found = found.or_else(|| self.refusal_by_source(call, interface));
        let limit = |packet| self.skipped_limit(call, interface, packet);
        found.or_else(|| limit(Packet::Syn)).or_else(|| limit(Packet::Data))
    }

    /// Returns a limit of the port, unless it has the same effect on the agent's connection.
    fn skipped_limit(
        &self, call: &CarriedCall, interface: &str, packet: Packet,
    ) -> Option<RuleConflict> {
        let walks = |interface, side| {
            let hooks = call.hooks().into_iter();
            hooks.flat_map(move |hook| self.walks(hook, call, (interface, packet, side)))
        };
        let limits = |interface| {
            Vec::from_iter(walks(interface, Limit::Within).flat_map(|walk| {
                let rule = |place: &Place<'_>| walk.conflict(*place, RuleEffect::Limits);
                Vec::from_iter(walk.limits.iter().map(rule))
            }))
        };
        let refuses = |at| walks(at, Limit::Beyond).any(|walk| walk.action == Action::Refuse);
        let has_effect = call.is_inbound && (refuses(LOOPBACK) || !refuses(interface));
        let kept = if has_effect { limits(LOOPBACK) } else { Vec::new() };
        let is_skipped = |rule: &RuleConflict| kept.iter().all(|other| other.text != rule.text);
        Some(RuleConflict { is_certain: true, ..limits(interface).into_iter().find(is_skipped)? })
    }

    /// Returns the rule that refuses the inbound `call`, for a call without a conflict.
    pub fn closure(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let rule = self.refusal(call, interface).filter(|_| call.is_inbound)?;
        Some(RuleConflict { effect: RuleEffect::Closes, ..rule })
    }

    /// Returns a rule that would break calls to the local `server` which work directly, whoever the
    /// callers are. It tries the addresses and interfaces in the rules, and one more of each.
    pub fn obstacle(&self, server: SocketAddr) -> Option<RuleConflict> {
        let mut interfaces = BTreeSet::from([""]);
        for condition in self.conditions() {
            if let Condition::Interface(names) = condition {
                interfaces.extend(names.iter().filter(|name| **name != LOOPBACK));
            }
        }
        self.sample_calls(server).find_map(|call| {
            interfaces.iter().take(SAMPLES_MAX).find_map(|interface| {
                self.conflict(&call, interface).filter(|rule| {
                    let is_translated = rule.effect == RuleEffect::Translates;
                    rule.is_certain && (is_translated || self.refusal(&call, interface).is_none())
                })
            })
        })
    }

    fn conditions(&self) -> impl Iterator<Item = &Condition<'a>> {
        let rules = self.chains.values().flat_map(|chain| &chain.rules);
        rules.flat_map(|rule| &rule.conditions).map(|(condition, _)| condition)
    }

    /// Returns calls to `server` from the addresses in the rules, and from one more.
    fn sample_calls(&self, server: SocketAddr) -> impl Iterator<Item = CarriedCall> {
        let mut clients = BTreeSet::new();
        for condition in self.conditions() {
            if let Condition::Source(nets) = condition {
                clients.extend(nets.iter().map(|net| *net.start()));
            }
        }
        clients.retain(|client| client.is_ipv4() == server.is_ipv4() && !client.is_loopback());
        let other = if server.is_ipv4() { OTHER_CLIENTS[0] } else { OTHER_CLIENTS[1] };
        let clients = clients.into_iter().take(SAMPLES_MAX).chain([other]);
        clients.map(move |client| CarriedCall::inbound(client, server))
    }

    /// Returns a refusal that another client of the port is spared, where no single rule shows
    /// that: the client's address selects a chain, as for a zone.
    fn refusal_by_source(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let refusing = self.all_walks(call, interface).find(|walk| walk.action == Action::Refuse);
        let walk = refusing.filter(|_| call.is_inbound)?;
        let is_singled_out = walk.is_for_port && walk.selecting.is_some();
        let is_spared = |other: CarriedCall| {
            self.refusal(&other, interface).is_none()
                && (is_singled_out || self.all_walks(&other, interface).any(|it| it.is_for_port))
        };
        let rule = walk.conflict(walk.selecting.unwrap_or(walk.deciding), RuleEffect::Refuses);
        self.sample_calls(call.server).any(is_spared).then_some(rule)
    }

    fn skipped_rule(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let path = (interface, Packet::Syn, Limit::Within);
        let at = |hook| self.walks(hook, call, path).find_map(|walk| walk.skipped_rule());
        // A container engine publishes a port at both hooks, so a local connection ends up alike.
        let translates = |hook| at(hook).is_some_and(|rule| rule.effect == RuleEffect::Translates);
        if translates("prerouting") && translates("output") {
            return None;
        }
        call.hooks().into_iter().find_map(at)
    }

    fn refusal(&self, call: &CarriedCall, interface: &str) -> Option<RuleConflict> {
        let walk = self.all_walks(call, interface).find(|walk| walk.action == Action::Refuse)?;
        Some(walk.conflict(walk.deciding, RuleEffect::Refuses))
    }

    fn all_walks<'b>(
        &'b self, call: &'b CarriedCall, interface: &'b str,
    ) -> impl Iterator<Item = Walk<'b>> {
        let path = (interface, Packet::Syn, Limit::Within);
        call.hooks().into_iter().flat_map(move |hook| self.walks(hook, call, path))
    }

    /// Follows a `packet` of `call` through each base chain at `hook`, on that `side` of limits.
    fn walks<'b>(
        &'b self, hook: &'b str, call: &'b CarriedCall,
        (interface, packet, side): (&'b str, Packet, Limit),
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
                packet,
                action: if chain.drops_by_default { Action::Refuse } else { Action::Accept },
                deciding: (name, "policy drop"),
                is_for_port: false,
                selecting: None,
                special: None,
                tracking: None,
                side,
                limits: Vec::new(),
                is_certain: true,
            };
            walk.through(name, 0, false);
            walk
        })
    }
}

/// The name of a chain, and the text of a rule in it.
type Place<'a> = (&'a str, &'a str);

/// The path of one packet from one base chain.
struct Walk<'a> {
    firewall: &'a HostFirewall<'a>,
    table: &'a str,
    call: &'a CarriedCall,
    interface: &'a str,
    packet: Packet,
    /// What happens in the end, and by which rule.
    action: Action<'a>,
    deciding: Place<'a>,
    /// Whether a rule that names the port has led to that end.
    is_for_port: bool,
    /// The last rule that has matched the client's address.
    selecting: Option<Place<'a>>,
    /// The last rule that treats some calls to the port specially.
    special: Option<Place<'a>>,
    /// The rule that assigns a conntrack helper.
    tracking: Option<Place<'a>>,
    /// On which side of the port's limits the call is, and the rules with those limits.
    side: Limit,
    limits: Vec<Place<'a>>,
    is_certain: bool,
}

impl<'a> Walk<'a> {
    /// Returns whether the chain `name` decides. `is_for_port` is set if a rule that names the port
    /// has led there.
    fn through(&mut self, name: &'a str, depth: usize, is_for_port: bool) -> bool {
        let chain = self.firewall.chains.get(&(self.table, name)).filter(|_| depth < JUMPS_MAX);
        for rule in chain.into_iter().flat_map(|chain| &chain.rules) {
            let Some(is_for_port) = self.meet((name, rule), is_for_port) else { continue };
            self.limits.extend(rule.limit.filter(|_| is_for_port).map(|_| (name, rule.text)));
            let side = if is_for_port { self.side } else { Limit::Within };
            if rule.limit.is_some_and(|limit| limit != side) {
                continue;
            }
            if rule.conditions.iter().any(|(it, _)| matches!(it, Condition::Source(_))) {
                self.selecting = Some((name, rule.text));
            }
            match rule.action {
                Action::Return => return false,
                Action::Track => self.tracking = Some((name, rule.text)),
                Action::Goto(next) => return self.through(next, depth + 1, is_for_port),
                Action::Jump(next) if self.through(next, depth + 1, is_for_port) => return true,
                Action::Jump(_) | Action::Count => {}
                Action::Accept | Action::Refuse | Action::Translate => {
                    (self.action, self.deciding) = (rule.action, (name, rule.text));
                    self.is_for_port = is_for_port;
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
            Condition::Source(nets) => Some(nets.iter().any(|net| net.contains(&client))),
            Condition::Destination(nets) if server.ip().is_unspecified() => {
                Some(nets.iter().any(|net| !net.start().is_loopback()))
            }
            Condition::Destination(nets) => Some(nets.iter().any(|net| net.contains(&server.ip()))),
            Condition::Interface(names) => Some(names.iter().any(is_interface)),
            Condition::LocalDestination => Some(is_inbound),
            Condition::Syn => Some(self.packet == Packet::Syn),
            Condition::Open => None,
            Condition::Other => Some(false),
        }
    }
}

#[cfg(test)]
mod tests;
