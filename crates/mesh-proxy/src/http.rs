//! TODO

pub(crate) mod normalize;
pub(crate) mod grpc;
pub(crate) mod headers;

