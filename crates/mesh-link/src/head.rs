//! Encoding and strict decoding of the payloads of OPEN, HEAD and TRAILERS frames.

use bytes::{BufMut, Bytes, BytesMut};
use http::{Method, StatusCode};
use mesh_http::message::{
    Fields, is_authority, is_name, is_path, is_target, is_value, name, split,
};

use crate::error::LinkError;
use crate::settings::Settings;

/// The instance and port of the destination service that a stream goes to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The instance that the caller chose, or empty to let the destination choose. At most 255
    /// bytes of visible ASCII.
    pub instance: String,
    /// The service's declared port. 0 means its only or first one.
    pub port: u16,
}

/// The canonical head of an HTTP request, without framing or hop-by-hop fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHead {
    /// The destination.
    pub target: Target,
    /// The method, at most 255 bytes long.
    pub method: Method,
    /// The path, which begins with `/` or is `*`. It is `None` only for CONNECT.
    pub path: Option<String>,
    /// The original `Host` or `:authority`, never with user information.
    pub authority: Option<String>,
    /// The protocols that the client offers to switch to, such as `websocket`, or empty. After a
    /// 101 response, the stream carries one of them.
    pub upgrade: String,
    /// The headers, without `host`, `connection`, `upgrade` and the like. `te` is `trailers` or
    /// absent.
    pub fields: Fields,
}

/// The opening of a raw TCP stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TcpOpen {
    /// The destination.
    pub target: Target,
    /// Metadata for the destination, such as trace context.
    pub fields: Fields,
}

/// The kind and head of a new stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Open {
    /// One HTTP exchange.
    Http(RequestHead),
    /// One TCP connection.
    Tcp(TcpOpen),
}

/// A borrowed `Open`.
#[derive(Clone, Copy, Debug)]
pub enum Opening<'a> {
    /// One HTTP exchange.
    Http(&'a RequestHead),
    /// One TCP connection.
    Tcp(&'a TcpOpen),
}

impl<'a> From<&'a Open> for Opening<'a> {
    fn from(open: &'a Open) -> Self {
        match open {
            Open::Http(head) => Self::Http(head),
            Open::Tcp(open) => Self::Tcp(open),
        }
    }
}

/// A response head. On a TCP stream it is `ResponseHead::connected`, which means that the instance
/// accepted the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseHead {
    /// The status, from 100 to 999. A 1xx other than 101 is interim, and another head follows.
    pub status: StatusCode,
    /// The headers, with the same restrictions as in a request.
    pub fields: Fields,
}

impl Open {
    /// Returns the headers or metadata.
    pub fn fields(&self) -> &Fields {
        match self {
            Self::Http(head) => &head.fields,
            Self::Tcp(open) => &open.fields,
        }
    }

    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        let texts: usize = match self {
            Self::Http(head) => {
                [&head.path, &head.authority].into_iter().flatten().map(String::len).sum()
            }
            Self::Tcp(_) => 0,
        };
        self.fields().size() + texts
    }

    /// Returns the destination.
    pub fn target(&self) -> &Target {
        match self {
            Self::Http(head) => &head.target,
            Self::Tcp(open) => &open.target,
        }
    }

    /// Reads the payload of an OPEN frame of at most `ours.head_max` bytes.
    pub fn decode(payload: &[u8], local_settings: &Settings) -> Result<Self, LinkError> {
        let mut reader = PayloadReader(payload);
        let kind = reader.u8()?;
        let target = Target::decode(&mut reader)?;
        let open = match kind {
            HTTP => Self::Http(decode_request(&mut reader, target, local_settings)?),
            TCP => Self::Tcp(TcpOpen {
                target,
                fields: get_fields(&mut reader, Section::Request, local_settings)?,
            }),
            _ => return Err(LinkError::Malformed("stream kind is neither http nor tcp")),
        };
        reader.end().map(|()| open)
    }
}

impl Opening<'_> {
    /// Appends the payload of the OPEN frame.
    ///
    /// # Errors
    /// Returns `BadHead`, `HeadTooLarge` or `TooManyHeaders` if a peer with the settings `peer_settings` would
    /// reject it. Part of the payload may have been written.
    pub(crate) fn put(self, out: &mut BytesMut, peer_settings: &Settings) -> Result<(), LinkError> {
        let begin = out.len();
        let fields = match self {
            Self::Http(head) => {
                out.put_u8(HTTP);
                head.target.encode(out)?;
                put_short(out, head.method.as_str().as_bytes())?;
                put_long(out, head.path.as_deref().unwrap_or_default().as_bytes())?;
                put_long(out, head.authority.as_deref().unwrap_or_default().as_bytes())?;
                put_short(out, head.upgrade.as_bytes())?;
                head.check(peer_settings).map_err(LinkError::BadHead)?;
                &head.fields
            }
            Self::Tcp(open) => {
                out.put_u8(TCP);
                open.target.encode(out)?;
                &open.fields
            }
        };
        put_fields(out, fields, Section::Request, peer_settings)?;
        check_block_size(out, begin, peer_settings)
    }
}

impl ResponseHead {
    /// Creates a head without fields.
    pub fn new(status: StatusCode) -> Self {
        Self { status, fields: Fields::new() }
    }

    /// Returns the head of every TCP stream: status 200 and no fields.
    pub fn connected() -> Self {
        Self::new(StatusCode::OK)
    }

    /// Returns whether another head follows.
    pub fn informational(&self) -> bool {
        self.status.is_informational() && self.status != StatusCode::SWITCHING_PROTOCOLS
    }

    /// Appends the payload of the HEAD frame.
    ///
    /// # Errors
    /// Same as `Opening::put`.
    pub fn put(&self, out: &mut BytesMut, peer_settings: &Settings) -> Result<(), LinkError> {
        let begin = out.len();
        out.put_u16(self.status.as_u16());
        put_fields(out, &self.fields, Section::Response, peer_settings)?;
        check_block_size(out, begin, peer_settings)
    }

    pub fn decode(payload: &[u8], local_settings: &Settings) -> Result<Self, LinkError> {
        let mut reader = PayloadReader(payload);
        let status = StatusCode::from_u16(reader.u16()?)
            .map_err(|_| LinkError::Malformed("status is not 100 to 999"))?;
        let fields = get_fields(&mut reader, Section::Response, local_settings)?;
        reader.end().map(|()| Self { status, fields })
    }
}

/// Encodes the payload of a TRAILERS frame.
pub(crate) fn encode_trailers(
    trailers: &Fields, peer_settings: &Settings,
) -> Result<Bytes, LinkError> {
    let mut out = BytesMut::with_capacity(128);
    put_fields(&mut out, trailers, Section::Trailers, peer_settings)?;
    check_block_size(&out, 0, peer_settings)?;
    Ok(out.freeze())
}

/// Reads the payload of a TRAILERS frame.
pub(crate) fn decode_trailers(
    payload: &[u8], local_settings: &Settings,
) -> Result<Fields, LinkError> {
    let mut reader = PayloadReader(payload);
    let trailers = get_fields(&mut reader, Section::Trailers, local_settings)?;
    reader.end().map(|()| trailers)
}

impl RequestHead {
    /// Checks the constraints that the types do not enforce, for a `receiver` with these settings.
    fn check(&self, receiver: &Settings) -> Result<(), &'static str> {
        match self.path.as_deref() {
            None if self.method != Method::CONNECT => return Err("path is missing"),
            None | Some("*") => {}
            Some(path) if !path.starts_with('/') => return Err("path begins with neither / nor *"),
            Some(path) if receiver.is_extended() && is_target(path.as_bytes()) => {}
            Some(path) if path.contains('#') => return Err("path has a fragment"),
            Some(path) if !is_path(path) => return Err("path does not parse"),
            Some(_) => {}
        }
        match self.authority.as_deref() {
            Some(text) if text.contains('@') => return Err("authority has user information"),
            Some(text) if !is_authority(text) => return Err("authority does not parse"),
            None | Some(_) => {}
        }
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._/+".contains(&byte);
        let is_list = |byte: u8| receiver.is_extended() && (b' '..=b'~').contains(&byte);
        if !self.upgrade.bytes().all(|byte| is_name(byte) || is_list(byte)) {
            return Err("upgrade is not a protocol name");
        }
        Ok(())
    }
}

fn decode_request(
    reader: &mut PayloadReader<'_>, target: Target, local_settings: &Settings,
) -> Result<RequestHead, LinkError> {
    let method = Method::from_bytes(reader.short()?)
        .map_err(|_| LinkError::Malformed("method is not a token"))?;
    let path = Some(reader.long_text()?).filter(|text| !text.is_empty());
    let authority = Some(reader.long_text()?).filter(|text| !text.is_empty());
    let upgrade = reader.short_text()?;
    let fields = get_fields(reader, Section::Request, local_settings)?;
    let head = RequestHead { target, method, path, authority, upgrade, fields };
    head.check(local_settings).map_err(LinkError::Malformed)?;
    Ok(head)
}

impl Target {
    fn encode(&self, out: &mut BytesMut) -> Result<(), LinkError> {
        if !self.instance.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(LinkError::BadHead(INVALID_INSTANCE));
        }
        put_short(out, self.instance.as_bytes())?;
        out.put_u16(self.port);
        Ok(())
    }

    fn decode(reader: &mut PayloadReader<'_>) -> Result<Self, LinkError> {
        let instance = reader.short_text()?;
        if !instance.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(LinkError::Malformed(INVALID_INSTANCE));
        }
        Ok(Self { instance, port: reader.u16()? })
    }
}

/// Which part of an exchange a block of fields belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Request,
    Response,
    Trailers,
}

fn put_fields(
    out: &mut BytesMut, fields: &Fields, section: Section, peer_settings: &Settings,
) -> Result<(), LinkError> {
    let (found, max) = (fields.len(), peer_settings.headers_max as usize);
    let count = u16::try_from(found).ok().filter(|_| found <= max);
    out.put_u16(count.ok_or(LinkError::TooManyHeaders { found, max })?);
    for (name, value) in fields {
        check_field(name, value, section, peer_settings).map_err(LinkError::BadHead)?;
    }
    check_length(fields).map_err(LinkError::BadHead)?;
    out.put_slice(fields.block());
    if let Some(style) = fields.style().filter(|_| peer_settings.is_extended()) {
        let names = Some(&style.names).filter(|names| !names.is_empty());
        for (tag, value) in [(REASON, style.reason.as_ref()), (NAMES, names)] {
            let Some(value) = value else { continue };
            out.put_u8(tag);
            out.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
            out.put_slice(value);
        }
    }
    Ok(())
}

/// Reads the extensions that follow `fields`, to the end of the block.
fn get_extensions(reader: &mut PayloadReader<'_>, fields: &mut Fields) -> Result<(), LinkError> {
    let max_names = Settings::CEILING.headers_max as usize + 1;
    while !reader.0.is_empty() {
        let (tag, high, low) = (reader.u8()?, reader.u16()?, reader.u16()?);
        let value = reader.take(usize::from(high) << 16 | usize::from(low))?;
        match tag {
            REASON | NAMES if !is_value(value) => {
                return Err(LinkError::Malformed("extension has control bytes"));
            }
            REASON => fields.style_mut().reason = Some(value.to_vec()),
            NAMES if value.split(|byte| *byte == b' ').count() > max_names => {
                return Err(LinkError::Malformed("extension has too many names"));
            }
            NAMES => fields.style_mut().names = value.to_vec(),
            _ => {}
        }
    }
    Ok(())
}

fn get_fields(
    reader: &mut PayloadReader<'_>, section: Section, local_settings: &Settings,
) -> Result<Fields, LinkError> {
    let (count, max) = (reader.u16()?, local_settings.headers_max as usize);
    let found = usize::from(count);
    if found > max {
        return Err(LinkError::TooManyHeaders { found, max });
    }
    let block = reader.0;
    for _ in 0..count {
        let (name, value, rest) = split(reader.0).ok_or(TRUNCATED_BLOCK)?;
        if !is_name(name) {
            let is_upper = name.iter().any(u8::is_ascii_uppercase);
            return Err(LinkError::Malformed(match is_upper {
                true => "field name has upper case",
                false => "field name is not a token",
            }));
        }
        if !is_value(value) {
            return Err(LinkError::Malformed("field value has control bytes"));
        }
        check_field(name, value, section, local_settings).map_err(LinkError::Malformed)?;
        reader.0 = rest;
    }
    let block = block.get(..block.len() - reader.0.len()).unwrap_or_default();
    let mut fields = Fields::from_block(block, count);
    check_length(&fields).map_err(LinkError::Malformed)?;
    if local_settings.is_extended() {
        get_extensions(reader, &mut fields)?;
    }
    Ok(fields)
}

/// Rejects hop-by-hop fields (RFC 9110 §7.6.1) and those that have a dedicated place in the frame,
/// because two sources for one value enable request smuggling.
fn check_field(
    name: &[u8], value: &[u8], section: Section, receiver: &Settings,
) -> Result<(), &'static str> {
    let hop_by_hop = matches!(
        name,
        b"host"
            | b"connection"
            | b"transfer-encoding"
            | b"upgrade"
            | b"keep-alive"
            | b"proxy-connection"
            | b"http2-settings"
    );
    // In a response `host` means nothing to a proxy, and some servers send it.
    if hop_by_hop && !(name == b"host" && section == Section::Response && receiver.is_extended()) {
        return Err("hop-by-hop field");
    }
    if name == b"te" && value != b"trailers" {
        return Err("te is not trailers");
    }
    if section == Section::Trailers && matches!(name, b"content-length" | b"te" | b"trailer") {
        return Err("framing field in trailers");
    }
    let blank = |byte: Option<&u8>| matches!(byte, Some(b' ' | b'\t'));
    if blank(value.first()) || blank(value.last()) {
        return Err("field value has leading or trailing whitespace");
    }
    Ok(())
}

/// Checks that there is at most one Content-Length, of 1 to 19 digits.
fn check_length(fields: &Fields) -> Result<(), &'static str> {
    let mut lengths = fields.get_all(name::CONTENT_LENGTH);
    let Some(digits) = lengths.next() else { return Ok(()) };
    let number = (1..=19).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    if !number || lengths.next().is_some() {
        return Err("content-length is not one number");
    }
    Ok(())
}

fn check_block_size(
    out: &BytesMut, begin: usize, peer_settings: &Settings,
) -> Result<(), LinkError> {
    let (found, max) = (out.len() - begin, peer_settings.block_max());
    if found > max {
        return Err(LinkError::HeadTooLarge { found, max });
    }
    Ok(())
}

fn put_short(out: &mut BytesMut, text: &[u8]) -> Result<(), LinkError> {
    let too_long = |_| LinkError::BadHead("text of more than 255 bytes");
    out.put_u8(u8::try_from(text.len()).map_err(too_long)?);
    out.put_slice(text);
    Ok(())
}

fn put_long(out: &mut BytesMut, text: &[u8]) -> Result<(), LinkError> {
    let too_long = |_| LinkError::BadHead("text of more than 65535 bytes");
    out.put_u16(u16::try_from(text.len()).map_err(too_long)?);
    out.put_slice(text);
    Ok(())
}

/// A cursor over a payload.
struct PayloadReader<'a>(&'a [u8]);

impl<'a> PayloadReader<'a> {
    fn u8(&mut self) -> Result<u8, LinkError> {
        self.take(1).map(|bytes| bytes.first().copied().unwrap_or_default())
    }

    fn u16(&mut self) -> Result<u16, LinkError> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(TRUNCATED_BLOCK)?;
        self.0 = rest;
        Ok(u16::from_be_bytes(*bytes))
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], LinkError> {
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(TRUNCATED_BLOCK)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn short(&mut self) -> Result<&'a [u8], LinkError> {
        let len = self.u8()?;
        self.take(usize::from(len))
    }

    fn short_text(&mut self) -> Result<String, LinkError> {
        self.short().and_then(text)
    }

    fn long_text(&mut self) -> Result<String, LinkError> {
        let len = self.u16()?;
        self.take(usize::from(len)).and_then(text)
    }

    fn end(self) -> Result<(), LinkError> {
        if self.0.is_empty() { Ok(()) } else { Err(LinkError::Malformed("bytes after the block")) }
    }
}

fn text(bytes: &[u8]) -> Result<String, LinkError> {
    let text = str::from_utf8(bytes).map_err(|_| LinkError::Malformed("text is not UTF-8"))?;
    Ok(text.to_owned())
}

const TRUNCATED_BLOCK: LinkError = LinkError::Malformed("block is cut short");
const INVALID_INSTANCE: &str = "instance is not visible ASCII";
const HTTP: u8 = 1;
const TCP: u8 = 2;
/// Tags of extensions: the reason phrase, and the spelling of field names.
const REASON: u8 = 1;
const NAMES: u8 = 2;

#[cfg(test)]
mod tests;
