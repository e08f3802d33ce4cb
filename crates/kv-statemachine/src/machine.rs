//! The state machine: takes entries of the log, returns replies.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::{Entry, EntryKind, Index, NodeId, SnapshotMeta, planted};
use raft_storage::{
    Checkpoint, SnapshotJob, SnapshotSink, SnapshotSource, StateMachine, StateStore, StorageError,
    advance,
};

use crate::alarm::{Alarm, AlarmAction, AlarmRequest, AlarmSource};
use crate::auth::{self, AuthError, AuthEvent, AuthState, Caller};
use crate::check::{check_delete_range, check_put, check_txn};
use crate::codec;
use crate::counts::Counts;
use crate::error::{Failed, KvError};
use crate::lease;
use crate::limits::MAX_REMOVED_BYTES;
use crate::meta::{self, Applied, RemovalProgress};
use crate::mvcc::overlay::{Overlay, RecentRows};
use crate::mvcc::rows::{CHANGES, Change, ChangeRow, ENDED, MARKS, changes, mark_key};
use crate::request::{MemberAttributes, Operation};
use crate::response::{CompactResponse, Reply, Response};
use crate::txn::{self, ResponseReads, Writer};
use crate::view::{KvReader, KvView};

/// How many changes a batch examines for a compaction in progress, by default.
const REMOVAL_PACE: u32 = 256;
/// An idle run examines this many times more changes than a batch.
const IDLE_FACTOR: usize = 16;

/// A batch of entries that writes more than this, in bytes, is written to the store in parts. An
/// entry may write much more than its own size.
const COMMIT_BYTES: usize = 32 << 20;

/// The replicated key-value store on a [`StateStore`].
///
/// The changes of a batch of entries are one commit, an atomic write to the store. If they are
/// large, they are several commits. Each commit contains the position that it reaches.
/// [`KvReader`]s see the state after each commit.
pub struct KvStateMachine {
    store: Arc<dyn StateStore>,
    /// The last applied position, and the membership as of it.
    applied: SnapshotMeta,
    /// The state after the last commit.
    current: KvView,
    reader: KvReader,
    /// Recently written rows, which the next commands often need.
    recent: RecentRows,
    /// See [`KvStateMachine::set_removal_pace`].
    removal_pace: usize,
}

impl KvStateMachine {
    /// The names of the spaces that the store must be opened with, in this order. `mvcc/mod.rs`
    /// describes them.
    pub const SPACES: [&'static str; 6] = ["meta", "latest", "changes", "ended", "marks", "leases"];

    /// Opens the state in a store. A new store begins with `bootstrap`: the position and the
    /// membership with which the log of a new node begins.
    ///
    /// Reads all keys once to count them.
    ///
    /// # Errors
    ///
    /// If the disk fails, or a newer version wrote the state.
    pub fn open(
        store: Arc<dyn StateStore>,
        bootstrap: SnapshotMeta,
    ) -> Result<KvStateMachine, StorageError> {
        let view = store.view();
        if Applied::read(view.as_ref())?.is_none() {
            let mut overlay = Overlay::new(view, RecentRows::default());
            meta::initialize(&mut overlay, &bootstrap);
            store.commit(overlay.finish().0)?;
        }
        let (applied, current) = load(store.as_ref())?;
        let reader = KvReader::new(current.clone());
        let removal_pace = REMOVAL_PACE as usize;
        let recent = RecentRows::default();
        Ok(KvStateMachine { store, applied, current, reader, recent, removal_pace })
    }

    /// Sets how many changes each batch of entries examines, at least 1, to remove compacted
    /// history. The default is 256. A batch always examines at least two changes for each of its
    /// entries, so that the removal is faster than the writes. Replicas may have different values.
    pub fn set_removal_pace(&mut self, changes: u32) {
        self.removal_pace = changes.max(1) as usize;
    }

    /// A reader for other threads.
    pub fn reader(&self) -> KvReader {
        self.reader.clone()
    }

    /// A writer over the current state. It takes the recent rows out of `self`, and
    /// [`KvStateMachine::commit`] puts them back.
    fn writer(&mut self) -> Writer {
        let recent = std::mem::take(&mut self.recent);
        let current = &self.current;
        Writer::new(Overlay::new(current.view.clone(), recent), current)
    }

    /// Commits the writer's changes and publishes the new state to the readers. Also continues the
    /// removal of compacted history, and examines at most `max_examined` changes for that.
    fn commit(
        &mut self,
        mut writer: Writer,
        mut applied: Applied,
        max_examined: usize,
    ) -> Result<(), StorageError> {
        applied.position = self.applied.position;
        applied.revision = writer.revision;
        applied.compact_revision = writer.compact_revision;
        if self.may_remove(writer.compact_revision) {
            remove_compacted(&mut writer, &mut applied.progress, max_examined)?;
        }
        applied.write(&mut writer.overlay);
        if writer.leases != self.current.leases {
            meta::write_leases(&mut writer.overlay, &writer.leases);
        }
        let (batch, recent) = writer.overlay.finish();
        self.reader.watch_hub().offer(&batch);
        self.store.commit(batch)?;
        self.recent = recent;
        let Writer { counts, alarms, leases, auth, .. } = writer;
        self.current = KvView { view: self.store.view(), counts, applied, alarms, leases, auth };
        self.reader.publish(self.current.clone());
        Ok(())
    }

    /// Whether the history up to a compact revision may be removed. Watchers may still need the
    /// changes that the watch hub has not read yet, and those of the commit in progress.
    fn may_remove(&self, compact_revision: i64) -> bool {
        let read_through = self.reader.watch_hub().read_through();
        let removable = read_through.min(self.current.revision());
        planted!(RemovesUnreadHistory, let removable = i64::MAX);
        compact_revision <= removable
    }

    /// Executes one command. The writer holds its changes until the next commit.
    fn execute(
        &self,
        writer: &mut Writer,
        applied: &mut Applied,
        caller: &Caller,
        operation: Operation,
        reads: ResponseReads,
    ) -> Result<Reply, StorageError> {
        // Also for a command that is rejected: an older release could not read it in the log.
        meta::raise_format(&mut writer.overlay, operation.format_version())?;
        let outcome = match self.perform(writer, applied, caller, operation, reads) {
            Ok(response) => Ok(response),
            Err(Failed::Request(error)) => Err(error),
            Err(Failed::Storage(error)) => return Err(error),
        };
        writer.finish();
        Ok(Reply { outcome })
    }

    fn perform(
        &self,
        writer: &mut Writer,
        applied: &mut Applied,
        caller: &Caller,
        operation: Operation,
        reads: ResponseReads,
    ) -> Result<Response, Failed> {
        // The proposer has checked the request already, but the state must not depend on that.
        if writer.auth.restricts(caller) {
            writer.auth.authorize(&writer.overlay, caller, &auth::needs(&operation))?;
        }
        writer.alarms.permit(&operation)?;
        let at = self.applied.position;
        match operation {
            Operation::Put(request) => {
                check_put(&request)?;
                Ok(Response::Put(txn::put(writer, &request, reads)?))
            }
            Operation::DeleteRange(request) => {
                check_delete_range(&request)?;
                txn::delete_range(writer, &request, reads)
            }
            Operation::Txn(request) => {
                check_txn(&request, u64::MAX)?;
                txn::txn(writer, &request, reads)
            }
            Operation::Compact(request) => {
                compact(writer, &mut applied.progress, request.revision)?;
                Ok(Response::Compact(CompactResponse { revision: writer.revision }))
            }
            Operation::SetMemberAttributes { member, attributes } => {
                self.set_member(writer, member, &attributes)?;
                Ok(Response::MemberAttributes)
            }
            Operation::Alarm(request) => {
                let AlarmRequest { action, alarm, source } = request;
                // The member was removed after it proposed this, so it could not clear the alarm.
                if action == AlarmAction::Raise
                    && source == AlarmSource::Member
                    && self.applied.membership.removed.contains(&alarm.member)
                {
                    return Err(KvError::MemberNotFound.into());
                }
                let (alarm, changed) = writer.alarms.change(request);
                if changed {
                    let source = writer.alarms.source(request.alarm);
                    meta::write_alarm(&mut writer.overlay, request.alarm, source);
                }
                Ok(Response::Alarm(alarm))
            }
            Operation::GrantLease(request) => lease::grant(writer, &request, at.index),
            Operation::RevokeLease { lease } => lease::revoke(writer, lease),
            Operation::RenewLease { lease, granted_at } => {
                lease::renew(writer, lease, granted_at, at.index)
            }
            Operation::LeaseTime(request) => Ok(lease::pass_time(writer, &request, at.term)?),
            Operation::Auth(change) => {
                writer.auth.change(&mut writer.overlay, change)?;
                Ok(Response::Auth)
            }
            Operation::Login { token_hash } => {
                auth::reject_if(!writer.auth.status().is_enabled, AuthError::NotEnabled)?;
                let (index, token_hash) = (at.index, &token_hash[..]);
                self.reader.report(AuthEvent::Login { index, caller, token_hash });
                Ok(Response::Login(index))
            }
        }
    }

    /// Removes the alarms of nodes that are no longer members, since they cannot clear them.
    fn remove_alarms_of_former_members(&self, writer: &mut Writer) {
        let members = &self.applied.membership.members;
        let gone = |(alarm, _): &(Alarm, _)| !members.contains_key(&alarm.member);
        for (alarm, source) in writer.alarms.clone().iter().filter(gone) {
            let action = AlarmAction::Clear;
            if source == AlarmSource::Member {
                writer.alarms.change(AlarmRequest { action, alarm, source });
                meta::write_alarm(&mut writer.overlay, alarm, None);
            }
        }
    }

    fn set_member(
        &self,
        writer: &mut Writer,
        member: NodeId,
        attributes: &MemberAttributes,
    ) -> Result<(), KvError> {
        // A replica that started empty knows no members before the first membership entry.
        // Attributes that were set before it belong to founding members. They must be stored here
        // too, so that the states are equal.
        let known = &self.applied.membership.members;
        if !known.is_empty() && !known.contains_key(&member) {
            return Err(KvError::MemberNotFound);
        }
        meta::write_member(&mut writer.overlay, member, attributes);
        Ok(())
    }
}

impl StateMachine for KvStateMachine {
    type Reply = Reply;

    fn applied(&self) -> SnapshotMeta {
        self.applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        let applied = Applied::read_durable(self.store.as_ref())?;
        Ok(applied.map_or(Index::ZERO, |applied| applied.position.index))
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<Reply>>,
    ) -> Result<(), StorageError> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut writer = self.writer();
        let mut applied = self.current.applied;
        let mut uncommitted = 0;
        for entry in entries {
            if writer.overlay.written() > COMMIT_BYTES {
                self.commit(writer, applied, self.removal_pace.max(2 * uncommitted))?;
                (writer, applied, uncommitted) = (self.writer(), self.current.applied, 0);
            }
            advance(&mut self.applied, entry);
            let reply = match entry.kind {
                EntryKind::COMMAND => match codec::decode(entry)? {
                    Ok((caller, operation)) => {
                        planted!(ChecksOnlyBeforeProposing, let caller = Caller::Node);
                        planted!(ChecksOnlyOuterTxn, let caller = writer.trust(caller, &operation));
                        planted!(AcceptsOldAuthRevision, let caller = caller.without_revision());
                        planted!(ExpiresByOwnClock, let operation = operation.expired_in(entries));
                        planted!(ObeysExpiryOfEarlierTerm, let operation = operation.as_of(entry));
                        planted!(ObeysExpiryOfEarlierGrant, let operation = writer.regrant(operation));
                        let reads = ResponseReads::new(is_awaited(entry));
                        Some(self.execute(&mut writer, &mut applied, &caller, operation, reads)?)
                    }
                    Err(error) => Some(Reply { outcome: Err(error) }),
                },
                EntryKind::MEMBERSHIP => {
                    meta::change_membership(&mut writer.overlay, &self.applied.membership)?;
                    self.remove_alarms_of_former_members(&mut writer);
                    None
                }
                EntryKind::NOOP => None,
                _ => return Err(codec::unknown(entry, "entries of this kind are")),
            };
            replies.push(reply);
            uncommitted += 1;
        }
        self.commit(writer, applied, self.removal_pace.max(2 * uncommitted))
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.store.flush()
    }

    /// Continues to remove compacted history.
    fn idle(&mut self) -> Result<bool, StorageError> {
        if self.current.is_compaction_finished() {
            return Ok(false);
        }
        if !self.may_remove(self.current.compact_revision()) {
            return Ok(true);
        }
        let writer = self.writer();
        self.commit(writer, self.current.applied, self.removal_pace * IDLE_FACTOR)?;
        Ok(!self.current.is_compaction_finished())
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        Ok(Box::new(KvSnapshotJob(self.store.checkpoint()?)))
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        self.recent = RecentRows::default();
        self.store.install(snapshot)?;
        (self.applied, self.current) = load(self.store.as_ref())?;
        self.reader.publish(self.current.clone());
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.store.install_unfinished()
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.store.finish_install()
    }
}

/// Applies a compaction.
///
/// A compaction to revision *c* takes effect immediately: later reads below *c* are rejected, and
/// hashes leave out versions that ended at or below it. The rows are removed later, a bounded
/// number at a time, so that no command waits for it. The progress of the removal affects no
/// response and no hash, so replicas may differ in it.
///
/// # Errors
///
/// [`KvError::Compacted`] at or below the last compaction, [`KvError::FutureRevision`].
fn compact(
    writer: &mut Writer,
    progress: &mut RemovalProgress,
    revision: i64,
) -> Result<(), KvError> {
    if revision <= writer.compact_revision {
        return Err(KvError::Compacted);
    }
    if revision > writer.revision {
        return Err(KvError::FutureRevision);
    }
    // If the removal for the last compaction has reached its revision, it has kept the changes of
    // that revision. They are examined again. Otherwise the removal continues where it is: if it
    // started from the beginning at each compaction, it might never end.
    if progress.next.main == writer.compact_revision {
        progress.next = Change::first_of(writer.compact_revision);
    }
    writer.compact_revision = revision;
    Ok(())
}

/// Examines at most `max_examined` changes, fewer if their keys are long, and removes old rows.
///
/// It goes through the changes up to the compact revision *c*. For each change it removes the
/// version that the change ended, and the change that wrote that version. It removes deletions too,
/// except those at *c* itself, since a client may ask for all changes from *c* on. For the same
/// reason it keeps versions that were written and ended at *c*. The next compaction examines *c*
/// again and removes them.
///
/// In a [`Change`], `main` is the revision, and `sub` the number of the change within it.
fn remove_compacted(
    writer: &mut Writer,
    progress: &mut RemovalProgress,
    max_examined: usize,
) -> Result<(), StorageError> {
    let target = writer.compact_revision;
    if !progress.is_pending(target) {
        return Ok(());
    }
    let (rows, is_end) = next_changes(writer, progress.next, max_examined)?;
    for row in &rows {
        let Some(previous) = row.kind.previous() else { continue };
        let id = |change: Change| Bytes::copy_from_slice(&change.encode());
        if previous.main < target {
            writer.overlay.delete(CHANGES, id(previous));
            writer.overlay.delete(ENDED, id(row.at));
            // Every deletion, and every eighth change of a key, has a mark: a row by which reads at
            // old revisions find the change.
            if row.is_marked {
                writer.overlay.delete(MARKS, mark_key(&row.key, row.at));
            }
        }
        if row.kind.is_deletion() && row.at.main < target {
            writer.overlay.delete(CHANGES, id(row.at));
        }
    }
    match rows.last() {
        Some(last) if !is_end => {
            progress.next = Change { main: last.at.main, sub: last.at.sub + 1 };
        }
        _ => *progress = RemovalProgress { through: target, next: Change::first_of(target) },
    }
    Ok(())
}

/// The next changes to examine, and whether they are the last ones.
fn next_changes(
    writer: &Writer,
    next: Change,
    max_examined: usize,
) -> Result<(Vec<ChangeRow>, bool), StorageError> {
    let (mut rows, mut key_bytes) = (Vec::new(), 0);
    for row in changes(&writer.overlay, next, writer.compact_revision) {
        if rows.len() == max_examined || key_bytes >= MAX_REMOVED_BYTES {
            return Ok((rows, false));
        }
        let row = row?;
        key_bytes += row.key.len();
        rows.push(row);
    }
    Ok((rows, true))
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

/// Reads the state of a store.
fn load(store: &dyn StateStore) -> Result<(SnapshotMeta, KvView), StorageError> {
    let view = store.view();
    meta::check_format(view.as_ref())?;
    let (snapshot_meta, applied) = meta::read_applied(view.as_ref())?;
    let counts = Counts::build(view.as_ref())?;
    let alarms = meta::alarms(view.as_ref())?;
    let leases = meta::leases(view.as_ref())?;
    let auth = AuthState::load(view.as_ref())?;
    Ok((snapshot_meta, KvView { view, counts, applied, alarms, leases, auth }))
}
