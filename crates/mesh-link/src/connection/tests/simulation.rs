//! A simulation of two sides over a transport that delays, splits and breaks anywhere, with
//! arbitrary scheduling, stalled readers, and reset or dropped streams.
//!
//! Invariants: every stream ends with exactly its own bytes or with an error that explains why not,
//! a stalled reader blocks no other stream, and no state is left at the end.
//!
//! A seed determines the whole run. `SIM_SEED=7 cargo test -p mesh-link simulation` replays one.

mod flow;
mod wire;

use std::collections::BTreeMap;

use flow::{SimStream, pattern};
use wire::SimWire;

use super::*;

const SEEDS: u64 = 320;
const STEPS: usize = 800;
const STREAMS: u32 = 16;
/// The number of rounds within which first the active readers, and then the stalled ones, must
/// finish.
const ROUNDS: usize = 40;
/// The number of those rounds in which every stream sends more data.
const BUSY_ROUNDS: usize = 6;
const CODES: [Code; 4] = [Code::CANCELLED, Code::BROKEN, Code::TIMEOUT, Code::UNAVAILABLE];

struct Simulation {
    rng: u64,
    pair: Pair,
    /// The data in transit from the client and from the server.
    wires: [SimWire; 2],
    tick: u64,
    /// The maximum transit delay.
    delay: usize,
    /// The step at which the transport breaks.
    breaks: Option<usize>,
    broken: bool,
    streams: BTreeMap<u32, SimStream>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let limits = Limits {
            connection_window: 256 << 10,
            unread_max: 1 << 20,
            stream_window_max: 128 << 10,
            quiet_max: 100_000,
            ..Limits::default()
        };
        let pair = Pair {
            client: Connection::new(Role::Client, limits),
            server: Connection::new(Role::Server, limits),
            now: Instant::now(),
        };
        let mut world = Self {
            rng: seed,
            pair,
            wires: Default::default(),
            tick: 0,
            delay: 0,
            breaks: None,
            broken: false,
            streams: BTreeMap::new(),
        };
        world.delay = [1, 3, 30][world.draw(3)];
        world.breaks = (world.draw(4) == 0).then(|| world.draw(STEPS));
        world
    }

    /// SplitMix64.
    fn draw(&mut self, below: usize) -> usize {
        self.rng = self.rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % below as u64) as usize
    }

    fn side(&mut self, side: usize) -> &mut Connection {
        if side == 0 { &mut self.pair.client } else { &mut self.pair.server }
    }

    fn flow(&mut self, id: u32) -> &mut SimStream {
        self.streams.get_mut(&id).unwrap()
    }

    /// Picks a stream that `side` may act on.
    fn pick(&mut self, side: usize) -> Option<u32> {
        let held = self.streams.iter().filter(|(_, flow)| flow.held(side));
        let ids: Vec<u32> = held.map(|(id, _)| *id).collect();
        if ids.is_empty() { None } else { Some(ids[self.draw(ids.len())]) }
    }

    fn run(&mut self) {
        for step in 0..STEPS {
            self.step();
            self.check();
            if self.breaks == Some(step) {
                self.break_transport();
            }
        }
    }

    /// Performs one random action.
    fn step(&mut self) {
        self.tick += 1;
        self.pair.now += Duration::from_millis(1);
        let side = self.draw(2);
        match self.draw(16) {
            0 => self.open(),
            1 => self.accept(),
            2 | 3 => self.transmit(side),
            4..=6 => self.deliver(side),
            7 => self.cancel(side),
            8..=11 => self.send(side),
            _ => self.receive(side),
        }
    }

    fn open(&mut self) {
        if self.broken || self.streams.len() >= STREAMS as usize {
            return;
        }
        let id = self.pair.client.open(&http(), false).unwrap();
        let stalled = [self.draw(6) == 0, self.draw(6) == 0];
        self.streams.insert(id, SimStream { stalled, ..SimStream::default() });
    }

    fn accept(&mut self) {
        if let Poll::Ready(Some((id, _))) = self.pair.server.poll_accept(&cx()) {
            self.flow(id).accepted = true;
            let sent = self.pair.server.send_head(id, &ok(), false);
            assert!(sent.is_ok(), "stream {id} failed before it was accepted");
        }
    }

    /// Resets or releases a stream, which is equivalent unless it has finished.
    fn cancel(&mut self, side: usize) {
        let chance = self.draw(6);
        let Some(id) = self.pick(side).filter(|_| chance < 2) else { return };
        let code = if chance == 0 { CODES[self.draw(CODES.len())] } else { self.dropped(side, id) };
        let over = self.side(side).streams.get(&id).is_none_or(|stream| stream.is_finished());
        let flow = self.flow(id);
        if !over && code != Code::DONE {
            flow.reset[side] = Some(code);
        }
        if chance == 0 {
            self.side(side).reset(id, code);
        } else {
            self.release(id, side);
        }
    }

    /// Returns the code that the peer gets when a stream is dropped.
    fn dropped(&mut self, side: usize, id: u32) -> Code {
        let Some(stream) = self.side(side).streams.get(&id) else { return Code::DONE };
        match side {
            0 => Code::CANCELLED,
            _ if stream.send.tail == SendTail::Open => Code::BROKEN,
            _ => Code::DONE,
        }
    }

    fn release(&mut self, id: u32, side: usize) {
        self.flow(id).gone[side] = true;
        self.side(side).release_send(id);
        self.side(side).release_recv(id);
    }

    fn send(&mut self, side: usize) {
        let Some(id) = self.pick(side) else { return };
        let most = [100, 100, 5_000, 60_000][self.draw(4)];
        let (len, end) = (self.draw(most), self.draw(6) == 0);
        self.give(id, side, len, end);
    }

    fn give(&mut self, id: u32, side: usize, len: usize, end: bool) {
        if self.flow(id).ended[side] {
            return;
        }
        let lost = self.broken;
        match self.side(side).poll_room(id, &cx()) {
            Poll::Ready(Ok(room)) => {
                let (from, len) = (self.flow(id).sent[side], len.min(room));
                let data = Bytes::from_static(pattern(id, side, from, len));
                self.side(side).send_data(id, data, end).unwrap();
                let flow = self.flow(id);
                flow.sent[side] += len;
                flow.ended[side] = end;
            }
            Poll::Ready(Err(error)) => self.flow(id).refused(id, side, &error, lost),
            Poll::Pending => {}
        }
    }

    fn receive(&mut self, reader: usize) {
        let Some(id) = self.pick(reader) else { return };
        if !self.flow(id).stalled[reader] {
            self.take(id, reader);
        }
    }

    /// Lets `reader` read a chunk. Returns whether there was one.
    fn take(&mut self, id: u32, reader: usize) -> bool {
        let (side, lost) = (1 - reader, self.broken);
        if self.flow(id).seen[side].is_some() {
            return false;
        }
        match self.side(reader).poll_chunk(id, &cx()) {
            Poll::Ready(Some(Ok(Chunk::Data(data)))) => self.flow(id).got(id, side, &data),
            Poll::Ready(Some(Ok(other))) => panic!("stream {id}: {other:?}"),
            Poll::Ready(Some(Err(error))) => self.flow(id).failed(id, reader, &error, lost),
            Poll::Ready(None) => self.flow(id).end_seen(id, side),
            Poll::Pending => return false,
        }
        true
    }

    /// Sends the output of `side`, unless the transport is full.
    fn transmit(&mut self, side: usize) {
        if self.broken || self.wires[side].len() > 128 << 10 {
            return;
        }
        let mut out = BytesMut::new();
        self.side(side).output(&mut out);
        let due = self.tick + self.draw(self.delay) as u64;
        self.wires[side].send(due, out);
    }

    /// Delivers a random amount of what `side` sent.
    fn deliver(&mut self, side: usize) {
        let most = self.draw(20_000) + 1;
        let arrived = self.wires[side].arrive(self.tick, most);
        self.arrive(side, &arrived);
    }

    fn arrive(&mut self, side: usize, bytes: &[u8]) {
        let now = self.pair.now;
        if !bytes.is_empty() {
            self.side(1 - side).input(now, bytes).unwrap();
        }
    }

    /// Breaks the transport. A random prefix of the data in transit still arrives.
    fn break_transport(&mut self) {
        self.broken = true;
        for side in [0, 1] {
            let under_way = self.wires[side].len() + 1;
            let keep = self.draw(under_way);
            let arrived = self.wires[side].cut(keep);
            self.arrive(side, &arrived);
        }
        for side in [0, 1] {
            self.side(side).end(LinkError::PeerGone);
            self.side(side).output(&mut BytesMut::new());
        }
    }

    fn check(&self) {
        for connection in [&self.pair.client, &self.pair.server] {
            let unread: usize = connection.streams.values().map(|s| s.recv.data.len()).sum();
            assert_eq!(connection.unread as usize, unread);
            let most = connection.limits.stream_window_max.max(crate::limits::EARLY_WINDOW_MAX);
            let granted =
                connection.streams.values().map(|s| s.recv.data.len() as u32 + s.recv.window);
            assert!(granted.max().unwrap_or(0) <= most);
            let active = connection.streams.values().filter(|s| s.active).count();
            assert_eq!(connection.active as usize, active);
            let bulk =
                connection.streams.values().filter(|s| s.active && s.bulk_detector.is_bulk).count();
            assert_eq!(connection.bulk as usize, bulk);
        }
    }

    /// Ends every stream and delivers everything, first for the active readers and then for the
    /// stalled ones.
    fn converge(&mut self) {
        for stalled in [true, false] {
            let round = (0..ROUNDS).find(|at| self.round(stalled, *at < BUSY_ROUNDS));
            assert!(round.is_some(), "not done, stalled: {stalled}: {:?}", self.waiting(stalled));
        }
    }

    /// Runs one round for all streams. Returns whether all have finished, except for stalled ones.
    fn round(&mut self, stalled: bool, busy: bool) -> bool {
        self.tick += self.delay as u64;
        self.accept();
        let ids: Vec<u32> = self.streams.keys().copied().collect();
        for side in [0, 1] {
            for id in &ids {
                if self.flow(*id).held(side) {
                    // End every started stream. One with a stalled reader ends once it has
                    // capacity.
                    self.give(*id, side, if busy { 50_000 } else { 0 }, !busy);
                    while (!stalled || !self.flow(*id).stalled[side]) && self.take(*id, side) {}
                }
            }
            self.transmit(side);
            let arrived = self.wires[side].arrive(u64::MAX, usize::MAX);
            self.arrive(side, &arrived);
        }
        self.check();
        !busy && self.waiting(stalled).is_empty()
    }

    /// Returns the streams that are unfinished on either side.
    fn waiting(&self, stalled: bool) -> Vec<(&u32, &SimStream)> {
        let waits = |flow: &SimStream, side: usize| {
            let over = self.broken || flow.reset[0].is_some() || flow.gone[0];
            let never_seen = side == 1 && !flow.accepted && over;
            let done = flow.read_out(side) || (stalled && flow.stalled[side]);
            !(never_seen || done)
        };
        self.streams.iter().filter(|(_, flow)| waits(flow, 0) || waits(flow, 1)).collect()
    }

    /// Releases all streams, delivers everything and asserts that no state is left.
    fn assert_no_state_left(&mut self) {
        let ids: Vec<u32> = self.streams.keys().copied().collect();
        for side in [0, 1] {
            for id in &ids {
                if self.flow(*id).held(side) {
                    self.release(*id, side);
                }
            }
        }
        for _ in 0..4 {
            self.accept();
            for side in [0, 1] {
                self.transmit(side);
                let arrived = self.wires[side].arrive(u64::MAX, usize::MAX);
                self.arrive(side, &arrived);
            }
        }
        let broken = self.broken;
        for side in [0, 1] {
            let connection = self.side(side);
            connection.rest();
            assert!(broken || connection.held() == 0, "side {side}: {connection:?}");
            assert_eq!((connection.active, connection.unread, connection.bulk), (0, 0, 0));
            assert_eq!(connection.head_bytes, 0);
            // A broken link sends nothing more, and never receives the rest of a partial frame.
            assert!(broken || !connection.has_output());
        }
    }
}

#[test]
fn no_byte_reaches_another_stream_and_none_is_lost() {
    let one = std::env::var("SIM_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    for seed in one.map_or(0..SEEDS, |seed| seed..seed + 1) {
        let ran = std::panic::catch_unwind(|| {
            let mut world = Simulation::new(seed);
            world.run();
            world.converge();
            world.assert_no_state_left();
        });
        assert!(ran.is_ok(), "replay it with SIM_SEED={seed}");
    }
}

#[test]
fn large_bodies_delay_small_one_by_at_most_one_round() {
    for seed in 0..50 {
        let mut world = Simulation::new(seed);
        let bulk = 1 + world.draw(20);
        for _ in 0..=bulk {
            let id = world.pair.client.open(&http(), false).unwrap();
            world.streams.insert(id, SimStream::default());
        }
        let ids: Vec<u32> = world.streams.keys().copied().collect();
        let small = ids[world.draw(ids.len())];
        let turns = world.draw(3 * bulk);
        let sent = (0..turns).map(|_| world.turn_of_bulk(small).len()).sum::<usize>();
        // The small stream gets its body in the middle of the bulk transfer.
        world.give(small, 0, 10, true);
        let mut frames = Vec::new();
        for _ in 0..20 {
            frames.extend(world.turn_of_bulk(small));
        }
        let before = frames.iter().position(|id| *id == small);
        assert!(before.is_some_and(|at| at <= bulk), "seed {seed}: {before:?} frames before it");
        assert!(sent >= turns && frames.len() > 20, "seed {seed}: the others send on");
    }
}

impl Simulation {
    /// Fills the queue of every other stream and reads the sent data immediately. Returns the
    /// stream id of each DATA frame sent.
    fn turn_of_bulk(&mut self, small: u32) -> Vec<u32> {
        let ids: Vec<u32> = self.streams.keys().copied().collect();
        for id in ids.iter().filter(|id| **id != small) {
            self.give(*id, 0, 60_000, false);
        }
        let (mut out, mut frames) = (BytesMut::new(), Vec::new());
        self.pair.client.output(&mut out);
        let (mut decoder, mut bytes) = (Decoder::default(), &out[..]);
        while let Some(frame) = decoder.next(&mut bytes, &Settings::FLOOR).unwrap() {
            if let Frame::Data { stream, .. } = frame {
                frames.push(stream);
            }
        }
        self.arrive(0, &out);
        for id in ids {
            self.accept();
            while self.flow(id).accepted && self.take(id, 1) {}
        }
        self.transmit(1);
        let arrived = self.wires[1].arrive(u64::MAX, usize::MAX);
        self.arrive(1, &arrived);
        frames
    }
}
