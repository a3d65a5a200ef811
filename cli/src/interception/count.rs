//! Reports connections that bypass the agent to the agent, which lacks the privileges to query
//! nftables itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use mesh_core::intercept::Ports;
use tokio::time::sleep;

use super::nft;
use crate::agent_socket::{AgentRequest, PlaintextConnections, query_agent};
use crate::error::CliError;
use crate::output::note;

/// How often connections that bypass the agent are reported to it.
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// Connection counts by source address and port since the rules were applied.
type Counts = BTreeMap<(IpAddr, u16), u64>;

/// Reports periodically until this executable is replaced on disk, so that systemd can start the
/// new version.
pub(crate) async fn count(socket: &Path) {
    let (mut reported, mut last_error) = (None, String::new());
    while !is_replaced() {
        match report_connections(socket, reported.as_ref()).await {
            Ok(current) => (reported, last_error) = (Some(current), String::new()),
            // Unreported connections are included in the next report.
            Err(error) => {
                let error = format!("cannot report connections that bypass the agent: {error}");
                if error != last_error {
                    note(&error);
                    last_error = error;
                }
            }
        }
        sleep(COUNT_EVERY).await;
    }
}

/// Reports the connections since `before`. The first poll reports none, because a previous process
/// may have reported them.
async fn report_connections(socket: &Path, before: Option<&Counts>) -> Result<Counts, CliError> {
    let watched = watched_ports(&nft::listing().await?);
    let mut current = Counts::new();
    if !watched.is_empty() {
        for caller in nft::callers(None).await? {
            if let Ok(from) = caller.from.parse() {
                current.insert((from, caller.port), caller.connections);
            }
        }
    }
    let calls = before.map(|before| connections_since(before, &current)).unwrap_or_default();
    if !watched.is_empty() {
        let _: serde_json::Value =
            query_agent(socket, &AgentRequest::PlainCalls { watched, calls }).await?;
    }
    Ok(current)
}

/// Returns the connections between two polls. A count that decreased has been reset, by a rule
/// change or after a day.
fn connections_since(before: &Counts, current: &Counts) -> Vec<PlaintextConnections> {
    let more = current.iter().filter_map(|((from, port), count)| {
        let previous = before.get(&(*from, *port)).copied().unwrap_or(0);
        let connections = if *count < previous { *count } else { count - previous };
        (connections > 0).then_some(PlaintextConnections { from: *from, port: *port, connections })
    });
    more.collect()
}

/// Extracts the ports whose connections are counted from the nftables listing of the mesh's table.
fn watched_ports(listing: &str) -> Vec<u16> {
    let rule = listing.lines().find_map(|line| line.split_once(" update @callers4"));
    let words = rule.map_or("", |(ports, _)| ports).split([' ', ',']);
    let ranges = words.filter_map(|word| word.parse::<Ports>().ok());
    ranges.flat_map(|ports| ports.iter()).collect()
}

/// Returns whether another release has been installed since this process started.
pub(crate) fn is_replaced() -> bool {
    let program = std::env::current_exe();
    program.is_ok_and(|path| path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connection_is_reported_once() {
        let counts = |all: &[(u8, u16, u64)]| -> Counts {
            all.iter()
                .map(|(last, port, n)| ((IpAddr::from([10, 0, 0, *last]), *port), *n))
                .collect()
        };
        let before = counts(&[(1, 80, 5), (2, 80, 9), (3, 80, 4)]);
        let current = counts(&[(1, 80, 7), (2, 80, 9), (3, 80, 1), (1, 81, 2)]);
        let told = connections_since(&before, &current)
            .into_iter()
            .map(|call| (call.from, call.port, call.connections));
        let want = [([10, 0, 0, 1], 80, 2), ([10, 0, 0, 1], 81, 2), ([10, 0, 0, 3], 80, 1)];
        assert_eq!(told.collect::<Vec<_>>(), want.map(|(ip, port, n)| (IpAddr::from(ip), port, n)));
    }

    #[test]
    fn watched_ports_are_parsed_from_the_rule() {
        let listing = |ports: &str| {
            format!(
                "table inet mesh {{\n\tset callers4 {{\n\t\tsize 16384\n\t}}\n\tchain inbound {{\n\
                 \t\ttcp dport {ports} update @callers4 {{ ip saddr . tcp dport counter }}\n\t}}\n}}\n"
            )
        };
        assert_eq!(watched_ports(&listing("{ 8080, 8085 }")), [8080, 8085]);
        assert_eq!(watched_ports(&listing("8080")), [8080]);
        assert_eq!(watched_ports(""), Vec::<u16>::new());
    }
}
