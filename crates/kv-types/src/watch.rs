//! Watch requests and events.

use crate::ids::Revision;
use crate::request::KeyRange;
use crate::response::KeyValue;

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
    #[doc(hidden)]
    #[inline]
    pub fn bytes(&self) -> usize {
        let of = |kv: &KeyValue| kv.key.len() + kv.value.len();
        size_of::<Event>() + of(&self.kv) + self.prev_kv.as_ref().map_or(0, of)
    }
}
