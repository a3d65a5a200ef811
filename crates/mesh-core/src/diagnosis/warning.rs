//! The heartbeat warnings that servers interpret.
//!
//! A heartbeat cannot gain fields, so these travel as text in `Heartbeat1::warnings`. Older servers
//! pass that text on and older clients print it. The wording is therefore a wire format, and must
//! not change.

use std::fmt;
use std::net::SocketAddr;

use crate::name::{InstanceId, NodeName, ServiceName};

const DUPLICATE: &str = "two agents are running with this node's identity";

/// A warning about the node whose heartbeat carries it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AgentWarning {
    /// The servers reject the registration of one of its instances.
    Rejected {
        /// The instance.
        instance: InstanceId,
        /// The instance's service.
        service: ServiceName,
        /// The server's error.
        reason: String,
    },
    /// Its agent cannot open a link to another agent.
    Unreachable {
        /// The other agent's node.
        node: NodeName,
        /// The address that was dialed.
        address: SocketAddr,
        /// The error of the last attempt.
        reason: String,
    },
    /// Its clock differs from the servers'.
    ClockSkew {
        /// The difference, positive if the node's clock is ahead.
        seconds: i64,
    },
    /// Two processes send its heartbeats. Servers add this warning.
    Duplicate,
}

impl AgentWarning {
    /// The reason for an agent that accepts TCP connections, and then sends nothing.
    pub const HANDSHAKE_TIMEOUT: &str = "TCP connected, but the TLS handshake timed out";
    /// The reason for one whose link loses only large packets.
    pub const LARGE_PACKETS_LOST: &str = "full-size packets on the link got no response";

    /// Returns whether the `reason` for an unreachable agent is `HANDSHAKE_TIMEOUT`.
    pub(super) fn is_handshake_timeout(reason: &str) -> bool {
        reason == Self::HANDSHAKE_TIMEOUT
    }

    /// Parses the text of a warning. Returns `None` for free text, such as a service file error.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(rest) = text.strip_prefix("instance ") {
            let (instance, rest) = rest.split_once(" of service ")?;
            let (service, reason) = rest.split_once(" was rejected: ")?;
            let (instance, service) = (instance.parse().ok()?, service.parse().ok()?);
            return Some(Self::Rejected { instance, service, reason: reason.to_owned() });
        }
        if let Some(rest) = text.strip_prefix("cannot reach ") {
            let (node, rest) = rest.split_once(" at ")?;
            let (address, reason) = rest.split_once(": ")?;
            let (node, address) = (node.parse().ok()?, address.parse().ok()?);
            return Some(Self::Unreachable { node, address, reason: reason.to_owned() });
        }
        if let Some(rest) = text.strip_prefix("its clock is off by ") {
            return Some(Self::ClockSkew { seconds: rest.strip_suffix(" s")?.parse().ok()? });
        }
        (text == DUPLICATE).then_some(Self::Duplicate)
    }
}

impl fmt::Display for AgentWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected { instance, service, reason } => {
                write!(f, "instance {instance} of service {service} was rejected: {reason}")
            }
            Self::Unreachable { node, address, reason } => {
                write!(f, "cannot reach {node} at {address}: {reason}")
            }
            Self::ClockSkew { seconds } => write!(f, "its clock is off by {seconds:+} s"),
            Self::Duplicate => f.write_str(DUPLICATE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wording_is_stable_and_round_trips() {
        let texts = [
            "instance db-1 of service db was rejected: no: never",
            "cannot reach db-1 at 10.0.0.3:7443: connection refused",
            "cannot reach db-1 at [fd00::3]:7443: timed out",
            "its clock is off by -600 s",
            "its clock is off by +45 s",
            "two agents are running with this node's identity",
        ];
        for text in texts {
            assert_eq!(AgentWarning::parse(text).map(|one| one.to_string()).as_deref(), Some(text));
        }
        for text in ["", "/etc/mesh/services.d/a.toml: no", "instance a.toml: no", "cannot reach "]
        {
            assert_eq!(AgentWarning::parse(text), None, "{text}");
        }
    }
}
