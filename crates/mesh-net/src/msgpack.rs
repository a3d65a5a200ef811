//! Strict MessagePack encoding and decoding, used for all of the mesh's binary formats.
//!
//! serde compiles a type's code once for every reader and writer type that it meets. This module
//! therefore has exactly one of each, and nothing else calls rmp-serde.

mod decoder;

use std::io::{self, Write};

use decoder::Decoder;
use mesh_core::stream::{Decode, Encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::limits::pack::DEPTH_MAX;

/// An error encoding or decoding MessagePack.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    /// The value cannot be represented in MessagePack.
    #[error("cannot encode as MessagePack")]
    Write(#[source] rmp_serde::encode::Error),
    /// The bytes do not decode as the expected type.
    #[error("cannot decode MessagePack")]
    Read(#[source] rmp_serde::decode::Error),
    /// Extra bytes follow the value.
    #[error("{0} trailing bytes after the value, expected 0")]
    Trailing(usize),
}

/// Encodes `value`. Structs become maps with named fields.
///
/// # Errors
/// `PackError::Write`, only for types that MessagePack cannot represent.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, PackError> {
    let mut buffer = Vec::with_capacity(INITIAL_BYTES);
    to_buffer(&mut buffer, value)?;
    Ok(buffer)
}

/// Like `to_vec`, but replaces the contents of `buffer` to reuse its allocation.
///
/// # Errors
/// The same as `to_vec`.
pub fn to_buffer<'a, T: Serialize + ?Sized>(
    buffer: &'a mut Vec<u8>, value: &T,
) -> Result<&'a [u8], PackError> {
    buffer.clear();
    Output::new(buffer, None).encode(value)?;
    Ok(buffer)
}

/// Like `to_vec`, but passes the bytes to `sink` in chunks instead of keeping them all in memory.
///
/// # Errors
/// The outer error is that of `to_vec`, and the inner one comes from `sink`.
pub fn to_writer<T: Serialize + ?Sized>(
    sink: &mut dyn Write, value: &T,
) -> Result<io::Result<()>, PackError> {
    let mut buffer = Vec::with_capacity(INITIAL_BYTES);
    let encoded = Output::new(&mut buffer, Some(sink)).encode(value);
    match encoded {
        Ok(()) => Ok(sink.write_all(&buffer)),
        Err(PackError::Write(rmp_serde::encode::Error::InvalidValueWrite(error))) => {
            Ok(Err(error.into()))
        }
        Err(error) => Err(error),
    }
}

/// Returns the encoded size of `value` in bytes.
///
/// # Errors
/// The same as `to_vec`.
pub fn len<T: Serialize + ?Sized>(value: &T) -> Result<usize, PackError> {
    let mut counted = CountingWriter(0);
    // Counting never fails.
    to_writer(&mut counted, value).map(|_| counted.0)
}

/// The capacity that a new buffer starts with.
const INITIAL_BYTES: usize = 128;
/// How much is buffered before it goes to a sink.
const CHUNK_BYTES: usize = 16 << 10;

/// The only writer: a buffer, which is emptied into `sink` whenever it holds a chunk.
struct Output<'a> {
    buffer: &'a mut Vec<u8>,
    sink: Option<&'a mut dyn Write>,
}

impl<'a> Output<'a> {
    fn new(buffer: &'a mut Vec<u8>, sink: Option<&'a mut (dyn Write + '_)>) -> Self {
        Self { buffer, sink: sink.map(|sink| sink as &mut dyn Write) }
    }

    fn encode<T: Serialize + ?Sized>(mut self, value: &T) -> Result<(), PackError> {
        rmp_serde::encode::write_named(&mut self, value).map_err(PackError::Write)
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.sink.is_some() && self.buffer.len() >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        if let Some(sink) = &mut self.sink {
            sink.write_all(self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }
}

/// A writer that counts bytes and discards them.
struct CountingWriter(usize);

impl Write for CountingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decodes one value that takes up all of `bytes`.
///
/// # Errors
/// Returns a `PackError` if the value has another type, is nested deeper than `DEPTH_MAX`, or is
/// followed by more bytes. Unknown fields are errors if the type denies them.
pub fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PackError> {
    let mut decoder = Decoder::new(bytes);
    let value = T::deserialize(&mut decoder).map_err(PackError::Read)?;
    match decoder.rest.len() {
        0 => Ok(value),
        trailing => Err(PackError::Trailing(trailing)),
    }
}

/// The MessagePack codec for message bodies on the agent stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePack;

impl Decode for MessagePack {
    fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, String> {
        from_slice(body).map_err(|error| crate::tls::describe(&error))
    }
}

impl Encode for MessagePack {
    fn encode<T: Serialize>(&self, body: &T) -> Result<Vec<u8>, String> {
        to_vec(body).map_err(|error| crate::tls::describe(&error))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::collections::BTreeMap;

    use mesh_core::revision::Revision;
    use mesh_core::stream::{Ack1, Heartbeat1};
    use mesh_core::trust::CertDer;

    use super::*;

    #[test]
    fn values_round_trip_compactly() {
        let ack = Ack1 { revision: Revision::new(2, 7) };
        assert_eq!(from_slice::<Ack1>(&to_vec(&ack).unwrap()).unwrap(), ack);
        let cert = CertDer(vec![9; 1000]);
        let bytes = to_vec(&cert).unwrap();
        assert_eq!(len(&cert).unwrap(), bytes.len());
        for (epoch, index) in [(0, 0), (9, 10), (u64::MAX, u64::MAX)] {
            let revision = Revision::new(epoch, index);
            assert_eq!(to_vec(&revision).unwrap(), to_vec(&revision.to_string()).unwrap());
        }
        assert!(bytes.len() < 1010, "{} bytes", bytes.len());
        assert_eq!(from_slice::<CertDer>(&bytes).unwrap(), cert);
    }

    #[test]
    fn every_output_gets_the_bytes_of_the_library() {
        for count in [0, 1, CHUNK_BYTES / 8, CHUNK_BYTES] {
            let value: Vec<_> =
                (0..count as u64).map(|index| Ack1 { revision: Revision::new(2, index) }).collect();
            let want = rmp_serde::to_vec_named(&value).unwrap();
            assert_eq!(to_vec(&value).unwrap(), want);
            assert_eq!(to_buffer(&mut vec![7; 9], &value).unwrap(), want);
            assert_eq!(len(&value).unwrap(), want.len());
            let mut sink = Vec::new();
            to_writer(&mut sink, &value).unwrap().unwrap();
            assert_eq!(sink, want);
            // A sink fails at its first chunk, or at the last byte.
            for capacity in [0, want.len() - 1] {
                let error = to_writer(&mut &mut sink[..capacity], &value).unwrap().unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::WriteZero);
            }
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let good = to_vec(&Ack1 { revision: Revision::ZERO }).unwrap();
        let mut longer = good.clone();
        longer.push(0);
        assert!(matches!(from_slice::<Ack1>(&longer), Err(PackError::Trailing(1))));
        for cut in 0..good.len() {
            assert!(from_slice::<Ack1>(&good[..cut]).is_err(), "accepted {cut} bytes");
        }
        let unknown = to_vec(&BTreeMap::from([("revision", "0.0"), ("more", "")])).unwrap();
        assert!(from_slice::<Ack1>(&unknown).is_err());
        assert!(from_slice::<Heartbeat1>(&good).is_err());
    }

    #[test]
    fn depth_and_claimed_lengths_are_bounded() {
        let deep = [0x91].repeat(10_000);
        assert!(from_slice::<serde_json::Value>(&deep).is_err());
        // An array and a binary that claim 4 billion elements must fail without allocating them.
        for huge in [[0xdd, 0xff, 0xff, 0xff, 0xff], [0xc6, 0xff, 0xff, 0xff, 0xff]] {
            assert!(from_slice::<Vec<u64>>(&huge).is_err());
            assert!(from_slice::<CertDer>(&huge).is_err());
        }
    }
}
