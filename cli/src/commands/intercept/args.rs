//! The arguments of `mesh intercept`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_core::unit::UnitPath;

use crate::agent_socket::SocketArgs;
use crate::interception::args::Places;
use crate::util::time::parse_duration;

/// `mesh intercept`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example, as root on the host itself:\n  \
mesh intercept plan\n  \
mesh intercept apply --confirm 60s\n  \
mesh intercept confirm")]
pub struct InterceptArgs {
    /// Where its files lie.
    #[command(flatten)]
    pub places: Places,
    /// What to do.
    #[command(subcommand)]
    pub command: InterceptCommand,
}

/// What to do with interception.
#[derive(Clone, Debug, Subcommand)]
pub enum InterceptCommand {
    /// Show what apply would change in the packet filter
    Plan,
    /// Put the rules in force, and take them back if the host can no longer reach its neighbours
    Apply {
        /// Take them back after this time unless `mesh intercept confirm` comes
        #[arg(long, env = "MESH_INTERCEPT_APPLY_CONFIRM", value_parser = parse_duration)]
        confirm: Option<Duration>,
        /// An address that the users of intercept.toml must reach with them, such as 10.0.0.5:5432
        #[arg(
            long,
            env = "MESH_INTERCEPT_APPLY_PROBE",
            value_delimiter = ',',
            value_name = "IP:PORT",
            value_parser = ip_and_port
        )]
        probe: Vec<SocketAddr>,
    },
    /// Keep the rules that were applied by --confirm, also over a restart of the host
    Confirm,
    /// Check that the packet filter does what was confirmed
    Verify,
    /// Say what becomes of a connection to an address, and which rule says so
    Explain(ExplainArgs),
    /// List who called services of this host around the mesh
    Callers,
    /// Take the rules away for good
    Undo,
}

/// `mesh intercept explain`.
#[derive(Clone, Debug, Args)]
pub struct ExplainArgs {
    /// Where the connection goes, such as 10.0.0.5:5432
    #[arg(value_name = "IP:PORT", value_parser = ip_and_port)]
    pub address: SocketAddr,
    /// Whose connection [default: each user and unit of intercept.toml]
    #[arg(long, env = "MESH_INTERCEPT_EXPLAIN_USER")]
    pub user: Option<String>,
    /// Of which unit
    #[arg(long, env = "MESH_INTERCEPT_EXPLAIN_UNIT")]
    pub unit: Option<UnitPath>,
    /// Where the agent listens, which knows the services.
    #[command(flatten)]
    pub socket: SocketArgs,
}

/// An address with a port, and else what lacks.
fn ip_and_port(text: &str) -> Result<SocketAddr, String> {
    let lacks = || match text.parse::<IpAddr>() {
        Ok(ip) => format!("it has no port, expected one such as {}", SocketAddr::new(ip, 5432)),
        Err(_) => "expected an IP address and a port, such as 10.0.0.5:5432".to_owned(),
    };
    text.parse().map_err(|_| lacks())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_is_told_what_it_lacks() {
        assert_eq!(ip_and_port("10.0.0.1:80"), Ok(SocketAddr::from(([10, 0, 0, 1], 80))));
        let cases = [
            ("10.0.0.1", "it has no port, expected one such as 10.0.0.1:5432"),
            ("fd00::1", "it has no port, expected one such as [fd00::1]:5432"),
            ("orders:80", "expected an IP address and a port, such as 10.0.0.5:5432"),
        ];
        for (text, want) in cases {
            assert_eq!(ip_and_port(text), Err(want.to_owned()), "{text}");
        }
    }
}
