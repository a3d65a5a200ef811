//! Translates the passwords of locations into the one `basic_auth` of a site.
//!
//! That has whole segments where nginx has any prefix or pattern. Where the two differ, a request
//! needs the password or is refused.

use serde_json::{Value, json};

use super::locations::Location;
use super::notes::{Gap, Notes};
use super::patterns::{Paths, starting_with};
use super::route::Route;

#[derive(Default)]
pub(super) struct Passwords {
    /// The value of `basic_auth`.
    pub(super) settings: Value,
    /// The htpasswd file.
    pub(super) file: Option<String>,
    /// The routes that follow those of exact paths.
    pub(super) routes: Vec<Route>,
}

pub(super) fn translate(all: &mut [Location<'_>], secret: &str, notes: &mut Notes) -> Passwords {
    let is_protected = |one: &&Location<'_>| one.access.password.is_some() && !one.is_closed();
    let Some(first) = all.iter().find(is_protected).and_then(|one| one.access.password.as_ref())
    else {
        return Passwords::default();
    };
    let (file, public_clients) = (first.file.to_owned(), first.public_clients.clone());
    let realm = first
        .realm
        .arg(0)
        .replace(|letter: char| !(' '..='~').contains(&letter) || "\"\\".contains(letter), "");
    let is_whole = all.iter().filter(is_protected).any(|one| one.prefix() == Some("/"));
    let (mut paths, mut routes) = (Vec::new(), Vec::new());
    for one in all.iter_mut().filter(|one| !one.is_closed()) {
        let Some(own) = &one.access.password else { continue };
        if own.file != file || own.public_clients != public_clients {
            one.gaps.push(Gap::new(
                own.realm,
                "a site has one file of users, and one list of networks",
            ));
        }
        match &one.paths {
            _ if is_whole => {}
            Paths::Exact(path) | Paths::Prefix(path) if !path.contains('*') => {
                paths.push(path.clone())
            }
            _ => one.gaps.push(Gap::new(own.realm, "basic_auth.paths takes only prefixes")),
        }
    }
    for one in all.iter().filter(is_protected).filter(|_| !is_whole) {
        if matches!(one.paths, Paths::Exact(_)) {
            notes.differs(one.source, "the paths below it need the password too");
        }
        if let Some(prefix) = one.prefix().filter(|prefix| !prefix.ends_with('/')) {
            notes.differs(
                one.source,
                &format!("paths such as {prefix}x get 403, even with a password"),
            );
            routes.push(Route::new(one.source, starting_with(prefix, "[^/].*")).responding(403));
        }
    }
    let covered = if is_whole { &["/".to_owned()][..] } else { &paths };
    let public_paths = exempt(all, covered, &mut routes, notes);
    let settings = json!({
        "secret": secret, "realm": realm, "paths": paths, "public_paths": public_paths,
        "public_clients": public_clients, "pass_password": true,
    });
    Passwords { settings, file: Some(file), routes }
}

/// Returns the `public_paths` for the locations without a password that the prefixes `covered`
/// reach, and adds the `routes` that they need.
fn exempt(
    all: &mut [Location<'_>], covered: &[String], routes: &mut Vec<Route>, notes: &mut Notes,
) -> Vec<String> {
    let is_open = |one: &Location<'_>| one.access.password.is_none() && !one.is_closed();
    let is_in_public = |one: &Location<'_>| {
        let mut public = all.iter().filter(|other| is_open(other) && can_be_exempt(other, all));
        one.parent.is_some() && public.any(|other| other.prefix() == one.parent.as_deref())
    };
    let (mut public_paths, mut gaps) = (Vec::new(), Vec::new());
    for (index, one) in all.iter().enumerate().filter(|(_, one)| is_open(one)) {
        let is_below = |path: &String| match one.paths.literal() {
            Some(own) => own.starts_with(stem(path)),
            None => may_reach(one, stem(path)),
        };
        if !covered.iter().any(is_below) || is_in_public(one) {
            continue;
        }
        let Some(path) = one.paths.literal().filter(|_| can_be_exempt(one, all)) else {
            match one.scope.get("auth_basic").filter(|realm| realm.arg(0) == "off") {
                Some(off) => gaps.push((
                    index,
                    Gap::new(off, "basic_auth.public_paths cannot exempt exactly this location"),
                )),
                None => notes.differs(
                    one.source,
                    "it needs the password too, within what basic_auth covers",
                ),
            }
            continue;
        };
        public_paths.push(path.to_owned());
        routes.extend(one.slash_redirect(all, true));
        if one.prefix().is_none() {
            notes.differs(one.source, "the paths below it get 403, because they need no password");
            routes
                .push(Route::new(one.source, starting_with(stem(path), "(/.*)?")).responding(403));
        }
    }
    gaps.into_iter().for_each(|(index, gap)| all[index].gaps.push(gap));
    public_paths
}

/// Returns whether the location of a `pattern` may get a path that begins with `path`.
fn may_reach(pattern: &Location<'_>, path: &str) -> bool {
    let is_related = |parent: &str| parent.starts_with(path) || path.starts_with(parent);
    pattern.parent.as_deref().is_none_or(is_related)
}

/// Returns whether no protected location gets a request that `public_paths` would exempt for `own`.
fn can_be_exempt(own: &Location<'_>, all: &[Location<'_>]) -> bool {
    let path = stem(own.paths.literal().unwrap_or_default());
    let mut protected =
        all.iter().filter(|other| other.access.password.is_some() && !other.is_closed());
    !path.is_empty()
        && !path.contains('*')
        && !path.ends_with("/.")
        && protected.all(|other| match other.paths.literal() {
            Some(theirs) => !theirs.starts_with(path),
            None => {
                own.prefix().is_none() || own.is_early && !other.is_early || !may_reach(other, path)
            }
        })
}

fn stem(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}
