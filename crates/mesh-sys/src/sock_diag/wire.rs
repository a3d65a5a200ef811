//! Encodes and parses the netlink messages `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg`
//! (linux/netlink.h, linux/inet_diag.h). Does no I/O.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::{DiagError, SOCKETS_MAX, Socket, SocketInfo, TcpState};

/// Maximum size of a response in bytes. The kernel's are under 300.
pub(super) const RESPONSE_LEN_MAX: usize = 4096;

/// A query for one socket by its addresses, which have the same family and are never IPv4-mapped.
#[derive(Clone, Copy, Debug)]
pub(super) struct SocketQuery {
    local: (IpAddr, u16),
    remote: (IpAddr, u16),
    /// The interface that the socket or its link-local IPv6 address is bound to, or 0.
    scope: u32,
}

/// The result of matching a datagram against a query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The socket, and how many of its bytes are unacknowledged. A FIN counts as one.
    Found(SocketInfo, u32),
    Missing,
    /// A late response to an earlier query.
    NotOurs,
}

impl SocketQuery {
    pub(super) fn new(local: SocketAddr, remote: SocketAddr) -> Option<Self> {
        let scope = match local {
            SocketAddr::V6(v6) => v6.scope_id(),
            SocketAddr::V4(_) => 0,
        };
        let local = (local.ip().to_canonical(), local.port());
        let remote = (remote.ip().to_canonical(), remote.port());
        (local.0.is_ipv4() == remote.0.is_ipv4()).then_some(Self { local, remote, scope })
    }
}

/// Encodes the request for exactly the socket of `query`.
pub(super) fn request(query: &SocketQuery, sequence: u32) -> [u8; REQUEST_LEN] {
    let family = if query.local.0.is_ipv4() { AF_INET } else { AF_INET6 };
    let mut bytes = [0; REQUEST_LEN];
    let mut at = 0;
    let mut put = |field: &[u8]| {
        bytes[at..at + field.len()].copy_from_slice(field);
        at += field.len();
    };
    put(&(REQUEST_LEN as u32).to_ne_bytes());
    put(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    put(&NLM_F_REQUEST.to_ne_bytes());
    put(&sequence.to_ne_bytes());
    put(&0_u32.to_ne_bytes()); // The sender's port, which the kernel already knows.
    // No extensions: the cgroup ID is always included and has no bit in this byte.
    put(&[family, IPPROTO_TCP, 0, 0]);
    put(&u32::MAX.to_ne_bytes()); // The states, which an exact lookup ignores.
    put(&query.local.1.to_be_bytes());
    put(&query.remote.1.to_be_bytes());
    put(&address(query.local.0));
    put(&address(query.remote.0));
    put(&query.scope.to_ne_bytes());
    put(&u64::MAX.to_ne_bytes()); // Match any cookie.
    bytes
}

/// Encodes the request for all TCP sockets of `family` in `state`, or else for all UDP sockets.
pub(super) fn list_request(
    family: u8, state: Option<TcpState>, sequence: u32,
) -> [u8; REQUEST_LEN] {
    let any = (Ipv4Addr::UNSPECIFIED.into(), 0);
    let mut bytes = request(&SocketQuery { local: any, remote: any, scope: 0 }, sequence);
    bytes[6..8].copy_from_slice(&(NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    bytes[HEADER_LEN] = family;
    bytes[HEADER_LEN + 1] = if state.is_some() { IPPROTO_TCP } else { IPPROTO_UDP };
    let states = state.map_or(u32::MAX, |state| 1_u32.checked_shl(state.0.into()).unwrap_or(0));
    bytes[HEADER_LEN + 4..HEADER_LEN + 8].copy_from_slice(&states.to_ne_bytes());
    bytes
}

/// Parses one datagram of the dump requested with `sequence` into `found`. Returns whether it was
/// the last.
pub(super) fn parse_list(
    datagram: &[u8], sequence: u32, found: &mut Vec<Socket>,
) -> Result<bool, DiagError> {
    let mut rest = datagram;
    while !rest.is_empty() {
        let (kind, message_sequence, body, tail) = message(rest)?;
        rest = tail;
        match kind {
            _ if message_sequence != sequence => {}
            SOCK_DIAG_BY_FAMILY if found.len() < SOCKETS_MAX => found.push(read_socket(body)?),
            SOCK_DIAG_BY_FAMILY => {}
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR => return Err(refused(i32::from_ne_bytes(field(body, 0)?))),
            _ => return Err(DiagError::Malformed("unknown message type")),
        }
    }
    Ok(false)
}

/// A message's type, sequence number and body, and the remaining bytes.
type Message<'a> = (u16, u32, &'a [u8], &'a [u8]);

/// Splits off the first message.
fn message(bytes: &[u8]) -> Result<Message<'_>, DiagError> {
    let header: [u8; HEADER_LEN] = field(bytes, 0)?;
    let len = u32::from_ne_bytes(field(&header, 0)?) as usize;
    let body = bytes.get(HEADER_LEN..len).ok_or(DiagError::Malformed("wrong length"))?;
    let (kind, sequence) = (field(&header, 4)?, field(&header, 8)?);
    let tail = bytes.get(aligned(len)..).unwrap_or_default();
    Ok((u16::from_ne_bytes(kind), u32::from_ne_bytes(sequence), body, tail))
}

/// Parses `datagram` as the response to `query`, which was sent with `sequence`.
pub(super) fn parse(
    datagram: &[u8], sequence: u32, query: &SocketQuery,
) -> Result<Reply, DiagError> {
    let mut rest = datagram;
    while !rest.is_empty() {
        let (kind, message_sequence, body, tail) = message(rest)?;
        if message_sequence == sequence {
            return parse_body(kind, body, query);
        }
        rest = tail;
    }
    Ok(Reply::NotOurs)
}

fn parse_body(kind: u16, body: &[u8], query: &SocketQuery) -> Result<Reply, DiagError> {
    match kind {
        SOCK_DIAG_BY_FAMILY => parse_socket(body, query),
        NLMSG_ERROR => match i32::from_ne_bytes(field(body, 0)?) {
            ENOENT => Ok(Reply::Missing),
            code if code < 0 => Err(refused(code)),
            _ => Err(DiagError::Malformed("an acknowledgement, expected a socket")),
        },
        _ => Err(DiagError::Malformed("unknown message type")),
    }
}

/// Converts the kernel's negative errno to an error.
fn refused(code: i32) -> DiagError {
    let code = code.checked_neg().unwrap_or(i32::MAX);
    DiagError::Refused(io::Error::from_raw_os_error(code))
}

fn parse_socket(body: &[u8], query: &SocketQuery) -> Result<Reply, DiagError> {
    let Socket { local, remote, info } = read_socket(body)?;
    // If no connection matches, the kernel returns a listener on that address instead.
    let ends = ((local.ip(), local.port()), (remote.ip(), remote.port()));
    let is_wanted_listener = query.remote.1 == 0 && info.state == TcpState::LISTEN;
    if ends != (query.local, query.remote) && !is_wanted_listener {
        return Ok(Reply::Missing);
    }
    Ok(Reply::Found(info, u32::from_ne_bytes(field(body, 60)?)))
}

fn read_socket(body: &[u8]) -> Result<Socket, DiagError> {
    let message: [u8; SOCKET_LEN] = field(body, 0)?;
    let end = |ip, port| -> Result<SocketAddr, DiagError> {
        let ip = read_address(message[0], field(&message, ip)?)?;
        Ok(SocketAddr::new(ip, u16::from_be_bytes(field(&message, port)?)))
    };
    let word = |at| field(&message, at).map(u32::from_ne_bytes);
    let info = SocketInfo {
        state: TcpState(message[1]),
        cookie: u64::from(word(44)?) | u64::from(word(48)?) << 32,
        uid: word(64)?,
        inode: word(68)?,
        cgroup_id: parse_cgroup(&body[SOCKET_LEN..])?,
    };
    Ok(Socket { local: end(8, 4)?, remote: end(24, 6)?, info })
}

/// Finds the cgroup ID among the attributes (`nlattr`: length, type and value, padded to 4 bytes).
fn parse_cgroup(mut attributes: &[u8]) -> Result<Option<u64>, DiagError> {
    while attributes.len() >= ATTRIBUTE_LEN {
        let len = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let kind = u16::from_ne_bytes(field(attributes, 2)?);
        let value =
            attributes.get(ATTRIBUTE_LEN..len).ok_or(DiagError::Malformed("wrong length"))?;
        if kind == INET_DIAG_CGROUP_ID {
            return field(value, 0).map(|id| Some(u64::from_ne_bytes(id)));
        }
        attributes = attributes.get(aligned(len)..).unwrap_or_default();
    }
    Ok(None)
}

fn read_address(family: u8, bytes: [u8; 16]) -> Result<IpAddr, DiagError> {
    match family {
        AF_INET => field(&bytes, 0).map(|v4: [u8; 4]| Ipv4Addr::from(v4).into()),
        // An IPv6 socket may hold an IPv4 connection.
        AF_INET6 => Ok(IpAddr::from(Ipv6Addr::from(bytes)).to_canonical()),
        _ => Err(DiagError::Malformed("unknown address family")),
    }
}

fn address(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(v4) => {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&v4.octets());
            bytes
        }
        IpAddr::V6(v6) => v6.octets(),
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], DiagError> {
    match bytes.get(at..).and_then(|tail| tail.first_chunk()) {
        Some(field) => Ok(*field),
        None => Err(DiagError::Malformed("truncated")),
    }
}

fn aligned(len: usize) -> usize {
    len.next_multiple_of(4)
}

const HEADER_LEN: usize = 16;
pub(super) const REQUEST_LEN: usize = HEADER_LEN + 56;
pub(super) const SOCKET_LEN: usize = 72;
const ATTRIBUTE_LEN: usize = 4;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_CGROUP_ID: u16 = 21;
pub(super) const FAMILIES: [u8; 2] = [AF_INET, AF_INET6];
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
const ENOENT: i32 = -2;
