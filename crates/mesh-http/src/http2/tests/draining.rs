//! Tests that closing a connection does not lose output that the client has not read yet.

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::raw::{frame_of, head_of};
use super::*;
use crate::http2::frame::PREFACE;
use crate::limits::LINGER;

const CALLS: u32 = 60;

#[tokio::test(start_paused = true)]
async fn slow_client_gets_all_responses_during_drain() {
    let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
    let (mut io, server) = duplex(1 << 10);
    let server = serving(server, &app, CONFIG, &closing);
    io.write_all(&[PREFACE, &frame_of(4, 0, 0, b"")].concat()).await.unwrap();
    for call in 0..CALLS {
        // Each response is about 1 KiB.
        io.write_all(&head_of(call * 2 + 1, "GET", "/wide", true)).await.unwrap();
    }
    closing.cancel();
    let (mut seen, mut part) = (Vec::new(), [0; 1 << 10]);
    while let len @ 1.. = io.read(&mut part).await.unwrap() {
        seen.extend_from_slice(&part[..len]);
        tokio::time::sleep(LINGER / 10).await;
    }
    let answers = seen.windows(11).filter(|bytes| *bytes == b"GET /wide 0").count();
    assert_eq!(answers, CALLS as usize, "in {} bytes", seen.len());
    // Input sent meanwhile must be read, or the kernel would respond with a reset.
    for _ in 0..5 {
        tokio::time::sleep(LINGER / 2).await;
        io.write_all(&frame_of(8, 0, 0, &[0, 0, 4, 0])).await.expect("the server still reads");
    }
    tokio::time::sleep(LINGER * 2).await;
    assert!(server.is_finished(), "the server must stop lingering");
    assert_eq!(server.await.unwrap(), Served::Done);
}
