//! A slow reference matcher for regular expressions. It walks the syntax tree and computes the
//! positions that each node can reach, without the library's automata.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

/// A set of string positions, one bit each.
type PositionSet = u128;

/// For each start position, the positions at which a subpattern can end.
type Ends = Vec<PositionSet>;

/// The longest string that this matcher handles quickly.
pub const TEXT_MAX: usize = 64;

/// Returns whether the valid `pattern` matches all of `text`, or `None` if that needs Unicode
/// tables.
pub fn is_full_match(pattern: &str, text: &[u8]) -> Option<bool> {
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    let tree = parser.parse(pattern).expect("it was compiled");
    if tree.properties().look_set().contains_word_unicode() {
        return None;
    }
    Some(ends(&tree, text)[0] >> text.len() & 1 == 1)
}

/// Computes the end positions of `tree`. Each node is visited once; otherwise `a+++++` would double
/// the work at each `+`.
fn ends(tree: &Hir, text: &[u8]) -> Ends {
    let each = |end: &dyn Fn(usize) -> Option<usize>| -> Ends {
        (0..=text.len()).map(|at| end(at).map_or(0, |end| 1 << end)).collect()
    };
    match tree.kind() {
        HirKind::Empty => each(&Some),
        HirKind::Literal(literal) => {
            each(&|at| text[at..].starts_with(&literal.0).then_some(at + literal.0.len()))
        }
        HirKind::Class(class) => each(&|at| Some(at + match_class(class, &text[at..])?)),
        HirKind::Look(look) => each(&|at| assertion_holds(*look, text, at).then_some(at)),
        HirKind::Capture(capture) => ends(&capture.sub, text),
        HirKind::Concat(parts) => {
            parts.iter().fold(each(&Some), |first, part| concatenate(&first, &ends(part, text)))
        }
        HirKind::Alternation(parts) => parts.iter().fold(each(&|_| None), |all, part| {
            all.iter().zip(ends(part, text)).map(|(all, more)| all | more).collect()
        }),
        HirKind::Repetition(repeated) => {
            let sub = ends(&repeated.sub, text);
            let mut all = (0..repeated.min).fold(each(&Some), |now, _| concatenate(&now, &sub));
            let mut times = repeated.min;
            while repeated.max.is_none_or(|max| times < max) {
                let more = concatenate(&all, &sub);
                let grown: Ends = all.iter().zip(more).map(|(all, more)| all | more).collect();
                if grown == all {
                    break;
                }
                (all, times) = (grown, times + 1);
            }
            all
        }
    }
}

/// Returns the end positions of two subpatterns in sequence.
fn concatenate(first: &Ends, second: &Ends) -> Ends {
    let after = |places: &PositionSet| {
        let at = (0..second.len()).filter(|at| places >> at & 1 == 1);
        at.fold(0, |all, at| all | second[at])
    };
    first.iter().map(after).collect()
}

/// Returns the length of the first character of `text`, if it is in `class`.
fn match_class(class: &Class, text: &[u8]) -> Option<usize> {
    match class {
        Class::Bytes(class) => {
            let first = *text.first()?;
            class.iter().any(|range| (range.start()..=range.end()).contains(&first)).then_some(1)
        }
        Class::Unicode(class) => {
            let whole = |len: &usize| text.get(..*len).map(std::str::from_utf8);
            let len = (1..=4).find(|len| matches!(whole(len), Some(Ok(_))))?;
            let found = std::str::from_utf8(&text[..len]).ok()?.chars().next()?;
            let fits = class.iter().any(|range| (range.start()..=range.end()).contains(&found));
            fits.then_some(len)
        }
    }
}

fn assertion_holds(look: Look, text: &[u8], at: usize) -> bool {
    let before = at.checked_sub(1).and_then(|at| text.get(at)).copied();
    let after = text.get(at).copied();
    let word = |byte: Option<u8>| byte.is_some_and(|b| b.is_ascii_alphanumeric() || b == b'_');
    let (was, is) = (word(before), word(after));
    match look {
        Look::Start => before.is_none(),
        Look::End => after.is_none(),
        Look::StartLF => matches!(before, None | Some(b'\n')),
        Look::EndLF => matches!(after, None | Some(b'\n')),
        Look::StartCRLF => {
            matches!(before, None | Some(b'\n')) || before == Some(b'\r') && after != Some(b'\n')
        }
        Look::EndCRLF => {
            matches!(after, None | Some(b'\r')) || after == Some(b'\n') && before != Some(b'\r')
        }
        Look::WordAscii => was != is,
        Look::WordAsciiNegate => was == is,
        Look::WordStartAscii => !was && is,
        Look::WordEndAscii => was && !is,
        Look::WordStartHalfAscii => !was,
        Look::WordEndHalfAscii => !is,
        other => unreachable!("{other:?} needs Unicode tables"),
    }
}
