//! The mesh's CA: one root, one intermediate per role, and their encrypted keys.
//!
//! [`kek`] is the key-encryption key, the only secret that never enters the replicated state, and
//! [`seal`] encrypts the CA's keys with it. [`authority`] creates and opens a CA, [`csr`] extracts
//! the public key from a signing request, and [`issue`] signs leaf certificates. [`stage`] prepares
//! the next CA for a rotation, and [`status`] reports on the current one.

pub mod authority;
pub mod csr;
mod import;
pub mod issue;
pub(crate) mod jwt;
pub mod kek;
mod key;
pub mod seal;
pub mod stage;
pub(crate) mod status;
mod subject;
#[cfg(test)]
mod tests;
pub(crate) mod upstream;

pub use authority::{CaError, create};
pub use csr::{CsrError, CsrKey};
pub use import::ImportError;
pub use issue::{IssueError, Issuer, LEAF_LIFETIME, Leaf};
pub use kek::{Kek, KekError, Passphrase, WrapKey};
pub(crate) use mesh_net::pem;
pub use stage::{Stage, StageError};
