//! Watch requests, events and updates.

use crate::types::request::KeyRange;
use crate::types::response::KeyValue;

/// What a watcher gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys, which need not exist.
    pub range: KeyRange,
    /// The first revision whose changes are returned; 0: the next one. It may lie in the future.
    pub start_revision: i64,
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletions.
    pub no_delete: bool,
    /// Return the previous version with each change.
    pub prev_kv: bool,
    /// Notify of the progress from time to time while there are no changes.
    pub progress_notify: bool,
}

impl WatchRequest {
    /// The changes of these keys from now on.
    pub fn of(range: KeyRange) -> WatchRequest {
        WatchRequest { range, ..WatchRequest::default() }
    }
}

impl From<KeyRange> for WatchRequest {
    fn from(range: KeyRange) -> WatchRequest {
        WatchRequest::of(range)
    }
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// It was written.
    Put,
    /// It was deleted.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The version that was written. For a deletion, only the key and the revision of the deletion
    /// (as the mod revision).
    pub kv: KeyValue,
    /// The version before, if it was requested, existed and is not compacted.
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    /// Whether the key did not exist before.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.create_revision == self.kv.mod_revision
    }

    /// How much memory it takes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let of = |kv: &KeyValue| kv.key.len() + kv.value.len();
        size_of::<Event>() + of(&self.kv) + self.prev_kv.as_ref().map_or(0, of)
    }
}

/// What a [`WatchStream`](crate::watch::WatchStream) returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Changes, in order. All changes of their revisions that the watcher wants are among them.
    Events {
        /// The watcher.
        watcher: i64,
        /// The watcher has been given all changes up to this revision.
        revision: i64,
        /// At least one.
        events: Vec<Event>,
    },
    /// There are no further changes up to this revision.
    Progress {
        /// The watcher. `None`: all watchers of the stream.
        watcher: Option<i64>,
        /// The revision.
        revision: i64,
    },
    /// The watcher has ended, because changes that it needs are compacted.
    Compacted {
        /// The watcher.
        watcher: i64,
        /// The lowest revision that a watcher can start at.
        compact_revision: i64,
    },
}
