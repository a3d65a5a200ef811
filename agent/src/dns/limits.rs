//! Limits of the DNS server and its forwarder.

use std::time::Duration;

/// Maximum size of a UDP response to a client without EDNS (RFC 1035).
pub(crate) const PLAIN_BYTES_MAX: usize = 512;
/// Maximum size of a UDP response to a client that accepts more. Datagrams of this size are not
/// fragmented on loopback.
pub(crate) const UDP_BYTES_MAX: usize = 8_192;
pub(crate) const TCP_BYTES_MAX: usize = u16::MAX as usize;
/// Maximum size of a query. A name takes up to 255 bytes, and options a few more.
pub(crate) const QUERY_BYTES_MAX: usize = 4_096;
/// Maximum length of the error text in a response, in characters.
pub(crate) const WHY_CHARS_MAX: usize = 160;
/// The TTL of a service's records, in seconds. The address never changes, but the service may be
/// removed.
pub(crate) const RECORD_TTL_SECONDS: u32 = 30;
/// The TTL of negative responses, in seconds.
pub(crate) const NEGATIVE_TTL_SECONDS: u32 = 5;
/// Maximum number of instances in one response for the Consul zone.
pub(crate) const INSTANCES_MAX: usize = 512;
/// Maximum number of UDP queries in flight. Further ones are dropped, and clients retry them.
pub(crate) const WAITING_MAX: usize = 256 + FORWARDS_MAX;
/// Maximum number of TCP connections. Beyond it, the user with the most loses its oldest one.
pub(crate) const CONNECTIONS_MAX: usize = 256;
/// Maximum number of queries waiting for a first lookup. It is below both of the limits above.
pub(crate) const FIRST_USES_MAX: usize = 128;
/// The idle timeout of a TCP connection, and the timeout for one message.
pub(crate) const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a first lookup waits for the servers and for its listeners. Clients time out after five
/// seconds.
pub(crate) const FIRST_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying a failed bind.
pub(crate) const REBIND_PAUSE: Duration = Duration::from_secs(5);
/// Delay after a socket error.
pub(crate) const FAILED_PAUSE: Duration = Duration::from_millis(50);
/// Forwarded queries in flight; further ones get SERVFAIL, so mesh names still have room.
pub(crate) const FORWARDS_MAX: usize = 512;
/// How long to wait for an upstream name server before also querying the next one.
pub(crate) const FORWARD_NEXT_AFTER: Duration = Duration::from_millis(500);
/// Overall timeout for a forwarded query. Clients time out after five seconds.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);
/// Upstream name servers in use, as in glibc and musl.
pub(crate) const UPSTREAM_SERVERS_MAX: usize = 3;
/// How often the resolv.conf files are read, and their largest size.
pub(crate) const RESOLV_CONF_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const RESOLV_CONF_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of looked-up service names that are remembered.
pub(crate) const LOOKED_UP_MAX: usize = 1_024;
/// Maximum size of the file that stores those names.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;
