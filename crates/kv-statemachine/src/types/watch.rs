//! Watch requests, events and updates.

use crate::types::ids::Revision;
use crate::types::request::KeyRange;
use crate::types::response::KeyValue;

/// Selects the changes that a watcher receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys to watch. They do not have to exist.
    pub range: KeyRange,
    /// The first revision to report, or [`Revision::NONE`] for the next one. May be in the future.
    pub start_revision: Revision,
    /// Filter out puts.
    pub no_put: bool,
    /// Filter out deletes.
    pub no_delete: bool,
    /// Return the previous version with each change.
    pub prev_kv: bool,
    /// Send periodic progress notifications while there are no changes.
    pub progress_notify: bool,
}

impl WatchRequest {
    /// Watches these keys from now on.
    pub fn new(range: KeyRange) -> WatchRequest {
        WatchRequest { range, ..WatchRequest::default() }
    }
}

impl From<KeyRange> for WatchRequest {
    fn from(range: KeyRange) -> WatchRequest {
        WatchRequest::new(range)
    }
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The version that was written. For a deletion, only `key` and `mod_revision` are set, and
    /// `mod_revision` is the revision of the deletion.
    pub kv: KeyValue,
    /// The previous version, if it was requested, existed and is not compacted.
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    /// The event's memory footprint, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let of = |kv: &KeyValue| kv.key.len() + kv.value.len();
        size_of::<Event>() + of(&self.kv) + self.prev_kv.as_ref().map_or(0, of)
    }
}

/// What a [`WatchStream`](crate::watch::WatchStream) returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Events in order. Each revision is complete: all its matching changes are included.
    Events {
        /// The watcher.
        watcher: i64,
        /// The watcher has received all changes up to this revision.
        revision: i64,
        /// The events. Never empty.
        events: Vec<Event>,
    },
    /// A progress notification: all matching changes up to this revision have been delivered.
    Progress {
        /// The watcher, or `None` for all watchers of the stream.
        watcher: Option<i64>,
        /// The revision.
        revision: i64,
    },
    /// The watcher has ended because changes that it needs were compacted.
    Compacted {
        /// The watcher.
        watcher: i64,
        /// The lowest revision that a watcher can start at.
        compact_revision: i64,
    },
    /// The watcher has ended because the events of a single revision are too large to fit in
    /// memory.
    TooLarge {
        /// The watcher.
        watcher: i64,
    },
}
