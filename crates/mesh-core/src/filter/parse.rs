//! The filter parser. Every error gives the column, what was found and what was expected.

use super::{Comparison, Expr, Pattern, UNITS};
use crate::attribute::{Attribute, Kind};
use crate::limits::{FILTER_BYTES_MAX, FILTER_DEPTH_MAX};

/// A syntax error in a filter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("column {column}: {message}")]
pub struct FilterError {
    /// The column in characters, starting at 1.
    pub column: usize,
    /// What was found and what was expected.
    pub message: String,
}

/// Parses a filter:
///
/// ```text
/// or   = and { "or" and }
/// and  = not { "and" not }
/// not  = "not" not | "(" or ")" | ATTRIBUTE [ ORDER VALUE ]
/// ```
pub(super) fn parse(text: &str) -> Result<Expr, FilterError> {
    let mut parser = FilterParser { text, offset: 0, depth: 0 };
    if text.len() > FILTER_BYTES_MAX {
        let found = text.len();
        return Err(
            parser.error_here(format!("{found} bytes, expected {FILTER_BYTES_MAX} at most"))
        );
    }
    let expr = parser.or()?;
    match parser.peek() {
        "" => Ok(expr),
        found => Err(parser.error_here(format!("{found:?}, expected \"and\", \"or\" or the end"))),
    }
}

struct FilterParser<'t> {
    text: &'t str,
    /// The number of bytes consumed.
    offset: usize,
    depth: usize,
}

impl<'t> FilterParser<'t> {
    fn or(&mut self) -> Result<Expr, FilterError> {
        self.joined("or", Self::and, Expr::Or)
    }

    fn and(&mut self) -> Result<Expr, FilterError> {
        self.joined("and", Self::not, Expr::And)
    }

    fn joined(
        &mut self, word: &str, part: fn(&mut Self) -> Result<Expr, FilterError>,
        join: fn(Vec<Expr>) -> Expr,
    ) -> Result<Expr, FilterError> {
        let first = part(self)?;
        let mut operands = Vec::new();
        while self.consume_if(word) {
            operands.push(part(self)?);
        }
        if operands.is_empty() {
            return Ok(first);
        }
        operands.insert(0, first);
        Ok(join(operands))
    }

    fn not(&mut self) -> Result<Expr, FilterError> {
        self.depth += 1;
        if self.depth > FILTER_DEPTH_MAX {
            let message = format!("expression is nested more than {FILTER_DEPTH_MAX} levels deep");
            return Err(self.error_here(message));
        }
        let expr = if self.consume_if("not") {
            Expr::Not(Box::new(self.not()?))
        } else if self.consume_if("(") {
            let inner = self.or()?;
            if !self.consume_if(")") {
                let found = self.peek();
                return Err(self.error_here(format!("{found:?}, expected \")\"")));
            }
            inner
        } else {
            self.condition()?
        };
        self.depth -= 1;
        Ok(expr)
    }

    fn condition(&mut self) -> Result<Expr, FilterError> {
        let name = self.peek();
        if !name.starts_with(|first: char| first.is_alphanumeric()) {
            return Err(self.error_here(format!("{name:?}, expected an attribute such as status")));
        }
        let attribute =
            Attribute::named(name).map_err(|error| self.error_here(error.to_string()))?;
        if attribute.kind() == Kind::Moment {
            return Err(self.error_here(format!(
                "{name} cannot be used in a filter, expected an attribute such as took"
            )));
        }
        self.consume(name);
        let found = self.peek();
        let Some(op) = Comparison::ALL.into_iter().find(|op| op.as_str() == found) else {
            return match found {
                "" | ")" | "and" | "or" => Ok(Expr::Has(attribute)),
                _ => Err(self.error_here(format!("{found:?}, expected one of = != < <= > >="))),
            };
        };
        let equals = match op {
            Comparison::Eq => Some(true),
            Comparison::Ne => Some(false),
            Comparison::Lt | Comparison::Le | Comparison::Gt | Comparison::Ge => None,
        };
        match (attribute.kind(), equals) {
            (Kind::Text, None) => {
                Err(self
                    .error_here(format!("{found:?}, expected = or != because {name} is a string")))
            }
            (Kind::Text, Some(equals)) => {
                self.consume(found);
                Ok(Expr::Text { attribute, equals, text: self.pattern()? })
            }
            (Kind::Number | Kind::Span | Kind::Moment, _) => {
                self.consume(found);
                Ok(Expr::Number { attribute, op, number: self.number(attribute)? })
            }
        }
    }

    /// Parses a quoted string. A trailing `*` makes it a prefix.
    fn pattern(&mut self) -> Result<Pattern, FilterError> {
        let found = self.peek();
        let Some(inner) = found.strip_prefix('"') else {
            let shown = if found.is_empty() { "nothing" } else { found };
            return Err(
                self.error_here(format!("{shown}, expected a quoted string such as \"web\""))
            );
        };
        let Some(inner) = inner.strip_suffix('"').filter(|_| is_closed(found)) else {
            return Err(
                self.error_here(format!("{found} is unterminated, expected a closing quote"))
            );
        };
        let (mut text, mut characters) = (String::new(), inner.chars());
        while let Some(next) = characters.next() {
            // A backslash escapes the next character, such as a quote or another backslash.
            text.extend(if next == '\\' { characters.next() } else { Some(next) });
        }
        self.consume(found);
        let is_prefix = text.ends_with('*');
        text.truncate(text.len() - usize::from(is_prefix));
        Ok(Pattern { text, is_prefix })
    }

    fn number(&mut self, attribute: Attribute) -> Result<u64, FilterError> {
        let found = self.peek();
        let digits = found.trim_end_matches(|last: char| !last.is_ascii_digit());
        let (unit, number) = (&found[digits.len()..], digits.parse::<u64>().ok());
        let (number, expected) = match attribute.kind() {
            Kind::Span => {
                let unit_micros = UNITS.iter().find(|(known, _)| *known == unit);
                let micros = number
                    .zip(unit_micros)
                    .and_then(|(count, (_, unit_micros))| count.checked_mul(*unit_micros));
                (micros, "a duration such as 250ms or 2s")
            }
            Kind::Number | Kind::Text | Kind::Moment => {
                (number.filter(|_| unit.is_empty()), "a number such as 500")
            }
        };
        let shown = if found.is_empty() { "nothing" } else { found };
        let number =
            number.ok_or_else(|| self.error_here(format!("{shown}, expected {expected}")))?;
        self.consume(found);
        Ok(number)
    }

    /// Skips whitespace and returns the next word, quoted string or operator. Returns an empty
    /// string at the end.
    fn peek(&mut self) -> &'t str {
        let rest = &self.text[self.offset..];
        let next = rest.trim_start();
        self.offset += rest.len() - next.len();
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let len = match next.chars().next() {
            None => 0,
            Some('"') => quoted_len(next),
            Some(first) if is_word(first) => next.find(|c: char| !is_word(c)).unwrap_or(next.len()),
            Some('<' | '>' | '!') if next[1..].starts_with('=') => 2,
            Some(first) => first.len_utf8(),
        };
        &next[..len]
    }

    /// Consumes the token that `peek` returned.
    fn consume(&mut self, found: &str) {
        self.offset += found.len();
    }

    fn consume_if(&mut self, word: &str) -> bool {
        let is_next = self.peek() == word;
        if is_next {
            self.consume(word);
        }
        is_next
    }

    /// Creates an error at the column of the next token.
    fn error_here(&mut self, message: String) -> FilterError {
        self.peek();
        FilterError { column: self.text[..self.offset].chars().count() + 1, message }
    }
}

/// Returns the length of the quoted string at the start of `text`, or of all of `text` if it is
/// unterminated.
fn quoted_len(text: &str) -> usize {
    let mut is_escaped = false;
    for (offset, character) in text.char_indices().skip(1) {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => return offset + 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns whether a quoted string ends with an unescaped closing quote.
fn is_closed(text: &str) -> bool {
    let inner = text.strip_suffix('"').unwrap_or_default();
    let escapes = inner.len() - inner.trim_end_matches('\\').len();
    inner.starts_with('"') && escapes.is_multiple_of(2)
}
