//! Encodes spans as an OTLP export request.

use std::collections::BTreeMap;

use mesh_core::name::{Datacenter, NodeName};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::Span;

/// Encodes an export request with the `spans` of `node`, grouped by the service that each was
/// recorded for.
///
/// Concatenated protobuf messages are parsed as one message, with the repeated fields of both.
pub(super) fn request(node: &NodeName, datacenter: Option<&Datacenter>, spans: &[Span]) -> Vec<u8> {
    let mut services: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
    for (service, span) in spans.iter().map(Span::parts) {
        append(SPANS, span, services.entry(service).or_insert_with(scope));
    }
    let mut request = Vec::new();
    for (service, spans) in services {
        let service = String::from_utf8_lossy(service);
        let mut attributes = vec![
            string_attribute("service.name", &service),
            string_attribute("host.name", node.as_str()),
        ];
        attributes
            .extend(datacenter.map(|name| string_attribute("mesh.datacenter", name.as_str())));
        let resource = Some(Resource { attributes, ..Resource::default() });
        let mut resource_spans =
            ResourceSpans { resource, ..ResourceSpans::default() }.encode_to_vec();
        append(SCOPE_SPANS, &spans, &mut resource_spans);
        append(RESOURCE_SPANS, &resource_spans, &mut request);
    }
    request
}

/// The field numbers of `ExportTraceServiceRequest.resource_spans`, `ResourceSpans.scope_spans` and
/// `ScopeSpans.spans`.
const RESOURCE_SPANS: u32 = 1;
const SCOPE_SPANS: u32 = 2;
const SPANS: u32 = 2;

/// Appends `message` as field number `field` to the message in `out`.
fn append(field: u32, message: &[u8], out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(message.len() as u64, out);
    out.extend_from_slice(message);
}

/// Encodes a `ScopeSpans` message without any spans.
fn scope() -> Vec<u8> {
    let scope = InstrumentationScope {
        name: "mesh-agent".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..InstrumentationScope::default()
    };
    ScopeSpans { scope: Some(scope), ..ScopeSpans::default() }.encode_to_vec()
}

pub(super) fn string_attribute(key: &str, text: &str) -> KeyValue {
    let value = Some(AnyValue { value: Some(Value::StringValue(text.to_owned())) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}
