//! TOML support shared by policy files and host files: diagnostics, and a reader that collects
//! every error with its position instead of stopping at the first.

mod diagnostic;
mod format;
mod meta;
mod origin;
mod syntax;
mod table_limit;
mod value;
mod walk;
mod write;

pub use diagnostic::Diagnostic;
pub use format::format;
pub use meta::Meta;
pub use origin::Origin;
pub(crate) use value::{Table, Value, format_duration};
pub(crate) use walk::{Keys, TomlReader, nearest, strip_bom};
pub(crate) use write::{inline, key, list, string, strings};

/// Decodes `bytes` as UTF-8 and calls `read` on the text.
///
/// # Errors
/// Returns the diagnostics of `read`, or one for an oversized file or the first invalid byte.
pub(crate) fn from_bytes<T>(
    file: &str, bytes: &[u8], read: impl FnOnce(&str, &str) -> Result<T, Vec<Diagnostic>>,
) -> Result<T, Vec<Diagnostic>> {
    let start = String::from_utf8_lossy(bytes.get(..200).unwrap_or(bytes));
    walk::precheck_file(file, &start, bytes.len())?;
    let error = match std::str::from_utf8(bytes) {
        Ok(text) => return read(file, text),
        Err(error) => error,
    };
    let at = error.valid_up_to();
    let byte = bytes.get(at).copied().unwrap_or_default();
    // Lossy decoding keeps the offsets of everything before the first invalid byte.
    let end = bytes.len().min(at.saturating_add(256));
    let text = String::from_utf8_lossy(bytes.get(..end).unwrap_or(bytes));
    let message = format!("byte 0x{byte:02x} is not UTF-8, expected a text file in UTF-8");
    let lines = diagnostic::LineIndex::new(file, &text);
    Err(vec![lines.diagnostic(at..at + 1, message, None)])
}

#[cfg(test)]
mod tests;
