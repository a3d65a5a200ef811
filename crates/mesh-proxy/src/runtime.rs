//! TODO

pub(crate) mod drain;
pub(crate) mod overload;
pub mod idle_trim;

