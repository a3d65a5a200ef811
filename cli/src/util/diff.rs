//! Line-by-line diffs.

use std::time::{Duration, Instant};

use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline};

/// How long to search for a short diff.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// One line of a diff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiffLine<'a> {
    /// A line in both texts.
    Same(&'a str),
    /// A line only in the old text.
    Removed(&'a str),
    /// A line only in the new text.
    Added(&'a str),
}

/// Returns every line of both texts, in order. After [`SEARCH_TIMEOUT`] the result is still
/// correct, but may mark more lines as changed than necessary.
pub(crate) fn diff<'a>(old: &'a str, new: &'a str) -> Vec<DiffLine<'a>> {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let ops = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, Some(deadline));
    let changes = ops.iter().flat_map(|op| op.iter_changes(&old, &new));
    changes
        .map(|change| match change.tag() {
            ChangeTag::Equal => DiffLine::Same(change.value()),
            ChangeTag::Delete => DiffLine::Removed(change.value()),
            ChangeTag::Insert => DiffLine::Added(change.value()),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(old: &str, new: &str) -> String {
        let mark = |line: &DiffLine<'_>| match line {
            DiffLine::Same(text) => format!(" {text}"),
            DiffLine::Removed(text) => format!("-{text}"),
            DiffLine::Added(text) => format!("+{text}"),
        };
        diff(old, new).iter().map(mark).collect::<Vec<_>>().join("")
    }

    #[test]
    fn diff_keeps_as_many_lines_as_possible() {
        let cases = [
            ("", "", ""),
            ("a\nb", "a\nb", " a b"),
            ("", "a", "+a"),
            ("a", "", "-a"),
            ("a\nb\nc", "a\nx\nc", " a-b+x c"),
            ("a\nb\nc\nd", "b\nx\nd\ne", "-a b-c+x d+e"),
            ("a\na", "a", " a-a"),
        ];
        for (old, new, want) in cases {
            assert_eq!(marks(old, new), want, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn diff_of_large_texts_reproduces_both() {
        let text = |step: usize| (0..3000).map(|n| format!("{}\n", n * step)).collect::<String>();
        let (old, new) = (text(2), text(3));
        let all = diff(&old, &new);
        let of = |other: fn(&str) -> DiffLine<'_>| {
            let lines = all.iter().filter_map(|line| match line {
                DiffLine::Same(text) => Some(*text),
                DiffLine::Removed(text) | DiffLine::Added(text) => {
                    (*line == other(text)).then_some(*text)
                }
            });
            lines.map(|line| format!("{line}\n")).collect::<String>()
        };
        assert_eq!(of(|text| DiffLine::Removed(text)), old);
        assert_eq!(of(|text| DiffLine::Added(text)), new);
    }
}
