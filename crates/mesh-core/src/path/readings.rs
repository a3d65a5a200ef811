//! Every path that an application could take a request's path for, canonical or not.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::escapes::{DELIMITER_STEPS, has_overlong_form, without_double_encoding};
use super::{Escapes, PATH_LEN_MAX, decode, resolve};

/// A path with more readings is made to confuse. Ordinary ones have a few.
const READINGS_MAX: usize = 48;

/// Returns the readings of `path` as it was sent: with or without decoding its escapes, dropping
/// its parameters, merging its slashes and resolving its dot segments, in any order.
///
/// Returns `None` for a path that is not worth that doubt: it has a broken escape, a control
/// character, an overlong UTF-8 form or too many readings, or one of those climbs above the root.
pub(crate) fn readings(path: &str) -> Option<BTreeSet<String>> {
    let mut ascii = String::with_capacity(path.len());
    for letter in path.chars() {
        match letter.is_ascii() {
            true => ascii.push(letter),
            false => write!(ascii, "%{:02X}", u8::try_from(letter).ok()?).ok()?,
        }
    }
    (ascii.starts_with('/') && ascii.len() <= PATH_LEN_MAX).then_some(())?;
    let decoded = |text: &str| decode(text.as_bytes(), &Escapes::ALL).ok();
    let mut pending = vec![decoded(&ascii)?, decoded(&ascii.replace('+', "%20"))?, ascii];
    let mut found = BTreeSet::new();
    while let Some(next) = pending.pop() {
        if found.contains(&next) {
            continue;
        } else if found.len() == READINGS_MAX || has_overlong_form(&next) {
            return None;
        }
        pending.extend(DELIMITER_STEPS.iter().map(|step| step(&next)));
        let decoded_again = without_double_encoding(&next);
        decoded(&decoded_again)?;
        // A space, which no reading has, keeps an empty segment from being merged.
        let unmerged = resolve(&next.replace("//", "/ /").replace("//", "/ /")).ok()?;
        pending.extend([decoded_again, resolve(&next).ok()?, unmerged.replace(' ', "")]);
        pending.push(next.replace("//", "/"));
        found.insert(next);
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_include_those_of_common_servers() {
        for (sent, expected) in [
            ("/a%2fb", &["/a%2fb", "/a%2Fb", "/a/b"][..]),
            ("/a//../b", &["/a//../b", "/a/b", "/b"]),
            ("/a/%2e%2e;x/b", &["/a/..;x/b", "/b"]),
            ("/a/..%255Cb", &["/a/..%5Cb", "/b"]),
            ("/a+b\u{e9}", &["/a%2Bb%E9", "/a%20b%E9"]),
        ] {
            let found = readings(sent).unwrap();
            assert!(expected.iter().all(|path| found.contains(*path)), "{sent}: {found:?}");
        }
    }

    #[test]
    fn hostile_paths_have_no_readings() {
        for sent in ["/%zz", "/a%00", "/a%250a", "/..%2Fa", "/%C0%AE", "/a#b", "a"] {
            assert_eq!(readings(sent), None, "{sent}");
        }
    }
}
