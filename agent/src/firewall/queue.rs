//! The netfilter queue in which handshakes wait for the agent (linux/netfilter/nfnetlink_queue.h).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use mesh_core::intercept::Handshake;
use mesh_sys::sync::Unpoisoned;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// Maximum number of held handshakes. Further ones complete at once.
const HELD_MAX: u32 = 8_192;

/// How long a queue is kept after its agent has gone, for the next one to take over.
const LINGER: Duration = Duration::from_secs(3);

/// How often its packets pass the rules again meanwhile, which by then may name the next queue. A
/// dropped packet would be repeated with exponential backoff.
const REPEAT_INTERVAL: Duration = Duration::from_millis(10);

/// How long the helpers of earlier agent processes may keep all queues.
const BIND_WITHIN: Duration = Duration::from_secs(20);
const BIND_PAUSE: Duration = Duration::from_millis(2);

/// How often the reader checks whether it is to stop.
const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// A queued packet's ID and bytes.
type Packet = (u32, Vec<u8>);

#[derive(Debug)]
pub(crate) struct HandshakeQueue {
    socket: OwnedFd,
    held: Mutex<BTreeMap<Handshake, Packet>>,
    number: AtomicU16,
    is_closed: AtomicBool,
}

impl HandshakeQueue {
    pub(crate) fn open() -> io::Result<Self> {
        let (family, kind) = (AddressFamily::NETLINK, SocketType::RAW);
        let socket =
            rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))?;
        set_socket_timeout(&socket, Timeout::Recv, Some(READ_TIMEOUT))?;
        // With a smaller buffer, a part of a large burst would not be held.
        let _unprivileged = set_socket_recv_buffer_size_force(&socket, 4 << 20);
        Ok(Self { socket, held: Mutex::default(), number: 0.into(), is_closed: false.into() })
    }

    /// Takes one of the queues `numbers` that no other process has, and returns its number. It
    /// blocks while all are taken.
    pub(crate) fn bind(&self, numbers: Range<u16>) -> io::Result<u16> {
        self.bind_within(numbers, BIND_WITHIN)
    }

    /// Like `bind`, and fails after `patience`.
    pub(crate) fn bind_within(&self, numbers: Range<u16>, patience: Duration) -> io::Result<u16> {
        let settings = [
            attribute(CONFIG_COMMAND, &[BIND, 0, 0, 0]),
            attribute(CONFIG_COPY, &[0, 0, 0, COPIED_BYTES, COPY_PACKET]),
            attribute(CONFIG_LENGTH, &HELD_MAX.to_be_bytes()),
            attribute(CONFIG_MASK, &FAIL_OPEN.to_be_bytes()),
            attribute(CONFIG_FLAGS, &FAIL_OPEN.to_be_bytes()),
        ];
        let (deadline, mut buffer) = (Instant::now() + patience, [0; 4096]);
        let mut numbers = numbers.cycle();
        loop {
            let number = numbers.next().unwrap_or_default();
            self.number.store(number, Ordering::Relaxed);
            self.send(CONFIG, WANTS_ACK, &settings.concat())?;
            // A packet may precede the acknowledgment.
            let code = loop {
                let (len, _) =
                    rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::empty())?;
                match parse_packet(&buffer[..len]) {
                    Some((id, _)) => self.send_verdict(id, REPEAT, None),
                    None => {
                        break i32::from_ne_bytes([buffer[16], buffer[17], buffer[18], buffer[19]]);
                    }
                }
            };
            let error = io::Error::from_raw_os_error(code.saturating_neg());
            let is_taken = matches!(Errno::from_io_error(&error), Some(Errno::PERM | Errno::BUSY));
            match code {
                0 => return Ok(number),
                _ if is_taken && Instant::now() < deadline && !self.is_closed() => {
                    std::thread::sleep(BIND_PAUSE)
                }
                _ => return Err(error),
            }
        }
    }

    /// Calls `report` for each new handshake, until the queue is closed. Returns after `LINGER`.
    pub(super) fn run(&self, report: impl Fn(Handshake) -> io::Result<()>) {
        while !self.is_closed() {
            if let Ok(Some(handshake)) = self.receive(RecvFlags::empty()) {
                let _gone = report(handshake);
            }
        }
        self.pass_on();
    }

    /// Reads one message, and returns its handshake unless that is held already.
    pub(crate) fn receive(&self, flags: RecvFlags) -> io::Result<Option<Handshake>> {
        let mut buffer = [0; 4096];
        let (len, _) = rustix::net::recv(&self.socket, &mut buffer[..], flags)?;
        let Some((id, packet)) = parse_packet(&buffer[..len]) else { return Ok(None) };
        let Some(handshake) = Handshake::of_reply(packet) else {
            self.send_verdict(id, ACCEPT, None);
            return Ok(None);
        };
        let earlier = self.held().insert(handshake, (id, packet.to_vec()));
        earlier.iter().for_each(|(id, _)| self.send_verdict(*id, DROP, None));
        Ok(earlier.is_none().then_some(handshake))
    }

    /// Lets all handshakes complete, also those that have not been read.
    pub(crate) fn accept_all(&self) {
        for _ in 0..HELD_MAX {
            if self.receive(RecvFlags::DONTWAIT).is_err() {
                break;
            }
        }
        let held = std::mem::take(&mut *self.held());
        held.into_values().for_each(|(id, _)| self.send_verdict(id, ACCEPT, None));
    }

    /// Moves the held packets, and those that still arrive, to the queue of the next helper.
    fn pass_on(&self) {
        let held = std::mem::take(&mut *self.held());
        let mut waiting: Vec<u32> = held.into_values().map(|(id, _)| id).collect();
        let (closed_at, mut buffer) = (Instant::now(), [0; 4096]);
        while closed_at.elapsed() < LINGER {
            while let Ok((len, _)) =
                rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT)
            {
                waiting.extend(parse_packet(&buffer[..len]).map(|(id, _)| id));
            }
            for id in waiting.drain(..) {
                self.send_verdict(id, REPEAT, None);
            }
            std::thread::sleep(REPEAT_INTERVAL);
        }
    }

    /// Lets `handshake` complete if it `is_accepted`, and otherwise resets it.
    pub(crate) fn release(&self, handshake: Handshake, is_accepted: bool) {
        let Some((id, packet)) = self.held().remove(&handshake) else { return };
        self.send_verdict(id, ACCEPT, Handshake::refusal(packet).filter(|_| !is_accepted));
    }

    /// Leaves all handshakes to the next agent process.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn send_verdict(&self, id: u32, verdict: u32, replacement: Option<Vec<u8>>) {
        let mut body =
            attribute(VERDICT_HEADER, [verdict, id].map(u32::to_be_bytes).as_flattened());
        body.extend(replacement.iter().flat_map(|packet| attribute(PAYLOAD, packet)));
        // The listener repeats a packet that is lost.
        let _lost = self.send(VERDICT, 0, &body);
    }

    fn send(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
        let len = ((HEADER_LEN + body.len()) as u32).to_ne_bytes();
        let (kind, flags) = (kind.to_ne_bytes(), (REQUEST | flags).to_ne_bytes());
        let number = self.number.load(Ordering::Relaxed).to_be_bytes();
        let message = [&len[..], &kind, &flags, &[0; 10], &number, body].concat();
        Ok(rustix::net::send(&self.socket, &message, SendFlags::empty()).map(drop)?)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<Handshake, Packet>> {
        self.held.lock().unpoisoned()
    }
}

impl AsFd for HandshakeQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes =
        [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns the ID and the bytes of the packet in `message`, if it has one.
fn parse_packet(message: &[u8]) -> Option<(u32, &[u8])> {
    let mut rest = message.get(HEADER_LEN..).filter(|_| message[4..6] == PACKET.to_ne_bytes())?;
    let (mut id, mut packet) = (None, &[][..]);
    while let Some(&[a, b, c, d]) = rest.first_chunk() {
        let len = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..len)?;
        match u16::from_ne_bytes([c, d]) {
            PACKET_HEADER => id = Some(u32::from_be_bytes(*value.first_chunk()?)),
            PAYLOAD => packet = value,
            _ => {}
        }
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    Some((id?, packet))
}

/// The size of `nlmsghdr` and `nfgenmsg`.
const HEADER_LEN: usize = 20;
const REQUEST: u16 = 1;
const WANTS_ACK: u16 = 4;

const PACKET: u16 = 0x300;
const VERDICT: u16 = 0x301;
const CONFIG: u16 = 0x302;

const PACKET_HEADER: u16 = 1;
const VERDICT_HEADER: u16 = 2;
const PAYLOAD: u16 = 10;
const CONFIG_COMMAND: u16 = 1;
const CONFIG_COPY: u16 = 2;
const CONFIG_LENGTH: u16 = 3;
const CONFIG_MASK: u16 = 4;
const CONFIG_FLAGS: u16 = 5;

const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;
/// More than the headers of any SYN-ACK.
const COPIED_BYTES: u8 = 200;
const FAIL_OPEN: u32 = 1;
const DROP: u32 = 0;
const ACCEPT: u32 = 1;
const REPEAT: u32 = 4;
