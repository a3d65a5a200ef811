//! Parses `bridge`, which lets the containers on a bridge network use an instance's upstreams.

use super::{Bridge, UpstreamFile};
use crate::intercept::Net;
use crate::tomltext::{Keys, Table, TomlReader, Value};

const BRIDGE: Keys = Keys { known: &["interface", "source", "static"], reserved: &[] };
pub(super) const BRIDGE_TEXT: &str = "{ interface = \"br-shop\", source = \"172.18.0.0/24\" }";

/// `IFNAMSIZ` without the terminating NUL. The kernel would truncate a longer name.
const INTERFACE_BYTES_MAX: usize = 15;

/// Parses the `bridge` of an instance that has `upstreams`.
pub(super) fn bridge(
    reader: &mut TomlReader<'_>, value: &Value<'_>, upstreams: &[UpstreamFile],
) -> Option<Bridge> {
    let table = reader.table("bridge", value, &format!("such as {BRIDGE_TEXT}"))?;
    reader.keys(&table, &BRIDGE);
    let interface = reader
        .required("bridge", &table, "interface", "\"br-shop\"")
        .and_then(|v| interface(reader, v));
    let source = reader
        .required("bridge", &table, "source", "\"172.18.0.0/24\"")
        .and_then(|v| source(reader, v));
    if upstreams.iter().filter_map(|upstream| upstream.listen).all(|at| at.ip().is_loopback()) {
        let message = "bridge has no effect, expected an upstream that listens on the host's \
                       address on the bridge, such as listen = \"172.18.0.1:9001\"";
        reader.missing(value.span(), message.to_owned());
    }
    Some(Bridge { interface: interface?, source: source? })
}

/// Parses `static` in the `bridge` of an instance's `table`.
pub(super) fn is_static(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> bool {
    let bridge = table.get("bridge").and_then(|value| value.get_ref().as_table());
    bridge.and_then(|keys| reader.boolean("static", keys.get("static")?)).unwrap_or(false)
}

fn interface(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    let expected = "the name of a bridge interface such as \"docker0\", at most 15 bytes long";
    let name = reader.string("interface", value, expected)?;
    let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    let is_name = (1..=INTERFACE_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_name_byte);
    if is_name && name != "lo" {
        Some(name.to_owned())
    } else {
        reader.mismatch("interface", value, expected)
    }
}

fn source(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Net> {
    let expected = "the containers' IPv4 network or address, such as \"172.18.0.0/24\"";
    let net: Net = reader.parsed("source", value, expected)?;
    if net.is_ipv4() { Some(net) } else { reader.mismatch("source", value, expected) }
}
