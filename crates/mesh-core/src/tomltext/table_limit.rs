//! Bounds the memory of parsing. Each table of the parsed tree takes about 1 KiB, and a dotted key
//! creates one with two bytes of text, so the size of a file is not enough of a bound.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

/// The maximum number of tables in a file. Ordinary policy of the maximum file size has about half
/// as many.
pub(super) const TABLES_MAX: usize = 100_000;

/// Returns the offset at which `text` exceeds `TABLES_MAX`, without allocating.
///
/// Every header, inline table and dot in a key counts as a table, even if that table exists
/// already. The tokens come from the parser's own lexer, so both agree on what is a string.
pub(super) fn find_excess_table(text: &str) -> Option<usize> {
    let mut starts_line = true;
    let mut tables = Source::new(text).lex().filter(|token| {
        let kind = token.kind();
        let is_header = starts_line && kind == TokenKind::LeftSquareBracket;
        starts_line = kind == TokenKind::Newline || (starts_line && kind == TokenKind::Whitespace);
        is_header || matches!(kind, TokenKind::Dot | TokenKind::LeftCurlyBracket)
    });
    tables.nth(TABLES_MAX).map(|token| token.span().start())
}
