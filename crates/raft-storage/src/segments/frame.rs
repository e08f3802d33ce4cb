//! Frames: the on-disk encoding of a group of writes.
//!
//! An idle marker is a frame without writes. It is written after the last frame when there is
//! nothing else to write, and proves that the last frame was synced.
//!
//! All integers are little-endian. The first column is the byte offset:
//!
//! ```text
//!    0  magic       4 bytes  "BFRM", or "BIDL" for an idle marker
//!    4  length      u32      of the payload; 0 for an idle marker
//!    8  segment     u64      the id of the segment that contains the frame
//!   16  seq         u64      the frame's number in the whole log, not in its segment
//!   24  durable     u64      the number of the last frame that was known to be synced
//!   32  previous    u32      the checksum of the previous frame
//!   36  check       u32      CRC-32C of the 36 bytes before
//!   40  payload
//!    n  checksum    u32      CRC-32C of everything before
//!       zeros, up to the next multiple of 512
//! ```
//!
//! Frames start at multiples of 512 bytes, so a bad sector destroys only one frame. The next frame
//! stays intact and proves that the corrupt one was synced.
//!
//! The payload is the concatenation of the group's writes:
//!
//! ```text
//!   hard state   1  term u64, has-vote u8, vote u64
//!   append       2  count u32, then each entry:
//!                   ┌────────┬─────────┬───────┬─────────┬───────┬──────────┬───────┐
//!                   │term u64│index u64│kind u8│format u8│request│length u32│payload│
//!                   └────────┴─────────┴───────┴─────────┴───────┴──────────┴───────┘
//!   purge        3  meta
//!   reset        4  meta
//! ```
//!
//! See the `encoding` module for `request` (a [`RequestId`]) and `meta` (a [`SnapshotMeta`]).
//!
//! A very large group is split into several frames, each synced before the next. This bounds the
//! length of a frame and the memory that it needs.

use std::io;

use balsa_raft_core::{
    Entry, EntryKind, HardState, Index, LogId, LogSizes, NodeId, RequestId, SnapshotMeta, Term,
};
use bytes::{Buf, BufMut, Bytes};

use super::buffered::BufferedFile;
use crate::encoding::{Reader, put_hard_state, put_meta, put_request};
use crate::log_store::LogWrite;

/// The alignment of frames: the smallest unit that a disk writes, in bytes.
pub const SECTOR: u64 = 512;
const _: () = assert!(SECTOR <= LogSizes::WRITE_OVERHEAD, "the core counts the padding of a frame");

const FRAME: &[u8; 4] = b"BFRM";
const IDLE_MARKER: &[u8; 4] = b"BIDL";
const HEADER: usize = 40;
const TRAILER: usize = 4;

/// The maximum length of a frame's payload, in bytes. A single longer entry gets its own frame.
pub(super) const MAX_PAYLOAD_BYTES: usize = 64 * 1024 * 1024;

// The kinds of writes in a payload.
const HARD_STATE: u8 = 1;
const APPEND: u8 = 2;
const PURGE: u8 = 3;
const RESET: u8 = 4;

/// The length of an entry without its request id and its payload.
const ENTRY_HEADER_BYTES: usize = 23;
/// The length of a request id.
const REQUEST_BYTES: usize = 24;

/// The header of a frame, without magic and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) segment: u64,
    pub(super) seq: u64,
    pub(super) durable: u64,
    pub(super) previous: u32,
}

/// The result of trying to read a frame at some offset of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// A complete frame.
    Frame(Frame),
    /// A complete idle marker.
    Marker(FrameHeader),
    /// A sector of zeros, or the end of the segment.
    Empty,
    /// Corrupt data, or a frame of another segment. The string says what is wrong.
    Bad(&'static str),
}

/// A frame whose checksums match.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) header: FrameHeader,
    pub(super) payload: Vec<u8>,
    pub(super) checksum: u32,
    /// The length of the whole frame with its padding, in bytes.
    pub(super) padded_length: u64,
}

/// The length of a frame with a payload of this length, padding included.
pub(super) fn padded_length(payload: usize) -> u64 {
    ((HEADER + payload + TRAILER) as u64).next_multiple_of(SECTOR)
}

/// Starts a frame in `out`. The caller appends the payload and then calls [`finish`].
pub(super) fn begin(out: &mut Vec<u8>) {
    out.clear();
    out.resize(HEADER, 0);
}

/// The length of the payload so far.
pub(super) fn payload_length(out: &[u8]) -> usize {
    out.len() - HEADER
}

/// Completes the frame and returns its checksum.
pub(super) fn finish(out: &mut Vec<u8>, header: &FrameHeader) -> u32 {
    complete(out, FRAME, header)
}

/// Encodes an idle marker.
pub(super) fn marker(header: &FrameHeader) -> Vec<u8> {
    let mut out = Vec::new();
    begin(&mut out);
    complete(&mut out, IDLE_MARKER, header);
    out
}

/// Reads the frame or idle marker at `offset` of a segment, or reports why there is none.
pub(super) fn read(file: &mut BufferedFile, offset: u64, segment: u64) -> io::Result<Slot> {
    let left = file.length().saturating_sub(offset);
    if left < SECTOR {
        return Ok(Slot::Empty);
    }

    let sector = file.get(offset, SECTOR)?;
    if sector == [0; SECTOR as usize] {
        return Ok(Slot::Empty);
    }

    let mut rest = &sector[..HEADER];
    let magic = [rest.get_u8(), rest.get_u8(), rest.get_u8(), rest.get_u8()];
    let length = rest.get_u32_le() as usize;
    let header = FrameHeader {
        segment: rest.get_u64_le(),
        seq: rest.get_u64_le(),
        durable: rest.get_u64_le(),
        previous: rest.get_u32_le(),
    };

    if rest.get_u32_le() != crc32c::crc32c(&sector[..HEADER - 4]) {
        return Ok(Slot::Bad("a frame's header does not match its checksum"));
    }
    if header.segment != segment || (&magic != FRAME && &magic != IDLE_MARKER) {
        return Ok(Slot::Bad("a frame belongs to another segment"));
    }
    if padded_length(length) > left {
        return Ok(Slot::Bad("a frame is longer than its segment"));
    }

    let whole = file.get(offset, (HEADER + length + TRAILER) as u64)?;
    let (body, mut trailer) = whole.split_at(HEADER + length);
    let checksum = trailer.get_u32_le();
    if checksum != crc32c::crc32c(body) {
        return Ok(Slot::Bad("a frame does not match its checksum"));
    }

    if &magic == IDLE_MARKER {
        return Ok(Slot::Marker(header));
    }

    let payload = body[HEADER..].to_vec();
    Ok(Slot::Frame(Frame { header, payload, checksum, padded_length: padded_length(length) }))
}

/// Writes the header, the checksum and the padding. Returns the checksum.
fn complete(out: &mut Vec<u8>, magic: &[u8; 4], header: &FrameHeader) -> u32 {
    let length = payload_length(out) as u32;
    let mut head = Vec::with_capacity(HEADER);
    head.put_slice(magic);
    head.put_u32_le(length);
    head.put_u64_le(header.segment);
    head.put_u64_le(header.seq);
    head.put_u64_le(header.durable);
    head.put_u32_le(header.previous);
    head.put_u32_le(crc32c::crc32c(&head));
    out[..HEADER].copy_from_slice(&head);

    let checksum = crc32c::crc32c(out);
    out.put_u32_le(checksum);
    out.resize(out.len().next_multiple_of(SECTOR as usize), 0);
    checksum
}

/// One write within a frame. A large append is split into several parts, in different frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WritePart<'a> {
    HardState(&'a HardState),
    Append(&'a [Entry]),
    Purge(&'a SnapshotMeta),
    Reset(&'a SnapshotMeta),
}

impl WritePart<'_> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            WritePart::HardState(hard_state) => {
                out.put_u8(HARD_STATE);
                put_hard_state(out, hard_state);
            }
            WritePart::Append(entries) => put_append(out, entries),
            WritePart::Purge(meta) => {
                out.put_u8(PURGE);
                put_meta(out, meta);
            }
            WritePart::Reset(meta) => {
                out.put_u8(RESET);
                put_meta(out, meta);
            }
        }
    }
}

/// Splits a group into frames, in order. Each frame is a list of writes.
pub(super) fn split_into_frames(group: &[LogWrite], frame_bytes: usize) -> Vec<Vec<WritePart<'_>>> {
    let mut frames = vec![Vec::new()];
    let mut bytes = 0;

    for write in group {
        match write {
            LogWrite::HardState(hard_state) => {
                push_part(&mut frames, WritePart::HardState(hard_state))
            }
            LogWrite::Purge(meta) => push_part(&mut frames, WritePart::Purge(meta)),
            LogWrite::Reset(meta) => push_part(&mut frames, WritePart::Reset(meta)),
            LogWrite::Append(entries) if entries.is_empty() => {
                push_part(&mut frames, WritePart::Append(&[]))
            }
            LogWrite::Append(entries) => {
                let mut rest = &entries[..];
                while !rest.is_empty() {
                    let fits = count_fitting(rest, frame_bytes.saturating_sub(bytes));
                    if fits == 0 && bytes > 0 {
                        frames.push(Vec::new());
                        bytes = 0;
                        continue;
                    }
                    let (part, remaining) = rest.split_at(fits.max(1));
                    push_part(&mut frames, WritePart::Append(part));
                    bytes += part.iter().map(entry_bytes).sum::<usize>();
                    rest = remaining;
                }
            }
        }
    }

    frames.retain(|frame| !frame.is_empty());
    frames
}

fn push_part<'a>(frames: &mut [Vec<WritePart<'a>>], part: WritePart<'a>) {
    if let Some(frame) = frames.last_mut() {
        frame.push(part);
    }
}

/// How many leading entries fit in `bytes`.
fn count_fitting(entries: &[Entry], mut bytes: usize) -> usize {
    let fits = |entry: &&Entry| match bytes.checked_sub(entry_bytes(entry)) {
        Some(left) => {
            bytes = left;
            true
        }
        None => false,
    };
    entries.iter().take_while(fits).count()
}

/// A decoded write. The payloads of its entries are borrowed from the frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodedWrite<'a> {
    HardState(HardState),
    Append(Vec<RawEntry<'a>>),
    Purge(SnapshotMeta),
    Reset(SnapshotMeta),
}

/// An entry whose payload is borrowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RawEntry<'a> {
    pub(super) term: Term,
    pub(super) index: Index,
    pub(super) kind: EntryKind,
    pub(super) format: u8,
    pub(super) request: Option<RequestId>,
    pub(super) payload: &'a [u8],
}

impl RawEntry<'_> {
    /// The same value as [`Entry::size`].
    pub(super) fn size(&self) -> u64 {
        self.payload.len() as u64 + Entry::OVERHEAD
    }

    pub(super) fn to_entry(self) -> Entry {
        Entry {
            term: self.term,
            index: self.index,
            kind: self.kind,
            format: self.format,
            payload: Bytes::copy_from_slice(self.payload),
            request: self.request,
        }
    }
}

fn put_append(out: &mut Vec<u8>, entries: &[Entry]) {
    out.put_u8(APPEND);
    out.put_u32_le(entries.len() as u32);
    for entry in entries {
        out.put_u64_le(entry.term.0);
        out.put_u64_le(entry.index.0);
        out.put_u8(entry.kind.0);
        out.put_u8(entry.format);
        put_request(out, entry.request);
        out.put_u32_le(entry.payload.len() as u32);
        out.put_slice(&entry.payload);
    }
}

/// The length of an entry in a frame.
fn entry_bytes(entry: &Entry) -> usize {
    let request = if entry.request.is_some() { REQUEST_BYTES } else { 0 };
    ENTRY_HEADER_BYTES + request + entry.payload.len()
}

/// Decodes all writes in a payload.
pub(super) fn decode_payload(payload: &[u8]) -> Result<Vec<DecodedWrite<'_>>, &'static str> {
    let mut reader = Reader { rest: payload };
    let mut writes = Vec::new();

    while !reader.rest.is_empty() {
        writes.push(match reader.u8()? {
            HARD_STATE => DecodedWrite::HardState(read_hard_state(&mut reader)?),
            APPEND => {
                let count = reader.u32()? as usize;
                let mut entries =
                    Vec::with_capacity(count.min(reader.rest.len() / ENTRY_HEADER_BYTES));
                for _ in 0..count {
                    entries.push(read_entry(&mut reader)?);
                }
                DecodedWrite::Append(entries)
            }
            PURGE => DecodedWrite::Purge(reader.meta()?),
            RESET => DecodedWrite::Reset(reader.meta()?),
            _ => return Err("it holds a write of an unknown kind"),
        });
    }

    Ok(writes)
}

pub(super) fn read_hard_state(reader: &mut Reader<'_>) -> Result<HardState, &'static str> {
    let term = reader.term()?;
    let voted = reader.u8()? != 0;
    let vote = Some(NodeId(reader.u64()?)).filter(|_| voted);
    Ok(HardState { term, vote })
}

fn read_entry<'a>(reader: &mut Reader<'a>) -> Result<RawEntry<'a>, &'static str> {
    let LogId { term, index } = reader.position()?;
    let kind = EntryKind(reader.u8()?);
    let format = reader.u8()?;
    let request = reader.request()?;
    let length = reader.u32()? as usize;
    Ok(RawEntry { term, index, kind, format, request, payload: reader.take(length)? })
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::Incarnation;

    use super::*;

    fn entry(index: u64, payload: usize) -> Entry {
        Entry {
            term: Term(1),
            index: Index(index),
            kind: EntryKind::COMMAND,
            format: 0,
            payload: Bytes::from(vec![0; payload]),
            request: None,
        }
    }

    #[test]
    fn a_small_group_is_one_frame_and_a_large_one_is_split_between_entries() {
        // In a frame, an entry has 23 bytes more than its payload.
        let entries = vec![entry(1, 27), entry(2, 27), entry(3, 127), entry(4, 27)];
        let group = [LogWrite::HardState(HardState::default()), LogWrite::Append(entries.clone())];
        assert_eq!(split_into_frames(&group, 1_000).len(), 1);
        let frames = split_into_frames(&group, 100);
        let appended: Vec<_> = frames
            .iter()
            .map(|frame| match frame[frame.len() - 1] {
                WritePart::Append(entries) => entries.len(),
                _ => 0,
            })
            .collect();
        assert_eq!(appended, [2, 1, 1], "only the long entry exceeds 100 bytes, in its own frame");
        assert!(split_into_frames(&[], 100).is_empty());
    }

    #[test]
    fn entry_bytes_is_the_encoded_length() {
        let request = RequestId { node: NodeId(1), incarnation: Incarnation(2), counter: 3 };
        let written = |entries: &[Entry]| {
            let mut bytes = Vec::new();
            put_append(&mut bytes, entries);
            bytes.len()
        };
        for entry in [entry(1, 5), Entry { request: Some(request), ..entry(1, 5) }] {
            assert_eq!(written(std::slice::from_ref(&entry)) - written(&[]), entry_bytes(&entry));
        }
    }
}
