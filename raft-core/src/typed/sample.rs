//! Makes up a small value of any type, so that a probe of `trace.rs` gets past it.

use std::cell::Cell;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer, U64Deserializer};
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, IntoDeserializer, Visitor};

type Name = &'static str;
type Names = &'static [Name];

/// Holds how many more structs and enums may be made, which bounds the recursion.
#[derive(Clone, Copy)]
pub(super) struct Sample<'a>(pub &'a Cell<u32>);

impl Sample<'_> {
    pub const FUEL: u32 = 128;

    fn burn(self) -> Result<u32, Error> {
        let fuel = self.0.get().checked_sub(1).ok_or_else(|| Error::custom("too large"))?;
        self.0.set(fuel);
        Ok(fuel)
    }

    fn elements<'de, V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(self, count)))
    }
}

macro_rules! samples {
    ($($($method:ident)* => $visit:ident($($value:expr)?),)*) => {
        $(samples!(@each $visit ($($value)?) $($method)*);)*
    };
    (@each $visit:ident $arguments:tt $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit $arguments
        })*
    };
}

impl<'de> Deserializer<'de> for Sample<'_> {
    type Error = Error;

    // 1 suits the non-zero numbers too, and 16 bytes suit a UUID.
    samples! {
        deserialize_any => visit_u8(1),
        deserialize_bool => visit_bool(false),
        deserialize_char deserialize_str deserialize_string => visit_str("1"),
        deserialize_bytes deserialize_byte_buf => visit_bytes(&[1; 16]),
        deserialize_option => visit_none(),
        deserialize_unit => visit_unit(),
        deserialize_seq => visit_seq(SeqDeserializer::new(std::iter::empty::<()>())),
        deserialize_map => visit_map(MapDeserializer::new(std::iter::empty::<((), ())>())),
    }
    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 identifier ignored_any
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.burn()?;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.elements(length, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: Name,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.burn()?;
        self.elements(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple_struct(name, fields.len(), visitor)
    }

    /// The variants take turns, so that a recursive enum comes to an end.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let turn = u64::from(Sample::FUEL - 1 - self.burn()?);
        visitor.visit_enum(Variant(turn % variants.len().max(1) as u64, self))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl IntoDeserializer<'_> for Sample<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct Variant<'a>(u64, Sample<'a>);

impl<'de, 'a> de::EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Sample<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Sample<'a>), Error> {
        Ok((seed.deserialize(U64Deserializer::new(self.0))?, self.1))
    }
}

impl<'de> de::VariantAccess<'de> for Sample<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.elements(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.elements(fields.len(), visitor)
    }
}
