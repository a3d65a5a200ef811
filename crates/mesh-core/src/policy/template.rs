//! Fills in the groups of `path_regex`, `$1` to `$9`, in the paths and queries of rewrites and
//! redirects. A client's text cannot leave the place of its variable.

use super::{PathMatch, Redirect, Rewrite, RouteOptions};
use crate::path::{self, Escapes, PathError};

/// Stands for the query of the request.
const ARGS: &str = "$args";

/// Returns the numbers of the groups that `template` refers to.
pub(super) fn groups(template: &str) -> impl Iterator<Item = usize> {
    template.split('$').skip(1).filter_map(|part| Some(split_group(part)?.0))
}

/// Splits what follows a `$` into the number of a group and the rest.
fn split_group(part: &str) -> Option<(usize, &str)> {
    let (digit, rest) = part.split_at_checked(1)?;
    Some((digit.parse().ok().filter(|number| *number > 0)?, rest))
}

fn expand(template: &str, captures: &[&str], escape: fn(&str) -> String) -> String {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match split_group(part).and_then(|(number, rest)| Some((captures.get(number)?, rest))) {
            Some((capture, rest)) => text.extend([&escape(capture), rest]),
            None => text.extend(["$", part]),
        }
    }
    text
}

impl PathMatch {
    /// Returns the number of groups of a regex.
    pub(super) fn group_count(&self) -> usize {
        if let Self::Regex(pattern) = self { pattern.group_count() } else { 0 }
    }

    fn captures<'a>(&self, path: &'a str) -> Vec<&'a str> {
        if let Self::Regex(pattern) = self { pattern.captures(path) } else { Vec::new() }
    }
}

impl RouteOptions {
    /// Returns the new canonical path of a request for `path`, which `matched` matches, if `rewrite`
    /// changes it.
    ///
    /// # Errors
    /// Fails if the result is invalid, or if a capture would form a dot segment.
    pub fn rewritten_path(
        &self, rewrite: &Rewrite, matched: &PathMatch, path: &str,
    ) -> Result<Option<String>, PathError> {
        match &self.rewrite_path {
            Some(template) => self.expand_path(template, matched, path).map(Some),
            None => rewrite.path(matched, path),
        }
    }

    /// Returns `redirect` with the captures of `path` in its own path.
    ///
    /// # Errors
    /// Fails like `rewritten_path`.
    pub fn expand_redirect(
        &self, redirect: &Redirect, matched: &PathMatch, path: &str,
    ) -> Result<Redirect, PathError> {
        let expanded = redirect.path.as_ref().map(|to| self.expand_path(to, matched, path));
        Ok(Redirect { path: expanded.transpose()?, ..redirect.clone() })
    }

    /// Returns the query after the route's rewrite or redirect. Like `sent`, it is empty or begins
    /// with `?`.
    pub fn query_suffix(&self, matched: &PathMatch, path: &str, sent: &str) -> String {
        let Some(template) = self.rewrite_query.as_ref().or(self.redirect_query.as_ref()) else {
            return sent.to_owned();
        };
        // A canonical path has no other character with a meaning in a query.
        let escape = |text: &str| text.replace('&', "%26").replace('=', "%3D").replace(';', "%3B");
        let captures = matched.captures(path);
        let parameters = template.split('&').map(|parameter| match parameter {
            ARGS => sent.strip_prefix('?').unwrap_or(sent).to_owned(),
            _ => expand(parameter, &captures, escape),
        });
        let query = Vec::from_iter(parameters.filter(|parameter| !parameter.is_empty())).join("&");
        if query.is_empty() { query } else { format!("?{query}") }
    }

    fn expand_path(
        &self, template: &str, matched: &PathMatch, path: &str,
    ) -> Result<String, PathError> {
        if !self.uses_captures {
            return Ok(template.to_owned());
        }
        let expanded = expand(template, &matched.captures(path), str::to_owned);
        let decoded = expanded.to_ascii_lowercase().replace("%2e", ".");
        if decoded.split('/').any(|segment| segment == "..") {
            return Err(PathError::AboveRoot);
        }
        // This also merges slashes, which a browser would take for the start of another host.
        Ok(path::canonical_with(&expanded, &Escapes::ALL)?.into_owned())
    }
}

/// Returns whether `template` is a query whose only variables are groups and a whole `$args`.
pub(super) fn is_query(template: &str) -> bool {
    let has_only_groups = |text: &str| groups(text).count() == text.matches('$').count();
    template.len() <= path::PATH_LEN_MAX
        && !template.starts_with('?')
        && template.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#')
        && template.split('&').all(|parameter| parameter == ARGS || has_only_groups(parameter))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::policy::Pattern;

    fn regex(text: &str) -> PathMatch {
        PathMatch::Regex(Pattern::from(text.to_owned()))
    }

    #[test]
    fn stored_path_without_the_flag_stays_literal() {
        for (uses_captures, expected) in [(false, "/u/$1$2/$3"), (true, "/u/ann/$3")] {
            let keys = RouteOptions { uses_captures, ..RouteOptions::default() };
            let path = keys.expand_path("/u/$1$2/$3", &regex("/~([a-z]+)(!)?"), "/~ann");
            assert_eq!(path.as_deref(), Ok(expected));
        }
    }

    #[test]
    fn capture_cannot_add_a_parameter() {
        for (template, sent, expected) in [
            ("id=$1&$args", "?a=$1", "?id=7%26admin%3D1&a=$1"),
            ("$args&v=2", "", "?v=2"),
            ("", "?a=1", ""),
        ] {
            let keys = RouteOptions { rewrite_query: Some(template.into()), ..Default::default() };
            assert_eq!(keys.query_suffix(&regex("/(.*)"), "/7&admin=1", sent), expected);
        }
    }

    proptest! {
        #[test]
        fn capture_stays_below_its_prefix(rest in "([./a]|%2F|%5C){0,6}", prefix in "/(s/)?") {
            let sent = format!("/files{rest}");
            let Ok(sent) = path::canonical_with(&sent, &Escapes::ALL) else { return Ok(()) };
            let keys = RouteOptions { uses_captures: true, ..RouteOptions::default() };
            if let Ok(path) = keys.expand_path(&format!("{prefix}$1"), &regex("/files(.*)"), &sent) {
                prop_assert!(path.starts_with(&prefix) && !path.starts_with("//"), "{}", path);
            }
        }
    }
}
