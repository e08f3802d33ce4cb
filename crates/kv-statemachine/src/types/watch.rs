//! Watch requests, events and updates.

pub use balsa_kv_types::{Event, EventKind, WatchRequest};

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
