//! Warnings about nginx's variables, which the proxy would send as they are written.

use std::collections::BTreeSet;

use crate::policy::{DirectResponse, Field, HeaderChanges, Origin, PolicyObject, template};

/// The variables that have no `_`. Any lowercase name with one counts too.
const SHORT_NAMES: [&str; 9] =
    ["args", "host", "hostname", "https", "msec", "request", "scheme", "status", "uri"];

pub(super) fn warnings(object: &PolicyObject) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |origin: &Origin, id: &str, problems: Vec<String>| {
        warnings.extend(problems.iter().map(|problem| format!("{origin}: {id} has {problem}")));
    };
    for route in object.routes() {
        let actions = &route.steering;
        let mut problems = in_header_changes(&actions.headers);
        match &actions.answer {
            Some(DirectResponse::Redirect(redirect)) => {
                let groups = route.matches.path.group_count();
                problems.extend(redirect.path.iter().flat_map(|path| in_path(path, groups)));
            }
            Some(DirectResponse::Respond(respond)) => {
                problems.extend(respond.headers.iter().filter_map(in_header));
                problems.extend(listed(variables(&respond.body)).map(|names| {
                    format!("{names} in the body of respond, which is sent literally")
                }));
            }
            None => {}
        }
        let prefix = actions.rewrite.as_ref().and_then(|rewrite| rewrite.path_prefix.as_ref());
        problems.extend(prefix.and_then(|path| in_path(path, 0)));
        warn(&route.origin, &object.id(), problems);
    }
    if let PolicyObject::Options(table) = object {
        let sites = table.options.sites.values();
        let headers = sites.clone().filter_map(|site| site.headers.as_ref());
        let mut problems: Vec<_> = headers.flat_map(in_header_changes).collect();
        for keys in sites.flat_map(|site| site.routes.values()).chain(table.options.routes.values())
        {
            // The parser has checked the groups of a path that uses any.
            let groups = if keys.uses_captures { usize::MAX } else { 0 };
            let paths = [&keys.rewrite_path, &keys.redirect_prefix].into_iter().flatten();
            problems.extend(paths.filter_map(|path| in_path(path, groups)));
        }
        warn(&table.origin, &table.table_id(), problems);
    }
    warnings
}

fn in_path(path: &str, group_count: usize) -> Option<String> {
    let missing = template::groups(path).filter(|number| *number > group_count);
    let braced = (1..=9).map(|number| format!("{{{number}}}"));
    let braced = braced.filter(|group| path.contains(&format!("${group}")));
    let names =
        listed(missing.map(|number| number.to_string()).chain(braced).chain(variables(path)))?;
    Some(format!(
        "{names} in the path {path:?}, which is sent literally: only the groups of path_regex are \
         replaced, written as $1 to $9, and only in path and query"
    ))
}

fn in_header_changes(HeaderChanges { request, response }: &HeaderChanges) -> Vec<String> {
    request.fields().chain(response.fields()).filter_map(in_header).collect()
}

fn in_header(field: &Field) -> Option<String> {
    let is_group = field.value().len() == 2 && template::groups(field.value()).count() == 1;
    let names = if is_group { field.value().to_owned() } else { listed(variables(field.value()))? };
    Some(format!(
        "{names} in the header {}, which is sent literally: a site's client_headers describe the \
         client",
        field.name()
    ))
}

fn variables(text: &str) -> impl Iterator<Item = String> {
    let is_delimiter = |letter: char| !(letter.is_ascii_lowercase() || letter == '_');
    let parts = text.split('$').skip(1).map(|part| part.trim_start_matches('{'));
    let names = parts.filter_map(move |part| part.split(is_delimiter).next());
    names.filter(|name| name.contains('_') || SHORT_NAMES.contains(name)).map(str::to_owned)
}

/// Writes each of `names` once, as a variable. Returns `None` if there are none.
fn listed(names: impl Iterator<Item = String>) -> Option<String> {
    let names: BTreeSet<_> = names.map(|name| format!("${name}")).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}
