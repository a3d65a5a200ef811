//! Escapes untrusted text, so that it cannot forge a line, control a terminal or reorder what the
//! reader sees.
//!
//! Backslashes are left alone, so escaping twice gives the same result as escaping once.

/// Returns whether `character` is a C0 or C1 control, a line or paragraph separator, a
/// bidirectional control or a zero-width character.
pub fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(character,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e007f}')
}

/// Appends `character` to `out`. A hidden one is written as in a TOML string: `\n` or `\u202e`.
pub fn push_escaped(out: &mut String, character: char) {
    match character {
        '\n' | '\r' | '\t' => out.extend(character.escape_default()),
        _ if !is_hidden(character) => out.push(character),
        '\0'..='\u{ffff}' => out.push_str(&format!("\\u{:04x}", u32::from(character))),
        _ => out.push_str(&format!("\\U{:08x}", u32::from(character))),
    }
}

/// Returns `text` as one line, with every hidden character escaped.
pub fn one_line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        push_escaped(&mut out, character);
    }
    out
}

/// Escapes the hidden characters that JSON allows in strings. The value of `encoded` is unchanged.
pub fn json(encoded: &str) -> String {
    let mut out = String::with_capacity(encoded.len());
    for character in encoded.chars() {
        // In JSON, a character below the space can only be whitespace between tokens.
        if character < ' ' || !is_hidden(character) {
            out.push(character);
            continue;
        }
        let mut units = [0; 2];
        for unit in character.encode_utf16(&mut units) {
            out.push_str(&format!("\\u{unit:04x}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "a\n\r\t\u{1b}[2J\u{9b}\u{202e}\u{e0041}ü\\";

    #[test]
    fn hidden_characters_are_escaped_once() {
        let want = r"a\n\r\t\u001b[2J\u009b\u202e\U000e0041ü\";
        assert_eq!(one_line(HOSTILE), want);
        assert_eq!(one_line(want), want);
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let escaped = json(&serde_json::to_string_pretty(&[HOSTILE]).unwrap());
        assert!(!escaped.replace('\n', "").contains(is_hidden), "{escaped}");
        assert_eq!(serde_json::from_str::<Vec<String>>(&escaped).unwrap(), [HOSTILE]);
    }
}
