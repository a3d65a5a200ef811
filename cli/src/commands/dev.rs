//! `mesh dev`: runs a whole mesh in one process on loopback, without root.
//!
//! It starts real servers and agents, a gateway, sample applications, traffic and the dashboard.
//! Only the hosts are simulated, each by its own loopback address. All state is stored in a directory
//! that is removed on exit, unless the user specified it.

mod apps;
pub(crate) mod args;
mod check;
mod gateway;
mod hosts;
mod place;
mod run;
mod sample;
mod servers;
mod shop;
mod table;
mod traffic;

pub(crate) use run::run;
