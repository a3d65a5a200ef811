#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;

#[test]
fn rejected_batch_forces_reconnect_unless_stale() {
    let (older, newer) = (Revision::new(1, 7), Revision::new(1, 8));
    let other =
        BatchRejected::OtherBase { service: "db".parse().unwrap(), found: newer, held: older };
    let cases = [
        (ApplyError::Rejected(BatchRejected::Older { found: older, held: newer }), false),
        (ApplyError::Rejected(BatchRejected::EpochNotFull { found: newer, held: 0 }), true),
        (ApplyError::Rejected(other), true),
        (ApplyError::Trust("it is of another mesh".to_owned()), true),
    ];
    for (reason, want) in cases {
        assert_eq!(reason.needs_reconnect(), want, "{reason}");
    }
}

#[test]
fn backoff_grows_until_stream_is_healthy() {
    let refused = DisconnectReason::Rejected(ApplyError::Trust(String::new()));
    let cases = [
        (&DisconnectReason::Closed, true, 1),
        (&DisconnectReason::Closed, false, 6),
        (&refused, true, 6),
    ];
    for (ended, greeted, want) in cases {
        assert_eq!(next_attempt(ended, greeted, 5), want, "{ended}, greeted: {greeted}");
    }
}

#[test]
fn higher_epoch_indicates_restore() {
    let at = Revision::new;
    let cases = [
        ("the first config", Revision::ZERO, at(3, 9), false),
        ("a change", at(3, 9), at(3, 10), false),
        ("a restore", at(3, 9), at(4, 2), true),
    ];
    for (name, before, now, want) in cases {
        assert_eq!(is_restored(before, now), want, "case: {name}");
    }
}
