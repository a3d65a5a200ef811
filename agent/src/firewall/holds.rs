//! The helper's rules that queue handshakes.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use mesh_core::intercept::{HOLD_TTL, hold_script};
use mesh_net::rule_deletions::RuleDeletions;
use mesh_sys::sync::Unpoisoned;

use super::programs::{ProgramError, run};
use super::queue::HandshakeQueue;

/// How soon the watch notices that the queue is closed.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// What the agent has asked to hold.
#[derive(Debug, Default)]
pub(super) struct Holds {
    addresses: BTreeSet<(IpAddr, u16, u16)>,
    queue: u16,
    /// Whether nftables cannot queue, so that iptables queues what nftables marks.
    needs_iptables: bool,
}

impl Holds {
    /// Sends the handshakes with `addresses` to `queue`.
    pub(super) fn set(
        &mut self, addresses: BTreeSet<(IpAddr, u16, u16)>, queue: u16,
    ) -> Result<(), ProgramError> {
        (self.addresses, self.queue) = (addresses, queue);
        self.apply()
    }

    fn apply(&mut self) -> Result<(), ProgramError> {
        let load = |queue| run("nft", "-f -", &hold_script(&self.addresses, queue));
        if !self.needs_iptables && load(Some(self.queue)).is_ok() {
            return Ok(());
        }
        load(None)?;
        self.needs_iptables = true;
        let queue = self.queue;
        self.programs().into_iter().try_for_each(|(program, ttl)| {
            let rule = format!(
                "INPUT -i lo -p tcp --tcp-flags SYN,ACK SYN,ACK -m {ttl} --{ttl}-eq {HOLD_TTL} \
                 -j NFQUEUE --queue-num {queue} --queue-bypass"
            );
            let change = |verb| run(program, &format!("-t mangle {verb} {rule}"), "");
            // An earlier rule could accept the packet.
            if first_rule(program).contains(&format!("--queue-num {queue} ")) {
                return Ok(());
            }
            let _absent = change("-D");
            change("-I").map(drop)
        })
    }

    /// Returns the iptables programs in use, each with its name for a packet's TTL.
    fn programs(&self) -> BTreeSet<(&'static str, &'static str)> {
        let program = |ip: IpAddr| match ip {
            IpAddr::V4(_) => ("iptables", "ttl"),
            IpAddr::V6(_) => ("ip6tables", "hl"),
        };
        self.addresses.iter().filter(|_| self.needs_iptables).map(|held| program(held.0)).collect()
    }

    /// The rule of another helper is no loss, or the two would replace each other's without end.
    fn is_lost(&self) -> bool {
        run("nft", "list chain inet mesh_handshakes hold", "").is_err()
            || self.programs().iter().any(|(program, _)| !first_rule(program).contains("NFQUEUE"))
    }
}

fn first_rule(program: &'static str) -> String {
    run(program, "-t mangle -S INPUT 1", "").unwrap_or_default()
}

/// Puts the rules back as soon as a firewall's reload has deleted them, until `queue` is closed.
/// Meanwhile, `connect` would succeed for a port that is closed.
pub(super) fn restore_after_deletions(
    holds: &Mutex<Holds>, queue: &HandshakeQueue,
) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let deletions = RuleDeletions::subscribe(&["mangle"], &["mesh_handshakes"])?;
        while !queue.is_closed() {
            if deletions.next(WAKE_INTERVAL).await
                && let mut holds = holds.lock().unpoisoned()
                && holds.is_lost()
            {
                let _next_request_reports_it = holds.apply();
            }
        }
        Ok(())
    })
}
