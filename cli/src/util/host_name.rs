//! Host names, from which node and server names are derived.

use std::net::IpAddr;

use mesh_core::name::{InvalidName, NodeName};
use mesh_net::settings::host_label;

use crate::error::CliError;

/// Returns the kernel's host name.
pub(crate) fn raw_host_name() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    text.trim().to_owned()
}

/// Parses the short host name as the default value for `flag`.
pub(crate) fn host_name<T: std::str::FromStr<Err: std::fmt::Display>>(
    flag: &str,
) -> Result<T, CliError> {
    host_label(&raw_host_name()).parse().map_err(|error| {
        CliError::Usage(format!(
            "the host name is not a valid name: {error}\n  hint: choose one with {flag}"
        ))
    })
}

/// Parses the name of an existing node, in any case.
///
/// A fully qualified name is rejected, because `db1.ams.example.com` must not select the node `db1`
/// that `db1.fra.example.com` enrolled.
pub(crate) fn parse_node(text: &str) -> Result<NodeName, InvalidName> {
    text.to_ascii_lowercase().parse()
}

/// Parses the name of a new node. A host name is shortened as the agent shortens its own.
pub(crate) fn parse_new_node(text: &str) -> Result<NodeName, InvalidName> {
    let normalized = text.to_ascii_lowercase().replace('_', "-");
    let labels = normalized.trim_end_matches('.').split('.').map(str::parse::<NodeName>);
    let labels: Vec<NodeName> = labels.collect::<Result<_, _>>().unwrap_or_default();
    match labels.into_iter().next() {
        Some(first) if text.parse::<IpAddr>().is_err() => Ok(first),
        Some(_) | None => text.parse(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_are_shortened_only_for_new_nodes() {
        let cases = [
            ("WEB-01", Some("web-01"), Some("web-01")),
            ("DB1.fra.example.com.", Some("db1"), None),
            ("app_01", Some("app-01"), None),
            ("10.0.0.7", None, None),
            ("db1..com", None, None),
            ("\u{212a}eys", None, None),
            ("", None, None),
        ];
        for (text, new, existing) in cases {
            assert_eq!(parse_new_node(text).ok().as_ref().map(NodeName::as_str), new, "{text}");
            assert_eq!(parse_node(text).ok().as_ref().map(NodeName::as_str), existing, "{text}");
        }
    }
}
