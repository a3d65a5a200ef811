//! Formats findings as GitHub Actions workflow commands, which annotate a pull request.

use mesh_core::policy::text::Diagnostic;

/// Formats one annotation. `level` is `error`, `warning` or `notice`, and `location` is a file with
/// a line.
pub(crate) fn annotation(level: &str, location: Option<(&str, u32)>, message: &str) -> String {
    let properties = location.map(|(file, line)| {
        let file = escape(file.trim_start_matches("./")).replace(':', "%3A").replace(',', "%2C");
        format!(" file={file},line={line}")
    });
    format!("::{level}{}::{}", properties.unwrap_or_default(), escape(message))
}

/// Formats `diagnostic` as an error.
pub(crate) fn error(diagnostic: &Diagnostic) -> String {
    let Diagnostic { file, line, message, hint, .. } = diagnostic;
    let hint = hint.as_ref().map(|hint| format!("\nhint: {hint}")).unwrap_or_default();
    annotation("error", Some((file, *line)), &format!("{message}{hint}"))
}

/// Formats `text`, which may start with `FILE:LINE: `, as a warning.
pub(crate) fn warning(text: &str) -> String {
    let located = text.match_indices(": ").find_map(|(at, separator)| {
        let (file, line) = text.get(..at)?.rsplit_once(':')?;
        Some((Some((file, line.parse().ok()?)), text.get(at + separator.len()..)?))
    });
    let (location, message) = located.unwrap_or((None, text));
    annotation("warning", location, message)
}

fn escape(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

#[cfg(test)]
mod tests {
    use super::warning;

    #[test]
    fn text_cannot_start_another_command() {
        let expected = "::warning file=a%2Cb%3A c.toml,line=3::5%25%0A::error::x";
        assert_eq!(warning("./a,b: c.toml:3: 5%\n::error::x"), expected);
        assert_eq!(warning("a.yaml: skipped"), "::warning::a.yaml: skipped");
    }
}
