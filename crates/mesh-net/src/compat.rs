//! Public paths of earlier releases. New code imports these items from where they are defined.

pub use crate::{log_buffer as recent, msgpack as pack};
