//! The pure part of the mesh: no async, no I/O, no clock, no randomness, no hash maps.
//!
//! Reading order: [`name`] and [`identity`] say who; [`revision`], [`time`] and [`hash`] are small
//! values; [`catalog`] and [`policy`] are what users declare; [`command`] is the alphabet of the
//! Raft log, [`state`] its fold and [`audit`] its chain; [`compile`] derives [`resource`]s from the state; [`path`],
//! [`access`], [`route`] and [`inspect`] answer one request, [`share`] divides a limit among hosts, [`flow`] sums up what was called,
//! [`intercept`] makes the rules of a host's packet filter; [`stream`], [`ask`] and [`api`] are the
//! wire types, [`redact`] takes secrets out of texts.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

#[cfg(feature = "schema")]
mod schema;

pub mod name;

pub mod identity;

pub mod revision;

pub mod time;

pub mod hash;

pub mod limits;

pub mod catalog;

mod tomltext;

pub mod policy;

pub mod unit;

pub mod hostfile;

pub mod intercept;

pub mod trust;

pub mod rotation;

pub mod audit;

pub mod command;

mod replicated;

pub mod state;

pub mod rotation_plan;

pub mod resource;

pub mod path;

pub mod access;

pub mod route;

pub mod inspect;

pub mod quota;

pub mod flow;

pub mod compile;

pub mod batch_plan;

pub mod snapshot;

pub mod why;

pub mod stream;

pub mod api;

pub mod query;

pub mod attribute;

pub mod filter;

pub mod redact;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

mod compat;
#[doc(hidden)]
pub use compat::*;
