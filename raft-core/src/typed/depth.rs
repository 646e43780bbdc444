//! Limits how deeply a value is nested. serde recurses once for each level, and a stack overflow
//! cannot be caught. So the levels are counted first, by a serializer that writes nothing.

use std::cell::Cell;

use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};

use crate::state_machine::Malformed;

/// Fails if a part of `value` lies within more than `levels_max` structs, variants, options and
/// collections. Other errors are left to the real serializer.
pub(super) fn check<T: Serialize>(value: &T, levels_max: u32) -> Result<(), Malformed> {
    let is_too_deep = Cell::new(false);
    let _ = value.serialize(Counter { levels_left: levels_max, is_too_deep: &is_too_deep });
    match is_too_deep.get() {
        false => Ok(()),
        true => Err(Malformed(format!(
            "a {} is nested more than {levels_max} levels deep; keep long chains in a Vec",
            std::any::type_name::<T>()
        ))),
    }
}

#[derive(Clone, Copy)]
struct Counter<'a> {
    levels_left: u32,
    is_too_deep: &'a Cell<bool>,
}

impl Counter<'_> {
    fn enter<T: Serialize + ?Sized>(self, part: &T) -> Result<(), Error> {
        let Some(levels_left) = self.levels_left.checked_sub(1) else {
            self.is_too_deep.set(true);
            return Err(Error::custom("too deep"));
        };
        part.serialize(Counter { levels_left, ..self })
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

impl Serializer for Counter<'_> {
    type Ok = ();
    type Error = Error;

    leaves! {
        serialize_bool(bool) serialize_char(char) serialize_f32(f32) serialize_f64(f64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name)
        serialize_unit_variant(Name, u32, Name)
    }
    wrappers! {
        serialize_some() serialize_newtype_struct(Name) serialize_newtype_variant(Name, u32, Name)
    }
    containers! {
        SerializeSeq: serialize_seq(Option<usize>)
        SerializeMap: serialize_map(Option<usize>)
        SerializeTuple: serialize_tuple(usize)
        SerializeStruct: serialize_struct(Name, usize)
        SerializeTupleStruct: serialize_tuple_struct(Name, usize)
        SerializeTupleVariant: serialize_tuple_variant(Name, u32, Name, usize)
        SerializeStructVariant: serialize_struct_variant(Name, u32, Name, usize)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident($($argument:ty)?)),*;)*) => {
        $(impl ser::$kind for Counter<'_> {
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
