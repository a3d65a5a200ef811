//! The rules that decide whether an outbound connection is intercepted. The first matching rule
//! wins, and the nftables script is generated from the same list.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{Net, Ports, Table};
use crate::unit::UnitPath;

/// The process that opens a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller<'a> {
    /// The uid that created the socket.
    pub uid: u32,
    /// The cgroup path of the process.
    pub cgroup: &'a str,
}

/// Whether a connection is intercepted, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the connection is redirected to the agent.
    pub taken: bool,
    /// A human-readable name of the deciding rule.
    pub why: String,
}

/// The processes that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallerMatch {
    Everyone,
    Users(BTreeSet<u32>),
    Unit(UnitPath),
}

/// An interception rule. All of its conditions must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) caller: CallerMatch,
    /// The destination networks. Empty matches every address.
    pub(super) to: Vec<Net>,
    /// The destination ports. Empty matches every port.
    pub(super) ports: Vec<Ports>,
    pub(super) redirect: bool,
    pub(super) reason: String,
}

impl Rule {
    fn matches(&self, caller: Caller<'_>, to: SocketAddr) -> bool {
        let caller_matches = match &self.caller {
            CallerMatch::Everyone => true,
            CallerMatch::Users(users) => users.contains(&caller.uid),
            CallerMatch::Unit(unit) => unit.holds(caller.cgroup),
        };
        caller_matches
            && (self.to.is_empty() || self.to.iter().any(|net| net.contains(to.ip())))
            && (self.ports.is_empty() || self.ports.iter().any(|one| one.contains(to.port())))
    }
}

impl Table {
    /// Returns the verdict for a TCP connection from `caller` to `to`.
    pub fn taken(&self, caller: Caller<'_>, to: SocketAddr) -> Verdict {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let rule = self.rules().into_iter().find(|rule| rule.matches(caller, to));
        match rule {
            Some(Rule { redirect: taken, reason, .. }) => Verdict { taken, why: reason },
            None => Verdict { taken: false, why: "no rule takes it".to_owned() },
        }
    }

    /// Returns the rules in order. All exemptions precede the redirects, except that the redirect
    /// for service virtual IPs comes right after SSH.
    pub(super) fn rules(&self) -> Vec<Rule> {
        let exempt_rule = |to: Vec<Net>, ports: Vec<Ports>, reason: &str| Rule {
            caller: CallerMatch::Everyone,
            to,
            ports,
            redirect: false,
            reason: reason.to_owned(),
        };
        let mesh_ports =
            self.own.iter().filter_map(|port| Ports::one(*port)).chain([self.agent_ports]);
        let ssh = Ports::one(super::SSH_PORT).into_iter().collect();
        let mut rules = vec![exempt_rule(Vec::new(), ssh, "ssh")];
        if self.names {
            // This includes the agent's own connections, because it makes one to probe whether the
            // rule is installed.
            let names = exempt_rule(vec![Net::NAMES], Vec::new(), "names");
            rules.push(Rule { redirect: true, ..names });
        }
        rules.extend([
            Rule {
                caller: CallerMatch::Users(BTreeSet::from([self.agent])),
                ..exempt_rule(Vec::new(), Vec::new(), "the agent's own")
            },
            exempt_rule(Net::LOOPBACK.to_vec(), Vec::new(), "loopback"),
            exempt_rule(Vec::new(), mesh_ports.collect(), "the mesh itself"),
        ]);
        if !self.reach.except.is_empty() {
            rules.push(exempt_rule(self.reach.except.clone(), Vec::new(), "except"));
        }
        if !self.reach.except_ports.is_empty() {
            rules.push(exempt_rule(Vec::new(), self.reach.except_ports.clone(), "except_ports"));
        }
        let redirect_rule = |caller: CallerMatch, reason: String| Rule {
            caller,
            to: self.reach.to.clone(),
            ports: self.reach.ports.clone(),
            redirect: true,
            reason,
        };
        if !self.users.is_empty() {
            rules.push(redirect_rule(CallerMatch::Users(self.users.clone()), "users".to_owned()));
        }
        let unit_rule = |unit: &UnitPath| {
            redirect_rule(CallerMatch::Unit(unit.clone()), format!("unit {unit}"))
        };
        rules.extend(self.units.iter().map(unit_rule));
        rules
    }
}
