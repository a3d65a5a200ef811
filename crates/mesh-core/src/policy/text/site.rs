//! Parses and prints `[site.NAME]` and its routes.

pub(in crate::policy) mod clients;
pub(in crate::policy) mod login;

use std::collections::BTreeMap;

use super::print::{line, pair, print_routes};
use super::route_action::has_direct_response;
use super::service::{match_values, routes, targets};
use super::values::{host_address, is_loopback_host};
use crate::intercept::read_client_networks;
use crate::name::SiteName;
use crate::path::host_and_port;
use crate::policy::keys::KeyTable;
use crate::policy::{
    ClientCertificates, PolicyObject, ProxyOptions, Site, SiteMode, SiteOptions, Target,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};

const SITE: Keys = Keys {
    known: &[
        "gateway",
        "hosts",
        "tls",
        "port",
        "to",
        "route",
        "compress",
        "allow_clients",
        "deny_clients",
        "client_rate",
        "login",
    ],
    reserved: &[],
};
const TLS: Keys = Keys { known: &["acme", "secret"], reserved: &[] };
const TLS_TEXT: &str = "{ acme = \"NAME\" }, { secret = \"NAME\" }, \"passthrough\" or false";
const SERVICE_TEXT: &str = "a service's name such as \"shop\"";
const HOSTS_MAX: usize = 1024;
const CLIENT_CERTIFICATES: Keys = Keys { known: &["ca", "crl", "optional"], reserved: &[] };
const PAGE_BYTES_MAX: usize = 64 << 10;
const PAGES_MAX: usize = 32;

/// Parses `[site.NAME]` and its further keys.
pub(super) fn read(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<SiteName>,
) -> Option<(PolicyObject, ProxyOptions)> {
    let mut keys = SiteOptions::read(reader, table);
    let has_default = table.get("to").is_some();
    let routes = routes(reader, table_name, table, |reader, route| {
        route_targets(reader, route, has_default)
    });
    let mut site = read_site(reader, table_name, table, name)?;
    (site.routes, keys.routes) = routes;
    check_keys(reader, table, &site, &keys);
    let sites = (keys != SiteOptions::default()).then(|| (site.name.clone(), keys));
    let options = ProxyOptions { sites: sites.into_iter().collect(), ..ProxyOptions::DEFAULT };
    Some((PolicyObject::Site(Box::new(site)), options))
}

/// Rejects the further `keys` that cannot work with the others.
fn check_keys(reader: &mut TomlReader<'_>, table: &Table<'_, '_>, site: &Site, keys: &SiteOptions) {
    match site.mode {
        SiteMode::Acme(_) | SiteMode::Secret(_) => {
            reader.reject_keys(table, &["require_https"], "on a site with TLS, which always does");
        }
        SiteMode::Plaintext => reader.reject_keys(table, &["client_certificates"], "without TLS"),
        SiteMode::Tcp(_) => reader.reject_keys(table, &["default"], "on a TCP site"),
        SiteMode::Passthrough => {}
    }
    let (Some(value), Some(login)) = (table.get("login"), &site.login) else { return };
    reader.reject_keys(table, &["basic_auth"], "together with login");
    let is_local = |host: &String| is_loopback_host(host) || host.ends_with(".localhost");
    let problem = if site.mode == SiteMode::Plaintext
        && !keys.require_https
        && !site.hosts.iter().all(is_local)
    {
        Some("login needs HTTPS to protect its session cookie: set tls, or use only localhost names; \
              behind a proxy that ends TLS, set require_https = true".to_owned())
    } else {
        login::conflict(site, login, keys)
    };
    problem.into_iter().for_each(|message| reader.error(value.span(), message));
}

fn read_site(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<SiteName>,
) -> Option<Site> {
    reader.keys_and(table, &SITE, SiteOptions::names());
    let mode = mode(reader, table_name, table);
    if mode.as_ref().is_some_and(|mode| !mode.is_http()) {
        let context = "on a passthrough or TCP site, whose requests the gateway does not see";
        let further = SiteOptions::names().filter(|name| *name != "default");
        let keys = Vec::from_iter(further.chain(["route", "compress", "login"]));
        reader.reject_keys(table, &keys, context);
    }
    if table.get("route").is_none() {
        reader.required(table_name, table, "to", "\"shop\"");
    }
    let hosts = reader.list_of(table, "hosts", "shop.example.com", HOSTS_MAX, |reader, item| {
        host(reader, item, mode.as_ref())
    });
    let rate_text = "a string such as \"100/s\"";
    Some(Site {
        hosts,
        to: table.get("to").and_then(|value| reader.parsed("to", value, SERVICE_TEXT)),
        routes: Vec::new(),
        compress: table.get("compress").and_then(|v| reader.boolean("compress", v)) == Some(true),
        allow_clients: read_client_networks(reader, table, "allow_clients"),
        deny_clients: read_client_networks(reader, table, "deny_clients"),
        client_rate: table
            .get("client_rate")
            .and_then(|v| reader.parsed("client_rate", v, rate_text)),
        login: table.get("login").and_then(|value| login::read(reader, value)),
        origin: reader.origin(&table.span),
        gateway: reader.required_name(table_name, table, "gateway", "edge")?,
        mode: mode?,
        name: name?,
    })
}

/// Parses `port` or `tls`. There is no default, so that no site is unencrypted by omission.
fn mode(reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>) -> Option<SiteMode> {
    if let Some(port) = table.get("port") {
        if table.get("hosts").or(table.get("tls")).is_some() {
            let message = "port makes this a TCP site, which has no hosts or tls";
            let hint = "the ports for HTTP and HTTPS are in the gateway's host file";
            reader.error_with_hint(port.span(), message.to_owned(), Some(hint.to_owned()));
            return None;
        }
        let port = reader.integer("port", port, 1..=u32::from(u16::MAX))?;
        return u16::try_from(port).ok().map(SiteMode::Tcp);
    }
    reader.required(table_name, table, "hosts", "[\"shop.example.com\"], or port for a TCP site");
    let value = reader.required(table_name, table, "tls", TLS_TEXT)?;
    if value.get_ref().as_bool() == Some(false) {
        return Some(SiteMode::Plaintext);
    }
    if value.get_ref().as_str() == Some("passthrough") {
        return Some(SiteMode::Passthrough);
    }
    let tls = reader.table("tls", value, TLS_TEXT)?;
    reader.keys(&tls, &TLS);
    match (tls.get("acme"), tls.get("secret")) {
        (Some(name), None) => {
            reader.parsed("acme", name, "the name of an [acme.NAME] table").map(SiteMode::Acme)
        }
        (None, Some(name)) => {
            reader.parsed("secret", name, "a secret's name").map(SiteMode::Secret)
        }
        (None, None) | (Some(_), Some(_)) => {
            reader.missing(tls.span, "tls needs exactly one of acme and secret".to_owned());
            None
        }
    }
}

/// Parses a host name or wildcard into its canonical form.
fn host(reader: &mut TomlReader<'_>, value: &Value<'_>, mode: Option<&SiteMode>) -> Option<String> {
    let expected = "a name such as \"shop.example.com\" or \"*.example.com\", without a scheme, \
                    port or path";
    let text = reader.string("host", value, expected)?;
    if text == "*" {
        return reader.mismatch("host", value, "a name: for all other names, set default = true");
    }
    if !text.is_ascii() {
        return reader.mismatch("host", value, "its ASCII form (Punycode, with xn--)");
    }
    let (wildcard, name) = text.strip_prefix("*.").map_or(("", text), |name| ("*.", name));
    let Ok((name, None)) = host_and_port(name) else {
        return reader.mismatch("host", value, expected);
    };
    let expected = match (mode, host_address(&name).is_some(), !wildcard.is_empty()) {
        (_, true, true) => expected,
        (Some(SiteMode::Acme(_)), true, _) => {
            "a name: a certificate for an IP address needs tls = { secret = \"NAME\" }"
        }
        _ => return Some(format!("{wildcard}{name}")),
    };
    reader.mismatch("host", value, expected)
}

/// Parses `to` of a route. `has_default` says whether the site has a `to` for targets without a
/// service.
fn route_targets(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, has_default: bool,
) -> Vec<Target> {
    let only = |service| Target { service, subset: None, weight: 1 };
    let to = match table.get("to") {
        Some(value) if value.get_ref().is_str() => {
            Vec::from_iter(reader.parsed("to", value, SERVICE_TEXT).map(Some).map(only))
        }
        Some(value) => targets(reader, value),
        None if has_direct_response(table) => Vec::new(),
        None => vec![only(None)],
    };
    let mirrors = table.get("mirror").into_iter().flat_map(|value| {
        value.get_ref().as_array().map_or(std::slice::from_ref(value), |all| all)
    });
    let mut mirrors = mirrors.filter_map(|mirror| mirror.get_ref().as_table());
    let needs_default = to.iter().any(|target| target.service.is_none())
        || mirrors.any(|mirror| !mirror.contains_key("service"));
    if needs_default && !has_default {
        let message = "route has a destination without a service: name one, or set to on the site";
        reader.missing(table.span.clone(), message.to_owned());
    }
    for value in match_values(table).iter().chain(table.get("fault")) {
        if let Some(from) = value.get_ref().as_table().and_then(|table| table.get("from")) {
            let message = "from has no effect on a site, whose clients are not services: remove it";
            reader.error(from.span(), message.to_owned());
        }
    }
    to
}

pub(in crate::policy) fn error_pages(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<BTreeMap<String, String>> {
    let table = reader.table(key, value, "a table such as { 5xx = \"<h1>Back soon</h1>\" }")?;
    if !(1..=PAGES_MAX).contains(&table.entries.len()) {
        return reader.mismatch(key, value, &format!("1 to {PAGES_MAX} pages"));
    }
    let expected = format!("the page's HTML itself, of at most {PAGE_BYTES_MAX} bytes");
    let pages = table.iter().filter_map(|(status, span, page)| {
        if !matches!(
            status.as_bytes(),
            [b'4' | b'5', b'x', b'x'] | [b'4' | b'5', b'0'..=b'9', b'0'..=b'9']
        ) {
            reader.error(
                span,
                format!("error_pages has {status:?}, expected 400 to 599, 4xx or 5xx"),
            );
        }
        let is_html = |page: &str| page.len() <= PAGE_BYTES_MAX && page.contains('<');
        Some((status.to_owned(), reader.string_if("page", page, &expected, is_html)?))
    });
    Some(pages.collect())
}

pub(in crate::policy) fn client_certificates(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<ClientCertificates> {
    let table = reader.table(key, value, "a table, written [site.NAME.client_certificates]")?;
    reader.keys(&table, &CLIENT_CERTIFICATES);
    let ca = reader.required(key, &table, "ca", "\"-----BEGIN CERTIFICATE-----...\"");
    Some(ClientCertificates {
        crl: table.get("crl").and_then(|value| pem(reader, "crl", value, "X509 CRL")),
        optional: table.get("optional").and_then(|v| reader.boolean("optional", v)) == Some(true),
        ca: pem(reader, "ca", ca?, "CERTIFICATE")?,
    })
}

/// Parses PEM sections that all have `label`. The error does not quote the value, which may be a
/// key.
fn pem(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, label: &str) -> Option<String> {
    let text = reader.string(key, value, "PEM text")?;
    let count = |line: &str| text.lines().filter(|found| found.trim_end() == line).count();
    let sections = text.matches("-----BEGIN").count();
    let is_whole =
        ["BEGIN", "END"].iter().all(|end| count(&format!("-----{end} {label}-----")) == sections);
    if sections == 0 || !is_whole {
        let message = format!(
            "{key} must be the text itself, with only sections from -----BEGIN {label}----- to \
             -----END {label}-----, and no indentation"
        );
        reader.error(value.span(), message);
    }
    Some(text.to_owned())
}

pub(in crate::policy) fn print_client_certificates(settings: &ClientCertificates) -> String {
    let ClientCertificates { ca, crl, optional } = settings;
    let crl = crl.as_deref().map(|crl| ("crl", string(crl)));
    let optional = optional.then(|| ("optional", "true".to_owned()));
    inline([("ca", string(ca))].into_iter().chain(crl).chain(optional))
}

pub(super) fn print(out: &mut String, site: &Site, options: Option<&SiteOptions>) {
    let name = &site.name;
    line(out, &format!("[site.{name}]"));
    pair(out, "gateway", Some(string(site.gateway.as_str())));
    pair(out, "hosts", (!site.hosts.is_empty()).then(|| strings(&site.hosts)));
    let (key, mode) = match &site.mode {
        SiteMode::Acme(provider) => ("tls", inline([("acme", string(provider.as_str()))])),
        SiteMode::Secret(secret) => ("tls", inline([("secret", string(secret.as_str()))])),
        SiteMode::Passthrough => ("tls", string("passthrough")),
        SiteMode::Plaintext => ("tls", "false".to_owned()),
        SiteMode::Tcp(port) => ("port", port.to_string()),
    };
    pair(out, key, Some(mode));
    pair(out, "to", site.to.as_ref().map(|to| string(to.as_str())));
    pair(out, "compress", site.compress.then(|| "true".to_owned()));
    for (key, nets) in
        [("allow_clients", &site.allow_clients), ("deny_clients", &site.deny_clients)]
    {
        pair(out, key, (!nets.is_empty()).then(|| strings(nets)));
    }
    pair(out, "client_rate", site.client_rate.map(|rate| string(&rate.to_string())));
    for (key, value) in options.into_iter().flat_map(SiteOptions::pairs) {
        pair(out, key, (key != "login").then_some(value));
    }
    if let Some(login) = &site.login {
        line(out, &format!("\n[site.{name}.login]"));
        login::print(out, login);
        for key in options.into_iter().flat_map(SiteOptions::set_keys) {
            if let Some(inner) = key.name.strip_prefix("login.") {
                pair(out, inner, options.map(key.print));
            }
        }
    }
    print_routes(out, &format!("site.{name}"), &site.routes, options.map(|keys| &keys.routes));
}
