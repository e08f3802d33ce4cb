//! Reads log entries concurrently with writes, using a sparse index of their locations.
//!
//! ```text
//!   spans   first 41            first 57       first 60 (replaces the old 60 to 63)
//!           │                   │              │
//!   frames  [41..44][45..56]    [57..60][61..63]   [60..66]
//!           each span ends where the next begins, or at the last entry of the log
//! ```
//!
//! The index divides the log into *spans*, which are runs of consecutive entries, and stores only
//! where each span begins. A new span starts with each segment, with each append that replaces
//! entries, and otherwise every [`SPAN_BYTES`]. A read therefore skips at most that many bytes, and
//! the index stays small.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{Entry, Index};

use super::buffered::BufferedFile;
use super::frame::{self, DecodedWrite, RawEntry, Slot};
use super::segment::SegmentFile;
use crate::error::StorageError;
use crate::log_files::LogFiles;
use crate::log_store::{LogReader, LogVerifier};

/// How many bytes are read at a time.
const BUFFER_BYTES: u64 = 128 * 1024;

/// The index, shared by the writer and the readers. It covers only durable entries.
#[derive(Clone, Default)]
pub(super) struct SharedIndex {
    index: Arc<Mutex<LogIndex>>,
}

impl SharedIndex {
    pub(super) fn new(index: LogIndex) -> SharedIndex {
        SharedIndex { index: Arc::new(Mutex::new(index)) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LogIndex> {
        lock(&self.index)
    }

    fn note_error(&self, error: &StorageError) {
        let StorageError::Corrupt { file, .. } = error else { return };
        let mut index = self.lock();
        // A repair that has to wait finds the same damage again and again.
        if index.damaged_file.replace(file.clone()).as_ref() != Some(file) {
            index.suspect_segment = index.segments.keys().next_back().copied();
        }
    }
}

impl LogReader for SharedIndex {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let located = self.lock().locate(first).filter(|_| first <= last);
        let mut located = located.ok_or_else(|| StorageError::missing_entry(first))?;
        let mut collector =
            Collector { next: first, last, bytes: 0, max_bytes, entries: Vec::new() };

        loop {
            let wants_more = read_span(&located, &mut collector)?;
            let next = if wants_more { self.lock().locate(collector.next) } else { None };
            match next {
                Some(next) if next.span.first == collector.next => located = next,
                // The log ends here, or the following entries were replaced during this read. The
                // entries so far are a valid result.
                _ => return Ok(collector.entries),
            }
        }
    }
}

/// The reader of a log that is open for writing.
pub(super) struct LiveReader {
    pub(super) index: SharedIndex,
    pub(super) files: Arc<LogFiles>,
    pub(super) storage_id: u64,
}

impl LogReader for LiveReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        self.index.read(first, last, max_bytes).inspect_err(|error| self.index.note_error(error))
    }

    fn verify_files(&self) -> Result<(), StorageError> {
        for segment in self.files.data() {
            if let Err(error) = segment.verify(&*self.files.files) {
                // A purged segment is no longer tracked when its file is removed.
                if self.files.tracked().data.iter().any(|other| other.name == segment.name) {
                    return Err(error);
                }
            }
        }
        self.files.verify_metadata()
    }

    fn verify_contents(&self) -> Option<LogVerifier> {
        let frames = 0..self.index.lock().next_seq;
        let index = self.index.clone();
        Some(Box::new(FrameVerifier { index, storage_id: self.storage_id, frames, offset: 0 }))
    }
}

/// Verifies every frame of the log, as recovery does.
///
/// Reading all entries would not be enough. The oldest segment usually begins with purged entries,
/// and some frames hold only a vote. Damage in those frames would also make the next start fail.
struct FrameVerifier {
    index: SharedIndex,
    storage_id: u64,
    /// The sequence numbers of the remaining frames.
    frames: Range<u64>,
    /// The offset of the next frame to verify. It is ignored for the first frame of a segment,
    /// which directly follows the segment's header.
    offset: u64,
}

impl Iterator for FrameVerifier {
    type Item = Result<u64, StorageError>;

    fn next(&mut self) -> Option<Result<u64, StorageError>> {
        let index = self.index.lock();
        // The segments that were purged meanwhile are skipped.
        let first = self.frames.start.max(*index.segments.keys().next()?);
        let segment = index.segments.range(..=first).next_back()?.1.clone();
        let next_segment = index.segments.range(first + 1..).next().map(|(seq, _)| *seq);
        drop(index);

        self.frames.start = first;
        if self.frames.is_empty() {
            return None;
        }
        let end = next_segment.unwrap_or(u64::MAX).min(self.frames.end);
        Some(self.verify(&segment, end).inspect_err(|error| {
            self.index.note_error(error);
            self.frames.start = self.frames.end;
        }))
    }
}

impl FrameVerifier {
    /// Verifies the next frames, about one buffer's worth, and returns their size in bytes. Stops
    /// before the frame with the sequence number `end`.
    fn verify(&mut self, segment: &SegmentFile, end: u64) -> Result<u64, StorageError> {
        let corrupt = |offset, what: &str| segment.corrupt(offset, None, what.to_owned());
        if self.frames.start == segment.name.first_seq {
            let header = segment.header(self.storage_id)?.map_err(|what| corrupt(0, what))?;
            self.offset = header.encode().len() as u64;
        }

        let failed = |error| StorageError::unreadable(segment.path.clone(), error);
        let mut file =
            BufferedFile::with_buffer(segment.file.clone(), BUFFER_BYTES).map_err(failed)?;
        let start = self.offset;
        while self.frames.start < end && self.offset - start < BUFFER_BYTES {
            match frame::read(&mut file, self.offset, segment.name.id).map_err(failed)? {
                Slot::Frame(frame) if frame.header.seq == self.frames.start => {
                    self.frames.start += 1;
                    self.offset += frame.padded_length;
                }
                Slot::Bad(what) => return Err(corrupt(self.offset, what)),
                _ => return Err(corrupt(self.offset, "a frame is missing")),
            }
        }
        Ok(self.offset - start)
    }
}

/// The entries read so far, and the limits of the read.
struct Collector {
    next: Index,
    last: Index,
    bytes: u64,
    max_bytes: u64,
    entries: Vec<Entry>,
}

impl Collector {
    /// Adds an entry to the result, unless it precedes the requested range or would exceed the size
    /// limit. Returns whether more entries are wanted.
    fn offer(&mut self, entry: RawEntry<'_>) -> bool {
        if entry.index < self.next {
            return true;
        }
        let size = entry.size();
        if !self.entries.is_empty() && self.bytes + size > self.max_bytes {
            return false;
        }
        self.bytes += size;
        self.next = entry.index.next();
        self.entries.push(entry.to_entry());
        self.next <= self.last && self.bytes < self.max_bytes
    }
}

/// Reads the entries of a span. Returns true if the span ended and more entries are wanted.
fn read_span(located: &LocatedSpan, collector: &mut Collector) -> Result<bool, StorageError> {
    let segment = &located.segment;
    let failed = |error| StorageError::unreadable(segment.path.clone(), error);
    let mut file = BufferedFile::with_buffer(segment.file.clone(), BUFFER_BYTES).map_err(failed)?;
    let mut location = located.span.location;

    loop {
        let offset = location.offset;
        let index = Some(collector.next);
        let corrupt = |what: &str| segment.corrupt(offset, index, what.to_owned());
        let frame = match frame::read(&mut file, offset, segment.name.id).map_err(failed)? {
            Slot::Frame(frame) => frame,
            Slot::Bad(what) => return Err(corrupt(what)),
            Slot::Marker(_) | Slot::Empty => return Err(corrupt("a frame is missing")),
        };

        let writes = frame::decode_payload(&frame.payload).map_err(corrupt)?;
        for write in writes.iter().skip(location.write_index) {
            let DecodedWrite::Append(entries) = write else { continue };
            for entry in entries {
                if entry.index > located.last {
                    return Ok(collector.next <= collector.last);
                }
                if !collector.offer(*entry) {
                    return Ok(false);
                }
                if entry.index == located.last {
                    return Ok(true);
                }
            }
        }

        location.offset += frame.padded_length;
        location.write_index = 0;
    }
}

/// A new span of the index starts after this many bytes of log. A span is shorter if its segment
/// ends, or if an append replaces entries.
const SPAN_BYTES: u64 = 64 * 1024;

/// The location of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// The sequence number of the segment's first frame.
    pub(super) segment: u64,
    /// The offset of the frame in the segment.
    pub(super) offset: u64,
    /// The index of the append among the writes of the frame.
    pub(super) write_index: usize,
}

/// A run of consecutive entries, described by the index and the location on disk of its first
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntrySpan {
    pub(super) first: Index,
    pub(super) location: Location,
}

/// A span of entries, together with the index of its last entry and the segment that holds it.
#[derive(Clone)]
pub(super) struct LocatedSpan {
    pub(super) span: EntrySpan,
    pub(super) last: Index,
    pub(super) segment: SegmentFile,
}

/// Maps entries to frames: all spans of the log, and the segments that contain them.
#[derive(Clone, Default)]
pub(super) struct LogIndex {
    /// The index of the first readable entry, minus one.
    pub(super) base: Index,
    pub(super) last: Index,
    /// The sequence number of the last durable frame, plus one. It is set only if the log is open
    /// for writing.
    pub(super) next_seq: u64,
    spans: VecDeque<EntrySpan>,
    segments: BTreeMap<u64, SegmentFile>,
    /// The segment that was active when a read last found corruption. The writer moves on to a new
    /// segment, so that a later purge can remove the damaged one.
    pub(super) suspect_segment: Option<u64>,
    /// The path of the segment in which that corruption was.
    damaged_file: Option<String>,
}

impl LogIndex {
    pub(super) fn add_segment(&mut self, segment: SegmentFile) {
        self.segments.insert(segment.name.first_seq, segment);
    }

    /// Removes the segments before `first_seq` from the index. Reads that are in flight can still
    /// use them.
    pub(super) fn remove_segments_before(&mut self, first_seq: u64) {
        self.segments = self.segments.split_off(&first_seq);
    }

    /// Records an append of the entries `first..=last`, which extend the log or replace its tail.
    pub(super) fn append(&mut self, first: Index, last: Index, location: Location) {
        while self.spans.back().is_some_and(|span| span.first >= first) {
            self.spans.pop_back();
        }

        let continues = first == self.last.next();
        let near = self.spans.back().is_some_and(|span| {
            span.location.segment == location.segment
                && location.offset - span.location.offset < SPAN_BYTES
        });

        if !continues || !near {
            self.spans.push_back(EntrySpan { first, location });
        }
        self.last = last;
    }

    /// Records an entry that follows a damaged region. The entry starts a new span, because a read
    /// cannot reach it by scanning forward from the previous entry.
    pub(super) fn append_after_gap(&mut self, index: Index, location: Location) {
        self.append(index, index, location);
        if self.spans.back().is_none_or(|span| span.first < index) {
            self.spans.push_back(EntrySpan { first: index, location });
        }
    }

    /// Removes the entries up to `index`.
    pub(super) fn purge(&mut self, index: Index) {
        self.base = index;
        while self.spans.get(1).is_some_and(|second| second.first <= index.next()) {
            self.spans.pop_front();
        }
        if self.last <= index {
            self.spans.clear();
        }
    }

    /// Removes all entries. The log continues after `index`.
    pub(super) fn reset(&mut self, index: Index) {
        self.base = index;
        self.last = index;
        self.spans.clear();
    }

    /// The oldest segment that holds a live entry.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.spans.front().map(|span| span.location.segment)
    }

    /// The span that contains an entry, or `None` if the entry is purged or beyond the end.
    pub(super) fn locate(&self, index: Index) -> Option<LocatedSpan> {
        if index <= self.base || index > self.last {
            return None;
        }
        let after = self.spans.partition_point(|span| span.first <= index);
        let span = *self.spans.get(after.checked_sub(1)?)?;
        let last = self.spans.get(after).map_or(self.last, |next| next.first.prev());
        let segment = self.segments.get(&span.location.segment)?.clone();
        Some(LocatedSpan { span, last, segment })
    }
}

#[cfg(test)]
mod tests {
    use super::super::segment::SegmentName;
    use super::*;
    use crate::files::Files;
    use crate::testing::SimFiles;

    fn location(segment: u64, offset: u64) -> Location {
        Location { segment, offset, write_index: 0 }
    }

    /// The first entry, the last entry and the offset of the span that contains an entry.
    fn located(index: &LogIndex, at: u64) -> Option<(u64, u64, u64)> {
        let located = index.locate(Index(at))?;
        Some((located.span.first.0, located.last.0, located.span.location.offset))
    }

    #[test]
    fn spans_follow_replacements_segments_and_purges() {
        let mut index = LogIndex::default();
        for first_seq in [1, 9] {
            let file = SimFiles::new(1).create("x").unwrap();
            let name = SegmentName { first_seq, id: first_seq };
            index.add_segment(SegmentFile { name, file, path: "x".to_owned(), length: 0 });
        }
        index.append(Index(1), Index(4), location(1, 512));
        index.append(Index(5), Index(9), location(1, 1_024));
        assert_eq!(located(&index, 7), Some((1, 9, 512)), "one span");
        index.append(Index(8), Index(8), location(1, 1_536));
        assert_eq!(located(&index, 7), Some((1, 7, 512)), "its end is replaced");
        assert_eq!(located(&index, 8), Some((8, 8, 1_536)));
        assert_eq!(located(&index, 9), None);
        index.append(Index(9), Index(9), location(1, SPAN_BYTES + 1_536));
        assert_eq!(located(&index, 9).map(|found| found.0), Some(9), "the span before is full");
        index.append(Index(10), Index(12), location(9, 512));
        assert_eq!(located(&index, 10), Some((10, 12, 512)), "another segment");

        index.purge(Index(8));
        assert_eq!(located(&index, 8), None);
        assert_eq!(index.oldest_segment(), Some(1));
        index.purge(Index(9));
        assert_eq!(index.oldest_segment(), Some(9));
        index.append(Index(10), Index(10), location(9, 1_024));
        assert_eq!(located(&index, 10), Some((10, 10, 1_024)), "everything is replaced");
        index.reset(Index(20));
        assert_eq!(index.oldest_segment(), None);
        assert_eq!(index.locate(Index(21)).map(|found| found.last), None);
    }
}
