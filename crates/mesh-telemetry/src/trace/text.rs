//! Texts of recorded calls, made without growing.
//!
//! What grows is moved to a piece of memory that glibc had not at hand, and that piece is the first that it
//! gives out next. A few of those for one call in a hundred scatter the memory of all calls over the heap.

use std::fmt::{Display, Write as _};

/// An empty text in which most have room.
pub fn room() -> String {
    String::with_capacity(200)
}

/// As `to_string`.
pub fn of(shown: impl Display) -> String {
    let mut text = room();
    let _infallible = write!(text, "{shown}");
    text
}
