//! Filter expressions over request attributes, such as `status >= 500 or took > 250ms`.
//!
//! A filter is parsed once and then evaluated for each request. docs/reference/attributes.md
//! describes the syntax.

mod parse;

use std::fmt;
use std::str::FromStr;

pub use parse::FilterError;
use serde::{Deserialize, Serialize};

use crate::attribute::{Attribute, Call, Kind, Value};

/// A parsed filter expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct Filter(Expr);

/// A node of the expression tree.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Expr {
    /// The attribute is present and not empty.
    Has(Attribute),
    /// The string attribute matches the pattern, or does not if `equals` is false.
    Text {
        attribute: Attribute,
        equals: bool,
        text: Pattern,
    },
    /// A numeric comparison.
    Number {
        attribute: Attribute,
        op: Comparison,
        number: u64,
    },
    Not(Box<Expr>),
    /// A conjunction of at least two expressions.
    And(Vec<Expr>),
    /// A disjunction of at least two expressions.
    Or(Vec<Expr>),
}

/// An exact string or a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pattern {
    text: String,
    is_prefix: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
}

impl Filter {
    /// Returns whether `call` matches the filter.
    pub fn matches(&self, call: &impl Call) -> bool {
        self.0.evaluate(call)
    }

    /// Returns the first attribute that the filter uses and for which `is_available` is false, or `None` if
    /// all are available.
    pub fn unanswerable(&self, is_available: fn(Attribute) -> bool) -> Option<Attribute> {
        self.0.attributes().into_iter().find(|attribute| !is_available(*attribute))
    }

    /// Creates a filter for requests that the mesh rejected or could not deliver, and for gRPC
    /// calls that ended with a server error.
    pub fn failed() -> Self {
        let grpc_status_is = |name: &str| {
            let text = Pattern { text: name.to_owned(), is_prefix: false };
            Expr::Text { attribute: Attribute::Grpc, equals: true, text }
        };
        let faults = Expr::Or(GRPC_FAULTS.map(grpc_status_is).into());
        // Check for gRPC first, so that other requests need one lookup instead of one per status.
        let grpc = Expr::And(vec![Expr::Has(Attribute::Grpc), faults]);
        Self(Expr::Or(vec![Expr::Has(Attribute::Flags), grpc]))
    }
}

impl Expr {
    /// Returns the attributes that the expression uses.
    fn attributes(&self) -> Vec<Attribute> {
        match self {
            Self::Has(attribute)
            | Self::Text { attribute, .. }
            | Self::Number { attribute, .. } => vec![*attribute],
            Self::Not(expr) => expr.attributes(),
            Self::And(operands) | Self::Or(operands) => {
                operands.iter().flat_map(Self::attributes).collect()
            }
        }
    }

    fn evaluate(&self, call: &impl Call) -> bool {
        match self {
            Self::Has(attribute) => match call.get(*attribute) {
                Some(Value::Text(text)) => !text.is_empty(),
                Some(Value::Number(_)) => true,
                None => false,
            },
            Self::Text { attribute, equals, text } => {
                let found = match call.get(*attribute) {
                    Some(Value::Text(found)) => text.matches_text(&found),
                    Some(Value::Number(_)) | None => false,
                };
                found == *equals
            }
            Self::Number { attribute, op, number } => match call.get(*attribute) {
                Some(Value::Number(found)) => op.compare(found, *number),
                Some(Value::Text(_)) | None => *op == Comparison::Ne,
            },
            Self::Not(expr) => !expr.evaluate(call),
            Self::And(operands) => operands.iter().all(|expr| expr.evaluate(call)),
            Self::Or(operands) => operands.iter().any(|expr| expr.evaluate(call)),
        }
    }

    /// Returns the operator precedence, for printing.
    fn precedence(&self) -> u8 {
        match self {
            Self::Or(_) => 0,
            Self::And(_) => 1,
            Self::Not(_) | Self::Has(_) | Self::Text { .. } | Self::Number { .. } => 2,
        }
    }
}

impl Pattern {
    fn matches_text(&self, found: &str) -> bool {
        if self.is_prefix { found.starts_with(&self.text) } else { found == self.text }
    }
}

impl Comparison {
    const ALL: [Self; 6] = [Self::Eq, Self::Ne, Self::Lt, Self::Le, Self::Gt, Self::Ge];

    fn as_str(self) -> &'static str {
        match self {
            Self::Eq => "=",
            Self::Ne => "!=",
            Self::Lt => "<",
            Self::Le => "<=",
            Self::Gt => ">",
            Self::Ge => ">=",
        }
    }

    fn compare(self, found: u64, operand: u64) -> bool {
        match self {
            Self::Eq => found == operand,
            Self::Ne => found != operand,
            Self::Lt => found < operand,
            Self::Le => found <= operand,
            Self::Gt => found > operand,
            Self::Ge => found >= operand,
        }
    }
}

impl FromStr for Filter {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        parse::parse(text).map(Self)
    }
}

impl TryFrom<String> for Filter {
    type Error = FilterError;

    fn try_from(text: String) -> Result<Self, FilterError> {
        text.parse()
    }
}

impl From<Filter> for String {
    fn from(filter: Filter) -> Self {
        filter.to_string()
    }
}

/// Formats the filter in a form that parses back to it.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Expr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Has(attribute) => f.write_str(attribute.as_str()),
            Self::Text { attribute, equals, text } => {
                let op = if *equals { Comparison::Eq } else { Comparison::Ne };
                write!(f, "{} {} {text}", attribute.as_str(), op.as_str())
            }
            Self::Number { attribute, op, number } => {
                write!(f, "{} {} ", attribute.as_str(), op.as_str())?;
                match attribute.kind() {
                    Kind::Span => write_duration(f, *number),
                    Kind::Number | Kind::Text | Kind::Moment => write!(f, "{number}"),
                }
            }
            Self::Not(expr) => {
                f.write_str("not ")?;
                write_operand(f, expr, 2)
            }
            Self::And(operands) => write_joined(f, operands, " and ", 2),
            Self::Or(operands) => write_joined(f, operands, " or ", 1),
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.text.replace('\\', "\\\\").replace('"', "\\\"");
        write!(f, "\"{text}{}\"", if self.is_prefix { "*" } else { "" })
    }
}

fn write_joined(
    f: &mut fmt::Formatter<'_>, operands: &[Expr], separator: &str, min_precedence: u8,
) -> fmt::Result {
    for (at, expr) in operands.iter().enumerate() {
        f.write_str(if at > 0 { separator } else { "" })?;
        write_operand(f, expr, min_precedence)?;
    }
    Ok(())
}

/// Writes `expr`, in parentheses if its precedence is lower than `min_precedence`.
fn write_operand(f: &mut fmt::Formatter<'_>, expr: &Expr, min_precedence: u8) -> fmt::Result {
    if expr.precedence() < min_precedence { write!(f, "({expr})") } else { write!(f, "{expr}") }
}

/// The gRPC statuses that indicate an error in the service rather than in the caller.
const GRPC_FAULTS: [&str; 6] =
    ["UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"];

/// Duration units and their lengths in microseconds, longest first.
const UNITS: [(&str, u64); 4] = [("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1)];

fn write_duration(f: &mut fmt::Formatter<'_>, micros: u64) -> fmt::Result {
    let whole = |(_, unit_micros): &&(&str, u64)| micros.is_multiple_of(*unit_micros);
    let (unit, unit_micros) = UNITS.iter().find(whole).unwrap_or(&("us", 1));
    write!(f, "{}{unit}", micros / unit_micros)
}

#[cfg(test)]
mod tests;
