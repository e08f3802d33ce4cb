//! The log worker: performs the writes to the log, in order.
//!
//! A run performs all writes in the inbox as one group with one fsync (group commit), and reports
//! the last sequence number as persisted. Installing a snapshot ends the group (docs/rules.md, rule
//! 9): the earlier writes are synced, the snapshot becomes the newest one, and the log is reset to
//! begin after it. That is quick, since the apply worker replaces the state later. If the node
//! crashes in between, [`recovery`](crate::recovery) completes the installation.
//!
//! The worker also counts the bytes of entries that it writes. Each time they exceed a limit,
//! it asks the apply worker for a flush, and gets back a new purge bound: the index up to which
//! entries may be deleted from the log.

use std::fmt;
use std::sync::Arc;

use balsa_raft_core::{
    Entry, Event, Index, NodeId, SnapshotMeta, TransferId, Write, WriteOp, WriteSeq, planted,
};
use balsa_raft_storage::{LogStore, LogWrite, SnapshotStore, StorageError};

use crate::error::FatalError;
use crate::queues::{ApplyItem, FetchItem, LogInbox, Output, PurgeBound};

/// Owns the log store.
pub struct LogWorker {
    pub(crate) store: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
    /// A write failed, so nothing more is written.
    has_failed: bool,
    /// The last write that was performed.
    last: WriteSeq,
    purge_bound: PurgeBound,
    /// Bytes of entries written since the last request for a flush was completed.
    unflushed_bytes: u64,
    /// Above this many bytes, the next flush is requested.
    unflushed_limit: u64,
    /// A flush was requested from the apply worker and has not completed.
    is_flush_requested: bool,
    /// The log store has not yet recorded where the log ends; see [`LogStore::idle`]. Without that
    /// record, corruption at the end of the log would go undetected. True at startup, since the
    /// previous process may have exited without writing the record.
    is_end_unrecorded: bool,
    /// The last commit index that was passed to [`LogStore::note_committed`].
    noted_commit: Index,
}

impl LogWorker {
    /// A worker for a freshly opened store. `purge_bound` is the initial purge bound, and
    /// `unflushed_limit` is
    /// [`DriverLimits::unflushed_bytes`](crate::DriverLimits::unflushed_bytes).
    pub fn new(
        store: Box<dyn LogStore>,
        snapshots: Arc<dyn SnapshotStore>,
        purge_bound: PurgeBound,
        unflushed_limit: u64,
    ) -> LogWorker {
        LogWorker {
            store,
            snapshots,
            has_failed: false,
            last: WriteSeq(0),
            purge_bound,
            unflushed_bytes: 0,
            unflushed_limit,
            is_flush_requested: false,
            is_end_unrecorded: true,
            noted_commit: Index::ZERO,
        }
    }

    /// Whether a run would do something.
    pub fn has_work(&self, inbox: &LogInbox) -> bool {
        let has_input = !inbox.purge_bounds.is_empty() || !inbox.writes.is_empty();
        has_input && !self.has_failed
    }

    /// Whether [`LogWorker::idle`] would do something.
    pub fn has_idle_work(&self, inbox: &LogInbox) -> bool {
        let is_needed = self.is_end_unrecorded || inbox.committed > self.noted_commit;
        is_needed && !self.has_failed && !self.has_work(inbox)
    }

    /// Performs the writes in the inbox as one group. Writes after an installation wait for the
    /// next run.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] if a write fails, and [`FatalError::Snapshots`] if a received snapshot
    /// cannot be kept. The worker does no further work.
    ///
    /// # Panics
    ///
    /// If writes come out of order, or a purge would lose entries.
    pub fn run<R>(&mut self, inbox: &mut LogInbox, out: &mut Output<R>) -> Result<(), FatalError> {
        if self.has_failed {
            return Ok(());
        }
        while let Some(bound) = inbox.purge_bounds.pop_front() {
            self.purge_bound.raise(bound);
            // A snapshot raises the bound too, but the state may not have been flushed for it.
            if std::mem::take(&mut self.is_flush_requested) {
                self.unflushed_bytes = 0;
            }
        }
        self.write_waiting(inbox, out)
    }

    /// Lets the log store record the end of the log and the commit index. Call this when writes
    /// have briefly stopped, since doing it after every write would be slow.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] if a write fails. The worker does no further work.
    pub fn idle(&mut self, inbox: &LogInbox) -> Result<(), FatalError> {
        if self.has_failed {
            return Ok(());
        }
        self.note_committed(inbox)?;
        self.is_end_unrecorded = false;
        self.store.idle().map_err(|error| self.fail(error))
    }

    /// The size of the log on disk, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }

    fn write_waiting<R>(
        &mut self,
        inbox: &mut LogInbox,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        let before = self.last;
        let mut group = Vec::new();
        let mut install = None;
        while let Some(Write { seq, op }) = inbox.writes.pop_front() {
            assert_eq!(seq.0, self.last.0 + 1, "writes come in order, without gaps");
            match op {
                WriteOp::Install { from, id, meta } => {
                    install = Some((seq, from, id, Some(meta)));
                    break;
                }
                WriteOp::KeepSnapshot { from, id, .. } => {
                    install = Some((seq, from, id, None));
                    break;
                }
                WriteOp::HardState(hard_state) => {
                    planted!(KeepsVoteInMemory, let hard_state = planted::without_vote(hard_state));
                    group.push(LogWrite::HardState(hard_state));
                }
                WriteOp::Append(entries) => {
                    self.unflushed_bytes += entries.iter().map(Entry::size).sum::<u64>();
                    group.push(LogWrite::Append(entries));
                }
                WriteOp::Purge(meta) => {
                    self.assert_purgeable(&meta);
                    group.push(LogWrite::Purge(meta));
                }
            }
            self.last = seq;
        }

        if self.last > before {
            self.note_committed(inbox)?;
            self.write(&group)?;
            out.completions.push(Event::Persisted(self.last));
        }

        if self.unflushed_bytes > self.unflushed_limit && !self.is_flush_requested {
            self.is_flush_requested = true;
            out.apply.push(ApplyItem::Flush);
        }

        if let Some((seq, from, id, new_base)) = install {
            match new_base {
                Some(meta) => self.install(from, id, meta)?,
                None => self.promote(from, id)?,
            }
            self.last = seq;
            out.completions.push(Event::Persisted(seq));
            // The received snapshot is this node's newest one now, so the fetch worker can forget
            // it.
            out.fetch.push(FetchItem::Discard { from, id });
        }

        Ok(())
    }

    /// Resets the log to begin after a received snapshot. The snapshot is promoted first, so that a
    /// snapshot always covers everything before the log.
    fn install(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<(), FatalError> {
        planted!(ResetsLogFirst, return self.reset_log_first(from, id, meta));
        self.promote(from, id)?;
        self.write(&[LogWrite::Reset(meta)])
    }

    /// Makes a received snapshot this node's newest one.
    pub(crate) fn promote(&mut self, from: NodeId, id: TransferId) -> Result<(), FatalError> {
        let promoted = self.snapshots.promote(from, id);
        self.has_failed |= promoted.is_err();
        promoted.map(drop).map_err(FatalError::Snapshots)
    }

    /// Passes the commit index to the log store, so that it is known after a restart even before
    /// there is a leader.
    fn note_committed(&mut self, inbox: &LogInbox) -> Result<(), FatalError> {
        if inbox.committed <= self.noted_commit {
            return Ok(());
        }
        self.noted_commit = inbox.committed;
        self.store.note_committed(self.noted_commit).map_err(|error| self.fail(error))
    }

    pub(crate) fn write(&mut self, group: &[LogWrite]) -> Result<(), FatalError> {
        self.is_end_unrecorded = true;
        planted!(LogBeforeHardState, return self.write_hard_states_last(group));
        self.store.write(group).map_err(|error| self.fail(error))
    }

    pub(crate) fn fail(&mut self, error: StorageError) -> FatalError {
        self.has_failed = true;
        FatalError::Log(error)
    }

    /// Asserts that the purged entries are durable in the state and covered by a complete snapshot.
    /// Otherwise the log could not bring the state up to date after a crash.
    fn assert_purgeable(&self, meta: &SnapshotMeta) {
        let index = meta.position.index;
        let bound = self.purge_bound;
        assert!(
            index <= bound.index(),
            "a purge through {index} would lose entries: the state is durable up to {}, the newest \
             snapshot covers {}",
            bound.durable,
            bound.snapshot
        );
    }
}

impl fmt::Debug for LogWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogWorker")
            .field("last", &self.last)
            .field("purge_bound", &self.purge_bound)
            .field("unflushed_bytes", &self.unflushed_bytes)
            .field("has_failed", &self.has_failed)
            .finish_non_exhaustive()
    }
}
