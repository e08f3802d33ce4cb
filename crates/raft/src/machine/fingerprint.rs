//! Hashes of a user's values, which show whether two programs see the same data (ADR 14).
//!
//! A writer stores this hash, called the *fingerprint*, next to each encoded command or state. A
//! reader computes the fingerprint of the value that it has decoded. If the two differ, the reader
//! has dropped a field or mistaken one variant for another. This works with any codec.
//!
//! The hash covers everything that serde serializes: the data, and the names of fields and
//! variants. It ignores the following, which may differ between two nodes without any loss of data:
//!
//! - the names of types, the order of fields and variants, and the width of numbers;
//! - the UTC offset of a timestamp. A local time decodes in the time zone of its reader.
//!
//! A new field does change the hash. The reader then [compares the fields](super::fields) one by one.

use std::any::type_name;
use std::num::NonZeroU32;

use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};
use twox_hash::XxHash3_128;

use super::text::{is_identifier, parse_instant};

/// How deeply collections, structs, variants and options may be nested. Decoding is recursive, so a
/// deeper value could overflow the stack of every replica, and would do so again after each
/// restart.
const MAX_DEPTH: u32 = 256;

/// The hash of 0, of `None`, and of a value without parts.
const EMPTY: Hash = Hash::exact(0);
/// Takes the place of the field name when an item of an option, a list or a set is hashed.
const UNNAMED: Hash = Hash::exact(u64::MAX);

/// The hashes that are stored next to an encoded value, so that a reader can verify what it
/// decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) full: u32,
    /// A looser hash that ignores the contents of formatted values, such as timestamps and
    /// decimals, except for whether they are empty. `None` if readers must match `full`.
    names: Option<NonZeroU32>,
}

impl Fingerprint {
    /// Whether this stored fingerprint matches that of the decoded value.
    ///
    /// If `is_tolerant` is set, a difference in formatting is accepted, such as `1.50` for `1.5`. A
    /// reader sets this flag if it has the same version as the writer, because the writer has
    /// already checked that this version decodes the value correctly. The names of fields and
    /// variants must still match, because a release may have changed a type without raising its
    /// version.
    #[inline]
    pub(crate) fn matches(self, decoded: Fingerprint, is_tolerant: bool) -> bool {
        self.full == decoded.full || (is_tolerant && self.names == decoded.names)
    }

    /// Returns a fingerprint for which readers tolerate no differences in formatting.
    pub(crate) fn exact(self) -> Fingerprint {
        Fingerprint { names: None, ..self }
    }

    pub(crate) fn is_exact(self) -> bool {
        self.names.is_none()
    }

    #[inline]
    pub(crate) fn to_bits(self) -> u64 {
        let names = self.names.map_or(0, NonZeroU32::get);
        u64::from(names) << 32 | u64::from(self.full)
    }

    #[inline]
    pub(crate) fn from_bits(both: u64) -> Fingerprint {
        Fingerprint { full: both as u32, names: NonZeroU32::new((both >> 32) as u32) }
    }
}

impl From<Hash> for Fingerprint {
    #[inline]
    fn from(hash: Hash) -> Fingerprint {
        let Hash { full, names } = UNNAMED.with(hash);
        Fingerprint { full: full as u32, names: Some(NonZeroU32::MIN | names as u32) }
    }
}

/// Computes the fingerprint of a value.
///
/// The order of items in a sequence is ignored. Serde does not distinguish a list from a set, and
/// decoding a set may change its order.
pub(crate) fn fingerprint(value: &(impl Serialize + ?Sized)) -> Result<Fingerprint, Error> {
    inspect(value, false, ()).map(Fingerprint::from)
}

/// Like [`fingerprint`], but the hash also depends on the order of items in a sequence. Only the
/// order of a hash set is ignored.
pub(crate) fn digest(value: &(impl Serialize + ?Sized)) -> Result<u64, Error> {
    Ok(inspect(value, true, ())?.full)
}

/// Hashes a value, and tells `probe` about its parts. See [`digest`] for `is_ordered`.
pub(super) fn inspect(
    value: &(impl Serialize + ?Sized),
    is_ordered: bool,
    probe: impl Probe,
) -> Result<Hash, Error> {
    value.serialize(Hasher { depth: 0, is_ordered, probe })
}

/// The two hashes of a [`Fingerprint`], which are computed in a single pass.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Hash {
    full: u64,
    names: u64,
}

impl Hash {
    /// The hash of a name or a number. Their formatting cannot vary, so they count in both `full`
    /// and `names`.
    #[inline]
    const fn exact(hash: u64) -> Hash {
        Hash { full: hash, names: hash }
    }

    /// The hash of text or bytes whose formatting may vary. The `names` hash records only whether
    /// they are empty.
    #[inline]
    fn loose(hash: u64) -> Hash {
        Hash { full: hash, names: u64::from(hash != 0) }
    }

    /// Combines the hash of a key (`self`) with the hash of its value.
    #[inline]
    fn with(self, value: Hash) -> Hash {
        Hash { full: mix(self.full, value.full), names: mix(self.names, value.names) }
    }

    #[inline]
    fn add(&mut self, other: Hash) {
        self.full = self.full.wrapping_add(other.full);
        self.names = self.names.wrapping_add(other.names);
    }

    /// Adds one value of a field to the field's hash.
    ///
    /// A value whose hash is 0, such as `None`, adds nothing. So a release can add
    /// `skip_serializing_if = "Option::is_none"` to an existing field without changing the hash.
    pub(super) fn add_item(&mut self, item: Hash) {
        if item != EMPTY {
            self.add(UNNAMED.with(item));
        }
    }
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
    if bytes.is_empty() { 0 } else { XxHash3_128::oneshot(bytes) as u64 }
}

#[derive(Clone, Copy)]
struct Hasher<P> {
    depth: u32,
    is_ordered: bool,
    probe: P,
}

/// Hashes a struct, a collection or another value with parts.
///
/// Each part is hashed with a key (its name, position or map key), and the results are summed. So
/// the order of the parts matters only if the key is the position.
struct Compound<P> {
    hasher: Hasher<P>,
    variant: Option<&'static str>,
    is_ordered: bool,
    sum: Hash,
    /// The number of parts so far.
    parts: u64,
    /// The hash of the key of the map entry that is being serialized.
    key: Hash,
}

impl<P: Probe> Hasher<P> {
    #[inline]
    fn enter(self, variant: Option<&'static str>) -> Result<Compound<P>, Error> {
        if self.depth == MAX_DEPTH {
            return Err(ser::Error::custom(format!("it is nested more than {MAX_DEPTH} deep")));
        }
        let hasher = Hasher { depth: self.depth + 1, ..self };
        Ok(Compound {
            hasher,
            variant,
            is_ordered: self.is_ordered,
            sum: EMPTY,
            parts: 0,
            key: EMPTY,
        })
    }
}

/// Observes the parts of a value while it is hashed. `()` is a no-op probe with no overhead.
pub(super) trait Probe: Copy {
    /// Returns the probe for a child of the current value, such as a field or an item of a list.
    fn within(self, _place: Place) -> Self {
        self
    }

    /// Called with the key of a map entry, before the entry's [`Part::MapValue`] is hashed.
    fn set_key(self, _key: &(impl Serialize + ?Sized), _hash: u64) {}

    /// Called after each field of a struct, with its value. Returns the probe for the next fields.
    fn after_field<T: Serialize + ?Sized>(self, _value: &T) -> Self {
        self
    }

    /// Called on a field's probe with the hash of that field. If this returns true, the field is
    /// left out of its parent's hash.
    fn take(self, _hash: Hash) -> bool {
        false
    }

    fn record(self, _place: Place, _hash: u64) {}
}

impl Probe for () {}

/// The position of a child value, such as a field or an item of a list, within its parent.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) variant: Option<&'static str>,
    pub(super) part: Part,
    pub(super) position: u64,
}

/// The role of a value within its parent.
#[derive(Clone, Copy)]
pub(super) enum Part {
    Field(&'static str),
    TupleField,
    NewtypeField,
    /// The value in an option.
    Present,
    Item,
    MapKey,
    MapValue,
}

impl<P: Probe> Compound<P> {
    #[inline]
    fn place(&self, part: Part) -> Place {
        Place { variant: self.variant, part, position: self.parts }
    }

    #[inline]
    fn add(&mut self, part: Part, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        let place = self.place(part);
        let probe = self.hasher.probe.within(place);
        let hash = value.serialize(Hasher { probe, ..self.hasher })?;

        if !(matches!(part, Part::Field(_)) && probe.take(hash)) {
            let hash = self.key(part).with(hash);
            self.sum.add(hash);
            self.hasher.probe.record(place, hash.full);
        }
        self.parts += 1;
        Ok(())
    }

    #[inline]
    fn key(&self, part: Part) -> Hash {
        match part {
            Part::Field(name) => Hash::exact(hash_bytes(name.as_bytes())),
            Part::Item if !self.is_ordered => UNNAMED,
            Part::Item | Part::TupleField => Hash::exact(self.parts + 1),
            Part::NewtypeField | Part::Present => UNNAMED,
            Part::MapKey | Part::MapValue => self.key,
        }
    }

    #[inline]
    fn finish(self) -> Result<Hash, Error> {
        Ok(self.variant.map_or(self.sum, |name| self.key(Part::Field(name)).with(self.sum)))
    }
}

macro_rules! serialize_integers {
    ($($method:ident: $integer:ty),*) => {
        $(#[inline]
        fn $method(self, value: $integer) -> Result<Hash, Error> {
            Ok(Hash::exact(value as u64))
        })*
    };
}

impl<P: Probe> Serializer for Hasher<P> {
    type Ok = Hash;
    type Error = Error;
    type SerializeSeq = Compound<P>;
    type SerializeTuple = Compound<P>;
    type SerializeTupleStruct = Compound<P>;
    type SerializeTupleVariant = Compound<P>;
    type SerializeMap = Compound<P>;
    type SerializeStruct = Compound<P>;
    type SerializeStructVariant = Compound<P>;

    serialize_integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    serialize_integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    serialize_integers!(serialize_bool: bool, serialize_char: char);

    fn serialize_i128(self, value: i128) -> Result<Hash, Error> {
        i64::try_from(value)
            .map_or(self.serialize_u128(value as u128), |low| self.serialize_i64(low))
    }

    fn serialize_u128(self, value: u128) -> Result<Hash, Error> {
        self.serialize_u64(u64::try_from(value).unwrap_or(mix((value >> 64) as u64, value as u64)))
    }

    fn serialize_f32(self, value: f32) -> Result<Hash, Error> {
        self.serialize_f64(value.into())
    }

    /// Gives all NaNs the same hash, because the bits of a NaN depend on the processor.
    fn serialize_f64(self, value: f64) -> Result<Hash, Error> {
        self.serialize_u64(if value.is_nan() { u64::MAX } else { value.to_bits() })
    }

    fn serialize_str(self, text: &str) -> Result<Hash, Error> {
        if let Some(nanoseconds) = parse_instant(text) {
            return Ok(Hash::loose(hash_bytes(&nanoseconds.to_le_bytes())));
        }

        // Serde presents enum tags and the names of flattened fields as strings. So a string that
        // looks like an identifier must match exactly.
        let hash = hash_bytes(text.as_bytes());
        Ok(if is_identifier(text) { Hash::exact(hash) } else { Hash::loose(hash) })
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<Hash, Error> {
        Ok(Hash::loose(hash_bytes(bytes)))
    }

    fn serialize_none(self) -> Result<Hash, Error> {
        Ok(EMPTY)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Hash, Error> {
        let mut option = self.enter(None)?;
        option.add(Part::Present, value)?;
        option.finish()
    }

    fn serialize_unit(self) -> Result<Hash, Error> {
        Ok(EMPTY)
    }

    fn serialize_unit_struct(self, _name: &str) -> Result<Hash, Error> {
        Ok(EMPTY)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &'static str) -> Result<Hash, Error> {
        self.enter(Some(variant))?.finish()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _name: &str,
        value: &T,
    ) -> Result<Hash, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Hash, Error> {
        let mut variant = self.enter(Some(variant))?;
        variant.add(Part::NewtypeField, value)?;
        variant.finish()
    }

    #[inline]
    fn serialize_seq(self, _length: Option<usize>) -> Result<Compound<P>, Error> {
        self.enter(None)
    }

    /// Hashes a sequence. The standard collections serialize through this method. The order of a
    /// hash set is arbitrary and must be ignored, and the only way to recognize a hash set here is
    /// by the name of its type.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<Hash, Error> {
        let is_hash_set = || {
            type_name::<I>()
                .split('<')
                .next()
                .is_some_and(|name| name.ends_with("HashSet") || name.contains("::hash::"))
        };
        let mut sequence = self.enter(None)?;
        sequence.is_ordered = self.is_ordered && !is_hash_set();
        for item in items {
            sequence.add(Part::Item, &item)?;
        }
        sequence.finish()
    }

    #[inline]
    fn serialize_tuple(self, _length: usize) -> Result<Compound<P>, Error> {
        self.enter(None)
    }

    fn serialize_tuple_struct(self, _name: &str, _length: usize) -> Result<Compound<P>, Error> {
        self.enter(None)
    }

    fn serialize_tuple_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<Compound<P>, Error> {
        self.enter(Some(variant))
    }

    fn serialize_map(self, _length: Option<usize>) -> Result<Compound<P>, Error> {
        self.enter(None)
    }

    fn serialize_struct(self, _name: &str, _length: usize) -> Result<Compound<P>, Error> {
        self.enter(None)
    }

    fn serialize_struct_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<Compound<P>, Error> {
        self.enter(Some(variant))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<P: Probe> ser::SerializeSeq for Compound<P> {
    type Ok = Hash;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.add(Part::Item, value)
    }

    fn end(self) -> Result<Hash, Error> {
        self.finish()
    }
}

impl<P: Probe> ser::SerializeMap for Compound<P> {
    type Ok = Hash;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        let probe = self.hasher.probe.within(self.place(Part::MapKey));
        self.key = key.serialize(Hasher { probe, ..self.hasher })?;
        self.hasher.probe.set_key(key, self.key.full);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.add(Part::MapValue, value)
    }

    fn end(self) -> Result<Hash, Error> {
        self.finish()
    }
}

/// Implements the traits for values whose fields are identified by their positions.
macro_rules! serialize_tuples {
    ($($tuple:ident::$method:ident),*) => {
        $(impl<P: Probe> ser::$tuple for Compound<P> {
            type Ok = Hash;
            type Error = Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.add(Part::TupleField, value)
            }

            #[inline]
            fn end(self) -> Result<Hash, Error> {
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
        $(impl<P: Probe> ser::$struct for Compound<P> {
            type Ok = Hash;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                self.add(Part::Field(name), value)?;
                self.hasher.probe = self.hasher.probe.after_field(value);
                Ok(())
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), Error> {
                self.hasher.probe.within(self.place(Part::Field(name)));
                Ok(())
            }

            fn end(self) -> Result<Hash, Error> {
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
    enum Command {
        Pay { note: Option<u8>, tip: (u8, String), amount: u64 },
        Refund { amount: u32 },
    }

    fn pay(note: Option<u8>, tip: u8) -> Command {
        Command::Pay { note, tip: (tip, String::new()), amount: 100 }
    }

    /// Fingerprints are stored in logs and snapshots, so they must never change.
    #[test]
    fn golden_value() {
        let value = (pay(Some(1), 2), [-1.5], BTreeMap::from([("key", vec![u128::MAX])]));
        let expected = Fingerprint { full: 3_817_685_164, names: NonZeroU32::new(3_817_685_165) };
        assert_eq!(fingerprint(&value), Ok(expected));
        assert_eq!(fingerprint("2025-01-01T00:00:00Z").unwrap().to_bits(), 0x1b65_2c21_edc5_339f);
    }

    #[test]
    fn a_wider_number_changes_nothing() {
        assert_eq!(fingerprint(&-1_i8), fingerprint(&-1_i128));
    }

    #[test]
    fn any_other_difference_changes_the_fingerprint() {
        let fingerprints = [
            fingerprint(&pay(None, 0)),
            fingerprint(&pay(Some(0), 0)),
            fingerprint(&pay(None, 30)),
            fingerprint(&Command::Refund { amount: 100 }),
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
        let distinct = BTreeSet::from_iter(fingerprints.iter().flatten().map(|one| one.full));
        assert_eq!(distinct.len(), fingerprints.len());
    }

    #[test]
    fn only_the_own_version_may_decode_a_scalar_differently() {
        let [written, decoded, empty, pay, other] =
            ["1.5", "1.50", "", "Pay", "Other"].map(|text| fingerprint(text).unwrap());
        assert!(written.matches(decoded, true));
        assert!(!written.matches(decoded, false));
        assert!(!written.exact().matches(decoded, true));
        assert!(!written.matches(empty, true));
        assert!(!pay.matches(other, true), "it may be the tag of an enum");
    }

    #[test]
    fn only_a_digest_sees_the_order_of_a_sequence() {
        assert_eq!(fingerprint(&vec![1, 2]), fingerprint(&vec![2, 1]));
        assert_ne!(digest(&vec![1, 2]), digest(&vec![2, 1]));
    }
}
