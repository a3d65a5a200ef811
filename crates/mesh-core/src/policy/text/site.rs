//! Parses and prints `[site.NAME]` and its routes.

mod login;

use super::print::{line, pair, print_keys, print_routes};
use super::route_action::has_direct_response;
use super::service::{route_to, targets};
use super::values::{host_address, is_loopback_host};
use super::{PositionedObject, named_tables, options};
use crate::intercept::read_client_networks;
use crate::limits::ROUTES_PER_SERVICE_MAX;
use crate::name::SiteName;
use crate::path::host_and_port;
use crate::policy::keys::KeyTable;
use crate::policy::{
    PolicyObject, ProxyOptions, Route, ServiceOptions, Site, SiteMode, SiteOptions, Target,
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

/// Parses the tables under `site`.
pub(super) fn read_all(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<PositionedObject> {
    let sites = named_tables(reader, "site", value, |reader, table_name, table, name| {
        let mut keys = SiteOptions::read(reader, table);
        keys.routes = options::read_for_routes(reader, table);
        Some((read(reader, table_name, table, name)?, keys))
    });
    let objects = sites.into_iter().flat_map(|(offset, (site, keys))| {
        let options = (keys != SiteOptions::default()).then(|| {
            let sites = [(site.name.clone(), keys)].into();
            let options = ProxyOptions { sites, ..ProxyOptions::DEFAULT };
            ServiceOptions::new(site.gateway.clone(), options, site.origin.clone())
        });
        let objects = [PolicyObject::Site(Box::new(site))].into_iter();
        objects.chain(options.map(PolicyObject::Options)).map(move |object| (offset, object))
    });
    objects.collect()
}

fn read(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<SiteName>,
) -> Option<Site> {
    reader.keys_and(table, &SITE, SiteOptions::names());
    let mode = mode(reader, table_name, table);
    if mode.as_ref().is_some_and(|mode| !mode.is_http()) {
        let context = "on a passthrough or TCP site, whose requests the gateway does not see";
        reader.reject_keys(table, &["route", "compress", "login"], context);
    }
    if table.get("route").is_none() {
        reader.required(table_name, table, "to", "\"shop\"");
    }
    let hosts = reader.list_of(table, "hosts", "shop.example.com", HOSTS_MAX, |reader, item| {
        host(reader, item, mode.as_ref())
    });
    let is_local = |host: &String| is_loopback_host(host) || host.ends_with(".localhost");
    if let Some(login) = table.get("login")
        && mode == Some(SiteMode::Plaintext)
        && !hosts.iter().all(is_local)
    {
        let message = "login needs HTTPS to protect its session cookie: set tls, or use only \
                       localhost names";
        reader.error(login.span(), message.to_owned());
    }
    let rate_text = "a string such as \"100/s\"";
    Some(Site {
        hosts,
        to: table.get("to").and_then(|value| reader.parsed("to", value, SERVICE_TEXT)),
        routes: routes(reader, table_name, table).unwrap_or_default(),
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
    if !text.is_ascii() {
        return reader.mismatch("host", value, "its ASCII form (Punycode, with xn--)");
    }
    let (wildcard, name) = text.strip_prefix("*.").map_or(("", text), |name| ("*.", name));
    let Ok((name, None)) = host_and_port(name) else {
        return reader.mismatch("host", value, expected);
    };
    let expected = match (mode, host_address(&name).is_some(), !wildcard.is_empty()) {
        (_, true, true) => expected,
        (Some(SiteMode::Acme(_)), _, true) => {
            "an exact name: a wildcard certificate needs tls = { secret = \"NAME\" }"
        }
        (Some(SiteMode::Acme(_)), true, _) => {
            "a name: a certificate for an IP address needs tls = { secret = \"NAME\" }"
        }
        _ => return Some(format!("{wildcard}{name}")),
    };
    reader.mismatch("host", value, expected)
}

fn routes(
    reader: &mut TomlReader<'_>, table_name: &str, site: &Table<'_, '_>,
) -> Option<Vec<Route>> {
    let expected = format!("routes, each written [[{table_name}.route]]");
    let items = reader.array("route", site.get("route")?, &expected, ROUTES_PER_SERVICE_MAX)?;
    let routes = items.iter().filter_map(|item| {
        let table = reader.table("route", item, &expected)?;
        route(reader, &table, site.get("to").is_some())
    });
    Some(routes.collect())
}

/// Parses a route. `has_default` says whether the site has a `to` for targets without a service.
fn route(reader: &mut TomlReader<'_>, table: &Table<'_, '_>, has_default: bool) -> Option<Route> {
    let only = |service| vec![Target { service, subset: None, weight: 1 }];
    let to = match table.get("to") {
        Some(value) if value.get_ref().is_str() => {
            only(Some(reader.parsed("to", value, SERVICE_TEXT)?))
        }
        Some(value) => targets(reader, value),
        None if has_direct_response(table) => Vec::new(),
        None => only(None),
    };
    let route = route_to(reader, table, to);
    let needs_default = route.to.iter().any(|target| target.service.is_none())
        || route.steering.mirror.iter().any(|mirror| mirror.service.is_none());
    if needs_default && !has_default {
        let message = "route has a destination without a service: name one, or set to on the site";
        reader.missing(table.span.clone(), message.to_owned());
    }
    for key in ["match", "fault"] {
        if let Some(from) = table.get(key).and_then(|value| value.get_ref().as_table()?.get("from"))
        {
            let message = "from has no effect on a site, whose clients are not services: remove it";
            reader.error(from.span(), message.to_owned());
        }
    }
    Some(route)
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
    print_keys(out, options);
    if let Some(login) = &site.login {
        line(out, &format!("\n[site.{name}.login]"));
        login::print(out, login);
    }
    print_routes(out, &format!("site.{name}"), &site.routes, options.map(|keys| &keys.routes));
}
