//! State about upstream services: endpoints, circuit breakers and connection pools.

pub(crate) mod binding;
pub(crate) mod endpoints;
pub(crate) mod external;
pub(crate) mod pool;
pub(crate) mod resilience;
