//! Command-line options of the form `--name value`, each given at most once.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

/// The options that have not been consumed yet.
#[derive(Debug, Default)]
pub struct Args(BTreeMap<String, String>);

impl Args {
    /// Parses `--name value` pairs.
    ///
    /// # Errors
    /// Fails on any other argument, or on a repeated option.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut found = BTreeMap::new();
        while let Some(word) = words.next() {
            let name = word.strip_prefix("--").ok_or(format!("{word:?} is not an option"))?;
            let value = words.next().ok_or(format!("{word} has no value"))?;
            if found.insert(name.to_owned(), value).is_some() {
                return Err(format!("{word} is given twice"));
            }
        }
        Ok(Self(found))
    }

    /// Takes an option as a string, with the default `unset`.
    pub fn text(&mut self, name: &str, unset: &str) -> String {
        self.0.remove(name).unwrap_or_else(|| unset.to_owned())
    }

    /// Takes an option as a number, with the default `unset`.
    ///
    /// # Errors
    /// Fails if the value is not a valid number.
    pub fn number<T: FromStr>(&mut self, name: &str, unset: T) -> Result<T, String>
    where
        T::Err: Display,
    {
        let Some(text) = self.0.remove(name) else { return Ok(unset) };
        text.parse().map_err(|error| format!("--{name} {text:?}: {error}"))
    }

    /// Checks that all options have been consumed.
    ///
    /// # Errors
    /// Fails on an option that the test does not have.
    pub fn end(self) -> Result<(), String> {
        match self.0.into_keys().next() {
            Some(name) => Err(format!("there is no option --{name}")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Args;

    fn parse(words: &[&str]) -> Result<Args, String> {
        Args::parse(words.iter().map(|word| (*word).to_owned()))
    }

    #[test]
    fn options_are_consumed_once() {
        let mut args = parse(&["--seed", "7", "--out", "x.json"]).unwrap();
        assert_eq!(args.number("seed", 1u64), Ok(7));
        assert_eq!(args.number("minutes", 20u64), Ok(20));
        assert_eq!(args.text("out", "y.json"), "x.json");
        assert_eq!(args.end(), Ok(()));
    }

    #[test]
    fn malformed_options_are_rejected() {
        for words in [&["seed"][..], &["--seed"], &["--seed", "1", "--seed", "2"]] {
            assert!(parse(words).is_err(), "{words:?}");
        }
        assert!(parse(&["--seed", "x"]).unwrap().number("seed", 1u64).is_err());
        assert!(parse(&["--sed", "1"]).unwrap().end().is_err());
    }
}
