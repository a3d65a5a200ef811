//! The host name, which is the default node and server name.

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
    let whole = raw_host_name();
    let short = whole.split('.').next().unwrap_or_default().to_lowercase();
    short.parse().map_err(|error| {
        CliError::Usage(format!(
            "the host name is not a valid name: {error}\n  hint: choose one with {flag}"
        ))
    })
}
