//! Warnings about nginx's variables, which the proxy would send as they are written.

use crate::policy::{DirectResponse, HeaderChanges, Origin, PolicyObject, template};

/// The variables that have no `_`. Any lowercase name with one counts too.
const SHORT_NAMES: [&str; 9] =
    ["args", "host", "hostname", "https", "msec", "request", "scheme", "status", "uri"];

pub(super) fn warnings(object: &PolicyObject) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |origin: &Origin, id: &str, problem: Option<String>| {
        warnings.extend(problem.map(|problem| format!("{origin}: {id} has {problem}")));
    };
    for route in object.routes() {
        let actions = &route.steering;
        let redirected = match &actions.answer {
            Some(DirectResponse::Redirect(redirect)) => redirect.path.as_deref(),
            Some(DirectResponse::Respond(_)) | None => None,
        };
        let problem = (redirected.and_then(|path| in_path(path, route.matches.path.group_count())))
            .or_else(|| in_path(actions.rewrite.as_ref()?.path_prefix.as_ref()?, 0));
        for problem in [problem, in_headers(&actions.headers)] {
            warn(&route.origin, &object.id(), problem);
        }
    }
    if let PolicyObject::Options(table) = object {
        let sites = table.options.sites.values();
        for headers in sites.clone().filter_map(|site| site.headers.as_ref()) {
            warn(&table.origin, &table.table_id(), in_headers(headers));
        }
        for keys in sites.flat_map(|site| site.routes.values()).chain(table.options.routes.values())
        {
            // The parser has checked the groups of a path that uses any.
            let groups = if keys.uses_captures { usize::MAX } else { 0 };
            for path in [&keys.rewrite_path, &keys.redirect_prefix].into_iter().flatten() {
                warn(&table.origin, &table.table_id(), in_path(path, groups));
            }
        }
    }
    warnings
}

fn in_path(path: &str, group_count: usize) -> Option<String> {
    let group = template::groups(path).find(|number| *number > group_count);
    let name = group.map(|number| number.to_string()).or_else(|| variable(path))?;
    Some(format!(
        "${name} in the path {path:?}, which is sent literally: only the groups of path_regex are \
         replaced, and only in path and query"
    ))
}

fn in_headers(HeaderChanges { request, response }: &HeaderChanges) -> Option<String> {
    request.fields().chain(response.fields()).find_map(|field| {
        let is_group = field.value().len() == 2 && template::groups(field.value()).count() == 1;
        let name = if is_group { field.value().replace('$', "") } else { variable(field.value())? };
        Some(format!(
            "${name} in the header {}, which is sent literally: a site's client_headers describe \
             the client",
            field.name()
        ))
    })
}

fn variable(text: &str) -> Option<String> {
    let is_delimiter = |letter: char| !(letter.is_ascii_lowercase() || letter == '_');
    let parts = text.split('$').skip(1).map(|part| part.trim_start_matches('{'));
    let mut names = parts.filter_map(|part| part.split(is_delimiter).next());
    names.find(|name| name.contains('_') || SHORT_NAMES.contains(name)).map(str::to_owned)
}
