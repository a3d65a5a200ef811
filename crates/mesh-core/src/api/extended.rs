//! Adds fields to responses whose released types cannot grow.

use serde::{Deserialize, Serialize};

/// A released response body and its companion, which are sent as one JSON object.
///
/// Decoding ignores unknown fields, even if `B` alone rejects them. `B` must be a struct without
/// maps that have integer keys, which serde cannot read through `flatten`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Extended<B, C> {
    /// The released fields.
    #[serde(flatten)]
    pub body: B,
    /// The newer fields. They have their default values if the server is older.
    #[serde(flatten)]
    pub companion: C,
}
