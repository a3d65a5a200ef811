//! A `Session` with known keys, for fuzzing.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio_rustls::rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets};

use super::record::{Records, Schedule, Secrets};
use super::{Session, Shaken};

/// Feeds `wire` to a session `step` bytes at a time. Returns the plaintext and whether the session
/// closed cleanly. The peer uses AES-256-GCM, and every byte of its `n`th key and IV is `n`,
/// counting from 0.
pub fn records(wire: &[u8], step: usize) -> (Vec<u8>, bool) {
    let secrets = ExtractedSecrets { tx: nth(0), rx: nth(0) };
    let Ok(records) = Records::new(secrets, Counted(0)) else { return (Vec::new(), false) };
    let shaken = Shaken { chain: None, records: Box::new(records), rest: Vec::new() };
    let (mut session, mut data) = (Session::new(Cut { wire, step }, shaken), Vec::new());
    let ended = session.read_to_end(&mut data).now_or_never();
    (data, matches!(ended, Some(Ok(_))))
}

fn nth(number: u8) -> Secrets {
    let (key, iv) = ([number; 32].into(), [number; 12].into());
    (0, ConnectionTrafficSecrets::Aes256Gcm { key, iv })
}

/// A key schedule that holds the index of the peer's current key.
struct Counted(u8);

impl Schedule for Counted {
    fn next_sending(&mut self) -> Result<Secrets, Error> {
        Err(Error::EncryptError)
    }

    fn next_receiving(&mut self) -> Result<Secrets, Error> {
        self.0 = self.0.wrapping_add(1);
        Ok(nth(self.0))
    }
}

struct Cut<'a> {
    wire: &'a [u8],
    step: usize,
}

impl AsyncRead for Cut<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (now, rest) = self.wire.split_at(self.step.min(buf.remaining()).min(self.wire.len()));
        buf.put_slice(now);
        self.wire = rest;
        Poll::Ready(Ok(()))
    }
}
