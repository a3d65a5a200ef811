//! The mesh's names, for applications that know nothing of it: systemd-resolved asks the agent for them,
//! and for no others. It does so for an interface of its own, so that no file of the host is changed and
//! all of it goes with the interface.

use std::path::Path;

use super::agent::AgentFacts;
use super::trial::has_systemd;
use crate::error::CliError;
use crate::util::subprocess;

const INTERFACE: &str = "mesh0";
/// The address that IANA keeps for interfaces that need one and do nothing with it (RFC 7600): without
/// one resolved leaves the interface alone.
const ADDRESS: &str = "192.0.0.8/32";

/// What became of the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Names {
    /// resolved asks the agent for them.
    Asked,
    /// This host has no resolved: whoever runs it must tell its resolver.
    NoResolved,
    /// The agent answers no questions.
    Off,
}

/// Has systemd-resolved ask the agent for the mesh's names.
///
/// # Errors
/// [`CliError::Refused`] if the interface cannot be made, or resolved does not take it.
pub(crate) async fn up(agent: &AgentFacts) -> Result<Names, CliError> {
    let Some(dns) = agent.dns else {
        down().await?;
        return Ok(Names::Off);
    };
    if !has_systemd() || !Path::new("/run/systemd/resolve").is_dir() {
        return Ok(Names::NoResolved);
    }
    if !exists() {
        // some kernels have no dummies; a bridge without ports does as well
        let add = |kind| ["link", "add", INTERFACE, "type", kind];
        if ip(&add("dummy")).await.is_err() {
            ip(&add("bridge")).await?;
        }
    }
    ip(&["address", "replace", ADDRESS, "dev", INTERFACE]).await?;
    ip(&["link", "set", INTERFACE, "up"]).await?;
    let (dns, domain) = (dns.to_string(), format!("~{}", agent.dns_zone));
    for words in [
        ["dns", INTERFACE, &dns],
        ["domain", INTERFACE, &domain],
        ["default-route", INTERFACE, "false"],
    ] {
        checked("resolvectl", &words).await?;
    }
    // The agent speaks neither, whatever holds for the whole host. Some builds know neither too.
    for word in ["dnsovertls", "dnssec"] {
        let _: Result<_, _> = checked("resolvectl", &[word, INTERFACE, "no"]).await;
    }
    Ok(Names::Asked)
}

/// Takes the interface away, and with it what resolved was told.
///
/// # Errors
/// [`CliError::Refused`] if it stays.
pub(crate) async fn down() -> Result<(), CliError> {
    if exists() { ip(&["link", "delete", INTERFACE]).await } else { Ok(()) }
}

fn exists() -> bool {
    Path::new("/sys/class/net").join(INTERFACE).exists()
}

async fn ip(words: &[&str]) -> Result<(), CliError> {
    checked("ip", words).await
}

async fn checked(program: &str, words: &[&str]) -> Result<(), CliError> {
    let ran = subprocess::run(program, words, None).await?;
    if ran.good {
        return Ok(());
    }
    let (words, why) = (words.join(" "), ran.err.trim());
    Err(CliError::Refused(format!("{program} {words}: {why}")))
}
