//! Lists who gains access by a change. It compares the policies, because nobody has made those requests.

use std::collections::BTreeSet;

use super::PolicyComparison;
use crate::api::AccessGain;
use crate::intercept::Net;
use crate::name::{Datacenter, ServiceName};
use crate::policy::{Callers, KvPrefix, PeerPolicy, Site, UserSource};
use crate::state::ClusterState;

const GAINS_MAX: usize = 10_000;
/// The services that are named for a pattern.
const NAMES_MAX: usize = 10;

/// Returns the ways in which the change widens access to services, sites and the KV store.
pub fn gains(comparison: &PolicyComparison) -> Vec<AccessGain> {
    let PolicyComparison { before, after, services, .. } = comparison;
    let running = Vec::from_iter(before.services.keys());
    let mut gains = GainList { before, after, running, found: BTreeSet::new() };
    for service in services {
        gains.service(service, None);
        let peers = after.view().exported_to(service);
        for peer in peers.iter().filter(|peer| after.own_member_name() != Some(peer)) {
            gains.service(service, Some(peer));
        }
        gains.users(service);
        gains.external_hosts(service);
    }
    after.sites().for_each(|site| gains.site(site));
    before.tables::<KvPrefix>().chain(after.tables()).for_each(|table| gains.kv(&table.prefix));
    gains.found.into_iter().collect()
}

struct GainList<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
    running: Vec<&'a ServiceName>,
    found: BTreeSet<AccessGain>,
}

impl GainList<'_> {
    fn add(&mut self, id: &str, message: String) {
        if self.found.len() < GAINS_MAX {
            self.found.insert(AccessGain { id: format!("gain/{id}"), message });
        }
    }

    /// Compares as a service is compared with its standby.
    fn service(&mut self, service: &ServiceName, peer: Option<&Datacenter>) -> Option<()> {
        let was_exported =
            peer.is_none_or(|peer| self.before.view().exported_to(service).contains(peer));
        let old =
            self.before.access_summary(service, peer).filter(|_| was_exported).unwrap_or_default();
        let mesh = peer.map(|peer| format!("@{peer}")).unwrap_or_default();
        for weakness in old.weaknesses_of(&self.after.access_summary(service, peer)?) {
            for callers in &weakness.callers {
                let who = format!("{callers}{mesh}");
                let members = self
                    .members(callers, &weakness.except)
                    .filter(|names| peer.is_none() && *names != who);
                let members = members.map(|names| format!(" (today {names})")).unwrap_or_default();
                self.add(
                    &format!("{service}/{who}"),
                    format!("for {who}{members}, {service} {}", weakness.reason),
                );
            }
        }
        Some(())
    }

    /// Names the peers whose logins and API keys `service` begins to accept, or who get its login keys.
    fn users(&mut self, service: &ServiceName) {
        let (before, after) = (self.before, self.after);
        let users = after.view().options_or_default(service).users.values();
        let is_gateway = after.view().sites(Some(service)).any(|site| site.login.is_some());
        if !is_gateway && users.into_iter().all(|source| matches!(source, UserSource::Jwt(_))) {
            return;
        }
        let named = after.tables::<PeerPolicy>().map(|table| &table.name);
        let members = after.sameness_group().into_iter().flat_map(|group| &group.members);
        for peer in named.chain(members).filter(|peer| after.own_member_name() != Some(peer)) {
            if after.trusts_users_of(peer, service) && !before.trusts_users_of(peer, service) {
                self.add(
                    &format!("{service}/users@{peer}"),
                    format!("{service} accepts every user that {peer} vouches for"),
                );
            }
        }
    }

    /// Names the running services among `callers`, apart from `except`.
    fn members(&self, callers: &Callers, except: &[Callers]) -> Option<String> {
        let has = |callers: &Callers, name| matches!(callers, Callers::Services(glob) if glob.matches(name));
        let gaining = self
            .running
            .iter()
            .filter(|name| has(callers, name) && !except.iter().any(|known| has(known, name)));
        let names = Vec::from_iter(gaining.map(|name| name.as_str()));
        let first = names.chunks(NAMES_MAX).next()?.join(", ");
        Some(match names.len().saturating_sub(NAMES_MAX) {
            0 => first,
            more => format!("{first} and {more} more"),
        })
    }

    fn external_hosts(&mut self, service: &ServiceName) {
        let [old, new] = [self.before, self.after].map(|state| {
            let external = state.routes(service).and_then(|routes| routes.outside);
            let hosts =
                external.iter().flat_map(|external| &external.hosts).map(ToString::to_string);
            let egress = state.egress(service).cloned().unwrap_or_default();
            let networks = egress.allow_networks.iter().map(ToString::to_string);
            BTreeSet::from_iter(
                hosts.chain(egress.wildcards.iter().map(ToString::to_string)).chain(networks),
            )
        });
        for host in new.difference(&old) {
            self.add(
                &format!("external.{service}/{host}"),
                format!("the callers of {service} reach {host}"),
            );
        }
    }

    fn site(&mut self, new: &Site) {
        let (name, old) = (&new.name, self.before.view().site(&new.name));
        for to in new
            .destinations()
            .filter(|to| old.is_none_or(|old| old.destinations().all(|known| known != *to)))
        {
            self.add(
                &format!("site.{name}/{to}"),
                format!("the clients of site {name} reach {to}"),
            );
        }
        let Some(old) = old else { return };
        let covers = |outer: &[Net], inner: &[Net]| {
            inner.iter().all(|net| outer.iter().any(|other| other.covers(net)))
        };
        let opens_clients = !old.allow_clients.is_empty()
            && (new.allow_clients.is_empty() || !covers(&old.allow_clients, &new.allow_clients));
        let opens_login = old.login.as_ref().is_some_and(|old| {
            new.login.as_ref().is_none_or(|new| {
                new.issuer != old.issuer
                    || new.public_paths.iter().any(|path| !old.public_paths.contains(path))
            })
        });
        let keys = [self.before.view().site_options(old), self.after.view().site_options(new)];
        let [old_certificates, certificates] = keys.map(|keys| keys?.client_certificates.as_ref());
        let [old_passwords, passwords] = keys.map(|keys| keys?.basic_auth.as_ref());
        let opens_passwords =
            old_passwords.is_some_and(|old| passwords.is_none_or(|new| !new.covers(old)));
        for (is_wider, key, who) in [
            (opens_clients, "allow_clients", "clients of further networks"),
            (
                !covers(&new.deny_clients, &old.deny_clients),
                "deny_clients",
                "clients that were denied",
            ),
            (opens_passwords, "basic_auth", "clients without today's passwords"),
            (opens_login, "login", "clients without today's login"),
            (
                old_certificates.is_some() && certificates != old_certificates,
                "client_certificates",
                "clients without today's certificates",
            ),
        ] {
            if is_wider {
                self.add(
                    &format!("site.{name}/{key}"),
                    format!("{who} may reach more of site {name}"),
                );
            }
        }
    }

    fn kv(&mut self, prefix: &str) {
        let [old, new] = [self.before, self.after].map(|state| {
            let table = state.kv_prefix_of(prefix);
            table
                .map(|table| [[&*table.read, &table.write].concat(), table.write.clone()])
                .unwrap_or_default()
        });
        for (verb, (old, new)) in ["read", "write"].into_iter().zip(old.iter().zip(&new)) {
            for who in new.iter().filter(|who| !old.iter().any(|known| known.covers(who))) {
                self.add(
                    &format!("kv.{prefix}/{who}"),
                    format!("{who} may {verb} the keys under {prefix:?}"),
                );
            }
        }
    }
}
