//! TODO

pub(crate) mod explicit;
pub(crate) mod virtual_ip;
pub(crate) mod accept;
pub(crate) mod mtls;
pub(crate) mod transparent;

