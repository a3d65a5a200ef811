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
    known: BTreeMap<String, u16>,
    /// The record counts of the answer, authority and additional sections.
    counts: [u16; 3],
    /// The OPT record, which comes last and always has space reserved.
    opt: Vec<u8>,
    is_cut: bool,
}

impl ResponseWriter {
    /// Starts a response to `question`, which may be empty.
    pub(super) fn new(head: QueryHeader, question: &[u8], code: ResponseCode) -> Self {
        let ours = match code {
            ResponseCode::Good | ResponseCode::NoName => AUTHORITATIVE,
            ResponseCode::Malformed
            | ResponseCode::Failed
            | ResponseCode::Unsupported
            | ResponseCode::Refused
            | ResponseCode::Version => 0,
        };
        let [_, low] = code.number().to_be_bytes();
        let [id0, id1] = head.id;
        let questions = u8::from(!question.is_empty());
        let flags = IS_RESPONSE | head.flags | ours;
        let mut bytes = vec![id0, id1, flags, low & 0x0f, 0, questions, 0, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(question);
        Self { bytes, known: BTreeMap::new(), counts: [0; 3], opt: Vec::new(), is_cut: false }
    }

    /// Registers the suffixes of the question's name as compression targets.
    pub(super) fn register_question(&mut self, labels: &[String]) {
        if labels.iter().any(|label| label.contains('.')) {
            return; // In dotted notation this would be a different name.
        }
        let mut at = HEAD_LEN;
        for (index, label) in labels.iter().enumerate() {
            let rest = labels.get(index..).unwrap_or_default();
            self.known.insert(rest.join("."), at);
            // Each character stands for one byte.
            at += 1 + label.chars().count() as u16;
        }
    }

    /// Adds an EDNS(0) OPT record, with `why` as an Extended DNS Error.
    pub(super) fn edns(&mut self, code: ResponseCode, why: Option<&str>) {
        let option = why.map_or(Vec::new(), |why| {
            let why: String = why.chars().take(WHY_CHARS_MAX).collect();
            let len = 2 + why.len() as u16;
            let words = [EXTENDED_ERROR, len, OTHER_ERROR].map(u16::to_be_bytes);
            [words.as_flattened(), why.as_bytes()].concat()
        });
        let upper = (code.number() >> 4) as u8;
        self.opt.push(0);
        self.opt.extend([kind::OPT, UDP_BYTES_MAX as u16].map(u16::to_be_bytes).as_flattened());
        self.opt.extend([upper, 0, 0, 0]);
        self.opt.extend((option.len() as u16).to_be_bytes());
        self.opt.extend(option);
    }

    /// Writes as many of `reply`'s records as fit in `room` bytes.
    pub(super) fn records(&mut self, reply: &Reply, room: usize) {
        let room = room.saturating_sub(self.opt.len());
        let written = reply.answers.iter().take_while(|record| self.record(0, record, room));
        let written = written.count();
        if written < reply.answers.len() {
            self.is_cut = !(reply.is_some_enough && written > 0);
            return;
        }
        if reply.authority.iter().all(|record| self.record(1, record, room)) {
            // Omitting additional records does not require the TC bit (RFC 2181 §9).
            let _all = reply.beside.iter().all(|record| self.record(2, record, room));
        }
    }

    /// Returns the encoded message.
    pub(super) fn finish(mut self) -> Vec<u8> {
        if !self.opt.is_empty() {
            self.counts[2] += 1;
            self.bytes.append(&mut self.opt);
        }
        let counts = self.counts.map(u16::to_be_bytes);
        if let Some(place) = self.bytes.get_mut(6..12) {
            place.copy_from_slice(counts.as_flattened());
        }
        if let (true, Some(flags)) = (self.is_cut, self.bytes.get_mut(2)) {
            *flags |= TRUNCATED;
        }
        self.bytes
    }

    /// Writes one record into `section`. Writes nothing and returns `false` if the message would
    /// exceed `room`.
    fn record(&mut self, section: usize, record: &Record, room: usize) -> bool {
        let before = self.bytes.len();
        self.name(&record.name);
        let kind = match &record.data {
            RecordData::Address(IpAddr::V4(_)) => kind::A,
            RecordData::Address(IpAddr::V6(_)) => kind::AAAA,
            RecordData::Place { .. } => kind::SRV,
            RecordData::Authority { .. } => kind::SOA,
        };
        self.words(&[kind, IN]);
        self.bytes.extend(record.ttl.to_be_bytes());
        let len_at = self.bytes.len();
        self.words(&[0]);
        self.data(record);
        let len = (self.bytes.len() - len_at - 2) as u16;
        if let Some(place) = self.bytes.get_mut(len_at..len_at + 2) {
            place.copy_from_slice(&len.to_be_bytes());
        }
        if self.bytes.len() > room {
            self.bytes.truncate(before);
            self.known.retain(|_, at| usize::from(*at) < before);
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
            RecordData::Place { weight, port, target } => {
                // All targets have the same priority.
                self.words(&[1, *weight, *port]);
                // The target must not be compressed (RFC 2782), but other names may point to it.
                self.labels(target, false);
            }
            RecordData::Authority { serial } => {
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

    fn labels(&mut self, name: &str, may_point: bool) {
        let mut rest = name;
        while !rest.is_empty() {
            match self.known.get(rest) {
                Some(at) if may_point => return self.words(&[POINTER | *at]),
                Some(_) => {}
                None => match u16::try_from(self.bytes.len()) {
                    Ok(at) if at < POINTERS_END => drop(self.known.insert(rest.to_owned(), at)),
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
