//! TODO

pub(crate) mod binding;
pub(crate) mod endpoints;
pub(crate) mod resilience;
pub(crate) mod external;
pub(crate) mod pool;

