//! DNS messages (RFC 1035, with EDNS(0) from RFC 6891): strict query parsing and response encoding.
//! Pure.
//!
//! Only queries are parsed, and compressed names in them are rejected, so there are no pointers to
//! follow and no loops. Forwarded responses are relayed without being parsed.

use std::net::IpAddr;

use super::limits::{PLAIN_BYTES_MAX, TCP_BYTES_MAX, UDP_BYTES_MAX};
use super::write::ResponseWriter;

/// Record and query types.
pub(crate) mod kind {
    pub(crate) const A: u16 = 1;
    pub(crate) const SOA: u16 = 6;
    pub(crate) const AAAA: u16 = 28;
    pub(crate) const SRV: u16 = 33;
    pub(crate) const OPT: u16 = 41;
    /// Query types that no record answers, such as zone transfers.
    pub(crate) const META: std::ops::RangeInclusive<u16> = 249..=254;
    pub(crate) const ANY: u16 = 255;
}

/// The Internet class.
pub(super) const IN: u16 = 1;

/// A DNS response code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum ResponseCode {
    /// NOERROR, possibly without any records.
    #[default]
    NoError,
    /// FORMERR: the query is malformed or ambiguous.
    FormErr,
    /// SERVFAIL: the result cannot be determined at the moment.
    ServFail,
    /// NXDOMAIN: the name does not exist.
    NxDomain,
    /// NOTIMP: the opcode is not supported.
    NotImp,
    /// REFUSED: this server does not handle the query.
    Refused,
    /// BADVERS: the client uses a later EDNS version.
    BadVers,
}

impl ResponseCode {
    /// Returns the wire value. Above 15, the upper bits go in the OPT record.
    pub(super) fn number(self) -> u16 {
        match self {
            Self::NoError => 0,
            Self::FormErr => 1,
            Self::ServFail => 2,
            Self::NxDomain => 3,
            Self::NotImp => 4,
            Self::Refused => 5,
            Self::BadVers => 16,
        }
    }

    /// Returns the stable name used in metrics.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::NoError => "answered",
            Self::FormErr | Self::BadVers => "malformed",
            Self::ServFail => "failed",
            Self::NxDomain => "no_name",
            Self::NotImp | Self::Refused => "refused",
        }
    }
}

/// The transport of a query, which determines the maximum response size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// The header fields that a response copies from its query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueryHeader {
    pub(super) id: [u8; 2],
    /// The opcode and the RD (recursion desired) bit.
    pub(super) flags: u8,
}

/// A well-formed query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Query<'a> {
    pub(super) header: QueryHeader,
    /// The name, type and class exactly as sent. Clients may use the name's letter case to detect
    /// forged responses.
    pub(super) question: &'a [u8],
    /// The labels in lower case, with one character per byte.
    pub(super) labels: Vec<String>,
    /// The query type, which need not be one of the constants in `kind`.
    pub(super) kind: u16,
    pub(super) class: u16,
    /// The UDP payload size advertised by an EDNS(0) client.
    pub(super) edns: Option<u16>,
}

/// Why a message could not be parsed as a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryParseError {
    /// The message is not a query and gets no response, because responding to a response could loop
    /// forever.
    NotQuery,
    /// The query is invalid and gets an error response.
    Invalid(QueryHeader, ResponseCode),
}

impl QueryParseError {
    /// Returns the error response, if any. It is never larger than the query.
    pub(super) fn answer(self) -> Option<(Vec<u8>, ResponseCode)> {
        match self {
            Self::NotQuery => None,
            Self::Invalid(header, code) => {
                let mut writer = ResponseWriter::new(header, &[], code);
                if code == ResponseCode::BadVers {
                    writer.edns(code, None);
                }
                Some((writer.finish(), code))
            }
        }
    }
}

/// A resource record. Its name has no trailing dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(super) name: String,
    /// The TTL in seconds.
    pub(super) ttl: u32,
    pub(super) data: RecordData,
}

/// A record's data (RDATA).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecordData {
    Address(IpAddr),
    /// An SRV record (RFC 2782).
    Srv {
        weight: u16,
        port: u16,
        target: String,
    },
    /// An SOA record. Its TTL is also the negative caching TTL (RFC 2308).
    Soa {
        serial: u32,
    },
}

/// The contents of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(super) code: ResponseCode,
    pub(super) answers: Vec<Record>,
    /// The zone's SOA record, in negative responses.
    pub(super) authority: Option<Record>,
    /// The additional section.
    pub(super) additional: Vec<Record>,
    /// A human-readable Extended DNS Error (RFC 8914).
    pub(super) extended_error: Option<String>,
    /// Whether a subset of the records is acceptable, so that the TC bit is not set and the client
    /// need not retry over TCP.
    pub(super) allow_partial: bool,
}

impl Reply {
    /// Creates a reply with an error code and no records.
    pub(super) fn without(code: ResponseCode, reason: impl Into<String>) -> Self {
        Self { code, extended_error: Some(reason.into()), ..Self::default() }
    }
}

/// Parses a message as a query.
///
/// # Errors
/// Fails if the message is not a query, or is malformed or ambiguous.
pub(crate) fn read(bytes: &[u8]) -> Result<Query<'_>, QueryParseError> {
    let Some((header, rest)) = bytes.split_first_chunk::<12>() else {
        return Err(QueryParseError::NotQuery);
    };
    let [id0, id1, flags, _, questions @ .., more0, more1] = *header;
    if flags & IS_RESPONSE != 0 {
        return Err(QueryParseError::NotQuery);
    }
    let header = QueryHeader { id: [id0, id1], flags: flags & (OPCODE | RECURSION) };
    if flags & OPCODE != 0 {
        return Err(QueryParseError::Invalid(header, ResponseCode::NotImp));
    }
    // A query has one question and no answer or authority records.
    let is_question = questions == [0, 1, 0, 0, 0, 0] && flags & TRUNCATED == 0;
    let additional_count = u16::from_be_bytes([more0, more1]);
    let query = is_question.then(|| QueryCursor(rest).query(header, additional_count)).flatten();
    match query.ok_or(QueryParseError::Invalid(header, ResponseCode::FormErr))? {
        (query, 0) => Ok(query),
        (_, _version) => Err(QueryParseError::Invalid(header, ResponseCode::BadVers)),
    }
}

/// A cursor over the unparsed bytes.
#[derive(Clone, Copy)]
struct QueryCursor<'a>(&'a [u8]);

impl<'a> QueryCursor<'a> {
    /// Parses the question and `additional_count` additional records. Returns the query and its EDNS version.
    fn query(mut self, header: QueryHeader, additional_count: u16) -> Option<(Query<'a>, u8)> {
        let from = self.0;
        let labels = self.name()?;
        let (kind, class) = (self.u16()?, self.u16()?);
        let question = from.get(..from.len() - self.0.len())?;
        let mut opt = None;
        for _ in 0..additional_count {
            // Only a single OPT record is allowed. A signature or any other record is rejected.
            if opt.replace(self.opt()?).is_some() {
                return None;
            }
        }
        let (edns, version) = opt.map_or((None, 0), |(size, version)| (Some(size), version));
        self.0
            .is_empty()
            .then_some((Query { header, question, labels, kind, class, edns }, version))
    }

    /// Parses an uncompressed name of at most 255 bytes on the wire.
    fn name(&mut self) -> Option<Vec<String>> {
        let (mut labels, mut len) = (Vec::new(), 1);
        loop {
            let label = usize::from(self.u8()?);
            if label == 0 {
                return Some(labels);
            }
            len += 1 + label;
            if label > 63 || len > 255 {
                return None;
            }
            let bytes = self.take(label)?;
            labels.push(bytes.iter().map(|b| char::from(b.to_ascii_lowercase())).collect());
        }
    }

    /// Parses an OPT record into the client's UDP payload size and EDNS version.
    fn opt(&mut self) -> Option<(u16, u8)> {
        let is_opt = self.u8()? == 0 && self.u16()? == kind::OPT;
        let (size, _code, version, _flags) = (self.u16()?, self.u8()?, self.u8()?, self.u16()?);
        let len = self.u16()?;
        let mut options = QueryCursor(self.take(usize::from(len))?);
        while !options.0.is_empty() {
            let (_option, len) = (options.u16()?, options.u16()?);
            options.take(usize::from(len))?;
        }
        is_opt.then_some((size, version))
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn u8(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes([self.u8()?, self.u8()?]))
    }
}

impl Query<'_> {
    /// Returns the name in dotted notation.
    pub(super) fn name(&self) -> String {
        self.labels.join(".")
    }

    /// Encodes `reply` as the response to this query.
    pub(super) fn answer(&self, reply: &Reply, transport: Transport) -> Vec<u8> {
        let max_bytes = match transport {
            Transport::Tcp => TCP_BYTES_MAX,
            Transport::Udp => {
                let advertised = self.edns.map_or(PLAIN_BYTES_MAX, usize::from);
                advertised.clamp(PLAIN_BYTES_MAX, UDP_BYTES_MAX)
            }
        };
        let mut writer = ResponseWriter::new(self.header, self.question, reply.code);
        writer.register_question(&self.labels);
        if self.edns.is_some() {
            writer.edns(reply.code, reply.extended_error.as_deref());
        }
        writer.records(reply, max_bytes);
        writer.finish()
    }
}

pub(super) const IS_RESPONSE: u8 = 0x80;
const OPCODE: u8 = 0x78;
pub(super) const TRUNCATED: u8 = 0x02;
const RECURSION: u8 = 0x01;
/// The RA bit, in the header's second flags byte.
pub(super) const RECURSION_AVAILABLE: u8 = 0x80;
