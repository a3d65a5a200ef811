//! Spans as OTLP has them.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::name::NodeName;
use opentelemetry_proto::tonic::common::v1::any_value::Value as AnyOf;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::{Event, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as otlp, ResourceSpans, ScopeSpans, Status};
use prost::Message;
use prost::encoding::bytes;

use super::{Retried, Span, Value};

/// A span on its way to the exporter, in one piece of memory. The twenty small ones of a [`Span`], freed by
/// another thread, would scatter what a worker's allocator keeps at hand, and every call would pay for it.
#[derive(Debug)]
pub(crate) struct Packed {
    /// The name of the service whose side it is, then the span as a field of `ScopeSpans`.
    bytes: Vec<u8>,
    service_len: usize,
    #[cfg(test)]
    pub(crate) span: Span,
}

impl From<Span> for Packed {
    fn from(span: Span) -> Self {
        #[cfg(test)]
        let kept = span.clone();
        let mut bytes = Vec::with_capacity(PACKED_SIZE);
        bytes.extend_from_slice(span.service.as_bytes());
        let service_len = bytes.len();
        let scope = ScopeSpans { spans: vec![told(span)], ..ScopeSpans::default() };
        scope.encode_raw(&mut bytes);
        Self {
            bytes,
            service_len,
            #[cfg(test)]
            span: kept,
        }
    }
}

/// Most spans fit.
const PACKED_SIZE: usize = 1_200;

/// An export request with `spans` of `node`, each below the service whose side it is.
///
/// Messages of protobuf that follow each other are read as one, with the repeated fields of both.
pub(super) fn request(node: &NodeName, spans: &[Packed]) -> Vec<u8> {
    let mut services: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
    for packed in spans {
        let (service, span) = packed.bytes.split_at(packed.service_len);
        services.entry(service).or_insert_with(scope).extend_from_slice(span);
    }
    let mut request = Vec::new();
    for (service, spans) in services {
        let service = String::from_utf8_lossy(service).into_owned();
        let attributes =
            vec![pair("service.name", service.into()), pair("host.name", node.as_str().into())];
        let resource = Some(Resource { attributes, ..Resource::default() });
        let mut of_service = ResourceSpans { resource, ..ResourceSpans::default() }.encode_to_vec();
        bytes::encode(SCOPE_SPANS, &spans, &mut of_service);
        bytes::encode(RESOURCE_SPANS, &of_service, &mut request);
    }
    request
}

/// The numbers of `ExportTraceServiceRequest.resource_spans` and `ResourceSpans.scope_spans`.
const RESOURCE_SPANS: u32 = 1;
const SCOPE_SPANS: u32 = 2;

/// `ScopeSpans` without spans.
fn scope() -> Vec<u8> {
    let scope = InstrumentationScope {
        name: "mesh-agent".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..InstrumentationScope::default()
    };
    ScopeSpans { scope: Some(scope), ..ScopeSpans::default() }.encode_to_vec()
}

fn told(span: Span) -> otlp::Span {
    let Span { context, id, is_server, service: _, name, began_ns, took, .. } = span;
    let after = |time: Duration| {
        began_ns.saturating_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
    };
    let event = |retried: Retried| {
        let (node, instance) = retried.endpoint;
        Event {
            time_unix_nano: after(retried.after),
            name: "retry".to_owned(),
            attributes: vec![
                pair("mesh.reason", retried.reason.into()),
                pair("mesh.node", node.into()),
                pair("mesh.instance", instance.into()),
            ],
            ..Event::default()
        }
    };
    let kind = if is_server { SpanKind::Server } else { SpanKind::Client };
    let status = span.error.map(|message| Status { message, code: StatusCode::Error.into() });
    otlp::Span {
        trace_id: context.trace.bytes().to_vec(),
        span_id: id.bytes().to_vec(),
        parent_span_id: context.parent().map_or_else(Vec::new, |parent| parent.bytes().to_vec()),
        flags: context.flags().into(),
        name,
        kind: kind.into(),
        start_time_unix_nano: began_ns,
        end_time_unix_nano: after(took),
        attributes: span.attributes.into_iter().map(|(key, value)| pair(key, value)).collect(),
        events: span.retries.into_iter().map(event).collect(),
        status,
        ..otlp::Span::default()
    }
}

fn pair(key: &str, value: Value) -> KeyValue {
    let value = match value {
        Value::Text(text) => AnyOf::StringValue(text),
        Value::Number(number) => AnyOf::IntValue(number),
    };
    let value = Some(AnyValue { value: Some(value) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}
