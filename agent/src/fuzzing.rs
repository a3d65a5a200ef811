//! Exposes private functions to `tests/fuzz`. Only built with the `fuzzing` feature.

/// A namespace for the fuzzing entry points, each of which is defined next to the code that it
/// calls.
#[derive(Debug)]
pub struct Fuzzing;

use mesh_core::resource::FieldChanges;
use mesh_http::message::{Fields, Request};
pub use mesh_proxy::fuzzing::{Admitted, Hello};

impl Fuzzing {
    /// Normalizes a request. Returns `None` if the proxy rejects it.
    pub fn admit<B>(request: &Request<B>) -> Option<Admitted> {
        mesh_proxy::fuzzing::fuzz_admit(request)
    }

    /// Parses a TLS ClientHello, `step` bytes at a time. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// The TLS alert that the proxy would send.
    pub fn client_hello(bytes: &[u8], step: usize) -> Result<Option<Hello>, Vec<u8>> {
        mesh_proxy::fuzzing::fuzz_client_hello(bytes, step)
    }

    /// Applies header changes. Returns whether all of them succeeded.
    pub fn change(fields: &mut Fields, changes: &FieldChanges) -> bool {
        mesh_proxy::fuzzing::fuzz_change(fields, changes)
    }

    /// Decrypts TLS records, `step` bytes at a time. Returns the data and whether the session
    /// closed cleanly.
    pub fn records(wire: &[u8], step: usize) -> (Vec<u8>, bool) {
        mesh_link::tls::fuzzing::records(wire, step)
    }
}
