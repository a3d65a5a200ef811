use super::*;

/// A unit as the kernel and systemd show it.
#[derive(Clone, Copy)]
struct Unit {
    name: &'static str,
    /// The number of its latest start.
    run: u64,
    /// Why it has ended, or `success` while it runs.
    result: &'static str,
    auto_restarts: u32,
    kills: u32,
    slice_kills: Option<u32>,
    command: &'static str,
    is_shown: bool,
}

const RECS: Unit = Unit {
    name: "recs.service",
    run: 1,
    result: "success",
    auto_restarts: 0,
    kills: 0,
    slice_kills: None,
    command: "/bin/recs",
    is_shown: true,
};
const WEB: Unit = Unit { name: "web.service", ..RECS };

impl Unit {
    fn restarted(self, times: u32) -> Self {
        Self { run: self.run + u64::from(times), auto_restarts: self.auto_restarts + times, ..self }
    }

    fn ended(self, result: &'static str) -> Self {
        Self { result, ..self }
    }

    fn cgroup(&self) -> (UnitPath, CgroupCounters) {
        let events = |kills: Option<u32>| {
            move |_: &str| kills.map(|kills| format!("oom_kill {kills}\n")).unwrap_or_default()
        };
        let id = (self.result == "success").then_some(self.run);
        let (own, slice) = (events(id.map(|_| self.kills)), events(self.slice_kills));
        (self.name.parse().unwrap(), CgroupCounters::parse(id, own, slice))
    }

    fn service(&self) -> Option<(String, ServiceState)> {
        let Self { name, run, result, auto_restarts, command, .. } = self;
        let state = if *result == "success" { "running" } else { "auto-restart" };
        let shown = format!(
            "Result={result}\nNRestarts={auto_restarts}\nId={name}\nSubState={state}\n\
             ExecStart={{ path={command} ; argv[]={command} ; ignore_errors=no ; pid={run} }}\n\
             InvocationID={run}\n"
        );
        ServiceState::parse(&shown, |_| None).filter(|_| self.is_shown)
    }
}

fn read(tracker: &mut UnitTracker, units: &[Unit], host_kills: u32) -> Vec<UnitReadings> {
    let cgroups = units.iter().map(Unit::cgroup).collect();
    let asked = tracker.select_queries(&cgroups, host_kills);
    let services = units.iter().filter_map(Unit::service).filter(|(name, _)| asked.contains(name));
    let all = tracker.update(cgroups, services.collect(), host_kills, Duration::from_secs(5));
    all.into_values().collect()
}

/// Returns the kills and restarts of a unit in these states, each with the host's new kills.
fn count(states: &[(Unit, u32)]) -> (u32, u32) {
    let mut tracker = UnitTracker::default();
    let all = states.iter().flat_map(|(unit, kills)| read(&mut tracker, &[*unit], *kills));
    all.fold((0, 0), |(kills, restarts), unit| (kills + unit.oom_kills, restarts + unit.restarts))
}

#[test]
fn kills_and_restarts_are_counted_once() {
    let start = (RECS, 0);
    let killed = |restarts| RECS.restarted(restarts).ended("oom-kill");
    let worker_killed = Unit { kills: 1, ..RECS };
    let in_slice = |kills| Unit { slice_kills: Some(kills), ..RECS };
    let hidden = |unit| Unit { is_shown: false, ..unit };
    let cases: [(_, &[_], _); 15] = [
        ("history before the agent", &[(Unit { kills: 4, ..RECS.restarted(9) }, 0)], (0, 0)),
        ("a worker", &[start, (worker_killed, 1), (worker_killed, 0)], (1, 0)),
        ("a fast loop", &[start, (RECS.restarted(3), 3)], (3, 3)),
        ("never seen running", &[start, (killed(0), 1), (killed(1), 1), (killed(2), 1)], (3, 2)),
        ("seen before its end", &[start, (worker_killed, 1), (RECS.restarted(1), 0)], (1, 1)),
        ("slow to die", &[start, (RECS, 1), (RECS.restarted(1), 0)], (1, 1)),
        ("long after a kill", &[start, (RECS, 1), (RECS, 0), (RECS.restarted(1), 0)], (0, 1)),
        ("down while others die", &[start, (killed(0), 1), (killed(0), 1)], (1, 0)),
        ("back while others die", &[start, (killed(0), 1), (RECS.restarted(1), 1)], (1, 1)),
        ("crashes without kills", &[start, (RECS.restarted(2), 0)], (0, 2)),
        ("an exit code", &[start, (RECS.restarted(1).ended("exit-code"), 1)], (0, 1)),
        ("an operator's restart", &[(RECS.restarted(5), 0), (Unit { run: 9, ..RECS }, 1)], (0, 1)),
        ("a kill in another slice", &[(in_slice(2), 0), (in_slice(2).restarted(1), 1)], (0, 1)),
        ("without systemd", &[(hidden(RECS), 0), (hidden(RECS.restarted(2)), 0)], (0, 1)),
        (
            "systemd responds late",
            &[start, (hidden(RECS.restarted(2)), 0), (RECS.restarted(2), 0)],
            (0, 2),
        ),
    ];
    for (name, states, expected) in cases {
        assert_eq!(count(states), expected, "{name}");
    }
}

#[test]
fn ambiguous_kill_is_not_attributed() {
    let cases = [
        ("either", [RECS.restarted(1), WEB.restarted(1)], 1, [0, 0]),
        ("both", [RECS.restarted(1), WEB.restarted(2)], 3, [1, 2]),
        ("systemd knows", [RECS.restarted(1), WEB.ended("oom-kill")], 1, [0, 1]),
        ("a cgroup knows", [RECS.restarted(1), Unit { kills: 1, ..WEB }], 1, [0, 1]),
    ];
    for (name, units, host_kills, expected) in cases {
        let mut tracker = UnitTracker::default();
        read(&mut tracker, &[RECS, WEB], 0);
        let all = read(&mut tracker, &units, host_kills);
        assert_eq!(Vec::from_iter(all.iter().map(|unit| unit.oom_kills)), expected, "{name}");
    }
}

#[test]
fn program_is_new_when_it_starts() {
    let next = Unit { command: "/bin/next", ..RECS };
    let states = [RECS, RECS.restarted(1), next.restarted(1).ended("signal"), next.restarted(2)];
    let mut tracker = UnitTracker::default();
    let programs = states.map(|unit| read(&mut tracker, &[unit], 0).remove(0).new_program);
    assert_eq!(programs, [None, None, None, Some("/bin/next".to_owned())]);
    assert_eq!(read(&mut tracker, &[next.restarted(3)], 0)[0].new_program, None);
}

#[test]
fn systemd_is_not_asked_about_quiet_or_foreign_units() {
    let names = ["a.scope", "/user.slice/user@1.service/app.slice/b.service", "recs.service"];
    let units = names.map(|name| Unit { name, ..RECS });
    let (cgroups, mut tracker) = (units.iter().map(Unit::cgroup).collect(), UnitTracker::default());
    assert_eq!(tracker.select_queries(&cgroups, 0), ["recs.service"]);
    read(&mut tracker, &units, 0);
    assert!(tracker.select_queries(&cgroups, 1).is_empty());
}
