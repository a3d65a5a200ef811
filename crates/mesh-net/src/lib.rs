//! Networking shared by all mesh binaries: TLS with SPIFFE identities, the API client, and the
//! support code that every daemon needs.
//!
//! Start with `tls`, which authenticates peers, and `client`, which calls the servers' API. `pack`
//! and `stream` encode messages. The remaining modules are small.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod limits;
pub mod tls;
pub mod write_batch;

pub mod csr;

pub mod client;

pub mod token;
pub mod usage;

pub mod msgpack;

pub mod body;

pub mod pem;

pub mod stream;

pub mod telemetry;

mod journal;

pub mod local_app;
pub mod log_buffer;

pub mod log_throttle;
pub mod logged_errors;

pub mod escape;

pub mod otlp;
pub mod registry_client;
pub mod rule_deletions;

pub mod report;

pub mod metrics;

pub mod notify;

pub mod jwk;
pub mod listeners;

pub mod fair_pool;

pub mod peer;

pub mod tasks;

pub mod files;

pub mod open_files;

pub mod settings;

pub mod hash;

pub mod clock;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use tls::provider;

mod compat;
#[doc(hidden)]
pub use compat::*;
