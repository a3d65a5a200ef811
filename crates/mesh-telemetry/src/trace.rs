//! Distributed tracing: context propagation across hops, sampling, and export to a collector
//! (docs/how-to/tracing.md).
//!
//! `TraceContext` is the part of a trace that a request carries. `Tracer` decides which hops are
//! recorded, each as a `Span`.

mod context;
mod encode;
mod ids;
mod slow;
mod span;
pub mod text;
mod tracer;

pub use context::{SpanId, TraceContext, TraceId};
pub use ids::IdGenerator;
pub use slow::{SlowHistory, SlowRequests};
#[cfg(any(test, feature = "testing"))]
pub use span::testing::DecodedSpan;
pub use span::{RetryEvent, Span, SpanParams};
pub use tracer::{SpanExporter, Tracer};
