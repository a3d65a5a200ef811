//! Maps systemd units to their cgroup paths.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::{UNIT_NAME_LEN_MAX, UNIT_PATH_LEN_MAX};

/// The full cgroup v2 path of a unit, such as `/system.slice/web.service`.
///
/// A value is an absolute path of at most 4095 bytes, other than the root, with no empty, `.` or
/// `..` parts. It is parsed from such a path or from the name of a system unit:
///
/// - `web.service` is `/system.slice/web.service`.
/// - `web@1.service` is `/system.slice/system-web.slice/web@1.service`.
/// - `shop-web.slice` is `/shop.slice/shop-web.slice`.
///
/// A unit that sets `Slice=`, or that belongs to a user manager, must be given as a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UnitPath(String);

/// Why a string is not a valid unit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidUnit {
    /// The path is the root or has an invalid part.
    #[error("unit path {text:?} is no cgroup, expected one such as /system.slice/web.service")]
    Path {
        /// The input.
        text: String,
    },
    /// The name is not that of a service, scope or slice.
    #[error(
        "unit {text:?} is no service, scope or slice, expected a name such as web.service, or a full path"
    )]
    Kind {
        /// The input.
        text: String,
    },
    /// A template, which never runs itself.
    #[error("unit {text:?} is a template, expected an instance such as web@1.service")]
    Template {
        /// The input.
        text: String,
    },
    /// The input is too long.
    #[error("unit has {len} bytes, expected at most {max}")]
    Length {
        /// The length in bytes.
        len: usize,
        /// The limit for a path or a name, whichever was given.
        max: usize,
    },
    /// A character that systemd does not allow in unit names.
    #[error(
        "unit {text:?} has {found:?}, expected letters, digits and ':', '-', '_', '.', '\\', '@'"
    )]
    Char {
        /// The input.
        text: String,
        /// The character.
        found: char,
    },
}

impl UnitPath {
    /// Returns the path, with its leading slash.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the cgroup at `path` is this unit's or is nested in it.
    pub fn holds(&self, path: &str) -> bool {
        // Requiring the slash stops `web.service-evil` from matching `web.service`.
        path.strip_prefix(self.0.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl FromStr for UnitPath {
    type Err = InvalidUnit;

    fn from_str(text: &str) -> Result<Self, InvalidUnit> {
        if text.starts_with('/') { parse_path(text) } else { parse_name(text) }.map(Self)
    }
}

impl TryFrom<String> for UnitPath {
    type Error = InvalidUnit;

    fn try_from(text: String) -> Result<Self, InvalidUnit> {
        text.parse()
    }
}

impl From<UnitPath> for String {
    fn from(unit: UnitPath) -> Self {
        unit.0
    }
}

impl fmt::Display for UnitPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn parse_path(text: &str) -> Result<String, InvalidUnit> {
    if text.len() > UNIT_PATH_LEN_MAX {
        return Err(InvalidUnit::Length { len: text.len(), max: UNIT_PATH_LEN_MAX });
    }
    let impossible = |part: &str| matches!(part, "" | "." | "..") || part.contains('\0');
    if text[1..].split('/').any(impossible) {
        return Err(InvalidUnit::Path { text: text.to_owned() });
    }
    Ok(text.to_owned())
}

fn parse_name(text: &str) -> Result<String, InvalidUnit> {
    if text.len() > UNIT_NAME_LEN_MAX {
        return Err(InvalidUnit::Length { len: text.len(), max: UNIT_NAME_LEN_MAX });
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c);
    if let Some(found) = text.chars().find(|&c| !allowed(c)) {
        return Err(InvalidUnit::Char { text: text.to_owned(), found });
    }
    let invalid_kind = || InvalidUnit::Kind { text: text.to_owned() };
    if let Some(stem) = text.strip_suffix(".slice") {
        return slice_path(stem).ok_or_else(invalid_kind);
    }
    if text.strip_suffix(".mount").is_some_and(|stem| !stem.is_empty()) {
        return Ok(format!("/system.slice/{}", cgroup_name(text)));
    }
    let stem = text.strip_suffix(".service").or_else(|| text.strip_suffix(".scope"));
    let stem = stem.filter(|stem| !stem.is_empty()).ok_or_else(invalid_kind)?;
    match stem.split_once('@') {
        None => Ok(format!("/system.slice/{}", cgroup_name(text))),
        Some(("", _)) => Err(invalid_kind()),
        Some((_, "")) => Err(InvalidUnit::Template { text: text.to_owned() }),
        Some((prefix, _)) => {
            let slice = escape(prefix);
            Ok(format!("/system.slice/system-{slice}.slice/{}", cgroup_name(text)))
        }
    }
}

/// Returns the path of the slice `stem`. Each `-` adds a level of nesting (systemd.slice(5)).
fn slice_path(stem: &str) -> Option<String> {
    let ends = stem.match_indices('-').map(|(at, _)| at).chain([stem.len()]);
    let outer: Vec<String> = ends.map(|end| format!("{}.slice", &stem[..end])).collect();
    let is_valid = stem.split('-').all(|part| !part.is_empty());
    is_valid.then(|| outer.iter().map(|name| format!("/{}", cgroup_name(name))).collect())
}

/// Escapes a template's prefix for use in its slice name, where `-` would mean nesting
/// (systemd-escape(1)).
fn escape(prefix: &str) -> String {
    let mut escaped = String::with_capacity(prefix.len());
    for (at, c) in prefix.char_indices() {
        match c {
            '-' | '\\' => escaped.push_str(&format!("\\x{:02x}", u32::from(c))),
            '.' if at == 0 => escaped.push_str("\\x2e"),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Returns a unit's directory name. It gets a `_` prefix if it could be confused with one of the
/// kernel's files.
fn cgroup_name(unit: &str) -> Cow<'_, str> {
    let is_controller_name =
        unit.split_once('.').is_some_and(|(first, _)| CONTROLLERS.contains(&first));
    if is_controller_name || unit.starts_with(['_', '.']) {
        Cow::Owned(format!("_{unit}"))
    } else {
        Cow::Borrowed(unit)
    }
}

const CONTROLLERS: [&str; 9] =
    ["cgroup", "cpu", "cpuacct", "cpuset", "io", "blkio", "memory", "devices", "pids"];

/// Returns whether `text` is a numeric ID or a user name that useradd(8) accepts, allowing dots and
/// uppercase.
pub(crate) fn is_user(text: &str) -> bool {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    (1..=32).contains(&text.len()) && text.bytes().all(inner) && !text.starts_with(['-', '.'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_paths_become_cgroup_paths() {
        let cases = [
            ("web.service", "/system.slice/web.service"),
            ("my-web.service", "/system.slice/my-web.service"),
            ("web@1.service", "/system.slice/system-web.slice/web@1.service"),
            ("web@a@b.service", "/system.slice/system-web.slice/web@a@b.service"),
            ("my-web@1.service", r"/system.slice/system-my\x2dweb.slice/my-web@1.service"),
            (r"a\x2db@1.service", r"/system.slice/system-a\x5cx2db.slice/a\x2db@1.service"),
            ("memory.service", "/system.slice/_memory.service"),
            ("memory-hog.service", "/system.slice/memory-hog.service"),
            ("_x.service", "/system.slice/__x.service"),
            ("docker-4f2a.scope", "/system.slice/docker-4f2a.scope"),
            ("shop.slice", "/shop.slice"),
            ("shop-web-1.slice", "/shop.slice/shop-web.slice/shop-web-1.slice"),
            ("/batch.slice/web.service", "/batch.slice/web.service"),
            ("/user.slice/user@1.service/x", "/user.slice/user@1.service/x"),
        ];
        for (text, want) in cases {
            let unit = text.parse::<UnitPath>();
            assert_eq!(unit.as_ref().map(UnitPath::as_str), Ok(want), "{text}");
            // A parsed path parses to itself.
            assert_eq!(want.parse::<UnitPath>(), unit, "{text}");
        }
    }

    #[test]
    fn invalid_units_report_the_cause() {
        let path = |text: &str| InvalidUnit::Path { text: text.to_owned() };
        let kind = |text: &str| InvalidUnit::Kind { text: text.to_owned() };
        let long = format!("{}.service", "a".repeat(248));
        let cases = [
            ("", kind("")),
            ("web", kind("web")),
            (".service", kind(".service")),
            ("@1.service", kind("@1.service")),
            ("web.timer", kind("web.timer")),
            ("-.slice", kind("-.slice")),
            ("a--b.slice", kind("a--b.slice")),
            (".scope", kind(".scope")),
            ("web@.service", InvalidUnit::Template { text: "web@.service".to_owned() }),
            ("a/b.service", InvalidUnit::Char { text: "a/b.service".to_owned(), found: '/' }),
            (&long, InvalidUnit::Length { len: 256, max: 255 }),
            ("/", path("/")),
            ("/a/", path("/a/")),
            ("//a", path("//a")),
            ("/a/../b", path("/a/../b")),
            ("/a/./b", path("/a/./b")),
        ];
        for (text, want) in cases {
            assert_eq!(text.parse::<UnitPath>(), Err(want), "{text}");
        }
        assert!(long[1..].parse::<UnitPath>().is_ok(), "the longest name");
    }
}
