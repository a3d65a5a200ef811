//! The `grpc` check, which calls the standard `grpc.health.v1.Health/Check` method.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use mesh_http::RecvBody;
use mesh_http::http1::SendError;
use mesh_http::http2::Client;
use mesh_http::message::{Body, Fields, Part, Request, Target, name};
use mesh_sys::sync::Unpoisoned;
use tokio::task::JoinSet;

use crate::health::probe::{BODY_BYTES_MAX, connect};
use crate::registry::Check;

/// Queries the health of `service` from the application at `address`. An empty name means the whole
/// server. The caller applies the timeout.
///
/// Cancel safe: the connection closes when the future is dropped.
pub(super) async fn check(
    address: SocketAddr, service: &str, check: &Check,
) -> Result<String, String> {
    // The client's tasks end with this probe.
    let tasks = Arc::new(Mutex::new(JoinSet::new()));
    let owner = Arc::clone(&tasks);
    let client = Client::new(move |driver| {
        owner.lock().unpoisoned().spawn(driver);
    });
    let path = Target::path("/grpc.health.v1.Health/Check");
    let mut request =
        Request::new(Method::POST, path, SingleMessageBody(Some(encode_request(service))));
    request.fields.set(name::HOST, address.to_string().as_bytes());
    request.fields.set(name::CONTENT_TYPE, b"application/grpc");
    request.fields.set(name::TE, b"trailers");
    request.fields.set("user-agent", b"mesh-agent");
    let check = check.clone();
    let dial = move || -> BoxFuture<'static, _> {
        let check = check.clone();
        Box::pin(async move {
            connect(address, &check).await.map_err(|source| SendError::Connect { address, source })
        })
    };
    let response =
        client.send_by(address, request, &dial).await.map_err(|error| error.to_string())?;
    if response.status != StatusCode::OK {
        return Err(format!("HTTP {}, expected a gRPC response", response.status));
    }
    let (message, trailers) = collect(response.body).await?;
    // A trailers-only response has its status in the headers.
    interpret_response(&message, trailers.as_ref().unwrap_or(&response.fields), service)
}

/// Encodes a length-prefixed `HealthCheckRequest`. `service` must be shorter than 16,384 bytes.
fn encode_request(service: &str) -> Bytes {
    let mut message = BytesMut::new();
    if !service.is_empty() {
        // Field 1, a string.
        message.put_u8(0x0a);
        let len = service.len();
        if len >= 0x80 {
            message.put_u8((len & 0x7f) as u8 | 0x80);
            message.put_u8((len >> 7) as u8);
        } else {
            message.put_u8(len as u8);
        }
        message.put_slice(service.as_bytes());
    }
    let mut framed = BytesMut::with_capacity(5 + message.len());
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    framed.put(message);
    framed.freeze()
}

async fn collect(mut body: RecvBody) -> Result<(Vec<u8>, Option<Fields>), String> {
    let mut data = Vec::new();
    while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
        match part.map_err(|error| error.to_string())? {
            Part::Data(chunk) if data.len() + chunk.len() <= BODY_BYTES_MAX => data.extend(chunk),
            Part::Data(_) => return Err(format!("response exceeds {BODY_BYTES_MAX} bytes")),
            Part::Trailers(fields) => return Ok((data, Some(fields))),
        }
    }
    Ok((data, None))
}

/// Interprets a response. Pure.
fn interpret_response(message: &[u8], status: &Fields, service: &str) -> Result<String, String> {
    let subject = if service.is_empty() { "the application" } else { service };
    match status.get("grpc-status") {
        Some(b"0") => {}
        Some(b"5") => return Err(format!("the application does not know {subject}")),
        Some(b"12") => {
            return Err("the application has no grpc.health.v1.Health service".to_owned());
        }
        Some(code) => {
            let error_message = status.get("grpc-message").unwrap_or_default();
            let (code, error_message) =
                (String::from_utf8_lossy(code), String::from_utf8_lossy(error_message));
            return Err(format!("gRPC status {code}: {error_message}"));
        }
        None => return Err("response has no grpc-status".to_owned()),
    }
    // An uncompressed message: the prefix, then field 1 as a varint, which is omitted if it is 0.
    match message {
        [0, _, _, _, _, 0x08, 1, ..] => Ok(format!("{subject} is serving")),
        [0, _, _, _, _, 0x08, 2, ..] => Err(format!("{subject} is not serving")),
        [0, _, _, _, _, ..] => Err(format!("{subject} has an unknown serving status")),
        _ => Err("response has no message".to_owned()),
    }
}

/// A body with a single part.
struct SingleMessageBody(Option<Bytes>);

impl Body for SingleMessageBody {
    type Error = Infallible;

    fn poll_part(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Part, Infallible>>> {
        Poll::Ready(self.0.take().map(|data| Ok(Part::Data(data))))
    }

    fn is_end(&self) -> bool {
        self.0.is_none()
    }

    fn length(&self) -> Option<u64> {
        Some(self.0.as_ref().map_or(0, |data| data.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_encoded_as_protobuf() {
        assert_eq!(encode_request("")[..], [0, 0, 0, 0, 0]);
        assert_eq!(encode_request("a.B")[..], [0, 0, 0, 0, 5, 0x0a, 3, b'a', b'.', b'B']);
        let long = encode_request(&"x".repeat(200));
        assert_eq!((long.len(), &long[5..8]), (208, &[0x0a, 0xc8, 1][..]));
    }

    #[test]
    fn only_serving_passes() {
        let message = |tail: &[u8]| [&[0, 0, 0, 0, tail.len() as u8], tail].concat();
        type Case<'a> = (&'a str, Vec<u8>, Option<&'a str>, Result<&'a str, &'a str>);
        let cases: &[Case<'_>] = &[
            ("serving", message(&[8, 1]), Some("0"), Ok("db is serving")),
            ("not serving", message(&[8, 2]), Some("0"), Err("db is not serving")),
            ("unknown", message(&[]), Some("0"), Err("db has an unknown serving status")),
            ("empty", vec![], Some("0"), Err("response has no message")),
            ("no status", message(&[8, 1]), None, Err("response has no grpc-status")),
            ("no such service", vec![], Some("5"), Err("the application does not know db")),
            (
                "no health",
                vec![],
                Some("12"),
                Err("the application has no grpc.health.v1.Health service"),
            ),
            ("broken", vec![], Some("13"), Err("gRPC status 13: ")),
        ];
        for (name, answer, status, want) in cases {
            let status = status.iter().map(|status| ("grpc-status", *status)).collect();
            let got = interpret_response(answer, &status, "db");
            assert_eq!(got.as_deref().map_err(|error| error.as_str()), *want, "case: {name}");
        }
    }
}
