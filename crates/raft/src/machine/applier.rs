//! Runs a state machine on raw log entries.
//!
//! A snapshot has two files: the bytes that the state machine writes, and the rows of the
//! [`ReplyTable`]. For a [`FileStateMachine`](super::FileStateMachine), a marker and
//! [the state's own files](snapshot_files) take the place of those bytes.

use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, TryLockError};

use balsa_panics::lock;
use balsa_raft_core::{Entry, Index, LogId, SnapshotMeta, planted};
use balsa_raft_storage::{
    RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource, StorageError, Validator,
};
use bytes::{Buf, Bytes};

use super::checks::{SnapshotHealth, StateChecks};
use super::reply_table::{Outcome, ReplyTable};
use super::session::{FORMAT, Header, MARK_FORMAT};
use super::snapshot::InvalidState;
use super::snapshot_files::{self, CapturedFiles, MARKER_FILE};
use super::{AnyProgram, AnyState, BoxError, Damaged, Release, Row, SnapshotWriter, decode};
use crate::pipe;

const STATE_FILE: &str = "replicated-state";
/// The snapshot file that holds the reply table and the version of the data. It is written first,
/// so that a reader can check the version before it replaces its state.
const TABLE_FILE: &str = "replicated-rows";
/// How many bytes of a snapshot are read or written at a time.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// Wraps the user's state machine and its reply table, and implements [`RawStateMachine`] for the
/// Raft driver.
pub(crate) struct Applier {
    state: Box<dyn AnyState>,
    program: Arc<dyn AnyProgram>,
    pub(crate) checks: StateChecks,
    /// Held while a snapshot is written, so that only one snapshot is written at a time.
    snapshot_turn: Arc<Mutex<()>>,
    table: ReplyTable,
    /// The applied index at the last flush.
    flushed: Index,
    install_unfinished: bool,
}

impl Applier {
    /// Rebuilds the reply table from the rows that the state machine has stored.
    ///
    /// A state machine that has applied nothing starts from `bootstrap`.
    ///
    /// `newest_snapshot` is the last log entry that the node's newest snapshot covers. If the state
    /// is at exactly that position, it is treated as just installed, so that recovery checks
    /// whether the log still has to be reset.
    ///
    /// # Errors
    ///
    /// Fails if the state machine fails, if it does not return the rows that it was given, or if
    /// this program does not support the version or the codec of the data.
    pub(crate) fn open(
        state: Box<dyn AnyState>,
        program: Arc<dyn AnyProgram>,
        bootstrap: SnapshotMeta,
        newest_snapshot: Option<LogId>,
    ) -> Result<Applier, StorageError> {
        let release = program.release();
        let rows =
            if release.is_in_memory { Vec::new() } else { state.rows().map_err(failed("read"))? };
        let stored = (!rows.is_empty()).then(|| ReplyTable::from_rows(rows).map_err(invalid_rows));
        let stored = stored.transpose()?.filter(|table| table.applied.position.index > Index::ZERO);
        let table = stored.unwrap_or_else(|| ReplyTable::new(bootstrap));

        if let Some(data) = table.data_version() {
            release.check_knows(data).map_err(rejected("the state machine"))?;
        }

        // There is no stored flag for an unfinished install. Instead, a state that is at exactly
        // the position of the newest snapshot is treated as just installed. Recovery then checks
        // whether the log still has to be reset.
        let install_unfinished = newest_snapshot == Some(table.applied.position);
        let mut applier = Applier {
            state,
            program,
            checks: StateChecks::default(),
            snapshot_turn: Arc::default(),
            flushed: table.applied.position.index,
            table,
            install_unfinished,
        };
        applier.store_all_rows()?;
        Ok(applier)
    }

    /// The state, for reading.
    pub(crate) fn state(&self) -> &dyn AnyState {
        &*self.state
    }

    pub(crate) fn release(&self) -> Release {
        self.program.release()
    }

    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> Index {
        self.table.applied.position.index
    }

    /// The version of the data: the highest [version](crate::StateMachine::command_version) of any
    /// applied command or of the [initial state](Applier::set_initial_version). It is 0 until the
    /// node has data.
    pub(crate) fn data_version(&self) -> u32 {
        self.table.version()
    }

    /// Captures the state for a snapshot.
    pub(crate) fn snapshot(
        &self,
        purpose: SnapshotPurpose,
    ) -> Result<Box<dyn SnapshotJob>, StorageError> {
        let known = self.checks.known.of(self.data_version());
        let prepared =
            self.checks.allow_snapshot().and_then(|()| match self.state.as_file_state() {
                Some(files) => files.capture().map(CapturedState::Files),
                None => self.state.prepare_snapshot_in(known).map(CapturedState::Stream),
            });
        let rows = self.table.rows();
        planted!(SnapshotOmitsReplies, let rows = ReplyTable::new(self.applied()).rows());
        Ok(Box::new(Snapshot {
            state: prepared.map_err(failed("take a snapshot of"))?,
            rows,
            applied: self.applied(),
            purpose,
            turn: Arc::clone(&self.snapshot_turn),
            health: Arc::clone(&self.checks.health),
        }))
    }

    /// Records `version` as the version of the initial state.
    ///
    /// Call this before the first snapshot of a cluster. The initial state may contain fields that
    /// an older program would drop, so an older program must reject that snapshot.
    pub(crate) fn set_initial_version(&mut self, version: u32) {
        self.table.set_data_version(self.release().data_version(version));
    }

    /// The size of the reply table in bytes, as measured for its size limit.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.table.bytes()
    }

    /// Writes the reply table to the state machine's rows, and reads the rows back to verify them.
    ///
    /// A state machine that kept its data but lost the rows would apply the log twice after a
    /// restart.
    fn store_all_rows(&mut self) -> Result<(), StorageError> {
        if self.release().is_in_memory {
            return Ok(());
        }
        self.table.track_changes(self.state.rows().map_err(failed("read"))?);
        self.apply(&[], &|_| false, &mut Vec::new())?;
        let mut stored = self.state.rows().map_err(failed("read"))?;
        stored.sort_unstable();
        let stored = stored.into_iter().map(|(key, row)| (key, Bytes::from(row)));
        if stored.eq(self.table.rows()) {
            Ok(())
        } else {
            Err(invalid_rows("they differ from what was just stored".into()))
        }
    }
}

impl RawStateMachine for Applier {
    type Reply = Outcome;

    fn validator(&self) -> Arc<dyn Validator> {
        Arc::new(MachineValidator(Arc::clone(&self.program)))
    }

    fn applied(&self) -> SnapshotMeta {
        self.table.applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        // The state machine's `flush` may be a no-op. That is safe: whatever it loses in a crash is
        // restored from the newest snapshot and the log after it.
        Ok(self.flushed)
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        _is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        let expected = outcomes.len() + entries.len();
        let checkpoint =
            self.checks.expected.as_ref().map_or(Index::LAST, |expected| expected.position.index);
        let (first, rest) =
            entries.split_at(entries.partition_point(|entry| entry.index <= checkpoint));
        self.state.apply(first, &mut self.table, &mut self.checks, outcomes)?;
        if !rest.is_empty() {
            self.state.apply(rest, &mut self.table, &mut self.checks, outcomes)?;
        }

        if outcomes.len() < expected {
            let why = "`apply_batch` must call `Batch::apply`, and return its error";
            return Err(failed("apply a batch to")(why.into()));
        }
        Ok(())
    }

    /// Applies entries that the local log has not synced yet, but only if the state is in memory.
    /// Such a state reaches the disk only through snapshots, so a crash cannot leave it ahead of
    /// the log.
    fn apply_ahead(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        if self.release().is_in_memory { self.apply(entries, is_awaited, outcomes) } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.state.flush().map_err(failed("flush"))?;
        self.flushed = self.applied_index();
        Ok(())
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        self.snapshot(SnapshotPurpose::Log)
    }

    fn install(&mut self, source: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let place = format!("the snapshot at {}", source.meta().position);
        let restore_failed = |error: BoxError| {
            if error.is::<InvalidState>() {
                rejected(&place)(error)
            } else {
                failed("restore a snapshot into")(error)
            }
        };

        let mut stream = StateStream::new(source);
        stream.fill().map_err(|error| restore_failed(error.into()))?;
        let mut table = read_table(&stream.rows, self.release()).map_err(rejected(&place))?;
        check_kind(stream.has_files, self.release()).map_err(rejected(&place))?;
        // The rows in a cluster's first snapshot were written before the cluster existed, so take
        // the position and the membership from the snapshot's metadata.
        table.applied = stream.source.meta().clone();

        if let Some(files) = self.state.as_file_state_mut().filter(|_| stream.has_files) {
            files.install(stream.source).map_err(restore_failed)?;
        } else {
            self.checks.known = self.state.restore_snapshot(&mut stream).map_err(restore_failed)?;
            io::copy(&mut stream, &mut io::sink()).map_err(|error| restore_failed(error.into()))?;
        }
        self.checks
            .expected
            .take_if(|expected| expected.position.index <= table.applied.position.index);
        self.table = table;
        self.install_unfinished = true;
        // If the node crashes before the rows are stored, the state machine has the snapshot's
        // rows, older rows or no rows. In the last two cases, the next start restores the snapshot
        // again.
        self.store_all_rows()?;
        self.flush()
    }

    fn install_unfinished(&self) -> bool {
        self.install_unfinished
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.install_unfinished = false;
        Ok(())
    }
}

/// Validates commands and snapshots before they reach an [`Applier`].
struct MachineValidator(Arc<dyn AnyProgram>);

impl Validator for MachineValidator {
    fn knows_format(&self, format: u8) -> bool {
        matches!(format, FORMAT | MARK_FORMAT)
    }

    fn can_decode(&self, format: u8, payload: &Bytes) -> bool {
        let is_write = || {
            Header::decode(format, payload).is_ok_and(|(header, commands)| {
                header.version <= self.0.release().version && self.0.check(commands).is_ok()
            })
        };
        format == MARK_FORMAT || is_write()
    }

    /// Checks the snapshot's files, its reply table and the version of its data.
    ///
    /// The state machine's own file is not decoded. The only way to decode it is
    /// [`AnyState::restore_snapshot`], which would replace the state.
    fn check_snapshot(&self, source: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let place = format!("the snapshot at {}", source.meta().position);
        let mut stream = StateStream::new(source);
        let invalid = |error| StorageError::io("open", &*place, error);
        stream.fill().map_err(invalid)?;
        let rows = std::mem::take(&mut stream.rows);
        if stream.has_files {
            snapshot_files::check(stream.source).map_err(invalid)?;
        } else {
            io::copy(&mut stream, &mut io::sink()).map_err(invalid)?;
        }

        let table = decode::<Vec<Row>>(&rows).and_then(ReplyTable::from_rows);
        let table = table.map_err(io::Error::other).map_err(invalid)?;
        check_kind(stream.has_files, self.0.release()).map_err(rejected(&place))?;
        let version = table.data_version();
        version.map_or(Ok(()), |data| self.0.release().check_knows(data)).map_err(rejected(&place))
    }
}

/// A snapshot sink that checks whether this program can use a snapshot, without installing it.
///
/// The sink keeps only the reply table. `finish` fails if this release does not support the version
/// or the codec of the data, or the kind of the snapshot.
pub(crate) struct SnapshotCheck {
    is_in_table: bool,
    has_files: bool,
    rows: Vec<u8>,
    release: Release,
}

impl SnapshotCheck {
    pub(crate) fn new(release: Release) -> SnapshotCheck {
        SnapshotCheck { is_in_table: false, has_files: false, rows: Vec::new(), release }
    }
}

impl SnapshotSink for SnapshotCheck {
    fn begin_file(&mut self, name: &str) -> Result<(), StorageError> {
        self.is_in_table = name == TABLE_FILE;
        self.has_files |= name == MARKER_FILE;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if self.is_in_table {
            self.rows.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn directory(&self) -> Option<PathBuf> {
        None
    }

    fn finish(self: Box<Self>, meta: SnapshotMeta) -> Result<(), StorageError> {
        let place = format!("the snapshot at {}", meta.position);
        read_table(&self.rows, self.release).map_err(rejected(&place))?;
        check_kind(self.has_files, self.release).map_err(rejected(&place))
    }
}

/// Decodes the reply table of a snapshot. Fails if this program cannot use the snapshot's data.
fn read_table(file: &[u8], release: Release) -> Result<ReplyTable, BoxError> {
    let table = ReplyTable::from_rows(decode::<Vec<Row>>(file)?)?;
    if let Some(data) = table.data_version() {
        release.check_knows(data)?;
    }
    Ok(table)
}

/// Fails for a snapshot of files if this program reads only streams.
fn check_kind(has_files: bool, release: Release) -> Result<(), &'static str> {
    if has_files && !release.has_files {
        return Err("it holds the files of a `FileStateMachine`, which this program does not \
                    implement: upgrade this node");
    }
    Ok(())
}

fn failed(operation: &'static str) -> impl Fn(BoxError) -> StorageError {
    move |error| machine_error(operation, "the state machine", error)
}

/// Converts an error from the user's state machine. A [`Damaged`] error becomes
/// [`StorageError::Corrupt`], so that the node can repair itself.
pub(super) fn machine_error(operation: &'static str, place: &str, error: BoxError) -> StorageError {
    match error.downcast_ref::<Damaged>() {
        Some(Damaged(what)) => StorageError::corrupt("the state machine", &what.to_string()),
        None => StorageError::io(operation, place, io::Error::other(error)),
    }
}

/// An error for data that this program cannot use, although the disk is sound.
pub(super) fn rejected<E: ToString>(place: &str) -> impl Fn(E) -> StorageError {
    move |why| StorageError::Rejected { directory: place.to_owned(), why: why.to_string() }
}

fn invalid_rows(error: BoxError) -> StorageError {
    StorageError::Rejected {
        directory: "the state machine".to_owned(),
        why: format!(
            "its rows are invalid ({error}): `StateMachine::rows` must return exactly the rows \
             that result from storing all changes that `Batch::apply` has returned"
        ),
    }
}

/// Why a snapshot is taken. A state machine writes only one snapshot at a time, and the purpose
/// decides whether a second snapshot waits or fails.
#[derive(Clone, Copy)]
pub(crate) enum SnapshotPurpose {
    /// A snapshot that lets the node purge its log. If a backup is being written, this snapshot
    /// fails instead of waiting, because the backup's destination may hang.
    Log,
    Backup,
}

/// A state that is written to a snapshot while later entries are applied.
struct Snapshot {
    state: CapturedState,
    rows: Vec<(u64, Bytes)>,
    applied: SnapshotMeta,
    purpose: SnapshotPurpose,
    turn: Arc<Mutex<()>>,
    health: Arc<SnapshotHealth>,
}

enum CapturedState {
    Stream(SnapshotWriter),
    Files(CapturedFiles),
}

impl SnapshotJob for Snapshot {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let _turn = match (self.turn.try_lock(), self.purpose) {
            (Ok(turn), _) => turn,
            (Err(TryLockError::WouldBlock), SnapshotPurpose::Log) => {
                return Err(failed("take a snapshot of")("a backup is being written".into()));
            }
            (Err(error), _) => {
                drop(error);
                lock(&self.turn)
            }
        };

        let rows: Vec<_> = self.rows.iter().map(|(key, row)| (key, &row[..])).collect();
        sink.begin_file(TABLE_FILE)?;
        sink.write(&postcard::to_stdvec(&rows).expect("rows are encodable"))?;
        let write_state = match self.state {
            CapturedState::Files(files) => {
                files.write(sink)?;
                return Ok(self.applied);
            }
            CapturedState::Stream(write_state) => write_state,
        };

        sink.begin_file(STATE_FILE)?;
        let out = pipe::writer(|bytes| sink.write(bytes).map_err(io::Error::other));
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, out);
        let written = write_state(&mut out).and_then(|()| Ok(out.flush()?));
        self.health.record(written.as_ref().copied());
        written.map_err(failed("take a snapshot of"))?;
        Ok(self.applied)
    }
}

/// Reads a snapshot, and presents the state machine's file as a stream. The snapshot's other file,
/// the reply table, is collected in `rows` along the way.
struct StateStream<'a> {
    source: &'a mut dyn SnapshotSource,
    chunk: Bytes,
    rows: Vec<u8>,
    /// Whether the snapshot has no stream. The state's files are then next in `source`.
    has_files: bool,
}

impl<'a> StateStream<'a> {
    fn new(source: &'a mut dyn SnapshotSource) -> StateStream<'a> {
        StateStream { source, chunk: Bytes::new(), rows: Vec::new(), has_files: false }
    }

    /// Reads chunks until it has some bytes of the state machine's file, the snapshot turns out to
    /// have files instead, or it ends.
    fn fill(&mut self) -> io::Result<()> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.source.next_chunk(CHUNK_BYTES).map_err(io::Error::other)? else {
                break;
            };
            match chunk.file.as_str() {
                STATE_FILE => self.chunk = chunk.bytes,
                TABLE_FILE => self.rows.extend_from_slice(&chunk.bytes),
                MARKER_FILE => {
                    self.has_files = true;
                    break;
                }
                file => return Err(snapshot_files::unknown_file(file)),
            }
        }
        Ok(())
    }
}

impl Read for StateStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill()?;
        (&mut self.chunk).reader().read(buffer)
    }
}
