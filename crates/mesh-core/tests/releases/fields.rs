//! Finds out which fields and variants the stored types have, and which of them a value uses.
//!
//! A value is encoded and then decoded again, because serde names all fields and variants of a type
//! only to a deserializer.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::value::{Error, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, forward_to_deserialize_any};

/// A type's name, and one of its fields or variants.
pub(crate) type Member = (&'static str, &'static str);

#[derive(Default)]
pub(crate) struct Members {
    /// Those of every type that occurred.
    pub(crate) declared: BTreeSet<Member>,
    /// Those whose name is in the encoded bytes.
    pub(crate) written: BTreeSet<Member>,
    /// Those that were also neither null nor empty, so that the types below them occurred too.
    pub(crate) filled: BTreeSet<Member>,
}

impl Members {
    pub(crate) fn add<T: Serialize + DeserializeOwned>(&mut self, value: &T) {
        let tree: Tree = rmp_serde::from_slice(&rmp_serde::to_vec_named(value).unwrap()).unwrap();
        T::deserialize(Tracer(&tree, &RefCell::new(self))).unwrap();
    }

    fn record(&mut self, name: &'static str, members: &'static [&'static str], tree: &Tree) {
        for member in members {
            self.declared.insert((name, member));
            let is_named = |key: &Tree| matches!(key, Tree::Text(key) if key == member);
            let value = match tree {
                Tree::Map(pairs) => pairs.iter().find(|(key, _)| is_named(key)).map(|(_, v)| v),
                unit => Some(unit).filter(|unit| is_named(unit)),
            };
            self.written.extend(value.map(|_| (name, *member)));
            self.filled.extend(value.filter(|value| !value.is_empty()).map(|_| (name, *member)));
        }
    }
}

/// Any MessagePack value.
enum Tree {
    Nil,
    Bool(bool),
    Number(u64),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Tree>),
    Map(Vec<(Tree, Tree)>),
}

impl Tree {
    fn is_empty(&self) -> bool {
        match self {
            Self::Nil => true,
            Self::List(items) => items.is_empty(),
            Self::Map(pairs) => pairs.is_empty(),
            _ => false,
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

struct TreeVisitor;

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without negative or fractional numbers")
    }

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Nil)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Tree, E> {
        Ok(Tree::Bool(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Tree, E> {
        Ok(Tree::Number(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Tree, E> {
        Ok(Tree::Text(value.to_owned()))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Tree, E> {
        Ok(Tree::Bytes(value.to_vec()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Tree, A::Error> {
        std::iter::from_fn(|| seq.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(Tree::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Tree, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Tree::Map)
    }
}

#[derive(Clone, Copy)]
struct Tracer<'a, 'b>(&'a Tree, &'a RefCell<&'b mut Members>);

impl<'a, 'b> Tracer<'a, 'b> {
    fn pairs<'de>(
        self, pairs: &'a [(Tree, Tree)],
    ) -> MapDeserializer<'de, impl Iterator<Item = (Self, Self)> + use<'a, 'b>, Error> {
        MapDeserializer::new(pairs.iter().map(move |(k, v)| (Self(k, self.1), Self(v, self.1))))
    }
}

impl IntoDeserializer<'_> for Tracer<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Tracer<'_, '_> {
    type Error = Error;

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Tree::Nil => visitor.visit_unit(),
            Tree::Bool(value) => visitor.visit_bool(*value),
            Tree::Number(value) => visitor.visit_u64(*value),
            Tree::Text(value) => visitor.visit_str(value),
            Tree::Bytes(value) => visitor.visit_bytes(value),
            Tree::List(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter().map(|v| Self(v, self.1))))
            }
            Tree::Map(pairs) => visitor.visit_map(self.pairs(pairs)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Tree::Nil = self.0 { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self, _: &'static str, visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self, name: &'static str, fields: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        self.1.borrow_mut().record(name, fields, self.0);
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self, name: &'static str, variants: &'static [&'static str], visitor: V,
    ) -> Result<V::Value, Error> {
        self.1.borrow_mut().record(name, variants, self.0);
        match self.0 {
            Tree::Map(pairs) => visitor.visit_enum(MapAccessDeserializer::new(self.pairs(pairs))),
            Tree::Text(unit) => visitor.visit_enum(unit.as_str().into_deserializer()),
            _ => self.deserialize_any(visitor),
        }
    }
}
