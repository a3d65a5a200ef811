//! The position of a declaration in a policy file or host file.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Where an object is defined: the file as applied, and the line of its header.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Origin"))]
pub struct Origin {
    /// The name of the policy file, such as `orders.toml`.
    pub file: String,
    /// The line number, starting at 1.
    pub line: u32,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}
