//! Translates `return`, `rewrite` and `if`.

use mesh_core::policy::{FieldName, Pattern};
use serde_json::{Value, json};

use super::config::Directive;
use super::forwarding::Forwarder;
use super::notes::Gap;
use super::patterns::{self, Paths, not_starting_with};
use super::route::Route;

pub(super) const NAMES: [&str; 3] = ["return", "rewrite", "if"];

/// Returns the route for `directive` among the requests of `base`, which has `paths`. A route
/// without a response is yet to be forwarded.
pub(super) fn translate(
    directive: &Directive, base: &Route, paths: &Paths, forwarder: &mut Forwarder<'_>,
) -> Result<Option<Route>, Gap> {
    let (gap, notes) = (|why: &str| Gap::new(directive, why), &mut *forwarder.notes);
    let route = match (directive.name.as_str(), &directive.block[..]) {
        ("return", _) => respond(directive, base).ok_or_else(|| gap("it has other variables"))?,
        ("rewrite", _) => rewrite(directive, base, paths).ok_or_else(|| {
            gap("only a redirect, or `break` in a location of a prefix, is known")
        })?,
        (_, [inner @ .., last]) if last.name == "return" && inner.iter().all(is_harmless) => {
            let words = condition(directive);
            let narrowed = match holds_without_tls(&words) {
                // A site has only one scheme, so the condition holds always or never.
                Some(holds) if holds != forwarder.has_tls => base.clone(),
                Some(holds) => {
                    if holds {
                        notes.differs(directive, "a site with tls redirects to HTTPS by itself");
                    }
                    return Ok(None);
                }
                None => narrow(base, &words).ok_or_else(|| gap("routes lack this condition"))?,
            };
            respond(last, &narrowed).ok_or_else(|| gap("its `return` has other variables"))?
        }
        (_, inner) if inner.iter().all(is_harmless) => {
            notes.differs(directive, "it is left out");
            return Ok(None);
        }
        _ => return Err(gap("only an `if` that ends in `return` is known")),
    };
    Ok(Some(route))
}

/// Returns whether a `directive` in an `if` leaves the request's fate alone.
fn is_harmless(directive: &Directive) -> bool {
    ["set", "add_header", "expires", "access_log"].contains(&&*directive.name)
}

fn respond(directive: &Directive, base: &Route) -> Option<Route> {
    let (status, text) = match directive.arg(0).parse::<u16>() {
        Ok(status) => (status, directive.arg(1)),
        Err(_) => (302, directive.arg(0)),
    };
    Some(match status {
        301..=303 | 307 | 308 => base.with("redirect", redirect(text, status, false)?),
        // nginx closes the connection.
        444 => base.responding(403),
        _ if status >= 400 && text.contains('$') || text.is_empty() => base.responding(status),
        _ if text.contains('$') => return None,
        _ => base.with("respond", json!({ "status": status, "body": text })),
    })
}

fn rewrite(directive: &Directive, base: &Route, paths: &Paths) -> Option<Route> {
    let Paths::Prefix(prefix) = paths else { return None };
    let (pattern, to) = (patterns::regex(directive.arg(0), false, true)?, directive.arg(1));
    let mut route = base.with("match", json!({ "path_regex": pattern }));
    if prefix != "/"
        && (!pattern.starts_with(prefix.as_str())
            || pattern[prefix.len()..].starts_with(['?', '*', '{']))
    {
        route.skip(json!({ "path_regex": not_starting_with(prefix) }));
    }
    let is_url = ["http://", "https://", "$scheme"].iter().any(|start| to.starts_with(start));
    Some(match directive.arg(2) {
        "permanent" => route.with("redirect", redirect(to, 301, true)?),
        flag if flag == "redirect" || is_url => route.with("redirect", redirect(to, 302, true)?),
        "break" => route.with("rewrite", target(to, true)?),
        _ => return None,
    })
}

fn redirect(url: &str, status: u16, keeps_query: bool) -> Option<Value> {
    let (scheme, host, rest) = match url.split_once("://").filter(|_| !url.starts_with('/')) {
        Some((scheme, rest)) => {
            let own = ["$host", "$http_host", "$server_name"]
                .iter()
                .find_map(|own| rest.strip_prefix(own));
            let (host, path) = rest.split_at(rest.find(['/', '$']).unwrap_or(rest.len()));
            let scheme = Some(scheme).filter(|scheme| *scheme != "$scheme");
            (scheme, own.is_none().then_some(host), own.unwrap_or(path))
        }
        None => (None, None, url),
    };
    let mut keys = match rest.trim_end_matches('?') {
        "$request_uri" | "$uri$is_args$args" => json!({}),
        _ if rest.starts_with([':', '.']) => return None,
        _ => target(rest, keeps_query)?,
    };
    (keys["scheme"], keys["host"], keys["status"]) = (scheme.into(), host.into(), status.into());
    Some(keys)
}

/// Returns the keys `path` and `query` for `text`.
fn target(text: &str, keeps_query: bool) -> Option<Value> {
    let is_group = |rest: &str| rest.starts_with(|letter| ('1'..='9').contains(&letter));
    text.split('$').skip(1).all(is_group).then_some(())?;
    let (path, query) = match text.split_once('?') {
        Some((path, query)) if !keeps_query || text.ends_with('?') => {
            (path, Some(query.trim_end_matches('?').to_owned()))
        }
        Some((path, query)) => (path, Some(format!("{query}&$args"))),
        None => (text, (!keeps_query).then(String::new)),
    };
    Some(json!({ "path": format!("/{}", path.trim_start_matches('/')), "query": query }))
}

/// Returns the words between the parentheses of an `if`.
fn condition(directive: &Directive) -> Vec<&str> {
    let mut words = Vec::from_iter(directive.args.iter().map(String::as_str));
    if let Some(first) = words.first_mut() {
        *first = first.strip_prefix('(').unwrap_or(first);
    }
    if let Some(last) = words.last_mut() {
        *last = last.strip_suffix(')').unwrap_or(last);
    }
    let start = usize::from(words.first() == Some(&""));
    let end = words.len() - usize::from(words.len() > start && words.last() == Some(&""));
    words.drain(start..end).collect()
}

/// Returns whether a condition on the scheme holds for HTTP, and so not for HTTPS.
fn holds_without_tls(words: &[&str]) -> Option<bool> {
    match *words {
        ["$https" | "$ssl_protocol"] => Some(false),
        [variable, operator @ ("=" | "!="), value] => {
            let names_http = match (variable, value) {
                ("$scheme", "http") | ("$https" | "$ssl_protocol", "") => true,
                ("$scheme", "https") | ("$https", "on") => false,
                _ => return None,
            };
            Some(names_http == (operator == "="))
        }
        _ => None,
    }
}

/// Returns `base` for the requests that meet a condition on the method or on a header.
fn narrow(base: &Route, words: &[&str]) -> Option<Route> {
    let (variable, operator, value) = match *words {
        [variable] | [variable, "!=", ""] => (variable, "~", "."),
        [variable, "=", ""] => (variable, "!~", "."),
        [variable, operator, value] if !value.trim_end_matches('$').contains('$') => {
            (variable, operator, value)
        }
        _ => return None,
    };
    let (is_negated, operator) = (operator.starts_with('!'), operator.trim_start_matches('!'));
    let (key, test) = if variable == "$request_method" {
        let methods = Vec::from_iter(value.trim_matches(['^', '$', '(', ')']).split('|'));
        ("methods", json!(methods))
    } else {
        let name = variable.strip_prefix("$http_").or((variable == "$host").then_some("host"))?;
        let name = name.to_lowercase().replace('_', "-");
        // Routes see the headers after the gateway has replaced or removed these.
        let is_changed = name.parse::<FieldName>().is_err() && name != "host";
        (!is_changed && !["proxy", "x-request-id"].contains(&name.as_str())).then_some(())?;
        let test = match operator {
            "=" if variable == "$host" => {
                json!({ "regex": format!(r"{}(:\d+)?", value.replace('.', r"\.")) })
            }
            "=" => json!(value),
            "~" | "~*" if variable != "$host" => {
                let pattern = patterns::regex(value, operator == "~*", false)?;
                // To nginx, a missing header is an empty one.
                (Pattern::new(&pattern).ok()?.decides(b"") == Some(false)).then_some(())?;
                json!({ "regex": pattern })
            }
            _ => return None,
        };
        ("header", json!({ name: test }))
    };
    let mut route = base.clone();
    match is_negated {
        true => route.skip(json!({ key: test })),
        false => route.keys["match"][key] = test,
    }
    Some(route)
}
