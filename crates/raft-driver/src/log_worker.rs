//! The log worker: performs the writes to the log, in order.
//!
//! A run performs all writes in the inbox as one group with one fsync (group commit), and reports
//! the last sequence number as persisted.
//!
//! A write that installs a snapshot is always the last write of its group (docs/rules.md, rule 9).
//! The worker syncs the earlier writes, saves the received snapshot as the node's newest snapshot,
//! and resets the log to begin after it. These steps are quick. The slow part, replacing the state,
//! is done later by the apply worker. If the node crashes in between, [`recovery`](crate::recovery)
//! completes the installation.
//!
//! A write is reported as persisted only if a restart would find it. If another program has deleted
//! or replaced a file of the log, the store must first restore that file. Until it can, the worker
//! is *suspended*: to the core, it looks like a disk that hangs. The node keeps running, because its
//! open files and its state may be the last copy of the data.
//!
//! The worker also counts the bytes of entries that it writes. Each time they exceed a limit, it
//! asks the apply worker to flush the state. The apply worker responds with a new purge bound: the
//! index up to which entries may be deleted from the log.

use std::sync::Arc;

use balsa_raft_core::{
    Entry, Event, Index, NodeId, SnapshotMeta, TransferId, Write, WriteOp, WriteSeq, planted,
};
use balsa_raft_storage::{LogStore, LogWrite, SnapshotStore, StorageError};

use crate::error::FatalError;
use crate::queues::{ApplyItem, FetchItem, LogInbox, Notice, Output, PurgeBound};

/// Owns the log store.
pub struct LogWorker {
    pub(crate) store: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
    /// A write failed, so nothing more is written.
    has_failed: bool,
    /// The error of a write that has failed while the log's files were lost. It ends the node once
    /// they are back, because only a restart can write to the log again.
    deferred_failure: Option<FatalError>,
    /// A restart may not find the log's files, so nothing is written until they are restored.
    is_suspended: bool,
    /// The last write that was performed.
    last: WriteSeq,
    /// The last write that was reported as persisted.
    reported: WriteSeq,
    purge_bound: PurgeBound,
    /// The bytes of entries that were written since the apply worker last completed a flush
    /// request.
    unflushed_bytes: u64,
    /// The worker requests a flush of the state when `unflushed_bytes` exceeds this limit.
    unflushed_limit: u64,
    /// A flush was requested from the apply worker and has not completed.
    is_flush_requested: bool,
    /// Whether the log store still has to record where the log ends; see [`LogStore::idle`].
    /// Without that record, corruption at the end of the log would go undetected. The flag starts
    /// as `true`, since the previous process may have exited without writing the record.
    is_end_unrecorded: bool,
    /// The last commit index that was passed to [`LogStore::note_committed`].
    noted_commit: Index,
}

impl LogWorker {
    /// Creates the worker for a log store that was just opened. `purge_bound` says how far the log
    /// may be purged at first. The worker requests a flush of the state whenever it has written
    /// more than `unflushed_limit` bytes
    /// ([`DriverLimits::unflushed_bytes`](crate::DriverLimits::unflushed_bytes)).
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
            deferred_failure: None,
            is_suspended: false,
            last: WriteSeq(0),
            reported: WriteSeq(0),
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
        let can_write = !inbox.writes.is_empty() && !self.is_suspended;
        let has_input = can_write || !inbox.purge_bounds.is_empty() || inbox.restores_files;
        (has_input && !self.has_failed) || (inbox.restores_files && self.deferred_failure.is_some())
    }

    /// Whether [`LogWorker::idle`] would do something.
    pub fn has_idle_work(&self, inbox: &LogInbox) -> bool {
        let is_needed = self.is_end_unrecorded || inbox.committed > self.noted_commit;
        is_needed && !self.has_failed && !self.is_suspended && !self.has_work(inbox)
    }

    /// Performs the writes in the inbox as one group. If one of them installs a snapshot, the
    /// writes after it are left for the next run.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] if a write fails, and [`FatalError::Snapshots`] if a received snapshot
    /// cannot be saved. The worker does no further work.
    ///
    /// # Panics
    ///
    /// If writes come out of order, or a purge would lose entries.
    pub fn run<R>(&mut self, inbox: &mut LogInbox, out: &mut Output<R>) -> Result<(), FatalError> {
        if self.has_failed {
            let are_files_back = std::mem::take(&mut inbox.restores_files)
                && self.store.reader().verify_files().is_ok();
            return self.deferred_failure.take_if(|_| are_files_back).map_or(Ok(()), Err);
        }
        while let Some(bound) = inbox.purge_bounds.pop_front() {
            self.purge_bound.raise(bound);
            // A new bound also arrives after each snapshot, possibly without a flush of the state.
            // So reset the count only if a flush was requested.
            if std::mem::take(&mut self.is_flush_requested) {
                self.unflushed_bytes = 0;
            }
        }

        if std::mem::take(&mut inbox.restores_files) {
            self.restore_files(out);
            self.report_persisted(out);
        }
        if self.is_suspended {
            return Ok(());
        }
        match self.write_waiting(inbox, out) {
            // The write has failed because the directory is gone, and not because the disk has.
            Err(FatalError::Log(error)) if self.store.may_have_lost_files() => {
                let Err(lost) = self.store.reader().verify_files() else {
                    return Err(FatalError::Log(error));
                };
                self.deferred_failure = Some(FatalError::Log(error));
                out.outgoing.notices.push(Notice::LogSuspended(lost));
                Ok(())
            }
            written => written,
        }
    }

    /// Lets the log store record the end of the log and the commit index. Call this when writes
    /// have briefly stopped, since doing it after every write would be slow.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] if a write fails. The worker does no further work.
    pub fn idle(&mut self, inbox: &LogInbox) -> Result<(), FatalError> {
        if self.has_failed || self.is_suspended {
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
        while let Some(Write { seq, op }) = inbox.writes.pop_front() {
            assert_eq!(seq.0, self.last.0 + 1, "writes come in order, without gaps");
            match op {
                WriteOp::Install { .. } | WriteOp::KeepSnapshot { .. } => {
                    inbox.writes.push_front(Write { seq, op });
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
            self.report_persisted(out);
        }

        if self.unflushed_bytes > self.unflushed_limit && !self.is_flush_requested {
            self.is_flush_requested = true;
            out.apply.push(ApplyItem::Flush);
        }

        if self.is_suspended {
            return Ok(());
        }
        let Some(Write { seq, op }) = inbox.writes.pop_front() else { return Ok(()) };
        let (from, id) = match op {
            WriteOp::Install { from, id, meta } => {
                self.install(from, id, meta).map(|()| (from, id))
            }
            WriteOp::KeepSnapshot { from, id, .. } => self.promote(from, id).map(|()| (from, id)),
            _ => unreachable!("a group ends only before a snapshot"),
        }?;
        self.last = seq;
        self.report_persisted(out);
        // The received snapshot is this node's newest one now, so the fetch worker can forget it.
        out.fetch.push(FetchItem::Discard { from, id });
        Ok(())
    }

    /// Reports the writes so far as persisted, provided that a restart would find them.
    fn report_persisted<R>(&mut self, out: &mut Output<R>) {
        if !self.is_suspended && self.store.may_have_lost_files() {
            self.restore_files(out);
        }
        if !self.is_suspended && self.reported < self.last {
            self.reported = self.last;
            out.completions.push(Event::Persisted(self.last));
        }
    }

    fn restore_files<R>(&mut self, out: &mut Output<R>) {
        planted!(IgnoresLostFiles, return);
        let restored = self.store.restore_files();
        let was_suspended = std::mem::replace(&mut self.is_suspended, restored.is_err());
        match restored {
            Ok(None) if !was_suspended => {}
            Ok(restored) => out.outgoing.notices.push(Notice::LogResumed { restored }),
            Err(error) => out.outgoing.notices.push(Notice::LogSuspended(error)),
        }
    }

    /// Resets the log to begin after a received snapshot. The snapshot is saved as the node's
    /// newest snapshot first, so that a crash cannot leave a gap between the snapshot and the log.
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

    /// Passes the commit index to the log store. After a restart, the node then knows which entries
    /// are committed without waiting for a leader.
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
        self.rescue_files();
        FatalError::Log(error)
    }

    /// Restores any file that was lost since the last check. The node is about to end, and the
    /// contents of such a file would go with it.
    pub(crate) fn rescue_files(&mut self) {
        self.is_suspended |= self.store.restore_files().is_err();
    }

    /// Asserts that the entries to be purged are covered by both the durable state and a complete
    /// snapshot. Otherwise a crash could leave a state that needs entries which the log has
    /// deleted.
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
