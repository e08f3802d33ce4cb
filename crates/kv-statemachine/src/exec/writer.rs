//! The write side of the store: turns puts and deletes into rows, and keeps the key index, the
//! lease rows and the revision consistent with them.
//!
//! # Large commands
//!
//! A command of a few bytes can change a million keys. Buffering all its rows could exhaust a
//! member's memory, and the member would then crash again each time it replayed the command. The
//! writer therefore commits whenever its buffer is full, even in the middle of a command
//! (docs/adr/0018-memory.md):
//!
//! ```text
//!   commit             1            2            3
//!   changes        8.0 … 8.3    8.4 … 8.7    8.8  8.9
//!   `applied` row  revision 7   revision 7   revision 8
//! ```
//!
//! The command is still atomic. Readers and snapshots see only states between two commands. If a
//! crash interrupts a command, the changes that it had committed are [rolled back](roll_back) at
//! the next start.

use std::io;
use std::sync::Arc;

use balsa_raft_core::LogId;
use balsa_raft_storage::{Order, StateStore, StorageError};
use bytes::Bytes;

use crate::machine::activity::Activity;
use crate::mvcc::counts::KeyCounts;
use crate::mvcc::overlay::{Overlay, RowCache};
use crate::mvcc::rows::{
    CHANGES, Change, ChangeRow, LATEST, MARK_INTERVAL, MARKS, VALUES, Value, Version, corrupt,
    latest, mark_key, version_at,
};
use crate::mvcc::snapshot::Snapshot;
use crate::mvcc::totals::RowTotals;
use crate::state::alarms::Alarms;
use crate::state::auth::AuthState;
use crate::state::leases::{self, LeaseTotals};
use crate::state::meta::{self, AppliedState, RemovalProgress};
use crate::types::alarm::{Alarm, AlarmRequest};
use crate::types::ids::LeaseId;
use crate::types::limits::{CHANGED_ROW_OVERHEAD, COMMIT_BYTES};
use crate::types::standby::StandbyState;
use crate::watch::recent::KnownChange;

/// Writes the changes of one batch of commands. Holds the state after the commands applied so far,
/// whether committed or not.
pub(crate) struct Writer {
    store: Arc<dyn StateStore>,
    /// The memory limit for uncommitted rows, in bytes. Above this limit, the writer is *full* and
    /// should commit.
    pub commit_bytes: usize,
    /// Whether the commands are applied before their entries are fsynced to this node's log. If so,
    /// their rows must not be written to the store yet.
    pub is_ahead: bool,
    pub overlay: Overlay,
    pub counts: KeyCounts,
    /// The position of the last finished entry.
    pub position: LogId,
    /// The revision after the last finished command.
    pub revision: i64,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    /// How much of the compacted history is removed.
    pub progress: RemovalProgress,
    /// The total sizes of the stored rows as of the last finished command. A commit in the middle
    /// of a command stores these totals, so they are correct if that command is rolled back after a
    /// crash.
    totals: RowTotals,
    /// The active alarms.
    pub alarms: Alarms,
    /// Totals of all leases.
    pub leases: LeaseTotals,
    /// The lease totals as of the last commit.
    committed_leases: LeaseTotals,
    /// Users and roles.
    pub auth: AuthState,
    /// `None` unless the store is a standby.
    pub standby: Option<Arc<StandbyState>>,
    /// Counts of the work that this writer has done, for metrics.
    pub activity: Activity,
    /// All changes that this writer has made, for the watch hub. `None` if nobody watches, or if
    /// the changes are too large to be kept in memory.
    pub watched: Option<Vec<KnownChange>>,
    /// The number of changes made by the current command. They belong to the next revision.
    changes: u32,
}

/// A batch of keys from a scan, small enough for a [`Writer`] to hold in memory.
pub(crate) struct KeyBatch {
    /// Each key with its latest version.
    pub keys: Vec<(Bytes, Version)>,
    /// The key at which the scan must continue, if there are more.
    pub next: Option<Bytes>,
}

impl Writer {
    /// Creates a writer for `store`. `overlay` must be based on the store's latest state.
    pub(crate) fn new(
        store: Arc<dyn StateStore>,
        mut overlay: Overlay,
        applied: AppliedState,
        counts: KeyCounts,
        alarms: Alarms,
        leases: LeaseTotals,
        auth: AuthState,
    ) -> Writer {
        let AppliedState { position, revision, compact_revision, progress, totals } = applied;
        overlay.totals = totals;
        Writer {
            store,
            commit_bytes: COMMIT_BYTES,
            is_ahead: false,
            overlay,
            counts,
            position,
            revision,
            compact_revision,
            progress,
            totals,
            alarms,
            leases,
            committed_leases: leases,
            auth,
            standby: None,
            activity: Activity::default(),
            watched: None,
            changes: 0,
        }
    }

    /// The `applied` row as of the last finished entry.
    pub(crate) fn applied(&self) -> AppliedState {
        let Writer { position, revision, compact_revision, progress, totals, .. } = *self;
        AppliedState { position, revision, compact_revision, progress, totals }
    }

    /// Whether the uncommitted rows have reached their memory limit, so that the writer should
    /// commit.
    pub(crate) fn is_full(&self) -> bool {
        self.overlay.memory_bytes() > self.commit_bytes
    }

    /// Commits the rows written so far.
    pub(crate) fn commit(&mut self) -> Result<(), StorageError> {
        self.prepare_commit();
        self.overlay.commit(self.store.as_ref())
    }

    /// Adds the `applied` row and the totals to the overlay, in preparation for a commit between
    /// two commands.
    pub(crate) fn prepare_commit(&mut self) {
        self.totals = self.overlay.totals;
        self.write_totals();
    }

    /// Writes the metadata that must be current in every commit: the `applied` row and the lease
    /// totals.
    fn write_totals(&mut self) {
        self.applied().write(&mut self.overlay);
        if self.leases != self.committed_leases {
            meta::write_leases(&mut self.overlay, &self.leases);
            self.committed_leases = self.leases;
        }
    }

    /// Commits if the writer is full. Call this only at points where [`roll_back`] could undo
    /// everything that the current command has written, because a crash may follow the commit.
    ///
    /// A full writer whose entries are not yet fsynced (`is_ahead`) must not commit, and returns an
    /// error instead.
    pub(crate) fn commit_if_full(&mut self) -> Result<(), StorageError> {
        if !self.is_full() {
            return Ok(());
        }
        if self.is_ahead {
            let source = io::ErrorKind::WouldBlock.into();
            return Err(StorageError::io("commit", "a command that is ahead of the log", source));
        }
        self.watched = None;
        self.write_totals();
        self.overlay.commit_part(self.store.as_ref())
    }

    /// The readable state, with the changes of the current command so far.
    pub(crate) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot {
            view: &self.overlay,
            counts: &self.counts,
            revision: self.seen_revision(),
            compact_revision: self.compact_revision,
            pages: None,
            listed: None,
            cut: None,
        }
    }

    /// The latest revision from the current command's point of view. This is `self.revision`, plus
    /// one if the command has already changed a key.
    pub(crate) fn seen_revision(&self) -> i64 {
        self.revision + i64::from(self.changes > 0)
    }

    /// Raises or clears an alarm. Returns `None` if a request to clear it had no effect.
    pub(crate) fn change_alarm(&mut self, request: AlarmRequest) -> Option<Alarm> {
        let (alarm, changed) = self.alarms.change(request);
        if changed {
            let source = self.alarms.source(request.alarm);
            meta::write_alarm(&mut self.overlay, request.alarm, source);
        }
        alarm
    }

    /// Finishes the current command. Its changes, if any, become one revision.
    pub(crate) fn finish(&mut self) {
        self.revision = self.seen_revision();
        self.changes = 0;
        self.totals = self.overlay.totals;
    }

    /// Writes a key.
    pub(crate) fn put(
        &mut self,
        key: &Bytes,
        value: Bytes,
        lease: LeaseId,
    ) -> Result<(), StorageError> {
        self.commit_if_full()?;

        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;

        let at = self.next_change();
        let previous = latest(&self.overlay, key)?;

        let (create, version) = match &previous {
            None => (at.main, 1),
            Some(old) => (old.create, old.version + 1),
        };
        let version = Version { create, written: at, version, lease, value: Value::Inline(value) };

        leases::move_key(&mut self.overlay, key, previous.as_ref(), Some(&version))?;
        self.record(at, key.clone(), Some(version), previous.as_ref());
        if previous.is_none() {
            self.counts.created(&self.overlay, key)?;
        }
        Ok(())
    }

    /// Collects the next batch of keys to delete from a scan. Deletes work in batches because a
    /// scan cannot stay open while the writer writes.
    pub(crate) fn next_key_batch(
        &self,
        scan: &mut impl Iterator<Item = Result<(Bytes, Version), StorageError>>,
    ) -> Result<KeyBatch, StorageError> {
        let mut keys = Vec::new();
        let mut bytes = 0;

        while bytes <= self.commit_bytes
            && let Some((key, version)) = scan.next().transpose()?
        {
            bytes += key.len() + CHANGED_ROW_OVERHEAD as usize;
            keys.push((key, version));
        }

        let has_ended = bytes <= self.commit_bytes;
        let next = if has_ended { None } else { scan.next().transpose()? };
        Ok(KeyBatch { keys, next: next.map(|(key, _)| key) })
    }

    /// Deletes keys. `found` pairs each key with its latest version.
    pub(crate) fn delete(&mut self, found: Vec<(Bytes, Version)>) -> Result<(), StorageError> {
        for (key, old) in found {
            self.commit_if_full()?;

            let at = self.next_change();
            leases::move_key(&mut self.overlay, &key, Some(&old), None)?;
            self.counts.deleted(&key);
            self.record(at, key, None, Some(&old));
        }
        Ok(())
    }

    fn next_change(&self) -> Change {
        Change { main: self.revision + 1, sub: self.changes }
    }

    fn record(
        &mut self,
        at: Change,
        key: Bytes,
        written: Option<Version>,
        ended: Option<&Version>,
    ) {
        let row = write_change(&mut self.overlay, at, key, written, ended);
        if let Some(watched) = &mut self.watched {
            watched.push(KnownChange { row, ended: ended.cloned() });
        }
        self.changes = self.changes.checked_add(1).expect("the sub-revision fits in a u32");
    }
}

/// Undoes the changes after `revision`, which belong to a command that a crash interrupted. The
/// previous versions are restored from the history. Raft then applies the command again.
///
/// Changes are undone newest first, so a crash during the rollback leaves a state that can be
/// rolled back in the same way.
pub(crate) fn roll_back(store: &dyn StateStore, revision: i64) -> Result<(), StorageError> {
    let view = store.view();
    let mut overlay = Overlay::new(Arc::clone(&view), RowCache::default());

    let first = Change::first_of(revision + 1).encode();

    for row in view.scan(CHANGES, &first, None, Order::Descending) {
        let (id, row) = row?;
        let change = ChangeRow::decode(&id, &row)?;

        // Only one revision is unfinished at a time.
        if change.at.main != revision + 1 {
            return Err(corrupt("changes", &id));
        }

        let ended = change.previous.map(|previous| version_at(view.as_ref(), previous.written));
        undo(&mut overlay, change, ended.transpose()?)?;

        if overlay.memory_bytes() > COMMIT_BYTES {
            overlay.commit(store)?;
        }
    }

    if overlay.memory_bytes() > 0 {
        overlay.commit(store)?;
    }
    Ok(())
}

/// Undoes the last change of a key. `ended` is the version that the change replaced or deleted.
fn undo(
    overlay: &mut Overlay,
    change: ChangeRow,
    ended: Option<Version>,
) -> Result<(), StorageError> {
    let ChangeRow { at, key, written, is_marked, .. } = change;
    let id = Bytes::copy_from_slice(&at.encode());

    leases::move_key(overlay, &key, written.as_ref(), ended.as_ref())?;

    if written.is_some_and(|version| version.is_large()) {
        overlay.delete(VALUES, id.clone());
    }
    if is_marked {
        overlay.delete(MARKS, mark_key(&key, at));
    }
    overlay.delete(CHANGES, id);

    match ended {
        Some(version) => overlay.put(LATEST, key, version.encode()),
        None => overlay.delete(LATEST, key),
    }
    Ok(())
}

/// Writes all rows for one put or deletion of a key. `written` is the key's new version, or `None`
/// for a deletion. `ended` is its previous version, if any. Returns the change.
pub(crate) fn write_change(
    overlay: &mut Overlay,
    at: Change,
    key: Bytes,
    written: Option<Version>,
    ended: Option<&Version>,
) -> ChangeRow {
    let id = Bytes::copy_from_slice(&at.encode());
    write_latest(overlay, &key, written.as_ref(), ended);

    if let Some(version) = written.as_ref().filter(|version| version.is_large())
        && let Value::Inline(value) = &version.value
    {
        overlay.add(VALUES, id.clone(), value.clone());
    }

    // Index some changes in `marks`. A read at an old revision starts at the nearest mark, instead
    // of following every change of the key back from the latest version.
    let marked = ended.filter(|old| written.is_none() || old.version % MARK_INTERVAL == 0);
    let is_marked = marked.is_some();
    if let Some(old) = marked {
        overlay.add(MARKS, mark_key(&key, at), Bytes::copy_from_slice(&old.create.to_be_bytes()));
    }

    overlay.totals.add_change(&key, written.as_ref().map_or(0, Version::value_bytes));
    let previous = ended.map(Version::link);
    let row = ChangeRow { at, key, written, previous, is_marked };
    overlay.put(CHANGES, id, row.encode());
    row
}

/// Updates a key's row in the `latest` keyspace. `old` is `None` if the key is being created, and
/// `new` is `None` if it is being deleted.
pub(crate) fn write_latest(
    overlay: &mut Overlay,
    key: &Bytes,
    new: Option<&Version>,
    old: Option<&Version>,
) {
    if let Some(old) = old {
        overlay.totals.subtract_latest(key, &old.encode());
    }
    match new.map(Version::encode) {
        Some(row) => {
            overlay.totals.add_latest(key, &row);
            overlay.put(LATEST, key.clone(), row);
        }
        None => overlay.delete(LATEST, key.clone()),
    }
}
