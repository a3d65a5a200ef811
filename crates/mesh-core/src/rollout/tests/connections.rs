//! Whole rollouts of TCP canaries, with generated conversations.

use super::generated::{Simulation, choose};
use super::*;
use crate::rollout_analysis::CanaryAnalysis;

const QUIT_BYTES: u64 = 5;
const GREETING_BYTES: u64 = 120;

/// How a good conversation ends.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    CallerCloses,
    InstanceCloses,
    InstanceResets,
    /// The caller says `QUIT`, and this share of the instance's closes comes before its own.
    Quit(f64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// It exits on the last request, in this share of the conversations.
    Crashes(f64),
    /// It exits on a second request that is as long as `QUIT`.
    CrashesEarly,
    Resets,
    /// It exits after a greeting, which the caller does not wait for.
    OnlyGreets,
}

#[derive(Clone, Copy, Debug)]
struct Protocol {
    /// The fewest and the most requests.
    requests: (u64, u64),
    ending: Ending,
}

fn converse(rng: &mut TestRng, protocol: Protocol, fault: Fault, is_canary: bool) -> ConnectionEnd {
    let (least, most) = protocol.requests;
    let requests = least + rng.below(most - least + 1);
    let mut happens = |share: f64| (rng.below(1_000) as f64) < share * 1e3;
    let end = |messages: u64, replies: u64, unanswered_bytes, is_by_instance| ConnectionEnd {
        messages: messages as u8,
        replies: replies as u8,
        unanswered_bytes,
        // The canary's greeting has a shorter version number.
        received_bytes: GREETING_BYTES - 9 * u64::from(is_canary) + 200 * replies,
        is_by_instance,
        is_reset: false,
    };
    let reset = ConnectionEnd { is_reset: true, ..end(requests, requests, 0, true) };
    match (fault, protocol.ending) {
        (Fault::Crashes(share), _) if happens(share) => end(requests, requests - 1, 20, true),
        (Fault::CrashesEarly, _) => end(2, 1, QUIT_BYTES, true),
        (Fault::OnlyGreets, _) => {
            ConnectionEnd { received_bytes: GREETING_BYTES, ..end(1, 1, 0, true) }
        }
        (Fault::Resets, _) | (_, Ending::InstanceResets) => reset,
        (_, Ending::CallerCloses) => end(requests, requests, 0, false),
        // On the canary's host, the only reply overtakes the only request.
        (_, Ending::InstanceCloses) if most == 1 && is_canary => end(1, 1, 2, true),
        (_, Ending::InstanceCloses) => end(requests, requests, 0, true),
        // There the instance also closes first more often.
        (_, Ending::Quit(share)) => {
            end(requests + 1, requests, QUIT_BYTES, happens(if is_canary { 1.0 } else { share }))
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Course {
    Split,
    /// The fault begins at 100%.
    LateFault,
    /// A new leader takes over at 100%, and the fault begins.
    NewLeader,
    SingleStep,
    /// The callers' agents have not seen stable either.
    NoPast,
}

fn release(rng: &mut TestRng, protocol: Protocol, fault: Fault, course: Course) -> Simulation {
    let is_single = matches!(course, Course::SingleStep | Course::NoPast);
    let steps = if is_single { "100" } else { "50, 100" };
    let keys = format!("steps = [{steps}]\nevery = '60s'\ngates = ['errors < 5%']\n");
    let (mut run, mut past) = (Simulation::new(&cluster(&keys)), ConnectionEnds::default());
    if course != Course::NoPast {
        (0..100).for_each(|_| past.record(converse(rng, protocol, Fault::None, false)));
    }
    run.record.act(Promote, UnixMillis(0)).unwrap();
    let mut has_new_leader = false;
    while !run.record.phase.is_final() && run.now < 600_000 {
        let is_alone = run.record.share() == Percent::ALL;
        if is_alone && course == Course::NewLeader && !std::mem::replace(&mut has_new_leader, true)
        {
            run.analysis = CanaryAnalysis::new(&run.record, run.now);
        }
        let mut rows = [None, Some("a/two".to_owned())].map(|canary| SliceRow {
            caller: "web".to_owned(),
            canary,
            ..SliceRow::default()
        });
        for _ in 0..40 {
            let is_canary = is_alone || rng.below(2) == 0;
            let is_broken = is_canary && (is_alone || course == Course::Split);
            let row = &mut rows[usize::from(is_canary)];
            row.sample.count += 1;
            row.sample.connections += 1;
            row.sample.time.record(900);
            row.ends.open();
            let fault = if is_broken { fault } else { Fault::None };
            row.ends.record(converse(rng, protocol, fault, is_canary));
        }
        rows[0].past_ends = if is_alone { past.clone() } else { ConnectionEnds::default() };
        let [stable, canary] = rows.each_ref().map(|row| counts(row.sample.count, 0));
        run.report(Comparison { stable, canary }, rows.to_vec());
    }
    run
}

const COURSES: [Course; 4] =
    [Course::Split, Course::LateFault, Course::NewLeader, Course::SingleStep];
const ENDINGS: [Ending; 4] =
    [Ending::CallerCloses, Ending::InstanceCloses, Ending::Quit(0.0), Ending::Quit(1.0)];

#[test]
fn good_tcp_canary_is_promoted_however_its_conversations_end() {
    for seed in 1..=100 {
        let rng = &mut TestRng(seed);
        let requests = choose(rng, &[(1, 1), (3, 3), (1, 5), (2, 40)]);
        let ending = if seed % 5 == 0 { Ending::InstanceResets } else { choose(rng, &ENDINGS) };
        let (protocol, course) = (Protocol { requests, ending }, choose(rng, &COURSES));
        let end = release(rng, protocol, Fault::None, course);
        assert_eq!(end.record.phase, Promoted, "{seed}: {protocol:?} {course:?} {}", end.message);
    }
}

#[test]
fn tcp_canary_that_cuts_conversations_short_is_stopped() {
    use Fault::{Crashes, CrashesEarly, OnlyGreets, Resets};
    for seed in 1..=200 {
        let rng = &mut TestRng(seed);
        let requests = choose(rng, &[(3, 3), (2, 5), (2, 40)]);
        let protocol = Protocol { requests, ending: choose(rng, &ENDINGS) };
        let fault = choose(rng, &[Crashes(1.0), Crashes(0.35), CrashesEarly, OnlyGreets, Resets]);
        // At a split, the counts of attempts show resets.
        let course = choose(rng, &COURSES[usize::from(fault == Resets)..]);
        let mut end = release(rng, protocol, fault, course);
        let context = format!("{seed}: {protocol:?} {fault:?} {course:?} {}", end.message);
        if fault == OnlyGreets {
            let next = end.analysis.decide(&end.state, &end.record, HEALTHY, end.now);
            assert!(end.record.phase == Progressing && next.is_held, "{context}");
            assert!(next.message.contains("bytes") && next.message.contains("abort"), "{context}");
        } else {
            assert_eq!(end.record.phase, RolledBack, "{context}");
        }
    }
}

#[test]
fn without_a_past_only_unanswered_messages_hold_a_tcp_canary() {
    for (ending, fault, phase) in [
        (Ending::CallerCloses, Fault::None, Promoted),
        (Ending::InstanceCloses, Fault::Crashes(0.01), Promoted),
        (Ending::InstanceCloses, Fault::Crashes(0.25), Progressing),
        (Ending::Quit(1.0), Fault::None, Progressing),
    ] {
        let protocol = Protocol { requests: (2, 5), ending };
        let end = release(&mut TestRng(1), protocol, fault, Course::NoPast);
        assert_eq!(end.record.phase, phase, "{ending:?} {fault:?}: {}", end.message);
    }
}

#[test]
fn pool_on_stable_holds_a_canary_that_cuts_conversations_short() {
    let (mut pool, mut canary) = (ConnectionEnds::default(), ConnectionEnds::default());
    let protocol = Protocol { requests: (2, 5), ending: Ending::CallerCloses };
    for _ in 0..40 {
        pool.open();
        canary.open();
        canary.record(converse(&mut TestRng(1), protocol, Fault::CrashesEarly, true));
    }
    let (certainty, text) = canary.cut_short(&pool, "on stable", 1).unwrap();
    assert_eq!(certainty, slice_verdict::Certainty::Probable, "{text}");
}

#[test]
fn only_a_greeting_excuses_an_unanswered_first_message() {
    let ends = |replies, unanswered_bytes| {
        let mut ends = ConnectionEnds::default();
        let end = ConnectionEnd { messages: 1, is_by_instance: true, ..ConnectionEnd::default() };
        (0..40).for_each(|_| ends.record(ConnectionEnd { replies, unanswered_bytes, ..end }));
        ends
    };
    let found = [0, 1].map(|replies| ends(replies, 9).cut_short(&ends(1, 0), "on stable", 1));
    let text = "40 of 40 connections ended without any reply, and on stable 0 of 40".to_owned();
    assert_eq!(found, [Some((slice_verdict::Certainty::Clear, text)), None]);
}

#[test]
fn canary_with_all_traffic_that_hangs_at_a_later_message_is_rolled_back() {
    let mut run = Simulation::new(&cluster("steps = [100]\n"));
    run.record.act(Promote, UnixMillis(0)).unwrap();
    run.analysis.signals.before.served.count = 400;
    let mut row = SliceRow { canary: Some("a/two".to_owned()), ..SliceRow::default() };
    (row.sample.connections, row.sample.count) = (100, 200);
    row.sample.record((AttemptOutcome::Hanging, 0), 100);
    run.report(Comparison::default(), vec![row]);
    assert_eq!(run.record.phase, RolledBack, "{}", run.message);
}

#[test]
fn reply_that_stalls_or_is_cut_off_stops_a_canary() {
    use slice_verdict::Certainty::{Clear, Probable};
    let side = |how: (u8, u64, u64, bool, u64)| {
        let (messages, unanswered_bytes, received_bytes, is_by_instance, silent_s) = how;
        let mut ends = ConnectionEnds::default();
        let end = ConnectionEnd { messages, replies: 2, ..ConnectionEnd::default() };
        for _ in 0..40 {
            ends.close(std::time::Duration::from_secs(silent_s), !is_by_instance);
            ends.record(ConnectionEnd { unanswered_bytes, received_bytes, is_by_instance, ..end });
        }
        ends
    };
    let (quits, idles) = ((3, QUIT_BYTES, 900, false, 0), (2, 0, 900, false, 9));
    for (stable, canary, expected) in [
        (quits, (2, 0, 880, false, 3), Some(Clear)),
        (idles, idles, None),
        (quits, (2, 0, 880, true, 0), Some(Clear)),
        ((2, 0, 900, true, 0), (2, 0, 600, true, 0), Some(Probable)),
        ((2, 0, 900, true, 0), (2, 0, 780, true, 0), None),
    ] {
        let found = side(canary).cut_short(&side(stable), "on stable", 1);
        assert_eq!(found.map(|(certainty, _)| certainty), expected, "{stable:?} {canary:?}");
    }
}

#[test]
fn short_past_does_not_excuse_what_stable_never_did() {
    let side = |cut, of| {
        let mut ends = ConnectionEnds::default();
        for number in 0..of {
            let (unanswered_bytes, is_by_instance) = (20 * u64::from(number < cut), number < cut);
            let end = ConnectionEnd { messages: 3, replies: 2, ..ConnectionEnd::default() };
            ends.open();
            ends.record(ConnectionEnd { unanswered_bytes, is_by_instance, ..end });
        }
        ends
    };
    for (cut, of, past, is_held) in [(15, 31, 10, true), (12, 97, 40, true), (5, 97, 40, false)] {
        let found = side(cut, of).cut_short(&side(0, past), "earlier on stable", 1);
        let certainty = found.map(|(certainty, _)| certainty);
        assert_eq!(certainty, is_held.then_some(slice_verdict::Certainty::Apparent), "{cut}");
    }
}
