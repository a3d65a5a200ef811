//! Judges the tables that are not compiled into the routes and rules of a service.

use std::collections::{BTreeMap, BTreeSet};

use super::{Review, loses};
use crate::api::{PlanFinding, PlanVerdict};
use crate::catalog::ServiceGlob;
use crate::plan::widening::keeps_issuer_options;
use crate::policy::{
    AcmeOptions, AcmeProvider, AddedTable, ConsulPolicy, Defaults, Extension, ExtensionKind,
    KvPrefix, Meter, PatternRule, PeerPolicy, PolicyObject, PolicyTable, RegistrarGrant, Rollout,
    ScalePolicy, ScaleTarget, ServiceOptions, Site, SpiffePolicy, UsageQuota,
};
use crate::state::ClusterState;

impl Review<'_> {
    pub(super) fn tables(&self) {
        let (olds, news) =
            (changed_objects(self.before, self.after), changed_objects(self.after, self.before));
        for id in BTreeSet::from_iter(olds.keys().chain(news.keys())) {
            let (old, new) = (olds.get(id).copied(), news.get(id).copied());
            match new.or(old) {
                // These are replayed, or judged in their compiled form.
                Some(
                    PolicyObject::Service(_)
                    | PolicyObject::Rule(_)
                    | PolicyObject::Limit(_)
                    | PolicyObject::External(_)
                    | PolicyObject::Site(_)
                    | PolicyObject::Issuer(_),
                )
                | None => {}
                Some(PolicyObject::Options(ServiceOptions { added: Some(added), .. })) => {
                    self.added_table(id, added, old, new);
                }
                Some(PolicyObject::Options(table)) => self.provider_options(table),
                Some(PolicyObject::Acme(new)) => {
                    // The address is harmless: it only gets the CA's notices.
                    let AcmeProvider { name: _, directory, challenge, email: _, origin: _ } = new;
                    if matches!(old, Some(PolicyObject::Acme(old)) if (&old.directory, &old.challenge) != (directory, challenge))
                    {
                        self.unknown(
                            format!("{id}/directory"),
                            "no certificate has been ordered in this way",
                        );
                    }
                }
                Some(PolicyObject::Extension(table)) => self.extension(table, old, new),
            }
        }
    }

    /// Judges the further keys of an issuer or an ACME server that exists before and after. Those
    /// of other tables are judged with their service.
    fn provider_options(&self, table: &ServiceOptions) {
        let (name, id, states) = (&table.service, table.table_id(), [self.before, self.after]);
        let [old, new] = states.map(|state| {
            let found = state.view().companions(name).find(|other| other.table_id() == id);
            found.map(|other| other.options.clone()).unwrap_or_default()
        });
        let has_login = |site: &Site| site.login.as_ref().is_some_and(|it| it.issuer == *name);
        if !keeps_issuer_options(&old, &new) && states.iter().all(|it| it.sites().any(has_login)) {
            self.unknown(format!("{id}/login"), "no login has been tried in this way");
        }
        let [old, new] = [old, new].map(|mut all| all.acme.remove(name).unwrap_or_default());
        let AcmeOptions { uses_dns, dns_wait_ms, eab } = new;
        let is_same = (uses_dns, eab, dns_wait_ms) == (old.uses_dns, old.eab, old.dns_wait_ms);
        if !is_same && states.iter().all(|state| state.view().acme(name).is_some()) {
            self.unknown(format!("{id}/directory"), "no certificate has been ordered in this way");
        }
    }

    fn extension(&self, table: &Extension, old: Option<&PolicyObject>, new: Option<&PolicyObject>) {
        match table {
            // Harmless: they only count and assert.
            Extension::Meter(meter) => {
                let Meter { service: _, name: _, key: _, price: _, origin: _ } = &**meter;
            }
            Extension::Test(_) => {}
            // These are compiled into each service.
            Extension::Defaults(defaults) => {
                let Defaults {
                    protocol: _,
                    timeout_ms: _,
                    connect_timeout_ms: _,
                    resilience: _,
                    slow_start_ms: _,
                    locality: _,
                    trace: _,
                    origin: _,
                } = &**defaults;
            }
            Extension::PatternRule(rule) => {
                let PatternRule { services: _, template: _, mandatory: _ } = &**rule;
            }
            Extension::Rollout(rollout) => {
                // The gates and the history of releases judge the steps.
                let Rollout {
                    service,
                    from: _,
                    to: _,
                    steps: _,
                    every_ms: _,
                    gates: _,
                    approve: _,
                    origin: _,
                } = &**rollout;
                self.subsets(service);
            }
            Extension::Quota(quota) if new.is_some() => {
                self.quota(old.and_then(UsageQuota::of), quota)
            }
            // Removing a quota rejects nothing.
            Extension::Quota(_) => {}
            Extension::Scale(scale) => {
                self.scale(old.and_then(ScalePolicy::of), scale, new.is_none())
            }
            Extension::Consul(consul) => {
                let ConsulPolicy { catalog, origin: _ } = &**consul;
                let kept = if new.is_some() { catalog.as_slice() } else { &[] };
                if old.and_then(ConsulPolicy::of).is_some_and(|old| loses(&old.catalog, kept)) {
                    self.unknown(
                        "consul/catalog".to_owned(),
                        "calls of Consul's API are not recorded",
                    );
                }
            }
        }
    }

    fn added_table(
        &self, id: &str, table: &AddedTable, old: Option<&PolicyObject>, new: Option<&PolicyObject>,
    ) {
        let takes_away = match table {
            // Judged with each service.
            AddedTable::Peer(PeerPolicy { name: _, export: _, trust_users: _, origin: _ })
            | AddedTable::Sameness(_) => false,
            AddedTable::Spiffe(table) => {
                let SpiffePolicy { issuer, site, jwt_ttl_ms, origin: _ } = table;
                let Some(old) = old.and_then(SpiffePolicy::of) else { return };
                for (key, is_changed, effect) in [
                    (
                        "issuer",
                        new.is_none() || old.issuer != *issuer,
                        "verifiers trust the current one",
                    ),
                    (
                        "site",
                        old.site.is_some() && old.site != *site,
                        "verifiers fetch the keys from the current one",
                    ),
                    (
                        "jwt_ttl",
                        *jwt_ttl_ms < old.jwt_ttl_ms,
                        "applications must read their tokens more often",
                    ),
                ] {
                    if is_changed {
                        self.unknown(format!("{id}/{key}"), effect);
                    }
                }
                false
            }
            AddedTable::KvPrefix(table) => self.narrows_kv(table, new.is_some()),
            AddedTable::Registrar(RegistrarGrant {
                by: _,
                services,
                networks,
                node,
                origin: _,
            }) => old.and_then(RegistrarGrant::of).is_some_and(|old| {
                new.is_none()
                    || !covers(services, &old.services)
                    || loses(&old.networks, networks)
                    || (old.node && !node)
            }),
        };
        if takes_away {
            self.unknown(id.to_owned(), "calls of Consul's API are not recorded");
        }
    }

    /// Returns whether the keys under the prefix of `table` lose a reader, a writer or some of their
    /// quota. A longer prefix takes its keys from a shorter one, and returns them when it is removed.
    fn narrows_kv(&self, table: &KvPrefix, is_kept: bool) -> bool {
        let Some(old) = self.before.kv_prefix_of(&table.prefix) else { return false };
        let Some(new) = self.after.kv_prefix_of(&table.prefix) else { return true };
        let KvPrefix { prefix: _, read, write, max_bytes, max_writes, origin: _ } = new;
        let is_smaller =
            *max_bytes < old.max_bytes || max_writes.per_second() < old.max_writes.per_second();
        !covers(write, &old.write)
            || !covers(&[read.as_slice(), write].concat(), &old.read)
            || is_smaller
            || (!is_kept && self.after.kv().used(&new.prefix) > *max_bytes)
    }

    fn scale(&self, old: Option<&ScalePolicy>, table: &ScalePolicy, is_removed: bool) {
        // `shrink_after` is harmless: instances drain before they stop.
        let ScalePolicy { service, min, max, target, shrink_after_ms: _, origin: _ } = table;
        let pooled = || self.before.instances(service).filter(|one| one.spec.pool_name().is_some());
        let running = pooled().filter(|one| !one.spec.is_pool()).count();
        if pooled().next().is_none() {
            return;
        }
        let check = self.check_service(table.id(), service);
        if is_removed {
            let may_sleep = running == 0 || *min == 0;
            return check.unknown("min", may_sleep, "requests would no longer start an instance");
        }
        let is_lower = old.is_none_or(|old| *max < old.max) && (*max as usize) < running;
        check.unknown("max", is_lower, &format!("{running} instances are running"));
        let sleeps = *min == 0 && old.is_none_or(|old| old.min > 0);
        check.unknown(
            "min",
            sleeps,
            "requests would wait for a start, whose duration is not measured",
        );
        let is_higher = old.is_none_or(|old| carries_more(old.target, *target));
        check.unknown(
            "target",
            is_higher && running > *min as usize,
            "fewer instances may have to carry the load",
        );
    }

    pub(super) fn unknown(&self, id: String, why: &str) {
        let finding = PlanFinding::new(id.clone(), PlanVerdict::Unknown, why.to_owned());
        self.findings.borrow_mut().insert(id, finding);
    }
}

pub(super) fn covers(new: &[ServiceGlob], old: &[ServiceGlob]) -> bool {
    old.iter().all(|one| new.iter().any(|glob| glob.covers(one)))
}

fn carries_more(old: ScaleTarget, new: ScaleTarget) -> bool {
    let limits = |ScaleTarget { in_flight, rate, cpu_percent }| {
        [in_flight.map(f64::from), rate.map(|rate| rate.per_second()), cpu_percent.map(f64::from)]
            .map(|limit| limit.unwrap_or(f64::INFINITY))
    };
    limits(old).into_iter().zip(limits(new)).any(|(old, new)| new > old)
}

/// Returns the objects in those files of `state` that `other` does not have in the same form.
fn changed_objects<'a>(
    state: &'a ClusterState, other: &ClusterState,
) -> BTreeMap<String, &'a PolicyObject> {
    let files = state.policy.files.values().map(|entry| &entry.file);
    let changed = files.filter(|file| {
        other.policy.files.get(&file.name).is_none_or(|it| it.file.text != file.text)
    });
    changed.flat_map(|file| &file.objects).map(|object| (object.id(), object)).collect()
}
