//! The `[source.NAME]` tables: registries that this agent reads for the whole mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_net::registry_client::RegistryAccess;
use mesh_net::settings::{self, Key, Kind, NamedTable, Reader};

pub(super) const KEYS: [Key; 10] = [
    Key::new("type", Kind::Text, "\"consul\"", "consul, kubernetes, dns, file or url"),
    Key::new("url", Kind::Text, "\"http://127.0.0.1:8500\"", "an http or https URL without a user"),
    Key::new("token_file", Kind::Text, "\"/etc/mesh/registry.token\"", PATH),
    Key::new("ca", Kind::Text, "\"/etc/mesh/registry-ca.pem\"", PATH),
    Key::new("cert", Kind::Text, "\"/etc/mesh/registry.pem\"", PATH),
    Key::new("key", Kind::Text, "\"/etc/mesh/registry.key\"", PATH),
    Key::new("datacenter", Kind::Text, "\"dc2\"", "the name of a Consul datacenter"),
    Key::new("servers", Kind::List, "[\"10.0.0.2:53\"]", "IP addresses with optional ports"),
    Key::new("path", Kind::Text, "\"/etc/mesh/targets.json\"", PATH),
    Key::new("interval", Kind::Text, "\"30s\"", "a duration from 1s to 1h"),
];
const PATH: &str = "an absolute path";

const URL_INTERVAL: Duration = Duration::from_secs(30);
const FILE_INTERVAL: Duration = Duration::from_secs(1);
const DNS_PORT: u16 = 53;

/// How to reach one registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SourceConfig {
    Consul {
        access: RegistryAccess,
        datacenter: Option<String>,
    },
    Kubernetes {
        access: RegistryAccess,
    },
    /// Without `servers`, those of /etc/resolv.conf are used.
    Dns {
        servers: Vec<SocketAddr>,
    },
    File {
        path: PathBuf,
        interval: Duration,
    },
    Url {
        access: RegistryAccess,
        interval: Duration,
    },
}

pub(super) fn read(
    reader: &mut Reader<'_>, ca_bundle: &Path,
) -> BTreeMap<ServiceName, SourceConfig> {
    reader.value("source", "tables [source.NAME] or", |text| (text == "off").then_some(()));
    let mut sources = BTreeMap::new();
    for table in reader.tables("source") {
        let name = match table.name().parse::<ServiceName>() {
            Ok(name) => Some(name),
            Err(error) => {
                reader.refuse_in(table, None, format!("a source is named like a service: {error}"))
            }
        };
        let source = SourceReader { reader, table, used: Vec::new() }.source(ca_bundle);
        sources.extend(name.zip(source));
    }
    sources
}

struct SourceReader<'a, 's> {
    reader: &'a mut Reader<'s>,
    table: &'a NamedTable,
    used: Vec<&'static str>,
}

impl SourceReader<'_, '_> {
    fn source(mut self, ca_bundle: &Path) -> Option<SourceConfig> {
        let text = |text: &str| Some(text.to_owned());
        let kind = self.required("type", text)?;
        let source = match kind.as_str() {
            "consul" => SourceConfig::Consul {
                access: self.access(ca_bundle)?,
                datacenter: self.optional("datacenter", text),
            },
            "kubernetes" => SourceConfig::Kubernetes { access: self.access(ca_bundle)? },
            "dns" => SourceConfig::Dns {
                servers: self.optional("servers", name_servers).unwrap_or_default(),
            },
            "file" => SourceConfig::File {
                path: self.required("path", absolute)?,
                interval: self.optional("interval", interval).unwrap_or(FILE_INTERVAL),
            },
            "url" => SourceConfig::Url {
                access: self.access(ca_bundle)?,
                interval: self.optional("interval", interval).unwrap_or(URL_INTERVAL),
            },
            _ => return self.refuse("type", "is unknown"),
        };
        for Key { name, .. } in KEYS {
            if self.table.text(name).is_some() && !self.used.contains(&name) {
                let message = format!("{name} has no effect with this type or url: remove it");
                self.reader.refuse_in::<()>(self.table, Some(name), message);
            }
        }
        Some(source)
    }

    fn access(&mut self, ca_bundle: &Path) -> Option<RegistryAccess> {
        let url = self.required("url", RegistryAccess::parse_url)?;
        let token_file = self.optional("token_file", absolute);
        let (mut ca, mut identity) = (ca_bundle.to_owned(), None);
        if url.scheme() == "https" {
            ca = self.optional("ca", absolute).unwrap_or(ca);
            if self.table.text("cert").or(self.table.text("key")).is_some() {
                identity = self.required("cert", absolute).zip(self.required("key", absolute));
            }
        }
        Some(RegistryAccess { url, token_file, token: None, ca, identity })
    }

    fn required<T>(&mut self, key: &'static str, parse: fn(&str) -> Option<T>) -> Option<T> {
        match self.table.text(key) {
            Some(_) => self.optional(key, parse),
            None => self.refuse(key, "is missing"),
        }
    }

    fn optional<T>(&mut self, key: &'static str, parse: fn(&str) -> Option<T>) -> Option<T> {
        self.used.push(key);
        parse(self.table.text(key)?).or_else(|| self.refuse(key, "is not valid"))
    }

    fn refuse<T>(&mut self, key: &str, problem: &str) -> Option<T> {
        let Key { help, example, .. } = KEYS.into_iter().find(|known| known.name == key)?;
        let name = self.table.name();
        let message = format!("source.{name}.{key} {problem}, expected {help}, such as {example}");
        self.reader.refuse_in(self.table, self.table.text(key).map(|_| key), message)
    }
}

fn absolute(text: &str) -> Option<PathBuf> {
    text.starts_with('/').then(|| text.into())
}

fn interval(text: &str) -> Option<Duration> {
    settings::duration(text, Duration::from_secs(1)..=Duration::from_secs(3_600))
}

fn name_servers(text: &str) -> Option<Vec<SocketAddr>> {
    let without_port = |text: &str| Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    text.split(',').map(|text| text.parse().ok().or_else(|| without_port(text))).collect()
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn invalid_sources_name_the_key_and_the_fix() {
        for (keys, expected) in [
            ("", "source.a.type is missing, expected consul, kubernetes, dns, file or url"),
            ("type = 'etcd'", "source.a.type is unknown"),
            ("type = 'consul'", "source.a.url is missing"),
            ("type = 'url'\nurl = 'http://u:p@a.example'", "URL without a user"),
            ("type = 'url'\nurl = 'http://a.example'\nca = '/a'", "ca has no effect"),
            ("type = 'url'\nurl = 'https://a.example'\ncert = '/a'", "source.a.key is missing"),
            ("type = 'dns'\nservers = ['ns.example']", "expected IP addresses"),
            ("type = 'dns'\ninterval = '1s'", "interval has no effect"),
            ("type = 'file'\npath = 'a.json'", "expected an absolute path"),
            ("type = 'file'\npath = '/a'\ninterval = '999ms'", "from 1s to 1h"),
        ] {
            let text = format!("servers = ['ctl-1:7300']\n[source.a]\n{keys}\n");
            let settings = Config::settings("agent.toml", &text).unwrap();
            let error = Config::resolve(&settings, "web-7").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
