//! Declares a policy key once, for the parser, the printer, the feature level and older agents.

use crate::feature::Feature;
use crate::tomltext::{Table, TomlReader, Value};

/// A TOML key that is stored in one field of `T`.
pub(crate) struct Key<T> {
    pub(super) name: &'static str,
    pub(super) feature: Feature,
    pub(super) read: fn(&mut TomlReader<'_>, &Value<'_>, &mut T),
    pub(super) print: fn(&T) -> String,
    pub(super) is_set: fn(&T) -> bool,
    pub(super) clear: fn(&mut T),
}

/// Declares the key `$name`, which is stored in `$field`. It is unset while that has its default.
///
/// `$read` gets the reader, the key's name and its value, and returns `None` after it has reported
/// an error. `$print` returns the field as a TOML value. A trailing `optional` says that the field
/// is an `Option` of what they return and take.
macro_rules! key {
    ($name:literal, $field:ident, $feature:ident, $read:expr, $print:expr) => {
        $crate::policy::keys::Key {
            name: $name,
            feature: $crate::feature::Feature::$feature,
            read: |reader, value, all| all.$field = $read(reader, $name, value).unwrap_or_default(),
            print: |all| $print(&all.$field),
            is_set: |all| all.$field != Self::default().$field,
            clear: |all| all.$field = Self::default().$field,
        }
    };
    ($name:literal, $field:ident, $feature:ident, $read:expr, $print:expr, optional) => {
        $crate::policy::keys::Key {
            name: $name,
            feature: $crate::feature::Feature::$feature,
            read: |reader, value, all| all.$field = $read(reader, $name, value),
            print: |all| all.$field.as_ref().map($print).unwrap_or_default(),
            is_set: |all| all.$field.is_some(),
            clear: |all| all.$field = None,
        }
    };
}

pub(super) use key;

/// A struct whose fields are policy keys.
pub(crate) trait KeyTable: Default + 'static {
    /// The keys, in the order in which they are printed.
    const KEYS: &'static [Key<Self>];

    fn names() -> impl Iterator<Item = &'static str> + Clone {
        Self::KEYS.iter().map(|key| key.name)
    }

    /// Reads the keys that `table` has. The caller reports unknown ones.
    fn read(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Self {
        let mut all = Self::default();
        for key in Self::KEYS {
            table.get(key.name).into_iter().for_each(|value| (key.read)(reader, value, &mut all));
        }
        all
    }

    /// Returns the keys that are set, each with its value as TOML.
    fn pairs(&self) -> Vec<(&'static str, String)> {
        self.set_keys().map(|key| (key.name, (key.print)(self))).collect()
    }

    /// Returns the features of the keys that are set.
    fn key_features(&self) -> impl Iterator<Item = Feature> {
        self.set_keys().map(|key| key.feature)
    }

    /// Unsets the keys that an agent at `level` does not know. Returns whether that agent must
    /// reject the requests to which they apply.
    fn lower_keys(&mut self, level: u32) -> bool {
        let denies = self.key_features().any(|feature| feature.denies_at(level));
        for key in Self::KEYS.iter().filter(|key| !key.feature.is_supported_at(level)) {
            (key.clear)(self);
        }
        denies
    }

    fn has_keys(&self) -> bool {
        self.set_keys().next().is_some()
    }

    fn set_keys(&self) -> impl Iterator<Item = &'static Key<Self>> {
        Self::KEYS.iter().filter(|key| (key.is_set)(self))
    }
}
