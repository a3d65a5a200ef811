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
pub(crate) mod text;
mod tracer;

pub(crate) use context::{Context, SpanId, TraceId};
pub(crate) use ids::Ids;
pub(crate) use slow::{Past, Slow};
#[cfg(test)]
pub(crate) use span::testing::Read;
pub(crate) use span::{Extent, Retried, Span};
pub(crate) use tracer::{Outgoing, Tracer};
