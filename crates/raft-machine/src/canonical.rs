//! An encoding in which equal values have equal bytes, for comparing replicas. It is never decoded.
//!
//! A `HashMap` or a `HashSet` has another order in every process, so its usual encoding differs
//! between equal replicas. Here the entries of maps and sets are sorted by their encodings. The order
//! of any other sequence is significant.

use std::any::type_name;

use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};

/// Precedes each item of a compound value.
const ITEM: u8 = 1;
/// Follows the last one.
const END: u8 = 0;

/// Encodes a value. It fails only if the value's `Serialize` does.
pub(crate) fn encode(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    value.serialize(Encoder(&mut bytes))?;
    Ok(bytes)
}

struct Encoder<'a>(&'a mut Vec<u8>);

/// The items of a map or a set.
struct UnorderedItems<'a> {
    out: &'a mut Vec<u8>,
    items: Vec<Vec<u8>>,
}

impl Encoder<'_> {
    fn variant(self, name: &str) -> Result<Self, Error> {
        Encoder(self.0).serialize_str(name)?;
        Ok(self)
    }

    fn item(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.0.push(ITEM);
        value.serialize(Encoder(self.0))
    }

    fn finish(self) -> Result<(), Error> {
        self.0.push(END);
        Ok(())
    }
}

macro_rules! serialize_numbers {
    ($($method:ident: $number:ty),*) => {
        $(fn $method(self, number: $number) -> Result<(), Error> {
            self.0.extend_from_slice(&number.to_le_bytes());
            Ok(())
        })*
    };
}

impl<'a> Serializer for Encoder<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = UnorderedItems<'a>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    serialize_numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32);
    serialize_numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32);
    serialize_numbers!(serialize_i64: i64, serialize_i128: i128, serialize_f32: f32);
    serialize_numbers!(serialize_u64: u64, serialize_u128: u128, serialize_f64: f64);

    fn serialize_bool(self, value: bool) -> Result<(), Error> {
        self.serialize_u8(value.into())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.serialize_u32(value.into())
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        Encoder(self.0).serialize_u64(bytes.len() as u64)?;
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.finish()
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Result<(), Error> {
        self.item(value)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_struct(self, _name: &str) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_variant(self, _name: &str, _index: u32, variant: &str) -> Result<(), Error> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _name: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.variant(variant)?)
    }

    fn serialize_seq(self, _length: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _length: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _name: &str, _length: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        _length: usize,
    ) -> Result<Self, Error> {
        self.variant(variant)
    }

    fn serialize_map(self, _length: Option<usize>) -> Result<UnorderedItems<'a>, Error> {
        Ok(UnorderedItems { out: self.0, items: Vec::new() })
    }

    fn serialize_struct(self, _name: &str, _length: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        _length: usize,
    ) -> Result<Self, Error> {
        self.variant(variant)
    }

    /// Serde's data model has no sets. But its collections pass themselves to this method, so the
    /// name of the type tells a set from a list. A set that is missed causes a false alarm.
    fn collect_seq<I>(mut self, collection: I) -> Result<(), Error>
    where
        I: IntoIterator<Item: Serialize>,
    {
        let is_set = type_name::<I>().split('<').next().is_some_and(|name| name.ends_with("Set"));
        if is_set {
            let items = collection.into_iter().map(|item| encode(&item));
            let items = items.collect::<Result<_, _>>()?;
            return ser::SerializeMap::end(UnorderedItems { out: self.0, items });
        }

        for item in collection {
            self.item(&item)?;
        }
        self.finish()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for values whose items have a fixed order. A field is encoded with its
/// name, since others may be skipped.
macro_rules! serialize_ordered {
    ($($compound:ident::$method:ident($($name:ident)?)),*) => {
        $(impl ser::$compound for Encoder<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), Error> {
                $(self.item($name)?;)?
                self.item(value)
            }

            fn end(self) -> Result<(), Error> {
                self.finish()
            }
        })*
    };
}

serialize_ordered!(
    SerializeSeq::serialize_element(),
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(name),
    SerializeStructVariant::serialize_field(name)
);

impl ser::SerializeMap for UnorderedItems<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.items.push(encode(key)?);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let entry = self.items.last_mut().ok_or_else(|| ser::Error::custom("a key is missing"))?;
        value.serialize(Encoder(entry))
    }

    fn end(mut self) -> Result<(), Error> {
        self.items.sort_unstable();
        for item in self.items {
            self.out.push(ITEM);
            self.out.extend_from_slice(&item);
        }
        Encoder(self.out).finish()
    }
}
