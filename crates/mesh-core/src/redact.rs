//! Redacts secrets from text that users share, such as debug bundles.
//!
//! The mesh never writes secrets on purpose, so this is defense in depth.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

use crate::secret::API_KEY_PREFIX;

/// The replacement for a secret.
pub const REDACTED: &str = "(redacted)";

/// Redacts mesh tokens, API keys, JWTs and private keys, which are recognized by their format.
pub fn redact_keys(text: &str) -> Cow<'_, str> {
    static PATTERNS: LazyLock<Vec<Redaction>> = LazyLock::new(|| compile_patterns(&key_patterns()));
    apply_redactions(text, &PATTERNS)
}

/// Redacts everything that `redact_keys` does, header values in policy, and values with names such
/// as password, secret or cookie in TOML and log lines. For structured data, use `is_secret`
/// instead.
pub fn redact(text: &str) -> Cow<'_, str> {
    static PATTERNS: LazyLock<Vec<Redaction>> =
        LazyLock::new(|| compile_patterns(&named_secret_patterns()));
    // Redact policy headers first, while the TOML is still intact.
    let steps: [fn(&str) -> Cow<'_, str>; 3] =
        [redact_headers, redact_keys, |text| apply_redactions(text, &PATTERNS)];
    steps.iter().fold(Cow::Borrowed(text), |text, step| match text {
        Cow::Borrowed(text) => step(text),
        Cow::Owned(text) => Cow::Owned(step(&text).into_owned()),
    })
}

/// Returns whether a header or field with this name holds a secret.
pub fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let parts = [
        "authorization",
        "cookie",
        "api-key",
        "api_key",
        "apikey",
        "mesh-user",
        "passw",
        "passphrase",
        "secret",
        "-token",
        "_token",
    ];
    parts.iter().any(|part| name.contains(part))
}

/// A regex and its replacement.
type Redaction = (Regex, &'static str);

fn apply_redactions<'a>(text: &'a str, patterns: &[Redaction]) -> Cow<'a, str> {
    patterns.iter().fold(Cow::Borrowed(text), |text, (pattern, replacement)| {
        if !pattern.is_match(&text) {
            return text;
        }
        Cow::Owned(pattern.replace_all(&text, *replacement).into_owned())
    })
}

/// Compiles the patterns. One that failed to compile would leak secrets, so the tests check all of
/// them.
fn compile_patterns(patterns: &[(String, &'static str)]) -> Vec<Redaction> {
    let compile =
        |(pattern, replacement): &(String, _)| Some((Regex::new(pattern).ok()?, *replacement));
    patterns.iter().filter_map(compile).collect()
}

fn key_patterns() -> [(String, &'static str); 4] {
    // Keep the token's ID, which tells an operator which token to delete.
    let token = r"(mesh1\.[ajs]\.[a-z0-9-]+)\.[0-9a-zA-Z.]+";
    let key = r"(?s:(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(-----END [A-Z ]*PRIVATE KEY-----|$))";
    let api_key = format!("({API_KEY_PREFIX})[0-9A-Za-z_-]{{32,}}");
    // `eyJ` is how a JSON object starts in base64.
    let jwt = r"eyJ[0-9A-Za-z_-]+\.eyJ[0-9A-Za-z_-]+\.[0-9A-Za-z_-]*";
    [
        (token.to_owned(), "$1.(redacted)"),
        (key.to_owned(), "$1(redacted)$2"),
        (api_key, "$1(redacted)"),
        (jwt.to_owned(), REDACTED),
    ]
}

fn named_secret_patterns() -> [(String, &'static str); 3] {
    let names =
        "(?i-u:authorization|cookie|api[-_]?key|password|passwd|passphrase|secret|[-_]token)";
    // A quoted value, possibly inside an inline table as in policy matches.
    let table = r#"(?:\{[^"'\n]*?=[ \t]*)?"#;
    let text = r#"(?:"""(?s:.*?)"""|'''(?s:.*?)'''|"(?:[^"\\\n]|\\.)*"?|'[^'\n]*'?)"#;
    let quoted = format!(r#"({names}["']?[ \t]*[=:][ \t]*{table}){text}"#);
    // An unquoted value, up to the end of its line.
    let plain = format!(r#"({names}[ \t]*[=:][ \t]*)[^"' \t\r\n{{\[][^"'\r\n]*"#);
    // The query of a login callback holds the authorization code.
    let callback = r#"(/\.mesh/callback\?)[^"' \t\r\n]+"#.to_owned();
    [(quoted, r#"$1"(redacted)""#), (plain, "$1(redacted)"), (callback, "$1(redacted)")]
}

/// Redacts the values of all headers that policy sets, returns or matches, because any of them
/// could be a credential. Header names are kept.
fn redact_headers(text: &str) -> Cow<'_, str> {
    static TOKEN: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(&token_pattern()).ok());
    let (mut scanner, mut out, mut copied_to) = (TomlScanner::default(), String::new(), 0);
    let pattern = TOKEN.iter().filter(|_| text.contains("header"));
    for token in pattern.flat_map(|pattern| pattern.find_iter(text)) {
        if let Some(replacement) = scanner.replacement_for(token.as_str()) {
            out.push_str(&text[copied_to..token.start()]);
            out.push_str(replacement);
            copied_to = token.end();
        }
    }
    if copied_to == 0 {
        return Cow::Borrowed(text);
    }
    out.push_str(&text[copied_to..]);
    Cow::Owned(out)
}

/// Returns a regex for TOML tokens: comments, strings, words and single other characters.
fn token_pattern() -> String {
    let long = r#""""(?s:[^\\]|\\.)*?"{3,5}|'''(?s:.)*?'{3,5}"#;
    let short = r#""(?:[^"\\\n]|\\.)*"|'[^'\n]*'"#;
    format!(r"#[^\n]*|{long}|{short}|[A-Za-z0-9_-]+|[^ \t\r]")
}

/// Tracks the position in a policy file while it is tokenized.
#[derive(Default)]
struct TomlScanner {
    /// The innermost table or array. `enclosing` holds the enclosing ones.
    current: NestingLevel,
    enclosing: Vec<NestingLevel>,
    key: DottedKey,
}

/// The scanner's state for one table or array.
#[derive(Clone, Copy, Default)]
struct NestingLevel {
    is_list: bool,
    /// Whether a value comes next rather than a key.
    in_value: bool,
    /// Whether the keys are header names, or matchers for a header value.
    in_headers: bool,
    /// Whether the next string is a header value.
    redact_value: bool,
    /// Whether the next table holds headers.
    headers_follow: bool,
}

/// The part of a dotted key, such as `headers.request.set`, that has been read so far.
#[derive(Clone, Copy, Default)]
struct DottedKey {
    /// Whether the last part is `header` or `headers`.
    last_is_header: bool,
    /// Whether an earlier part is.
    parent_is_header: bool,
    /// Whether another part follows.
    continues: bool,
}

impl TomlScanner {
    /// Consumes `token` and returns its replacement if it could reveal a header value.
    fn replacement_for(&mut self, token: &str) -> Option<&'static str> {
        let NestingLevel { is_list, in_value, redact_value, .. } = self.current;
        let is_string = token.len() > 1 && token.starts_with(['"', '\'']);
        let is_word = token.starts_with(|c: char| c.is_ascii_alphanumeric() || "_-".contains(c));
        match token {
            "\n" if self.enclosing.is_empty() => self.expect_key(),
            "," if !is_list => self.expect_key(),
            "=" if !in_value => self.expect_value(),
            "{" | "[" if in_value => self.enter(token == "["),
            "}" | "]" if !self.enclosing.is_empty() => {
                self.current = self.enclosing.pop().unwrap_or_default()
            }
            // This starts a table header.
            "[" => self.current.in_headers = false,
            "]" => {
                self.current.in_headers |= self.key.parent_is_header || self.key.last_is_header;
                self.key = DottedKey::default();
            }
            "." => self.key.continues = true,
            // A comment may contain a disabled setting or an old value.
            _ if token.starts_with('#') => {
                return token.contains(['=', '"']).then_some("# (redacted)");
            }
            _ if in_value => return (is_string && redact_value).then_some("\"(redacted)\""),
            _ if is_string || is_word => self.key.add(token),
            _ => {}
        }
        None
    }

    fn expect_key(&mut self) {
        (self.current.in_value, self.current.redact_value, self.key) =
            (false, false, DottedKey::default());
    }

    fn expect_value(&mut self) {
        self.current.in_value = true;
        self.current.redact_value = self.current.in_headers || self.key.parent_is_header;
        self.current.headers_follow = self.current.redact_value || self.key.last_is_header;
        self.key = DottedKey::default();
    }

    /// Enters a table or array. Strings in arrays are names, such as those of removed headers, and
    /// are kept.
    fn enter(&mut self, is_list: bool) {
        let headers_follow = self.current.headers_follow;
        let in_headers = headers_follow;
        let inner = NestingLevel {
            is_list,
            in_value: is_list,
            in_headers,
            redact_value: false,
            headers_follow,
        };
        self.enclosing.push(std::mem::replace(&mut self.current, inner));
        self.key = DottedKey::default();
    }
}

impl DottedKey {
    fn add(&mut self, part: &str) {
        self.parent_is_header = self.continues && (self.parent_is_header || self.last_is_header);
        self.last_is_header = matches!(part.trim_matches(['"', '\'']), "header" | "headers");
        self.continues = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_patterns_compile() {
        assert_eq!(
            (
                compile_patterns(&key_patterns()).len(),
                compile_patterns(&named_secret_patterns()).len()
            ),
            (4, 3)
        );
        assert!(Regex::new(&token_pattern()).is_ok());
    }

    #[test]
    fn policy_headers_keep_only_their_names() {
        let text = r#"
[[service.orders.route]]
match = { path = "/p1", header = { x-n1 = "h1", "x-n2" = { prefix = 'h2', ignore_case = true } } }
respond = { status = 404, body = "b1", headers = { x-n3 = "h3 \" h3" } } # was "h4"
# headers = { x-old = "h4" }

[service.orders.route.headers]
request = { set = { x-n4 = "h5", remove = "h5" }, remove = ["x-n5", "x-n6"] }
response.add.x-n7 = """
h6 = { "h6"
"""

[service.orders.route.match.header]
x-n8.exact = "h7"

[[deny.orders]]
http = [
    { path = "/p2", header = {
        x-n9 = "h8",
    } },
    # { header = { x-old = "h9" } },
    { path = "/p3" },
]
[service.cache]
balance = { by = "ring_hash", key = { header = "x-m1" } }
cors = { origins = ["https://o1"], headers = ["x-m2"] }
"#;
        let found = redact(text);
        for secret in 1..=9 {
            assert!(!found.contains(&format!("h{secret}")), "h{secret}: {found}");
        }
        let names = (1..=9).map(|number| format!("x-n{number}"));
        let rest = ["/p1", "/p2", "/p3", "b1", "ring_hash", "https://o1", "\"x-m1\"", "\"x-m2\""];
        for stays in names.chain(rest.map(str::to_owned)) {
            assert!(found.contains(&stays), "{stays}: {found}");
        }
        assert_eq!(redact(&found), found, "redaction is idempotent");
    }

    #[test]
    fn only_secrets_are_redacted() {
        let hex = "ab".repeat(32);
        let cases = [
            (format!("with mesh1.a.k3v9.{hex}.{hex}."), "with mesh1.a.k3v9.(redacted)"),
            (
                "x\n-----BEGIN PRIVATE KEY-----\nMIG\n-----END PRIVATE KEY-----\ny".to_owned(),
                "x\n-----BEGIN PRIVATE KEY-----(redacted)-----END PRIVATE KEY-----\ny",
            ),
            (
                r#"set = { proxy-authorization = "Bearer x", accept = "a" }"#.to_owned(),
                r#"set = { proxy-authorization = "(redacted)", accept = "a" }"#,
            ),
            (
                r#"header = { x-api-key = { exact = "k-1" } }"#.to_owned(),
                r#"header = { x-api-key = { exact = "(redacted)" } }"#,
            ),
            (r#"x-auth-token = "s""#.to_owned(), r#"x-auth-token = "(redacted)""#),
            (r#"x-vault-token = "s""#.to_owned(), r#"x-vault-token = "(redacted)""#),
            (
                r#"authorization = { ignore_case = true, exact = "Basic s" }"#.to_owned(),
                r#"authorization = { ignore_case = true, exact = "(redacted)" }"#,
            ),
            (r#"cookie = 'a"secret', b = 1"#.to_owned(), r#"cookie = "(redacted)", b = 1"#),
            ("secret = \"\"\"a\nb\"\"\"\nc".to_owned(), "secret = \"(redacted)\"\nc"),
            (format!("sent mesh_key_{hex}."), "sent mesh_key_(redacted)."),
            ("mesh-user: eyJhbGc.eyJzdWI.c2ln-_ x".to_owned(), "mesh-user: (redacted) x"),
            ("/.mesh/callback?code=a&state=b x".to_owned(), "/.mesh/callback?(redacted) x"),
            ("cookie: a=b; c=d\nhost: web".to_owned(), "cookie: (redacted)\nhost: web"),
        ];
        for (text, want) in cases {
            assert_eq!(redact(&text), want);
            assert_eq!(redact(want), want, "redaction is idempotent");
        }
        let same = ["", "GET /v2/items", "token k3v9 was deleted", "kek_file = \"/etc/mesh/kek\""];
        for same in same {
            assert!(matches!(redact(same), Cow::Borrowed(text) if text == same), "{same}");
        }
        assert_eq!(redact_keys("password = \"x\""), "password = \"x\"");
    }

    #[test]
    fn secrets_are_recognized_by_name() {
        for secret in ["Authorization", "set-cookie", "X-Api-Key", "password", "private-token"] {
            assert!(is_secret(secret), "{secret}");
        }
        for plain in ["accept", "x-tier", "token", "kek_file", ""] {
            assert!(!is_secret(plain), "{plain}");
        }
    }
}
