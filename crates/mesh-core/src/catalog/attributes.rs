//! The further replicated fields of an instance, whose own type is released and cannot gain one.
//!
//! Pools and tags are older than this, and stay in the instance's metadata, where `pool` and
//! `consul::labels` decode them. Nothing else may be put there.

use serde::{Deserialize, Serialize};

use crate::feature::Feature;

/// The further fields of an instance. Each is omitted while it is unset, and an instance that sets
/// none is registered without attributes, so that earlier releases never see either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InstanceAttributes {
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample: Option<u32>,
}

impl InstanceAttributes {
    /// Returns whether no field is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the newest feature among the fields that are set.
    pub(crate) fn feature(&self) -> Feature {
        Feature::InstanceAttributes
    }
}
