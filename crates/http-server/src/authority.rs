//! Serves clients whose `:authority` header is not a host and a port.
//!
//! The Go gRPC server ignores this header, so some clients send values that are not valid: a
//! socket's path, a list of addresses (gRPC's C core), or `#initially=[…]` (a Go resolver). `h2`
//! resets such calls, and has no option to accept them. This module therefore overwrites the value
//! with dashes before `h2` reads it.
//!
//! The rewrite relies only on HTTP/2 (RFC 9113) and HPACK (RFC 7541), not on the internals of `h2`.
//! It never changes the length of a frame. Input that cannot be parsed is left for `h2` to reject.
//!
//! The new value is never longer than the old value. A longer value would take more room in the
//! server's HPACK table, and could evict a header that the client still refers to.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

/// The flags `PADDED` and `PRIORITY` of a HEADERS frame. Each flag adds a field in front of the
/// header block.
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The bit that marks a string as Huffman-coded.
const HUFFMAN: u8 = 0x80;

/// Overwrites an invalid `:authority` in the payload of a HEADERS frame. Returns `None` if nothing
/// was changed.
///
/// CONTINUATION frames need no inspection, because `:authority` is a pseudo-header and so comes at
/// the start of the header block.
pub(crate) fn replace_authority(mut payload: &mut [u8], flags: u8) -> Option<()> {
    if flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first_mut()?);
        payload.split_off_mut(payload.len().checked_sub(padding)?..)?;
    }

    if flags & PRIORITY != 0 {
        payload.split_off_mut(..5)?;
    }

    let value = find_authority(payload)?;
    let text = value.decode()?;

    if Authority::try_from(&*text).is_ok() || text.len() < value.bytes.len() {
        return None;
    }

    *value.first_byte &= !HUFFMAN;
    value.bytes.fill(b'-');
    Some(())
}

/// Finds the value of `:authority` in a header block. Returns `None` unless the value is written
/// out as a literal; a reference to HPACK's table is not resolved (RFC 7541, section 6).
fn find_authority(mut block: &mut [u8]) -> Option<StringLiteral<'_>> {
    loop {
        let first_byte = *block.split_off_first_mut()?;
        let (prefix_mask, has_value) = match first_byte {
            0x80.. => (0x7f, false), // a header from the table
            0x40.. => (0x3f, true),  // a header to add to the table
            0x20.. => (0x1f, false), // a new size of the table
            _ => (0x0f, true),       // a header that is not added
        };

        let index = read_integer(first_byte, prefix_mask, &mut block)?;
        if !has_value {
            continue;
        }

        let is_authority = if index == 0 {
            *StringLiteral::read(&mut block)?.decode()? == *b":authority"
        } else {
            index == AUTHORITY_INDEX
        };

        let value = StringLiteral::read(&mut block)?;
        if is_authority {
            return Some(value);
        }
    }
}

/// Reads an integer that begins in the masked bits of `first_byte` (RFC 7541, section 5.1).
fn read_integer(first_byte: u8, prefix_mask: u8, rest: &mut &mut [u8]) -> Option<usize> {
    let mut integer = usize::from(first_byte & prefix_mask);
    if integer < usize::from(prefix_mask) {
        return Some(integer);
    }

    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first_mut()?;
        integer += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(integer);
        }
    }
    None
}

/// A name or a value in a header block (RFC 7541, section 5.2).
struct StringLiteral<'a> {
    first_byte: &'a mut u8,
    bytes: &'a mut [u8],
}

impl<'a> StringLiteral<'a> {
    fn read(block: &mut &'a mut [u8]) -> Option<StringLiteral<'a>> {
        let first_byte = block.split_off_first_mut()?;
        let length = read_integer(*first_byte, !HUFFMAN, block)?;
        Some(StringLiteral { first_byte, bytes: block.split_off_mut(..length)? })
    }

    fn decode(&self) -> Option<Cow<'_, [u8]>> {
        if *self.first_byte & HUFFMAN == 0 {
            return Some(Cow::Borrowed(self.bytes));
        }
        let mut text = Vec::new();
        httlib_huffman::decode(self.bytes, &mut text, DecoderSpeed::FourBits).ok()?;
        Some(Cow::Owned(text))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::frames::{FrameScanner, HEADERS, PREFACE};

    const DATA: u8 = 0;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn plain(text: &str) -> Vec<u8> {
        [&[text.len() as u8], text.as_bytes()].concat()
    }

    fn huffman(text: &str) -> Vec<u8> {
        let mut code = Vec::new();
        httlib_huffman::encode(text.as_bytes(), &mut code).expect("every byte has a code");
        [vec![HUFFMAN | code.len() as u8], code].concat()
    }

    /// A connection that has this encoded authority in each of HPACK's forms.
    fn connection(authority: &[u8]) -> Vec<u8> {
        let table_size_method_and_path = b"\x3f\xe1\x1f\x83\x44\x02/a";
        let mut bytes = PREFACE.to_vec();
        for name in [
            vec![0x41],
            vec![0x01],
            vec![0x11],
            [vec![0x40], plain(":authority")].concat(),
            [vec![0x00], huffman(":authority")].concat(),
        ] {
            let block = [table_size_method_and_path, &name[..], authority].concat();
            bytes.extend(frame(HEADERS, 0, &block));
            bytes.extend(frame(DATA, 0, &frame(HEADERS, 0, b"\x41\x02/a")));
            bytes.extend(frame(HEADERS, 0, b"\x83\xbe"));
            let padded = [&[2, 0, 0, 0, 0, 9], &block[..], &[0, 0]].concat();
            bytes.extend(frame(HEADERS, PADDED | PRIORITY, &padded));
        }
        bytes
    }

    fn filter(sent: &[u8], bytes_per_read: usize) -> Vec<u8> {
        let mut scanner = FrameScanner::new(Duration::ZERO);
        let mut bytes = Vec::new();
        let mut passed = 0;
        for read in sent.chunks(bytes_per_read) {
            bytes.extend(read);
            passed += scanner.scan(&mut bytes[passed..], &mut { usize::MAX }, 0);
        }
        bytes[..passed].to_vec()
    }

    #[test]
    fn only_invalid_authorities_change_however_the_bytes_arrive() {
        for (sent, expected) in [
            (plain("a:1,b:2"), plain(&"-".repeat(7))),
            (huffman("/etcd.sock"), plain(&"-".repeat(7))),
            (plain("[::1]:2379"), plain("[::1]:2379")),
            (huffman("localhost"), huffman("localhost")),
            // The code is longer than the text, so dashes would take more room in the table.
            (huffman("###"), huffman("###")),
        ] {
            for bytes_per_read in [1, 2, 7, 40, 4096] {
                assert_eq!(filter(&connection(&sent), bytes_per_read), connection(&expected));
            }
        }
    }

    #[test]
    fn an_oversized_frame_is_not_buffered() {
        let head = [PREFACE, &[0xff, 0xff, 0xff, HEADERS, 0, 0, 0, 0, 1]].concat();
        assert_eq!(filter(&head, 100), head);
    }

    #[test]
    fn damaged_blocks_cause_no_panic() {
        for [a, b] in (0..=u16::MAX).map(u16::to_be_bytes) {
            replace_authority(&mut [a, b, b, b, b, b, a], b);
            replace_authority(&mut [0x41, HUFFMAN | 2, a, b], 0);
            replace_authority(&mut [0x41, HUFFMAN | 5, a, 0xff, 0xff, 0xff, b], 0);
        }
    }
}
