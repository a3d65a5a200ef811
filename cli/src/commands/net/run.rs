//! Runs `mesh agent net`.

use std::path::Path;

use mesh_core::intercept::{Net, Ports, virtual_ip_script};

use super::args::{NetArgs, NetCommand, NetPart};
use crate::error::CliError;
use crate::interception::agent::AgentSettings;
use crate::interception::args::Places;
use crate::interception::names::{self, DnsSetup};
use crate::interception::trial::{self, RulesStore};
use crate::interception::{count, nft, probe, units};
use crate::output::{line, note};
use crate::util::subprocess;

/// `mesh agent net`.
pub(crate) async fn run(args: NetArgs) -> Result<(), CliError> {
    let state = &args.places.state;
    match args.command {
        NetCommand::Up { only: Some(NetPart::VirtualIps) } => {
            virtual_ips_up(&args.places.etc).await
        }
        NetCommand::Down { only: Some(NetPart::VirtualIps) } => {
            load_virtual_ips(None).await.map(drop)
        }
        NetCommand::Up { only } => {
            if only != Some(NetPart::Names) {
                rules_up(&args.places).await?;
            }
            if only != Some(NetPart::Rules) {
                names_up(&args.places.etc).await?;
            }
            Ok(())
        }
        // `up` follows, and replaces the rules atomically, so that strict ports stay closed.
        NetCommand::Down { only: Some(NetPart::Rules) } if is_restarting(&args.places).await => {
            line("the rules stay active during the restart")
        }
        NetCommand::Down { only } => {
            if only != Some(NetPart::Names) {
                nft::remove().await?;
            }
            if only != Some(NetPart::Rules) {
                names::down().await?;
            }
            Ok(())
        }
        NetCommand::Join { unit } => units::register_unit(&unit).await,
        NetCommand::Knock { address } => match probe::stays_connected(&address.to_string()).await {
            true => Ok(()),
            false => Err(CliError::No),
        },
        NetCommand::Count { socket } => {
            count::count(&socket.socket).await;
            Ok(())
        }
        NetCommand::Guard { trial, after } => trial::run_watchdog(state, &trial, after).await,
    }
}

/// Returns whether systemd is restarting the unit that loads the rules, and there are rules to
/// load.
async fn is_restarting(places: &Places) -> bool {
    is_starting("mesh-net.service").await && matches!(trial::confirmed_at_boot(places), Ok(Some(_)))
}

/// Returns whether systemd has a job that starts or restarts `unit`.
pub(super) async fn is_starting(unit: &str) -> bool {
    let jobs = ["list-jobs", "--no-legend", "--plain", "--full", unit];
    let jobs = subprocess::query("systemctl", &jobs).await;
    let is_start = |word: &str| matches!(word, "start" | "restart");
    jobs.is_ok_and(|jobs| jobs.stdout.split_whitespace().any(is_start))
}

async fn rules_up(places: &Places) -> Result<(), CliError> {
    // Roll back rules that are pending confirmation, including any left over from before a reboot.
    let revert = async || RulesStore::open(&places.state).await?.revert(None).await;
    let reverted = if trial::is_pending(&places.state) { revert().await } else { Ok(false) };
    match reverted {
        Ok(true) => line("the unconfirmed rules were rolled back")?,
        Ok(false) => {}
        Err(error) => {
            note(&format!("cannot roll back unconfirmed rules, if there are any: {error}"))
        }
    }
    if let Some(script) = trial::confirmed_at_boot(places)? {
        nft::load(&script).await?;
        line("the confirmed rules are active")?;
    }
    Ok(())
}

/// Redirects virtual IPs to the agent, or removes the rule if the agent would not serve them.
async fn virtual_ips_up(etc: &Path) -> Result<(), CliError> {
    let ports = virtual_ip_ports(etc)?;
    load_virtual_ips(ports).await?;
    line(match ports {
        Some(_) => "connections to virtual IPs are redirected to the agent",
        None => "virtual IPs are not redirected: `dns` or `intercept` is off in agent.toml",
    })
}

/// Loads the table for `ports` and returns its script. The route to the aliases exists only with the
/// table, and the agent returns aliases only while it does.
pub(super) async fn load_virtual_ips(ports: Option<Ports>) -> Result<String, CliError> {
    let (script, aliases) = (virtual_ip_script(ports), Net::ALIASES.to_string());
    let route = |verb| ["route", verb, "local", &aliases, "dev", "lo", "src", "127.0.0.1"];
    if ports.is_none() {
        let _absent = subprocess::run("ip", &route("delete"), None).await;
    }
    nft::load(&script).await?;
    if ports.is_some()
        && let Err(error) = names::ip(&route("replace")).await
    {
        note(&format!("containers that resolve a mesh name will reach themselves: {error}"));
    }
    Ok(script)
}

/// Returns the agent's ports that virtual IPs are redirected to, if it serves them.
pub(super) fn virtual_ip_ports(etc: &Path) -> Result<Option<Ports>, CliError> {
    let agent = AgentSettings::read(etc)?;
    Ok(agent.intercept_ports.filter(|_| agent.dns.is_some()))
}

async fn names_up(etc: &Path) -> Result<(), CliError> {
    let names = match AgentSettings::read(etc) {
        Ok(agent) => names::up(&agent).await,
        Err(error) => Err(error),
    };
    match names {
        Ok(DnsSetup::Forwarding) => line("systemd-resolved forwards mesh names to the agent"),
        Ok(DnsSetup::NoResolved) => {
            line("systemd-resolved is not available: DNS settings are unchanged")
        }
        Ok(DnsSetup::Off) => line("the agent does not serve DNS: `dns` is off in agent.toml"),
        // Do not fail the unit: the rules are already active, and stay so only while the unit does.
        Err(error) => {
            note(&format!("DNS settings are unchanged: {error}"));
            Ok(())
        }
    }
}
