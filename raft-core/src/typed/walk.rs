//! Walks through a value with a serializer that writes nothing, to find two faults that serde does not
//! report:
//!
//! - serde recurses once for each level of a nested value, and a stack overflow cannot be caught.
//! - A `#[serde(skip)]` variant is counted when a value is written, but not when it is read, so
//!   bincode turns each later variant into the next one.

use std::any::type_name;
use std::cell::Cell;

use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};
use twox_hash::XxHash64;

use crate::state_machine::Malformed;

/// A digest of the variants in a value, in any order.
#[derive(PartialEq)]
pub(super) struct Variants(u64);

/// Fails if a part of `value` lies within more than `levels_max` structs, variants, options and
/// collections. Other errors are left to the real serializer.
pub(super) fn walk<T: Serialize>(value: &T, levels_max: u32) -> Result<Variants, Malformed> {
    let (is_too_deep, variants) = (&Cell::new(false), &Cell::new(0));
    let _ = value.serialize(Walker { levels_left: levels_max, is_too_deep, variants });
    match is_too_deep.get() {
        false => Ok(Variants(variants.get())),
        true => Err(Malformed(format!(
            "a {} is nested more than {levels_max} levels deep; keep long chains in a Vec",
            type_name::<T>()
        ))),
    }
}

impl Variants {
    /// Checks what the bytes of the value were `decoded` as.
    pub fn check<T: Serialize>(&self, decoded: &T) -> Result<(), Malformed> {
        match walk(decoded, u32::MAX)? == *self {
            true => Ok(()),
            false => Err(Malformed(format!(
                "a {} is decoded with other variants (skipped ones belong at the end of their enum)",
                type_name::<T>()
            ))),
        }
    }
}

#[derive(Clone, Copy)]
struct Walker<'a> {
    levels_left: u32,
    is_too_deep: &'a Cell<bool>,
    variants: &'a Cell<u64>,
}

impl Walker<'_> {
    fn variant(self, name: Name) -> Self {
        self.variants.update(|sum| sum.wrapping_add(XxHash64::oneshot(0, name.as_bytes())));
        self
    }

    fn enter<T: Serialize + ?Sized>(self, part: &T) -> Result<(), Error> {
        let Some(levels_left) = self.levels_left.checked_sub(1) else {
            self.is_too_deep.set(true);
            return Err(Error::custom("too deep"));
        };
        part.serialize(Walker { levels_left, ..self })
    }
}

macro_rules! leaves {
    ($($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<(), Error> { Ok(()) })*
    };
}

macro_rules! wrappers {
    ($($method:ident($($argument:ty),*))*) => {
        $(fn $method<T: Serialize + ?Sized>(self, $(_: $argument,)* part: &T) -> Result<(), Error> {
            self.enter(part)
        })*
    };
}

macro_rules! containers {
    ($($kind:ident: $method:ident($($argument:ty),*))*) => {
        $(type $kind = Self;
        fn $method(self, $(_: $argument),*) -> Result<Self, Error> { Ok(self) })*
    };
}

type Name = &'static str;

impl Serializer for Walker<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeTupleVariant = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_bool(bool) serialize_char(char) serialize_f32(f32) serialize_f64(f64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name)
    }
    wrappers! {
        serialize_some() serialize_newtype_struct(Name)
    }
    containers! {
        SerializeSeq: serialize_seq(Option<usize>)
        SerializeMap: serialize_map(Option<usize>)
        SerializeTuple: serialize_tuple(usize)
        SerializeStruct: serialize_struct(Name, usize)
        SerializeTupleStruct: serialize_tuple_struct(Name, usize)
    }

    fn serialize_unit_variant(self, _: Name, _: u32, name: Name) -> Result<(), Error> {
        self.variant(name).serialize_unit()
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        name: Name,
        part: &T,
    ) -> Result<(), Error> {
        self.variant(name).enter(part)
    }

    fn serialize_tuple_variant(self, _: Name, _: u32, name: Name, _: usize) -> Result<Self, Error> {
        Ok(self.variant(name))
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        name: Name,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.variant(name))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident($($argument:ty)?)),*;)*) => {
        $(impl ser::$kind for Walker<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $(_: $argument,)?
                part: &T,
            ) -> Result<(), Error> {
                self.enter(part)
            })*

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        })*
    };
}

parts! {
    SerializeSeq: serialize_element();
    SerializeMap: serialize_key(), serialize_value();
    SerializeTuple: serialize_element();
    SerializeStruct: serialize_field(Name);
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStructVariant: serialize_field(Name);
}
