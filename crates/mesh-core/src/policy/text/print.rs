//! Serializes policy objects as TOML.

use super::route_action::{print_fault, print_fields, print_steering};
use super::{options, provider, resilience, site};
use crate::path::Spellings;
use crate::policy::egress::{CertificateSource, EgressOptions, ForwardProxy};
use crate::policy::keys::KeyTable;
use crate::policy::{
    AccessMode, Balance, ConditionalSource, External, ExternalTls, HeaderMatch, HttpMatch, Limit,
    LimitScope, Method, Mode, OnLoss, OptionsByRoute, PathMatch, PolicyObject, ProxyOptions, Route,
    RouteMatch, RouteOptions, Rule, RuleOptions, ServicePolicy, Source, Target, ValueMatch,
};
use crate::tomltext::{format_duration, inline, key, list, string, strings};

/// Serializes `objects` as a policy file, in order.
///
/// The output is deterministic, and parsing it gives the same objects apart from their origin.
pub fn print(objects: &[PolicyObject]) -> String {
    let mut out = String::new();
    let mut objects = objects.iter().peekable();
    while let Some(object) = objects.next() {
        if !out.is_empty() {
            out.push('\n');
        }
        // Its options are keys of the same table.
        let is_own = |next: &&PolicyObject| matches!(next, PolicyObject::Options(one) if one.table_id() == object.id());
        let options = match objects.next_if(is_own) {
            Some(PolicyObject::Options(table)) => &table.options,
            Some(_) | None => &ProxyOptions::default(),
        };
        match object {
            PolicyObject::Service(policy) => print_service(&mut out, policy, options),
            PolicyObject::Site(one) => site::print(&mut out, one, options.sites.get(&one.name)),
            PolicyObject::Issuer(issuer) => {
                provider::print_issuer(&mut out, issuer);
                print_keys(&mut out, options.issuers.get(&issuer.name));
            }
            PolicyObject::Extension(extension) => {
                extension.table().print(&mut out);
                print_keys(&mut out, options.rollout_keys.as_ref());
                pair(&mut out, "transparent", options.transparent.map(|flag| flag.to_string()));
            }
            PolicyObject::Acme(acme) => {
                provider::print_acme(&mut out, acme);
                print_keys(&mut out, options.acme.get(&acme.name));
            }
            PolicyObject::Rule(rule) => {
                line(&mut out, &format!("[[{}.{}]]", rule.id.kind.as_str(), rule.id.service));
                print_rule_keys(&mut out, rule, options.rules.get(&rule.id));
            }
            PolicyObject::Limit(limit) => print_limit(&mut out, limit),
            PolicyObject::External(external) => print_external(&mut out, external, options),
            PolicyObject::Options(_) if object.added_table().is_some() => {
                object.table().into_iter().for_each(|table| table.print(&mut out));
            }
            PolicyObject::Options(one) => {
                let ProxyOptions { routes, rules, sites, issuers, acme, .. } = &one.options;
                line(&mut out, &format!("[service.{}]", one.service));
                print_options(&mut out, Spellings::NONE, &one.options);
                // Without their tables, these serve only to compare.
                let of_sites = sites.values().flat_map(|site| site.routes.values());
                routes.values().chain(of_sites).for_each(|keys| print_keys(&mut out, Some(keys)));
                print_keys(&mut out, rules.values().next());
                print_keys(&mut out, sites.values().next());
                print_keys(&mut out, issuers.values().next());
                print_keys(&mut out, acme.values().next());
                print_keys(&mut out, one.options.rollout_keys.as_ref());
                if let Some(egress) = &one.options.egress {
                    pair(&mut out, "wildcards", Some(strings(&egress.wildcards)));
                    print_egress(&mut out, egress);
                    pair(&mut out, "certificate", print_certificate(egress));
                }
            }
        }
    }
    out
}

fn print_options(out: &mut String, spellings: Spellings, options: &ProxyOptions) {
    for (key, value) in options::print(spellings, options) {
        pair(out, key, Some(value));
    }
}

fn print_service(out: &mut String, policy: &ServicePolicy, options: &ProxyOptions) {
    let name = &policy.service;
    line(out, &format!("[service.{name}]"));
    let quoted = |text: &str| string(text);
    pair(out, "protocol", policy.protocol.map(|protocol| quoted(protocol.as_str())));
    pair(out, "timeout", policy.timeout_ms.map(duration));
    pair(out, "connect_timeout", policy.connect_timeout_ms.map(duration));
    pair(out, "access", policy.access.map(AccessMode::as_str).map(quoted));
    let balance = Some(&policy.balance).filter(|balance| **balance != Balance::USUAL);
    pair(out, "balance", balance.map(ToString::to_string));
    pair(out, "fault", policy.fault.as_ref().map(print_fault));
    pair(out, "trace", policy.trace.map(|percent| string(&format!("{percent}%"))));
    print_options(out, policy.path_allows, options);
    resilience::lines(&policy.resilience).iter().for_each(|text| line(out, text));
    for (subset, body) in &policy.subsets {
        line(out, &format!("\n[service.{name}.subset.{subset}]"));
        let meta = body.meta.iter().map(|(key, value)| (key, string(value)));
        pair(out, "meta", Some(inline(meta)));
    }
    print_routes(out, &format!("service.{name}"), &policy.routes, Some(&options.routes));
}

/// Prints the further keys of a table.
pub(super) fn print_keys(out: &mut String, keys: Option<&impl KeyTable>) {
    for (key, value) in keys.into_iter().flat_map(KeyTable::pairs) {
        pair(out, key, Some(value));
    }
}

/// Prints the routes of the service or site whose header is `table`.
pub(super) fn print_routes(
    out: &mut String, table: &str, routes: &[Route], options: Option<&OptionsByRoute>,
) {
    for (route, index) in routes.iter().zip(0..) {
        line(out, &format!("\n[[{table}.route]]"));
        print_route(out, route, options.and_then(|options| options.get(&index)));
    }
}

/// Prints `pairs` together with the further `keys` of their table.
fn print_with_keys(
    out: &mut String, pairs: Vec<(&'static str, String)>, keys: Option<&impl KeyTable>,
) {
    let pairs = match keys {
        Some(keys) => keys.added_to(pairs),
        None => pairs,
    };
    pairs.into_iter().for_each(|(key, value)| pair(out, key, Some(value)));
}

fn print_route(out: &mut String, route: &Route, keys: Option<&RouteOptions>) {
    let matches = print_route_match(&route.matches);
    pair(out, "match", (matches != "{}").then_some(matches));
    pair(out, "to", (!route.to.is_empty()).then(|| list(route.to.iter().map(print_target))));
    pair(out, "timeout", route.timeout_ms.map(duration));
    resilience::lines(&route.resilience).iter().for_each(|text| line(out, text));
    print_with_keys(out, print_steering(&route.steering), keys);
}

fn print_target(target: &Target) -> String {
    let mut pairs = Vec::new();
    pairs.extend(target.service.as_ref().map(|name| ("service", string(name.as_str()))));
    pairs.extend(target.subset.as_ref().map(|name| ("subset", string(name.as_str()))));
    pairs.push(("weight", target.weight.to_string()));
    inline(pairs)
}

pub(super) fn print_rule(out: &mut String, rule: &Rule) {
    line(out, &format!("[[{}.{}]]", rule.id.kind.as_str(), rule.id.service));
    print_rule_keys(out, rule, None);
}

pub(super) fn print_rule_keys(out: &mut String, rule: &Rule, keys: Option<&RuleOptions>) {
    let mut pairs = Vec::from_iter(rule.named.then(|| ("name", string(rule.id.name.as_str()))));
    pairs.push(("from", print_sources(rule.callers())));
    pairs.extend(rule.conditions().into_iter().flat_map(ConditionalSource::pairs));
    let http = |m: &HttpMatch| print_match(&m.methods, &m.path, &m.headers);
    pairs.extend((!rule.http.is_empty()).then(|| ("http", list(rule.http.iter().map(http)))));
    match rule.mode {
        Mode::Enforce => {}
        Mode::Audit => pairs.push(("mode", string("audit"))),
    }
    print_with_keys(out, pairs, keys);
}

pub(in crate::policy) fn print_sources(sources: &[Source]) -> String {
    list(sources.iter().map(|source| string(&source.to_string())))
}

pub(super) fn print_limit(out: &mut String, limit: &Limit) {
    line(out, &format!("[[limit.{}]]", limit.id.service));
    pair(out, "name", limit.named.then(|| string(limit.id.name.as_str())));
    pair(out, "rate", Some(string(&limit.rate.to_string())));
    pair(out, "burst", limit.burst.map(|burst| burst.to_string()));
    match limit.scope {
        LimitScope::Host => {}
        LimitScope::Mesh(on_loss) => {
            pair(out, "scope", Some(string("mesh")));
            let is_custom = on_loss != OnLoss::default();
            pair(out, "on_loss", is_custom.then(|| string(on_loss.as_str())));
        }
    }
    let key = limit.key.iter().map(|key| string(&key.to_string()));
    pair(out, "key", (!limit.key.is_empty()).then(|| list(key)));
    let http = |m: &HttpMatch| print_match(&m.methods, &m.path, &m.headers);
    pair(out, "http", (!limit.http.is_empty()).then(|| list(limit.http.iter().map(http))));
}

fn print_external(out: &mut String, external: &External, options: &ProxyOptions) {
    let wildcards = options.egress.iter().flat_map(|egress| &egress.wildcards);
    let hosts =
        external.hosts.iter().map(ToString::to_string).chain(wildcards.map(ToString::to_string));
    line(out, &format!("[external.{}]", external.service));
    match external.discovery() {
        Some(discovery) => pair(out, "source", Some(discovery.query.to_string())),
        None => pair(out, "hosts", Some(list(hosts.map(|host| string(&host))))),
    }
    options.egress.iter().for_each(|egress| print_egress(out, egress));
    let Some(ExternalTls { name, ca }) = &external.tls else { return };
    let mut pairs = Vec::new();
    pairs.extend(name.as_ref().map(|name| ("name", string(name))));
    pairs.extend(ca.as_ref().map(|ca| ("ca", string(ca))));
    pairs.extend(
        options.egress.as_deref().and_then(print_certificate).map(|text| ("certificate", text)),
    );
    pair(out, "tls", Some(if pairs.is_empty() { "true".to_owned() } else { inline(pairs) }));
}

fn print_certificate(egress: &EgressOptions) -> Option<String> {
    Some(match egress.certificate.as_ref()? {
        CertificateSource::Caller => string("caller"),
        CertificateSource::Secret(name) => inline([("secret", string(name.as_str()))]),
    })
}

fn print_egress(out: &mut String, egress: &EgressOptions) {
    let EgressOptions { wildcards: _, via, headers, allow_networks, proxy, certificate: _ } =
        egress;
    let print_proxy = |ForwardProxy { host, secret }: &ForwardProxy| {
        let url = string(&format!("http://{host}"));
        match secret {
            Some(name) => inline([("url", url), ("secret", string(name.as_str()))]),
            None => url,
        }
    };
    pair(out, "proxy", proxy.as_ref().map(print_proxy));
    pair(out, "via", via.as_ref().map(|gateway| string(gateway.as_str())));
    pair(out, "headers", (!headers.is_empty()).then(|| print_fields(headers)));
    pair(out, "allow_networks", (!allow_networks.is_empty()).then(|| strings(allow_networks)));
}

pub(crate) fn print_match(methods: &[Method], path: &PathMatch, headers: &[HeaderMatch]) -> String {
    inline(match_pairs(methods, path, headers))
}

/// Formats a route's match as TOML. `{}` matches every request.
pub fn print_route_match(matches: &RouteMatch) -> String {
    let RouteMatch { path, methods, headers, query, from } = matches;
    let mut pairs = match_pairs(methods, path, headers);
    if !query.is_empty() {
        let query = query.iter().map(|matcher| (&matcher.name, print_value(&matcher.value)));
        pairs.push(("query", inline(query)));
    }
    if !from.is_empty() {
        pairs.push(("from", print_sources(from)));
    }
    inline(pairs)
}

fn match_pairs(
    methods: &[Method], path: &PathMatch, headers: &[HeaderMatch],
) -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    if !methods.is_empty() {
        pairs.push(("methods", list(methods.iter().map(|method| string(method.as_str())))));
    }
    match path {
        PathMatch::Any => {}
        PathMatch::Exact(path) => pairs.push(("path", string(path))),
        PathMatch::Prefix(path) => pairs.push(("path_prefix", string(path))),
        PathMatch::Regex(pattern) => pairs.push(("path_regex", string(pattern.as_str()))),
    }
    if !headers.is_empty() {
        let headers = headers.iter().map(|header| (&header.name, print_value(&header.value)));
        pairs.push(("header", inline(headers)));
    }
    pairs
}

pub(super) fn print_value(value: &ValueMatch) -> String {
    let (form, text, ignore_case) = match value {
        ValueMatch::Present => return "{ present = true }".to_owned(),
        ValueMatch::Exact { text, ignore_case: false } => return string(text),
        ValueMatch::Exact { text, ignore_case } => ("exact", text.as_str(), *ignore_case),
        ValueMatch::Prefix { text, ignore_case } => ("prefix", text.as_str(), *ignore_case),
        ValueMatch::Regex(pattern) => ("regex", pattern.as_str(), false),
    };
    let mut pairs = vec![(form, string(text))];
    pairs.extend(ignore_case.then(|| ("ignore_case", "true".to_owned())));
    inline(pairs)
}

pub(super) fn duration(ms: u64) -> String {
    string(&format_duration(ms))
}

pub(super) fn pair(out: &mut String, name: &str, value: Option<String>) {
    if let Some(value) = value {
        line(out, &format!("{} = {value}", key(name)));
    }
}

pub(super) fn line(out: &mut String, text: &str) {
    out.push_str(text);
    out.push('\n');
}
