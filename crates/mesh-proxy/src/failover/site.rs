//! Decides which endpoints of one service to probe, and what the results mean. Pure.
//!
//! One endpoint is probed each second, so a working service costs the same whatever its size. After
//! any failure, all are probed. Times are in milliseconds.

use std::collections::BTreeMap;

use mesh_core::name::{InstanceId, NodeName};
use mesh_core::policy::Failover;
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_traffic::balance::locality;
use mesh_traffic::failover::DampedShare;

use crate::state::failover::Verdict;

const PROBE_EVERY_MS: u64 = 1_000;

/// How long a service is missed after its last instance has deregistered.
const MISSED_MS: u64 = 86_400_000;

pub(super) enum ProbeResult {
    Up,
    /// Its agent says that it fails its checks, or is drained.
    Unhealthy,
    Unreachable(String),
    Unknown,
}

/// The probes of one service.
#[derive(Debug, Default)]
pub(super) struct Site {
    endpoints: BTreeMap<(NodeName, InstanceId), Probed>,
    next_sample_at: u64,
    next_sweep_at: u64,
    has_failure: bool,
    is_up: bool,
    share: Option<DampedShare>,
    /// When it last had an endpoint in any state, if that was lately.
    registered_at: Option<u64>,
}

#[derive(Debug, Default)]
struct Probed {
    /// The last result, or why it is down.
    result: Option<Result<(), String>>,
    started_at: Option<u64>,
    is_running: bool,
    /// Whether something else has failed, so that one lost probe is enough.
    is_suspect: bool,
    /// Whether the servers count it as usable.
    is_listed: bool,
    is_critical: bool,
    /// Whether its agent did not respond to the last probe.
    is_host_lost: bool,
}

fn key(endpoint: &Endpoint) -> (NodeName, InstanceId) {
    (endpoint.node.clone(), endpoint.instance.clone())
}

/// Returns the endpoints that the load balancer can pick. A host that is gone may only have lost its
/// servers, and is a last resort. So is a critical instance, whose recovery no server may be left to report.
fn candidates(all: &[Endpoint]) -> impl Iterator<Item = &Endpoint> {
    let has_usable = all.iter().any(|one| one.state.usable());
    all.iter().filter(move |one| {
        if has_usable { one.state.usable() } else { one.state != EndpointState::Draining }
    })
}

impl Site {
    /// Returns up to `max` endpoints to probe `now`. `is_doubted` says that a request has failed.
    pub(super) fn due_probes<'a>(
        &mut self, all: &'a [Endpoint], is_doubted: bool, now: u64, max: usize,
    ) -> Vec<&'a Endpoint> {
        self.has_failure |= is_doubted;
        let is_sweep = self.has_failure && now >= self.next_sweep_at;
        if is_sweep {
            (self.has_failure, self.next_sweep_at) = (false, now + PROBE_EVERY_MS);
        }
        let mut before = std::mem::take(&mut self.endpoints);
        let mut probed: Vec<_> = candidates(all)
            .map(|one| (one, before.remove(&key(one)).unwrap_or_default()))
            .collect();
        probed.sort_by_key(|(_, status)| status.started_at);
        let mut due = Vec::new();
        for (endpoint, mut status) in probed {
            status.is_listed = endpoint.state.usable();
            let is_critical = endpoint.state == EndpointState::Critical;
            if !std::mem::replace(&mut status.is_critical, is_critical) && is_critical {
                status.result = None;
            }
            status.is_suspect |= is_sweep;
            let is_down = status.result.as_ref().map_or(!status.is_listed, Result::is_err);
            let is_due = match is_down {
                true => status.started_at.is_none_or(|at| now >= at + PROBE_EVERY_MS),
                false => status.is_suspect || now >= self.next_sample_at,
            };
            if is_due && !status.is_running && due.len() < max {
                (status.is_running, status.started_at) = (true, Some(now));
                self.next_sample_at =
                    if is_down { self.next_sample_at } else { now + PROBE_EVERY_MS };
                due.push(endpoint);
            }
            self.endpoints.insert(key(endpoint), status);
        }
        due
    }

    pub(super) fn record(&mut self, endpoint: &Endpoint, result: ProbeResult) {
        let Some(status) = self.endpoints.get_mut(&key(endpoint)) else { return };
        let (was_down, is_suspect) =
            (matches!(status.result, Some(Err(_))), std::mem::take(&mut status.is_suspect));
        status.is_running = false;
        if !matches!(result, ProbeResult::Unknown) {
            status.is_host_lost = matches!(result, ProbeResult::Unreachable(_));
        }
        let cause = match result {
            ProbeResult::Unknown => return,
            ProbeResult::Up => return status.result = Some(Ok(())),
            ProbeResult::Unhealthy => Some("fails its checks or is drained".to_owned()),
            ProbeResult::Unreachable(cause) => {
                (was_down || is_suspect).then(|| format!("is unreachable at {cause}"))
            }
        };
        self.has_failure |= !was_down;
        if let Some(cause) = cause {
            status.result = Some(Err(cause));
        }
    }

    /// Returns the verdict `now`. Call `due_probes` with the same endpoints first.
    pub(super) fn judge(
        &mut self, all: &[Endpoint], is_ejected: impl Fn(&Endpoint) -> bool,
        failover: Option<&Failover>, now: u64,
    ) -> Verdict {
        let is_up = |one: &Endpoint| {
            let result = self.endpoints.get(&key(one)).and_then(|status| status.result.as_ref());
            result.map_or(one.state.usable(), Result::is_ok)
        };
        let (up, down): (Vec<_>, Vec<_>) = candidates(all).partition(|one| is_up(one));
        let usable = up.iter().filter(|one| !is_ejected(one)).count();
        let possible = match failover.and_then(|it| it.spill_percent) {
            // An instance that was drained is not missing.
            Some(percent) => locality::staying(
                usable,
                all.iter().filter(|one| one.state != EndpointState::Draining).count(),
                percent,
            ),
            None => f64::from(u8::from(usable > 0)),
        };
        self.is_up = !up.is_empty();
        let earlier = self.registered_at.filter(|at| now < at + MISSED_MS);
        self.registered_at = if all.is_empty() { earlier } else { Some(now) };
        let wait = failover.map_or(Failover::RETURN_AFTER_MS, |it| it.return_after_ms);
        let share =
            self.share.get_or_insert(DampedShare::new(possible)).update(possible, now, wait);
        let recovered = up.into_iter().filter(|one| one.state == EndpointState::Critical);
        Verdict {
            share,
            down: down.into_iter().map(key).collect(),
            recovered: recovered.map(key).collect(),
        }
    }

    /// Ends the wait for its return, and returns its share.
    pub(super) fn promote(&mut self) -> f64 {
        self.share.as_mut().map_or(0.0, DampedShare::promote)
    }

    /// Returns whether any endpoint worked at the last verdict.
    pub(super) fn is_up(&self) -> bool {
        self.is_up
    }

    /// Returns whether it has had an endpoint lately, in any state.
    pub(super) fn has_run_lately(&self) -> bool {
        self.registered_at.is_some()
    }

    /// Returns the endpoints that are down although the servers count them as usable, if any are.
    pub(super) fn failure(&self) -> Option<UnlistedFailure> {
        let mut failure = None;
        for ((node, instance), status) in &self.endpoints {
            if status.is_listed
                && let Some(Err(cause)) = &status.result
            {
                let first = || UnlistedFailure {
                    count: 0,
                    is_host_lost: status.is_host_lost,
                    example: format!("{instance} on {node} {cause}"),
                };
                failure.get_or_insert_with(first).count += 1;
            }
        }
        failure
    }
}

/// Endpoints that are down, of which the servers do not know.
pub(super) struct UnlistedFailure {
    pub(super) count: usize,
    /// Names one of them, and says why it is down.
    pub(super) example: String,
    /// Whether the agent of that one does not respond.
    pub(super) is_host_lost: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(states: &[EndpointState]) -> Vec<Endpoint> {
        let endpoint = |(at, state): (usize, &EndpointState)| Endpoint {
            instance: "app".parse().unwrap(),
            node: format!("n{at}").parse().unwrap(),
            address: ([10, 0, 0, 1], 7443).into(),
            weight: 1,
            zone: None,
            subsets: Vec::new(),
            state: *state,
            port: 80,
        };
        states.iter().enumerate().map(endpoint).collect()
    }

    /// Runs one round at `now`, and returns the number of probes and the verdict.
    fn round(site: &mut Site, all: &[Endpoint], now: u64, is_up: bool) -> (usize, Verdict) {
        let due = site.due_probes(all, false, now, 512);
        for endpoint in &due {
            site.record(
                endpoint,
                if is_up { ProbeResult::Up } else { ProbeResult::Unreachable(String::new()) },
            );
        }
        (due.len(), site.judge(all, |_| false, None, now))
    }

    #[test]
    fn silent_site_is_found_in_two_rounds() {
        let (mut site, all) = (Site::default(), endpoints(&[EndpointState::Healthy; 50]));
        assert_eq!(round(&mut site, &all, 0, true).0, 1);
        assert_eq!(round(&mut site, &all, 500, true).0, 0);
        assert_eq!(
            round(&mut site, &all, 1000, false),
            (1, Verdict { share: 1.0, ..Verdict::default() })
        );
        let (probes, verdict) = round(&mut site, &all, 1100, false);
        assert_eq!((probes, verdict.share, verdict.down.len()), (50, 0.0, 50));

        assert_eq!(round(&mut site, &all, 3000, true).1, Verdict::default());
        assert_eq!(
            round(&mut site, &all, 13_000, true).1,
            Verdict { share: 1.0, ..Verdict::default() }
        );
    }

    #[test]
    fn probes_overrule_servers_that_list_no_usable_endpoint() {
        let all = endpoints(&[EndpointState::Gone, EndpointState::Critical]);
        for is_up in [true, false] {
            let (probes, verdict) = round(&mut Site::default(), &all, 0, is_up);
            assert_eq!((probes, verdict.share > 0.0), (2, is_up));
            assert_eq!(verdict.recovered.len(), usize::from(is_up));
        }
    }
}
