//! A strict state machine for decoding the chunked transfer coding (RFC 9112 §7.1).

use bytes::{Buf, Bytes, BytesMut};

use super::head::{self, ParseOptions};
use crate::limits::{CHUNK_LINE_FREE, CHUNK_LINE_MAX, CHUNK_LINES_EXCESS_MAX, HEADERS_MAX};
use crate::message::{Fields, is_value};
use crate::trailers;

/// A decoder for a chunked body.
#[derive(Debug)]
pub(super) struct ChunkedDecoder {
    state: DecoderState,
    trailer_options: ParseOptions,
    /// Bytes of size lines in excess of what the amount of data justifies.
    excess: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DecoderState {
    /// Before a size line.
    Size,
    /// Within a chunk, with bytes still to come.
    Data(u64),
    /// Before the CRLF that follows a chunk.
    DataEnd,
    /// After the last chunk. Holds the number of bytes already searched for the end of the trailers.
    Trailers(usize),
    /// After the end of the body.
    End,
}

/// The result of one decoding step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodeStep {
    /// More input is needed.
    NeedMore,
    /// Body data.
    Data(Bytes),
    /// The end of the body, with any trailers that may be forwarded.
    End(Option<Fields>),
}

impl ChunkedDecoder {
    pub(super) fn new(trailer_options: ParseOptions) -> Self {
        Self { state: DecoderState::Size, trailer_options, excess: 0 }
    }

    /// Decodes the next piece of `input`.
    ///
    /// # Errors
    /// Fails on invalid chunked encoding, after which nothing more can be read.
    pub(super) fn step(&mut self, input: &mut BytesMut) -> Result<DecodeStep, &'static str> {
        loop {
            match self.state {
                DecoderState::Size => match self.size(input)? {
                    None => return Ok(DecodeStep::NeedMore),
                    Some(0) => self.state = DecoderState::Trailers(0),
                    Some(len) => self.state = DecoderState::Data(len),
                },
                DecoderState::Data(_) if input.is_empty() => return Ok(DecodeStep::NeedMore),
                DecoderState::Data(remaining) => {
                    let len = usize::try_from(remaining).unwrap_or(usize::MAX).min(input.len());
                    let remaining = remaining - len as u64;
                    self.state = if remaining == 0 {
                        DecoderState::DataEnd
                    } else {
                        DecoderState::Data(remaining)
                    };
                    return Ok(DecodeStep::Data(input.split_to(len).freeze()));
                }
                DecoderState::DataEnd => match input.get(..2) {
                    None if input.first().is_some_and(|b| *b != b'\r') => {
                        return Err("a chunk is longer than its size");
                    }
                    None => return Ok(DecodeStep::NeedMore),
                    Some(b"\r\n") => {
                        input.advance(2);
                        self.state = DecoderState::Size;
                    }
                    Some(_) => return Err("a chunk is longer than its size"),
                },
                DecoderState::Trailers(searched) => return self.trailers(input, searched),
                DecoderState::End => return Ok(DecodeStep::End(None)),
            }
        }
    }

    /// Parses a size line: hexadecimal digits and an optional extension, which is discarded.
    fn size(&mut self, input: &mut BytesMut) -> Result<Option<u64>, &'static str> {
        let window = input.get(..CHUNK_LINE_MAX).unwrap_or(input);
        let Some(lf) = window.iter().position(|b| *b == b'\n') else {
            return if window.len() < CHUNK_LINE_MAX { Ok(None) } else { Err(LONG_LINE) };
        };
        let line = window.get(..lf).and_then(|line| line.strip_suffix(b"\r"));
        let line = line.ok_or("a chunk's size line does not end in CRLF")?;
        let digits = line.iter().position(|b| !b.is_ascii_hexdigit()).unwrap_or(line.len());
        let (digits, extension) = line.split_at(digits);
        // RFC 9112 §7.1.1: whitespace may precede the semicolon, and a quoted value may contain any
        // text.
        let blanks = extension.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
        let extension_ok =
            extension.is_empty() || (extension.get(blanks) == Some(&b';') && is_value(extension));
        let size = str::from_utf8(digits).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
        let size = size.filter(|size| extension_ok && size >> 60 == 0);
        let size = size.ok_or("a chunk's size is not a hexadecimal number")?;
        self.excess = (self.excess + lf as u64).saturating_sub(CHUNK_LINE_FREE + 2 * size);
        if self.excess > CHUNK_LINES_EXCESS_MAX {
            return Err("chunk extensions are far larger than their data");
        }
        input.advance(lf + 1);
        Ok(Some(size))
    }

    fn trailers(
        &mut self, input: &mut BytesMut, searched: usize,
    ) -> Result<DecodeStep, &'static str> {
        if input.starts_with(b"\r\n") {
            input.advance(2);
            self.state = DecoderState::End;
            return Ok(DecodeStep::End(None));
        }
        let ParseOptions { max_bytes, preserve_case } = self.trailer_options;
        let window = input.get(..max_bytes).unwrap_or(input);
        let end = head::end(window, searched);
        let Some(end) = end.map_err(|_| "a line of the trailers ends in LF without CR")? else {
            self.state = DecoderState::Trailers(window.len());
            let has_room = window.len() < max_bytes;
            return if has_room { Ok(DecodeStep::NeedMore) } else { Err("trailers are too large") };
        };
        let trailers = forwarded(window.get(..end).unwrap_or_default(), preserve_case)?;
        input.advance(end);
        self.state = DecoderState::End;
        Ok(DecodeStep::End(trailers))
    }
}

const LONG_LINE: &str = "a chunk's size line is too long";

/// Parses the trailers and returns those that may be forwarded.
fn forwarded(bytes: &[u8], preserve_case: bool) -> Result<Option<Fields>, &'static str> {
    let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
    let mut fields = vec![httparse::EMPTY_HEADER; lines.min(HEADERS_MAX)];
    let fields = match httparse::parse_headers(bytes, &mut fields) {
        Ok(httparse::Status::Complete((_, fields))) => fields,
        Err(httparse::Error::TooManyHeaders) => return Err("trailers have too many fields"),
        Ok(httparse::Status::Partial) | Err(_) => {
            return Err("trailers are not valid header fields");
        }
    };
    let parsed =
        head::fields_of(fields, bytes.len(), preserve_case).map_err(|reject| reject.why)?;
    Ok(trailers::forwarded(parsed))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use proptest::prelude::*;

    use super::*;

    /// Decodes `bytes`, delivered in pieces that end at `cuts`.
    fn read(bytes: &[u8], cuts: &[usize]) -> Result<(Vec<u8>, Option<Fields>, usize), String> {
        let mut chunked = ChunkedDecoder::new(ParseOptions::DEFAULT);
        let (mut input, mut data) = (BytesMut::new(), Vec::new());
        let mut ends: Vec<usize> = cuts.iter().map(|cut| cut % (bytes.len() + 1)).collect();
        ends.push(bytes.len());
        ends.sort_unstable();
        let mut at = 0;
        for end in ends {
            input.extend_from_slice(&bytes[at..end]);
            at = end;
            loop {
                match chunked.step(&mut input)? {
                    DecodeStep::NeedMore => break,
                    DecodeStep::Data(part) => data.extend_from_slice(&part),
                    DecodeStep::End(trailers) => {
                        let remaining = input.len() + bytes.len() - at;
                        return Ok((data, trailers, remaining));
                    }
                }
            }
        }
        Err("incomplete".to_owned())
    }

    #[test]
    fn chunks_are_decoded() {
        let text = b"5\r\nhello\r\n0a;x=y\r\n, 12345678\r\n0\r\nX-Sum: 7\r\nHost: evil\r\n\r\nGET";
        let (data, trailers, remaining) = read(text, &[]).unwrap();
        assert_eq!(data, b"hello, 12345678");
        let trailers = trailers.unwrap();
        assert_eq!((trailers.len(), trailers.get("x-sum"), remaining), (1, Some(&b"7"[..]), 3));
        assert_eq!(read(b"0\r\n\r\n", &[]).unwrap(), (Vec::new(), None, 0));
    }

    #[test]
    fn smuggling_malformed_chunks_are_rejected() {
        let cases: &[&[u8]] = &[
            b"0x1\r\na\r\n0\r\n\r\n",
            b"+1\r\na\r\n0\r\n\r\n",
            b" 1\r\na\r\n0\r\n\r\n",
            b"1 \r\na\r\n0\r\n\r\n",
            b"1\na\r\n0\r\n\r\n",
            b"1\r\na\n0\r\n\r\n",
            b"1\r\nab\r\n0\r\n\r\n",
            b"2\r\na\r\n0\r\n\r\n",
            b"\r\na\r\n0\r\n\r\n",
            b"1,2\r\na\r\n0\r\n\r\n",
            b"1;\x00\r\na\r\n0\r\n\r\n",
            b"1;a\rb\r\na\r\n0\r\n\r\n",
            b"1\r\r\na\r\n0\r\n\r\n",
            b"1000000000000000\r\na",
            b"ffffffffffffffff\r\na",
            b"g\r\n",
            b"-1\r\n",
            b"0\r\n\n",
            b"0\r\nA: b\n\r\n",
            b"0\r\n A: b\r\n\r\n",
            b"0\r\nA\r\n\r\n",
            b"0\r\nA : b\r\n\r\n",
        ];
        for bytes in cases {
            let text = String::from_utf8_lossy(bytes);
            let got = read(bytes, &[]);
            assert!(got.as_ref().is_err_and(|reason| reason != "incomplete"), "{text:?}: {got:?}");
        }
    }

    #[test]
    fn cve_2023_39326_extensions_are_bounded() {
        let long = format!("1;{}\r\na\r\n0\r\n\r\n", "x".repeat(CHUNK_LINE_MAX));
        assert!(read(long.as_bytes(), &[]).is_err());
        let one = format!("1;{}\r\na\r\n", "x".repeat(200));
        let many = one.repeat(1_000) + "0\r\n\r\n";
        assert!(read(many.as_bytes(), &[]).is_err());
        let fair = format!("{:x}\r\n{}\r\n", 64, "x".repeat(64)).repeat(100_000) + "0\r\n\r\n";
        assert!(read(fair.as_bytes(), &[]).is_ok());
    }

    proptest! {
        #[test]
        fn decoding_is_independent_of_input_splits(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 0..8),
            trailer in any::<bool>(),
            cuts in prop::collection::vec(any::<usize>(), 0..20),
        ) {
            let mut bytes = Vec::new();
            for chunk in &chunks {
                bytes.extend_from_slice(format!("{:X}\r\n", chunk.len()).as_bytes());
                bytes.extend_from_slice(chunk);
                bytes.extend_from_slice(b"\r\n");
            }
            bytes.extend_from_slice(if trailer { b"0\r\nA: b\r\n\r\nrest" } else { b"0\r\n\r\nrest" });
            let (data, trailers, remaining) = read(&bytes, &cuts).unwrap();
            prop_assert_eq!(data, chunks.concat());
            prop_assert_eq!((trailers.is_some(), remaining), (trailer, 4));
        }

        #[test]
        fn arbitrary_input_never_panics_or_depends_on_splits(
            bytes in prop::collection::vec(prop::sample::select(b"0123aF\r\n;:x \0".to_vec()), 0..60),
            cuts in prop::collection::vec(any::<usize>(), 0..20),
        ) {
            let (whole, parts) = (read(&bytes, &[]), read(&bytes, &cuts));
            prop_assert_eq!(whole.is_ok(), parts.is_ok());
            if let (Ok(whole), Ok(parts)) = (whole, parts) {
                prop_assert_eq!(whole, parts);
            }
        }
    }
}
