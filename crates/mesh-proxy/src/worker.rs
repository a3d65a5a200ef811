//! TODO

pub(crate) mod route_state;
pub(crate) mod task_pool;

