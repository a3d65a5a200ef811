//! A MessagePack deserializer that compiles to little code for each type.
//!
//! rmp-serde instantiates its whole parser for each of our thousand visitors, which took a tenth of
//! the build. Here one function that is not generic reads a token, and a visitor is offered only the
//! tokens that its type can have.
//!
//! It accepts all that the encoder writes. A struct must be a map, and extension types are rejected.

use std::io;

use rmp_serde::decode::Error;
use serde::de::{self, DeserializeSeed, Expected, Unexpected, Visitor};

use super::DEPTH_MAX;

const NIL: u8 = 0xc0;

pub(super) struct Decoder<'de> {
    pub(super) rest: &'de [u8],
    /// The number of arrays and maps that are open.
    depth: usize,
    /// How many of the next bytes belong to a binary that is being read as a sequence of numbers.
    binary_left: usize,
}

/// A scalar, or the header of an array or a map with its length.
#[derive(Clone, Copy)]
enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Str(&'de str),
    Binary(&'de [u8]),
    Array(usize),
    Map(usize),
}

impl<'de> Decoder<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes, depth: 0, binary_left: 0 }
    }

    fn token(&mut self) -> Result<Token<'de>, Error> {
        let [marker] = self.array()?;
        if self.binary_left > 0 {
            self.binary_left -= 1;
            return Ok(Token::Unsigned(marker.into()));
        }
        Ok(match marker {
            0x00..=0x7f => Token::Unsigned(marker.into()),
            0x80..=0x8f => Token::Map((marker & 0x0f).into()),
            0x90..=0x9f => Token::Array((marker & 0x0f).into()),
            0xa0..=0xbf => self.string((marker & 0x1f).into())?,
            NIL => Token::Nil,
            0xc2 | 0xc3 => Token::Bool(marker == 0xc3),
            0xc4..=0xc6 => {
                Token::Binary(self.length(marker - 0xc4).and_then(|len| self.take(len))?)
            }
            0xca => Token::Float(f32::from_be_bytes(self.array()?).into()),
            0xcb => Token::Float(f64::from_be_bytes(self.array()?)),
            0xcc..=0xcf => Token::Unsigned(self.unsigned(marker - 0xcc)?),
            0xd0 => Token::Signed(i8::from_be_bytes(self.array()?).into()),
            0xd1 => Token::Signed(i16::from_be_bytes(self.array()?).into()),
            0xd2 => Token::Signed(i32::from_be_bytes(self.array()?).into()),
            0xd3 => Token::Signed(i64::from_be_bytes(self.array()?)),
            0xd9..=0xdb => self.length(marker - 0xd9).and_then(|len| self.string(len))?,
            0xdc | 0xdd => Token::Array(self.length(marker - 0xdc + 1)?),
            0xde | 0xdf => Token::Map(self.length(marker - 0xde + 1)?),
            0xe0..=0xff => Token::Signed(marker.cast_signed().into()),
            0xc1 | 0xc7..=0xc9 | 0xd4..=0xd8 => {
                return Err(Error::Syntax(format!("unsupported marker {marker:#04x}")));
            }
        })
    }

    fn take(&mut self, len: usize) -> Result<&'de [u8], Error> {
        self.rest.split_off(..len).ok_or_else(truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (first, rest) = self.rest.split_first_chunk().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(*first)
    }

    /// Reads a big-endian number of 2 to the power of `exponent` bytes.
    fn unsigned(&mut self, exponent: u8) -> Result<u64, Error> {
        let bytes = self.take(1 << exponent)?;
        Ok(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn length(&mut self, exponent: u8) -> Result<usize, Error> {
        usize::try_from(self.unsigned(exponent)?).map_err(|_| Error::OutOfRange)
    }

    fn string(&mut self, len: usize) -> Result<Token<'de>, Error> {
        str::from_utf8(self.take(len)?).map(Token::Str).map_err(Error::Utf8Error)
    }

    /// Opens the next value, which must be an array or a binary.
    fn open_sequence(&mut self, expected: &dyn Expected) -> Result<Items<'_, 'de>, Error> {
        let before = self.rest;
        match self.token()? {
            Token::Array(len) => self.open(len),
            Token::Binary(bytes) => {
                let header = before.len() - self.rest.len() - bytes.len();
                self.rest = before.get(header..).unwrap_or_default();
                self.binary_left = bytes.len();
                self.open(bytes.len())
            }
            other => Err(other.mismatch(expected)),
        }
    }

    /// Opens the next value, which must be a map.
    fn open_map(&mut self, expected: &dyn Expected) -> Result<Items<'_, 'de>, Error> {
        match self.token()? {
            Token::Map(len) => self.open(len),
            other => Err(other.mismatch(expected)),
        }
    }

    fn open(&mut self, len: usize) -> Result<Items<'_, 'de>, Error> {
        self.depth += 1;
        if self.depth >= DEPTH_MAX {
            return Err(Error::DepthLimitExceeded);
        }
        Ok(Items { decoder: self, len, left: len })
    }

    /// Reads the header of an enum. A variant is its name, or a map from its name to its content.
    fn open_variant(&mut self) -> Result<Variant<'_, 'de>, Error> {
        let before = (self.rest, self.binary_left);
        let has_content = match self.token()? {
            Token::Map(1) => true,
            Token::Map(len) => return Err(length_mismatch(len)),
            _ => false,
        };
        if !has_content {
            (self.rest, self.binary_left) = before;
        }
        Ok(Variant { decoder: self, has_content })
    }
}

impl Token<'_> {
    fn mismatch(self, expected: &dyn Expected) -> Error {
        let found = match self {
            Self::Nil => Unexpected::Unit,
            Self::Bool(value) => Unexpected::Bool(value),
            Self::Unsigned(number) => Unexpected::Unsigned(number),
            Self::Signed(number) => Unexpected::Signed(number),
            Self::Float(number) => Unexpected::Float(number),
            Self::Str(text) => Unexpected::Str(text),
            Self::Binary(bytes) => Unexpected::Bytes(bytes),
            Self::Array(_) => Unexpected::Seq,
            Self::Map(_) => Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }
}

fn truncated() -> Error {
    Error::InvalidDataRead(io::ErrorKind::UnexpectedEof.into())
}

fn length_mismatch(len: usize) -> Error {
    Error::LengthMismatch(u32::try_from(len).unwrap_or(u32::MAX))
}

/// Defines each of `methods` as a call of `target`.
macro_rules! forward {
    ($target:ident: $($method:ident($($unused:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.token()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::Float(number) => visitor.visit_f64(number),
            Token::Str(text) => visitor.visit_borrowed_str(text),
            Token::Binary(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Array(len) => self.open(len)?.visit_as_sequence(visitor),
            Token::Map(len) => self.open(len)?.visit_as_map(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.token() {
            Ok(Token::Str(text)) => visitor.visit_borrowed_str(text),
            Ok(other) => Err(other.mismatch(&visitor)),
            Err(error) => Err(error),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.open_sequence(&visitor)?.visit_as_sequence(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.open_map(&visitor)?.visit_as_map(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.rest.split_first() {
            Some((&NIL, rest)) if self.binary_left == 0 => {
                self.rest = rest;
                visitor.visit_none()
            }
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Error> {
        match self.token()? {
            Token::Nil | Token::Array(0) => visitor.visit_unit(),
            other => Err(other.mismatch(&visitor)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self, _: &'static str, _: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.open_variant()?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u128(u128::from_be_bytes(de::Deserialize::deserialize(self)?))
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i128(i128::from_be_bytes(de::Deserialize::deserialize(self)?))
    }

    forward!(deserialize_str: deserialize_string() deserialize_char() deserialize_identifier());
    forward!(deserialize_seq: deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize));
    forward!(deserialize_map: deserialize_struct(&'static str, &'static [&'static str]));
    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 bytes byte_buf unit ignored_any
    }
}

/// The elements of an open array, or the entries of an open map.
struct Items<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    len: usize,
    left: usize,
}

impl<'de> Items<'_, 'de> {
    fn visit_as_sequence<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let result = visitor.visit_seq(&mut self);
        match self.close() {
            Some(error) if result.is_ok() => Err(error),
            _ => result,
        }
    }

    fn visit_as_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let result = visitor.visit_map(&mut self);
        match self.close() {
            Some(error) if result.is_ok() => Err(error),
            _ => result,
        }
    }

    /// Returns an error if the visitor has not read every item.
    fn close(self) -> Option<Error> {
        self.decoder.depth -= 1;
        (self.left > 0).then(|| length_mismatch(self.len - self.left))
    }

    fn next<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        match seed.deserialize(&mut *self.decoder) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(error),
        }
    }

    /// Every item has at least one byte, so a false length reserves little memory.
    fn plausible_len(&self) -> Option<usize> {
        Some(self.left.min(self.decoder.rest.len()))
    }
}

impl<'de> de::SeqAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self, seed: T,
    ) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }

    fn size_hint(&self) -> Option<usize> {
        self.plausible_len()
    }
}

impl<'de> de::MapAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(
        &mut self, seed: T,
    ) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        self.plausible_len()
    }
}

/// A variant of an enum, whose name comes next.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Decoder<'de>, Error> {
        if !self.has_content {
            return Err(de::Error::invalid_type(
                Unexpected::UnitVariant,
                &"a variant with content",
            ));
        }
        Ok(self.decoder)
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        match seed.deserialize(&mut *self.decoder) {
            Ok(name) => Ok((name, self)),
            Err(error) => Err(error),
        }
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if self.has_content { de::Deserialize::deserialize(self.decoder) } else { Ok(()) }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_seq(self.content()?, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self, _: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_map(self.content()?, visitor)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use mesh_core::trust::CertDer;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::msgpack::{from_slice, to_vec};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(i64),
        Fields { text: String },
    }

    /// Has every type of serde's data model.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Plain,
        Newtype(Option<Box<Sample>>),
        Tuple(u128, i128, char, (), Unit, bool),
        Numbers { unsigned: Vec<u64>, signed: Vec<i64>, small: (u8, i8), floats: (f32, f64) },
        Text(String, CertDer, SocketAddr),
        Map(BTreeMap<u32, Untagged>),
    }

    fn samples(len: usize) -> Vec<Sample> {
        let limits = (0..63).flat_map(|bits| [(1_i64 << bits) - 1, 1 << bits]);
        let entry = |key: u32| match key % 2 {
            0 => (key, Untagged::Number(-i64::from(key))),
            _ => (key, Untagged::Fields { text: key.to_string() }),
        };
        vec![
            Sample::Newtype(Some(Box::new(Sample::Plain))),
            Sample::Newtype(None),
            Sample::Tuple(u128::MAX - 1, i128::MIN, 'é', (), Unit, true),
            Sample::Numbers {
                unsigned: limits
                    .clone()
                    .map(i64::unsigned_abs)
                    .cycle()
                    .take(len)
                    .chain([u64::MAX])
                    .collect(),
                signed: limits.map(|number| -number - 1).take(len).collect(),
                small: (200, -100),
                floats: (0.1, 1e300),
            },
            Sample::Text("x".repeat(len), CertDer(vec![NIL; len]), "[::1]:80".parse().unwrap()),
            Sample::Map((0..len as u32).map(entry).collect()),
        ]
    }

    #[test]
    fn every_type_round_trips_at_every_width_of_length() {
        for len in [0, 14, 15, 16, 31, 32, 255, 256, 65_535, 65_536] {
            let bytes = to_vec(&samples(len)).unwrap();
            assert_eq!(from_slice::<Vec<Sample>>(&bytes).unwrap(), samples(len), "{len}");
        }
        let binary = to_vec(&(CertDer(vec![NIL, 0x81]), 7)).unwrap();
        assert_eq!(
            from_slice::<(Vec<Option<u8>>, u8)>(&binary).unwrap(),
            (vec![Some(NIL), Some(0x81)], 7)
        );
        assert!(from_slice::<([u8; 1], u8)>(&binary).is_err());
    }

    #[test]
    fn damaged_input_is_rejected_or_read_as_the_library_reads_it() {
        let (good, mut accepted) = (to_vec(&samples(3)).unwrap(), 0);
        for (at, byte) in (0..good.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut bytes = good.clone();
            bytes[at] = byte;
            if let Ok(ours) = from_slice::<Vec<Sample>>(&bytes) {
                let library: Vec<Sample> = rmp_serde::from_slice(&bytes).unwrap();
                // A NaN is not equal to itself.
                assert_eq!(format!("{ours:?}"), format!("{library:?}"), "{byte} at {at}");
                accepted += 1;
            }
        }
        assert!(accepted > good.len(), "only {accepted} inputs were compared");
        assert!((0..good.len()).all(|len| from_slice::<Vec<Sample>>(&good[..len]).is_err()));
    }

    #[test]
    fn nesting_is_limited() {
        let nested = |depth| [[0x91].repeat(depth), vec![NIL]].concat();
        assert!(from_slice::<de::IgnoredAny>(&nested(DEPTH_MAX - 1)).is_ok());
        assert!(from_slice::<de::IgnoredAny>(&nested(DEPTH_MAX)).is_err());
    }
}
