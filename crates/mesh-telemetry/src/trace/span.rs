//! One recorded hop of a request: an OTLP `Span` message, encoded field by field.
//!
//! A span is a single allocation from the start, whereas building the message first would take
//! about sixty.

use std::time::Duration;

use opentelemetry_proto::tonic::trace::v1::span::{Event, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as otlp, Status};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::encode::string_attribute;
use super::{SpanId, TraceContext};

/// One recorded hop of a request.
#[derive(Clone, Debug)]
pub struct Span {
    /// The name of the service that the span belongs to, followed by the encoded message.
    bytes: Vec<u8>,
    service_len: usize,
    start_ns: u64,
}

/// The fields that every span has.
#[derive(Clone, Copy, Debug)]
pub struct SpanParams<'a> {
    /// The context that the hop received.
    pub context: TraceContext,
    /// The span's own id.
    pub id: SpanId,
    /// Whether this is the callee's side.
    pub is_server: bool,
    /// The service that the span belongs to.
    pub service: &'a str,
    /// The start time, as Unix time in nanoseconds.
    pub start_ns: u64,
    /// The duration until the end of the response.
    pub duration: Duration,
}

/// An attempt that was retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryEvent {
    /// When the attempt failed, relative to the start of the request.
    pub after: Duration,
    /// The attempt's outcome, as one word.
    pub reason: &'static str,
    /// The node and the instance.
    pub endpoint: (String, String),
}

/// The W3C trace flag that every recorded span has. The context of a root span lacks it, because the
/// sampling decision is made after the context.
const SAMPLED: u32 = 1;

/// The initial capacity. Most spans fit, and glibc caches free chunks of this size.
const SPAN_SIZE: usize = 1_000;

/// The field numbers in `trace.proto` and `common.proto`.
mod field {
    pub(super) const TRACE_ID: u32 = 1;
    pub(super) const SPAN_ID: u32 = 2;
    pub(super) const PARENT_SPAN_ID: u32 = 4;
    pub(super) const NAME: u32 = 5;
    pub(super) const KIND: u32 = 6;
    pub(super) const START: u32 = 7;
    pub(super) const END: u32 = 8;
    pub(super) const ATTRIBUTES: u32 = 9;
    pub(super) const FLAGS: u32 = 16;
    /// Fields of `KeyValue`.
    pub(super) const KEY: u32 = 1;
    pub(super) const VALUE: u32 = 2;
    /// Fields of `AnyValue`.
    pub(super) const STRING: u32 = 1;
    pub(super) const INT: u32 = 3;
}

impl Span {
    /// Creates a span without a name or attributes.
    pub fn new(params: &SpanParams<'_>) -> Self {
        let SpanParams { context, id, is_server, service, start_ns, duration } = *params;
        let mut bytes = Vec::with_capacity(SPAN_SIZE);
        bytes.extend_from_slice(service.as_bytes());
        let mut span = Self { bytes, service_len: service.len(), start_ns };
        span.put(field::TRACE_ID, &context.trace.bytes());
        span.put(field::SPAN_ID, &id.bytes());
        if let Some(parent) = context.parent() {
            span.put(field::PARENT_SPAN_ID, &parent.bytes());
        }
        let kind = if is_server { SpanKind::Server } else { SpanKind::Client };
        span.put_number(field::KIND, kind as u64);
        for (field, at) in [(field::START, start_ns), (field::END, span.timestamp_after(duration))]
        {
            encode_key(field, WireType::SixtyFourBit, &mut span.bytes);
            span.bytes.extend(at.to_le_bytes());
        }
        encode_key(field::FLAGS, WireType::ThirtyTwoBit, &mut span.bytes);
        span.bytes.extend((u32::from(context.flags()) | SAMPLED).to_le_bytes());
        span
    }

    /// Sets the span's name to the concatenation of `parts`. Similar requests should get the same
    /// name.
    pub fn set_name(&mut self, parts: &[&str]) {
        self.begin(field::NAME, parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part.as_bytes()));
    }

    /// Adds a string attribute (docs/how-to/tracing.md).
    pub fn add_string(&mut self, key: &str, text: &str) {
        self.begin_attribute(key, field_len(text.len()));
        self.put(field::STRING, text.as_bytes());
    }

    /// Adds an integer attribute.
    pub fn add_int(&mut self, key: &str, number: u64) {
        let number = number.min(i64::MAX.cast_unsigned());
        self.begin_attribute(key, 1 + encoded_len_varint(number));
        self.put_number(field::INT, number);
    }

    /// Adds an event for an attempt that was retried.
    pub fn add_retry(&mut self, retry: &RetryEvent) {
        let (node, instance) = &retry.endpoint;
        let event = Event {
            time_unix_nano: self.timestamp_after(retry.after),
            name: "retry".to_owned(),
            attributes: vec![
                string_attribute("mesh.reason", retry.reason),
                string_attribute("mesh.node", node),
                string_attribute("mesh.instance", instance),
            ],
            ..Event::default()
        };
        self.merge(&otlp::Span { events: vec![event], ..otlp::Span::default() });
    }

    /// Sets the error status with `message`.
    pub fn set_error(&mut self, message: String) {
        let status = Some(Status { message, code: StatusCode::Error.into() });
        self.merge(&otlp::Span { status, ..otlp::Span::default() });
    }

    /// Returns the name of the span's service and the encoded message.
    pub(super) fn parts(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.service_len)
    }

    /// Appends the fields of `more`. Concatenated protobuf messages are parsed as one.
    fn merge(&mut self, more: &otlp::Span) {
        more.encode_raw(&mut self.bytes);
    }

    fn timestamp_after(&self, time: Duration) -> u64 {
        self.start_ns.saturating_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Writes an attribute up to its value, which has `value_len` bytes.
    fn begin_attribute(&mut self, key: &str, value_len: usize) {
        self.begin(field::ATTRIBUTES, field_len(key.len()) + field_len(value_len));
        self.put(field::KEY, key.as_bytes());
        self.begin(field::VALUE, value_len);
    }

    fn begin(&mut self, field: u32, len: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.bytes);
        encode_varint(len as u64, &mut self.bytes);
    }

    fn put(&mut self, field: u32, bytes: &[u8]) {
        self.begin(field, bytes.len());
        self.bytes.extend_from_slice(bytes);
    }

    fn put_number(&mut self, field: u32, number: u64) {
        encode_key(field, WireType::Varint, &mut self.bytes);
        encode_varint(number, &mut self.bytes);
    }
}

/// Returns the encoded size of a field with a number below 16 and `len` bytes of content.
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

#[cfg(any(test, feature = "testing"))]
pub(super) mod testing {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use opentelemetry_proto::tonic::common::v1::any_value::Value;

    use super::*;

    /// A span as a collector decodes it.
    #[derive(Debug)]
    pub struct DecodedSpan {
        pub service: String,
        pub span: otlp::Span,
    }

    impl DecodedSpan {
        pub fn of(span: &Span) -> Self {
            let (service, message) = span.parts();
            let service = str::from_utf8(service).unwrap().to_owned();
            Self { service, span: otlp::Span::decode(message).unwrap() }
        }

        /// Returns the attribute `key` as a string, or an empty string if it is absent.
        pub fn attribute(&self, key: &str) -> String {
            let found = self.span.attributes.iter().find(|pair| pair.key == key);
            match found.and_then(|pair| pair.value.clone()?.value) {
                Some(Value::StringValue(text)) => text,
                Some(Value::IntValue(number)) => number.to_string(),
                _ => String::new(),
            }
        }

        pub fn took_ns(&self) -> u64 {
            self.span.end_time_unix_nano - self.span.start_time_unix_nano
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_http::message::Fields;

    use super::testing::DecodedSpan;
    use super::*;
    use crate::trace::IdGenerator;

    #[test]
    fn recorded_root_span_is_sampled() {
        let ids = IdGenerator::default();
        let (context, id) = (TraceContext::extract_or_new(&Fields::default(), &ids), ids.span());
        let duration = Duration::ZERO;
        let params =
            SpanParams { context, id, is_server: false, service: "web", start_ns: 7, duration };
        let span = DecodedSpan::of(&Span::new(&params)).span;
        assert_eq!((span.parent_span_id.len(), span.flags & 1), (0, 1));
    }

    #[test]
    fn opentelemetry_decodes_the_encoded_span() {
        let parent = format!("00-{}-{}-01", "0a".repeat(16), "0b".repeat(8));
        let fields: Fields = [("traceparent", &*parent)].into_iter().collect();
        let ids = IdGenerator::default();
        let (context, id) = (TraceContext::extract_or_new(&fields, &ids), ids.span());
        let duration = Duration::from_nanos(30);
        let params =
            SpanParams { context, id, is_server: true, service: "web", start_ns: 7, duration };
        let mut span = Span::new(&params);
        span.set_name(&["GET", " ", "/a"]);
        // Somewhere in this range, each of the three nested lengths around a string grows by a
        // byte.
        let texts: Vec<String> = (0..140).chain([20_000]).map(|len| "x".repeat(len)).collect();
        texts.iter().for_each(|text| span.add_string("key", text));
        let endpoint = ("n2".to_owned(), "orders-1".to_owned());
        span.add_retry(&RetryEvent { after: Duration::from_nanos(3), reason: "reset", endpoint });
        span.set_error("why".to_owned());
        let numbers = [("none", 0), ("two", 200), ("most", u64::MAX)];
        numbers.into_iter().for_each(|(key, number)| span.add_int(key, number));

        let read = DecodedSpan::of(&span);
        assert_eq!(
            numbers.map(|(key, _)| read.attribute(key)),
            ["0", "200", &i64::MAX.to_string()]
        );
        let mut found = read.span;
        found.attributes.truncate(texts.len());
        let endpoint =
            [("mesh.reason", "reset"), ("mesh.node", "n2"), ("mesh.instance", "orders-1")];
        let want = otlp::Span {
            trace_id: vec![0x0a; 16],
            span_id: id.bytes().to_vec(),
            parent_span_id: vec![0x0b; 8],
            flags: 1,
            name: "GET /a".to_owned(),
            kind: SpanKind::Server.into(),
            start_time_unix_nano: 7,
            end_time_unix_nano: 37,
            attributes: texts.iter().map(|text| string_attribute("key", text)).collect(),
            events: vec![Event {
                time_unix_nano: 10,
                name: "retry".to_owned(),
                attributes: endpoint.map(|(key, text)| string_attribute(key, text)).into(),
                ..Event::default()
            }],
            status: Some(Status { message: "why".to_owned(), code: StatusCode::Error.into() }),
            ..otlp::Span::default()
        };
        assert_eq!((&*read.service, found), ("web", want));
    }
}
