#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
use super::*;
use crate::HEAD_BYTES_MAX;
use crate::http2::hpack::put_field;

type Pairs<'a> = &'a [(&'a str, &'a str)];

fn read(pairs: Pairs<'_>) -> HeaderBlock {
    let mut bytes = BytesMut::new();
    for (name, value) in pairs {
        put_field(&mut bytes, name.as_bytes(), value.as_bytes());
    }
    block(&mut Decoder::new(), &bytes, HEAD_BYTES_MAX).unwrap()
}

const GET: [(&str, &str); 4] =
    [(":method", "GET"), (":scheme", "http"), (":authority", "orders.mesh"), (":path", "/a?b=1")];

fn get_with<'a>(more: Pairs<'a>) -> Vec<(&'a str, &'a str)> {
    GET.iter().chain(more).copied().collect()
}

/// Returns `GET` with one pseudo-header changed or omitted.
fn get_but<'a>(name: &str, value: Option<&'a str>) -> Vec<(&'a str, &'a str)> {
    let changed = |(known, old): &(&'static str, &'static str)| {
        if *known == name { value.map(|value| (*known, value)) } else { Some((*known, *old)) }
    };
    GET.iter().filter_map(changed).collect()
}

#[test]
fn simple_request_is_parsed() {
    let more = [("content-length", "007"), ("te", "Trailers"), ("x-a", "1"), ("x-a", "2")];
    let (request, length) = request(read(&get_with(&more))).unwrap();
    let Target { authority, path_and_query } = request.target;
    assert_eq!((authority.as_deref(), &*path_and_query), (Some("orders.mesh"), "/a?b=1"));
    assert_eq!((request.method, request.version), (Method::GET, Version::HTTP_2));
    assert_eq!((length, request.fields.len()), (Some(7), 4));
    let values: Vec<_> = request.fields.get_all("x-a").collect();
    assert_eq!(values, [b"1", b"2"]);

    let (request, _) = super::request(read(&get_but(":authority", None))).unwrap();
    assert_eq!(request.target, Target::path("/a?b=1"));
    let star = [(":method", "OPTIONS"), (":scheme", "https"), (":path", "*")];
    assert_eq!(super::request(read(&star)).unwrap().0.target, Target::path("*"));
    let same = get_with(&[("host", "ORDERS.mesh")]);
    assert!(super::request(read(&same)).is_ok());
}

#[test]
fn cookie_fields_are_joined() {
    let crumbs = get_with(&[("cookie", "a=1"), ("x", "y"), ("cookie", "b=2"), ("cookie", "c=3")]);
    let (request, _) = request(read(&crumbs)).unwrap();
    let cookies: Vec<_> = request.fields.get_all("cookie").collect();
    assert_eq!(cookies, [b"a=1; b=2; c=3"]);
    assert_eq!((request.fields.len(), request.fields.get("x")), (2, Some(&b"y"[..])));
    let (request, _) = super::request(read(&get_with(&[("cookie", "a=1")]))).unwrap();
    assert_eq!(request.fields.get("cookie"), Some(&b"a=1"[..]));
}

#[test]
fn smuggling_ambiguous_requests_are_malformed() {
    let cases = [
        get_but(":method", None),
        get_but(":scheme", None),
        get_but(":path", None),
        get_but(":path", Some("")),
        get_but(":path", Some("a")),
        get_but(":path", Some("*")),
        get_but(":path", Some("/a b")),
        get_but(":path", Some("/a HTTP/1.1\r\nhost: evil")),
        get_but(":path", Some("http://evil/")),
        get_but(":method", Some("G ET")),
        get_but(":method", Some("")),
        get_but(":method", Some("GET / HTTP/1.1\r\n\r\n")),
        get_but(":scheme", Some("ftp")),
        get_but(":scheme", Some("http://evil/?")),
        get_but(":authority", Some("user@orders.mesh")),
        get_but(":authority", Some("a/b")),
        get_but(":authority", Some("a\r\nb")),
        get_with(&[(":path", "/b")]),
        get_with(&[(":authority", "evil")]),
        get_with(&[(":status", "200")]),
        get_with(&[(":protocol", "websocket")]),
        get_with(&[(":unknown", "1")]),
        get_with(&[("x", "1"), (":path", "/b")]),
        vec![("x", "1"), (":method", "GET"), (":scheme", "http"), (":path", "/")],
        get_with(&[("Host", "orders.mesh")]),
        get_with(&[("X-Upper", "1")]),
        get_with(&[("", "1")]),
        get_with(&[("a b", "1")]),
        get_with(&[("a:", "1")]),
        get_with(&[("a\r\nb", "1")]),
        get_with(&[("connection", "close")]),
        get_with(&[("connection", "")]),
        get_with(&[("keep-alive", "1")]),
        get_with(&[("proxy-connection", "x")]),
        get_with(&[("transfer-encoding", "chunked")]),
        get_with(&[("upgrade", "h2c")]),
        get_with(&[("te", "gzip")]),
        get_with(&[("te", "trailers, gzip")]),
        get_with(&[("te", "")]),
        get_with(&[("x", "a\r\nb: c")]),
        get_with(&[("x", "a\nb")]),
        get_with(&[("x", "a\rb")]),
        get_with(&[("x", "a\0b")]),
        get_with(&[("x", "a\x7fb")]),
        get_with(&[("host", "evil")]),
        get_with(&[("host", "orders.mesh"), ("host", "orders.mesh")]),
        get_with(&[("content-length", "1"), ("content-length", "1")]),
        get_with(&[("content-length", "1"), ("content-length", "2")]),
        get_with(&[("content-length", "+1")]),
        get_with(&[("content-length", "")]),
        get_with(&[("content-length", "1, 1")]),
        get_with(&[("content-length", "18446744073709551616")]),
    ];
    for pairs in cases {
        let got = request(read(&pairs));
        assert!(matches!(got, Err(HeadError::Malformed(_))), "{pairs:?}: {got:?}");
    }
}

#[test]
fn unsupported_requests_get_error_status() {
    let connect = vec![(":method", "CONNECT"), (":authority", "db:5432")];
    let extended = get_but(":method", Some("CONNECT"));
    let websocket: Vec<_> = extended.iter().copied().chain([(":protocol", "websocket")]).collect();
    let many: Vec<_> = GET.iter().copied().chain([("x", "1"); 901]).collect();
    let crumbs: Vec<_> = GET.iter().copied().chain([("cookie", "a"); 2_000]).collect();
    let value = "x".repeat(22_000);
    let fields = [("x", value.as_str()), ("y", &value), ("z", &value)];
    let large = get_with(&fields);
    // A link carries header names of up to 255 bytes.
    let (long, longer) = ("a".repeat(255), "a".repeat(256));
    let fields = [(longer.as_str(), "1")];
    let longer = get_with(&fields);
    for (pairs, status) in [
        (connect, 501),
        (extended, 501),
        (websocket, 501),
        (get_with(&[("expect", "200-ok")]), 417),
        (get_with(&[("expect", "100-continue"), ("expect", "100-continue")]), 417),
        (many, 431),
        (crumbs, 431),
        (large, 431),
        (longer, 400),
    ] {
        let Err(HeadError::Refused(reject)) = request(read(&pairs)) else {
            panic!("{pairs:?} was accepted");
        };
        assert_eq!(reject.status.as_u16(), status, "{}", reject.why);
    }
    assert!(request(read(&get_with(&[(&long, "1")]))).is_ok());
    let most: Vec<_> = GET.iter().copied().chain([("x", "1"); 896]).collect();
    assert!(request(read(&most)).is_ok());
    // All cookies count as one field.
    let cookies = [("cookie", "a=1"); 300];
    let most: Vec<_> = GET.iter().copied().chain([("x", "1"); 895]).chain(cookies).collect();
    assert_eq!(request(read(&most)).unwrap().0.fields.len(), 896);
}

#[test]
fn ambiguous_responses_are_rejected() {
    let (response, length) =
        response(read(&[(":status", "404"), ("content-length", "3")])).unwrap();
    assert_eq!((response.status.as_u16(), length), (404, Some(3)));
    let cases: &[Pairs<'_>] = &[
        &[],
        &[("x", "1")],
        &[(":status", "99")],
        &[(":status", "0200")],
        &[(":status", "20")],
        &[(":status", "2x0")],
        &[(":status", "200 OK")],
        &[(":status", "200"), (":status", "200")],
        &[(":status", "200"), (":path", "/")],
        &[("x", "1"), (":status", "200")],
        &[(":status", "200"), ("connection", "close")],
        &[(":status", "200"), ("transfer-encoding", "chunked")],
        &[(":status", "200"), ("content-length", "1"), ("content-length", "1")],
        &[(":status", "200"), ("x", "a\nb")],
        &[(":status", "200"), ("X", "a")],
    ];
    for pairs in cases {
        assert!(super::response(read(pairs)).is_err(), "{pairs:?}");
    }
}

#[test]
fn smuggling_trailers_cannot_affect_framing_or_routing() {
    let given =
        [("grpc-status", "0"), ("content-length", "5"), ("host", "evil"), ("te", "trailers")];
    let kept = trailers(read(&given)).unwrap().unwrap();
    assert_eq!((kept.len(), kept.get("grpc-status")), (1, Some(&b"0"[..])));
    assert_eq!(trailers(read(&[])).unwrap(), None);
    for bad in [(":path", "/"), (":status", "200"), ("Upper", "1"), ("connection", "close")] {
        assert!(trailers(read(&[bad])).is_err(), "{bad:?}");
    }
}

#[test]
fn encoded_heads_round_trip() {
    let given: Fields = [
        ("host", "orders.mesh"),
        ("connection", "close"),
        ("transfer-encoding", "chunked"),
        ("te", "gzip"),
        ("upgrade", "h2c"),
        ("keep-alive", "5"),
        ("x-a", "1"),
        ("content-type", "text/plain"),
    ]
    .into_iter()
    .collect();
    let mut bytes = BytesMut::new();
    put_request(&mut bytes, (&Method::DELETE, false), &Target::path("/a?b"), &given);
    let read = block(&mut Decoder::new(), &bytes, HEAD_BYTES_MAX).unwrap();
    let (got, _) = request(read).unwrap();
    let authority = Some("orders.mesh".to_owned());
    assert_eq!(got.target, Target { authority, path_and_query: "/a?b".to_owned() });
    assert_eq!(got.method, Method::DELETE);
    assert_eq!(got.fields, [("x-a", "1"), ("content-type", "text/plain")].into_iter().collect());

    for status in [200, 204, 206, 304, 400, 404, 418, 500, 999] {
        let status = StatusCode::from_u16(status).unwrap();
        let mut bytes = BytesMut::new();
        put_response(&mut bytes, status, &Fields::new());
        let read = block(&mut Decoder::new(), &bytes, HEAD_BYTES_MAX).unwrap();
        assert_eq!(response(read).unwrap().0.status, status);
    }
}
