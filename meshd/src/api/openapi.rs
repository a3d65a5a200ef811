//! Serves the OpenAPI 3.1 document of the API.
//!
//! A test generates `ui/openapi.json` from the route table and keeps it current. The server embeds that
//! file, so that only the tests compile the schemas of all types.

#[cfg(test)]
mod generator;

use std::sync::LazyLock;

use serde_json::Value;

/// Returns the serialized document.
pub(super) fn text() -> String {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let mut document: Value =
            serde_json::from_str(include_str!("../../../ui/openapi.json")).unwrap_or_default();
        document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
        document.to_string()
    });
    TEXT.clone()
}
