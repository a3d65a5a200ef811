//! The rules that the proxy applies to HTTP messages.

pub(crate) mod grpc;
pub(crate) mod headers;
pub(crate) mod normalize;
