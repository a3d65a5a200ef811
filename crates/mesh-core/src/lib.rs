//! The pure core of the mesh: no async, no I/O, no clock, no randomness and no hash maps.
//!
//! Suggested reading order:
//!
//! - `name` and `identity` define names and SPIFFE IDs. `revision`, `time` and `hash` are small
//!   value types.
//! - `feature` is the table of features and their levels.
//! - `catalog`, `policy` and `secret` define what users declare.
//! - `command` defines Raft log entries, `state` the state machine and `audit` the audit chain.
//! - `compile` derives each `resource` from the state.
//! - `path`, `access`, `route` and `inspect` evaluate a single request.
//! - `quota` divides a rate limit among hosts, and `flow` aggregates traffic.
//! - `diagnosis` decides whether traffic works.
//! - `intercept` generates a host's nftables rules.
//! - `stream`, `query` and `api` define the wire types, and `redact` removes secrets from text.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests cover the released twins"))]
#![warn(missing_docs)]

#[cfg(feature = "schema")]
mod schema;

pub mod feature;

pub mod name;

pub mod identity;

pub mod revision;

mod quantity;

pub mod time;

pub mod hash;

pub mod limits;

pub mod catalog;

mod tomltext;

pub mod policy;

pub mod unit;

pub mod group;
pub mod hostfile;

pub mod intercept;

pub mod adoption;

pub mod trust;

pub mod secret;
// Usage records and their ledger.
pub mod usage;

pub mod rotation;

pub mod rollout;

pub mod audit;

pub mod command;

mod replicated;

pub mod state;

pub mod rollout_analysis;
pub mod rotation_plan;

pub mod resource;

pub mod path;

pub mod url;

pub mod access;

pub mod route;

pub mod inspect;

pub mod quota;

pub mod flow;

pub mod evidence;

pub mod recording;

pub mod peer_trust;
pub mod peering;
pub mod plan;
pub mod pseudo_service;

pub mod compile;
pub mod consul;
pub mod jwt_issuer;
pub mod kv;
pub mod sso;
pub mod upstream_ca;

pub mod batch_plan;

pub mod snapshot;

pub mod why;

pub mod stream;

pub mod api;
pub mod api_routes;

pub mod diagnosis;

#[doc(hidden)]
pub mod remedy;

pub mod scale;

pub mod query;

pub mod attribute;

pub mod filter;

pub mod redact;
pub mod wording;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

mod compat;
#[doc(hidden)]
pub use compat::*;
