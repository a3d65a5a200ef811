//! Parses HCL 1 into JSON values.
//!
//! Consul uses version 1 of the language. The available crates implement version 2, which rejects
//! common Consul files: blocks inside lists, and `connect { sidecar_service {} }` on one line.

use serde_json::{Map, Value, json};

const DEPTH_MAX: usize = 64;

/// The error is what was expected at the current position.
type Parsed<T> = Result<T, &'static str>;

/// Parses a file. A repeated block becomes a list.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    let mut parser = HclParser { rest: text };
    let parsed = parser.members(0).and_then(|value| match parser.rest {
        "" => Ok(value),
        _ => Err("a key"),
    });
    parsed.map_err(|expected| {
        let line = 1 + text.matches('\n').count() - parser.rest.matches('\n').count();
        format!("expected {expected} at line {line}")
    })
}

struct HclParser<'a> {
    rest: &'a str,
}

impl<'a> HclParser<'a> {
    fn members(&mut self, depth: usize) -> Parsed<Value> {
        let mut members = Map::new();
        while self.peek().is_some_and(|next| next != '}') {
            let (key, value) = (self.key()?, self.member_value(depth + 1)?);
            let merged = match members.remove(&key) {
                Some(earlier) if value.is_object() || value.is_array() => {
                    let mut all = into_list(earlier);
                    all.extend(into_list(value));
                    Value::Array(all)
                }
                Some(_) | None => value,
            };
            members.insert(key, merged);
            self.eat(",");
        }
        Ok(Value::Object(members))
    }

    /// Parses `= value`, `{ ... }` or `"label" { ... }`.
    fn member_value(&mut self, depth: usize) -> Parsed<Value> {
        if depth > DEPTH_MAX || self.eat("=") || self.peek() == Some('{') {
            return self.value(depth);
        }
        let label = self.key().map_err(|_| "= or {")?;
        if self.peek() == Some('=') {
            return Err("= after the previous key");
        }
        Ok(json!({ label: self.member_value(depth + 1)? }))
    }

    fn value(&mut self, depth: usize) -> Parsed<Value> {
        if depth > DEPTH_MAX {
            Err("less nesting")
        } else if self.eat("{") {
            let members = self.members(depth)?;
            self.eat("}").then_some(members).ok_or("}")
        } else if self.eat("[") {
            self.list(depth)
        } else if self.eat("<<") {
            self.heredoc().map(Value::String)
        } else if self.peek() == Some('"') {
            self.string().map(Value::String)
        } else {
            self.word().parse().map_err(|_| "a string, number, boolean, list or object")
        }
    }

    fn list(&mut self, depth: usize) -> Parsed<Value> {
        let mut items = Vec::new();
        while !self.eat("]") {
            items.push(self.value(depth + 1)?);
            if !self.eat(",") && self.peek() != Some(']') {
                return Err(", or ]");
            }
        }
        Ok(Value::Array(items))
    }

    fn key(&mut self) -> Parsed<String> {
        if self.peek() == Some('"') {
            return self.string();
        }
        Some(self.word().to_owned()).filter(|word| !word.is_empty()).ok_or("a key")
    }

    fn string(&mut self) -> Parsed<String> {
        let mut stream = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = stream.next().and_then(Result::ok).ok_or("a closed string with JSON escapes")?;
        self.rest = self.rest.get(stream.byte_offset()..).unwrap_or_default();
        Ok(text)
    }

    fn heredoc(&mut self) -> Parsed<String> {
        let (is_indented, marker) = (self.eat("-"), self.line().trim());
        let mut lines = Vec::<&str>::new();
        while !self.rest.is_empty() {
            let line = self.line();
            if let Some(indent) = line.strip_suffix(marker).filter(|it| it.trim().is_empty()) {
                let indent = if is_indented { indent } else { "" };
                let lines = lines.into_iter().map(|line| line.strip_prefix(indent).unwrap_or(line));
                return Ok(lines.flat_map(|line| [line, "\n"]).collect());
            }
            lines.push(line);
        }
        Err("the end of a heredoc")
    }

    fn word(&mut self) -> &'a str {
        let end = self.rest.find(|c: char| !c.is_alphanumeric() && !"_-.+".contains(c));
        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        word
    }

    fn line(&mut self) -> &'a str {
        let (line, rest) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
        self.rest = rest;
        line.trim_end_matches('\r')
    }

    fn eat(&mut self, token: &str) -> bool {
        self.peek();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Skips white space and comments, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        loop {
            self.rest = self.rest.trim_start();
            let block = self.rest.strip_prefix("/*").and_then(|rest| rest.split_once("*/"));
            if let Some((_, rest)) = block {
                self.rest = rest;
            } else if self.rest.starts_with('#') || self.rest.starts_with("//") {
                self.line();
            } else {
                return self.rest.chars().next();
            }
        }
    }
}

/// Treats a single value as a list of one, as Consul does.
pub(super) fn into_list(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        other => vec![other],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_syntax_of_consul_files() {
        for (text, expected) in [
            ("a { b {} }", json!({ "a": { "b": {} } })),
            (
                "a = [{ b { c = 1.5, d = true } },]",
                json!({ "a": [{ "b": { "c": 1.5, "d": true } }] }),
            ),
            (
                "a { b = 1 } # c\r\n/* d */ a { b = 2 } // e",
                json!({ "a": [{ "b": 1 }, { "b": 2 }] }),
            ),
            (r#"a "b" { "c.d" = "http://\"é" }"#, json!({ "a": { "b": { "c.d": "http://\"é" } } })),
            ("a = <<-EOT\n   b\n  EOT\nc = -1", json!({ "a": " b\n", "c": -1 })),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line() {
        let (lists, labels) = (format!("a = {}", "[".repeat(99_999)), "a ".repeat(99_999));
        for text in ["a {", "}", "a = b", "a = \"b", "a = [1 2]", "/*", "a b = 1", &lists, &labels]
        {
            assert!(parse(&format!("z = 1\n{text}")).unwrap_err().ends_with("at line 2"), "{text}");
        }
    }
}
