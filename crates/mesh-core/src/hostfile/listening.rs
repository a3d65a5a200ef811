//! Parses the keys that say where an instance listens besides its port: `ports`, `member_ports`,
//! `direct_ports` and `socket`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use toml::de::DeValue;

use super::{CheckFile, CheckKind, InstanceOptions};
use crate::catalog::InstanceAttributes;
use crate::intercept::{Ports, read_ports};
use crate::tomltext::{Table, TomlReader, list, string};

/// The port of an instance that has a `socket` and names none.
const SOCKET_PORT: u16 = 80;

/// The size of `sun_path`, without its terminator.
const SOCKET_BYTES_MAX: usize = 107;

/// The keys that need a TCP listener.
const TCP_KEYS: [&str; 6] = ["address", "plaintext", "public", "ports", "member_ports", "gateway"];

/// Returns the port of an instance without the key `port`: the first in `ports`, if it has those.
pub(super) fn default_port(table: &Table<'_, '_>) -> u16 {
    let first = || match table.get("ports")?.get_ref().as_array()?.first()?.get_ref() {
        DeValue::String(range) => Some(range.parse::<Ports>().ok()?.first()),
        DeValue::Integer(port) => u16::from_str_radix(port.as_str(), port.radix()).ok(),
        _ => None,
    };
    table.get("socket").map_or_else(|| first().unwrap_or(0), |_| SOCKET_PORT)
}

/// Reads the keys of the instance on `port` with `checks` into `options`.
pub(super) fn read(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, (port, checks): (u16, &[CheckFile]),
    options: &mut InstanceOptions,
) {
    let is_first_of_ports = table.get("port").is_none();
    let mut used = BTreeSet::from_iter((!is_first_of_ports).then_some(port));
    let attributes = &mut options.attributes;
    (attributes.ports, attributes.port_ranges) = ports(reader, table, "ports", &mut used);
    attributes.ports.remove(&port);
    let own = attributes.port_ranges.extract_if(.., |range| range.0 == port).next();
    if let Some((_, last)) = own {
        match port + 1 == last {
            true => attributes.ports.insert(last),
            false => attributes.port_ranges.insert((port + 1, last)),
        };
    }
    (attributes.member_ports, attributes.member_port_ranges) =
        ports(reader, table, "member_ports", &mut used);
    // A port may take TCP through the mesh, and UDP directly.
    ports(reader, table, "direct_ports", &mut options.direct_ports);
    let Some(value) = table.get("socket") else { return };
    let expected = "an absolute path of at most 107 bytes, such as \"/run/gunicorn.sock\"";
    let is_path = |text: &str| {
        text.starts_with('/') && text.len() <= SOCKET_BYTES_MAX && !text.contains(char::is_control)
    };
    options.socket = reader.string_if("socket", value, expected, is_path).map(PathBuf::from);
    options.attributes.unix_socket = true;
    for (key, value) in TCP_KEYS.into_iter().filter_map(|key| Some((key, table.get(key)?))) {
        let message =
            format!("{key} does not apply to an instance with a socket: remove one of them");
        reader.error(value.span(), message);
    }
    for (index, check) in checks.iter().enumerate() {
        if matches!(check.kind, CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Grpc(_)) {
            let check = options.checks.entry(index).or_default();
            check.socket = options.socket.clone().filter(|_| check.port.is_none());
        }
    }
}

/// Reads `transparent`. Only policy can turn it off, because any instance turns it on for all.
pub(super) fn transparent(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> bool {
    let Some(value) = table.get("transparent") else { return false };
    let flag = reader.boolean("transparent", value);
    if flag == Some(false) {
        let message = "an instance can only turn transparent on: remove the key, or set \
                       transparent = false in the service's policy";
        reader.error(value.span(), message.to_owned());
    }
    flag == Some(true)
}

/// Returns the single ports and the ranges under `key`, and adds all their ports to `used`.
fn ports(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str, used: &mut BTreeSet<u16>,
) -> (BTreeSet<u16>, BTreeSet<(u16, u16)>) {
    let (expected, max) =
        ("a list of ports such as [4369, \"40000-40999\"]", InstanceAttributes::PORTS_MAX / 2);
    let (mut ports, mut ranges) = (BTreeSet::new(), BTreeSet::new());
    let items = table.get(key).and_then(|value| reader.array(key, value, expected, max));
    for item in items.unwrap_or_default() {
        let Some(range) = read_ports(reader, key, item) else { continue };
        if let Some(port) = range.iter().find(|port| !used.insert(*port)) {
            let message = format!(
                "port {port} is given twice, expected in one of port, ports and member_ports"
            );
            reader.error(item.span(), message);
        } else if used.len() > InstanceAttributes::RANGE_PORTS_MAX {
            let max = InstanceAttributes::RANGE_PORTS_MAX;
            let message = format!(
                "the instance has more than {max} ports: let the application use a smaller range"
            );
            reader.error(item.span(), message);
        }
        match (range.first(), range.last()) {
            (first, last) if first == last => ports.insert(first),
            range => ranges.insert(range),
        };
    }
    (ports, ranges)
}

/// Returns the lines of the keys that `options` sets.
pub(super) fn print(options: &InstanceOptions) -> impl Iterator<Item = String> {
    let InstanceAttributes {
        ports,
        member_ports,
        port_ranges,
        member_port_ranges,
        unix_socket: _,
        consul: _,
        egress_gateway: _,
        container: _,
        transparent: _,
    } = &options.attributes;
    let all = |ports: &BTreeSet<u16>, ranges: &BTreeSet<(u16, u16)>| {
        let ranges = ranges.iter().filter_map(|(first, last)| Ports::range(*first, *last));
        Vec::from_iter(ports.iter().filter_map(|port| Ports::one(*port)).chain(ranges))
    };
    let ports = [
        ("ports", all(ports, port_ranges)),
        ("member_ports", all(member_ports, member_port_ranges)),
        ("direct_ports", Ports::merged(&all(&options.direct_ports, &BTreeSet::new()))),
    ];
    let ports = ports.into_iter().filter(|(_, ports)| !ports.is_empty());
    let item = |ports: &Ports| match ports.first() == ports.last() {
        true => ports.to_string(),
        false => string(&ports.to_string()),
    };
    let socket =
        options.socket.iter().map(|path| format!("socket = {}", string(&path.to_string_lossy())));
    ports.map(move |(key, ports)| format!("{key} = {}", list(ports.iter().map(item)))).chain(socket)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use crate::hostfile::{InstanceDefinition, parse_definitions, print_definitions};

    fn parse(keys: &str) -> Result<InstanceDefinition, String> {
        let text = format!("[instance.a]\nservice = \"a\"\n{keys}\n");
        let parsed = parse_definitions("a.toml", &text).map_err(|all| all[0].message.clone())?;
        assert_eq!(parse_definitions("a.toml", &print_definitions(&parsed)).unwrap(), parsed);
        Ok(parsed[0].clone())
    }

    #[test]
    fn further_ports_and_sockets_round_trip() {
        let options = parse("port = 1\nports = [2]\nmember_ports = [4, 3]").unwrap().options;
        assert_eq!(Vec::from_iter(options.attributes.further_ports()), [2, 3, 4]);
        let keys = "port = 1\nports = [\"5-7\", \"2\"]\nmember_ports = [\"8-9\"]\ndirect_ports = [\"1-300\"]";
        let super::InstanceOptions { attributes, direct_ports, .. } = parse(keys).unwrap().options;
        assert_eq!(Vec::from_iter(attributes.all_ports()), [2, 5, 6, 7, 8, 9]);
        assert!(attributes.has_member_port(9) && !attributes.has_member_port(7));
        assert_eq!(direct_ports.len(), 300);
        let checks = "check = [{ tcp = true }, { tcp = true, port = 9 }, { ttl = \"9s\" }]";
        let instance = parse(&format!("socket = \"/run/a.sock\"\n{checks}")).unwrap();
        assert_eq!((instance.file.port, instance.options.attributes.unix_socket), (80, true));
        let by_socket = instance.options.checks.values().map(|check| check.socket.is_some());
        assert_eq!(Vec::from_iter(by_socket), [true, false]);
    }

    #[test]
    fn contradictions_are_rejected() {
        let long = format!("socket = \"/{}\"", "a".repeat(107));
        let cases = [
            ("port = 1\nports = [1]", "port 1 is given twice"),
            ("port = 1\nports = [2]\nmember_ports = [2]", "port 2 is given twice"),
            ("port = 1\nmember_ports = [0]", "expected"),
            ("port = 5\nports = [\"2-9\"]", "port 5 is given twice"),
            ("port = 1\nports = [\"9-2\"]", "expected"),
            ("port = 1\nports = [\"2-60000\"]", "more than 16384 ports"),
            ("user = \"a\"\nmember_ports = [2]", "member_ports needs a port"),
            ("socket = \"a.sock\"", "an absolute path"),
            (&long, "at most 107 bytes"),
            ("socket = \"/a\"\nplaintext = \"strict\"", "plaintext does not apply"),
        ];
        for (keys, want) in cases {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(want), "{keys}: {error}");
        }
    }
}
