//! Judges the keys of `[service.NAME]` and `[external.NAME]`, with `[defaults]` applied.

use super::{Review, TableCheck, loses};
use crate::compile;
use crate::name::{ServiceName, SubsetName};
use crate::plan::decider::{Decider, options};
use crate::plan::judge;
use crate::policy::egress::EgressOptions;
use crate::policy::{
    Balance, Balancer, Circuit, HashKey, Mode, Protocol, ProxyOptions, Resilience, Rollout, Route,
    RuleOptions,
};
use crate::recording::{DecisionStage, RecordTarget};
use crate::resource::{ExternalService, ServiceAccess, ServiceRoutes};
use crate::state::ClusterState;

/// A new link needs a TCP and a TLS handshake, which this many milliseconds allow for.
const CONNECT_MS_SAFE: u64 = 250;
/// An adaptive limit does not act below about this many requests in flight.
const ADAPTIVE_LIMIT_SAFE: u32 = 30;
/// Failures up to this share are noise.
pub(super) const FAILURES_TOLERATED: f64 = 0.01;

impl Review<'_> {
    pub(super) fn service(&self, name: &ServiceName) -> Option<()> {
        let (old, new) = (self.before.routes(name)?, self.after.routes(name)?);
        let (old_access, new_access) = (self.before.access(name)?, self.after.access(name)?);
        let ServiceRoutes {
            // These are no settings.
            service: _,
            id: _,
            revision: _,
            origin: _,
            version: _,
            // Replayed.
            protocol,
            path_allows: _,
            // Harmless: it only samples.
            trace: _,
            // Judged for each route.
            routes: _,
            timeout_ms: _,
            fault: _,
            connect_timeout_ms,
            balance,
            resilience,
            outside,
        } = &new;
        let ServiceAccess {
            service: _,
            id: _,
            revision: _,
            version: _,
            // Replayed.
            protocol: _,
            mode: _,
            rules: _,
            path_allows: _,
            limits,
        } = &new_access;
        let (table, is_http) = (format!("service.{name}"), protocol.unwrap_or_default().is_http());
        let check = self.check_service(table.clone(), name);
        check.judge("connect_timeout", *connect_timeout_ms < old.connect_timeout_ms, |traffic| {
            match (*connect_timeout_ms, is_http) {
                (..CONNECT_MS_SAFE, _) => {
                    judge::unknown("the time for a handshake is not measured")
                }
                (ms, false) => judge::timeout(traffic, ms, 0.0),
                (_, true) => None,
            }
        });
        let loses_sessions =
            affinity(&old.balance).is_some_and(|key| affinity(balance) != Some(key));
        check.unknown("balance", loses_sessions, "sticky sessions move to other instances");
        check_guards(&check, &old.resilience, resilience, is_http);
        let (old_options, new_options) = (options(self.before, name), options(self.after, name));
        check_options(&check, (&old_options, &old_access), (&new_options, &new_access));
        if old_options
            .jwt
            .iter()
            .any(|(name, audience)| new_options.jwt.get(name) != Some(audience))
        {
            self.unknown(
                format!("{table}/jwt"),
                "a token would no longer be issued, and its use is not recorded",
            );
        }
        if !old_options.jwt.is_empty() && old_options.jwt_subject != new_options.jwt_subject {
            self.unknown(format!("{table}/jwt_subject"), "verifiers expect the current subject");
        }
        if loses(&old_options.dns_names, &new_options.dns_names) {
            self.unknown(format!("{table}/dns_names"), "clients outside may verify a removed name");
        }
        if old_options.is_transparent() && !new_options.is_transparent() {
            let risk = "calls to its addresses go in plaintext again, which a strict port refuses";
            self.unknown(format!("{table}/transparent"), risk);
        }
        let target = RecordTarget { service: name.clone(), stage: DecisionStage::Route };
        self.routes(
            &table,
            &target,
            (&old, Some(name), &old_options.routes),
            (&new, Some(name), &new_options.routes),
        );
        let [old_decider, decider] =
            [self.before, self.after].map(|state| Decider::for_routes(state, name));
        self.moves(&table, &target, &[old_decider?, decider?]);
        self.subsets(name);
        limits.iter().for_each(|limit| self.rate_limit(&old_access.limits, limit));
        let (old, ExternalService { hosts, tls, connect_timeout_ms: _, access: _ }) =
            (old.outside.as_deref()?, outside.as_deref()?);
        let check = self.check_service(format!("external.{name}"), name);
        check.unknown("hosts", loses(hosts, &old.hosts), "a new address has not been tried");
        check.unknown("tls", *tls != old.tls, "these TLS settings have not been tried");
        let [old, new] = [old_options, new_options].map(|it| *it.egress.unwrap_or_default());
        // The wildcards are replayed.
        let EgressOptions { wildcards: _, via, headers, allow_networks, proxy, certificate } = new;
        check.unknown("proxy", proxy != old.proxy, "the hosts have not been tried that way");
        let is_changed = certificate != old.certificate;
        check.unknown("tls.certificate", is_changed, "the host may refuse the connection");
        let lacks_gateway = via.is_some() && self.after.usable_egress_gateways(name) == 0;
        check.judge("via", via != old.via, |traffic| match lacks_gateway {
            true => judge::failure(traffic, "no egress gateway of that service is usable"),
            false => judge::unknown("the hosts have not been tried from there"),
        });
        check.unknown("headers", headers != old.headers, "the host has not been sent these");
        let is_narrower = loses(&old.allow_networks, &allow_networks);
        check.unknown("allow_networks", is_narrower, "the addresses of hosts are not recorded");
        Some(())
    }

    /// Finds the subsets that get requests, and lose their instances or the rollout that replaced them.
    pub(super) fn subsets(&self, name: &ServiceName) -> Option<()> {
        let check = self.check_service(format!("service.{name}"), name);
        for subset in self.after.service_policy(name)?.subsets.keys() {
            let [old, new] = [self.before, self.after].map(|state| capacity(state, name, subset));
            if new * 2 >= old || !self.is_destination(name, subset) {
                continue;
            }
            check.judge(&format!("subset.{subset}"), true, |traffic| match new {
                0 => judge::failure(
                    traffic,
                    "the subset gets requests, and would have no usable instance",
                ),
                _ => judge::unknown(&format!("{new} instances would get the requests of {old}")),
            });
        }
        Some(())
    }

    fn is_destination(&self, name: &ServiceName, subset: &SubsetName) -> bool {
        let names = |routes: &[Route], default: Option<&ServiceName>| {
            routes.iter().flat_map(|route| &route.to).any(|to| {
                to.weight > 0
                    && to.service.as_ref().or(default) == Some(name)
                    && to.subset.as_ref() == Some(subset)
            })
        };
        let mut services =
            self.after.policy.services.values().filter_map(|one| one.service.as_ref());
        services.any(|policy| names(&policy.routes, Some(&policy.service)))
            || self.after.sites().any(|site| names(&site.routes, site.to.as_ref()))
    }
}

/// Returns the number of usable instances that can get the requests for `subset`.
pub(super) fn capacity(state: &ClusterState, service: &ServiceName, subset: &SubsetName) -> usize {
    let rollout = state.tables_of::<Rollout>(service).find(|rollout| rollout.from == *subset);
    let is_member = |one: &SubsetName| one == subset || rollout.is_some_and(|it| it.to == *one);
    let endpoints = compile::endpoints(state, service).endpoints;
    endpoints.iter().filter(|one| one.state.usable() && one.subsets.iter().any(is_member)).count()
}

fn affinity(balance: &Balance) -> Option<&HashKey> {
    // The others are harmless: they choose among the usable instances.
    let Balance { by, slow_start_ms: _, panic_percent: _, locality: _ } = balance;
    match by {
        Balancer::RingHash(key) | Balancer::Maglev(key) => Some(key),
        Balancer::Ewma | Balancer::RoundRobin | Balancer::LeastRequest | Balancer::Random => None,
    }
}

/// Judges what protects the service as a whole.
fn check_guards(check: &TableCheck<'_>, old: &Resilience, new: &Resilience, is_http: bool) {
    let Resilience {
        // Judged for each route.
        per_try_timeout_ms: _,
        idle_timeout_ms: _,
        stream_timeout_ms: _,
        retry: _,
        hedge: _,
        outlier,
        circuit,
        adaptive,
    } = new;
    check.judge("outlier", *outlier != old.outlier, |traffic| {
        judge::while_failing(traffic, FAILURES_TOLERATED, "other instances may be ejected")
    });
    check.judge("concurrency", *adaptive && !old.adaptive, |traffic| {
        judge::concurrency(traffic, ADAPTIVE_LIMIT_SAFE)
    });
    let old = old.circuit.as_deref();
    let had_fallback = old.and_then(|old| old.fallback.as_ref());
    let fallback = circuit.as_ref().and_then(|new| new.fallback.as_ref());
    check.judge(
        "circuit.fallback",
        had_fallback.is_some() && fallback != had_fallback,
        |traffic| judge::while_failing(traffic, FAILURES_TOLERATED, "the fallback may be in use"),
    );
    let Some(Circuit {
        max_requests,
        max_pending,
        max_connections,
        open_percent,
        // These matter only while it opens.
        open_calls,
        open_ms,
        probes,
        fallback: _,
    }) = circuit.as_deref()
    else {
        return;
    };
    let is_lower =
        old.is_none_or(|old| *max_requests < old.max_requests || *max_pending < old.max_pending);
    check.judge("circuit.max_requests", is_http && is_lower, |traffic| {
        judge::concurrency(traffic, *max_requests)
    });
    let is_lower = old.is_none_or(|old| *max_connections < old.max_connections);
    check.judge("circuit.max_connections", !is_http && is_lower, |traffic| {
        judge::connections(traffic, *max_connections)
    });
    let opening = old.map(|old| (old.open_percent, old.open_calls, old.open_ms, old.probes));
    let is_changed = opening != Some((*open_percent, *open_calls, *open_ms, *probes));
    check.judge("circuit.open_at", *open_percent > 0 && is_changed, |traffic| {
        // Failures come in bursts, and the circuit looks at ten seconds.
        judge::while_failing(traffic, f64::from(*open_percent) / 1000.0, "the circuit may open")
    });
}

fn check_options(
    check: &TableCheck<'_>, (old, old_access): (&ProxyOptions, &ServiceAccess),
    (new, new_access): (&ProxyOptions, &ServiceAccess),
) {
    let ProxyOptions {
        // Replayed, or compared in `widening`.
        trusted_proxies: _,
        proxy_protocol: _,
        path_escapes: _,
        users: _,
        authorize: _,
        clustered: _,
        preserve_source_address: _,
        ports: _,
        // Harmless: further streams wait, and an apply checks the consent.
        max_concurrent_streams: _,
        accept_routes_from: _,
        // Harmless: they matter only for instances and hosts that have failed.
        on_unhealthy: _,
        peer_timeout_ms: _,
        // These are no settings.
        instances: _,
        addresses: _,
        removed_hosts: _,
        callees: _,
        metering: _,
        rollout: _,
        trial_gates: _,
        upgrades,
        preserve_header_case,
        max_header_kib: _,
        host_connection_limit,
        // Judged for each route, site and table.
        routes: _,
        sites: _,
        acme: _,
        rollout_keys: _,
        // Replayed, or compared in `widening`.
        issuers: _,
        rules,
        claim_headers,
        sign_in,
        unchecked_paths,
        forwarded_by_hook,
        preserve_host,
        // Judged with the external service.
        egress: _,
        host_index: _,
        // Judged in `peers`.
        import: _,
        failover: _,
        failover_bars: _,
        is_counterpart: _,
        remote_members: _,
        agentless: _,
        // Judged whatever its traffic is.
        transparent: _,
        jwt: _,
        jwt_subject: _,
        dns_names: _,
        jwt_issuer: _,
        exported_to: _,
        peer_trust: _,
    } = new;
    let loses_upgrades = limits_upgrades(new_access)
        && (!limits_upgrades(old_access) || loses(&old.upgrades, upgrades));
    check.judge("upgrades", loses_upgrades, |traffic| {
        judge::unknown("connections were upgraded, perhaps to a protocol other than WebSocket")
            .filter(|_| traffic.has_upgrades)
    });
    let loses_case = old.preserve_header_case && !preserve_header_case;
    check.unknown("preserve_header_case", loses_case, "an application may depend on it");
    let is_lower = new.max_header_bytes() < old.max_header_bytes();
    check.unknown("max_header_size", is_lower, "the size of headers is not measured");
    let limit_or_none = |limit: Option<u32>| limit.unwrap_or(u32::MAX);
    let is_lower = limit_or_none(*host_connection_limit) < limit_or_none(old.host_connection_limit);
    check.unknown("host_connection_limit", is_lower, "open connections are not measured");
    // As in `headers`, a further one is harmless.
    let is_lost =
        old.claim_headers.iter().any(|(name, claim)| claim_headers.get(name) != Some(claim));
    check.unknown("claim_headers", is_lost, "the application would see other users");
    check.unknown(
        "preserve_host",
        *preserve_host != old.preserve_host,
        "the application would get other host names",
    );
    let has_hook = new.authorize.is_some();
    check.unknown(
        "authorize.sign_in",
        has_hook && *sign_in != old.sign_in,
        "browsers would go elsewhere",
    );
    let is_changed = has_hook && *unchecked_paths != old.unchecked_paths;
    check.unknown(
        "authorize.skip_paths",
        is_changed,
        "other requests would be checked and get headers",
    );
    let loses_headers = loses(&old.forwarded_by_hook, forwarded_by_hook);
    check.unknown("authorize.set_headers", loses_headers, "the application may depend on them");
    for rule in rules.values() {
        let RuleOptions {
            // Replayed.
            claims: _,
            #[cfg(test)]
                sample_restriction: _,
        } = rule;
    }
}

/// Returns whether the rules permit only WebSockets and the protocols in `upgrades`.
fn limits_upgrades(access: &ServiceAccess) -> bool {
    access.protocol == Some(Protocol::Http)
        && access.rules.iter().any(|rule| rule.mode == Mode::Enforce && !rule.http.is_empty())
}
