#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use super::*;

/// Simulates a systemd main process that has inherited `sockets` from its predecessor.
fn process_inheriting(sockets: Vec<OwnedFd>) -> Listeners {
    let listeners = Listeners::of_successor();
    listeners.adopt(sockets);
    listeners.lead();
    listeners
}

/// Hands the sockets over and returns what the next process receives.
fn hand_over_sockets(listeners: &Listeners) -> Vec<OwnedFd> {
    let copies = listeners.copies().unwrap();
    listeners.hand_over();
    copies
}

/// Returns a port that was just free, on a loopback address that no other test uses.
fn free_port() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    // nextest runs each test in a process of its own.
    let ip = Ipv4Addr::new(127, 8, std::process::id() as u8, NEXT.fetch_add(1, Ordering::Relaxed));
    let any = TcpListener::bind((ip, 0)).unwrap();
    any.local_addr().unwrap()
}

#[test]
fn connection_between_processes_is_served_by_the_next() {
    let address = free_port();
    let before = process_inheriting(Vec::new());
    let listener = before.tcp(address).unwrap();
    let sockets = hand_over_sockets(&before);
    drop((listener, before));
    let mut client = TcpStream::connect(address).unwrap();
    client.write_all(b"hello").unwrap();
    drop(client);

    let now = process_inheriting(sockets);
    let listener = now.tcp(address).unwrap();
    // The listener is non-blocking, but the connection is already queued.
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "hello");
    drop(listener);
    assert!(TcpStream::connect(address).is_err(), "the socket is closed with its listener");
}

#[test]
fn unclaimed_sockets_are_closed_and_never_conflict() {
    let (one, other) = (free_port(), free_port());
    let before = process_inheriting(Vec::new());
    let listeners = (before.tcp(one).unwrap(), before.tcp(other).unwrap());
    let sockets = hand_over_sockets(&before);
    drop(listeners);

    let now = process_inheriting(sockets);
    let everywhere = SocketAddr::from(([0, 0, 0, 0], one.port()));
    let listener = now.tcp(everywhere).unwrap();
    assert_eq!(listener.local_addr().unwrap(), everywhere);
    TcpStream::connect(other).unwrap();
    now.close_unclaimed();
    assert!(TcpStream::connect(other).is_err());
    TcpStream::connect(one).unwrap();
}

#[test]
fn every_kind_of_socket_is_inherited() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.sock");
    let (tcp, udp) = (free_port(), free_port());
    let make = || UnixListener::bind(&path);
    let before = process_inheriting(Vec::new());
    let all = (before.tcp(tcp).unwrap(), before.udp(udp).unwrap());
    let unix = before.unix(&path, make).unwrap();
    let sockets = hand_over_sockets(&before);
    drop((all, unix));
    assert_eq!(sockets.len(), 3);

    let now = process_inheriting(sockets);
    let never = || -> io::Result<UnixListener> { Err(io::ErrorKind::Unsupported.into()) };
    let _unix = now.unix(&path, never).unwrap();
    let _all = (now.tcp(tcp).unwrap(), now.udp(udp).unwrap());
    assert!(now.lock().inherited.is_empty());
    UnixStream::connect(&path).unwrap();

    let sockets = hand_over_sockets(&now);
    std::fs::remove_file(&path).unwrap();
    let next = process_inheriting(sockets);
    assert!(
        next.unix(&path, never).is_err(),
        "the inherited socket is unreachable without its file"
    );
    next.unix(&path, make).unwrap();
}

#[test]
fn stored_copy_of_a_closed_socket_gives_way_at_once() {
    let listeners = Listeners::of_successor();
    listeners.lead();
    let address = free_port();
    let old = listeners.tcp(address).unwrap();
    listeners.settle();
    assert!(listeners.tcp(address).is_err());
    assert_eq!(listeners.lock().stored.len(), 1, "an open socket stays stored");
    drop(old);
    drop(listeners.tcp(address));
    assert_eq!(listeners.lock().stored.len(), 0);
}

#[test]
fn only_the_main_process_updates_the_fd_store() {
    let address = free_port();
    let names = |listeners: &Listeners| {
        let (new, old) = listeners.lock().pending_store_changes();
        let name = |place: &ListenAddress| place.name();
        (new.iter().map(|(place, _)| name(place)).collect(), old.iter().map(name).collect())
    };
    let name = format!("tcp-{address}").replace(':', "_");
    let none: (Vec<String>, Vec<String>) = Default::default();

    let listeners = Listeners::of_successor();
    let listener = listeners.tcp(address).unwrap();
    let any = listeners.tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    assert_eq!(names(&listeners), none, "this is not the main process yet");
    listeners.lead();
    assert_eq!(names(&listeners), (vec![name.clone()], vec![]));
    drop(any);
    listeners.settle();
    assert_eq!(names(&listeners), none, "the store is up to date");
    drop(listener);
    assert_eq!(names(&listeners), (vec![], vec![name]));
    listeners.settle();
    assert_eq!(names(&listeners), none);

    let listener = listeners.tcp(address).unwrap();
    listeners.settle();
    listeners.leave();
    drop(listener);
    assert_eq!(names(&listeners), none, "it stays open for the next process");
    TcpStream::connect(address).unwrap();
}

#[test]
fn without_systemd_a_socket_closes_with_its_listener() {
    let (listeners, address) = (Listeners::default(), free_port());
    let listener = listeners.tcp(address).unwrap();
    listeners.leave();
    assert!(listeners.copies().unwrap().is_empty());
    drop(listener);
    assert!(TcpStream::connect(address).is_err());
}

#[test]
fn fd_names_are_valid_for_systemd() {
    let cases = [
        (ListenAddress::Tcp("[::1]:7302".parse().unwrap()), "tcp-[__1]_7302"),
        (ListenAddress::Udp("127.0.0.1:53".parse().unwrap()), "udp-127.0.0.1_53"),
        (ListenAddress::Unix("/run/mesh/a b:c\n.sock".into()), "unix-/run/mesh/a_b_c_.sock"),
    ];
    for (place, name) in cases {
        assert_eq!(place.name(), name);
    }
    assert_eq!(ListenAddress::Unix("x".repeat(500).into()).name().len(), NAME_BYTES_MAX);
}

#[test]
fn ipv6_wildcard_accepts_both_families() {
    let listener = Listeners::default().tcp("[::]:0".parse().unwrap()).unwrap();
    listener.set_nonblocking(false).unwrap();
    let port = listener.local_addr().unwrap().port();
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    for ip in [Some("127.0.0.1"), has_ipv6.then_some("::1")].into_iter().flatten() {
        let client = TcpStream::connect((ip, port)).unwrap();
        let (_stream, peer) = listener.accept().unwrap();
        assert_eq!(canonical(peer), client.local_addr().unwrap(), "client at {ip}");
    }
}

#[test]
fn canonical_changes_only_mapped_addresses() {
    let cases = [
        ("[::ffff:10.0.0.7]:4000", "10.0.0.7:4000"),
        ("10.0.0.7:4000", "10.0.0.7:4000"),
        ("[::1]:4000", "[::1]:4000"),
        ("[fe80::1%2]:4000", "[fe80::1%2]:4000"),
    ];
    for (address, want) in cases {
        assert_eq!(canonical(address.parse().unwrap()).to_string(), want);
    }
}

/// Earlier releases listen on `0.0.0.0` by default.
#[test]
fn hot_restart_keeps_an_ipv4_wildcard_socket() {
    let ipv4 = TcpListener::bind("0.0.0.0:0").unwrap();
    let address = ipv4.local_addr().unwrap();
    let successor = Listeners::of_successor();
    successor.adopt(vec![ipv4.try_clone().unwrap().into()]);
    let listener = successor.tcp((Ipv6Addr::UNSPECIFIED, address.port()).into()).unwrap();
    assert_eq!(listener.local_addr().unwrap(), address);
}

#[test]
fn restart_replaces_an_ipv4_wildcard_socket() {
    let ipv4 = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = ipv4.local_addr().unwrap().port();
    let next = process_inheriting(vec![ipv4.into()]);
    let listener = next.tcp((Ipv6Addr::UNSPECIFIED, port).into()).unwrap();
    let has_ipv6 = TcpListener::bind("[::]:0").is_ok();
    assert_eq!(listener.local_addr().unwrap().is_ipv6(), has_ipv6);
    TcpStream::connect(("127.0.0.1", port)).unwrap();
}
