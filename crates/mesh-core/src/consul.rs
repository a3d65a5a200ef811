//! Data for Consul's HTTP API, which agents serve.

pub mod agentless;
pub mod labels;
