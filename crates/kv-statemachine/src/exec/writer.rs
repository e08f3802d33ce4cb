//! The write side of the store: turns puts and deletes into rows, and keeps the key index, the
//! lease rows and the revision consistent with them.

use bytes::Bytes;
use raft_storage::StorageError;

use crate::machine::activity::Activity;
use crate::mvcc::counts::Counts;
use crate::mvcc::overlay::Overlay;
use crate::mvcc::rows::{
    CHANGES, Change, ChangeKind, ChangeRow, ENDED, LATEST, MARK_INTERVAL, MARKS, VALUES, Value,
    Version, latest, mark_key,
};
use crate::mvcc::snapshot::Snapshot;
use crate::state::alarms::Alarms;
use crate::state::auth::AuthState;
use crate::state::leases::{self, LeaseTotals};
use crate::state::meta::Applied;

/// Writes the changes of one batch of commands. Holds the state after the commands applied so far,
/// whether committed or not.
pub(crate) struct Writer {
    pub overlay: Overlay,
    pub counts: Counts,
    /// The revision after the last finished command.
    pub revision: i64,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    /// The active alarms.
    pub alarms: Alarms,
    /// Totals of all leases.
    pub leases: LeaseTotals,
    /// Users and roles.
    pub auth: AuthState,
    /// What this writer has done.
    pub activity: Activity,
    /// The number of changes made by the current command. They belong to the next revision.
    changes: u32,
}

impl Writer {
    /// Creates a writer on top of a committed state, whose rows the overlay reads.
    pub fn new(
        overlay: Overlay,
        applied: &Applied,
        counts: Counts,
        alarms: Alarms,
        leases: LeaseTotals,
        auth: AuthState,
    ) -> Writer {
        let Applied { revision, compact_revision, .. } = *applied;
        let (activity, changes) = (Activity::default(), 0);
        Writer {
            overlay,
            counts,
            revision,
            compact_revision,
            alarms,
            leases,
            auth,
            activity,
            changes,
        }
    }

    /// The readable state, with the changes of the current command so far.
    pub fn snapshot(&self) -> Snapshot<'_> {
        Snapshot {
            view: &self.overlay,
            counts: &self.counts,
            revision: self.seen_revision(),
            compact_revision: self.compact_revision,
            pages: None,
        }
    }

    /// The latest revision as seen by the current command, which is one higher once the command has
    /// changed something.
    pub fn seen_revision(&self) -> i64 {
        self.revision + i64::from(self.changes > 0)
    }

    /// Finishes the current command. Its changes, if any, become one revision.
    pub fn finish(&mut self) {
        self.revision = self.seen_revision();
        self.changes = 0;
    }

    /// Writes a key.
    pub fn put(&mut self, key: &Bytes, value: Bytes, lease: i64) -> Result<(), StorageError> {
        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;
        let at = self.next_change();
        let previous = latest(&self.overlay, key)?;
        let (create, version, kind) = match &previous {
            None => (at.main, 1, ChangeKind::Created),
            Some(old) => {
                (old.create, old.version + 1, ChangeKind::Updated { previous: old.written })
            }
        };
        let version = Version { create, written: at, version, lease, value: Value::Inline(value) };
        write_version(&mut self.overlay, key, &version);
        self.counts.separate_values += u64::from(version.is_large());
        leases::move_key(&mut self.overlay, key, previous.as_ref(), Some(&version))?;
        self.record(at, kind, key.clone(), previous.as_ref());
        if kind == ChangeKind::Created {
            self.counts.created(&self.overlay, key)?;
        }
        Ok(())
    }

    /// Deletes keys. `found` pairs each key with its latest version.
    pub fn delete(&mut self, found: Vec<(Bytes, Version)>) -> Result<(), StorageError> {
        for (key, old) in found {
            let at = self.next_change();
            self.overlay.delete(LATEST, key.clone());
            leases::move_key(&mut self.overlay, &key, Some(&old), None)?;
            self.counts.deleted(&key);
            self.record(at, ChangeKind::Deleted { previous: old.written }, key, Some(&old));
        }
        Ok(())
    }

    fn next_change(&self) -> Change {
        Change { main: self.revision + 1, sub: self.changes }
    }

    fn record(&mut self, at: Change, kind: ChangeKind, key: Bytes, ended: Option<&Version>) {
        self.counts.separate_values -= u64::from(ended.is_some_and(Version::is_large));
        write_change(&mut self.overlay, at, kind, key, ended);
        self.changes = self.changes.checked_add(1).expect("the sub-revision fits in a u32");
    }
}

/// Makes a version the latest one of its key. A large value gets a separate row.
pub(crate) fn write_version(overlay: &mut Overlay, key: &Bytes, version: &Version) {
    let row = match &version.value {
        Value::Inline(value) if version.is_large() => {
            overlay.put(VALUES, Bytes::copy_from_slice(&version.written.encode()), value.clone());
            let bytes = u32::try_from(value.len()).expect("a value is smaller than a command");
            Version { value: Value::Separate { bytes }, ..*version }.encode()
        }
        _ => version.encode(),
    };
    overlay.put(LATEST, key.clone(), row);
}

/// Writes the history of a change. `ended` is the version that the change replaced or deleted.
pub(crate) fn write_change(
    overlay: &mut Overlay,
    at: Change,
    kind: ChangeKind,
    key: Bytes,
    ended: Option<&Version>,
) {
    let id = Bytes::copy_from_slice(&at.encode());
    // A read at an old revision enters a key's history through the marks, which are keyed by key
    // and change, so it does not have to follow every change back from the latest one.
    let is_marked = ended.is_some_and(|old| kind.is_deletion() || old.version % MARK_INTERVAL == 0);
    if is_marked {
        overlay.put(MARKS, mark_key(&key, at), Bytes::new());
    }
    if let Some(ended) = ended {
        overlay.put(ENDED, id.clone(), ended.encode());
    }
    let ends_value = ended.is_some_and(Version::is_large);
    overlay.put(CHANGES, id, ChangeRow { at, kind, is_marked, ends_value, key }.encode());
}
