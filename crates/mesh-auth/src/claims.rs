//! Converts JSON claims to the flat form that rules match.

use mesh_core::policy::Claims;
use serde_json::{Map, Value};

use crate::error::AuthError;

/// Limits the total length of the dotted names, which repeat their parents' names and so can be
/// far longer than the JSON.
const NAMES_BYTES_MAX: usize = 256 << 10;

/// The estimated memory that a string needs besides its text.
const STRING_OVERHEAD_BYTES: usize = 64;

/// Flattens `object` as described at [`Claims`]. A null counts as absent.
pub(crate) fn flatten(object: &Map<String, Value>) -> Result<Claims, AuthError> {
    let (mut claims, mut budget) = (Claims::new(), NAMES_BYTES_MAX);
    for (name, value) in object {
        add(&mut claims, name, value, &mut budget)?;
    }
    Ok(claims)
}

/// Estimates the memory that `claims` use, in bytes.
pub(crate) fn size_of_claims(claims: &Claims) -> usize {
    let strings = claims.keys().chain(claims.values().flatten());
    strings.map(|text| text.len() + STRING_OVERHEAD_BYTES).sum()
}

/// The JSON parser's nesting limit bounds the recursion.
fn add(
    claims: &mut Claims, name: &str, value: &Value, budget: &mut usize,
) -> Result<(), AuthError> {
    *budget = budget.checked_sub(name.len()).ok_or(AuthError::TooLarge)?;
    let text = match value {
        Value::Null => return Ok(()),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(members) => {
            claims.entry(name.to_owned()).or_default();
            return members.iter().try_for_each(|member| add(claims, name, member, budget));
        }
        Value::Object(members) => {
            return members.iter().try_for_each(|(inner, member)| {
                add(claims, &format!("{name}.{inner}"), member, budget)
            });
        }
    };
    let values = claims.entry(name.to_owned()).or_default();
    // Scopes are a list separated by spaces (RFC 8693 §4.2). Some providers name the claim `scp`.
    if matches!(name, "scope" | "scp") {
        values.extend(text.split_ascii_whitespace().map(str::to_owned));
    } else {
        values.push(text);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flattens_every_json_type() {
        let nested = json!({"a": "x y", "b": [1, true], "c": {"d": []}, "e": null, "scope": "r w"});
        let flat = json!({"a": ["x y"], "b": ["1", "true"], "c.d": [], "scope": ["r", "w"]});
        assert_eq!(json!(flatten(nested.as_object().unwrap()).unwrap()), flat);
    }

    #[test]
    fn rejects_names_that_multiply() {
        let inner: Map<_, _> = (0..100).map(|number| (number.to_string(), json!(1))).collect();
        let outer = Map::from_iter([("a".repeat(4000), inner.into())]);
        assert_eq!(flatten(&outer), Err(AuthError::TooLarge));
    }
}
