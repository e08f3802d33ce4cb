//! Recovers entries from a damaged log, so that an older copy of the state machine can be brought
//! up to date. Only the entries after that copy's last applied entry are kept.
//!
//! Salvaging reads every intact frame, including those after a damaged region. It ignores purges,
//! because a purged entry stays in its segment, and may be needed to bring an older state up to
//! date.
//!
//! ```text
//!                        the state ─┐
//!   [1..3][▒▒▒▒▒][7..9]   (gone)   [14..16][▒▒▒▒▒][17..19][▒▒▒▒▒][23..25]
//!                                    └──────── salvaged ─┘
//! ```
//!
//! Consecutive indexes on both sides of a damaged region do not prove that the entries belong to
//! the same history, because a lost frame may have replaced the earlier entries. Equal terms do
//! prove it, since the same leader then wrote both entries (the Log Matching Property, section 5.3
//! of the Raft paper).
//!
//! If the salvaged entries do not reach the end of the log, the last of them may be obsolete. The
//! member had these entries at some time, but a lost frame or a reset may have discarded them
//! since.

use std::io;
use std::sync::Arc;

use balsa_raft_core::{Index, LogId, LogSummary, SnapshotMeta};

use super::buffered::BufferedFile;
use super::frame::{self, DecodedWrite, Frame, RawEntry, SECTOR, Slot};
use super::reader::{Location, LogIndex};
use super::recovery;
use super::segment::SegmentFile;
use crate::error::StorageError;
use crate::files::bad_sectors::is_bad_sector;
use crate::files::{File, Files};

/// The entries that have been salvaged from the frames read so far.
pub(super) struct Salvage {
    pub(super) log: LogSummary,
    pub(super) index: LogIndex,
    /// The sequence number of the last frame read, plus one.
    next_seq: u64,
    /// Whether the member's log, as of the last frame read, is known to end with an entry of `log`.
    /// If so, the next appended entry can be trusted to continue `log`.
    is_attached: bool,
}

impl Salvage {
    /// Reads all segments, and keeps the entries that follow `start`.
    pub(super) fn read(
        files: &dyn Files,
        storage_id: u64,
        start: &SnapshotMeta,
    ) -> Result<Salvage, StorageError> {
        let mut index = LogIndex::default();
        index.reset(start.position.index);
        let log = LogSummary::new(start.clone());
        let mut salvage = Salvage { log, index, next_seq: 0, is_attached: false };

        for segment in recovery::open_all(files)? {
            let segment = SegmentFile { file: Arc::new(SkipBadSectors(segment.file)), ..segment };
            match segment.header(storage_id) {
                Ok(Ok(header)) => {
                    // At index 0 there is no snapshot, so take the initial members from the segment
                    // header.
                    if header.last.index == Index::ZERO && salvage.log.last() == header.last {
                        salvage.log = LogSummary::new(header.base.clone());
                    }
                    salvage.end_at(header.last);
                    salvage.next_seq = segment.name.first_seq;
                    salvage.read_frames(&segment, header.encode().len() as u64)?;
                }
                // The header is damaged or the file is truncated. Frames have their own checksums,
                // so they can still be read.
                Ok(Err(_)) => salvage.read_frames(&segment, 0)?,
                // The segment belongs to another log. Do not just skip it: the snapshot may come
                // from that other log too, and must not be combined with this log's entries.
                Err(StorageError::Corrupt { file, .. }) => {
                    let why = format!(
                        "it mixes the files of two members, since {file} belongs to another log. \
                         Use an unmixed copy, another member or a backup"
                    );
                    return Err(StorageError::Rejected { directory: files.describe(""), why });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(salvage)
    }

    /// Whether the salvaged entries reach the end of the log. `synced` is the sequence number of
    /// the last frame that is known to have been synced.
    pub(super) fn is_complete(&self, synced: u64) -> bool {
        self.is_attached && self.next_seq > synced
    }

    fn read_frames(&mut self, segment: &SegmentFile, mut offset: u64) -> Result<(), StorageError> {
        let failed = |error| StorageError::io("read", segment.path.clone(), error);
        let mut file = BufferedFile::new(segment.file.clone()).map_err(failed)?;
        self.index.add_segment(segment.clone());

        while offset < segment.length {
            let mut length = SECTOR;
            match frame::read(&mut file, offset, segment.name.id).map_err(failed)? {
                Slot::Frame(frame) => {
                    let segment = segment.name.first_seq;
                    self.add_frame(&frame, Location { segment, offset, write_index: 0 });
                    length = frame.padded_length;
                }
                Slot::Marker(marker) => self.is_attached &= marker.seq < self.next_seq,
                Slot::Bad(_) => self.is_attached = false,
                Slot::Empty => {}
            }
            offset += length;
        }
        Ok(())
    }

    fn add_frame(&mut self, frame: &Frame, location: Location) {
        // Skip a frame that cannot be decoded. The next frame's sequence number reveals the gap.
        let Ok(writes) = frame::decode_payload(&frame.payload) else { return };
        self.is_attached &= frame.header.seq == self.next_seq;
        self.next_seq = frame.header.seq.saturating_add(1);

        for (write_index, write) in writes.into_iter().enumerate() {
            match write {
                DecodedWrite::Append(entries) => {
                    for entry in entries {
                        self.add_entry(entry, Location { write_index, ..location });
                    }
                }
                DecodedWrite::Reset(meta) => self.end_at(meta.position),
                DecodedWrite::HardState(_) | DecodedWrite::Purge(_) => {}
            }
        }
    }

    fn add_entry(&mut self, entry: RawEntry<'_>, location: Location) {
        let entry = entry.to_entry();
        self.truncate(entry.index);
        if entry.index <= self.log.base().index {
            self.is_attached = entry.position() == self.log.base();
            return;
        }

        let was_attached = self.is_attached;
        let last = self.log.last();
        let follows = was_attached || last.term == entry.term || last.index == Index::ZERO;
        self.is_attached = follows && self.log.append(&entry).is_ok();

        if self.is_attached && was_attached {
            self.index.append(entry.index, entry.index, location);
        } else if self.is_attached {
            self.index.append_after_gap(entry.index, location);
        }
    }

    /// Records that the member's log ended at `last` when the current header or frame was written.
    fn end_at(&mut self, last: LogId) {
        self.truncate(last.index.next());
        self.is_attached = self.log.holds(last);
    }

    /// Removes the salvaged entries from `first` on, because a later write has replaced them.
    fn truncate(&mut self, first: Index) {
        self.log.truncate(first.max(self.log.first_index()));
    }
}

/// A file whose bad sectors read as zeros. The checksums of the frames then show what is lost.
struct SkipBadSectors(Arc<dyn File>);

impl File for SkipBadSectors {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        match self.0.read_at(offset, into) {
            Err(error) if is_bad_sector(&error) => {}
            read => return read,
        }

        let sectors = into.len().div_ceil(SECTOR as usize);
        if sectors <= 1 {
            into.fill(0);
            return Ok(());
        }
        let (front, back) = into.split_at_mut(sectors / 2 * SECTOR as usize);
        self.read_at(offset, front)?;
        self.read_at(offset + front.len() as u64, back)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.0.preallocate(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }
}
