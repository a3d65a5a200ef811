//! Collects facts about the host's clock, kernel and nftables rules.

use std::io;
use std::path::Path;

use mesh_net::telemetry::Chain;
use mesh_proxy::attest::Callers;

use super::connect;
use crate::commands::doctor::facts::{HostFacts, InterceptionFacts, Observed};
use crate::interception::trial::{CONFIRMED_DIR, confirmed};
use crate::util::subprocess::query;

/// Collects facts about the clock and the kernel.
pub(crate) async fn host() -> HostFacts {
    let callers = Callers::new(None, Vec::new()).map_err(|error| Chain(&error).to_string());
    HostFacts {
        clock_synchronized: is_clock_synchronized().await,
        identifies_units: callers.map(|callers| callers.tells_units()),
        backlog: read_number("/proc/sys/net/core/somaxconn"),
    }
}

async fn is_clock_synchronized() -> Observed<bool> {
    let result = query("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).await;
    match result {
        Ok(output) if output.success => Ok(output.stdout.trim() == "yes"),
        Ok(output) => Err(format!("timedatectl failed: {}", first_line(&output.stderr))),
        Err(error) => Err(format!("cannot run timedatectl: {error}")),
    }
}

fn read_number(path: &str) -> Observed<u64> {
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    text.trim().parse().map_err(|_| format!("unexpected value in {path}: {:?}", text.trim()))
}

/// Collects facts about the rules that redirect connections. Returns `None` if there are none.
pub(crate) async fn interception() -> Option<Observed<InterceptionFacts>> {
    let output = match query("nft", &["list", "table", "inet", "mesh"]).await {
        Ok(output) => output,
        // If nft is not installed, the table cannot have been created.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => return Some(Err(format!("cannot run nft: {error}"))),
    };
    if !output.success {
        let error = output.stderr.trim();
        let absent = crate::interception::nft::is_absent(&output);
        let lost = absent && matches!(confirmed(Path::new(CONFIRMED_DIR)), Ok(Some(_)));
        return match (lost, absent) {
            (true, _) => Some(Ok(InterceptionFacts { ports: Vec::new(), lost })),
            (false, true) => None,
            (false, false) => Some(Err(format!("run as root to see them: {}", first_line(error)))),
        };
    }
    let mut ports = Vec::new();
    for port in redirect_ports(&output.stdout) {
        ports.push((port, connect(("127.0.0.1", port)).await.is_ok()));
    }
    Some(Ok(InterceptionFacts { ports, lost: false }))
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Returns the distinct ports that a table's rules redirect to, taking the first port of each range
/// (nft(8), REDIRECT STATEMENT).
fn redirect_ports(table: &str) -> Vec<u16> {
    let after = table.split("redirect to :").skip(1);
    let digits = |text: &str| {
        let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        text.get(..end).and_then(|digits| digits.parse().ok())
    };
    let mut ports: Vec<u16> = after.filter_map(digits).collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_ports_are_parsed() {
        let table = "table inet mesh {\n chain out {\n  type nat hook output priority -100;\n  \
                     meta skuid 990 return\n  tcp dport 22 return\n  tcp dport 80 redirect to :15001\n  \
                     tcp dport 81 redirect to :15001-15032 comment \"x\"\n  redirect to :15006\n }\n}\n";
        assert_eq!(redirect_ports(table), [15001, 15006]);
        assert_eq!(redirect_ports("table inet mesh {\n}\n"), Vec::<u16>::new());
    }
}
