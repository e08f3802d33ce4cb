//! Reads and writes the elements of DER (ITU-T X.690), the encoding of certificates.
//!
//! Certificate extensions are parsed with this module and not with `x509-parser`, so that Balsa
//! accepts the same certificates as etcd. `x509-parser` accepts some extensions that etcd rejects,
//! and rejects flaws in parts of other extensions that etcd ignores.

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
        let (&[tag, first], mut rest) = self.0.split_first_chunk()?;
        let length = match first {
            // No certificate needs a tag of several bytes.
            _ if tag & 0x1f == 0x1f => return None,
            0..=0x7f => usize::from(first),
            0x81..=0x84 => {
                let digits = rest.split_off(..usize::from(first - 0x80))?;
                let length = digits.iter().fold(0, |sum, &digit| sum << 8 | usize::from(digit));
                (length >= 0x80 && digits[0] != 0).then_some(length)?
            }
            _ => return None,
        };

        let contents = rest.split_off(..length)?;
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
        match self.contents(BOOLEAN)? {
            [0] => Some(false),
            [0xff] => Some(true),
            _ => None,
        }
    }

    /// Reads an integer of up to 64 bits, which must have this tag.
    pub(crate) fn integer(&mut self, tag: u8) -> Option<i64> {
        let digits = self.contents(tag).filter(|digits| is_integer(digits) && digits.len() <= 8)?;
        let sign = i64::from(digits[0].cast_signed() >> 7);
        Some(digits.iter().fold(sign, |sum, &digit| sum << 8 | i64::from(digit)))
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
    !matches!(digits, [] | [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..])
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
    let length = contents.len();
    if length < 0x80 {
        return [&[tag, length as u8], contents].concat();
    }
    let digits = &length.to_be_bytes()[length.leading_zeros() as usize / 8..];
    [&[tag, 0x80 | digits.len() as u8], digits, contents].concat()
}
