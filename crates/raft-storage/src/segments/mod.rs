//! A write-ahead log in segment files.
//!
//! The log is a sequence of segments, which are preallocated files of a fixed length. Each group of
//! writes becomes one frame and costs one fsync. A frame is written only after the previous one is
//! durable.
//!
//! ```text
//!   identity   lock   progress
//!   0000000000000001-6b1f….seg   [header][frame 1][frame 2]…[frame 812]
//!   000000000000032d-90c4….seg   [header][frame 813][frame 814][marker]000000
//! ```
//!
//! **Torn writes.** After each fsync, the frame's sequence number is written to `progress`. When
//! there is nothing to write, [`LogStore::idle`] writes a marker after the last frame, which the
//! next frame overwrites.
//!
//! Recovery truncates the last frame if it is incomplete and there is no evidence that it was
//! synced. The evidence is a later frame, marker or segment, or the frame's number in `progress`.
//! Any other corruption fails recovery with an error that names the file, the byte offset and the
//! affected entry.
//!
//! Neither the marker nor `progress` is synced. So recovery can truncate a synced frame, but only
//! if two faults coincide: power fails before the kernel has written the marker or `progress` to
//! disk, and the last frame is also corrupted.
//!
//! **Why this is safe.** Each frame starts at a sector boundary, and `progress` is a separate file,
//! so one bad block cannot destroy both a frame and the evidence that it was synced. Frames are
//! chained by sequence number and checksum. Segment ids are random, so an entry's payload cannot be
//! mistaken for a frame. Space is never reused: the tail is followed by zeros, and recovery zeroes
//! whatever it truncates before the first append.
//!
//! **Removing segments.** Each segment header repeats the hard state and the base of the log (the
//! position before its first entry), so a segment can be removed as soon as it holds no live entry.
//! Segments are removed oldest first, and each removal is synced before the next. Their space is
//! freed gradually ([`Files::remove_gradually`]), because freeing a lot at once would delay the
//! log's fsyncs.
//!
//! **Lost files.** After each fsync, the store checks that the segment still has its name and its
//! previous frame. A segment that has only lost its name is copied back from the open file.
//!
//! After a failed write the store rejects all further writes.
//!
//! `docs/storage-format.md` describes the format, and tests compare it with recorded bytes.

mod buffered;
mod frame;
mod reader;
mod recovery;
mod restore;
mod salvage;
mod segment;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::sync::Arc;

use balsa_raft_core::{HardState, Index, LogSummary, NodeId, SnapshotMeta, planted};

use self::frame::{FrameHeader, MAX_PAYLOAD_BYTES, WritePart, split_into_frames};
use self::reader::{LiveReader, Location, LogIndex, SharedIndex};
use self::recovery::Recovery;
use self::salvage::Salvage;
use self::segment::{Chain, SegmentFile, SegmentHeader, SegmentName};
use crate::error::StorageError;
use crate::files::tracked::{Sample, is_missing};
use crate::files::{Files, scaled};
use crate::log_factory::{LogDirectory, LogFactory, LogLoss, ReadOnlyLog, SalvagedLog};
use crate::log_files::LogFilesWriter;
use crate::log_store::{LogReader, LogStore, LogWrite, RecoveredLog, check_entry_sizes};
use crate::progress::{LogProgress, ProgressFile};

pub use self::frame::SECTOR;

/// The sequence number of a log's first frame.
const FIRST_SEQ: u64 = 1;

/// The maximum length of the first segment. Each later segment is twice as long as the previous
/// one, up to the configured length, so that a log with few entries takes little space.
const FIRST_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// A segment is capped at the size of the file system divided by this number. Preallocating a
/// segment then uses at most about a third of the space that a node keeps free by default.
const SEGMENT_DIVISOR: u64 = 64;

/// Opens a node's log as a [`SegmentLog`]. This is the default.
#[derive(Clone, Copy, Debug)]
pub struct SegmentLogFactory {
    /// The length to which segments grow, in bytes; 64 MiB by default. They stay [shorter](scaled)
    /// on a small disk.
    pub segment_bytes: u64,
}

impl SegmentLogFactory {
    /// The name of the store.
    pub const NAME: &'static str = "segments";

    fn segment_bytes(&self, directory: &LogDirectory) -> u64 {
        scaled(&*directory.files, self.segment_bytes, SEGMENT_DIVISOR)
    }
}

impl Default for SegmentLogFactory {
    fn default() -> SegmentLogFactory {
        SegmentLogFactory { segment_bytes: SegmentsConfig::SEGMENT_BYTES }
    }
}

impl LogFactory for SegmentLogFactory {
    fn name(&self) -> &str {
        SegmentLogFactory::NAME
    }

    fn create(
        &self,
        directory: &mut LogDirectory,
        bootstrap: &SnapshotMeta,
    ) -> Result<(), StorageError> {
        let segment_bytes = self.segment_bytes(directory);
        create_log(directory, bootstrap, segment_bytes)
    }

    fn open(&self, directory: LogDirectory) -> Result<Box<dyn LogStore>, StorageError> {
        let segment_bytes = self.segment_bytes(&directory);
        Ok(Box::new(SegmentLog::recover(directory, segment_bytes)?))
    }

    /// Opens the log without changing it. A torn last group is skipped instead of truncated.
    fn open_read_only(&self, directory: &LogDirectory) -> Result<ReadOnlyLog, StorageError> {
        let files = &*directory.files;
        let storage_id = directory.id.storage_id;
        let LogProgress { synced, committed } = ProgressFile::open(files, storage_id)?.current();
        let (Recovery { hard_state, log, index, cut_off_bytes, .. }, _) =
            recovery::scan(files, storage_id, synced)?;
        Ok(read_only(RecoveredLog { hard_state, log, committed, cut_off_bytes }, index))
    }

    fn rescue(
        &self,
        directory: &LogDirectory,
    ) -> Result<(ReadOnlyLog, Option<LogLoss>), StorageError> {
        let damage = match self.open_read_only(directory) {
            Err(damage @ StorageError::Corrupt { .. }) => damage,
            opened => return Ok((opened?, None)),
        };

        let files = &*directory.files;
        let storage_id = directory.id.storage_id;
        let LogProgress { synced, committed } = ProgressFile::open(files, storage_id)?.current();

        // If the segments alone form an intact log, the only problem is that it was once longer.
        let (recovery, _) =
            recovery::scan_without_end(files, storage_id, synced).map_err(|_| damage)?;
        let Recovery { hard_state, log, index, cut_off_bytes, .. } = recovery;
        let recovered = RecoveredLog { hard_state, log, committed, cut_off_bytes };
        Ok((read_only(recovered, index), Some(LogLoss::Tail { committed })))
    }

    fn salvage(
        &self,
        directory: &LogDirectory,
        start: &SnapshotMeta,
    ) -> Result<Option<SalvagedLog>, StorageError> {
        let files = &*directory.files;
        let storage_id = directory.id.storage_id;
        let LogProgress { synced, committed } = ProgressFile::open(files, storage_id)?.current();
        let salvage = Salvage::read(files, storage_id, start)?;

        let is_complete = salvage.is_complete(synced);
        let Salvage { log, index, .. } = salvage;
        let hard_state = HardState { term: log.last().term, vote: None };
        let recovered = RecoveredLog { hard_state, log, committed, cut_off_bytes: 0 };
        Ok(Some(SalvagedLog { log: read_only(recovered, index), is_complete }))
    }

    fn forget_lost_tail(&self, directory: &LogDirectory) -> Result<(), StorageError> {
        let files = &*directory.files;
        let storage_id = directory.id.storage_id;
        let synced = ProgressFile::open(files, storage_id)?.current().synced;
        let (_, leftovers) = recovery::scan_without_end(files, storage_id, synced)?;
        for segment in leftovers.into_iter().rev() {
            recovery::remove_segment(files, Some(segment))?;
        }
        ProgressFile::remove(files)
    }
}

fn read_only(mut recovered: RecoveredLog, index: LogIndex) -> ReadOnlyLog {
    let log = &recovered.log;
    recovered.committed = recovered.committed.clamp(log.base().index, log.last().index);
    ReadOnlyLog { recovered, reader: Arc::new(SharedIndex::new(index)) }
}

/// The configuration of a [`SegmentLog`] that is opened without a node.
#[derive(Clone, Debug)]
pub struct SegmentsConfig {
    /// The node that the log belongs to.
    pub node: NodeId,
    /// The cluster of the node.
    pub cluster: u64,
    /// A fresh random number for each start, from which the directory and segment ids are derived.
    pub seed: u64,
    /// The length to which segments grow, in bytes. A segment is longer if a single group needs it.
    pub segment_bytes: u64,
    /// The position after which a new log starts. Ignored for an existing log.
    pub bootstrap: SnapshotMeta,
}

impl SegmentsConfig {
    /// The default of [`SegmentsConfig::segment_bytes`].
    pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;

    /// A configuration with the default segment length.
    pub fn new(node: NodeId, cluster: u64, seed: u64, bootstrap: SnapshotMeta) -> SegmentsConfig {
        let segment_bytes = SegmentsConfig::SEGMENT_BYTES;
        SegmentsConfig { node, cluster, seed, segment_bytes, bootstrap }
    }
}

/// A [`LogStore`] in segment files; see the [module](self).
pub struct SegmentLog {
    directory: LogDirectory,
    segment_bytes: u64,
    recovered: RecoveredLog,
    hard_state: HardState,
    log: LogSummary,
    index: SharedIndex,
    /// All segments, in order. The last one is the active segment.
    segments: Vec<SegmentFile>,
    /// The offset of the next frame in the last segment.
    end: u64,
    /// The sequence number and checksum that link the next frame to the last one.
    chain: Chain,
    /// Whether there is an idle marker at the end.
    has_marker: bool,
    /// Tracks the same files as `segments`, in the same order.
    files: LogFilesWriter,
    /// The commit index to record in the next update of `progress`.
    committed: Index,
    failed: bool,
    buffer: Vec<u8>,
}

impl SegmentLog {
    /// Opens or creates the log in a directory. A torn last group is truncated unless there is
    /// evidence that it was synced. The recovered state is durable on return.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use, belongs to another node or cluster,
    /// or has an unsupported format. [`StorageError::Corrupt`] or [`StorageError::BrokenLog`] if
    /// data that may have been synced is missing or corrupt. [`StorageError::Io`] if an I/O
    /// operation fails.
    pub fn open(files: Arc<dyn Files>, config: SegmentsConfig) -> Result<SegmentLog, StorageError> {
        let SegmentsConfig { node, cluster, seed, segment_bytes, bootstrap } = config;
        let directory = LogDirectory::open(files, node, cluster, seed, |directory| {
            create_log(directory, &bootstrap, segment_bytes)
        })?;
        SegmentLog::recover(directory, segment_bytes)
    }

    /// The random id of the directory, chosen when it was created.
    pub fn storage_id(&self) -> u64 {
        self.directory.id.storage_id
    }

    fn recover(directory: LogDirectory, segment_bytes: u64) -> Result<SegmentLog, StorageError> {
        let files = &*directory.files;
        let storage_id = directory.id.storage_id;
        let mut progress = ProgressFile::open(files, storage_id)?;
        let LogProgress { synced, committed } = progress.current();
        let Recovery {
            hard_state,
            log,
            mut index,
            segments,
            last_frames,
            end,
            chain,
            has_marker,
            cut_off_bytes,
        } = recovery::recover(files, storage_id, synced)?;
        index.next_seq = chain.next_seq;
        let last_frame = chain.next_seq - 1;
        planted!(MarksEndOnlyAfterWrite, let last_frame = synced);

        progress.raise(files, LogProgress { synced: last_frame, committed })?;
        restore::remove_unfinished(files).map_err(|error| {
            StorageError::io("remove", files.describe(restore::TEMPORARY), error)
        })?;
        let tracked =
            segments.iter().zip(last_frames).map(|(file, last)| file.track(files, Some(last)));
        let files = LogFilesWriter::new(&directory, progress, tracked.collect::<Result<_, _>>()?)?;

        let committed = committed.clamp(log.base().index, log.last().index);
        let mut store = SegmentLog {
            directory,
            segment_bytes,
            recovered: RecoveredLog { hard_state, log: log.clone(), committed, cut_off_bytes },
            hard_state,
            log,
            index: SharedIndex::new(index),
            segments,
            end,
            chain,
            has_marker,
            files,
            committed,
            failed: false,
            buffer: Vec::new(),
        };

        store.remove_unused_segments()?;
        Ok(store)
    }

    /// Runs a step that writes to disk. After one error, all later steps are rejected.
    fn guarded(
        &mut self,
        step: impl FnOnce(&mut SegmentLog) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::rejected_after_error(self.directory.files.describe("")));
        }
        let done = step(self);
        self.failed = done.is_err();
        if self.failed {
            self.files.on_failed_write();
        }
        done
    }

    fn write_group(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        check_entry_sizes(group).map_err(|why| self.invalid_input(why))?;

        for parts in split_into_frames(group, MAX_PAYLOAD_BYTES) {
            self.write_frame(&parts)?;
        }

        self.note_progress()?;
        self.remove_unused_segments()
    }

    fn write_frame(&mut self, parts: &[WritePart<'_>]) -> Result<(), StorageError> {
        let mut bytes = std::mem::take(&mut self.buffer);
        frame::begin(&mut bytes);
        parts.iter().for_each(|part| part.put(&mut bytes));

        let length = frame::padded_length(frame::payload_length(&bytes));
        let first_seq = self.active().name.first_seq;
        let is_suspect =
            self.index.lock().suspect_segment == Some(first_seq) && first_seq < self.chain.next_seq;
        // There must always be space for a marker after the frame.
        if is_suspect || self.end + length + SECTOR > self.active().length {
            self.begin_segment(length)?;
        }

        for part in parts {
            self.apply(part)?;
        }

        let header = FrameHeader { seq: self.chain.next_seq, ..self.marker_header() };
        let checksum = frame::finish(&mut bytes, &header);
        let active = self.active();
        let failed = |error| StorageError::io("write", active.path.clone(), error);
        active.file.write_at(self.end, &bytes).map_err(failed)?;

        self.sync_group()?;
        self.check_last_write(&bytes);
        self.publish(parts);

        self.end += length;
        self.chain = Chain { next_seq: header.seq + 1, previous: checksum };
        self.has_marker = false;
        self.buffer = bytes;

        Ok(())
    }

    /// Records which frames are synced and which entries are committed.
    fn note_progress(&mut self) -> Result<(), StorageError> {
        let synced = self.chain.next_seq - 1;
        let committed = self.log.last().index;
        let committed = committed.min(self.committed);
        self.files.note_progress(LogProgress { synced, committed })
    }

    /// Syncs the group that was just written, so that it can be reported as durable.
    fn sync_group(&self) -> Result<(), StorageError> {
        planted!(SkipsSync, return Ok(()));
        let active = self.active();
        active.file.sync().map_err(|error| StorageError::io("sync", active.path.clone(), error))
    }

    /// Checks that a restart would find the frame that was just synced.
    fn check_last_write(&mut self, frame: &[u8]) {
        let bytes = *frame.first_chunk().expect("a frame fills a sector");
        let mut tracked = self.files.shared.tracked();
        let active = tracked.data.last_mut().expect("a log has a segment to write to");
        let is_in_place =
            active.on_write(&*self.directory.files, Sample { offset: self.end, bytes });
        drop(tracked);
        self.files.is_in_doubt |= !is_in_place;
    }

    /// Fails if the path of the log now leads to another directory, in which no segment may be
    /// created or removed. Also checks the active segment once more, before the log moves on.
    fn check_directory(&mut self) -> Result<(), StorageError> {
        let shared = &self.files.shared;
        let active = shared.tracked().data.last().cloned();
        if active.is_some_and(|active| active.verify(&*shared.files).is_ok()) {
            return Ok(());
        }
        self.files.is_in_doubt = true;
        match shared.verify_directory() {
            Err(error) if error.is_damage() => Err(error),
            _ => Ok(()),
        }
    }

    fn write_marker(&mut self) -> Result<(), StorageError> {
        if self.has_marker {
            return Ok(());
        }
        let marker = frame::marker(&self.marker_header());
        let active = self.active();
        active
            .file
            .write_at(self.end, &marker)
            .map_err(|error| StorageError::io("write", active.path.clone(), error))?;
        self.has_marker = true;
        Ok(())
    }

    /// Builds the header of the idle marker, which records that the last frame was synced.
    fn marker_header(&self) -> FrameHeader {
        let durable = self.chain.next_seq - 1;
        let segment = self.active().name.id;
        FrameHeader { segment, seq: durable, durable, previous: self.chain.previous }
    }

    /// Applies a write to the log summary, or rejects it as invalid.
    fn apply(&mut self, part: &WritePart<'_>) -> Result<(), StorageError> {
        match part {
            WritePart::HardState(hard_state) => self.hard_state = **hard_state,
            WritePart::Append([]) => {
                return Err(self.invalid_input("an append without entries".to_owned()));
            }
            WritePart::Append(entries) => {
                for entry in *entries {
                    self.log.append(entry).map_err(|broken| StorageError::BrokenLog {
                        file: self.directory.files.describe(""),
                        broken,
                    })?;
                }
            }
            WritePart::Purge(meta) => {
                if !self.log.holds(meta.position) {
                    return Err(
                        self.invalid_input(format!("the log does not contain {}", meta.position))
                    );
                }
                self.log.purge(meta.position.index);
            }
            WritePart::Reset(meta) => self.log = LogSummary::new((*meta).clone()),
        }
        Ok(())
    }

    /// Makes a durable frame visible to the readers.
    fn publish(&self, parts: &[WritePart<'_>]) {
        let segment = self.active().name.first_seq;
        let offset = self.end;
        let mut index = self.index.lock();
        index.next_seq = self.chain.next_seq + 1;

        for (write_index, part) in parts.iter().enumerate() {
            match part {
                WritePart::Append([first, .., last]) | WritePart::Append([first @ last]) => {
                    let location = Location { segment, offset, write_index };
                    index.append(first.index, last.index, location);
                }
                WritePart::Append([]) | WritePart::HardState(_) => {}
                WritePart::Purge(meta) => index.purge(meta.position.index),
                WritePart::Reset(meta) => index.reset(meta.position.index),
            }
        }
    }

    /// Durably creates a new active segment with room for a frame of `frame_length` bytes.
    fn begin_segment(&mut self, frame_length: u64) -> Result<(), StorageError> {
        self.check_directory()?;

        let base = self.log.base().index;
        let mut header = SegmentHeader {
            storage_id: self.storage_id(),
            name: SegmentName { first_seq: self.chain.next_seq, id: self.directory.random.bits() },
            length: 0,
            previous: self.chain.previous,
            hard_state: self.hard_state,
            last: self.log.last(),
            base: self.log.meta_at(base).expect("a log knows its base"),
        };

        let header_length = header.encode().len() as u64;
        let length = self.segment_bytes.min(self.active().length.saturating_mul(2));
        header.length = length.max(header_length + frame_length + SECTOR).next_multiple_of(SECTOR);

        let segment = create_segment(&*self.directory.files, &header)?;
        let tracked = segment.track(&*self.directory.files, None)?;
        self.files.shared.tracked().data.push(tracked);
        self.index.lock().add_segment(segment.clone());
        self.segments.push(segment);
        self.end = header_length;
        self.has_marker = false;
        Ok(())
    }

    /// Removes the segments before the first one that holds a live entry. Each removal is synced
    /// before the next, so that a crash never leaves a gap.
    fn remove_unused_segments(&mut self) -> Result<(), StorageError> {
        let active = self.active().name.first_seq;
        let oldest = self.index.lock().oldest_segment().unwrap_or(active);
        let count = self.segments.partition_point(|segment| segment.name.first_seq < oldest);
        if count == 0 {
            return Ok(());
        }

        self.check_directory()?;
        self.index.lock().remove_segments_before(oldest);
        self.files.shared.tracked().data.drain(..count);
        for segment in self.segments.drain(..count) {
            let failed = |error| StorageError::io("remove", segment.path.clone(), error);
            match self.directory.files.remove_gradually(&segment.name.file_name(), segment.file) {
                Err(error) if is_missing(&error) => {}
                removed => removed.map_err(failed)?,
            }
            self.directory.files.sync_dir("").map_err(failed)?;
        }

        Ok(())
    }

    fn active(&self) -> &SegmentFile {
        self.segments.last().expect("a log has a segment to write to")
    }

    fn invalid_input(&self, what: String) -> StorageError {
        let source = io::Error::new(io::ErrorKind::InvalidInput, what);
        StorageError::io("write", self.directory.files.describe(""), source)
    }
}

impl fmt::Debug for SegmentLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentLog")
            .field("directory", &self.directory)
            .field("last", &self.log.last())
            .field("committed", &self.committed)
            .field("failed", &self.failed)
            .field("segments", &self.segments.len())
            .finish_non_exhaustive()
    }
}

impl LogStore for SegmentLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        self.guarded(|store| store.write_group(group))
    }

    fn may_have_lost_files(&self) -> bool {
        self.files.is_in_doubt
    }

    fn restore_files(&mut self) -> Result<Option<String>, StorageError> {
        let segments = self.restore_segments()?;
        Ok(segments.or(self.files.restore_metadata()?))
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        planted!(MarksEndOnlyAfterWrite if self.buffer.is_empty(), return Ok(()));
        self.guarded(|store| {
            store.write_marker()?;
            store.note_progress()
        })
    }

    fn note_committed(&mut self, index: Index) -> Result<(), StorageError> {
        self.committed = self.committed.max(index);
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(LiveReader {
            index: self.index.clone(),
            files: Arc::clone(&self.files.shared),
            storage_id: self.directory.id.storage_id,
        })
    }

    fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.length).sum()
    }
}

/// Creates the first segment, after removing any segment that an interrupted attempt has left
/// behind.
fn create_log(
    directory: &mut LogDirectory,
    bootstrap: &SnapshotMeta,
    segment_bytes: u64,
) -> Result<(), StorageError> {
    let files = &*directory.files;
    for name in recovery::list(files)? {
        let segment = SegmentFile::open(files, name)?;
        if name.first_seq != FIRST_SEQ || !recovery::has_no_frames(&segment)? {
            let what = "it holds a log, but the identity file is missing".to_owned();
            return Err(segment.corrupt(0, None, what));
        }
        let failed = |error| StorageError::io("remove", segment.path.clone(), error);
        files.remove(&name.file_name()).map_err(failed)?;
        files.sync_dir("").map_err(failed)?;
    }

    let mut header = SegmentHeader {
        storage_id: directory.id.storage_id,
        name: SegmentName { first_seq: FIRST_SEQ, id: directory.random.bits() },
        length: 0,
        previous: 0,
        hard_state: HardState::default(),
        last: bootstrap.position,
        base: bootstrap.clone(),
    };

    let length = segment_bytes.min(FIRST_SEGMENT_BYTES);
    header.length = length.max(header.encode().len() as u64).next_multiple_of(SECTOR);
    create_segment(files, &header).map(drop)
}

/// Durably creates a segment with its header.
fn create_segment(files: &dyn Files, header: &SegmentHeader) -> Result<SegmentFile, StorageError> {
    let name = header.name.file_name();
    let path = files.describe(&name);
    let failed = |operation, error| StorageError::io(operation, path.clone(), error);
    let file = files.create(&name).map_err(|error| failed("create", error))?;
    file.disable_readahead();
    file.preallocate(header.length).map_err(|error| failed("preallocate", error))?;
    file.write_at(0, &header.encode()).map_err(|error| failed("write", error))?;
    file.sync().map_err(|error| failed("sync", error))?;
    files.sync_dir("").map_err(|error| failed("sync the directory of", error))?;
    Ok(SegmentFile { name: header.name, file, path, length: header.length })
}
