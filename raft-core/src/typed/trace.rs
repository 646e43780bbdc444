//! Finds the [`Shape`] of a type from what its `Deserialize` asks for.
//!
//! A *probe* follows one path of variants and fields into the type, notes what is asked for at its
//! end, and fails. So it builds no value, and a type that validates its input is no obstacle. Only the
//! elements of a tuple cannot be skipped: those before the path get a [`Sample`].

use std::any::type_name;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::mem::discriminant;

use serde::de::value::{Error, StrDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Visitor};
use twox_hash::XxHash64;

use super::sample::Sample;
use super::shape::{Kind, Part, Shape, Type};
use crate::state_machine::catch_panic;

/// What lies beyond these limits is not traced.
const TYPES_MAX: usize = 4096;
const ELEMENTS_MAX: usize = 64;

type Name = &'static str;
type Names = &'static [Name];

/// The place of a part in its type, and its name if it has one.
type Step = (usize, Name);

/// What is asked for at the end of a path.
#[derive(Clone, Default)]
struct Found {
    kind: Option<Kind>,
    name: Name,
    parts: Vec<Name>,
    /// Tells types apart, and so ends the recursion of a recursive type.
    visitor: Option<Name>,
}

#[derive(Default)]
struct Notes {
    found: Cell<Found>,
    /// Equal for all names of the last part on the path. serde lists aliases like names.
    part_id: Cell<Option<u64>>,
    fuel: Cell<u32>,
}

pub(super) fn shape_of<T: DeserializeOwned>() -> Shape {
    let probe = |path: &[Step]| {
        let notes = Notes { fuel: Cell::new(Sample::FUEL), ..Notes::default() };
        let _ = catch_panic(|| T::deserialize(Probe { path, notes: &notes }).map(drop));
        (notes.found.take(), notes.part_id.get())
    };
    trace(probe)
}

fn trace(probe: impl Fn(&[Step]) -> (Found, Option<u64>)) -> Shape {
    let (mut types, mut indexes) = (Vec::new(), BTreeMap::new());
    let mut waiting = VecDeque::from([(Vec::new(), probe(&[]).0)]);
    while let Some((path, found)) = waiting.pop_front() {
        let (mut parts, mut last_id) = (Vec::<Part>::new(), None);
        for step in found.parts.into_iter().enumerate() {
            let path = [&path[..], &[step]].concat();
            let (mut inner, id) = probe(&path);
            let names = (!step.1.is_empty()).then(|| step.1.to_owned());
            if let Some(part) =
                parts.last_mut().filter(|_| names.is_some() && id.is_some() && id == last_id)
            {
                part.names.extend(names);
                continue;
            }
            last_id = id;
            let new_index = types.len() + 1 + waiting.len();
            if TYPES_MAX <= new_index {
                inner = Found::default();
            }
            let key = inner.visitor.map(|it| (it, inner.name, inner.parts.clone()));
            let content = key.map_or(new_index, |key| *indexes.entry(key).or_insert(new_index));
            if content == new_index {
                waiting.push_back((path, inner));
            }
            parts.push(Part { names: Vec::from_iter(names), content });
        }
        let kind = found.kind.unwrap_or(Kind::Unknown);
        types.push(Type { kind, name: found.name.to_owned(), parts });
    }
    Shape(types)
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    path: &'a [Step],
    notes: &'a Notes,
}

/// The inside of a type: its `step` leads to the probe for the rest of the path.
#[derive(Clone, Copy)]
struct Inside<'a> {
    step: Step,
    rest: Probe<'a>,
}

impl<'a> Probe<'a> {
    /// Goes into this type. If the path ends here, notes the type and fails.
    fn enter(
        self,
        kind: Kind,
        name: Name,
        parts: &[Name],
        visitor: Option<Name>,
    ) -> Result<Inside<'a>, Error> {
        let Some((step, path)) = self.path.split_first() else {
            self.notes.found.set(Found { kind: Some(kind), name, parts: parts.to_vec(), visitor });
            return Err(Error::custom("the path has ended"));
        };
        Ok(Inside { step: *step, rest: Probe { path, ..self } })
    }

    fn leaf<T>(self, kind: Kind, name: Name) -> Result<T, Error> {
        self.enter(kind, name, &[], Some("")).and(Err(Error::custom("a leaf has no parts")))
    }

    fn text<T>(self) -> Result<T, Error> {
        self.enter(Kind::Sequence, "", &[""], Some(""))?.rest.leaf(Kind::Primitive, "u8")
    }

    fn tuple<'de, V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
        id: Option<Name>,
    ) -> Result<V::Value, Error> {
        let parts = [""; ELEMENTS_MAX];
        let parts = parts.get(..length).ok_or_else(|| Error::custom("the tuple is too long"))?;
        visitor.visit_seq(self.enter(Kind::Fields, "", parts, id)?)
    }
}

macro_rules! primitives {
    ($($method:ident $name:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            self.leaf(Kind::Primitive, stringify!($name))
        })*
    };
}

macro_rules! texts {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> { self.text() })*
    };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    primitives! {
        deserialize_bool bool deserialize_char char deserialize_f32 f32 deserialize_f64 f64
        deserialize_i8 i8 deserialize_i16 i16 deserialize_i32 i32 deserialize_i64 i64
        deserialize_u8 u8 deserialize_u16 u16 deserialize_u32 u32 deserialize_u64 u64
        deserialize_i128 i128 deserialize_u128 u128
    }
    texts! { deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf }
    serde::forward_to_deserialize_any! { identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("bincode cannot decode this type"))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        self.leaf(Kind::Fields, "")
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: Name, _: V) -> Result<V::Value, Error> {
        self.leaf(Kind::Fields, "")
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let inside = self.enter(Kind::Fields, name, &[""], Some(type_name::<V>()))?;
        visitor.visit_newtype_struct(inside.rest)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self.enter(Kind::Option, "", &[""], Some(type_name::<V>()))?.rest)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.enter(Kind::Sequence, "", &[""], Some(type_name::<V>()))?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let pairs = self.enter(Kind::Sequence, "", &[""], Some(type_name::<V>()))?;
        visitor.visit_map(pairs.rest.enter(Kind::Fields, "", &["", ""], None)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple(length, visitor, Some(type_name::<V>()))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: Name,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(self.enter(Kind::Fields, name, fields, Some(type_name::<V>()))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.enter(Kind::Enum, name, variants, Some(type_name::<V>()))?)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl Inside<'_> {
    /// Fails even if the part swallows the probe's error, so that its container asks no further.
    fn follow<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.rest).and(Err(Error::custom("the path has ended")))
    }

    /// Selects the field or the variant of this step.
    fn identify<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        let identifier = seed.deserialize(StrDeserializer::new(self.step.1))?;
        if self.rest.path.is_empty() {
            let mut hasher = XxHash64::default();
            discriminant(&identifier).hash(&mut hasher);
            self.rest.notes.part_id.set(Some(hasher.finish()));
        }
        Ok(identifier)
    }
}

impl<'de> de::SeqAccess<'de> for Inside<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(before_count) = self.step.0.checked_sub(1) else {
            return self.follow(seed).map(Some);
        };
        self.step.0 = before_count;
        seed.deserialize(Sample(&self.rest.notes.fuel)).map(Some)
    }
}

/// A field of a struct, or else the key or the value of a map.
impl<'de> de::MapAccess<'de> for Inside<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        match self.step.1 {
            "" => de::SeqAccess::next_element_seed(self, seed),
            _ => self.identify(seed).map(Some),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.follow(seed)
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Error> {
        match self.step.0 {
            0 => self.follow(key).map(|_| None),
            _ => self.follow(value).map(|_| None),
        }
    }
}

impl<'de> de::EnumAccess<'de> for Inside<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((self.identify(seed)?, self))
    }
}

/// The visitors of all variants of an enum have the same name, so they tell no types apart.
impl<'de> de::VariantAccess<'de> for Inside<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.rest.leaf(Kind::Fields, "")
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.rest)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.rest.tuple(length, visitor, None)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.rest.enter(Kind::Fields, self.step.1, fields, None)?)
    }
}
