//! Reads the host that the client of an intercepted connection names: the server name of a TLS
//! handshake, or the host of an HTTP request. Nothing is decrypted.

use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use mesh_core::path::host_and_port;
use mesh_http::http2::first_authority;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::listener::mtls::client_hello::{HELLO_READ_SIZE, HelloReader};
use crate::upstream::external::begins_hello;

const HANDSHAKE_RECORD: u8 = 22;
/// How much of a request is searched for its `Host`.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long the request may follow an HTTP/2 preface. Some clients send none until the server has spoken.
const HTTP2_REQUEST_WAIT: Duration = Duration::from_millis(250);

/// What the client's first bytes say.
#[derive(Debug, PartialEq, Eq)]
enum Opening {
    /// They could be the start of any protocol.
    Unclear,
    /// They are the start of TLS or HTTP, and a name may follow.
    Begun,
    /// They are the start of HTTP/2.
    Preface,
    /// There is no more to learn.
    Complete(Option<String>),
}

pub(super) struct NameReader {
    hello: HelloReader,
    opening: Opening,
    /// All that the client has sent.
    pub(super) sent: BytesMut,
}

impl NameReader {
    pub(super) fn new() -> Self {
        Self { hello: HelloReader::new(), opening: Opening::Unclear, sent: BytesMut::new() }
    }

    /// Returns the host that the client has named.
    pub(super) fn name(&self) -> Option<String> {
        match &self.opening {
            Opening::Complete(name) => name.clone(),
            Opening::Unclear | Opening::Begun | Opening::Preface => None,
        }
    }

    /// Returns whether the client has begun an HTTP/1 request that keeps to that protocol.
    pub(super) fn is_plain_http(&self) -> bool {
        let offers_upgrade =
            self.sent.windows(9).any(|text| text.eq_ignore_ascii_case(b"\nupgrade:"));
        matches!(http_host(&self.sent), Opening::Complete(Some(_))) && !offers_upgrade
    }

    /// Returns whether the client speaks TLS or HTTP, and has not named its host yet.
    pub(super) fn has_begun(&self) -> bool {
        self.opening == Opening::Begun
    }

    /// Returns whether the client has sent too little to tell TLS from a binary protocol.
    pub(super) fn may_be_binary(&self) -> bool {
        self.sent.first() == Some(&HANDSHAKE_RECORD) && begins_hello(&self.sent).is_none()
    }

    /// Reads until the client has named a host, or is known to name none. Cancel safe.
    pub(super) async fn read(&mut self, stream: &mut TcpStream) -> Option<String> {
        let mut buffer = [0; HELLO_READ_SIZE];
        loop {
            if let Opening::Complete(name) = &self.opening {
                return name.clone();
            }
            let read = if self.opening == Opening::Preface {
                timeout(HTTP2_REQUEST_WAIT, stream.read(&mut buffer)).await.ok()?
            } else {
                stream.read(&mut buffer).await
            };
            let len = read.ok().filter(|len| *len > 0)?;
            self.feed(&buffer[..len]);
        }
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.sent.extend_from_slice(bytes);
        self.opening = match *self.sent {
            [HANDSHAKE_RECORD] | [HANDSHAKE_RECORD, 3, ..] => match self.hello.feed(bytes) {
                Ok(None) => match begins_hello(&self.sent) {
                    Some(true) | None => Opening::Begun,
                    Some(false) => Opening::Complete(None),
                },
                Ok(Some(hello)) => {
                    Opening::Complete(hello.client_hello().server_name().map(str::to_owned))
                }
                Err(_) => Opening::Complete(None),
            },
            _ if self.sent.len() > HEAD_BYTES_MAX => Opening::Complete(None),
            _ if self.sent.starts_with(b"PRI *") => match first_authority(&self.sent) {
                Poll::Ready(authority) => with_host(authority.as_deref()),
                Poll::Pending => Opening::Preface,
            },
            _ => http_host(&self.sent),
        };
    }
}

/// A request to a forward proxy names no host, because the client has dialed the proxy.
fn http_host(sent: &[u8]) -> Opening {
    let method_len = sent.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    if !b" /".iter().zip(&sent[method_len..]).all(|(want, found)| want == found) {
        return Opening::Complete(None);
    }
    let lines = sent.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
    let mut lines = lines.map(<[u8]>::trim_ascii);
    let Some(request_line) = lines.next() else { return Opening::Unclear };
    if !request_line.ends_with(b" HTTP/1.1") && !request_line.ends_with(b" HTTP/1.0") {
        return Opening::Complete(None);
    }
    let is_host =
        |line: &[u8]| line.get(..5).is_some_and(|name| name.eq_ignore_ascii_case(b"host:"));
    let Some(line) = lines.find(|line| line.is_empty() || is_host(line)) else {
        return Opening::Begun;
    };
    let value = line.get(5..).and_then(|value| str::from_utf8(value.trim_ascii()).ok());
    with_host(value)
}

fn with_host(authority: Option<&str>) -> Opening {
    Opening::Complete(authority.and_then(|value| Some(host_and_port(value).ok()?.0.into_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_and_direct_http_requests_name_a_host() {
        let named = || Opening::Complete(Some("deb.test".to_owned()));
        let cases: [(&[u8], Opening); 12] = [
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0", Opening::Preface),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x0e\x01\x05\0\0\0\x01\x82\x41\x0bdeb.test:81", named()),
            (b"GET /a HTTP/1.1\r\nAccept: */*\r\nHOST: Deb.test:8080\r\n", named()),
            (b"GET / HTTP/1.0\nhost:deb.test\n", named()),
            (b"GET / HTTP/1.1\r\nHost: deb.te", Opening::Begun),
            (b"GET / HTTP/1.0\r\n\r\nHost: deb.test\r\n", Opening::Complete(None)),
            (b"GET http://deb.test/ HTTP/1.1\r\nHost: deb.test\r\n", Opening::Complete(None)),
            (b"GET /key\r\n", Opening::Complete(None)),
            (b"PING", Opening::Unclear),
            (b"\0\0\0\x08\x04\xd2\x16\x2f", Opening::Complete(None)),
            (b"\x16\x03\x01\x02", Opening::Begun),
            (b"\x16\x01\0\0", Opening::Complete(None)),
        ];
        for (sent, want) in cases {
            for step in [1, sent.len()] {
                let mut reader = NameReader::new();
                sent.chunks(step).for_each(|chunk| reader.feed(chunk));
                assert_eq!((&reader.opening, &*reader.sent), (&want, sent), "in steps of {step}");
            }
        }
    }
}
