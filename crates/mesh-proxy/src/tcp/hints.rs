//! What the caller's agent tells the callee's about how a client has dialed. An older agent ignores
//! the fields that it does not know.

use std::net::SocketAddr;

use mesh_http::message::Fields;

use crate::container_sockets::NeighborPath;
use crate::state::source_port::SourcePort;

const MEMBER: &str = crate::http::headers::MEMBER;
const PRIVILEGED: &str = "x-mesh-privileged";
const SOURCE_PORT: &str = "x-mesh-source-port";
const HTTP: &str = "x-mesh-http";
const ADDRESS: &str = "x-mesh-address";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DialHints {
    /// Whether it has dialed a member of a cluster, whose health does not matter.
    pub(crate) is_for_member: bool,
    pub(crate) source_port: SourcePort,
    /// Whether the stream carries plain HTTP/1.1, which a forward proxy gets as requests.
    pub(crate) is_http: bool,
    /// The address of an external service that it has dialed. It only chooses among the allowed ones.
    pub(crate) address: Option<SocketAddr>,
    /// Set if a container has dialed another. It counts only within one host, and is never sent.
    pub(crate) neighbor: Option<NeighborPath>,
}

impl DialHints {
    pub(crate) fn of(fields: &Fields) -> Self {
        let text = |name| str::from_utf8(fields.get(name)?).ok();
        let exact = text(SOURCE_PORT).and_then(|port| port.parse().ok());
        Self {
            is_for_member: fields.contains(MEMBER),
            source_port: SourcePort { is_privileged: fields.contains(PRIVILEGED), exact },
            is_http: fields.contains(HTTP),
            address: text(ADDRESS).and_then(|address| address.parse().ok()),
            neighbor: None,
        }
    }

    pub(crate) fn fields(self) -> Fields {
        let (mut fields, SourcePort { is_privileged, exact }) = (Fields::new(), self.source_port);
        for (name, is_set) in
            [(MEMBER, self.is_for_member), (PRIVILEGED, is_privileged), (HTTP, self.is_http)]
        {
            if is_set {
                fields.set(name, b"1");
            }
        }
        if let Some(port) = exact {
            fields.set(SOURCE_PORT, port.to_string().as_bytes());
        }
        if let Some(address) = self.address {
            fields.set(ADDRESS, address.to_string().as_bytes());
        }
        fields
    }
}
