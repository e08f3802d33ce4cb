//! Recovery: reads the segments when the log is opened, and repairs the tail.
//!
//! A frame is written only after the previous one was synced, so only the very last frame can be
//! torn. It is truncated unless there is evidence that it was synced: a later frame or marker, a
//! later segment (which is created only after that fsync), or a record in the
//! [`progress`](crate::progress) file. Any other corruption fails recovery, because the missing
//! data may have been acknowledged.
//!
//! An idle marker is a frame without writes. It is written when the log is idle, and proves that
//! the last frame was synced.
//!
//! ```text
//!   [frame 1][frame 2][fra▒▒▒▒]000000      truncated: frame 3 was never acknowledged
//!   [frame 1][fr▒▒▒ 2][frame 3]000000      rejected: frame 3 proves that 2 was synced
//!   [frame 1][fr▒▒▒ 2][marker 2]00000      rejected: so does the marker
//!   [frame 1][frame 2][▒▒▒▒▒▒]0000000      intact: the marker or frame 3 is truncated
//! ```
//!
//! The last frame is rewritten and synced before the log is used, because it may exist only in the
//! page cache. The previous process may have been killed before its fsync, or that fsync may have
//! failed. After a failed fsync the kernel considers the pages clean, so another fsync without the
//! rewrite would not write them.

use balsa_raft_core::{
    BrokenLog, Entry, EntryKind, HardState, Index, LogId, LogSizes, LogSummary, SnapshotMeta, Term,
};
use bytes::Bytes;

use super::frame::{DecodedWrite, RawEntry, SECTOR, decode_payload};
use super::reader::{Location, LogIndex};
use super::segment::{Chain, ChainEnd, SegmentFile, SegmentHeader, SegmentName};
use crate::error::StorageError;
use crate::files::Files;

/// How many zeros are written at a time, in bytes.
const ZEROS: usize = 256 * 1024;

/// The recovered log.
pub(super) struct Recovery {
    pub(super) hard_state: HardState,
    pub(super) log: LogSummary,
    pub(super) index: LogIndex,
    /// All segments, in order. The last one is the active segment.
    pub(super) segments: Vec<SegmentFile>,
    /// For each segment, the offset of its last frame, or 0 if it has none.
    pub(super) last_frames: Vec<u64>,
    /// The offset of the next frame in the last segment.
    pub(super) end: u64,
    /// The sequence number and checksum that link the next frame to the last one.
    pub(super) chain: Chain,
    /// Whether there is an idle marker at the end.
    pub(super) has_marker: bool,
    pub(super) cut_off_bytes: u64,
}

/// The leftovers of a crash that recovery has found and must clean up.
pub(super) struct Tail {
    end: ChainEnd,
    /// The range of the last segment that a torn write occupies.
    cut_off: Option<(u64, u64)>,
    /// A segment whose creation did not finish.
    unfinished: Option<SegmentName>,
    /// A damaged segment whose entries are all purged, and the segments before it.
    purged: Vec<SegmentName>,
}

/// Reads all segments, truncates a tail that was never synced, and makes the rest durable. Nothing
/// is modified until everything has been checked.
///
/// Every segment header must carry `storage_id`. `synced` is the sequence number of the last frame
/// that is known to be synced, or 0 if there is no such frame.
pub(super) fn recover(
    files: &dyn Files,
    storage_id: u64,
    synced: u64,
) -> Result<Recovery, StorageError> {
    let (recovered, tail) = scan_without_purged_damage(files, storage_id, synced)?;
    let active = recovered.segments.last().expect("a log has a segment");
    repair(active, &tail.end, tail.cut_off)?;
    for name in tail.purged {
        remove_segment(files, Some(name))?;
    }
    remove_segment(files, tail.unfinished)?;
    Ok(recovered)
}

/// The part of [`recover`] that only reads.
pub(super) fn scan(
    files: &dyn Files,
    storage_id: u64,
    synced: u64,
) -> Result<(Recovery, Tail), StorageError> {
    scan_segments(files, open_all(files)?, storage_id, synced)
}

/// Like [`scan`], for a log that has lost its end. Also returns the segments that it has left out.
///
/// A copy of a log that is written over the original leaves the original's later segments in place,
/// behind a gap. The copy's `progress` file has never heard of them, so they begin after `synced`.
pub(super) fn scan_without_end(
    files: &dyn Files,
    storage_id: u64,
    synced: u64,
) -> Result<(Recovery, Vec<SegmentName>), StorageError> {
    let mut segments = open_all(files)?;
    let error = match scan_segments(files, segments.clone(), storage_id, 0) {
        Ok((recovered, _)) => return Ok((recovered, Vec::new())),
        Err(error) => error,
    };

    let known = segments.partition_point(|segment| segment.name.first_seq <= synced);
    let later = segments.split_off(known);
    // The segment of another log is no leftover of this one.
    for segment in &later {
        let _ = segment.header(storage_id)?;
    }
    if later.is_empty() || segments.is_empty() {
        return Err(error);
    }
    let (recovered, _) = scan_segments(files, segments, storage_id, 0).map_err(|_| error)?;
    Ok((recovered, later.iter().map(|segment| segment.name).collect()))
}

/// Like [`scan`], but leaves out a damaged segment that the log no longer needs.
fn scan_without_purged_damage(
    files: &dyn Files,
    storage_id: u64,
    synced: u64,
) -> Result<(Recovery, Tail), StorageError> {
    let segments = open_all(files)?;
    let error = match scan_segments(files, segments.clone(), storage_id, synced) {
        Err(error) => error,
        scanned => return scanned,
    };

    // The damaged segment may be obsolete: a repair purges its entries, and the node may have
    // crashed before it removed the file. So try again without that segment and the older ones.
    // This succeeds only if the purge is durable; otherwise the log has a gap.
    let StorageError::Corrupt { file, .. } = &error else { return Err(error) };
    let Some(damaged) = segments.iter().position(|segment| segment.path == *file) else {
        return Err(error);
    };
    let (purged, rest) = segments.split_at(damaged + 1);
    let (recovered, tail) =
        scan_segments(files, rest.to_vec(), storage_id, synced).map_err(|_| error)?;
    Ok((recovered, Tail { purged: purged.iter().map(|segment| segment.name).collect(), ..tail }))
}

fn scan_segments(
    files: &dyn Files,
    mut segments: Vec<SegmentFile>,
    storage_id: u64,
    synced: u64,
) -> Result<(Recovery, Tail), StorageError> {
    let unfinished = take_unfinished(&mut segments, storage_id)?;
    let Some((oldest, _)) = segments.split_first() else {
        return Err(no_segments(files));
    };

    let mut headers = Vec::new();
    for segment in &segments {
        let header = segment.header(storage_id)?;
        headers.push(header.map_err(|what| segment.corrupt(0, None, what.to_owned()))?);
    }

    let mut replay = Replay::new(&headers[0]);
    let mut chain = Chain { next_seq: oldest.name.first_seq, previous: headers[0].previous };
    let mut scanned = None;
    let mut last_frames = Vec::new();

    for (at, (segment, header)) in segments.iter().zip(&headers).enumerate() {
        replay.index.add_segment(segment.clone());
        let end = read_segment(segment, header, &mut chain, &mut replay)?;
        let next = segments.get(at + 1).map(|next| next.name).or(unfinished);
        if let Some(next) = next {
            check_next_segment(segment, &end, next, &chain, &replay)?;
        }

        if let Some(header) = headers.get(at + 1)
            && (header.previous != chain.previous || !replay.matches(header))
        {
            let what = "its header contradicts the segments before it".to_owned();
            return Err(segments[at + 1].corrupt(0, Some(replay.last_index()), what));
        }
        last_frames.push(end.last.0);
        scanned = Some((segment, end));
    }

    let (segment, end) = scanned.expect("segments is not empty");

    let cut_off = check_rest(segment, &end, &replay)?;
    if chain.next_seq <= synced {
        let what = format!(
            "{}; frame {} is missing, and frames up to {synced} were synced",
            end.damage.unwrap_or("the segment ends"),
            chain.next_seq
        );
        return Err(segment.corrupt(end.offset, Some(replay.last_index().next()), what));
    }

    let hard_state = replay.hard_state;
    let (log, index) = replay.finish().map_err(|broken| match broken {
        BrokenLog::UnknownKind(_) => StorageError::BrokenLog { file: files.describe(""), broken },
        _ => oldest.corrupt(0, None, format!("{broken}; a segment is missing")),
    })?;

    let cut_off_bytes = cut_off.map_or(0, |(from, to)| to - from);
    let recovered = Recovery {
        hard_state,
        log,
        index,
        segments,
        last_frames,
        end: end.offset,
        chain,
        has_marker: end.has_marker,
        cut_off_bytes,
    };
    Ok((recovered, Tail { end, cut_off, unfinished, purged: Vec::new() }))
}

/// Lists the segments in a directory, in order.
pub(super) fn list(files: &dyn Files) -> Result<Vec<SegmentName>, StorageError> {
    let names =
        files.list("").map_err(|error| StorageError::io("list", files.describe(""), error))?;
    let mut names: Vec<_> =
        names.iter().filter_map(|name| SegmentName::from_file_name(name)).collect();
    names.sort();
    Ok(names)
}

/// Whether a segment has nothing after its header.
pub(super) fn has_no_frames(segment: &SegmentFile) -> Result<bool, StorageError> {
    Ok(segment.rest(0)?.frame.is_none())
}

/// Opens all segments in a directory, in order.
pub(super) fn open_all(files: &dyn Files) -> Result<Vec<SegmentFile>, StorageError> {
    list(files)?.into_iter().map(|name| SegmentFile::open(files, name)).collect()
}

/// Removes the last segment from the list if its creation did not finish: its header is incomplete,
/// it has no frames, and there is an older segment.
fn take_unfinished(
    segments: &mut Vec<SegmentFile>,
    storage_id: u64,
) -> Result<Option<SegmentName>, StorageError> {
    if segments.len() < 2 {
        return Ok(None);
    }
    let last = &segments[segments.len() - 1];
    let Err(what) = last.header(storage_id)? else { return Ok(None) };
    if !has_no_frames(last)? {
        return Err(last.corrupt(0, None, format!("{what}, but frames follow it")));
    }
    Ok(segments.pop().map(|segment| segment.name))
}

fn read_segment(
    segment: &SegmentFile,
    header: &SegmentHeader,
    chain: &mut Chain,
    replay: &mut Replay,
) -> Result<ChainEnd, StorageError> {
    let header_length = header.encode().len() as u64;
    segment.scan(header_length, chain, |offset, frame| {
        let index = Some(replay.last_index().next());
        let corrupt = |what: &str| segment.corrupt(offset, index, what.to_owned());
        let writes = decode_payload(&frame.payload).map_err(corrupt)?;
        let location = Location { segment: segment.name.first_seq, offset, write_index: 0 };
        replay.apply(&writes, location).map_err(|broken| corrupt(&broken.to_string()))
    })
}

/// Checks that no frame is missing between the end of a segment and the start of the next one. A
/// crash cannot explain such a gap, because all earlier frames are synced before a segment is
/// created.
fn check_next_segment(
    segment: &SegmentFile,
    end: &ChainEnd,
    next: SegmentName,
    chain: &Chain,
    replay: &Replay,
) -> Result<(), StorageError> {
    if chain.next_seq == next.first_seq {
        return Ok(());
    }
    let what = format!(
        "{}; frame {} is missing, and the next segment begins with frame {}",
        end.damage.unwrap_or("the segment ends"),
        chain.next_seq,
        next.first_seq
    );
    Err(segment.corrupt(end.offset, Some(replay.last_index().next()), what))
}

/// Checks the rest of a segment after its last valid frame, and returns the range that must be
/// zeroed. Fails if a later frame is intact, because that proves that the corrupt frame before it
/// was synced.
fn check_rest(
    segment: &SegmentFile,
    end: &ChainEnd,
    replay: &Replay,
) -> Result<Option<(u64, u64)>, StorageError> {
    let marker = if end.has_marker { SECTOR } else { 0 };
    let rest = segment.rest(end.offset + marker)?;
    match rest.frame {
        None => Ok(rest.nonzero),
        Some(at) => {
            let what = format!(
                "{}, but a later write at byte {at} proves that it was synced",
                end.damage.unwrap_or("a frame is missing")
            );
            Err(segment.corrupt(end.offset, Some(replay.last_index().next()), what))
        }
    }
}

/// Rewrites the last frame of the last segment, and zeroes what follows it.
fn repair(
    segment: &SegmentFile,
    end: &ChainEnd,
    nonzero: Option<(u64, u64)>,
) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("repair", segment.path.clone(), error);
    let (offset, length) = end.last;
    rewrite(segment, offset, length)?;
    if let Some((mut from, to)) = nonzero {
        let zeros = vec![0; ZEROS];
        while from < to {
            let length = (to - from).min(ZEROS as u64);
            segment.file.write_at(from, &zeros[..length as usize]).map_err(failed)?;
            from += length;
        }
    }

    // The file's length may not be durable either, so rewrite the last sector too.
    rewrite(segment, segment.length - SECTOR, SECTOR)?;
    segment.file.sync().map_err(failed)
}

/// Reads a range and writes it back.
fn rewrite(segment: &SegmentFile, offset: u64, length: u64) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("repair", segment.path.clone(), error);
    let mut bytes = vec![0; length as usize];
    segment.file.read_at(offset, &mut bytes).map_err(failed)?;
    segment.file.write_at(offset, &bytes).map_err(failed)
}

/// Removes `segment`, if it is given. The directory is synced in either case, because the previous
/// process may have been killed before it synced the directory.
pub(super) fn remove_segment(
    files: &dyn Files,
    segment: Option<SegmentName>,
) -> Result<(), StorageError> {
    if let Some(name) = segment {
        let file = name.file_name();
        files
            .remove(&file)
            .map_err(|error| StorageError::io("remove", files.describe(&file), error))?;
    }
    files.sync_dir("").map_err(|error| StorageError::io("sync", files.describe(""), error))
}

fn no_segments(files: &dyn Files) -> StorageError {
    StorageError::Corrupt {
        file: files.describe(""),
        offset: 0,
        index: Some(Index::ZERO),
        what: "the directory has an identity, but no segments".to_owned(),
        advice: StorageError::REPLACE_MEMBER,
    }
}

/// The state of the log during replay.
///
/// The oldest segment may start in the middle of the log, because earlier entries were purged or
/// replaced. Entries are therefore only collected at first. Once the base is known,
/// [`Replay::finish`] checks that they form a valid log.
pub(super) struct Replay {
    pub(super) hard_state: HardState,
    pub(super) index: LogIndex,
    /// The position before the first entry of the log, and the cluster membership as of that
    /// position.
    base: SnapshotMeta,
    last: LogId,
    /// The first entry whose frame still exists. Earlier entries were in removed segments.
    first: Option<Index>,
    /// The first index of each term, and the term.
    term_starts: Vec<(Index, Term)>,
    /// The entries other than commands and no-ops, such as membership changes. These are the only
    /// entries whose payloads the log summary needs.
    special: Vec<Entry>,
    sizes: LogSizes,
}

impl Replay {
    /// Starts a replay with the hard state and the log positions from the oldest segment's header.
    pub(super) fn new(header: &SegmentHeader) -> Replay {
        let mut index = LogIndex::default();
        index.reset(header.last.index);

        Replay {
            hard_state: header.hard_state,
            index,
            base: header.base.clone(),
            last: header.last,
            first: None,
            term_starts: Vec::new(),
            special: Vec::new(),
            sizes: LogSizes::default(),
        }
    }

    /// The index of the last entry of the log, as of the frames replayed so far.
    pub(super) fn last_index(&self) -> Index {
        self.last.index
    }

    /// Whether the header of a later segment agrees with the frames before it.
    pub(super) fn matches(&self, header: &SegmentHeader) -> bool {
        (header.hard_state, header.last, &header.base) == (self.hard_state, self.last, &self.base)
    }

    /// Applies the writes of a frame.
    pub(super) fn apply(
        &mut self,
        writes: &[DecodedWrite<'_>],
        location: Location,
    ) -> Result<(), BrokenLog> {
        for (write_index, write) in writes.iter().enumerate() {
            match write {
                DecodedWrite::HardState(hard_state) => self.hard_state = *hard_state,
                DecodedWrite::Append(entries) => {
                    self.append(entries, Location { write_index, ..location })?
                }
                DecodedWrite::Purge(meta) => {
                    self.base = meta.clone();
                    self.sizes.purge(meta.position.index, self.last.index);
                }
                DecodedWrite::Reset(meta) => {
                    self.base = meta.clone();
                    self.last = meta.position;
                    self.first = None;
                    self.term_starts.clear();
                    self.special.clear();
                    self.sizes = LogSizes::default();
                    self.index.reset(meta.position.index);
                }
            }
        }

        let has_entries = writes.iter().any(|write| match write {
            DecodedWrite::Append(entries) => !entries.is_empty(),
            _ => false,
        });
        if has_entries {
            self.sizes.add_write_overhead();
        }

        Ok(())
    }

    /// Returns the log summary and the index of its entries.
    pub(super) fn finish(mut self) -> Result<(LogSummary, LogIndex), BrokenLog> {
        let base = self.base.position.index;
        let gap = |found| Err(BrokenLog::Gap { last: base, found });
        if self.last.index < base {
            return gap(self.last.index);
        }

        let mut log = LogSummary::new(self.base);
        if self.last.index > base {
            match self.first {
                Some(first) if first <= base.next() => {}
                Some(first) => return gap(first),
                None => return gap(self.last.index),
            }
        }

        let mut special =
            self.special.into_iter().skip_while(|entry| entry.index <= base).peekable();
        let mut start = 0;
        for index in (base.0 + 1..=self.last.index.0).map(Index) {
            while self.term_starts.get(start + 1).is_some_and(|next| next.0 <= index) {
                start += 1;
            }

            let entry = match special.next_if(|entry| entry.index == index) {
                Some(entry) => entry,
                // A command or a no-op. The summary uses only its term and its index.
                None => Entry {
                    term: self.term_starts[start].1,
                    index,
                    kind: EntryKind::COMMAND,
                    format: 0,
                    payload: Bytes::new(),
                    request: None,
                },
            };
            log.append(&entry)?;
        }

        self.index.purge(base);
        Ok((log.with_sizes(self.sizes), self.index))
    }

    fn append(&mut self, entries: &[RawEntry<'_>], location: Location) -> Result<(), BrokenLog> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        if first.index > self.last.index.next() {
            return Err(BrokenLog::Gap { last: self.last.index, found: first.index });
        }

        self.term_starts.retain(|start| start.0 < first.index);
        self.special.retain(|entry| entry.index < first.index);
        self.sizes.truncate(first.index);
        if self.first.is_none_or(|known| known > first.index) {
            self.first = Some(first.index);
        }

        let mut before = first.index.prev();
        for entry in entries {
            if entry.index != before.next() {
                return Err(BrokenLog::Gap { last: before, found: entry.index });
            }
            if self.term_starts.last().is_none_or(|start| start.1 != entry.term) {
                self.term_starts.push((entry.index, entry.term));
            }
            if entry.kind != EntryKind::COMMAND && entry.kind != EntryKind::NOOP {
                self.special.push(entry.to_entry());
            }
            self.sizes.push(entry.index, entry.size());
            before = entry.index;
        }

        self.last = LogId { term: last.term, index: last.index };
        self.index.append(first.index, last.index, location);
        Ok(())
    }
}
