//! Traces: which calls belong together, over all hops, and which of them a collector is told of
//! (docs/traces.md).
//!
//! [`Context`] is what a call carries of its trace; [`Tracer`] decides which hops are recorded, each as a
//! [`Span`].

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
