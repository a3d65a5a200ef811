//! `mesh gateway import`: translates nginx's server blocks into sites.
//!
//! What cannot be translated is listed. If it might refuse a request, the site responds with 503
//! wherever it applies, so that nothing is served that nginx would refuse.

mod access;
mod config;
mod forwarding;
mod hosts;
mod limits;
mod locations;
mod notes;
mod passwords;
mod patterns;
mod rewrites;
mod route;
pub(crate) mod run;
mod scope;
mod site;
#[cfg(test)]
mod tests;
