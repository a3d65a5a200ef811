//! Encodes a DNS response within the client's size limit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::limits::{UDP_BYTES_MAX, WHY_CHARS_MAX};
use super::message::{
    IN, IS_RESPONSE, QueryHeader, Record, RecordData, Reply, ResponseCode, TRUNCATED, kind,
};

/// Writes one message.
#[derive(Debug)]
pub(super) struct ResponseWriter {
    bytes: Vec<u8>,
    /// The offsets of names that compression pointers may refer to.
    name_offsets: BTreeMap<String, u16>,
    /// The record counts of the answer, authority and additional sections.
    counts: [u16; 3],
    /// The OPT record, which comes last and always has space reserved.
    opt: Vec<u8>,
    is_truncated: bool,
}

impl ResponseWriter {
    /// Starts a response to `question`, which may be empty.
    pub(super) fn new(header: QueryHeader, question: &[u8], code: ResponseCode) -> Self {
        let authoritative = match code {
            ResponseCode::NoError | ResponseCode::NxDomain => AUTHORITATIVE,
            ResponseCode::FormErr
            | ResponseCode::ServFail
            | ResponseCode::NotImp
            | ResponseCode::Refused
            | ResponseCode::BadVers => 0,
        };
        let [_, low] = code.number().to_be_bytes();
        let [id0, id1] = header.id;
        let questions = u8::from(!question.is_empty());
        let flags = IS_RESPONSE | header.flags | authoritative;
        let mut bytes = vec![id0, id1, flags, low & 0x0f, 0, questions, 0, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(question);
        Self {
            bytes,
            name_offsets: BTreeMap::new(),
            counts: [0; 3],
            opt: Vec::new(),
            is_truncated: false,
        }
    }

    /// Registers the suffixes of the question's name as compression targets.
    pub(super) fn register_question(&mut self, labels: &[String]) {
        if labels.iter().any(|label| label.contains('.')) {
            return; // In dotted notation this would be a different name.
        }
        let mut offset = HEAD_LEN;
        for (index, label) in labels.iter().enumerate() {
            let rest = labels.get(index..).unwrap_or_default();
            self.name_offsets.insert(rest.join("."), offset);
            // Each character stands for one byte.
            offset += 1 + label.chars().count() as u16;
        }
    }

    /// Adds an EDNS(0) OPT record, with `extended_error` as an Extended DNS Error.
    pub(super) fn edns(&mut self, code: ResponseCode, extended_error: Option<&str>) {
        let option = extended_error.map_or(Vec::new(), |extended_error| {
            let extended_error: String = extended_error.chars().take(WHY_CHARS_MAX).collect();
            let len = 2 + extended_error.len() as u16;
            let words = [EXTENDED_ERROR, len, OTHER_ERROR].map(u16::to_be_bytes);
            [words.as_flattened(), extended_error.as_bytes()].concat()
        });
        let upper = (code.number() >> 4) as u8;
        self.opt.push(0);
        self.opt.extend([kind::OPT, UDP_BYTES_MAX as u16].map(u16::to_be_bytes).as_flattened());
        self.opt.extend([upper, 0, 0, 0]);
        self.opt.extend((option.len() as u16).to_be_bytes());
        self.opt.extend(option);
    }

    /// Writes as many of `reply`'s records as fit in `max_bytes` bytes.
    pub(super) fn records(&mut self, reply: &Reply, max_bytes: usize) {
        let max_bytes = max_bytes.saturating_sub(self.opt.len());
        let written = reply.answers.iter().take_while(|record| self.record(0, record, max_bytes));
        let written = written.count();
        if written < reply.answers.len() {
            self.is_truncated = !(reply.allow_partial && written > 0);
            return;
        }
        if reply.authority.iter().all(|record| self.record(1, record, max_bytes)) {
            // Omitting additional records does not require the TC bit (RFC 2181 §9).
            let _all = reply.additional.iter().all(|record| self.record(2, record, max_bytes));
        }
    }

    /// Returns the encoded message.
    pub(super) fn finish(mut self) -> Vec<u8> {
        if !self.opt.is_empty() {
            self.counts[2] += 1;
            self.bytes.append(&mut self.opt);
        }
        let counts = self.counts.map(u16::to_be_bytes);
        if let Some(field) = self.bytes.get_mut(6..12) {
            field.copy_from_slice(counts.as_flattened());
        }
        if let (true, Some(flags)) = (self.is_truncated, self.bytes.get_mut(2)) {
            *flags |= TRUNCATED;
        }
        self.bytes
    }

    /// Writes one record into `section`. Writes nothing and returns `false` if the message would
    /// exceed `max_bytes`.
    fn record(&mut self, section: usize, record: &Record, max_bytes: usize) -> bool {
        let before = self.bytes.len();
        self.name(&record.name);
        let kind = match &record.data {
            RecordData::Address(IpAddr::V4(_)) => kind::A,
            RecordData::Address(IpAddr::V6(_)) => kind::AAAA,
            RecordData::Srv { .. } => kind::SRV,
            RecordData::Soa { .. } => kind::SOA,
        };
        self.words(&[kind, IN]);
        self.bytes.extend(record.ttl.to_be_bytes());
        let len_at = self.bytes.len();
        self.words(&[0]);
        self.data(record);
        let len = (self.bytes.len() - len_at - 2) as u16;
        if let Some(field) = self.bytes.get_mut(len_at..len_at + 2) {
            field.copy_from_slice(&len.to_be_bytes());
        }
        if self.bytes.len() > max_bytes {
            self.bytes.truncate(before);
            self.name_offsets.retain(|_, offset| usize::from(*offset) < before);
            return false;
        }
        if let Some(count) = self.counts.get_mut(section) {
            *count += 1;
        }
        true
    }

    fn data(&mut self, record: &Record) {
        match &record.data {
            RecordData::Address(IpAddr::V4(ip)) => self.bytes.extend(ip.octets()),
            RecordData::Address(IpAddr::V6(ip)) => self.bytes.extend(ip.octets()),
            RecordData::Srv { weight, port, target } => {
                // All targets have the same priority.
                self.words(&[1, *weight, *port]);
                // The target must not be compressed (RFC 2782), but other names may point to it.
                self.labels(target, false);
            }
            RecordData::Soa { serial } => {
                // The primary server (MNAME) and the responsible mailbox (RNAME).
                self.name(&record.name);
                self.name(&record.name);
                let times = [*serial, REFRESH, RETRY, EXPIRE, record.ttl];
                self.bytes.extend(times.map(u32::to_be_bytes).as_flattened());
            }
        }
    }

    fn name(&mut self, name: &str) {
        self.labels(name, true);
    }

    fn labels(&mut self, name: &str, compress: bool) {
        let mut rest = name;
        while !rest.is_empty() {
            match self.name_offsets.get(rest) {
                Some(offset) if compress => return self.words(&[POINTER | *offset]),
                Some(_) => {}
                None => match u16::try_from(self.bytes.len()) {
                    Ok(offset) if offset < POINTERS_END => {
                        self.name_offsets.insert(rest.to_owned(), offset);
                    }
                    Ok(_) | Err(_) => {}
                },
            }
            let (label, after) = rest.split_once('.').unwrap_or((rest, ""));
            debug_assert!((1..=63).contains(&label.len()), "{name:?} is not a valid name");
            self.bytes.push(label.len() as u8);
            self.bytes.extend(label.as_bytes());
            rest = after;
        }
        self.bytes.push(0);
    }

    fn words(&mut self, words: &[u16]) {
        words.iter().for_each(|word| self.bytes.extend(word.to_be_bytes()));
    }
}

const HEAD_LEN: u16 = 12;
const AUTHORITATIVE: u8 = 0x04;
const POINTER: u16 = 0xc000;
const POINTERS_END: u16 = 0x4000;
const EXTENDED_ERROR: u16 = 15;
const OTHER_ERROR: u16 = 0;
/// SOA timers in seconds. They are for secondaries, of which there are none.
const REFRESH: u32 = 3600;
const RETRY: u32 = 600;
const EXPIRE: u32 = 86_400;
