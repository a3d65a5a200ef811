//! The command that starts a release without a change of policy.

use serde::{Deserialize, Serialize};

use crate::name::{NAME_LEN_MAX, ServiceName, SubsetName};
use crate::policy::Meta;

/// `POST /v1/releases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ReleaseStart {
    /// The service. Its `[rollout]` table must name no subsets.
    pub service: ServiceName,
    /// The metadata that the instances of the new build have.
    pub meta: Meta,
    /// The reason, up to 1,024 bytes.
    #[serde(default)]
    pub message: String,
}

impl ReleaseStart {
    /// Creates the command.
    pub fn new(service: ServiceName, meta: Meta, message: String) -> Self {
        Self { service, meta, message }
    }

    /// Returns a name for the subset that selects `meta`, such as `build-43`, for which `is_free`.
    pub(crate) fn subset_name(
        meta: &Meta, is_free: impl Fn(&SubsetName) -> bool,
    ) -> Option<SubsetName> {
        let texts = meta.iter().flat_map(|(key, value)| [key, value]);
        let words = texts.flat_map(|text| text.split(|it: char| !it.is_ascii_alphanumeric()));
        let mut stem = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
        stem.truncate(NAME_LEN_MAX - 6);
        let stem = stem.trim_end_matches('-').to_ascii_lowercase();
        let stem = if stem.is_empty() { "release" } else { &stem };
        let numbered = (2..10_000).map(|number| format!("{stem}-{number}"));
        let names = [stem.to_owned()].into_iter().chain(numbered);
        names.filter_map(|name| name.parse().ok()).find(is_free)
    }
}
