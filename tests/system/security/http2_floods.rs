//! Floods a real agent with HTTP/2 frames. It must close those connections, use little memory and
//! keep serving other clients.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use mesh_tests::eventually;
use mesh_tests::load::Load;

use crate::acquire_all_slots;
use crate::traffic::websocket::resident_kib;
use crate::world::{WEB_ORDERS, World, local};

/// The number of frames or streams in one flood.
const FLOOD_SIZE: u32 = 10_000;
const GROWTH_KIB_MAX: i64 = 32 << 10;
const SOON: Duration = Duration::from_secs(30);

// RFC 9113 §6
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// The END_STREAM and END_HEADERS flags.
const END_STREAM_AND_HEADERS: u8 = 5;
const CANCEL: [u8; 4] = [0, 0, 0, 8];
/// `GET http://orders/` (RFC 7541 appendix A).
const GET: &[u8] = b"\x82\x86\x84\x01\x06orders";

#[test]
fn http2_floods_use_little_memory_and_fail_no_other_requests() {
    let _turn = acquire_all_slots();
    let Some(world) = World::start() else { return };
    let front = world.front();
    let agents =
        ["front", "back"].map(|host| world.mesh.agent(host).process.as_ref().unwrap().pid());
    let beside_load = |name: &str, work: &mut dyn FnMut()| {
        let load = Load::start(&front, local(WEB_ORDERS), "/", 50, 2);
        let passes = |calls: u64| {
            eventually("requests succeed", SOON, || (load.seen().ok >= calls).then_some(()));
        };
        passes(10);
        work();
        passes(load.seen().ok + 10);
        let seen = load.stop();
        println!(
            "measured: during {name} the slowest of {} requests took {:?}",
            seen.ok, seen.slowest
        );
        assert!(seen.failed.is_empty(), "{name}: {:?}", seen.failed);
    };
    beside_load("no flood", &mut || {});
    let before = agents.map(resident_kib);
    for (name, frames) in floods() {
        let mut grown = 0;
        beside_load(name, &mut || {
            grown = peak_growth((agents, before), || front.run(|| send(name, &frames)));
        });
        println!("measured: with {name} an agent has grown by {grown} KiB at most");
        assert!(grown < GROWTH_KIB_MAX, "{name}: {grown} KiB more");
    }
}

fn floods() -> [(&'static str, Vec<u8>); 3] {
    let pings = frame(PING, 0, 0, &[0; 8]).repeat(FLOOD_SIZE as usize);
    let more = frame(CONTINUATION, 0, 1, &[0x90; 4096]).repeat(FLOOD_SIZE as usize);
    let reset = |id| {
        [frame(HEADERS, END_STREAM_AND_HEADERS, id, GET), frame(RST_STREAM, 0, id, &CANCEL)]
            .concat()
    };
    let mut resets: Vec<u8> = (0..FLOOD_SIZE).flat_map(|at| reset(2 * at + 1)).collect();
    // A slow agent may process resets below the rate limit. This invalid frame then closes the
    // connection.
    resets.extend(frame(CONTINUATION, 0, 0, &[]));
    [
        ("rapid resets", resets),
        ("CONTINUATION", [frame(HEADERS, 0, 1, GET), more].concat()),
        ("PING", pings),
    ]
}

/// Returns the peak memory growth in KiB of either agent over `before` while `work` runs.
fn peak_growth((agents, before): ([i32; 2], [i64; 2]), work: impl FnOnce() + Send) -> i64 {
    let now = || (resident_kib(agents[0]) - before[0]).max(resident_kib(agents[1]) - before[1]);
    thread::scope(|scope| {
        let (working, mut most) = (scope.spawn(work), now());
        while !working.is_finished() {
            thread::sleep(Duration::from_millis(10));
            most = most.max(now());
        }
        most
    })
}

/// Sends `frames` on a new connection, which the agent must close.
fn send(name: &str, frames: &[u8]) {
    let mut stream = TcpStream::connect(local(WEB_ORDERS)).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.set_write_timeout(Some(SOON)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    let mut head = [0; 9];
    stream.read_exact(&mut head).unwrap();
    assert_eq!(head[3], SETTINGS, "the port speaks HTTP/2");
    stream.write_all(&frame(SETTINGS, 1, 0, &[])).unwrap();
    let mut writing = stream.try_clone().unwrap();
    thread::scope(|scope| {
        // The write fails once the agent closes the connection.
        scope.spawn(move || writing.write_all(frames));
        if let Err(error) = io::copy(&mut stream, &mut io::sink()) {
            assert_ne!(error.kind(), ErrorKind::WouldBlock, "{name}: the connection stays open");
        }
    });
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}
