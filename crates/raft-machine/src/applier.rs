//! Runs a [`StateMachine`] on raw log entries.
//!
//! A snapshot has two files: the machine's own stream, and the rows of the [`ReplyTable`].

use std::io::{self, BufWriter, Read, Write};
use std::ops::RangeInclusive;

use balsa_raft_core::{Entry, EntryKind, Index, Position, SnapshotMeta, planted};
use balsa_raft_storage::{
    RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource, StorageError,
};
use bytes::{Buf, Bytes};

use crate::decode;
use crate::reply_table::{Outcome, ReplyTable};
use crate::session::{BARE_FORMAT, FORMAT, Proposal};
use crate::state_machine::{Batch, BoxError, Row, SnapshotWriter, StateMachine};

const STATE_FILE: &str = "replicated-state";
/// Snapshots of version 0.1 lack this file.
const TABLE_FILE: &str = "replicated-rows";
/// How many bytes of a snapshot are read or written at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// A [`StateMachine`] with its reply table, as the [`RawStateMachine`] that a driver runs.
pub struct Applier<S> {
    state: S,
    table: ReplyTable,
    /// The applied index at the last flush.
    flushed: Index,
    install_unfinished: bool,
}

impl<S: StateMachine> Applier<S> {
    /// Continues from the machine's rows, or from `bootstrap` if it has applied nothing.
    /// `newest_snapshot` is where the node's newest snapshot ends.
    ///
    /// # Errors
    ///
    /// If the machine fails, or does not return the rows that it was given.
    pub fn open(
        state: S,
        bootstrap: SnapshotMeta,
        newest_snapshot: Option<Position>,
    ) -> Result<Applier<S>, StorageError> {
        let rows = if S::IN_MEMORY { Vec::new() } else { state.rows().map_err(failed("read"))? };
        let stored = (!rows.is_empty()).then(|| ReplyTable::from_rows(rows).map_err(invalid_rows));
        let stored = stored.transpose()?.filter(|it| it.applied.position.index > Index::ZERO);
        let table = stored.unwrap_or_else(|| ReplyTable::new(bootstrap));
        // No mark is stored. A state that is exactly the newest snapshot counts as just installed,
        // and recovery then checks whether the log still has to be reset.
        let install_unfinished = newest_snapshot == Some(table.applied.position);
        let mut applier =
            Applier { state, flushed: table.applied.position.index, table, install_unfinished };
        applier.store_all_rows()?;
        Ok(applier)
    }

    /// The state, for reading.
    pub fn state(&self) -> &S {
        &self.state
    }

    /// The index of the last applied entry.
    pub fn applied_index(&self) -> Index {
        self.table.applied.position.index
    }

    /// The size of the reply table, as it counts toward its limit.
    pub fn table_bytes(&self) -> u64 {
        self.table.bytes()
    }

    /// Makes the machine's rows equal to the reply table, and verifies them. A machine that kept its data
    /// but not the rows would apply the log twice after a restart.
    fn store_all_rows(&mut self) -> Result<(), StorageError> {
        if S::IN_MEMORY {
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

impl<S: StateMachine> RawStateMachine for Applier<S> {
    type Reply = Outcome<S::Reply>;

    fn command_formats(&self) -> RangeInclusive<u8> {
        BARE_FORMAT..=FORMAT
    }

    fn applied(&self) -> SnapshotMeta {
        self.table.applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        // If the machine still loses something, the newest snapshot and the log after it restore it.
        Ok(self.flushed)
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        _is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        // All commands are decoded first, so that a batch with an unknown command changes nothing.
        let proposals = entries.iter().map(proposal_in::<S>).collect::<Result<_, _>>()?;
        let expected = outcomes.len() + entries.len();
        let batch = Batch { table: &mut self.table, entries, proposals, outcomes };
        if let Err(error) = self.state.apply_batch(batch) {
            let what = format!("log entry {} to the state machine", self.applied_index());
            return Err(StorageError::io("apply", what, io::Error::other(error)));
        }
        if outcomes.len() < expected {
            let why = "`apply_batch` must call `Batch::apply`, and return its error";
            return Err(failed("apply a batch to")(why.into()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.state.flush().map_err(failed("flush"))?;
        self.flushed = self.applied_index();
        Ok(())
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        let write_state = self.state.prepare_snapshot().map_err(failed("take a snapshot of"))?;
        let rows = self.table.rows();
        planted!(SnapshotOmitsReplies, let rows = ReplyTable::new(self.applied()).rows());
        Ok(Box::new(Snapshot { write_state, rows, applied: self.applied() }))
    }

    fn install(&mut self, source: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let applied = source.meta().clone();
        let mut stream = StateStream { source, chunk: Bytes::new(), rows: Vec::new() };
        let mut restore = || {
            self.state.restore_snapshot(&mut stream)?;
            io::copy(&mut stream, &mut io::sink())?;
            if stream.rows.is_empty() {
                Ok(ReplyTable::new(applied.clone()))
            } else {
                ReplyTable::from_rows(decode::<Vec<Row>>(&stream.rows)?)
            }
        };
        self.table = restore().map_err(failed("restore a snapshot into"))?;
        self.install_unfinished = true;
        // After a crash before this, the machine has the snapshot's rows, or older ones or none. In
        // the last two cases the next start restores the snapshot again.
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

/// The proposal in an entry, if it has one. The node must not skip one that it cannot decode.
fn proposal_in<S: StateMachine>(
    entry: &Entry,
) -> Result<Option<Proposal<S::Command>>, StorageError> {
    if entry.kind != EntryKind::COMMAND {
        return Ok(None);
    }
    Proposal::decode(entry.format, &entry.payload).map(Some).map_err(|error| {
        StorageError::Rejected {
            directory: format!("log entry {}", entry.position()),
            why: format!(
                "its command cannot be decoded ({error}): a later version of this program wrote \
                 it; upgrade this node"
            ),
        }
    })
}

fn failed(operation: &'static str) -> impl Fn(BoxError) -> StorageError {
    move |error| StorageError::io(operation, "the state machine", io::Error::other(error))
}

fn invalid_rows(error: BoxError) -> StorageError {
    StorageError::Rejected {
        directory: "the state machine".to_owned(),
        why: format!(
            "its rows are invalid ({error}): `StateMachine::rows` must return exactly what the \
             changes from `Batch::apply` leave"
        ),
    }
}

/// A state that is written to a snapshot while later entries are applied.
struct Snapshot {
    write_state: SnapshotWriter,
    rows: Vec<(u64, Bytes)>,
    applied: SnapshotMeta,
}

impl SnapshotJob for Snapshot {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let rows: Vec<_> = self.rows.iter().map(|(key, row)| (key, &row[..])).collect();
        sink.begin_file(TABLE_FILE)?;
        sink.write(&postcard::to_stdvec(&rows).expect("rows are encodable"))?;
        sink.begin_file(STATE_FILE)?;
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, SinkStream(sink));
        let written = (self.write_state)(&mut out).and_then(|()| Ok(out.flush()?));
        written.map_err(failed("take a snapshot of"))?;
        Ok(self.applied)
    }
}

struct SinkStream<'a>(&'a mut dyn SnapshotSink);

impl Write for SinkStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the machine's file of a snapshot, and collects the reply table's file on the way.
struct StateStream<'a> {
    source: &'a mut dyn SnapshotSource,
    chunk: Bytes,
    rows: Vec<u8>,
}

impl Read for StateStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.source.next_chunk(CHUNK_BYTES).map_err(io::Error::other)? else {
                return Ok(0);
            };
            match chunk.file.as_str() {
                STATE_FILE => self.chunk = chunk.bytes,
                TABLE_FILE => self.rows.extend_from_slice(&chunk.bytes),
                file => {
                    let why = format!("it has an unknown file {file:?}: upgrade this node");
                    return Err(io::Error::other(why));
                }
            }
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
