//! Turns the labels of a container into an instance. Pure.
//!
//! A label is a key of `[instance]`, and the parser of service files checks it. Its text only ever
//! becomes a TOML value, so it cannot add other keys.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mesh_core::hostfile::{self, CheckKind, InstanceDefinition};
use mesh_core::intercept::{Plaintext, Ports};
use mesh_core::name::{InstanceId, ServiceName};
use toml::{Table, Value};

use super::protocol::Container;

const KEYS: &str = "service, port, ports, direct_ports, upstreams, check, weight, tags, meta.KEY, \
                    metrics, plaintext, transparent and export_key";
/// How much of a container's name and ID go into the name of its instance.
const NAME_CHARS: usize = 56;
const ID_CHARS: usize = 6;

/// What a container asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    /// The instance. Its upstreams have no addresses, because those are not the host's.
    pub(super) instance: InstanceDefinition,
    /// The upstreams that have an address in the container.
    pub(super) addresses: BTreeMap<SocketAddr, ServiceName>,
    /// The ports of `direct_ports` that are open only for UDP.
    pub(super) udp_ports: Vec<Ports>,
    /// Whether neighbors may connect to any port.
    pub(super) is_open: bool,
    /// Whether attached neighbors use the mesh also at its open ports.
    is_transparent: bool,
}

impl Claim {
    /// Parses the labels of `container`, which shares the host's network if it `is_on_host`.
    pub(super) fn of(container: &Container, is_on_host: bool) -> Result<Self, String> {
        let mut instance = parse(container)?;
        let InstanceDefinition { file, options } = &mut instance;
        let is_probe = |kind: &CheckKind| {
            matches!(kind, CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Grpc(_))
        };
        if !file.checks.iter().all(|check| is_probe(&check.kind))
            || options.checks.values().any(|check| check.address.is_some())
        {
            return Err(
                "mesh.check must be an http, tcp or grpc check, without an address".to_owned()
            );
        }
        let plaintext = container.labels.get("plaintext").map(String::as_str);
        let is_open = match (plaintext, is_on_host) {
            (None | Some("strict"), false) => false,
            (Some("permissive"), _) | (None, true) => true,
            (Some("strict"), true) => {
                return Err("a container on the host's network cannot be closed: give it a network of its own, or remove mesh.plaintext".to_owned());
            }
            (Some(other), _) => {
                return Err(format!("mesh.plaintext is {other:?}, expected strict or permissive"));
            }
        };
        file.plaintext = (!is_open).then_some(Plaintext::Strict);
        let flag = |key: &str| match container.labels.get(key).map(String::as_str) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(format!("mesh.{key} is {other:?}, expected true or false")),
        };
        options.export_key = flag("export_key")?;
        let is_transparent = flag("transparent")?;
        if is_transparent && is_on_host {
            return Err("mesh.transparent needs a network of the container's own".to_owned());
        }
        options.container = Some(Default::default());
        let mut addresses = BTreeMap::new();
        for upstream in file.upstreams.iter_mut().filter(|_| !is_on_host) {
            let all = [upstream.listen.take(), upstream.at.take()].into_iter().flatten();
            addresses.extend(all.map(|address| (address, upstream.service.clone())));
        }
        let direct = container.labels.get("direct_ports").map_or("", String::as_str);
        let udp_ports = direct.split(',').filter_map(udp_port).collect();
        let claim = Self { instance, addresses, udp_ports, is_open, is_transparent };
        match claim.addresses.keys().find(|at| at.ip().is_loopback() && claim.listens_on(at.port()))
        {
            Some(address) => {
                Err(format!("mesh.upstreams has {address}, where the container listens"))
            }
            None => Ok(claim),
        }
    }

    /// Returns whether an attached neighbor that dials `port` goes through the mesh. At an open
    /// port such a call works without a rule, so that is the container's choice.
    pub(super) fn carries(&self, port: u16) -> bool {
        let InstanceDefinition { file, options } = &self.instance;
        let is_closed = !self.is_open && !options.direct_ports.contains(&port);
        !file.is_client_only()
            && (file.port == port || options.attributes.has_port(port))
            && (is_closed || self.is_transparent)
    }

    /// Returns each port that it `carries`, at each of `addresses`.
    pub(super) fn carried(&self, addresses: &[IpAddr]) -> impl Iterator<Item = SocketAddr> {
        let InstanceDefinition { file, options } = &self.instance;
        let further =
            options.attributes.further_ports().chain(options.attributes.ranges().flatten());
        let ports = [file.port].into_iter().chain(further).filter(|port| self.carries(*port));
        ports.flat_map(move |port| addresses.iter().map(move |ip| SocketAddr::new(*ip, port)))
    }

    /// Completes a `fix` that adds mesh.direct_ports. Without a grant, that stops the container.
    pub(super) fn with_grant(&self, fix: String) -> String {
        let has_label =
            !self.instance.options.direct_ports.is_empty() || !self.udp_ports.is_empty();
        if has_label || !fix.contains("mesh.direct_ports") {
            return fix;
        }
        let service = &self.instance.file.service;
        format!("{fix} (if the host's grant has allow_plaintext, list {service} there first)")
    }

    /// Returns whether `port` is open only for UDP.
    pub(super) fn has_udp_port(&self, port: u16) -> bool {
        self.udp_ports.iter().any(|ports| ports.contains(port))
    }

    /// Returns whether the application has declared `port` for anything.
    pub(super) fn listens_on(&self, port: u16) -> bool {
        let InstanceDefinition { file, options } = &self.instance;
        file.port == port
            || options.attributes.has_port(port)
            || options.direct_ports.contains(&port)
            || self.has_udp_port(port)
            || file.metrics.as_ref().is_some_and(|metrics| metrics.port == port)
            || options.checks.values().any(|check| check.port == Some(port))
    }
}

/// Returns a name that lasts while `container` is restarted, and differs from that of its replacement.
pub(super) fn instance_id(container: &Container) -> Result<InstanceId, String> {
    let name = format!("{}-{}", instance_stem(container), plain(&container.id, ID_CHARS));
    name.trim_matches('-').parse().map_err(|error| format!("its name is unusable: {error}"))
}

/// Returns the part of the instance's name that other hosts can derive too.
pub(super) fn instance_stem(container: &Container) -> String {
    plain(&container.name, NAME_CHARS)
}

/// Parses Docker's notation, such as `514/udp` or `10000-10099/udp`.
fn udp_port(item: &str) -> Option<Ports> {
    item.trim().strip_suffix("/udp")?.parse().ok()
}

fn plain(text: &str, count: usize) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    text.chars().take(count).map(plain).collect()
}

fn parse(container: &Container) -> Result<InstanceDefinition, String> {
    let (mut keys, mut meta) = (Table::new(), Table::new());
    for (key, text) in &container.labels {
        if let Some(name) = key.strip_prefix("meta.") {
            meta.insert(name.to_owned(), text.as_str().into());
        } else if !matches!(key.as_str(), "plaintext" | "export_key" | "transparent") {
            keys.insert(key.clone(), value(key, text.trim())?);
        }
    }
    if !keys.contains_key("service") {
        return Err("it has mesh labels, but no mesh.service".to_owned());
    }
    keys.extend((!meta.is_empty()).then(|| ("meta".to_owned(), meta.into())));
    keys.retain(|key, value| key != "direct_ports" || value.as_array() != Some(&Vec::new()));
    // Without a check, it would get requests before it listens.
    if keys.contains_key("port") && !keys.contains_key("check") {
        keys.insert("check".to_owned(), value("check", "tcp")?);
    }
    // It lets the instance call without having a port.
    keys.insert("container".to_owned(), "label".into());
    let file = table("instance", table(instance_id(container)?.as_str(), keys));
    let text = toml::to_string(&file).map_err(|error| error.to_string())?;
    let parsed = hostfile::parse_definitions(&container.to_string(), &text).map_err(|errors| {
        let messages = Vec::from_iter(errors.into_iter().map(|error| error.message));
        format!("its mesh labels are invalid: {}", messages.join("; "))
    })?;
    parsed.into_iter().next().ok_or_else(|| "its mesh labels declare nothing".to_owned())
}

/// Returns the value of `[instance]` for the label `key`.
fn value(key: &str, text: &str) -> Result<Value, String> {
    let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let number = |text: &str| text.parse::<i64>().map_or_else(|_| text.into(), Value::from);
    let is_toml = text.starts_with(['[', '{']);
    let inline = || {
        let invalid =
            |error: toml::de::Error| format!("mesh.{key} is not valid TOML: {}", error.message());
        text.parse::<Value>().map_err(invalid)
    };
    Ok(match key {
        "service" => text.into(),
        "port" | "weight" => number(text),
        "check" if text.starts_with('{') => vec![inline()?].into(),
        "ports" | "direct_ports" | "tags" | "upstreams" | "check" | "metrics" if is_toml => {
            inline()?
        }
        "ports" => Vec::from_iter(items().map(number)).into(),
        "direct_ports" => {
            Vec::from_iter(items().filter(|item| udp_port(item).is_none()).map(number)).into()
        }
        "tags" => Vec::from_iter(items()).into(),
        "upstreams" => Vec::from_iter(items().map(upstream)).into(),
        "check" if matches!(text, "tcp" | "grpc") => vec![table(text, true)].into(),
        "check" if text.starts_with('/') => vec![table("http", text)].into(),
        "check" => {
            return Err(format!(
                "mesh.check is {text:?}, expected a path such as /health, tcp or grpc"
            ));
        }
        "metrics" => {
            let (port, path) = text.split_at(text.find('/').unwrap_or(text.len()));
            let keys =
                [("port", port, number(port.trim_start_matches(':'))), ("path", path, path.into())];
            let given = keys.into_iter().filter(|(_, text, _)| !text.is_empty());
            Table::from_iter(given.map(|(key, _, value)| (key.to_owned(), value))).into()
        }
        _ => {
            return Err(format!(
                "the label mesh.{} is unknown, expected {KEYS}",
                key.escape_debug()
            ));
        }
    })
}

/// Parses `db`, or `db:5432` for a port on the container's loopback address.
fn upstream(text: &str) -> Value {
    let Some((service, port)) = text.split_once(':') else { return text.into() };
    let mut keys = table("service", service);
    keys.insert("listen".to_owned(), format!("127.0.0.1:{port}").into());
    keys.into()
}

fn table(key: &str, value: impl Into<Value>) -> Table {
    Table::from_iter([(key.to_owned(), value.into())])
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::ContainerPlatform;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn fix_that_needs_a_grant_says_so() {
        let fix = |labels: &[(&str, &str)]| {
            let claim = Claim::of(&container(labels), false).unwrap();
            claim.with_grant(mesh_core::remedy::open_container_port(9).into())
        };
        assert!(fix(&[("port", "80")]).contains("allow_plaintext"));
        assert!(!fix(&[("direct_ports", "8-10/udp")]).contains("allow_plaintext"));
    }

    pub(in crate::containers) fn container(labels: &[(&str, &str)]) -> Container {
        let labels = [("service", "web")].iter().chain(labels);
        let labels = labels.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let (id, name) = ("0123456789ab".to_owned(), "Shop_web.1".to_owned());
        Container::new(ContainerPlatform::Docker, id, name, labels)
    }

    #[test]
    fn short_forms_mean_what_a_service_file_says() {
        let labels = [
            ("port", "8080"),
            ("ports", "9000, 9100-9110"),
            ("upstreams", "orders,db:5432"),
            ("check", "/health"),
            ("metrics", "9090/stats"),
            ("meta.version", "2"),
            ("tags", "a, b"),
        ];
        let Claim { instance, addresses, is_open, .. } =
            Claim::of(&container(&labels), false).unwrap();
        let want = r#"[instance.shop-web-1-012345]
service = "web"
port = 8080
ports = [9000, "9100-9110"]
tags = ["a", "b"]
meta = { version = "2" }
upstreams = ["orders", "db"]
plaintext = "strict"
metrics = { port = 9090, path = "/stats" }

[[instance.shop-web-1-012345.check]]
http = "/health"
"#;
        assert_eq!(hostfile::print_definitions(&[instance]), want);
        assert_eq!(addresses, [("127.0.0.1:5432".parse().unwrap(), "db".parse().unwrap())].into());
        assert!(!is_open);
    }

    #[test]
    fn what_cannot_work_is_refused_with_the_reason() {
        let port = ("port", "80");
        for (labels, is_on_host, want) in [
            (vec![("prot", "80")], false, "mesh.prot is unknown"),
            (vec![("unit", "sshd.service")], false, "mesh.unit is unknown"),
            (vec![("port", "http")], false, "port is \"http\""),
            (vec![("check", "/health")], false, "check needs a port"),
            (vec![port, ("check", "{ exec = [\"/bin/sh\"] }")], false, "http, tcp or grpc"),
            (vec![port, ("check", "{ tcp = true, address = \"10.0.0.1\" }")], false, "without an"),
            (vec![("upstreams", "[]\nunit = \"a.service\"")], false, "not valid TOML"),
            (vec![port, ("upstreams", "db:80")], false, "where the container listens"),
            (vec![("plaintext", "audit")], false, "strict or permissive"),
            (vec![("plaintext", "strict")], true, "cannot be closed"),
        ] {
            let error = Claim::of(&container(&labels), is_on_host).unwrap_err();
            assert!(error.contains(want), "{labels:?}: {error}");
        }
    }

    proptest! {
        #[test]
        fn no_text_gives_a_container_the_keys_of_a_host(
            key in "service|port|ports|upstreams|check|tags|metrics|meta\\.a",
            text in r#"(\[|\]|\{|\}|"|'|\n|,|=|#|a|1|\\|unit="a.service"|user=0|socket="/a"){0,8}"#,
        ) {
            if let Ok(claim) = Claim::of(&container(&[("port", "80"), (&key, &text)]), false) {
                let InstanceDefinition { file, options } = claim.instance;
                prop_assert_eq!((file.unit, file.user, options.socket), (None, None, None));
            }
        }
    }
}
