//! How two texts differ, line by line. Pure.

/// Pairs of lines that are compared to tell two texts apart: 16 MiB of memory.
const CELLS_MAX: usize = 4 << 20;

/// A line of either text, or of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Line<'a> {
    /// In both.
    Same(&'a str),
    /// In the old one.
    Gone(&'a str),
    /// In the new one.
    New(&'a str),
}

/// The lines of both texts, in order, with as many as possible in common. Where the texts are so
/// large that this would take too long, all between their common beginning and end counts as
/// changed.
pub(crate) fn diff<'a>(old: &'a str, new: &'a str) -> Vec<Line<'a>> {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let head = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let (old_rest, new_rest) = (&old[head..], &new[head..]);
    let tail = old_rest.iter().rev().zip(new_rest.iter().rev()).take_while(|(a, b)| a == b).count();
    let (old_mid, end) = old_rest.split_at(old_rest.len() - tail);
    let new_mid = &new_rest[..new_rest.len() - tail];
    let same = |lines: &[&'a str]| lines.iter().map(|line| Line::Same(line)).collect::<Vec<_>>();
    [same(&old[..head]), middle(old_mid, new_mid), same(end)].concat()
}

fn middle<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<Line<'a>> {
    let gone = |lines: &[&'a str]| lines.iter().map(|line| Line::Gone(line)).collect::<Vec<_>>();
    let came = |lines: &[&'a str]| lines.iter().map(|line| Line::New(line)).collect::<Vec<_>>();
    if old.len().saturating_mul(new.len()) > CELLS_MAX {
        return [gone(old), came(new)].concat();
    }
    let common = common(old, new);
    let (mut out, mut a, mut b) = (Vec::new(), 0, 0);
    while a < old.len() && b < new.len() {
        if old[a] == new[b] {
            out.push(Line::Same(old[a]));
            (a, b) = (a + 1, b + 1);
        } else if common[a + 1][b] >= common[a][b + 1] {
            out.push(Line::Gone(old[a]));
            a += 1;
        } else {
            out.push(Line::New(new[b]));
            b += 1;
        }
    }
    out.extend(gone(&old[a..]));
    out.extend(came(&new[b..]));
    out
}

/// How many lines `old[a..]` and `new[b..]` have in common at most, in order, by `a` and `b`.
fn common(old: &[&str], new: &[&str]) -> Vec<Vec<u32>> {
    let mut counts = vec![vec![0; new.len() + 1]; old.len() + 1];
    for a in (0..old.len()).rev() {
        for b in (0..new.len()).rev() {
            counts[a][b] = match old[a] == new[b] {
                true => counts[a + 1][b + 1] + 1,
                false => counts[a + 1][b].max(counts[a][b + 1]),
            };
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(old: &str, new: &str) -> String {
        let mark = |line: &Line<'_>| match line {
            Line::Same(text) => format!(" {text}"),
            Line::Gone(text) => format!("-{text}"),
            Line::New(text) => format!("+{text}"),
        };
        diff(old, new).iter().map(mark).collect::<Vec<_>>().join("")
    }

    #[test]
    fn as_many_lines_as_possible_are_the_same() {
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
    fn both_texts_are_in_the_difference_whatever_their_size() {
        let text = |step: usize| (0..3000).map(|n| format!("{}\n", n * step)).collect::<String>();
        let (old, new) = (text(2), text(3));
        let all = diff(&old, &new);
        let of = |other: fn(&str) -> Line<'_>| {
            let lines = all.iter().filter_map(|line| match line {
                Line::Same(text) => Some(*text),
                Line::Gone(text) | Line::New(text) => (*line == other(text)).then_some(*text),
            });
            lines.map(|line| format!("{line}\n")).collect::<String>()
        };
        assert_eq!(of(|text| Line::Gone(text)), old);
        assert_eq!(of(|text| Line::New(text)), new);
    }
}
