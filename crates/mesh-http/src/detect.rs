//! Detects a client's HTTP version from its first bytes. HTTP/2 with prior knowledge starts with a
//! preface that is not a valid HTTP/1.1 request (RFC 9113 §3.3, §3.4).

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Poll, ready};

use bytes::BytesMut;
use tokio::io::ReadBuf;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::Transport;
use crate::http1::{Config, Raw};
use crate::limits::HEAD_READ_SIZE;

/// The HTTP version that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectedProtocol {
    /// HTTP/1.1 or an unknown protocol. The HTTP/1.1 server reports any error.
    Http1,
    /// HTTP/2.
    Http2,
}

/// Detects the protocol from the first bytes of `io`, which the returned transport replays. Returns
/// `None` if the client disconnects or times out, or `closing` is cancelled first.
pub async fn detect_protocol<IO: Transport>(
    mut io: IO, config: &Config<'_>, closing: &CancellationToken,
) -> Option<(DetectedProtocol, Raw<IO>)> {
    let mut buffered = BytesMut::new();
    loop {
        let limit = if buffered.is_empty() { config.rest } else { config.head };
        let reading = timeout(limit, poll_fn(|cx| poll_more(&mut io, &mut buffered, cx)));
        let result = tokio::select! {
            biased;
            result = reading => result,
            () = closing.cancelled() => return None,
        };
        if !matches!(result, Ok(Ok(1..))) {
            return None;
        }
        if let Some(protocol) = classify(&buffered) {
            return Some((protocol, Raw::with_buffered(io, buffered)));
        }
    }
}

/// Reads once and returns the number of bytes.
fn poll_more<IO: Transport>(
    io: &mut IO, buffered: &mut BytesMut, cx: &mut std::task::Context<'_>,
) -> Poll<std::io::Result<usize>> {
    // Read on the stack, so that an idle client costs no buffer.
    let mut storage = [const { MaybeUninit::uninit() }; HEAD_READ_SIZE];
    let mut read = ReadBuf::uninit(&mut storage);
    ready!(Pin::new(io).poll_read(cx, &mut read))?;
    buffered.extend_from_slice(read.filled());
    Poll::Ready(Ok(read.filled().len()))
}

/// Returns `None` while `prefix` could still be the start of the preface.
fn classify(prefix: &[u8]) -> Option<DetectedProtocol> {
    let len = prefix.len().min(PREFACE.len());
    match (prefix.get(..len) == PREFACE.get(..len), len == PREFACE.len()) {
        (false, _) => Some(DetectedProtocol::Http1),
        (true, true) => Some(DetectedProtocol::Http2),
        (true, false) => None,
    }
}

/// The part of the preface that suffices to rule out HTTP/1.1.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::testing::FUTURE_CACHE;

    const CONFIG: Config<'_> = Config {
        rest: Duration::from_secs(5),
        head: Duration::from_secs(1),
        places: &FUTURE_CACHE,
    };

    #[tokio::test]
    async fn detection_replays_bytes_for_any_split() {
        let cases: &[(&str, DetectedProtocol)] = &[
            ("GET / HTTP/1.1\r\n\r\n", DetectedProtocol::Http1),
            ("\r\nGET / HTTP/1.1\r\n\r\n", DetectedProtocol::Http1),
            ("P", DetectedProtocol::Http1),
            ("PUT / HTTP/1.1\r\n\r\n", DetectedProtocol::Http1),
            ("PRI * HTTP/1.1\r\n\r\n", DetectedProtocol::Http1),
            ("PRI * HTTP/2.0\n\nSM\r\n\r\n", DetectedProtocol::Http1),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0", DetectedProtocol::Http2),
            ("\x16\x03\x01\x02\0", DetectedProtocol::Http1),
        ];
        for (sent, expected) in cases {
            for size in [1, 2, 7, 64] {
                let (mut client, server) = tokio::io::duplex(64);
                let sending = async {
                    for part in sent.as_bytes().chunks(size) {
                        client.write_all(part).await.unwrap();
                        tokio::task::yield_now().await;
                    }
                    // An ambiguous prefix is resolved by the next byte.
                    client.write_all(b"X").await.unwrap();
                    drop(client);
                };
                let closing = CancellationToken::new();
                let looking = async {
                    let (spoken, mut raw) =
                        detect_protocol(server, &CONFIG, &closing).await.unwrap();
                    let mut all = Vec::new();
                    raw.read_to_end(&mut all).await.unwrap();
                    (spoken, all)
                };
                let ((), (spoken, all)) = tokio::join!(sending, looking);
                assert_eq!(spoken, *expected, "{sent:?} by {size}");
                assert_eq!(all, [sent.as_bytes(), b"X"].concat(), "{sent:?} by {size}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn detection_ends_on_timeout_disconnect_or_shutdown() {
        let closing = CancellationToken::new();
        for sent in ["", "P", "PRI * HTTP/2.0\r"] {
            let (mut client, server) = tokio::io::duplex(64);
            client.write_all(sent.as_bytes()).await.unwrap();
            assert!(detect_protocol(server, &CONFIG, &closing).await.is_none(), "{sent:?}");
        }
        let (client, server) = tokio::io::duplex(64);
        drop(client);
        assert!(detect_protocol(server, &CONFIG, &closing).await.is_none(), "it left");
        let (_client, server) = tokio::io::duplex(64);
        closing.cancel();
        assert!(detect_protocol(server, &CONFIG, &closing).await.is_none(), "the proxy closes");
    }
}
