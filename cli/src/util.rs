//! Helpers that several commands share.

pub(crate) mod diff;
pub(crate) mod drain_grace;
pub(crate) mod exchanges;
pub(crate) mod files;
pub(crate) mod github;
pub(crate) mod host_name;
pub(crate) mod impact;
pub(crate) mod input;
pub(crate) mod numbers;
pub(crate) mod parse;
pub(crate) mod prompt;
pub(crate) mod subprocess;
pub(crate) mod time;
pub(crate) mod traffic;
pub(crate) mod usage;
pub(crate) mod withdrawal;
