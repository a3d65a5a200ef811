//! `mesh dev`: the whole mesh in one process on loopback, without root.
//!
//! Servers, agents as hosts on their own loopback addresses, sample applications, traffic and a
//! live table: everything is the real thing, only the hosts are addresses. State kind: all of it
//! lives in a directory that is removed at the end, unless the user names it.

mod apps;
pub(crate) mod args;
mod check;
mod hosts;
mod place;
mod run;
mod sample;
mod servers;
mod table;
mod traffic;

pub(crate) use run::run;
