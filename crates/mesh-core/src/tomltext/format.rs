//! Formats TOML. Only the whitespace between tokens changes, so every value and comment is kept.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use super::{Diagnostic, TomlReader, from_bytes, strip_bom};
use crate::limits::POLICY_FILE_BYTES_MAX;

const INDENT: &str = "  ";
/// A longer key would push the values of its neighbors too far to the right.
const ALIGNED_KEY_BYTES_MAX: usize = 40;

/// Returns the file `name` with uniform spacing, indentation and blank lines.
///
/// # Errors
/// Returns the syntax errors if `bytes` is not TOML.
pub fn format(name: &str, bytes: &[u8]) -> Result<String, Vec<Diagnostic>> {
    from_bytes(name, bytes, |name, text| {
        TomlReader::read(name, text, |_, _| ())?;
        let body = strip_bom(text);
        let (lines, newline) = format_lines(body);
        let mut out = text.strip_suffix(body).unwrap_or_default().to_owned();
        out.extend(lines.iter().flat_map(|line| [line.as_str(), newline]));
        if out.len() > POLICY_FILE_BYTES_MAX {
            let message =
                format!("formatting would exceed {POLICY_FILE_BYTES_MAX} bytes: split the file");
            return Err(vec![Diagnostic::about_line(name, body, 1, message)]);
        }
        Ok(out)
    })
}

/// Returns the formatted lines of `text`, and the first line ending that it uses.
fn format_lines(text: &str) -> (Vec<String>, &str) {
    let tokens = Source::new(text).lex().filter_map(|token| {
        let is_kept = !matches!(token.kind(), TokenKind::Whitespace | TokenKind::Eof);
        is_kept.then_some((token.kind(), text.get(token.span().start()..token.span().end())?))
    });
    let tokens: Vec<(TokenKind, &str)> = tokens.collect();
    let (mut lines, mut open, mut keys) = (Vec::<String>::new(), Vec::new(), Vec::new());
    for line in tokens.split(|(kind, _)| *kind == TokenKind::Newline) {
        if open.is_empty() && matches!(line.first(), Some((TokenKind::LeftSquareBracket, _))) {
            // A blank line precedes a table's header and the comments directly above it.
            let last = lines.iter().rposition(|line| !line.starts_with('#'));
            if let Some(last) = last.filter(|last| !lines[*last].is_empty()) {
                lines.insert(last + 1, String::new());
            }
        }
        let equals = line.iter().position(|(kind, _)| *kind == TokenKind::Equals);
        if let Some(end) = equals.filter(|_| open.is_empty()) {
            keys.push((lines.len(), format_line(&line[..end], &mut open)));
        }
        if !line.is_empty() || lines.last().is_some_and(|last| !last.is_empty()) {
            lines.push(format_line(line, &mut open));
        }
    }
    align(&mut lines, keys);
    lines.pop_if(|last| last.is_empty());
    let newline = tokens.iter().find(|(kind, _)| *kind == TokenKind::Newline);
    (lines, newline.map_or("\n", |(_, text)| *text))
}

/// Aligns the equals signs of adjacent lines. `keys` has the index and the key of each such line.
fn align(lines: &mut [String], mut keys: Vec<(usize, String)>) {
    keys.retain(|(_, key)| key.len() <= ALIGNED_KEY_BYTES_MAX);
    for group in keys.chunk_by(|(one, _), (next, _)| one + 1 == *next) {
        let width = group.iter().map(|(_, key)| key.chars().count()).max().unwrap_or_default();
        for (index, key) in group {
            lines[*index].insert_str(key.len(), &" ".repeat(width - key.chars().count()));
        }
    }
}

/// Formats one line. For each open bracket, `open` has the indentation level of its line.
fn format_line(tokens: &[(TokenKind, &str)], open: &mut Vec<usize>) -> String {
    use TokenKind::{
        Comma, Comment, Dot, LeftCurlyBracket, LeftSquareBracket, RightCurlyBracket,
        RightSquareBracket,
    };
    let level = match (tokens.first(), open.last()) {
        (None, _) | (_, None) => 0,
        (Some((RightSquareBracket | RightCurlyBracket, _)), Some(level)) => *level,
        (Some(_), Some(level)) => level + 1,
    };
    let (mut line, mut previous) = (INDENT.repeat(level), None);
    for (kind, text) in tokens.iter().copied() {
        line += match (previous, kind) {
            (Some(_), Comment) => " ",
            (None | Some(Dot | LeftSquareBracket), _)
            | (_, Dot | Comma | RightSquareBracket)
            | (Some(LeftCurlyBracket), RightCurlyBracket) => "",
            _ => " ",
        };
        line += text.trim_end_matches([' ', '\t']);
        match kind {
            LeftSquareBracket | LeftCurlyBracket => open.push(level),
            RightSquareBracket | RightCurlyBracket => open.truncate(open.len().saturating_sub(1)),
            _ => {}
        }
        previous = Some(kind);
    }
    line
}

#[cfg(test)]
mod tests {
    use crate::testing::TestRng;

    fn format(text: &str) -> String {
        super::format("a.toml", text.as_bytes()).unwrap()
    }

    #[test]
    fn whitespace_is_normalized() {
        let cases = [
            ("", ""),
            ("a=1\nb.c=2\n\nd   =3", "a   = 1\nb.c = 2\n\nd = 3\n"),
            (
                "\n\n  a=1.5#x  \n\n\n\nb={c=[ 1,2 ],d={ }}",
                "a = 1.5 #x\n\nb = { c = [1, 2], d = {} }\n",
            ),
            ("a=1\n# about b\n[[ b . c ]]\n\n", "a = 1\n\n# about b\n[[b.c]]\n"),
            ("a=[{b=[\n[1], # one\n    ]}]", "a = [{ b = [\n  [1], # one\n] }]\n"),
            ("\u{feff}a=1\r\n[b]", "\u{feff}a = 1\r\n\r\n[b]\r\n"),
        ];
        for (text, expected) in cases {
            assert_eq!(format(text), expected);
        }
        assert!(super::format("a.toml", b"a = [").is_err());
    }

    #[test]
    fn formatting_is_idempotent_and_keeps_values_and_comments() {
        // `_` stands for optional spaces, `|` for a line break with an optional comment.
        let template = "|_a_._'b c'_=_-1.5e3|_[_t_._u_]|d_=_1979-05-27 07:32:00.5Z|\
                        _[[_v_]]|e_=_[|_{_f_=_\"# [\"_,_g_=_[_]_}_,|_[_1_]|_]|h_=_'''\n [x]  \n\n\n'''|";
        let mut rng = TestRng(1);
        for _ in 0..500 {
            let expand = |(at, c): (usize, char)| match c {
                '_' => rng.pick(&["", " ", "\t  "]).to_owned(),
                '|' => rng
                    .pick(&["\n", "\r\n\n\n", "#@\n", "\n #@\n"])
                    .replace('@', &format!("!{at}é")),
                other => other.to_string(),
            };
            let text: String = template.char_indices().map(expand).collect();
            let formatted = format(&text);
            assert_eq!(format(&formatted), formatted);
            assert_eq!(formatted.parse::<toml::Table>().unwrap(), text.parse().unwrap());
            let [old, new] = [&text, &formatted].map(|text| text.replace(char::is_whitespace, ""));
            assert_eq!(old, new);
        }
    }
}
