//! Makes mesh names resolvable for unmodified applications: systemd-resolved forwards those names,
//! and no others, to the agent. The setting is attached to a dedicated interface, so no file on the
//! host changes and deleting the interface undoes everything.

use std::path::Path;

use super::agent::AgentSettings;
use super::trial::has_systemd;
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess;

const RESOLVED_DIR: &str = "/run/systemd/resolve";
const INTERFACE: &str = "mesh0";
/// The IPv4 dummy address (RFC 7600). systemd-resolved ignores an interface that has no address.
const ADDRESS: &str = "192.0.0.8/32";

/// The result of setting up name resolution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DnsSetup {
    /// systemd-resolved forwards mesh names to the agent.
    Forwarding,
    /// The host has no systemd-resolved, so the operator must configure its resolver.
    NoResolved,
    /// The agent's DNS server is disabled.
    Off,
}

/// Configures systemd-resolved to forward mesh names to the agent.
///
/// # Errors
/// `CliError::Refused` if the interface cannot be created or systemd-resolved rejects the settings.
pub(crate) async fn up(agent: &AgentSettings) -> Result<DnsSetup, CliError> {
    let Some(dns) = agent.dns else {
        down().await?;
        return Ok(DnsSetup::Off);
    };
    if !has_systemd() || !Path::new(RESOLVED_DIR).is_dir() {
        return Ok(DnsSetup::NoResolved);
    }
    if !exists() {
        // Some kernels lack dummy interfaces. A bridge without ports works as well.
        let add = |kind| ["link", "add", INTERFACE, "type", kind];
        if ip(&add("dummy")).await.is_err() {
            ip(&add("bridge")).await?;
        }
    }
    ip(&["address", "replace", ADDRESS, "dev", INTERFACE]).await?;
    ip(&["link", "set", INTERFACE, "up"]).await?;
    let (dns, domain) = (dns.to_string(), format!("~{}", agent.dns_zone));
    for args in [
        ["dns", INTERFACE, &dns],
        ["domain", INTERFACE, &domain],
        ["default-route", INTERFACE, "false"],
    ] {
        run_checked("resolvectl", &args).await?;
    }
    // The agent supports neither, so override the host-wide settings. Errors are ignored because
    // some builds lack these options.
    for setting in ["dnsovertls", "dnssec"] {
        let _: Result<_, _> = run_checked("resolvectl", &[setting, INTERFACE, "no"]).await;
    }
    Ok(DnsSetup::Forwarding)
}

/// Says how to make mesh names resolve, if `mesh-names.service` cannot on this host.
pub(crate) fn note_missing_resolver() {
    if has_systemd() && !Path::new(RESOLVED_DIR).is_dir() {
        note(
            ".mesh names need systemd-resolved, which does not run here: `apt install systemd-resolved`, or see docs/how-to/dns.md for other resolvers",
        );
    }
}

/// Returns whether this host has systemd-resolved, and that does not forward to the agent.
pub(crate) async fn is_lost() -> bool {
    if !Path::new(RESOLVED_DIR).is_dir() {
        return false;
    }
    if !exists() {
        return true;
    }
    let domains = subprocess::run("resolvectl", &["domain", INTERFACE], None).await;
    let addresses =
        subprocess::run("ip", &["-o", "address", "show", "up", "dev", INTERFACE], None).await;
    domains.is_ok_and(|output| output.success && !output.stdout.contains('~'))
        || addresses.is_ok_and(|output| !output.stdout.contains(ADDRESS))
}

/// Deletes the interface, which also removes its systemd-resolved settings.
///
/// # Errors
/// `CliError::Refused` if it cannot be deleted.
pub(crate) async fn down() -> Result<(), CliError> {
    if exists() { ip(&["link", "delete", INTERFACE]).await } else { Ok(()) }
}

fn exists() -> bool {
    Path::new("/sys/class/net").join(INTERFACE).exists()
}

pub(crate) async fn ip(args: &[&str]) -> Result<(), CliError> {
    run_checked("ip", args).await
}

async fn run_checked(program: &str, args: &[&str]) -> Result<(), CliError> {
    let output = subprocess::run(program, args, None).await?;
    if output.success {
        return Ok(());
    }
    let (args, reason) = (args.join(" "), output.stderr.trim());
    Err(CliError::Refused(format!("{program} {args}: {reason}")))
}
