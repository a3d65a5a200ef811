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

pub use context::{Context, SpanId, TraceId};
pub use ids::Ids;
pub use slow::{Past, Slow};
#[cfg(any(test, feature = "testing"))]
pub use span::testing::Read;
pub use span::{Extent, Retried, Span};
pub use tracer::{Outgoing, Tracer};
