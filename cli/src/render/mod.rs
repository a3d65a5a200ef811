//! Answers as text for people. Pure: an answer in, text out; now is an argument.

mod access;
mod adoption;
mod audit;
mod ca;
mod doctor;
mod events;
mod history;
mod intercept;
mod logins;
mod members;
pub(crate) mod numbers;
mod policy;
mod proxy;
mod servers;
mod services;
mod slow;
mod status;
mod tap;
mod tokens;
mod traffic;
mod why;

#[cfg(test)]
pub(crate) mod samples;

pub(crate) use access::{access, access_change};
pub(crate) use adoption::{adopted, adoption};
pub(crate) use audit::{audit, audit_verified};
pub(crate) use ca::{ca, plan, replacement};
pub(crate) use doctor::doctor;
pub(crate) use events::event;
pub(crate) use history::{changes, diff, log, version};
pub(crate) use intercept::{Explained, explained, plain_callers, rules};
pub(crate) use logins::logins;
pub(crate) use members::{members, node, nodes};
pub(crate) use policy::{applied, objects};
pub(crate) use proxy::{proxy, proxy_endpoints, proxy_names, proxy_routes};
pub(crate) use servers::list as server_list;
pub(crate) use services::{host_services, service, services};
pub(crate) use slow::slow;
pub(crate) use status::{Asked, Health, Problem, Said, judge, quorum_problems, status};
pub(crate) use tap::tapped;
pub(crate) use tokens::{purpose, tokens};
pub(crate) use traffic::{denied, edges, request, stat};
pub(crate) use why::why;
