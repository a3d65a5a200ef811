//! The further keys of routes, rules and sites, whose own types are released and cannot gain a
//! field.
//!
//! In stored policy they are in the [`ServiceOptions`](super::ServiceOptions) that follow the
//! table's own object. A companion exists only while one of its keys is set, and each field is
//! omitted while it is unset, so that earlier releases never see either.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use super::keys::key;
use super::keys::{Key, KeyTable};
use crate::feature::Feature;

/// The companions of the routes that have one, by zero-based position.
pub type OptionsByRoute = BTreeMap<u32, RouteOptions>;

/// The further keys of a route of a service or a site.
///
/// If an older agent must deny one of them, the route responds with 503 there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteOptions {
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_setting: Option<bool>,
}

impl KeyTable for RouteOptions {
    const KEYS: &'static [Key<Self>] = &[
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
        #[cfg(test)]
        key!("sample_setting", sample_setting, SampleSetting, flag, show, optional),
    ];
}

/// The further keys of an allow or deny rule.
///
/// A key may narrow the requests that its rule matches, but never widen them. If an older agent must
/// deny one, it gets an allow rule not at all, and a deny rule without the key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RuleOptions {
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
}

impl KeyTable for RuleOptions {
    const KEYS: &'static [Key<Self>] = &[
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
    ];
}

/// The further keys of a site.
///
/// If an older agent must deny one of them, it does not serve the site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct SiteOptions {
    /// The further keys of the site's routes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: OptionsByRoute,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
}

impl KeyTable for SiteOptions {
    const KEYS: &'static [Key<Self>] = &[
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
    ];
}

impl SiteOptions {
    pub(super) fn features(&self) -> impl Iterator<Item = Feature> {
        self.key_features().chain(self.routes.values().flat_map(RouteOptions::key_features))
    }
}

#[cfg(test)]
use super::text::options::{flag, show};

#[cfg(test)]
mod tests;
