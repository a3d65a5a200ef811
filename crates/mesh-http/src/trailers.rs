//! Decides which trailer fields are forwarded.
//!
//! Some recipients merge trailers into the headers, so a trailer must not carry anything that is
//! only allowed in a header that the proxy has checked (RFC 9110 §6.5.1).

use mesh_core::resource::is_forwarding_header;

use crate::message::{Fields, alias_of, is_hop_by_hop};

/// Returns the trailers that may be forwarded in either direction, if any. Fields that frame or
/// route a message, or that only the mesh may set, are dropped in any spelling.
pub(crate) fn forwarded(trailers: Fields) -> Option<Fields> {
    without(trailers, is_reserved)
}

/// Returns the trailers that may reach an application, if any. This also drops fields that
/// authenticate a request or control its processing.
pub(crate) fn of_request(trailers: Fields) -> Option<Fields> {
    without(trailers, |name| is_reserved(name) || controls_request(name))
}

fn without(mut trailers: Fields, should_drop: impl Fn(&[u8]) -> bool) -> Option<Fields> {
    trailers.retain(|name, _| !should_drop(alias_of(name).as_deref().unwrap_or(name)));
    Some(trailers).filter(|remaining| !remaining.is_empty())
}

fn is_reserved(name: &[u8]) -> bool {
    is_hop_by_hop(name)
        || matches!(name, b"content-length" | b"host" | b"trailer" | b"mesh-error" | b"mesh-rule")
        || name.starts_with(b"x-mesh-")
        || is_forwarding_header(name)
}

fn controls_request(name: &[u8]) -> bool {
    matches!(
        name,
        b"authorization"
            | b"content-encoding"
            | b"content-range"
            | b"content-type"
            | b"cookie"
            | b"expect"
            | b"max-forwards"
            | b"mesh-user"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smuggling_reserved_trailers_are_dropped() {
        let dropped = [
            "content-length",
            "transfer-encoding",
            "host",
            "connection",
            "x-mesh-caller",
            "x-forwarded-for",
            "x_forwarded_for",
            "content_length",
            "x-mesh_caller",
            "forwarded",
            "mesh-error",
            "mesh-rule",
            "te",
            "trailer",
            "upgrade",
        ];
        for name in dropped {
            assert_eq!(forwarded([(name, "1")].into_iter().collect()), None, "{name}");
        }
        for name in ["authorization", "cookie", "content_type"] {
            let trailers: Fields = [(name, "1")].into_iter().collect();
            assert_eq!(
                (of_request(trailers.clone()), forwarded(trailers.clone())),
                (None, Some(trailers))
            );
        }
        let kept: Fields =
            [("grpc-status", "0"), ("grpc-status", "1"), ("user_id", "7")].into_iter().collect();
        let mut mixed = kept.clone();
        mixed.set("host", b"evil");
        assert_eq!(forwarded(mixed), Some(kept));
        assert_eq!(forwarded(Fields::new()), None);
    }
}
