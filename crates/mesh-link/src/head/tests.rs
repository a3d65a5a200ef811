#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use super::*;

const FLOOR: Settings = Settings::FLOOR;

fn request(fields: &[(&str, &str)]) -> RequestHead {
    RequestHead {
        target: Target::default(),
        method: Method::GET,
        path: Some("/".to_owned()),
        authority: Some("web.mesh".to_owned()),
        upgrade: String::new(),
        fields: fields.iter().copied().collect(),
    }
}

fn encode(head: RequestHead) -> Result<Bytes, LinkError> {
    encode_for(head, &FLOOR)
}

fn encode_for(head: RequestHead, to: &Settings) -> Result<Bytes, LinkError> {
    let mut out = BytesMut::new();
    Opening::Http(&head).put(&mut out, to)?;
    Ok(out.freeze())
}

#[test]
fn hop_by_hop_fields_are_not_sent() {
    let bad = |what| Err(LinkError::BadHead(what));
    let hop = "hop-by-hop field";
    let length = "content-length is not one number";
    type Case<'a> = (&'a str, &'a [(&'a str, &'a str)], Result<(), LinkError>);
    let cases: &[Case<'_>] = &[
        ("plain", &[("accept", "*/*")], Ok(())),
        ("host", &[("host", "a")], bad(hop)),
        ("connection", &[("connection", "close")], bad(hop)),
        ("keep-alive", &[("keep-alive", "1")], bad(hop)),
        ("proxy-connection", &[("proxy-connection", "close")], bad(hop)),
        ("transfer-encoding", &[("transfer-encoding", "chunked")], bad(hop)),
        ("upgrade", &[("upgrade", "h2c")], bad(hop)),
        ("http2-settings", &[("http2-settings", "")], bad(hop)),
        ("te trailers", &[("te", "trailers")], Ok(())),
        ("te gzip", &[("te", "gzip, trailers")], bad("te is not trailers")),
        ("length", &[("content-length", "0")], Ok(())),
        ("length of 19 digits", &[("content-length", "1234567890123456789")], Ok(())),
        ("length of 20 digits", &[("content-length", "12345678901234567890")], bad(length)),
        ("length twice", &[("content-length", "1"), ("content-length", "1")], bad(length)),
        ("length list", &[("content-length", "1, 1")], bad(length)),
        ("length signed", &[("content-length", "+1")], bad(length)),
        ("length empty", &[("content-length", "")], bad(length)),
        ("outer blank", &[("a", " b")], bad("field value has leading or trailing whitespace")),
    ];
    for (name, fields, want) in cases {
        assert_eq!(encode(request(fields)).map(drop), *want, "case: {name}");
    }
}

#[test]
fn request_targets_are_validated() {
    let plain = || request(&[]);
    let with = |change: fn(&mut RequestHead)| {
        let mut head = plain();
        change(&mut head);
        encode(head).map(drop)
    };
    let bad = |what| Err(LinkError::BadHead(what));
    assert_eq!(with(|h| h.path = None), bad("path is missing"));
    assert_eq!(with(|h| h.path = Some("*".into())), Ok(()));
    assert_eq!(with(|h| (h.path, h.method) = (None, Method::CONNECT)), Ok(()));
    assert_eq!(with(|h| h.path = Some("a".into())), bad("path begins with neither / nor *"));
    assert_eq!(with(|h| h.path = Some("/a#b".into())), bad("path has a fragment"));
    assert_eq!(with(|h| h.path = Some("/a b".into())), bad("path does not parse"));
    let user = bad("authority has user information");
    assert_eq!(with(|h| h.authority = Some("u@web".into())), user);
    assert_eq!(with(|h| h.authority = Some("web mesh".into())), bad("authority does not parse"));
    assert_eq!(with(|h| h.upgrade = "web socket".into()), bad("upgrade is not a protocol name"));
    assert_eq!(with(|h| h.target.instance = "a b".into()), bad(INVALID_INSTANCE));
    assert_eq!(with(|h| h.target.instance = "a".repeat(255)), Ok(()));
    assert_eq!(with(|h| h.target.instance = "a".repeat(256)), bad("text of more than 255 bytes"));
}

#[test]
fn head_limits_apply_on_both_sides() {
    let with = |count: usize| {
        let mut head = request(&[]);
        for at in 0..count {
            head.fields.append(format!("x-{at}").as_bytes(), b"v").unwrap();
        }
        head
    };
    let payload = encode(with(100)).unwrap();
    assert!(Open::decode(&payload, &FLOOR).is_ok());
    let (found, max) = (101, 100);
    assert_eq!(encode(with(101)), Err(LinkError::TooManyHeaders { found, max }));
    let wide = Settings { headers_max: 101, ..FLOOR };
    let payload = encode_for(with(101), &wide).unwrap();
    let refused = Open::decode(&payload, &FLOOR);
    assert_eq!(refused, Err(LinkError::TooManyHeaders { found, max }));

    let sized = |len: usize| {
        let mut head = request(&[]);
        head.fields.set("a", &vec![b'v'; len]);
        head
    };
    let rest = encode(sized(0)).unwrap().len();
    assert_eq!(encode(sized((16 << 10) - rest)).unwrap().len(), 16 << 10);
    let over = encode(sized((16 << 10) - rest + 1));
    assert_eq!(over, Err(LinkError::HeadTooLarge { found: 16_385, max: 16_384 }));
}

#[test]
fn malformed_blocks_are_refused() {
    let good = encode(request(&[("a", "b")])).unwrap();
    for cut in 0..good.len() {
        assert!(Open::decode(&good[..cut], &FLOOR).is_err(), "cut at {cut}");
    }
    let edit = |from: &[u8], to: &[u8]| {
        let at = good.windows(from.len()).position(|part| part == from).unwrap();
        Open::decode(&[&good[..at], to, &good[at + from.len()..]].concat(), &FLOOR)
    };
    let cases: &[(&str, &[u8], &[u8], &str)] = &[
        ("upper case name", b"\x01a", b"\x01A", "upper case"),
        ("name with a colon", b"\x01a", b"\x01:", "token"),
        ("empty name", b"\x01a", b"\x00", "token"),
        ("newline in value", b"\x01b", b"\x01\n", "control"),
        ("blank value", b"\x01b", b"\x01 ", "leading or trailing whitespace"),
        ("method of blanks", b"GET", b"G T", "method"),
        ("fragment", b"\x01/", b"\x03/#a", "fragment"),
        ("relative path", b"\x01/", b"\x01a", "path"),
        ("bytes after", b"\x00\x01b", b"\x00\x01bb", "after"),
        ("bad authority", b"web.mesh", b"web mesh", "authority"),
    ];
    for (name, from, to, part) in cases {
        let error = edit(from, to).expect_err(name);
        assert!(error.to_string().contains(part), "case: {name}: {error}");
    }
}

#[test]
fn trailers_cannot_carry_framing_fields() {
    let trailers = |name: &str, value: &str| {
        encode_trailers(&[(name, value)].into_iter().collect(), &FLOOR).map(drop)
    };
    let bad = |what| Err(LinkError::BadHead(what));
    assert_eq!(trailers("grpc-status", "0"), Ok(()));
    assert_eq!(trailers("content-length", "1"), bad("framing field in trailers"));
    assert_eq!(trailers("te", "trailers"), bad("framing field in trailers"));
    assert_eq!(trailers("host", "a"), bad("hop-by-hop field"));
}
