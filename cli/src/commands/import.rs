//! `mesh consul import`.
//!
//! Every key of the input is translated or appears in the notes. The translated rules never allow
//! a call between services that Consul denies.

mod acl;
mod agent_settings;
pub(crate) mod args;
mod checks;
mod draft;
mod entry;
mod externals;
mod gateway_routes;
mod gateways;
mod hcl;
mod instances;
mod intentions;
mod inventory;
mod kv;
mod matches;
mod names;
mod notes;
mod protocols;
mod resolver;
mod routing;
mod run;
mod settings;
mod translate;

pub(crate) use run::run;
