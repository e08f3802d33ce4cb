//! A segment: one file of the log.
//!
//! ```text
//!   header            frame      frame      marker    zeros
//!   ├─────────────────┼──────────┼──────────┼─────────┼────────────────┤ length
//!   0                 each at a multiple of 512
//! ```
//!
//! The header repeats the state from older segments that is still current: the hard state, and the
//! base of the log (the position before its first entry). This allows the older segments to be
//! removed. All integers are little-endian:
//!
//! ```text
//!    0  magic      8 bytes  "BALSASEG"
//!    8  format     u32      1
//!   12  size       u32      of the header, checksum included, without the zeros after it
//!   16  storage    u64      the id of the directory
//!   24  segment    u64      the random id of the segment; also in the file name
//!   32  first seq  u64      the number of its first frame; also in the file name
//!   40  length     u64      of the file
//!   48  previous   u32      the checksum of the last frame of the previous segment
//!   52  hard state          term u64, has-vote u8, vote u64
//!   69  last                term u64, index u64: the last position of the log
//!   85  base                term u64, index u64, membership format u8, length u32, membership
//!    n  checksum   u32      CRC-32C of everything before
//! ```
//!
//! The file is named `<first seq>-<segment>.seg`, in hexadecimal. It is created after the preceding
//! frames were synced, so its existence proves that they are durable.

use std::io;
use std::sync::Arc;

use balsa_raft_core::{HardState, Index, LogId, SnapshotMeta};
use bytes::BufMut;

use super::buffered::BufferedFile;
use super::frame::{self, Frame, SECTOR, Slot, read_hard_state};
use crate::encoding::{Reader, put_hard_state, put_meta, put_position};
use crate::error::StorageError;
use crate::files::tracked::TrackedFile;
use crate::files::{File, Files};

const MAGIC: &[u8; 8] = b"BALSASEG";
const FORMAT: u32 = 1;
const FIXED_BYTES: usize = 52;

/// The name of a segment. Names sort in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) first_seq: u64,
    pub(super) id: u64,
}

impl SegmentName {
    pub(super) fn file_name(self) -> String {
        format!("{:016x}-{:016x}.seg", self.first_seq, self.id)
    }

    pub(super) fn from_file_name(name: &str) -> Option<SegmentName> {
        let (first_seq, id) = name.strip_suffix(".seg")?.split_once('-')?;
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let parsed = SegmentName { first_seq: number(first_seq)?, id: number(id)? };
        (parsed.file_name() == name).then_some(parsed)
    }
}

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) storage_id: u64,
    pub(super) name: SegmentName,
    pub(super) length: u64,
    pub(super) previous: u32,
    pub(super) hard_state: HardState,
    pub(super) last: LogId,
    pub(super) base: SnapshotMeta,
}

impl SegmentHeader {
    /// Encodes the header, padded with zeros.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; FIXED_BYTES];
        put_hard_state(&mut out, &self.hard_state);
        put_position(&mut out, &self.last);
        put_meta(&mut out, &self.base);

        let size = out.len() + 4;

        let mut fixed = Vec::with_capacity(FIXED_BYTES);
        fixed.put_slice(MAGIC);
        fixed.put_u32_le(FORMAT);
        fixed.put_u32_le(size as u32);
        fixed.put_u64_le(self.storage_id);
        fixed.put_u64_le(self.name.id);
        fixed.put_u64_le(self.name.first_seq);
        fixed.put_u64_le(self.length);
        fixed.put_u32_le(self.previous);

        out[..FIXED_BYTES].copy_from_slice(&fixed);
        out.put_u32_le(crc32c::crc32c(&out));
        out.resize(size.next_multiple_of(SECTOR as usize), 0);
        out
    }

    /// The length of the header, read from its first bytes.
    pub(super) fn size(start: &[u8; FIXED_BYTES]) -> u64 {
        u64::from(u32::from_le_bytes([start[12], start[13], start[14], start[15]]))
    }

    /// Decodes a header from a slice of exactly its length.
    pub(super) fn decode(bytes: &[u8]) -> Result<SegmentHeader, &'static str> {
        let (body, checksum) = bytes.split_last_chunk::<4>().ok_or("its header is truncated")?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return Err("its header does not match its checksum");
        }

        let foreign = "its header has an unknown format";
        let mut reader = Reader { rest: body.strip_prefix(MAGIC).ok_or(foreign)? };
        if reader.u32()? != FORMAT || reader.u32()? as usize != bytes.len() {
            return Err(foreign);
        }

        let storage_id = reader.u64()?;
        let id = reader.u64()?;
        let first_seq = reader.u64()?;
        let header = SegmentHeader {
            storage_id,
            name: SegmentName { first_seq, id },
            length: reader.u64()?,
            previous: reader.u32()?,
            hard_state: read_hard_state(&mut reader)?,
            last: reader.position()?,
            base: reader.meta()?,
        };

        if reader.rest.is_empty() { Ok(header) } else { Err("its header has trailing bytes") }
    }
}

/// The open file of a segment.
#[derive(Clone)]
pub(super) struct SegmentFile {
    pub(super) name: SegmentName,
    pub(super) file: Arc<dyn File>,
    /// The file's path, for error messages.
    pub(super) path: String,
    /// The length of the file, in bytes.
    pub(super) length: u64,
}

/// The values that link the next frame to the previous one: a sequence number and a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    /// The sequence number of the next frame.
    pub(super) next_seq: u64,
    /// The checksum of the last frame.
    pub(super) previous: u32,
}

/// Where the valid frames of a segment end, and what follows them.
pub(super) struct ChainEnd {
    /// The offset of the next frame.
    pub(super) offset: u64,
    /// Offset and length of the last frame, or of the header if there is no frame.
    pub(super) last: (u64, u64),
    /// Whether there is an idle marker at the end.
    pub(super) has_marker: bool,
    /// Why the data after the last valid frame is invalid. `None` if that data is zeros or an idle
    /// marker.
    pub(super) damage: Option<&'static str>,
}

/// What a segment contains after an offset.
#[derive(Default)]
pub(super) struct Remainder {
    /// The offset of the first complete frame or marker.
    pub(super) frame: Option<u64>,
    /// The smallest byte range that covers all sectors with non-zero data.
    pub(super) nonzero: Option<(u64, u64)>,
}

impl SegmentFile {
    pub(super) fn open(files: &dyn Files, name: SegmentName) -> Result<SegmentFile, StorageError> {
        let path = files.describe(&name.file_name());
        let failed = |error| StorageError::unreadable(path.clone(), error);
        let file = files.open(&name.file_name()).map_err(failed)?;
        let length = file.length().map_err(failed)?;
        file.disable_readahead();
        Ok(SegmentFile { name, file, path, length })
    }

    /// Tracks this file, whose last frame or header begins at `last_write`, unless it is new.
    pub(super) fn track(
        &self,
        files: &dyn Files,
        last_write: Option<u64>,
    ) -> Result<TrackedFile, StorageError> {
        let name = self.name.file_name();
        let lengths = self.length..=self.length;
        TrackedFile::new(files, name, Arc::clone(&self.file), lengths, last_write)
    }

    /// Reads the header. The inner error means that the header is unreadable: either the segment's
    /// creation did not finish, or the header is corrupt.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails or the header belongs to another segment.
    pub(super) fn header(
        &self,
        storage_id: u64,
    ) -> Result<Result<SegmentHeader, &'static str>, StorageError> {
        let failed = |error| StorageError::io("read", self.path.clone(), error);
        let mut start = [0; FIXED_BYTES];
        if self.length < SECTOR {
            return Ok(Err("it is shorter than a header"));
        }

        self.file.read_at(0, &mut start).map_err(failed)?;
        let size = SegmentHeader::size(&start);
        if size.next_multiple_of(SECTOR) > self.length {
            return Ok(Err("its header is longer than the file"));
        }

        let mut bytes = vec![0; size as usize];
        self.file.read_at(0, &mut bytes).map_err(failed)?;
        let header = match SegmentHeader::decode(&bytes) {
            Ok(header) => header,
            Err(what) => return Ok(Err(what)),
        };

        if header.storage_id != storage_id || header.name != self.name {
            let what = "its header belongs to another segment: the file was moved here".to_owned();
            return Err(self.corrupt(0, None, what));
        }
        if header.length != self.length {
            return Ok(Err("its length is not the one recorded in its header"));
        }

        Ok(Ok(header))
    }

    /// Reads frames for as long as each links to the previous one, and passes each frame to `take`
    /// with its offset.
    pub(super) fn scan(
        &self,
        header_length: u64,
        chain: &mut Chain,
        mut take: impl FnMut(u64, &Frame) -> Result<(), StorageError>,
    ) -> Result<ChainEnd, StorageError> {
        let failed = |error| StorageError::io("read", self.path.clone(), error);
        let mut file = BufferedFile::new(self.file.clone()).map_err(failed)?;
        let mut end = ChainEnd {
            offset: header_length,
            last: (0, header_length),
            has_marker: false,
            damage: None,
        };

        loop {
            let slot = frame::read(&mut file, end.offset, self.name.id).map_err(failed)?;
            match slot {
                Slot::Frame(frame)
                    if frame.header.seq == chain.next_seq
                        && frame.header.previous == chain.previous =>
                {
                    take(end.offset, &frame)?;
                    chain.next_seq += 1;
                    chain.previous = frame.checksum;
                    end.last = (end.offset, frame.padded_length);
                    end.offset += frame.padded_length;
                }
                Slot::Marker(marker)
                    if marker.seq.checked_add(1) == Some(chain.next_seq)
                        && marker.previous == chain.previous =>
                {
                    end.has_marker = true;
                    return Ok(end);
                }
                Slot::Frame(_) | Slot::Marker(_) => {
                    end.damage = Some("a frame does not follow the previous frame");
                    return Ok(end);
                }
                Slot::Bad(what) => {
                    end.damage = Some(what);
                    return Ok(end);
                }
                Slot::Empty => return Ok(end),
            }
        }
    }

    /// Scans the segment from `from` to its end for frames and non-zero sectors.
    pub(super) fn rest(&self, from: u64) -> Result<Remainder, StorageError> {
        self.read_rest(from).map_err(|error| StorageError::io("read", self.path.clone(), error))
    }

    /// Builds the error for corruption in this file.
    pub(super) fn corrupt(&self, offset: u64, index: Option<Index>, what: String) -> StorageError {
        StorageError::Corrupt {
            file: self.path.clone(),
            offset,
            index,
            what,
            advice: StorageError::REPLACE_MEMBER,
        }
    }

    fn read_rest(&self, from: u64) -> io::Result<Remainder> {
        let mut file = BufferedFile::new(self.file.clone())?;
        let mut rest = Remainder::default();
        let mut offset = from;

        while offset + SECTOR <= self.length {
            if file.get(offset, SECTOR)? != [0; SECTOR as usize] {
                let start = rest.nonzero.map_or(offset, |(start, _)| start);
                rest.nonzero = Some((start, offset + SECTOR));
                let slot = frame::read(&mut file, offset, self.name.id)?;
                if rest.frame.is_none() && matches!(slot, Slot::Frame(_) | Slot::Marker(_)) {
                    rest.frame = Some(offset);
                }
            }
            offset += SECTOR;
        }

        Ok(rest)
    }
}
