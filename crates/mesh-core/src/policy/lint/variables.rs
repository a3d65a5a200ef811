//! Warnings about nginx's variables, which the proxy would send as they are written.

use std::collections::BTreeSet;

use crate::policy::{
    DirectResponse, Field, HeaderChanges, Origin, PathMatch, PolicyObject, Route, template,
};

/// The variables that have no `_`. Any lowercase name with one counts too.
const SHORT_NAMES: [&str; 9] =
    ["args", "host", "hostname", "https", "msec", "request", "scheme", "status", "uri"];

pub(super) struct VariableLinter<'a> {
    /// The named groups of every `path_regex`, which nginx would define as variables.
    group_names: BTreeSet<&'a str>,
}

impl<'a> VariableLinter<'a> {
    pub(super) fn new(context: &[&'a PolicyObject]) -> Self {
        let mut group_names = BTreeSet::new();
        for route in context.iter().flat_map(|object| object.routes()) {
            if let PathMatch::Regex(pattern) = &route.matches.path {
                group_names.extend(pattern.group_names());
            }
        }
        Self { group_names }
    }

    pub(super) fn warnings(&self, object: &PolicyObject) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |origin: &Origin, id: &str, problems: Vec<String>| {
            warnings.extend(problems.iter().map(|problem| format!("{origin}: {id} has {problem}")));
        };
        for route in object.routes() {
            warn(&route.origin, &object.id(), self.in_route(route));
        }
        if let PolicyObject::Options(table) = object {
            let sites = table.options.sites.values();
            let headers = sites.clone().filter_map(|site| site.headers.as_ref()).flat_map(fields);
            let mut problems = Vec::from_iter(headers.filter_map(|field| self.in_header(field, 0)));
            let of_sites = sites.flat_map(|site| site.routes.values());
            for keys in of_sites.chain(table.options.routes.values()) {
                // The parser has checked the groups of a path that uses any.
                let groups = if keys.uses_captures { usize::MAX } else { 0 };
                let paths = [&keys.rewrite_path, &keys.redirect_prefix].into_iter().flatten();
                problems.extend(paths.filter_map(|path| self.in_path(path, groups)));
            }
            warn(&table.origin, &table.table_id(), problems);
        }
        warnings
    }

    fn in_route(&self, route: &Route) -> Vec<String> {
        let actions = &route.steering;
        // Only text with a `$` needs the regex to be compiled.
        let groups =
            |text: &str| if text.contains('$') { route.matches.path.group_count() } else { 0 };
        let in_header = |field: &Field| self.in_header(field, groups(field.value()));
        let mut problems = Vec::from_iter(fields(&actions.headers).filter_map(in_header));
        match &actions.answer {
            Some(DirectResponse::Redirect(redirect)) => {
                problems
                    .extend(redirect.path.iter().flat_map(|path| self.in_path(path, groups(path))));
            }
            Some(DirectResponse::Respond(respond)) => {
                problems.extend(respond.headers.iter().filter_map(in_header));
                problems.extend(listed(self.in_text(&respond.body, groups(&respond.body))).map(
                    |names| format!("{names} in the body of respond, which is sent literally"),
                ));
            }
            None => {}
        }
        let prefix = actions.rewrite.as_ref().and_then(|rewrite| rewrite.path_prefix.as_ref());
        problems.extend(prefix.and_then(|path| self.in_path(path, 0)));
        problems
    }

    fn in_path(&self, path: &str, group_count: usize) -> Option<String> {
        let missing = template::groups(path).filter(|number| *number > group_count);
        let groups = missing.map(|number| number.to_string()).chain(braced_groups(path));
        let names = listed(groups.chain(self.variables(path)))?;
        Some(format!(
            "{names} in the path {path:?}, which is sent literally: only the groups of path_regex \
             are replaced, written as $1 to $9, and only in path and query"
        ))
    }

    fn in_header(&self, field: &Field, group_count: usize) -> Option<String> {
        // Any word counts, because `map` and `set` define variables mostly for headers.
        let words = field.value().split(|letter| letter != '$' && is_delimiter(letter));
        let own = words.filter_map(|word| word.strip_prefix('$')).filter(|name| {
            name.starts_with(|letter: char| letter.is_ascii_alphabetic()) && !name.contains('$')
        });
        let names = listed(self.in_text(field.value(), group_count).chain(own.map(str::to_owned)))?;
        Some(format!(
            "{names} in the header {}, which is sent literally: a site's client_headers describe \
             the client, and redirect.path can use groups",
            field.name()
        ))
    }

    /// Returns the variables in `text`, where nothing is replaced. `$5` may be a price, so it counts
    /// only if it stands alone or the route has that group, and `$15` or `$1.50` never does.
    fn in_text(&self, text: &str, group_count: usize) -> impl Iterator<Item = String> {
        let numbers = text.split('$').skip(1).filter_map(|part| {
            let number =
                part.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next()?;
            number.trim_end_matches('.').parse::<usize>().ok()
        });
        let groups =
            numbers.filter(move |number| (1..=group_count).contains(number) || text.len() == 2);
        groups
            .map(|number| number.to_string())
            .chain(braced_groups(text))
            .chain(self.variables(text))
    }

    fn variables(&self, text: &str) -> impl Iterator<Item = String> {
        let parts = text.split('$').skip(1).map(|part| part.trim_start_matches('{'));
        let names = parts.filter_map(|part| part.split(is_delimiter).next());
        names.filter(|name| is_built_in(name) || self.group_names.contains(name)).map(str::to_owned)
    }
}

fn is_delimiter(letter: char) -> bool {
    !(letter.is_ascii_alphanumeric() || letter == '_')
}

fn braced_groups(text: &str) -> impl Iterator<Item = String> {
    (1..=9)
        .map(|number| format!("{{{number}}}"))
        .filter(|group| text.contains(&format!("${group}")))
}

fn is_built_in(name: &str) -> bool {
    let is_lowercase = name.starts_with(|letter: char| letter.is_ascii_lowercase());
    SHORT_NAMES.contains(&name) || is_lowercase && name.contains('_')
}

fn fields(HeaderChanges { request, response }: &HeaderChanges) -> impl Iterator<Item = &Field> {
    request.fields().chain(response.fields())
}

/// Writes each of `names` once, as a variable. Returns `None` if there are none.
fn listed(names: impl Iterator<Item = String>) -> Option<String> {
    let names: BTreeSet<_> = names.map(|name| format!("${name}")).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}
