//! What the caller's agent tells the callee's about how a client has dialed. An older agent ignores
//! the fields that it does not know.

use std::net::SocketAddr;

use mesh_http::message::Fields;

const MEMBER: &str = crate::http::headers::MEMBER;
const PRIVILEGED: &str = "x-mesh-privileged";
const HTTP: &str = "x-mesh-http";
const ADDRESS: &str = "x-mesh-address";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DialHints {
    /// Whether it has dialed a member of a cluster, whose health does not matter.
    pub(crate) is_for_member: bool,
    /// Whether its source port is below 1024.
    pub(crate) is_privileged: bool,
    /// Whether the stream carries plain HTTP/1.1, which a forward proxy gets as requests.
    pub(crate) is_http: bool,
    /// The address of an external service that it has dialed. It only chooses among the allowed ones.
    pub(crate) address: Option<SocketAddr>,
}

impl DialHints {
    pub(crate) fn of(fields: &Fields) -> Self {
        let address = fields.get(ADDRESS).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
        let (is_for_member, is_privileged) = (fields.contains(MEMBER), fields.contains(PRIVILEGED));
        Self { is_for_member, is_privileged, is_http: fields.contains(HTTP), address }
    }

    pub(crate) fn fields(self) -> Fields {
        let mut fields = Fields::new();
        for (name, is_set) in
            [(MEMBER, self.is_for_member), (PRIVILEGED, self.is_privileged), (HTTP, self.is_http)]
        {
            if is_set {
                fields.set(name, b"1");
            }
        }
        if let Some(address) = self.address {
            fields.set(ADDRESS, address.to_string().as_bytes());
        }
        fields
    }
}
