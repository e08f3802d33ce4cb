//! Hashes of a user's values, which show whether two programs see the same data (ADR 14).
//!
//! A writer stores the *fingerprint* of a command or a state beside its encoding. The reader computes
//! that of the value which it has decoded. If they differ, the reader has dropped a field or has
//! taken one variant for another, whichever codec is used.
//!
//! The hash covers what serde shows: the data, and the names of fields and variants. It ignores the
//! changes between two releases that lose nothing:
//!
//! - the names of types, the order of fields and variants, and the width of numbers;
//! - fields that are *empty*: 0, `false`, `None`, an empty string or collection, or a struct or
//!   tuple of such values. Their hash is 0.

use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};
use twox_hash::XxHash3_128;

/// How deeply collections, structs, variants and options may be nested. Decoding is recursive, so a
/// deeper value could overflow the stack of every replica, again at each restart.
const MAX_DEPTH: u32 = 256;

/// The hash of an empty value.
const EMPTY: u64 = 0;
/// Stands in for the name of a field in an option, a list or a set.
const UNNAMED: u64 = u64::MAX;

/// The fingerprint of a value. It ignores the order of sequences, since serde does not tell a list
/// from a `HashSet`, whose order changes when it is decoded.
pub(crate) fn fingerprint(value: &(impl Serialize + ?Sized)) -> Result<u32, Error> {
    let hash = value.serialize(Hasher { depth: 0, is_ordered: false })?;
    Ok(mix(UNNAMED, hash) as u32)
}

/// Like [`fingerprint`], but the order of sequences is significant. That of maps is not.
pub(crate) fn digest(value: &(impl Serialize + ?Sized)) -> Result<u64, Error> {
    value.serialize(Hasher { depth: 0, is_ordered: true })
}

/// Combines a key and a value, with the finalizer of SplitMix64.
#[inline]
fn mix(key: u64, value: u64) -> u64 {
    let mut bits = key.wrapping_add(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ value;
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    if bytes.is_empty() { EMPTY } else { XxHash3_128::oneshot(bytes) as u64 }
}

#[derive(Clone, Copy)]
struct Hasher {
    depth: u32,
    is_ordered: bool,
}

/// A value with parts. Their hashes are added, so their order matters only through their keys.
struct Compound {
    hasher: Hasher,
    variant: Option<&'static str>,
    sum: u64,
    /// The position of the next item, or the hash of the current key of a map.
    key: u64,
}

impl Hasher {
    #[inline]
    fn enter(self, variant: Option<&'static str>) -> Result<Compound, Error> {
        if self.depth == MAX_DEPTH {
            return Err(ser::Error::custom(format!("it is nested more than {MAX_DEPTH} deep")));
        }
        let hasher = Hasher { depth: self.depth + 1, ..self };
        Ok(Compound { hasher, variant, sum: EMPTY, key: 0 })
    }
}

impl Compound {
    /// Adds an item of a collection, which counts even if it is empty.
    fn item(&mut self, key: u64, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.sum = self.sum.wrapping_add(mix(key, value.serialize(self.hasher)?));
        Ok(())
    }

    fn field(&mut self, key: u64, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        let hash = value.serialize(self.hasher)?;
        if hash != EMPTY {
            self.sum = self.sum.wrapping_add(mix(key, hash));
        }
        Ok(())
    }

    #[inline]
    fn next_position(&mut self) -> u64 {
        self.key += 1;
        self.key
    }

    #[inline]
    fn finish(self) -> Result<u64, Error> {
        Ok(self.variant.map_or(self.sum, |name| mix(hash_bytes(name.as_bytes()), self.sum)))
    }
}

macro_rules! serialize_integers {
    ($($method:ident: $integer:ty),*) => {
        $(#[inline]
        fn $method(self, value: $integer) -> Result<u64, Error> {
            Ok(value as u64)
        })*
    };
}

impl Serializer for Hasher {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Compound;
    type SerializeTuple = Compound;
    type SerializeTupleStruct = Compound;
    type SerializeTupleVariant = Compound;
    type SerializeMap = Compound;
    type SerializeStruct = Compound;
    type SerializeStructVariant = Compound;

    serialize_integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    serialize_integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    serialize_integers!(serialize_bool: bool, serialize_char: char);

    fn serialize_i128(self, value: i128) -> Result<u64, Error> {
        i64::try_from(value).map_or(self.serialize_u128(value as u128), |low| Ok(low as u64))
    }

    fn serialize_u128(self, value: u128) -> Result<u64, Error> {
        Ok(u64::try_from(value).unwrap_or(mix((value >> 64) as u64, value as u64)))
    }

    fn serialize_f32(self, value: f32) -> Result<u64, Error> {
        self.serialize_f64(value.into())
    }

    /// The bits of a NaN depend on the processor.
    fn serialize_f64(self, value: f64) -> Result<u64, Error> {
        Ok(if value.is_nan() { u64::MAX } else { value.to_bits() })
    }

    fn serialize_str(self, text: &str) -> Result<u64, Error> {
        Ok(hash_bytes(text.as_bytes()))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<u64, Error> {
        Ok(hash_bytes(bytes))
    }

    fn serialize_none(self) -> Result<u64, Error> {
        Ok(EMPTY)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        let mut option = self.enter(None)?;
        option.item(UNNAMED, value)?;
        option.finish()
    }

    fn serialize_unit(self) -> Result<u64, Error> {
        Ok(EMPTY)
    }

    fn serialize_unit_struct(self, _name: &str) -> Result<u64, Error> {
        Ok(EMPTY)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &'static str) -> Result<u64, Error> {
        self.enter(Some(variant))?.finish()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _name: &str,
        value: &T,
    ) -> Result<u64, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<u64, Error> {
        let mut variant = self.enter(Some(variant))?;
        variant.field(UNNAMED, value)?;
        variant.finish()
    }

    #[inline]
    fn serialize_seq(self, _length: Option<usize>) -> Result<Compound, Error> {
        self.enter(None)
    }

    #[inline]
    fn serialize_tuple(self, _length: usize) -> Result<Compound, Error> {
        self.enter(None)
    }

    fn serialize_tuple_struct(self, _name: &str, _length: usize) -> Result<Compound, Error> {
        self.enter(None)
    }

    fn serialize_tuple_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<Compound, Error> {
        self.enter(Some(variant))
    }

    fn serialize_map(self, _length: Option<usize>) -> Result<Compound, Error> {
        self.enter(None)
    }

    fn serialize_struct(self, _name: &str, _length: usize) -> Result<Compound, Error> {
        self.enter(None)
    }

    fn serialize_struct_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<Compound, Error> {
        self.enter(Some(variant))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl ser::SerializeSeq for Compound {
    type Ok = u64;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let key = if self.hasher.is_ordered { self.next_position() } else { UNNAMED };
        self.item(key, value)
    }

    fn end(self) -> Result<u64, Error> {
        self.finish()
    }
}

impl ser::SerializeMap for Compound {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(self.hasher)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.item(self.key, value)
    }

    fn end(self) -> Result<u64, Error> {
        self.finish()
    }
}

/// Implements the traits for values whose fields are identified by their positions.
macro_rules! serialize_tuples {
    ($($tuple:ident::$method:ident),*) => {
        $(impl ser::$tuple for Compound {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                let position = self.next_position();
                self.field(position, value)
            }

            #[inline]
            fn end(self) -> Result<u64, Error> {
                self.finish()
            }
        })*
    };
}

serialize_tuples!(
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field
);

/// Implements the traits for values whose fields are identified by their names.
macro_rules! serialize_structs {
    ($($struct:ident),*) => {
        $(impl ser::$struct for Compound {
            type Ok = u64;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                self.field(hash_bytes(name.as_bytes()), value)
            }

            fn end(self) -> Result<u64, Error> {
                self.finish()
            }
        })*
    };
}

serialize_structs!(SerializeStruct, SerializeStructVariant);

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    enum Old {
        Pay { amount: u32 },
        Refund { amount: u32 },
    }

    #[derive(Serialize)]
    enum New {
        Pay { note: Option<u8>, tip: (u8, String), amount: u64 },
    }

    fn pay(note: Option<u8>, tip: u8) -> New {
        New::Pay { note, tip: (tip, String::new()), amount: 100 }
    }

    /// Fingerprints are stored in logs and snapshots, so they must never change.
    #[test]
    fn golden_value() {
        let value = (pay(Some(1), 2), [-1.5], BTreeMap::from([("key", vec![u128::MAX])]));
        assert_eq!(fingerprint(&value), Ok(2_091_076_367));
    }

    #[test]
    fn empty_fields_and_wider_numbers_change_nothing() {
        assert_eq!(fingerprint(&Old::Pay { amount: 100 }), fingerprint(&pay(None, 0)));
        assert_eq!(fingerprint(&-1_i8), fingerprint(&-1_i128));
    }

    #[test]
    fn any_other_difference_changes_the_fingerprint() {
        let fingerprints = [
            fingerprint(&pay(None, 0)),
            fingerprint(&pay(Some(0), 0)),
            fingerprint(&pay(None, 30)),
            fingerprint(&Old::Refund { amount: 100 }),
            fingerprint(&(0, 1)),
            fingerprint(&(1, 0)),
            fingerprint(&vec![0]),
            fingerprint(&vec![0, 0]),
            fingerprint(&vec![vec![1], vec![2]]),
            fingerprint(&vec![vec![1, 2], vec![]]),
            fingerprint(&BTreeMap::from([(1, 2), (3, 4)])),
            fingerprint(&BTreeMap::from([(1, 4), (3, 2)])),
            fingerprint(&None::<u8>),
        ];
        let distinct = BTreeSet::from_iter(fingerprints.iter().flatten());
        assert_eq!(distinct.len(), fingerprints.len());
    }

    #[test]
    fn only_a_digest_sees_the_order_of_a_sequence() {
        assert_eq!(fingerprint(&vec![1, 2]), fingerprint(&vec![2, 1]));
        assert_ne!(digest(&vec![1, 2]), digest(&vec![2, 1]));
    }
}
