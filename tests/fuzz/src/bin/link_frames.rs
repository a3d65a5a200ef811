//! Feeds a link with arbitrarily split bytes from a hostile peer while the local side uses it.
//! Nothing may panic, decoding must not depend on the splits, the output must be well-formed, and
//! all limits must hold.
#![no_main]

use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use http::{Method, StatusCode};
use libfuzzer_sys::fuzz_target;
use mesh_http::message::Fields;
use mesh_link::{
    Chunk, Code, Connection, Decoder, Frame, HEADER, Limits, Open, RequestHead, ResponseHead, Role,
    Settings, Target,
};

// The first byte selects the role and the limits. The rest is a list of steps, each an opcode with
// its arguments.
fuzz_target!(|data: &[u8]| {
    let Some((first, mut steps)) = data.split_first() else { return };
    let mut world = LinkFixture::new(*first);
    while steps.has_remaining() {
        world.step(&mut steps);
        world.check();
    }
    assert_split_independent(&world.fed, usize::from(*first));
    world.drain();
});

struct LinkFixture {
    role: Role,
    limits: Limits,
    connection: Connection,
    /// A fixed time for all input. Other tests cover the time-based flood limits.
    now: Instant,
    fed: Vec<u8>,
    /// The number of body bytes read.
    read: usize,
    /// Streams that were opened or accepted locally and not yet released.
    streams: Vec<u32>,
    /// Decodes the link's output as the peer would.
    peer: Decoder,
    /// The body bytes fed to the link. `credited` is the flow-control credit returned for them.
    received: u64,
    credited: u64,
    decoder: Decoder,
}

impl LinkFixture {
    fn new(first: u8) -> Self {
        let role = if first & 1 == 0 { Role::Server } else { Role::Client };
        let tight = Limits {
            connection_window: 256 << 10,
            unread_max: 300 << 10,
            streams_max: 64,
            backlog_max: 4,
            send_queue: 1 << 10,
            ..Limits::default()
        };
        let limits = if first & 2 == 0 { tight } else { Limits::default() };
        Self {
            role,
            limits,
            connection: Connection::new(role, limits),
            now: Instant::now(),
            fed: Vec::new(),
            read: 0,
            streams: Vec::new(),
            peer: Decoder::default(),
            received: 0,
            credited: 0,
            decoder: Decoder::default(),
        }
    }

    fn step(&mut self, steps: &mut &[u8]) {
        let mut byte = || steps.try_get_u8().unwrap_or(0);
        let (step, argument) = (byte(), byte());
        let stream = self.streams.get(usize::from(argument) % self.streams.len().max(1)).copied();
        let id = stream.unwrap_or(u32::from(argument));
        let mut rest = |len: usize| {
            let (bytes, left) = steps.split_at(len.min(steps.len()));
            *steps = left;
            bytes
        };
        if step >= 0xf0 {
            // Expand a few input bytes into a lot of data, or no window would ever fill.
            let stream = rest(1).first().copied().unwrap_or(0);
            let len = u16::from(argument) << 6;
            let mut frame = [&len.to_be_bytes()[..], &[4, 0, 0, 0, 0, stream]].concat();
            frame.resize(HEADER + usize::from(len), b'x');
            (0..step & 15).for_each(|_| self.feed(&frame));
            return;
        }
        match step % 12 {
            // Feed raw bytes (0), or a frame with a valid header and an arbitrary payload (1).
            0 => self.feed(rest(usize::from(argument))),
            1 => {
                let header: Vec<u8> = rest(3).to_vec();
                let payload = rest(usize::from(argument));
                let mut frame = vec![0, argument];
                frame.extend(header.iter().take(2));
                frame.extend([0, 0, 0]);
                frame.extend(header.get(2));
                frame.resize(HEADER, 0);
                frame.extend(payload);
                frame[1] = u8::try_from(frame.len() - HEADER).unwrap_or(u8::MAX);
                self.feed(&frame);
            }
            2 => self.accept(),
            3 => self.read(),
            4 => self.send(),
            5 => drop(
                self.connection
                    .open(&open_request(), argument & 1 == 0)
                    .map(|id| self.streams.push(id)),
            ),
            6 => {
                let head = match argument {
                    0..8 => ResponseHead::new(StatusCode::EARLY_HINTS),
                    _ => ResponseHead::connected(),
                };
                drop(self.connection.send_head(id, &head, argument & 8 == 0));
            }
            7 => self.send_data(id, usize::from(argument) << 8),
            8 => self.connection.reset(id, Code::CANCELLED),
            9 => match argument % 4 {
                0 => self.connection.release_recv(id),
                1 => self.connection.release_send(id),
                _ => drop(self.connection.send_trailers(id, &Fields::new())),
            },
            10 => self.connection.ping(),
            _ => match argument {
                0..16 => self.connection.shutdown(),
                16..20 => self.connection.refuse_all(),
                _ => self.accept(),
            },
        }
    }

    fn feed(&mut self, bytes: &[u8]) {
        let over = self.connection.error().is_some();
        let taken = self.connection.input(self.now, bytes);
        assert!(!over || taken.is_err(), "a failed link accepts no input");
        assert_eq!(taken.is_err(), self.connection.error().is_some());
        if over {
            return;
        }
        self.fed.extend_from_slice(bytes);
        let (mut bytes, ours) = (bytes, self.limits.settings());
        while let Ok(Some(frame)) = self.decoder.next(&mut bytes, &ours) {
            if let Frame::Data { data, .. } = frame {
                self.received += data.len() as u64;
            }
        }
    }

    fn accept(&mut self) {
        if let Poll::Ready(Some((id, _))) = self.connection.poll_accept(&noop_context()) {
            assert_eq!(self.role, Role::Server, "only clients open streams");
            assert!(!self.streams.contains(&id), "accepted twice");
            self.streams.push(id);
        }
    }

    fn read(&mut self) {
        for id in self.streams.clone() {
            while let Poll::Ready(Ok(_)) = self.connection.poll_head(id, &noop_context()) {}
            while let Poll::Ready(Some(Ok(chunk))) = self.connection.poll_chunk(id, &noop_context())
            {
                if let Chunk::Data(data) = chunk {
                    assert!(!data.is_empty());
                    self.read += data.len();
                }
            }
        }
    }

    fn send_data(&mut self, id: u32, len: usize) {
        if let Poll::Ready(Ok(room)) = self.connection.poll_room(id, &noop_context()) {
            assert!((1..=self.limits.write_batch).contains(&room));
            let data = Bytes::from(vec![b'x'; len.min(room)]);
            drop(self.connection.send_data(id, data, len.is_multiple_of(512)));
        }
    }

    /// Checks that the peer can decode the link's output.
    fn send(&mut self) {
        let mut out = BytesMut::new();
        self.connection.output(&mut out);
        let mut bytes = &out[..];
        while let Some(frame) = self.peer.next(&mut bytes, &Settings::CEILING).expect("sound") {
            assert!(frame != Frame::Ignored, "the link never sends a frame that the peer ignores");
            if let Frame::Window { stream: 0, credit } = frame {
                self.credited += u64::from(credit);
            }
        }
        self.check_credit();
    }

    /// Checks the limit on bytes in flight, once the peer has been sent its credit.
    fn check_credit(&self) {
        assert!(self.credited <= self.received, "{} of {}", self.credited, self.received);
        if self.connection.error().is_some() {
            return; // Unread data was dropped with the link.
        }
        let window = u64::from(self.limits.settings().connection_window);
        let most = window + self.credited;
        assert!(self.received <= most, "{} bytes, {most} allowed", self.received);
    }

    fn check(&self) {
        let most = match self.role {
            Role::Server => self.limits.settings().streams_max,
            Role::Client => Settings::CEILING.streams_max,
        };
        assert!(self.connection.active() <= most, "{} streams", self.connection.active());
        assert!(self.read <= self.fed.len(), "{} bytes of {}", self.read, self.fed.len());
    }

    /// Flushes all remaining output and checks that every stream can be released.
    fn drain(mut self) {
        for turn in 0.. {
            assert!(turn < 10_000, "output never ends");
            if !self.connection.has_output() {
                break;
            }
            self.send();
        }
        for id in std::mem::take(&mut self.streams) {
            self.connection.reset(id, Code::CANCELLED);
            self.connection.release_recv(id);
            self.connection.release_send(id);
        }
        self.connection.refuse_all();
        assert_eq!(self.connection.active(), 0, "a stream was leaked");
        self.send();
    }
}

/// Checks that decoding does not depend on how the bytes are split.
fn assert_split_independent(bytes: &[u8], step: usize) {
    let ours = Limits::default().settings();
    let read = |step: usize| {
        let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
        for mut part in bytes.chunks(step) {
            loop {
                match decoder.next(&mut part, &ours) {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => return (frames, Some(error)),
                }
            }
        }
        (frames, None)
    };
    let whole = read(bytes.len().max(1));
    assert_eq!(whole, read(step % 13 + 1));
    for frame in whole.0 {
        let mut out = BytesMut::new();
        frame.encode(&mut out, &Settings::CEILING).expect("a decoded frame can be encoded");
        let again = Decoder::default().next(&mut &out[..], &Settings::CEILING);
        assert_eq!(again, Ok(Some(frame)));
    }
}

fn open_request() -> Open {
    Open::Http(RequestHead {
        target: Target::default(),
        method: Method::POST,
        path: Some("/".to_owned()),
        authority: None,
        upgrade: String::new(),
        fields: Fields::new(),
    })
}

fn noop_context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}
