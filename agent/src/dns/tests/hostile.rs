//! Tests with malformed and hostile input, which any local process can send.

use std::time::Instant;

use proptest::prelude::*;

use super::*;
use crate::config::Config;
use crate::dns::limits::{PLAIN_BYTES_MAX, QUERY_BYTES_MAX, TCP_BYTES_MAX, UDP_BYTES_MAX};
use crate::dns::message::{QueryParseError, read};

/// Returns the response code for `bytes`, or `None` if there is no response.
async fn code(bytes: &[u8]) -> Option<u16> {
    let answer = sample::handler().answer(&sample::zone(), bytes, Transport::Udp).await?;
    let message = reader::read(&answer);
    assert_eq!(message.id.to_be_bytes()[..], bytes[..2]);
    assert!(
        answer.len() <= bytes.len(),
        "a query of {} bytes got a response of {}",
        bytes.len(),
        answer.len()
    );
    Some(message.code())
}

const MALFORMED: Option<u16> = Some(1);

fn orders() -> Vec<u8> {
    question("orders.mesh", kind::A, None)
}

/// `bytes` with `value` at `at`.
fn with(mut bytes: Vec<u8>, at: usize, value: u8) -> Vec<u8> {
    bytes[at] = value;
    bytes
}

#[tokio::test]
async fn dns_truncated_queries_are_malformed_or_ignored() {
    let whole = question("orders.mesh", kind::A, Some(1232));
    for len in 0..whole.len() {
        let expected = if len < 12 { None } else { MALFORMED };
        assert_eq!(code(&whole[..len]).await, expected, "{len} bytes");
    }
    let longer = [&whole[..], &[0]].concat();
    assert_eq!(code(&longer).await, MALFORMED, "a trailing byte");
}

#[tokio::test]
async fn dns_compressed_names_in_questions_are_malformed() {
    let head = orders()[..12].to_vec();
    for name in [&[0xc0, 12][..], &[0xc0, 0], &[0xff, 0xff], &[1, b'a', 0xc0, 12], &[0x40], &[0x80]]
    {
        let bytes = [&head[..], name, &[0, 1, 0, 1]].concat();
        assert_eq!(code(&bytes).await, MALFORMED, "{name:x?}");
    }
}

#[tokio::test]
async fn dns_long_names_are_malformed() {
    let named = |labels: &[usize]| {
        let labels: Vec<String> = labels.iter().map(|len| "a".repeat(*len)).collect();
        question(&labels.join("."), kind::A, None)
    };
    // 63 + 63 + 63 + 61 bytes, a length before each, and the root: 255
    assert!(read(&named(&[63, 63, 63, 61])).is_ok());
    assert_eq!(code(&named(&[63, 63, 63, 62])).await, MALFORMED);
    assert!(read(&named(&[1; 127])).is_ok());
    assert_eq!(code(&named(&[1; 128])).await, MALFORMED);
    assert_eq!(code(&named(&[1; 255])).await, MALFORMED);
}

#[tokio::test]
async fn dns_query_must_have_exactly_one_question() {
    let none = orders()[..12].to_vec();
    let twice = [&orders()[..], &orders()[12..]].concat();
    let cases = [
        ("none", with(none, 5, 0)),
        ("two", with(twice, 5, 2)),
        ("two that are one", with(orders(), 5, 2)),
        ("an answer", with(orders(), 7, 1)),
        ("an authority", with(orders(), 9, 1)),
        ("256 questions", with(orders(), 4, 1)),
        ("cut", with(orders(), 2, 0x03)),
    ];
    for (what, bytes) in cases {
        assert_eq!(code(&bytes).await, MALFORMED, "{what}");
    }
}

#[tokio::test]
async fn dns_edns_is_parsed_strictly() {
    let good = question("orders.mesh", kind::A, Some(1232));
    let (opt, len) = (good.len() - 11, good.len());
    let option = |bytes: &[u8]| {
        let with_len = with(good.clone(), len - 1, bytes.len() as u8);
        [&with_len[..], bytes].concat()
    };
    let twice = [&good[..], &good[opt..]].concat();
    let cases = [
        ("no option", good.clone(), Some(0)),
        ("a cookie", option(&[0, 10, 0, 2, 7, 7]), Some(0)),
        ("an option that ends early", option(&[0, 10, 0, 3, 7, 7]), MALFORMED),
        ("half an option", option(&[0, 10, 0]), MALFORMED),
        ("a longer one than there is", with(good.clone(), len - 1, 9), MALFORMED),
        ("two", with(twice, 11, 2), MALFORMED),
        ("a name", with(good.clone(), opt, 1), MALFORMED),
        ("another record", with(good.clone(), opt + 2, 1), MALFORMED),
        ("a later version", with(good.clone(), opt + 6, 1), Some(16)),
    ];
    for (what, bytes, expected) in cases {
        let desk = sample::handler();
        let message = ask(&desk, &sample::zone(), &bytes, Transport::Udp).await.unwrap();
        assert_eq!(Some(message.code()), expected, "{what}");
    }
}

#[tokio::test]
async fn dns_zone_transfers_and_other_classes_are_refused() {
    let (desk, zone) = (sample::handler(), sample::zone());
    for kind in [41, 249, 250, 251, 252, 253, 254] {
        assert_eq!(
            udp_lookup(&desk, &zone, "orders.mesh", kind).await,
            (5, Default::default()),
            "{kind}"
        );
    }
    let chaos = with(orders(), orders().len() - 1, 3);
    let answer = desk.answer(&zone, &chaos, Transport::Udp).await.unwrap();
    assert_eq!(answer[3] & 0x0f, 5, "another class");
    for opcode in 1..16 {
        assert_eq!(code(&with(orders(), 2, opcode << 3)).await, Some(4), "operation {opcode}");
    }
}

#[tokio::test]
async fn dns_responses_get_no_response() {
    assert_eq!(code(&with(orders(), 2, 0x81)).await, None);
    let answer =
        sample::handler().answer(&sample::zone(), &orders(), Transport::Udp).await.unwrap();
    assert_eq!(read(&answer), Err(QueryParseError::NotQuery));
}

/// Responses are larger than queries, so spoofed source addresses would allow amplification
/// attacks. That is impossible over loopback.
#[test]
fn dns_listener_must_be_loopback() {
    let read = |line: &str| {
        let text = format!("servers = [\"ctl-1:7300\"]\n{line}");
        Config::resolve(&Config::settings("agent.toml", &text).unwrap(), "web-7")
    };
    for key in ["dns", "dns_consul"] {
        let wrong = read(&format!("{key} = \"0.0.0.0:53\"")).unwrap_err().to_string();
        assert!(wrong.contains("expected a loopback address and port"), "{wrong}");
        assert!(read(&format!("{key} = \"127.0.0.53:53\"")).is_ok());
        assert!(read(&format!("{key} = \"\"")).is_ok());
    }
}

#[tokio::test]
async fn dns_largest_query_is_fast() {
    let good = question("orders.mesh", kind::A, Some(1232));
    let options = vec![0; (QUERY_BYTES_MAX - good.len()) / 4 * 4];
    let len = (options.len() as u16).to_be_bytes();
    let longest = [&good[..good.len() - 2], &len, &options].concat();
    let (desk, zone) = (sample::handler(), sample::zone());
    let mut least = Duration::MAX;
    for _ in 0..100 {
        let began = Instant::now();
        let message = ask(&desk, &zone, &longest, Transport::Udp).await.unwrap();
        // The minimum is the most meaningful value on a busy machine.
        least = least.min(began.elapsed());
        assert_eq!(message.code(), 0);
    }
    println!("measured: {least:?} for a query of {} bytes", longest.len());
    assert!(least < Duration::from_millis(1), "{least:?}");
}

/// Returns a handler with a service whose instances do not fit in a datagram.
fn handler_with_many_instances() -> QueryHandler {
    let desk = sample::handler();
    let mut next = (*desk.config_store.load()).clone();
    let orders = next.endpoints.get_mut("orders").unwrap();
    let mut of = (**orders).clone();
    of.endpoints = (0..=u16::MAX)
        .map(|number| {
            let mut one = of.endpoints[0].clone();
            one.address.set_ip([10, 1, number.to_be_bytes()[0], number.to_be_bytes()[1]].into());
            one
        })
        .collect();
    *orders = Arc::new(of);
    assert!(desk.config_store.publish(next));
    desk
}

#[tokio::test]
async fn dns_long_responses_are_trimmed_to_fit() {
    let desk = handler_with_many_instances();
    for (size, transport, room) in [
        (None, Transport::Udp, PLAIN_BYTES_MAX),
        (Some(100), Transport::Udp, PLAIN_BYTES_MAX),
        (Some(1232), Transport::Udp, 1232),
        (Some(u16::MAX), Transport::Udp, UDP_BYTES_MAX),
        (Some(0), Transport::Tcp, TCP_BYTES_MAX),
    ] {
        for kind in [kind::A, kind::SRV] {
            let query = question("orders.service.consul", kind, size);
            let answer = desk.answer(&Zone::Consul, &query, transport).await.unwrap();
            let message = reader::read(&answer);
            assert!(answer.len() <= room, "{} bytes for {room}", answer.len());
            assert!(!message.records[0].is_empty());
            assert!(!message.is_cut(), "a subset of the instances is enough");
        }
    }
}

/// For mesh names every record matters, so the client must retry over TCP.
#[tokio::test]
async fn dns_truncated_mesh_response_is_complete_over_tcp() {
    let ports: Vec<u16> = (1..=16).collect();
    let name = "a".repeat(63);
    let service: ServiceName = name.parse().unwrap();
    let desk = sample::handler();
    let mut next = (*desk.config_store.load()).clone();
    let of = next.endpoints["orders"].clone();
    next.endpoints.insert(service.clone(), of);
    assert!(desk.config_store.publish(next));
    let state = VirtualIpState { address: [127, 64, 0, 9].into(), ports, problem: None };
    let states = watch::Sender::new(VirtualIpStates::new([(service, state)].into()));
    let desk = QueryHandler { states: states.subscribe(), ..desk };
    let query = question(&format!("{name}.mesh"), kind::SRV, None);
    let cut = ask(&desk, &sample::zone(), &query, Transport::Udp).await.unwrap();
    assert!(cut.is_cut() && cut.records[0].len() < 16);
    let whole = ask(&desk, &sample::zone(), &query, Transport::Tcp).await.unwrap();
    assert!(!whole.is_cut() && whole.records[0].len() == 16);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// No mutation of a query causes a panic or an unparsable response.
    #[test]
    fn dns_mutated_query_gets_valid_response_or_none(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        is_consul: bool, size: Option<u16>,
    ) {
        let name = if is_consul { "_orders._tcp.service.consul" } else { "_http._tcp.orders.mesh" };
        let mut bytes = question(name, kind::SRV, size);
        for (at, value) in changes {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        let zone = if is_consul { Zone::Consul } else { sample::zone() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let answer = runtime.block_on(sample::handler().answer(&zone, &bytes, Transport::Udp));
        prop_assert_eq!(answer.is_none(), bytes[2] & 0x80 != 0);
        if let Some(answer) = answer {
            prop_assert!(answer.len() <= UDP_BYTES_MAX);
            prop_assert_eq!(reader::read(&answer).id.to_be_bytes(), [bytes[0], bytes[1]]);
        }
    }
}
