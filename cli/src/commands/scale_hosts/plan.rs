//! Decides how many hosts a group needs, and what to do next. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::api::{GroupHostState, GroupInfo, ScaleList};
use mesh_core::name::NodeName;

use super::HostsArgs;

/// A group's hosts and the demand for them at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Capacity {
    /// The hosts that are in service or joining.
    pub(super) present: u32,
    /// The hosts that should be.
    pub(super) wanted: u32,
    /// The hosts that an admin has drained. They exist, but run nothing.
    pub(super) parked: u32,
    /// Whether the data is complete and the instances are ready, so that a host may go.
    is_settled: bool,
    /// The host with the fewest running instances.
    idlest: Option<NodeName>,
    /// The host that is being removed. Draining leaves its instances running.
    leaving: Option<NodeName>,
}

/// The next thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Grow,
    Drain(NodeName),
    Undrain(NodeName),
    Remove(NodeName),
}

/// Remembers since when a step is called for, and what the program was last asked.
#[derive(Debug, Default)]
pub(super) struct Planner {
    pending: Option<(Step, Duration)>,
    grown: Option<(u32, Duration)>,
    removed: Option<(NodeName, Duration)>,
}

impl Capacity {
    pub(super) fn measure(args: &HostsArgs, group: &GroupInfo, scale: &ScaleList) -> Self {
        use GroupHostState::{Alive, Drained, Joining, Leaving, Suspect};
        let hosts = |state| group.hosts.iter().filter(move |host| host.state == state);
        let count = |state| hosts(state).count() as u32;
        let present = count(Alive) + count(Joining) + count(Suspect);
        let members = group.hosts.iter().map(|host| &host.node);
        let mut running: BTreeMap<_, u32> = members.map(|node| (node, 0)).collect();
        let (mut needed, mut is_settled) = (None, present == count(Alive));
        for service in &scale.services {
            let (mut nodes, mut slots, mut elsewhere) = (BTreeSet::new(), 0, 0);
            for pool in &service.pools {
                if let Some(total) = running.get_mut(&pool.node) {
                    *total += pool.running;
                    slots += pool.slots;
                    // A pool has no slots until its first report, and must not lower the mean.
                    nodes.extend((pool.slots > 0).then_some(&pool.node));
                    is_settled &= pool.reporting;
                } else if pool.available {
                    elsewhere += pool.slots;
                }
            }
            if let Some(per_host) = slots.checked_div(nodes.len() as u32) {
                let hosts = hosts_for(service.desired, args.target, elsewhere, per_host);
                needed = needed.max(Some(if service.paused { present } else { hosts }));
                is_settled &=
                    service.complete && service.ready >= service.desired.min(service.slots);
            }
        }
        let parked = count(Drained);
        let max = args.max.unwrap_or(u32::MAX).min(group.settings.max_nodes).saturating_sub(parked);
        let load = |node: &NodeName| running.get(node).copied().unwrap_or(0);
        Self {
            present,
            wanted: needed.unwrap_or(present).max(args.min).min(max.max(1)),
            parked,
            is_settled: is_settled && needed.is_some(),
            idlest: hosts(Alive).map(|host| &host.node).min_by_key(|node| load(node)).cloned(),
            leaving: hosts(Leaving).next().map(|host| host.node.clone()),
        }
    }
}

/// Returns how many hosts it takes for `instances` to use at most `percent` of all slots.
fn hosts_for(instances: u32, percent: u32, slots_elsewhere: u32, slots_per_host: u32) -> u32 {
    let slots = instances.saturating_mul(100).div_ceil(percent);
    slots.saturating_sub(slots_elsewhere).div_ceil(slots_per_host.max(1))
}

impl Planner {
    /// Returns the step that has been called for without interruption for long enough.
    pub(super) fn next(
        &mut self, args: &HostsArgs, capacity: &Capacity, now: Duration,
    ) -> Option<Step> {
        let is_recent = |at: Duration| now.saturating_sub(at) < args.join_timeout;
        self.grown.take_if(|(hosts, at)| capacity.present >= *hosts || !is_recent(*at));
        self.removed.take_if(|(_, at)| !is_recent(*at));
        let pending = self.pending.take();
        let (step, delay) = self.candidate(args, capacity)?;
        let kind = std::mem::discriminant::<Step>;
        let since = pending.filter(|(old, _)| kind(old) == kind(&step)).map_or(now, |(_, at)| at);
        self.pending = Some((step.clone(), since));
        (now.saturating_sub(since) >= delay).then_some(step)
    }

    /// Records that `step` has succeeded.
    pub(super) fn done(&mut self, step: Step, capacity: &Capacity, now: Duration) {
        self.pending = None;
        match step {
            Step::Grow => self.grown = Some((capacity.wanted, now)),
            Step::Remove(node) => self.removed = Some((node, now)),
            Step::Drain(_) | Step::Undrain(_) => {}
        }
    }

    /// Starts the current delay again, because data was missing or a step has failed.
    pub(super) fn interrupt(&mut self) {
        self.pending = None;
    }

    fn candidate(&self, args: &HostsArgs, capacity: &Capacity) -> Option<(Step, Duration)> {
        let is_short = capacity.wanted > capacity.present;
        if let Some(node) = &capacity.leaving
            && self.removed.as_ref().is_none_or(|(removed, _)| removed != node)
        {
            if is_short || args.shrink_after.is_none() {
                return Some((Step::Undrain(node.clone()), Duration::ZERO));
            }
            return capacity.is_settled.then(|| (Step::Remove(node.clone()), args.drain));
        }
        if is_short {
            let is_new = self.grown.is_none_or(|(hosts, _)| capacity.wanted > hosts);
            return is_new.then_some((Step::Grow, args.grow_after));
        }
        let is_quiet = capacity.is_settled && capacity.leaving.is_none() && self.grown.is_none();
        let idlest =
            capacity.idlest.clone().filter(|_| is_quiet && capacity.wanted < capacity.present);
        idlest.map(Step::Drain).zip(args.shrink_after)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use clap::{Args, FromArgMatches};
    use serde_json::{from_value, json};

    use super::*;

    fn node() -> NodeName {
        "web-1".parse().unwrap()
    }

    fn capacity(present: u32, wanted: u32) -> Capacity {
        Capacity { present, wanted, is_settled: true, idlest: Some(node()), ..Capacity::default() }
    }

    fn args(flags: &str) -> HostsArgs {
        let command = HostsArgs::augment_args(clap::Command::new("hosts"));
        let line = format!("hosts web --exec true {flags}");
        let matches = command.try_get_matches_from(line.split_whitespace()).unwrap();
        HostsArgs::from_arg_matches(&matches).unwrap()
    }

    /// Returns the steps of the first `seconds`, with their times.
    fn steps(flags: &str, seconds: u64, at: impl Fn(u64) -> Capacity) -> Vec<(u64, Step)> {
        let (args, mut planner) = (args(flags), Planner::default());
        let run = |second| {
            let step = planner.next(&args, &at(second), Duration::from_secs(second))?;
            planner.done(step.clone(), &at(second), Duration::from_secs(second));
            Some((second, step))
        };
        (0..=seconds).filter_map(run).collect()
    }

    #[test]
    fn hosts_keep_slots_below_the_target() {
        assert_eq!([0, 8, 9].map(|instances| hosts_for(instances, 80, 0, 5)), [0, 2, 3]);
        assert_eq!(hosts_for(9, 80, 7, 5), 1);
    }

    #[test]
    fn a_host_that_has_not_reported_does_not_raise_the_need() {
        let host = |node| json!({"node": node, "state": "alive", "proof": {"machine": node}, "joined_at": 0});
        let pool = |node, slots: u32| {
            json!({"node": node, "pool": "web", "slots": slots, "running": slots, "ready": slots,
                "available": true, "reporting": slots > 0, "backing_off": false})
        };
        let group = json!({"name": "web", "ca_pin": "0".repeat(64), "tokens": [],
            "settings": {"policy": {"services": []}, "max_nodes": 9, "forget_after_seconds": 1},
            "hosts": [host("a"), host("b")]});
        let scale = json!({"services": [{"service": "web", "min": 4, "max": 9, "paused": false,
            "complete": true, "desired": 4, "running": 3, "ready": 3, "slots": 3, "reason": "",
            "metrics": [], "pools": [pool("a", 3), pool("b", 0)]}]});
        let (group, scale) = (from_value(group).unwrap(), from_value(scale).unwrap());
        let found = Capacity::measure(&args(""), &group, &scale);
        assert_eq!((found.wanted, found.is_settled), (2, false));
    }

    #[test]
    fn growth_ignores_spikes_and_waits_for_hosts_to_join() {
        assert_eq!(steps("", 900, |at| capacity(2, if at % 60 < 50 { 3 } else { 2 })), []);
        assert_eq!(steps("", 900, |_| capacity(2, 3)), [(60, Step::Grow), (720, Step::Grow)]);
        let rising = |at| capacity(2, if at <= 60 { 3 } else { 4 });
        assert_eq!(steps("", 300, rising), [(60, Step::Grow), (121, Step::Grow)]);
    }

    #[test]
    fn shrinking_is_opt_in_and_needs_data_and_replacements() {
        let flags = "--shrink-after 5m";
        assert_eq!(steps("", 900, |_| capacity(3, 1)), []);
        assert_eq!(steps(flags, 900, |_| Capacity { is_settled: false, ..capacity(3, 1) }), []);
        assert_eq!(steps(flags, 300, |_| capacity(3, 1)), [(300, Step::Drain(node()))]);
        let leaving = |wanted, is_settled| Capacity {
            leaving: Some(node()),
            is_settled,
            ..capacity(2, wanted)
        };
        assert_eq!(steps(flags, 500, |at| leaving(1, at >= 50)), [(80, Step::Remove(node()))]);
        assert_eq!(steps(flags, 0, |_| leaving(3, true)), [(0, Step::Undrain(node()))]);
    }
}
