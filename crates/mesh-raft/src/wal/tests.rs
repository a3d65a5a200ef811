//! Tests of the whole log: against a model, with power losses, with a failing disk and on real
//! files.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod faults;

mod files;

mod model;

mod power_loss;

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;

use super::{Done, LogPosition, Options, WalError};

/// Returns options with small segments, so that a few records cause a rollover.
fn small_segments() -> Options {
    Options { segment_bytes: 2_000, commit_delay: Duration::ZERO, ..Options::default() }
}

fn body(text: impl Into<String>) -> Bytes {
    Bytes::from(text.into())
}

fn mark(index: u64) -> LogPosition {
    LogPosition { index, body: body(format!("id {index}")) }
}

/// Returns a `Done` callback and a receiver for its result.
fn done_channel() -> (Done, mpsc::Receiver<Result<(), WalError>>) {
    let (tx, rx) = mpsc::channel();
    (Box::new(move |outcome| tx.send(outcome).unwrap()), rx)
}

fn ignore_result() -> Done {
    Box::new(drop)
}

const DEADLINE: Duration = Duration::from_secs(20);
