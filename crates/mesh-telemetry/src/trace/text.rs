//! Preallocated strings for recorded requests.
//!
//! A string that grows is moved to a chunk that glibc did not have cached, and that chunk is the
//! first that glibc hands out next. A few such moves for one request in a hundred are enough to
//! scatter the memory of all requests over the heap.

use std::fmt::{Display, Write as _};

/// Returns an empty string with enough capacity for most values.
pub fn preallocated() -> String {
    String::with_capacity(200)
}

/// Like `to_string`, but preallocated.
pub fn from_display(value: impl Display) -> String {
    let mut text = preallocated();
    let _infallible = write!(text, "{value}");
    text
}
