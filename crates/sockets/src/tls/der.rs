//! Reads and writes the elements of DER (ITU-T X.690), the encoding of certificates.
//!
//! Certificate extensions are parsed with this module and not with `x509-parser`, so that Balsa
//! accepts the same certificates as etcd. `x509-parser` accepts some extensions that etcd rejects,
//! and rejects flaws in parts of other extensions that etcd ignores.
//!
//! The crate `der` decodes lengths, booleans and integers. Tags stay plain bytes, because `der`
//! rejects tags that it does not know, and etcd skips such elements.

use der::asn1::{AnyRef, IntRef};
use der::{Decode as _, DecodeValue, Encode as _, FixedTag, Length};

pub(crate) const BOOLEAN: u8 = 0x01;
pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;

/// The context-specific tag `[number]` for a primitive value.
pub(crate) const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The context-specific tag `[number]` for a constructed value, which contains other elements.
pub(crate) const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

/// A reader for a sequence of DER elements. The reading methods consume the next element, and
/// return `None` if it is malformed or missing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the next element has this tag.
    pub(crate) fn is_at(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the next element, whatever its tag. Returns its tag and its contents.
    pub(crate) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        // No certificate needs a tag of several bytes.
        let (&tag, rest) = self.0.split_first().filter(|(tag, _)| *tag & 0x1f != 0x1f)?;
        let (length, mut rest) = Length::from_der_partial(rest).ok()?;
        let contents = rest.split_off(..usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some((tag, contents))
    }

    /// Reads the next element, and returns its whole encoding, including the tag and the length.
    pub(crate) fn whole(&mut self) -> Option<&'a [u8]> {
        let start = self.0;
        self.any()?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Reads the next element, which must have this tag, and returns its contents.
    pub(crate) fn contents(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.any().filter(|(found, _)| *found == tag).map(|(_, contents)| contents)
    }

    /// Reads an element with this tag, and returns a reader for the elements inside it.
    pub(crate) fn nested(&mut self, tag: u8) -> Option<Reader<'a>> {
        self.contents(tag).map(Reader)
    }

    pub(crate) fn boolean(&mut self) -> Option<bool> {
        decode(self.contents(BOOLEAN)?)
    }

    /// Reads an integer of up to 64 bits, which must have this tag.
    pub(crate) fn integer(&mut self, tag: u8) -> Option<i64> {
        decode(self.contents(tag)?)
    }

    /// Reads an object identifier, and returns its contents without decoding them.
    pub(crate) fn oid(&mut self) -> Option<&'a [u8]> {
        self.contents(OID).filter(|oid| is_oid(oid))
    }

    /// Reads a bit string, and returns its bytes. The unused bits of the last byte must be zero.
    pub(crate) fn bits(&mut self) -> Option<&'a [u8]> {
        let (&unused, bytes) = self.contents(BIT_STRING)?.split_first()?;
        let allowed = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(unused) <= allowed).then_some(bytes)
    }

    /// Calls `read` until no element is left, and collects the results. Returns `None` if a call
    /// fails.
    pub(crate) fn list<T>(
        mut self,
        mut read: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.is_empty() {
            items.push(read(&mut self)?);
        }
        Some(items)
    }
}

/// Whether the bytes are a valid DER integer: not empty, and without a redundant leading byte.
pub(crate) fn is_integer(digits: &[u8]) -> bool {
    decode::<IntRef<'_>>(digits).is_some()
}

/// Whether the bytes are a valid DER object identifier: a sequence of base-128 numbers without
/// leading zeros.
pub(crate) fn is_oid(contents: &[u8]) -> bool {
    let is_last = |digit: &u8| *digit < 0x80;
    contents.last().is_some_and(is_last)
        && contents.split_inclusive(is_last).all(|number| number[0] != 0x80)
}

/// Whether each number of an object identifier fits in 31 bits. Go requires this of all identifiers
/// except those of certificate policies.
pub(crate) fn has_small_numbers(oid: &[u8]) -> bool {
    let mut numbers = oid.split_inclusive(|digit| *digit < 0x80);
    numbers.all(|number| number.len() < 5 || (number.len() == 5 && number[0] < 0x88))
}

pub(crate) fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = Length::try_from(contents.len()).and_then(|length| length.to_der());
    [&[tag], &*length.expect("a certificate is shorter than 4 GiB"), contents].concat()
}

/// Decodes the contents of an element as a `T`.
fn decode<'a, T: DecodeValue<'a> + FixedTag + 'a>(contents: &'a [u8]) -> Option<T> {
    AnyRef::new(T::TAG, contents).ok()?.decode_as().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_encoding_of_an_integer_is_read() {
        for (digits, value) in [
            (&[0][..], Some(0)),
            (&[0xff], Some(-1)),
            (&[0, 0x80], Some(128)),
            (&[0xff, 0x7f], Some(-129)),
            (&i64::MIN.to_be_bytes(), Some(i64::MIN)),
            (&[], None),
            (&[0, 0x7f], None),
            (&[0xff, 0x80], None),
        ] {
            assert_eq!(Reader(&encode(INTEGER, digits)).integer(INTEGER), value, "{digits:?}");
            assert_eq!(is_integer(digits), value.is_some(), "{digits:?}");
        }
        assert_eq!(Reader(&encode(INTEGER, &[1; 9])).integer(INTEGER), None);
    }

    #[test]
    fn any_tag_of_one_byte_is_read_but_only_the_shortest_length() {
        let contents = [7; 300];
        assert_eq!(Reader(&encode(0x0f, &contents)).any(), Some((0x0f, &contents[..])));
        for malformed in [&[4, 0x81, 1, 7][..], &[4, 0x80, 0, 0], &[4, 2, 7], &[0x1f, 1, 7]] {
            assert_eq!(Reader(malformed).any(), None, "{malformed:?}");
        }
    }
}
