//! TODO

pub(crate) mod exemplars;
pub(crate) mod flow;
pub(crate) mod response_tracker;
pub(crate) mod flags;
pub(crate) mod metrics;
pub(crate) mod tap;
pub(crate) mod grpc_status;
pub(crate) mod deferred_record;

