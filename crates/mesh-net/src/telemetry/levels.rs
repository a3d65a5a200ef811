//! Reads the level names in a log filter.
//!
//! To `tracing`, a word that is not one of its levels names a module, and a filter that names only
//! modules turns off all other logging. A misspelled level must not do that.

/// A log filter with the level names of `tracing`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NormalizedFilter {
    /// The directives, separated by commas. One of them is a default level.
    pub(super) directives: String,
    /// The words that are neither a level nor a module of the mesh.
    pub(super) unknown: Vec<String>,
}

/// Translates the level names of syslog, and adds a default level if `filter` has none: `info` if
/// it may be misspelled, and otherwise `error`.
pub(super) fn normalize(filter: &str) -> NormalizedFilter {
    let (mut directives, mut unknown, mut has_default) = (Vec::new(), Vec::new(), false);
    for directive in filter.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        if let Some(level) = parse_level(directive) {
            has_default = true;
            directives.push(level.to_owned());
        } else if let Some((target, name)) = directive.rsplit_once('=') {
            directives.push(format!("{target}={}", parse_level(name).unwrap_or(name)));
        } else {
            if !directive.starts_with("mesh") && !directive.contains([':', '[']) {
                unknown.push(directive.to_owned());
            }
            directives.push(directive.to_owned());
        }
    }
    if !has_default {
        directives.insert(0, if unknown.is_empty() { "error" } else { "info" }.to_owned());
    }
    NormalizedFilter { directives: directives.join(","), unknown }
}

fn parse_level(name: &str) -> Option<&'static str> {
    match name.to_ascii_lowercase().as_str() {
        "off" | "none" | "0" => Some("off"),
        "error" | "err" | "crit" | "critical" | "fatal" | "alert" | "emerg" | "1" => Some("error"),
        "warn" | "warning" | "2" => Some("warn"),
        "info" | "notice" | "3" => Some("info"),
        "debug" | "4" => Some("debug"),
        "trace" | "5" => Some("trace"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_off_turns_off_errors() {
        let cases = [
            ("warning", "warn", 0),
            ("INFO, meshd=Warning", "info,meshd=warn", 0),
            ("mesh_agent=debug", "error,mesh_agent=debug", 0),
            ("mesh_agent", "error,mesh_agent", 0),
            ("verbose", "info,verbose", 1),
            ("", "error", 0),
            ("off", "off", 0),
        ];
        for (filter, directives, unknown) in cases {
            let found = normalize(filter);
            assert_eq!((found.directives.as_str(), found.unknown.len()), (directives, unknown));
        }
    }
}
