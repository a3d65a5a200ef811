//! Serves the dashboard's files, which the build script embeds.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::rejection::Rejection;

/// The files of `meshd/assets/ui`.
pub(super) static EMBEDDED: &[Asset] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

const NOT_BUILT: &str = "This binary was built without the dashboard's files. Build the sources \
    in ui/, which fills meshd/assets/ui, and then build the binary again.\n";

/// One embedded file.
pub(super) struct Asset {
    /// The URL path, with its leading slash.
    path: &'static str,
    /// A weak ETag, which both encodings share.
    etag: &'static str,
    content: &'static [u8],
    gzip: &'static [u8],
}

/// Responds with the file at `path`. Browsers cache it but revalidate it on every use, so that an
/// upgrade takes effect at once.
pub(super) fn serve(
    assets: &[Asset], path: &str, request: &HeaderMap,
) -> Result<Response<Body>, Rejection> {
    let path = if path == "/" { "/index.html" } else { path };
    let Some(asset) = assets.iter().find(|asset| asset.path == path) else {
        return if path == "/index.html" { Ok(not_built()) } else { Err(Rejection::NoRoute) };
    };
    let mut response = Response::new(Body::empty());
    if list_items(request, "if-none-match").any(|etag| etag == asset.etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else if list_items(request, "accept-encoding").any(accepts_gzip) {
        *response.body_mut() = Body::from(asset.gzip);
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    } else {
        *response.body_mut() = Body::from(asset.content);
    }
    for (name, value) in [
        (header::CONTENT_TYPE, content_type(path)),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, asset.etag),
        (header::VARY, "accept-encoding"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn not_built() -> Response<Body> {
    let mut response = Response::new(Body::from(NOT_BUILT));
    *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// Returns the items of a comma-separated header.
fn list_items<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns whether an item of `Accept-Encoding` is gzip with a nonzero weight (RFC 9110 §12.5.3).
fn accepts_gzip(item: &str) -> bool {
    let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
    coding.trim().eq_ignore_ascii_case("gzip")
        && weight.contains(|digit: char| ('1'..='9').contains(&digit))
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "json" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn encoding_and_revalidation_follow_the_request() {
        let assets = [Asset { path: "/index.html", etag: "W/\"1\"", content: b"raw", gzip: b"gz" }];
        let cases = [
            ("accept-encoding", "br, gzip", 200, "gz"),
            ("accept-encoding", "gzip;q=0.5", 200, "gz"),
            ("accept-encoding", "gzip; q=0.0", 200, "raw"),
            ("if-none-match", "W/\"0\"", 200, "raw"),
            ("if-none-match", "W/\"0\", W/\"1\"", 304, ""),
        ];
        for (name, value, status, want) in cases {
            let mut request = HeaderMap::new();
            request.insert(name, HeaderValue::from_static(value));
            let (head, body) = serve(&assets, "/", &request).unwrap().into_parts();
            let body = axum::body::to_bytes(body, 64).await.unwrap();
            assert_eq!((head.status.as_u16(), &body[..]), (status, want.as_bytes()), "{value}");
            assert_eq!(head.headers.contains_key("content-encoding"), want == "gz", "{value}");
            assert_eq!(head.headers["content-type"], "text/html; charset=utf-8");
        }
    }

    #[test]
    fn missing_files_are_reported() {
        let request = HeaderMap::new();
        assert_eq!(serve(&[], "/", &request).unwrap().status(), StatusCode::NOT_IMPLEMENTED);
        assert_eq!(serve(&[], "/app.js", &request).err(), Some(Rejection::NoRoute));
    }

    #[test]
    fn embedded_files_have_known_types_and_matching_gzip_copies() {
        for asset in EMBEDDED {
            let mut unpacked = Vec::new();
            flate2::read::GzDecoder::new(asset.gzip).read_to_end(&mut unpacked).unwrap();
            assert!(unpacked == asset.content, "{}", asset.path);
            assert_ne!(content_type(asset.path), "application/octet-stream", "{}", asset.path);
        }
    }
}
