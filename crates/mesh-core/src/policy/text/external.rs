//! Parses `[external.NAME]`.

use super::{PositionedObject, external_source, route_action};
use crate::intercept::read_client_networks;
use crate::limits::OUTSIDE_HOSTS_MAX;
use crate::name::ServiceName;
use crate::path::canonical_host;
use crate::policy::egress::{CertificateSource, EgressOptions, ForwardProxy, HostPattern};
use crate::policy::{
    External, ExternalHost, ExternalTls, PolicyObject, ProxyOptions, ServiceOptions,
};
use crate::tomltext::{Keys, Table, TomlReader, Value};
use crate::url::UrlParts;

const EXTERNAL: Keys = Keys {
    known: &["hosts", "source", "tls", "via", "headers", "allow_networks", "proxy"],
    reserved: &["cert", "key"],
};
const TLS: Keys = Keys { known: &["name", "ca", "certificate"], reserved: &["cert", "key"] };
const PROXY: Keys = Keys { known: &["url", "secret"], reserved: &[] };
const CERTIFICATE: Keys = Keys { known: &["secret"], reserved: &[] };
const HOSTS: &str = "a list such as [\"api.example.com:443\"]";

/// Parses the tables under `external`.
pub(super) fn externals(
    reader: &mut TomlReader<'_>, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = "a table for each service outside the mesh, written [external.NAME]";
    let Some(services) = reader.table("external", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let table_name = format!("external.{name}");
        let table = reader.table(&table_name, value, &format!("a table, written [{table_name}]"));
        let name: Option<ServiceName> = reader.accept(span, name.parse());
        let Some(table) = table else { continue };
        let mut egress = egress(reader, &table);
        let Some(external) = external(reader, &table_name, &table, name, &mut egress) else {
            continue;
        };
        check_egress(reader, &table, &external, &egress);
        let options = (egress != EgressOptions::default()).then(|| {
            let options = ProxyOptions { egress: Some(Box::new(egress)), ..ProxyOptions::DEFAULT };
            ServiceOptions::new(external.service.clone(), options, external.origin.clone())
        });
        objects.push((table.span.start, PolicyObject::External(external)));
        objects.extend(options.map(|options| (table.span.start, PolicyObject::Options(options))));
    }
}

fn external(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    name: Option<ServiceName>, egress: &mut EgressOptions,
) -> Option<External> {
    reader.keys(table, &EXTERNAL);
    let hosts = match (table.get("hosts"), table.get("source")) {
        (_, Some(value)) => {
            reader.reject_keys(table, &["hosts", "via"], "together with source");
            external_source::query(reader, value).into_iter().map(Into::into).collect()
        }
        (Some(value), None) => hosts(reader, value, egress),
        (None, None) => {
            reader.missing(
                table.span.clone(),
                format!("{table_name} has no hosts, expected {HOSTS}"),
            );
            Vec::new()
        }
    };
    let tls = table.get("tls").and_then(|value| tls(reader, value));
    Some(External { service: name?, hosts, tls, origin: reader.origin(&table.span) })
}

/// Returns the exact hosts, and adds the wildcards to `egress`.
fn hosts(
    reader: &mut TomlReader<'_>, value: &Value<'_>, egress: &mut EgressOptions,
) -> Vec<ExternalHost> {
    let is_wildcard = |item: &&Value<'_>| {
        item.get_ref()
            .as_str()
            .is_some_and(|text| text.contains(['*', '/', '_']) && !text.contains("//"))
    };
    let wildcards =
        value.get_ref().as_array().map_or(0, |all| all.iter().filter(is_wildcard).count());
    let max = OUTSIDE_HOSTS_MAX + wildcards.min(EgressOptions::WILDCARDS_MAX);
    let items = reader.array("hosts", value, HOSTS, max).unwrap_or_default();
    let (expected, mut hosts) = ("a string such as \"api.example.com:443\"", Vec::new());
    for item in items {
        if is_wildcard(&item) {
            egress.wildcards.extend(reader.parsed("host", item, expected));
        } else {
            hosts.extend(reader.parsed::<ExternalHost>("host", item, expected));
        }
    }
    hosts
}

fn egress(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> EgressOptions {
    let via = table.get("via").and_then(|value| reader.parsed("via", value, "a service's name"));
    let headers = table.get("headers").map(|it| route_action::fields(reader, "headers", it, true));
    let of_tls = table.get("tls").and_then(|tls| tls.get_ref().as_table()?.get("certificate"));
    EgressOptions {
        via,
        proxy: table.get("proxy").and_then(|value| proxy(reader, value)),
        certificate: of_tls.and_then(|value| certificate(reader, value)),
        headers: headers.unwrap_or_default(),
        allow_networks: read_client_networks(reader, table, "allow_networks"),
        ..EgressOptions::default()
    }
}

/// A URL, or `{ url, secret }`. The error does not quote the URL, which may have a password.
fn proxy(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ForwardProxy> {
    let expected = "\"http://proxy.example.com:3128\"";
    let (url, secret) = if value.get_ref().is_str() {
        (value, None)
    } else {
        let table = reader.table("proxy", value, expected)?;
        reader.keys(&table, &PROXY);
        let secret =
            table.get("secret").and_then(|name| reader.parsed("secret", name, "a secret's name"));
        (reader.required("proxy", &table, "url", expected)?, secret)
    };
    let host = UrlParts::split(reader.string("url", url, expected)?)
        .filter(|url| url.scheme == "http" && matches!(url.target, "" | "/"))
        .and_then(|url| url.host_and_port().ok())
        .and_then(|(name, port)| HostPattern::host(&name, port.map_or(80, u16::from)).ok());
    if host.is_none() {
        let message =
            format!("proxy must be a URL such as {expected}; USER:PASSWORD goes into a secret");
        reader.error(url.span(), message);
    }
    Some(ForwardProxy { host: host?, secret })
}

fn certificate(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<CertificateSource> {
    if value.get_ref().as_str() == Some("caller") {
        return Some(CertificateSource::Caller);
    }
    let table = reader.table("certificate", value, "\"caller\" or { secret = \"NAME\" }")?;
    reader.keys(&table, &CERTIFICATE);
    reader.required_name("certificate", &table, "secret", "bank").map(CertificateSource::Secret)
}

/// Rejects the keys that would have no effect.
fn check_egress(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, external: &External, egress: &EgressOptions,
) {
    match table.get("via") {
        None => {
            reader.reject_keys(table, &["proxy"], "without via: only an egress gateway uses one")
        }
        Some(via) if egress.certificate == Some(CertificateSource::Caller) => {
            let message =
                "a gateway lacks the caller's key: remove via, or use a certificate in a secret";
            reader.error(via.span(), message.to_owned());
        }
        Some(_) => {}
    }
    if !egress.wildcards.is_empty() {
        let reason = "with a wildcard, a network or a name with '_', whose clients make their own TLS connections";
        reader.reject_keys(table, &["headers"], reason);
        external.tls.iter().for_each(|_| reader.reject_keys(table, &["tls"], reason));
    } else if table.get("via").is_none() {
        reader.reject_keys(table, &["headers"], "without via: a route can set headers instead");
        reader.reject_keys(table, &["allow_networks"], "without via or a wildcard");
    }
}

/// `true`, `false` or `{ name, ca }`.
fn tls(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ExternalTls> {
    if let Some(on) = value.get_ref().as_bool() {
        return on.then(ExternalTls::default);
    }
    let table = reader.table(
        "tls",
        value,
        "true, false or a table such as { ca = \"/etc/ssl/own.pem\" }",
    )?;
    reader.keys(&table, &TLS);
    let mut text = |key: &str, expected: &str| {
        let value = table.get(key)?;
        Some((reader.string(key, value, expected)?.to_owned(), value.span()))
    };
    let name = text("name", "a host name such as \"api.example.com\"");
    let ca = text("ca", "the path of a file of certificates");
    if let Some((name, span)) = &name
        && canonical_host(name).ok().is_none_or(|canonical| !canonical.eq_ignore_ascii_case(name))
    {
        let message = format!("name is {name:?}, expected a host name such as \"api.example.com\"");
        reader.error(span.clone(), message);
    }
    if let Some((ca, span)) = &ca
        && !ca.starts_with('/')
    {
        reader.error(span.clone(), format!("ca is {ca:?}, expected an absolute path"));
    }
    Some(ExternalTls {
        name: name.map(|(name, _)| name.to_ascii_lowercase()),
        ca: ca.map(|(ca, _)| ca),
    })
}
