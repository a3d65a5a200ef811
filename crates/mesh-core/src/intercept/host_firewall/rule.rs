//! Reads one rule of an nftables listing, as far as it matters to the packets of a caller.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use crate::intercept::Ports;

/// The flags of a TCP header, from the lowest bit on.
const TCP_FLAGS: [&str; 8] = ["fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"];

/// The matches of iptables, and the words of nftables, that limit calls by their number, time or
/// content. An observation of the admitted clients cannot stand in for those.
const LIMIT_MATCHES: &str = "hashlimit connlimit recent limit quota statistic time string u32 bpf";
const LIMIT_WORDS: [&str; 7] = ["limit", "count", "quota", "numgen", "time", "day", "hour"];

#[derive(Debug)]
pub(super) struct Rule<'a> {
    pub(super) text: &'a str,
    /// Each with whether it is negated.
    pub(super) conditions: Vec<(Condition<'a>, bool)>,
    pub(super) action: Action<'a>,
    pub(super) limit: Option<Limit>,
}

/// The calls to which a rule with a limit applies.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Limit {
    Within,
    Beyond,
}

/// A packet of the caller, by its TCP flags.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Packet {
    Syn = 0x02,
    Data = 0x18,
}

#[derive(Debug)]
pub(super) enum Condition<'a> {
    Port(Vec<Ports>),
    Source(Vec<RangeInclusive<IpAddr>>),
    Destination(Vec<RangeInclusive<IpAddr>>),
    Syn,
    Interface(Vec<&'a str>),
    LocalDestination,
    /// It depends on a set or on the caller's process, so it may hold.
    Open,
    /// It is about other protocols or packets.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action<'a> {
    Accept,
    Refuse,
    Translate,
    Track,
    /// It records the call for the limit of another rule.
    Count,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

impl<'a> Rule<'a> {
    /// Returns `None` for a rule that decides nothing.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (mut words, mut conditions) = (words_of(text).peekable(), Vec::new());
        let (mut has_limit, mut may_be_exceeded) = (false, false);
        let action = loop {
            let Some(mut key) = words.next() else {
                break (has_limit && text.contains("recent")).then_some(Action::Count)?;
            };
            let is_match =
                |word: &&str| LIMIT_MATCHES.split(' ').any(|name| name == word.trim_matches('"'));
            let is_opaque = key == "match" && words.next_if(is_match).is_some()
                || ["recent:", "limit:", "#conn"].contains(&key);
            let is_meter =
                key.starts_with('{') && (key.contains(" limit ") || key.contains(" ct count "));
            if is_opaque || is_meter || key.starts_with("@ih,") || LIMIT_WORDS.contains(&key) {
                may_be_exceeded |= is_opaque || text.contains(" over ");
                has_limit = true;
                continue;
            }
            match key {
                "accept" => break Action::Accept,
                "drop" | "reject" => break Action::Refuse,
                "redirect" | "dnat" | "tproxy" => break Action::Translate,
                // nft lists these without their options. A port is what CT has for a helper.
                "target" => match words.next()?.trim_matches('"') {
                    "REJECT" => break Action::Refuse,
                    "REDIRECT" | "DNAT" | "TPROXY" => break Action::Translate,
                    "CT" if text.contains("dport") => break Action::Track,
                    _ => continue,
                },
                "CT" if words.next_if_eq(&"helper").is_some() => break Action::Track,
                "tcp" if words.next_if_eq(&"flags").is_some() => {
                    let test = std::iter::from_fn(|| words.next_if(|word| bits(word).is_some()));
                    let test = Vec::from_iter(test).join(" ");
                    conditions.extend(Condition::of_packets(|packet| is_met_by(packet, &test)));
                    continue;
                }
                "proto-dst" => key = "dport",
                "helper" if words.next_if_eq(&"set").is_some() => break Action::Track,
                "return" => break Action::Return,
                "jump" => break Action::Jump(words.next()?),
                "goto" => break Action::Goto(words.next()?),
                "udp" | "icmp" | "icmpv6" | "sport" => {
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
                | "protocol" | "nexthdr" | "state" | "status" => {}
                _ => continue,
            }
            let is_negated = words.next_if_eq(&"!=").is_some();
            conditions.extend(Condition::parse(key, words.next()?, is_negated));
        };
        let limit = match action {
            Action::Accept | Action::Return | Action::Count => Some(Limit::Within),
            Action::Refuse => Some(Limit::Beyond),
            Action::Jump(_) | Action::Goto(_) if may_be_exceeded => Some(Limit::Beyond),
            // Such a rule logs some of the calls.
            _ if has_limit => return None,
            _ => None,
        };
        Some(Self { text, conditions, action, limit: limit.filter(|_| has_limit) })
    }
}

impl<'a> Condition<'a> {
    /// Returns `None` for a condition that every packet meets.
    fn parse(key: &str, value: &'a str, is_negated: bool) -> Option<(Self, bool)> {
        let items = || value.split(',').map(|item| item.trim_matches([' ', '{', '}', '"']));
        let nets = || items().map(addresses).collect::<Option<_>>();
        let has = |wanted| items().any(|item| item == wanted) != is_negated;
        let unless = |wanted| (!has(wanted)).then_some((Self::Other, false));
        let state = |packet| if packet == Packet::Syn { "new" } else { "established" };
        let condition = match key {
            "l4proto" | "protocol" | "nexthdr" => return unless("tcp"),
            "state" => return Self::of_packets(|packet| has(state(packet))),
            "status" => return unless("no status"),
            "type" if value == "local" => Some(Self::LocalDestination),
            "type" => return unless("unicast"),
            "dport" => items().map(|item| item.parse().ok()).collect::<Option<_>>().map(Self::Port),
            "saddr" => nets().map(Self::Source),
            "daddr" => nets().map(Self::Destination),
            _ => Some(Self::Interface(items().collect())),
        };
        Some((condition.unwrap_or(Self::Open), is_negated))
    }

    fn of_packets(is_met: impl Fn(Packet) -> bool) -> Option<(Self, bool)> {
        match (is_met(Packet::Syn), is_met(Packet::Data)) {
            (true, true) => None,
            (false, false) => Some((Self::Other, false)),
            (_, is_data) => Some((Self::Syn, is_data)),
        }
    }
}

/// Reads an address, a network or a range.
fn addresses(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(net) = text.parse::<IpNet>() {
        return Some(net.network()..=net.broadcast());
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns whether `packet` passes `test`, which follows `tcp flags`.
fn is_met_by(packet: Packet, test: &str) -> bool {
    let flags = packet as u8;
    let (test, mask) = test.split_once('/').map_or((test, None), |(test, mask)| (test, Some(mask)));
    let comparison = test.split_once("!=").or_else(|| test.split_once("=="));
    let value = comparison.map_or(test, |(_, value)| value);
    let mask = mask.or(comparison.map(|(left, _)| left).filter(|left| left.contains('&')));
    let is_equal = |value| Some(flags & mask.and_then(bits).unwrap_or(u8::MAX)) == bits(value);
    let is_met = match (comparison, mask) {
        _ if value.contains('{') => value.split(',').any(is_equal),
        (None, None) => bits(value).is_some_and(|any| any & flags != 0),
        _ => is_equal(value),
    };
    is_met != test.contains('!')
}

/// Returns the TCP flags that `text` names, unless it has other words.
fn bits(text: &str) -> Option<u8> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty()).try_fold(0, |all, word| {
        let named = TCP_FLAGS.iter().position(|flag| *flag == word).map(|bit| 1 << bit);
        Some(all | named.or_else(|| u8::from_str_radix(word.strip_prefix("0x")?, 16).ok())?)
    })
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
