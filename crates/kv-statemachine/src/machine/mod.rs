//! The state machine that Raft drives. It ties the lower layers together: it decodes log entries,
//! executes them, commits the result, and publishes the new state to readers and watchers.

pub(crate) mod activity;
pub(crate) mod reader;
pub(crate) mod reply;
mod validator;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Entry, EntryKind, Index, SnapshotMeta, planted};
use balsa_raft_storage::{
    Checkpoint, RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource, StateStore, StateView,
    StorageError, Validator, advance,
};

use crate::backup::salvage::key_names;
use crate::codec;
use crate::exec::Executor;
use crate::exec::compaction::remove_compacted;
use crate::exec::response::ResponseReads;
use crate::exec::writer::{Writer, roll_back};
use crate::machine::activity::FinishedCompaction;
use crate::machine::reader::KvReader;
use crate::machine::reply::Reply;
use crate::machine::validator::KvValidator;
use crate::mvcc::counts::KeyCounts;
use crate::mvcc::overlay::{Overlay, RowCache};
use crate::mvcc::rows::KEYSPACE_NAMES;
use crate::mvcc::unsynced::UnsyncedCommits;
use crate::read::view::KvView;
use crate::state::auth::AuthState;
use crate::state::meta::{self, AppliedState};
use crate::types::error::KvError;
use crate::types::limits::{APPLY_READ_BYTES, COMMIT_BYTES};
use crate::types::response::Response;

/// The default pace of removing compacted history: the number of old changes to examine with each
/// batch of applied entries.
const REMOVAL_PACE: u32 = 16;
/// How much faster compacted history is removed while the state machine is idle. An idle step
/// examines this multiple of the removal pace. With the default pace, such a step delays a new
/// write by less than a millisecond.
const IDLE_FACTOR: usize = 16;

/// The replicated key-value store on a [`StateStore`].
///
/// Each batch of entries becomes one *commit*, an atomic write to the store. A batch with large
/// changes becomes several commits. Every commit records the last entry that it completes, and
/// [`KvReader`]s never see a partly applied entry.
///
/// Entries may be applied *ahead of the log*, that is, before this node has fsynced them. Their
/// commits stay in memory until the log is synced.
pub struct KvStateMachine {
    store: Arc<dyn StateStore>,
    /// The last applied position, and the membership as of it.
    applied: SnapshotMeta,
    /// The state after the last commit.
    current: KvView,
    /// The commits that are visible in `current`, but are not written to the store until the log is
    /// fsynced.
    unsynced: UnsyncedCommits,
    reader: KvReader,
    /// A cache of recently written rows, which the next commands often need.
    recent: RowCache,
    /// See [`KvStateMachine::set_removal_pace`].
    removal_pace: usize,
    /// See [`KvStateMachine::set_commit_bytes`].
    commit_bytes: usize,
    /// See [`KvStateMachine::set_read_bytes`].
    read_bytes: u64,
    /// See [`KvStateMachine::set_clock`].
    clock: Box<dyn Fn() -> Duration + Send>,
    /// The revision and start time of each compaction whose history is still being removed.
    compactions: VecDeque<(i64, Duration)>,
    /// The log index at which the removal of compacted history finished, if a purge of tombstones
    /// is pending. The purge is requested once all commits up to this index are written to the
    /// store.
    purge_after: Option<Index>,
    /// See [`KvStateMachine::avoid_damage`].
    avoids_damage: bool,
}

impl fmt::Debug for KvStateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvStateMachine").field("current", &self.current).finish_non_exhaustive()
    }
}

impl KvStateMachine {
    /// The names of the keyspaces that the store must be opened with, in order. They are described
    /// in `mvcc/mod.rs`.
    pub const KEYSPACES: [&'static str; 6] = KEYSPACE_NAMES;

    /// The keyspaces in which long runs of adjacent rows get deleted. Pass these names to the
    /// store, which must keep the resulting tombstones from slowing down scans.
    pub const SCANNED_KEYSPACES: [&'static str; 4] = ["latest", "changes", "marks", "leases"];

    /// Opens the state in a store. A new store is initialized from `bootstrap`, the position and
    /// membership at which a new node's log starts.
    ///
    /// Rolls back an entry that a crash has interrupted, and reads all keys once to count them.
    ///
    /// # Errors
    ///
    /// If the disk fails, or the state was written by a newer version.
    pub fn open(
        store: Arc<dyn StateStore>,
        bootstrap: SnapshotMeta,
    ) -> Result<KvStateMachine, StorageError> {
        let view = store.view();
        if AppliedState::read(view.as_ref())?.is_none() {
            let mut overlay = Overlay::new(view, RowCache::default());
            meta::initialize(&mut overlay, &bootstrap);
            overlay.commit(store.as_ref())?;
        }

        let (applied, current) = load(store.as_ref(), false)?;

        let reader = KvReader::new(current.clone());
        let removal_pace = REMOVAL_PACE as usize;
        let recent = RowCache::default();
        let clock = Box::new(Duration::default);
        let compactions = VecDeque::new();

        Ok(KvStateMachine {
            store,
            applied,
            current,
            unsynced: UnsyncedCommits::default(),
            reader,
            recent,
            removal_pace,
            commit_bytes: COMMIT_BYTES,
            read_bytes: APPLY_READ_BYTES,
            clock,
            compactions,
            purge_after: None,
            avoids_damage: false,
        })
    }

    /// Reads the position of the last applied entry, and the membership, from a view of a store.
    /// Returns `None` if the store is new.
    ///
    /// # Errors
    ///
    /// If the disk fails, or the state is corrupt.
    pub fn applied_in(view: &dyn StateView) -> Result<Option<SnapshotMeta>, StorageError> {
        if AppliedState::read(view)?.is_none() {
            return Ok(None);
        }
        Ok(Some(meta::read_applied(view)?.0))
    }

    /// Sets the monotonic clock that times commands and compactions for logs and metrics. The
    /// replicated state never depends on this clock.
    pub fn set_clock(&mut self, clock: impl Fn() -> Duration + Send + 'static) {
        self.clock = Box::new(clock);
    }

    /// Sets the pace at which compacted history is removed: the number of old changes to examine
    /// with each batch of applied entries.
    ///
    /// The minimum is 1 and the default is 16. A large batch examines more, at least two old
    /// changes per entry or put, so that removal outpaces writes. Replicas may use different
    /// values.
    pub fn set_removal_pace(&mut self, changes: u32) {
        self.removal_pace = changes.max(1) as usize;
    }

    /// Sets how much memory uncommitted rows may take, in bytes. The default is [`COMMIT_BYTES`].
    /// With 0, each change of a key is committed separately. Replicas may use different values.
    pub fn set_commit_bytes(&mut self, bytes: usize) {
        self.commit_bytes = bytes;
    }

    /// Sets how many bytes the apply thread may read for the response to a write.
    ///
    /// A larger response is [deferred](crate::Response::Deferred). The default is
    /// [`APPLY_READ_BYTES`]. Replicas may use different values.
    pub fn set_read_bytes(&mut self, bytes: u64) {
        self.read_bytes = bytes;
    }

    /// Lets the state machine install a snapshot in which some keys are damaged, so that the rest
    /// can be [salvaged](crate::backup::Exporter::salvage).
    ///
    /// In this mode, compacted history is not removed. Applying an entry that needs a damaged row
    /// still fails.
    pub fn avoid_damage(&mut self) {
        self.avoids_damage = true;
    }

    /// Returns a reader for use on other threads.
    pub fn reader(&self) -> KvReader {
        self.reader.clone()
    }

    /// Returns a writer on top of the current state. This takes the row cache out of `self`, and
    /// [`KvStateMachine::commit`] puts it back.
    fn writer(&mut self, is_ahead: bool) -> Writer {
        let recent = std::mem::take(&mut self.recent);
        let mut writer = self.current.writer(Arc::clone(&self.store), recent);
        writer.commit_bytes = self.commit_bytes;
        writer.watched = self.reader.watch_hub().has_watchers().then(Vec::new);
        writer.is_ahead = is_ahead;
        planted!(StoresAheadOfLog, writer.is_ahead = false);
        writer
    }

    /// Applies the entries. If they are not yet fsynced (`is_ahead`), their commits stay in memory,
    /// and this stops early when the memory limit is reached.
    fn apply_entries(
        &mut self,
        entries: &[Entry],
        is_ahead: bool,
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<Reply>>,
    ) -> Result<(), StorageError> {
        let mut rest = entries;
        while !rest.is_empty() && !self.unsynced.is_full() {
            let mut writer = self.writer(is_ahead);
            let uncommitted = replies.len();
            let mut start = (self.clock)();

            while let Some(entry) = rest.split_off_first() {
                let revision = writer.revision;
                let compact_revision = writer.compact_revision;
                let outcome = match self.execute(&mut writer, entry, entries, is_awaited) {
                    // The entry is too large for one commit, so it cannot be applied until the log
                    // is synced.
                    Err(_) if writer.is_ahead && writer.is_full() => {
                        replies.truncate(uncommitted);
                        self.forget_uncommitted();
                        return Ok(());
                    }
                    outcome => outcome?,
                };
                if writer.compact_revision != compact_revision {
                    self.compactions.push_back((writer.compact_revision, start));
                }

                // A single entry is timed together with its commit.
                let now = if entries.len() > 1 { (self.clock)() } else { start };
                let took = now - start;
                let has_new_revision = writer.revision != revision;
                let reply = |outcome| Reply { took, has_new_revision, ..Reply::new(outcome) };
                replies.push(outcome.map(reply));
                start = now;
                if writer.is_full() {
                    break;
                }
            }

            self.commit_entries(writer, &mut replies[uncommitted..], start)?;
        }
        Ok(())
    }

    /// Executes an entry, and returns the outcome if the entry is a command. `_batch` is used only
    /// by a planted bug.
    fn execute(
        &mut self,
        writer: &mut Writer,
        entry: &Entry,
        _batch: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
    ) -> Result<Option<Result<Response, KvError>>, StorageError> {
        advance(&mut self.applied, entry);
        let executor =
            Executor { applied: &self.applied, report: &|event| self.reader.report(event) };

        let outcome = match entry.kind {
            EntryKind::COMMAND => match codec::decode(entry)? {
                Ok((caller, operation)) => {
                    planted!(ChecksOnlyBeforeProposing, let caller = caller.into_node());
                    planted!(ChecksOnlyOuterTxn, let caller = writer.trust(caller, &operation));
                    planted!(AcceptsOldAuthRevision, let caller = caller.without_revision());
                    planted!(ExpiresByOwnClock, let operation = operation.expired_in(_batch));
                    planted!(ObeysExpiryOfEarlierTerm, let operation = operation.in_term_of(entry));
                    planted!(ObeysExpiryOfEarlierGrant, let operation = writer.regrant(operation));
                    let reads = ResponseReads::new(is_awaited(entry), self.read_bytes);
                    Some(executor.execute(writer, &caller, operation, reads)?)
                }
                Err(error) => Some(Err(error)),
            },
            EntryKind::MEMBERSHIP => {
                meta::change_membership(&mut writer.overlay, &self.applied.membership)?;
                executor.remove_alarms_of_former_members(writer);
                None
            }
            EntryKind::NOOP => None,
            _ => return Err(codec::unknown(entry, "entries of this kind are")),
        };

        writer.position = self.applied.position;
        Ok(outcome)
    }

    /// Resets the state machine to its last commit, after a [`Writer`] was dropped without
    /// committing. The dropped writer must not have applied a membership change, which this cannot
    /// undo.
    fn forget_uncommitted(&mut self) {
        self.applied.position = self.current.applied();
        let compact_revision = self.current.compact_revision();
        self.compactions.retain(|(revision, _)| *revision <= compact_revision);
    }

    /// Commits a batch of executed entries, and completes their `replies`: each deferred reply gets
    /// the view from which its response will be read.
    ///
    /// The duration of the commit is added to the reported time of the batch's slowest command,
    /// which most likely wrote most of the rows.
    fn commit_entries(
        &mut self,
        writer: Writer,
        replies: &mut [Option<Reply>],
        start: Duration,
    ) -> Result<(), StorageError> {
        // A deferred response may be read at a revision that a later entry of this batch compacts.
        // The view after this commit must still have that history.
        let has_compacted = writer.compact_revision != self.current.compact_revision();
        let keeps_history = has_compacted && replies.iter().flatten().any(Reply::is_deferred);
        let written = replies.len().max(writer.activity.puts as usize);
        let max_examined = if keeps_history { 0 } else { self.removal_pace.max(2 * written) };

        self.commit(writer, max_examined)?;
        for reply in replies.iter_mut().flatten().filter(|reply| reply.is_deferred()) {
            reply.view = Some(Box::new(self.current.clone()));
        }

        if let Some(slowest) = replies.iter_mut().flatten().max_by_key(|reply| reply.took) {
            slowest.took += (self.clock)() - start;
        }
        Ok(())
    }

    /// Commits the writer's changes and publishes the new state to readers. Also continues removing
    /// compacted history, examining at most `max_examined` changes.
    fn commit(&mut self, mut writer: Writer, max_examined: usize) -> Result<(), StorageError> {
        let mut is_removing = false;
        if max_examined > 0 && !self.avoids_damage && self.may_remove(writer.compact_revision) {
            remove_compacted(&mut writer, max_examined)?;
            is_removing = writer.progress.is_pending(writer.compact_revision);
        }

        writer.prepare_commit();
        let applied = writer.applied();
        let changes = writer.watched.take().unwrap_or_default();
        let Writer { overlay, is_ahead, counts, alarms, leases, auth, standby, activity, .. } =
            writer;

        let (batch, recent) = overlay.into_batch();
        if is_ahead {
            self.unsynced.push(applied.position.index, batch);
        } else if is_removing {
            self.store.commit_part(batch)?;
        } else {
            self.store.commit(batch)?;
        }
        if applied.progress.through != self.current.applied.progress.through {
            self.purge_after = Some(applied.position.index);
        }
        if !is_ahead {
            self.purge_if_due(applied.position.index)?;
        }

        let view = self.unsynced.on_top_of(self.store.view());
        self.recent = recent;
        self.reader.add_activity(activity);

        let pages = Arc::clone(&self.current.pages);
        let listed = Arc::clone(&self.current.listed);
        self.current =
            KvView { view, counts, applied, alarms, leases, auth, standby, pages, listed };
        self.reader.publish(&self.current, changes);

        while let Some(&(revision, start)) = self.compactions.front()
            && !applied.progress.is_pending(revision)
        {
            self.compactions.pop_front();
            let took = (self.clock)() - start;
            self.reader.report_compaction(FinishedCompaction { revision, took });
        }
        Ok(())
    }

    /// Asks the store to purge its tombstones, if a purge is due. `stored` is the log index up to
    /// which all commits have been written to the store.
    fn purge_if_due(&mut self, stored: Index) -> Result<(), StorageError> {
        if self.purge_after.take_if(|index| *index <= stored).is_some() {
            self.store.purge_tombstones()?;
        }
        Ok(())
    }

    /// Whether the history up to `compact_revision` may be removed.
    ///
    /// Removal must wait until that revision is committed and the watch hub has read its changes.
    /// Otherwise watchers would miss those changes.
    fn may_remove(&self, compact_revision: i64) -> bool {
        let read_through = self.reader.watch_hub().read_through();
        let removable = read_through.min(self.current.revision());
        planted!(RemovesUnreadHistory, let removable = i64::MAX);
        compact_revision <= removable
    }
}

impl RawStateMachine for KvStateMachine {
    type Reply = Reply;

    fn validator(&self) -> Arc<dyn Validator> {
        Arc::new(KvValidator { store: Arc::downgrade(&self.store) })
    }

    fn applied(&self) -> SnapshotMeta {
        self.applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        let applied = AppliedState::read_durable(self.store.as_ref())?;
        Ok(applied.map_or(Index::ZERO, |applied| applied.position.index))
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<Reply>>,
    ) -> Result<(), StorageError> {
        assert!(self.unsynced.is_empty(), "the entries before a synced one are synced");
        self.apply_entries(entries, false, is_awaited, replies)
    }

    fn apply_ahead(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<Reply>>,
    ) -> Result<(), StorageError> {
        self.apply_entries(entries, true, is_awaited, replies)
    }

    fn log_synced(&mut self, index: Index) -> Result<(), StorageError> {
        while let Some(batch) = self.unsynced.pop(index) {
            self.store.commit(batch)?;
        }
        self.purge_if_due(index)?;

        // Publish a fresh view. The old view has the same rows, but it keeps the store from freeing
        // the space of deleted rows.
        self.current.view = self.unsynced.on_top_of(self.store.view());
        self.reader.publish(&self.current, Vec::new());
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.store.flush()
    }

    fn begin_flush(&mut self) -> Result<bool, StorageError> {
        self.store.begin_flush()
    }

    /// Continues removing compacted history.
    fn idle(&mut self) -> Result<bool, StorageError> {
        if self.current.is_compaction_finished() || self.unsynced.is_filling() {
            return Ok(false);
        }
        if !self.may_remove(self.current.compact_revision()) {
            return Ok(true);
        }
        // Commits must reach the store in order, so this commit queues behind any unsynced commits.
        let writer = self.writer(!self.unsynced.is_empty());
        self.commit(writer, self.removal_pace * IDLE_FACTOR)?;
        Ok(!self.current.is_compaction_finished())
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        Ok(Box::new(KvSnapshotJob(self.store.checkpoint()?)))
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        self.recent = RowCache::default();
        self.store.install(snapshot)?;
        // Unsynced commits may be left over if the state machine had stopped on damaged data.
        self.unsynced = UnsyncedCommits::default();
        self.compactions.clear();
        self.reader.watch_hub().forget_offers();
        (self.applied, self.current) = load(self.store.as_ref(), self.avoids_damage)?;
        self.reader.publish(&self.current, Vec::new());
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.store.install_unfinished()
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.store.finish_install()
    }
}

/// Writes a checkpoint of the store as a snapshot.
struct KvSnapshotJob(Box<dyn Checkpoint>);

impl SnapshotJob for KvSnapshotJob {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let written = self.0.write(sink)?;
        let (covered, _) = meta::read_applied(written.as_ref())?;
        Ok(covered)
    }
}

/// Loads the state from a store, and rolls back any partly applied entry.
///
/// An entry is partly applied if a crash interrupted it. A snapshot can contain such an entry too,
/// because a checkpoint may be taken while a later entry is being applied.
fn load(
    store: &dyn StateStore,
    avoids_damage: bool,
) -> Result<(SnapshotMeta, KvView), StorageError> {
    let view = store.view();
    meta::check_format(view.as_ref())?;

    let (snapshot_meta, applied) = meta::read_applied(view.as_ref())?;

    let revision = applied.revision;
    planted!(KeepsInterruptedEntry, let revision = crate::limits::MAX_REVISION);
    roll_back(store, revision)?;

    let view = store.view();

    let counts = if avoids_damage {
        KeyCounts::of(&mut key_names(view.as_ref())?.0.into_iter().map(Ok))?
    } else {
        KeyCounts::build(view.as_ref())?
    };
    let alarms = meta::alarms(view.as_ref())?;
    let leases = meta::leases(view.as_ref())?;
    let auth = AuthState::load(view.as_ref())?;
    let standby = meta::standby(view.as_ref())?.map(Arc::new);
    let pages = Arc::default();
    let listed = Arc::default();
    Ok((
        snapshot_meta,
        KvView { view, counts, applied, alarms, leases, auth, standby, pages, listed },
    ))
}
