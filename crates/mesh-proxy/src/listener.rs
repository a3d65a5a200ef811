//! The sockets on which the proxy accepts connections.

pub(crate) mod accept;
pub mod container;
pub(crate) mod explicit;
pub mod instance_address;
pub(crate) mod mtls;
pub(crate) mod neighbor;
pub(crate) mod transparent;
pub mod virtual_ip;

pub(crate) mod by_host;
pub(crate) mod closing_callers;
