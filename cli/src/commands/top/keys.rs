//! Keys, from the bytes that a terminal sends. Pure.

/// A key, as far as it means something here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    /// A character, also in upper case.
    Char(char),
    Enter,
    Escape,
    Backspace,
    Tab,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
    /// Ctrl-C or Ctrl-D.
    Interrupt,
}

/// The keys of what was read at once.
pub(super) fn decode(bytes: &[u8]) -> Vec<Key> {
    let text = String::from_utf8_lossy(bytes);
    let mut rest = text.as_ref();
    let mut keys = Vec::new();
    while let Some(first) = rest.chars().next() {
        let known = SEQUENCES.iter().find(|(sequence, _)| rest.starts_with(sequence));
        if let Some((sequence, key)) = known {
            keys.push(*key);
            rest = &rest[sequence.len()..];
            continue;
        }
        rest = &rest[first.len_utf8()..];
        match first {
            '\r' | '\n' => keys.push(Key::Enter),
            '\t' => keys.push(Key::Tab),
            '\u{7f}' | '\u{8}' => keys.push(Key::Backspace),
            '\u{3}' | '\u{4}' => keys.push(Key::Interrupt),
            '\u{1b}' if rest.starts_with(['[', 'O']) => rest = after_sequence(rest),
            '\u{1b}' => keys.push(Key::Escape),
            other if !other.is_control() => keys.push(Key::Char(other)),
            _ => {}
        }
    }
    keys
}

/// What stands behind a sequence that means nothing here, which ends with a letter or `~`.
fn after_sequence(rest: &str) -> &str {
    let ends = |c: char| c.is_ascii_alphabetic() || c == '~';
    let end = rest.char_indices().skip(1).find(|(_, c)| ends(*c));
    end.map_or("", |(at, last)| &rest[at + last.len_utf8()..])
}

const SEQUENCES: [(&str, Key); 16] = [
    ("\u{1b}[A", Key::Up),
    ("\u{1b}[B", Key::Down),
    ("\u{1b}[C", Key::Right),
    ("\u{1b}[D", Key::Left),
    ("\u{1b}OA", Key::Up),
    ("\u{1b}OB", Key::Down),
    ("\u{1b}OC", Key::Right),
    ("\u{1b}OD", Key::Left),
    ("\u{1b}[5~", Key::PageUp),
    ("\u{1b}[6~", Key::PageDown),
    ("\u{1b}[H", Key::Home),
    ("\u{1b}[F", Key::End),
    ("\u{1b}[1~", Key::Home),
    ("\u{1b}[4~", Key::End),
    ("\u{1b}OH", Key::Home),
    ("\u{1b}OF", Key::End),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_told_from_what_terminals_send() {
        let cases: &[(&[u8], &[Key])] = &[
            (b"q", &[Key::Char('q')]),
            (b"\x1b", &[Key::Escape]),
            (b"\x1b[A\x1b[B", &[Key::Up, Key::Down]),
            (b"\x1b[1;5Cx", &[Key::Char('x')]),
            (b"\r\x7f\t", &[Key::Enter, Key::Backspace, Key::Tab]),
            (b"\x03", &[Key::Interrupt]),
            ("é".as_bytes(), &[Key::Char('é')]),
            (b"\x1b[", &[]),
            (b"", &[]),
        ];
        for (bytes, want) in cases {
            assert_eq!(decode(bytes), *want, "{bytes:?}");
        }
    }
}
