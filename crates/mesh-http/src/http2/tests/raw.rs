//! A test client that sends raw bytes and parses the frames it receives.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use super::*;
use crate::http2::error::H2ErrorCode;
use crate::http2::frame::{Frame, HEADER_LEN, Header, PREFACE};
use crate::http2::hpack::{Decoder, put_field};
use crate::http2::{frame, head};

pub(super) struct Client {
    pub(super) io: DuplexStream,
    pub(super) server: JoinHandle<Served>,
    pub(super) closing: CancellationToken,
    pub(super) app: Arc<App>,
    decoder: Decoder,
}

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReceivedFrame {
    Head(u32, u16, bool),
    Trailers(u32, Option<Fields>),
    Data(u32, Vec<u8>, bool),
    Reset(u32, H2ErrorCode),
    GoAway(u32, H2ErrorCode),
    Window(u32, u32),
    Pong([u8; 8]),
    Ping([u8; 8]),
    Settings,
    Ack,
}

/// Encodes a frame from its parts.
pub(super) fn frame_of(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let [s0, s1, s2, s3] = stream.to_be_bytes();
    [&[a, b, c, kind, flags, s0, s1, s2, s3][..], payload].concat()
}

/// Encodes a header block.
pub(super) fn block(pairs: &[(&str, &str)]) -> Vec<u8> {
    let mut block = bytes::BytesMut::new();
    for (name, value) in pairs {
        put_field(&mut block, name.as_bytes(), value.as_bytes());
    }
    block.to_vec()
}

/// Encodes a request's header block.
pub(super) fn request(method: &str, path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let own = [(":method", method), (":scheme", "http"), (":authority", "x"), (":path", path)];
    block(&[&own[..], more].concat())
}

/// Encodes a request's HEADERS frame, with END_HEADERS and optionally END_STREAM.
pub(super) fn head_of(stream: u32, method: &str, path: &str, end: bool) -> Vec<u8> {
    frame_of(1, if end { 5 } else { 4 }, stream, &request(method, path, &[]))
}

pub(super) fn data_of(stream: u32, data: &[u8], end: bool) -> Vec<u8> {
    frame_of(0, u8::from(end), stream, data)
}

impl Client {
    /// Creates a client that has sent nothing.
    pub(super) fn silent(config: Config<'static>) -> Self {
        let app = Arc::<App>::default();
        let (io, server) = duplex(1 << 20);
        let closing = CancellationToken::new();
        let server = serving(server, &app, config, &closing);
        Self { io, server, closing, app, decoder: Decoder::new() }
    }

    /// Creates a client that has completed the SETTINGS exchange.
    pub(super) async fn with(config: Config<'static>, settings: &[(u16, u32)]) -> Self {
        let mut client = Self::silent(config);
        let mut hello = bytes::BytesMut::from(PREFACE);
        frame::put_settings(&mut hello, settings);
        client.send(&hello).await;
        assert_eq!(client.next().await, ReceivedFrame::Settings);
        assert!(matches!(client.next().await, ReceivedFrame::Window(0, _)));
        assert_eq!(client.next().await, ReceivedFrame::Ack);
        client
    }

    pub(super) async fn new() -> Self {
        Self::with(CONFIG, &[]).await
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        // Ignore errors: a closed server is detected from its last frames.
        let _ = self.io.write_all(bytes).await;
    }

    /// Returns the next frame, or `None` at EOF.
    pub(super) async fn read(&mut self) -> Option<ReceivedFrame> {
        let reading = async {
            let mut header = [0; HEADER_LEN];
            self.io.read_exact(&mut header).await.ok()?;
            let header = Header::read(&header).unwrap();
            let mut payload = vec![0; header.len];
            self.io.read_exact(&mut payload).await.ok()?;
            Some((header, payload))
        };
        let (header, payload) = timeout(Duration::from_secs(5), reading).await.expect("in time")?;
        header.check().unwrap();
        Some(match header.parse(&payload).unwrap() {
            Frame::Headers { stream, block, end_stream, end_headers: true, .. } => {
                self.fields(stream, block, end_stream)
            }
            Frame::Data { stream, data, end, .. } => {
                ReceivedFrame::Data(stream, data.to_vec(), end)
            }
            Frame::Reset { stream, code } => ReceivedFrame::Reset(stream, code),
            Frame::GoAway { last_stream_id: last, code } => ReceivedFrame::GoAway(last, code),
            Frame::WindowUpdate { stream, increment } => ReceivedFrame::Window(stream, increment),
            Frame::Ping { ack: true, payload } => ReceivedFrame::Pong(payload),
            Frame::Ping { ack: false, payload } => ReceivedFrame::Ping(payload),
            Frame::Settings(_) => ReceivedFrame::Settings,
            Frame::SettingsAck => ReceivedFrame::Ack,
            other => panic!("{other:?}"),
        })
    }

    fn fields(&mut self, stream: u32, block: &[u8], end: bool) -> ReceivedFrame {
        let block = head::block(&mut self.decoder, block, usize::MAX).unwrap();
        if block.is_head() {
            let (head, _) = head::response(block).unwrap();
            return ReceivedFrame::Head(stream, head.status.as_u16(), end);
        }
        assert!(end, "trailers are the end");
        ReceivedFrame::Trailers(stream, head::trailers(block).unwrap())
    }

    pub(super) async fn next(&mut self) -> ReceivedFrame {
        self.read().await.expect("a frame")
    }

    /// Returns the next frame other than WINDOW_UPDATE.
    pub(super) async fn message(&mut self) -> ReceivedFrame {
        loop {
            match self.next().await {
                ReceivedFrame::Window(..) => {}
                other => return other,
            }
        }
    }

    /// Returns all frames until the connection closes, which must happen within a second, and how
    /// it ended.
    pub(super) async fn rest(mut self) -> (Vec<ReceivedFrame>, Served) {
        let mut seen = Vec::new();
        let reading = async {
            while let Some(frame) = self.read().await {
                seen.push(frame);
            }
        };
        timeout(Duration::from_secs(1), reading).await.expect("an end within a second");
        drop(self.io);
        let served = timeout(Duration::from_secs(5), self.server).await.unwrap().unwrap();
        (seen, served)
    }

    /// Asserts that the connection still works.
    pub(super) async fn assert_works(&mut self, stream: u32) {
        self.send(&head_of(stream, "GET", "/works", true)).await;
        loop {
            match self.next().await {
                ReceivedFrame::Data(id, data, end) if id == stream => {
                    assert_eq!((data.as_slice(), end), (&b"GET /works 0"[..], true));
                    return;
                }
                ReceivedFrame::GoAway(_, code) => panic!("{code:?}"),
                _ => {}
            }
        }
    }
}
