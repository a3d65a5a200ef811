//! Validates and encodes HTTP/2 headers and trailers, rejecting anything ambiguous (RFC 9113 §8).

use bytes::BytesMut;
use http::{Method, StatusCode, Version};

use super::hpack::{Decoder, put_field, put_indexed, put_named};
use crate::Reject;
use crate::framing::{expects_continue, parse_length};
use crate::limits::{HEADERS_MAX, TARGET_BYTES_MAX};
use crate::message::{
    FieldError, Fields, Request, Response, Target, is_authority, is_name, is_target, is_value, name,
};

/// Why a header block is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeadError {
    /// The message is malformed, so its stream is reset.
    Malformed(&'static str),
    /// The request is well-formed but unsupported, and gets an error response.
    Refused(Reject),
}

/// The decoded contents of one header block.
#[derive(Debug, Default)]
pub(super) struct HeaderBlock {
    /// The pseudo-header values, concatenated.
    values: Vec<u8>,
    pseudo: [Option<(usize, usize)>; PSEUDO.len()],
    fields: Fields,
    /// The number of `cookie` fields.
    cookie_count: usize,
    /// The number of fields, with all cookies counted as one, and below their size by RFC 9113
    /// §6.5.2.
    count: usize,
    size: usize,
    max_size: usize,
    malformed: Option<&'static str>,
    /// A field that is too long to be forwarded.
    too_long: Option<FieldError>,
}

const PSEUDO: [&[u8]; 6] =
    [b":method", b":scheme", b":authority", b":path", b":status", b":protocol"];
/// The typical extra capacity for decoded fields, and below the typical total size of the
/// pseudo-headers.
const FIELDS_ROOM: usize = 512;
const PSEUDO_ROOM: usize = 96;
const METHOD: usize = 0;
const SCHEME: usize = 1;
const AUTHORITY: usize = 2;
const PATH: usize = 3;
const STATUS: usize = 4;
const PROTOCOL: usize = 5;

/// Decodes `block`. It is always decoded completely, because the next block depends on the HPACK
/// state.
///
/// # Errors
/// Fails on an HPACK error, which is fatal for the connection.
pub(super) fn block(
    decoder: &mut Decoder, block: &[u8], max_size: usize,
) -> Result<HeaderBlock, &'static str> {
    // Indexed fields expand when decoded, and the proxy adds headers.
    let fields = Fields::with_capacity(block.len() * 2 + FIELDS_ROOM);
    let values = Vec::with_capacity(PSEUDO_ROOM);
    let mut decoded = HeaderBlock { fields, values, max_size, ..HeaderBlock::default() };
    decoder.decode(block, |name, value| decoded.take(name, value))?;
    Ok(decoded)
}

impl HeaderBlock {
    fn take(&mut self, name: &[u8], value: &[u8]) {
        // Browsers send each cookie as a separate field, so only their size is limited.
        let is_crumb = self.cookie_count > 0 && name == name::COOKIE.as_bytes();
        self.count += usize::from(!is_crumb);
        self.size = self.size.saturating_add(name.len() + value.len() + 32);
        if self.count > HEADERS_MAX || self.size > self.max_size || self.malformed.is_some() {
            return;
        }
        if let Err(reason) = self.store_field(name, value) {
            self.malformed = Some(reason);
        }
    }

    fn store_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let has_blanks = value.first().is_some_and(is_blank) || value.last().is_some_and(is_blank);
        if name.first() == Some(&b':') {
            if has_blanks {
                return Err("a pseudo-header's value begins or ends with whitespace");
            }
            let known = PSEUDO.iter().position(|known| *known == name);
            let slot = known.and_then(|at| self.pseudo.get_mut(at));
            let slot = slot.ok_or("unknown pseudo-header")?;
            if !self.fields.is_empty() {
                return Err("a pseudo-header follows a regular header");
            }
            let begin = self.values.len();
            if slot.replace((begin, begin + value.len())).is_some() {
                return Err("a pseudo-header is given more than once");
            }
            self.values.extend_from_slice(value);
            return Ok(());
        }
        if !is_name(name) {
            return Err("a header's name is not a lower-case token");
        }
        if is_connection_specific(name) {
            return Err("connection-specific header is not allowed in HTTP/2");
        }
        if name == name::TE.as_bytes() && !value.eq_ignore_ascii_case(b"trailers") {
            return Err("te is not \"trailers\"");
        }
        if !is_value(value) {
            return Err("a field's value has a control character");
        }
        self.cookie_count += usize::from(name == name::COOKIE.as_bytes());
        // RFC 9113 §8.2.1 forbids leading and trailing whitespace, but gRPC libraries send it.
        let value = if has_blanks { value.trim_ascii() } else { value };
        if let Err(error) = self.fields.append_lowercase(name, value) {
            self.too_long = Some(error);
        }
        Ok(())
    }

    /// Returns whether the block has pseudo-headers, which trailers do not.
    #[cfg(test)]
    pub(super) fn is_head(&self) -> bool {
        self.pseudo.iter().any(Option::is_some)
    }

    /// Reports any error found while decoding. Otherwise joins the cookies.
    fn check(&mut self) -> Result<(), HeadError> {
        if let Some(reason) = self.malformed {
            return Err(HeadError::Malformed(reason));
        }
        let reject = match self.too_long {
            _ if self.count > HEADERS_MAX => Reject::TOO_MANY_FIELDS,
            _ if self.size > self.max_size => Reject::HEAD_TOO_LARGE,
            Some(FieldError::Name) => Reject::bad("a header's name has more than 255 bytes"),
            Some(FieldError::Value | FieldError::Count) => Reject::VALUE_TOO_LARGE,
            None if self.cookie_count > 1 => return self.join_cookies(),
            None => return Ok(()),
        };
        Err(HeadError::Refused(reject))
    }

    /// Joins the `cookie` fields into one, as other HTTP versions require (RFC 9113 §8.2.3).
    fn join_cookies(&mut self) -> Result<(), HeadError> {
        let crumbs: Vec<&[u8]> = self.fields.get_all(name::COOKIE).collect();
        let cookie = crumbs.join(&b"; "[..]);
        self.fields.remove(name::COOKIE);
        let joined = self.fields.append(name::COOKIE.as_bytes(), cookie.trim_ascii());
        joined.map_err(|_| HeadError::Refused(Reject::VALUE_TOO_LARGE))
    }

    fn pseudo(&self, which: usize) -> Option<&[u8]> {
        let (begin, end) = self.pseudo.get(which).copied().flatten()?;
        self.values.get(begin..end)
    }
}

fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Returns whether `name` is a connection-specific header (RFC 9113 §8.2.2).
fn is_connection_specific(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection" | b"transfer-encoding" | b"upgrade" | b"keep-alive" | b"proxy-connection"
    )
}

const fn malformed(reason: &'static str) -> HeadError {
    HeadError::Malformed(reason)
}

/// Returns a request's head and its declared body length, if any.
///
/// # Errors
/// Fails if the request is malformed, ambiguous or unsupported.
pub(super) fn request(mut block: HeaderBlock) -> Result<(Request<()>, Option<u64>), HeadError> {
    block.check()?;
    let method = block.pseudo(METHOD).ok_or(malformed(":method is missing"))?;
    let method =
        Method::from_bytes(method).map_err(|_| malformed(":method is not a valid token"))?;
    if block.pseudo(STATUS).is_some() {
        return Err(malformed(":status is in a request"));
    }
    if method == Method::CONNECT {
        let reason = "CONNECT is not supported over HTTP/2";
        return Err(HeadError::Refused(Reject {
            status: StatusCode::NOT_IMPLEMENTED,
            why: reason,
        }));
    }
    if block.pseudo(PROTOCOL).is_some() {
        return Err(malformed(":protocol without CONNECT"));
    }
    let scheme = block.pseudo(SCHEME).ok_or(malformed(":scheme is missing"))?;
    if !matches!(scheme, b"http" | b"https") {
        return Err(malformed(":scheme is neither http nor https"));
    }
    let path = block.pseudo(PATH).ok_or(malformed(":path is missing"))?;
    let path_and_query = target(path, &method)?;
    let authority =
        block.pseudo(AUTHORITY).map(|text| authority(text, &block.fields)).transpose()?;
    one_host(&block.fields, authority)?;
    let length = length(&block.fields)?;
    expects_continue(Version::HTTP_2, &block.fields).map_err(HeadError::Refused)?;
    let target = Target { authority: authority.map(str::to_owned), path_and_query };
    let mut request = Request::new(method, target, ());
    (request.version, request.fields) = (Version::HTTP_2, block.fields);
    Ok((request, length))
}

/// Validates an absolute path and query (RFC 9113 §8.3.1), and keeps them byte for byte.
fn target(bytes: &[u8], method: &Method) -> Result<String, HeadError> {
    if !is_target(bytes) {
        return Err(malformed(":path has a space or a control character"));
    }
    if !bytes.starts_with(b"/") && (bytes != b"*" || *method != Method::OPTIONS) {
        return Err(malformed(":path does not begin with a slash"));
    }
    let text = Some(Target::decode_latin1(bytes)).filter(|text| text.len() <= TARGET_BYTES_MAX);
    text.ok_or(HeadError::Refused(Reject::TARGET_TOO_LONG))
}

fn authority<'a>(bytes: &'a [u8], fields: &Fields) -> Result<&'a str, HeadError> {
    // gRPC clients put their whole target here, in any format. Request normalization handles that.
    let is_grpc =
        || fields.get(name::CONTENT_TYPE).is_some_and(|kind| kind.starts_with(b"application/grpc"));
    match str::from_utf8(bytes) {
        Ok(text) if is_authority(text) || (is_grpc() && is_value(bytes)) => Ok(text),
        Ok(text) if text.contains('@') => Err(malformed(":authority has user information")),
        Ok(_) | Err(_) => Err(malformed(":authority is not a valid host")),
    }
}

/// Checks that `host` appears at most once and agrees with `:authority` (RFC 9113 §8.3.1).
fn one_host(fields: &Fields, authority: Option<&str>) -> Result<(), HeadError> {
    let mut hosts = fields.get_all(name::HOST);
    let Some(host) = hosts.next() else { return Ok(()) };
    if hosts.next().is_some() {
        return Err(malformed("host is given more than once"));
    }
    if authority.is_some_and(|authority| !authority.as_bytes().eq_ignore_ascii_case(host)) {
        return Err(malformed("host differs from :authority"));
    }
    Ok(())
}

/// Returns the declared length, which must appear only once.
fn length(fields: &Fields) -> Result<Option<u64>, HeadError> {
    let mut values = fields.get_all(name::CONTENT_LENGTH);
    let Some(only) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(malformed("content-length is given more than once"));
    }
    parse_length(only).map(Some).ok_or(malformed("content-length is not a number"))
}

/// Returns a response's head and its declared body length, if any.
///
/// # Errors
/// Fails if the response is malformed or ambiguous.
pub(super) fn response(
    mut block: HeaderBlock,
) -> Result<(Response<()>, Option<u64>), &'static str> {
    block.check().map_err(why)?;
    let status = block.pseudo(STATUS).ok_or(":status is missing")?;
    if block.pseudo.iter().flatten().count() > 1 {
        return Err("request pseudo-header in a response");
    }
    let digits = status.len() == 3 && status.iter().all(u8::is_ascii_digit);
    let status = StatusCode::from_bytes(status).ok().filter(|_| digits);
    let status = status.ok_or(":status is not a number from 100 to 999")?;
    let length = length(&block.fields).map_err(why)?;
    Ok((Response { status, fields: block.fields, body: () }, length))
}

/// Returns the trailers that may be forwarded.
///
/// # Errors
/// Fails if the block is not valid as trailers.
pub(super) fn trailers(mut block: HeaderBlock) -> Result<Option<Fields>, &'static str> {
    block.check().map_err(why)?;
    if block.pseudo.iter().any(Option::is_some) {
        return Err("pseudo-header in trailers");
    }
    Ok(crate::trailers::forwarded(block.fields))
}

fn why(error: HeadError) -> &'static str {
    match error {
        HeadError::Malformed(reason) => reason,
        HeadError::Refused(reject) => reject.why,
    }
}

/// Encodes a response's headers into `out`.
pub(super) fn put_response(out: &mut BytesMut, status: StatusCode, fields: &Fields) {
    match status.as_u16() {
        200 => put_indexed(out, 8),
        204 => put_indexed(out, 9),
        206 => put_indexed(out, 10),
        304 => put_indexed(out, 11),
        400 => put_indexed(out, 12),
        404 => put_indexed(out, 13),
        500 => put_indexed(out, 14),
        _ => put_named(out, 8, status.as_str().as_bytes()),
    }
    put_fields(out, fields);
}

/// Encodes a request's headers into `out`. Host is sent as `:authority`.
pub(super) fn put_request(
    out: &mut BytesMut, (method, is_secure): (&Method, bool), target: &Target, fields: &Fields,
) {
    match *method {
        Method::GET => put_indexed(out, 2),
        Method::POST => put_indexed(out, 3),
        _ => put_named(out, 2, method.as_str().as_bytes()),
    }
    // `:scheme`
    put_indexed(out, if is_secure { 7 } else { 6 });
    let authority = target.authority.as_deref().map(str::as_bytes);
    if let Some(authority) = fields.get(name::HOST).or(authority) {
        put_named(out, 1, authority);
    }
    match &*target.path_and_query {
        "/" => put_indexed(out, 4),
        target => put_named(out, 4, &Target::encode_latin1(target)),
    }
    put_each(out, fields.iter().filter(|(name, _)| *name != name::HOST.as_bytes()));
}

/// Encodes fields into `out`, except those that RFC 9113 §8.2.2 forbids.
pub(super) fn put_fields(out: &mut BytesMut, fields: &Fields) {
    put_each(out, fields.iter());
}

fn put_each<'a>(out: &mut BytesMut, fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
    for (name, value) in fields {
        let skipped = is_connection_specific(name)
            || (name == name::TE.as_bytes() && !value.eq_ignore_ascii_case(b"trailers"));
        if !skipped {
            put_field(out, name, value.trim_ascii());
        }
    }
}

#[cfg(test)]
mod tests;
