//! Reads typed values from settings, reporting all problems at once.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::{NamedTable, SettingProblem, Settings, SettingsError};

/// Reads typed values from settings and collects the problems.
#[derive(Debug)]
pub struct Reader<'a> {
    settings: &'a Settings,
    problems: Vec<SettingProblem>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for `settings`.
    pub fn new(settings: &'a Settings) -> Self {
        Self { settings, problems: Vec::new() }
    }

    /// Returns `value` if there were no problems.
    ///
    /// # Errors
    /// Returns all problems that were recorded.
    pub fn finish<T>(self, value: Option<T>) -> Result<T, SettingsError> {
        match value {
            Some(value) if self.problems.is_empty() => Ok(value),
            Some(_) | None => Err(SettingsError(self.problems)),
        }
    }

    /// Returns the raw value of the setting `name`. Lists are joined with commas.
    pub fn text(&self, name: &str) -> Option<&'a str> {
        self.settings.text(name)
    }

    /// Parses the setting `name` with `read`, which returns `None` for an invalid value. The error
    /// shows `expected`, followed by the setting's example.
    pub fn value<T>(
        &mut self, name: &'static str, expected: &str, read: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.settings.text(name)?;
        if let Some(value) = read(text) {
            return Some(value);
        }
        let example = self.settings.table.find(name).map_or("", |key| key.example);
        self.refuse(name, format!("{name} is {text:?}, expected {expected} {example}"))
    }

    /// Parses the setting `name` with `FromStr`.
    pub fn parsed<T: FromStr>(&mut self, name: &'static str, expected: &str) -> Option<T> {
        self.value(name, expected, |text| text.parse().ok())
    }

    /// Parses the setting `name` as an absolute path.
    pub fn path(&mut self, name: &'static str) -> Option<PathBuf> {
        let absolute = |text: &str| text.starts_with('/').then(|| PathBuf::from(text));
        self.value(name, "an absolute path such as", absolute)
    }

    /// Parses the setting `name` in any case. It defaults to the first label of the host name `host`.
    pub fn name_or_host<T: FromStr<Err: std::fmt::Display>>(
        &mut self, name: &'static str, host: &str, what: &str,
    ) -> Option<T> {
        if let Some(text) = self.settings.text(name) {
            return match text.to_ascii_lowercase().parse() {
                Ok(value) => Some(value),
                Err(error) => self.refuse(name, format!("{error}")),
            };
        }
        let found = host_label(host).parse().ok();
        if found.is_none() {
            self.missing(format!(
                "{name} is not set, and the host name {host:?} is not a valid {what}"
            ));
        }
        found
    }

    /// Records `message` as a problem with the setting `name`.
    pub fn refuse<T>(&mut self, name: &'static str, message: String) -> Option<T> {
        let problem = match self.settings.table.find(name) {
            Some(key) => self.settings.problem_for(key, message),
            None => SettingProblem::Missing(message),
        };
        self.problems.push(problem);
        None
    }

    /// Returns the tables of the setting `name`. Empty if it is a string or not set.
    pub fn tables(&self, name: &str) -> &'a [NamedTable] {
        self.settings.tables.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Records `message` as a problem with `key` in `table`, or with the whole table.
    pub fn refuse_in<T>(
        &mut self, table: &NamedTable, key: Option<&str>, message: String,
    ) -> Option<T> {
        let given = key.and_then(|key| table.values.get(key)).and_then(|given| given.span.clone());
        self.problems.push(self.settings.at(given.unwrap_or_else(|| table.span.clone()), message));
        None
    }

    /// Records that a required setting is missing.
    pub fn missing(&mut self, message: String) {
        self.problems.push(SettingProblem::Missing(message));
    }
}

/// Returns the first label of a host name in lower case, with hyphens for underscores:
/// `Web_7.corp.example` becomes `web-7`.
pub fn host_label(host: &str) -> String {
    host.split('.').next().unwrap_or("").to_lowercase().replace('_', "-")
}

/// Parses a number within `bounds`.
pub fn within(text: &str, bounds: RangeInclusive<usize>) -> Option<usize> {
    text.parse().ok().filter(|number| bounds.contains(number))
}

/// Parses a duration such as `100ms` or `5s` within `bounds`.
pub fn duration(text: &str, bounds: RangeInclusive<Duration>) -> Option<Duration> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let found = Duration::from_millis(mesh_core::time::parse_millis(unsigned)?);
    bounds.contains(&found).then_some(found)
}

/// Returns whether `text` is `host:port` with a nonzero port, and at most 300 bytes long.
pub fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let plain = |b: u8| b.is_ascii_alphanumeric() || b".-[]:".contains(&b);
    !host.is_empty()
        && text.len() <= 300
        && host.bytes().all(plain)
        && port.parse::<u16>().is_ok_and(|port| port != 0)
}
