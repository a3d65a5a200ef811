//! Adds fields to responses whose released types cannot grow.

use serde::{Deserialize, Serialize};

use crate::feature::Feature;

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

/// The newer fields of a response. A companion is non-exhaustive, and each field has a default.
pub trait Companion {
    /// The feature that introduced the companion. Clients below its level do not receive it.
    const FEATURE: Feature;
}

impl<B, C: Companion> Extended<B, Option<C>> {
    /// Returns the response for a client that states the feature level `level`, or 0 for none.
    /// Without the companion, it serializes exactly as `body` does.
    pub fn for_level(level: u32, body: B, companion: impl FnOnce() -> C) -> Self {
        Self { body, companion: C::FEATURE.is_supported_at(level).then(companion) }
    }
}

impl<B, C> Extended<B, C> {
    /// Joins `body` and `companion`.
    pub fn new(body: B, companion: C) -> Self {
        Self { body, companion }
    }
}
