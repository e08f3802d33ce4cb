//! Watches: streams of key changes for clients.
//!
//! ```text
//!                       up to date                             behind
//!   commit ──▶ WatchHub ─────────▶ queue of the stream ◀──────────────── HistoryReader
//!                                          │
//!                                          ▼
//!                                  WatchStream::poll
//! ```
//!
//! A [`WatchStream`] has any number of watchers, and one queue for all their updates.
//!
//! - A watcher is **up to date** if it has received all changes that the hub has read. The
//!   [`WatchHub`] reads each new change once, and delivers it to all matching up-to-date watchers.
//! - A watcher is **behind** if it starts in the past or its queue was full. The stream's owner
//!   then reads the missing changes in batches with a [`HistoryReader`], whenever the queue is
//!   empty. Once it has caught up, the watcher is up to date again.
//!
//! A slow client therefore uses bounded memory and does not delay other clients.
//!
//! Batches end at revision boundaries. All changes of a revision are in one update, because a
//! client resumes after the last revision that it has seen.
//!
//! **Compactions** remove changes that watchers may still need. The removal waits until the hub has
//! read up to the compact revision, so an up-to-date watcher loses nothing, even if a change and
//! its compaction are applied in one batch. A watcher that is behind ends with
//! [`WatchUpdate::Compacted`] when changes that it needs are removed.
//!
//! This module has no threads and no clock. A node calls [`WatchHub::distribute`] on a thread after
//! each commit; the simulator calls it in simulated time.

mod hub;
mod queue;
mod stream;

use std::collections::BTreeMap;
use std::mem::size_of;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use raft_storage::{StateView, StorageError};

use crate::mvcc::rows::{Change, ChangeKind, ChangeRow, ENDED, Version, changes, written_version};
use crate::read::view::KvView;
use crate::types::limits::MAX_WATCH_QUEUE_BYTES;
use crate::types::request::KeyRange;
use crate::types::response::KeyValue;

pub use crate::types::watch::{Event, EventKind, WatchRequest, WatchUpdate};
pub use hub::{WatchCounts, WatchHub};
pub use stream::{HistoryBatch, HistoryReader, WatchStream};

use queue::Queue;

/// Limits on how much a store's watches read and queue at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchConfig {
    /// How many changes the hub reads per batch. Watchers cannot be added or removed meanwhile.
    pub live_changes: usize,
    /// If a revision has more changes than this, each stream reads them on its own.
    pub live_revision: u32,
    /// How many changes a [`HistoryReader`] reads per batch.
    pub history_changes: usize,
    /// How many bytes of events one stream may queue. A single revision may exceed this.
    pub queue_bytes: usize,
}

impl Default for WatchConfig {
    fn default() -> WatchConfig {
        WatchConfig {
            live_changes: 1000,
            live_revision: 10_000,
            history_changes: 10_000,
            queue_bytes: MAX_WATCH_QUEUE_BYTES,
        }
    }
}

/// One watcher of a stream.
struct Watcher {
    /// The watcher's id within its stream.
    id: i64,
    request: WatchRequest,
    /// The first revision to report.
    first: i64,
    /// All changes before this revision have been delivered. Not updated while up to date.
    next: AtomicI64,
    /// The queue of its stream.
    queue: Arc<Queue>,
    has_ended: AtomicBool,
}

impl Watcher {
    fn new(id: i64, request: WatchRequest, queue: Arc<Queue>) -> Watcher {
        let first = request.start_revision;
        let (next, has_ended) = (AtomicI64::new(first), AtomicBool::new(false));
        Watcher { id, request, first, next, queue, has_ended }
    }

    /// A unique key: the stream number and the watcher id.
    fn number(&self) -> (u64, i64) {
        (self.queue.number, self.id)
    }

    fn next(&self) -> i64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Records that all changes before `next` have been delivered.
    fn advance(&self, next: i64) {
        self.next.fetch_max(next, Ordering::Relaxed);
    }

    fn wants(&self, change: &ChangeRow) -> bool {
        let is_filtered = match change.kind {
            ChangeKind::Deleted { .. } => self.request.no_delete,
            ChangeKind::Created | ChangeKind::Updated { .. } => self.request.no_put,
        };
        !is_filtered && change.at.main >= self.next()
    }

    /// The watcher's approximate memory footprint, in bytes.
    fn bytes(&self) -> u64 {
        const OVERHEAD: usize = 512;
        (OVERHEAD + self.request.range.key.len() + self.request.range.range_end.len()) as u64
    }
}

/// An index from keys to the watchers that watch them.
///
/// For single keys and prefixes, a lookup costs the same regardless of the number of watchers.
/// Other ranges are rare, and are scanned linearly.
#[derive(Default)]
struct WatcherIndex {
    keys: BTreeMap<Bytes, Group>,
    prefixes: BTreeMap<Bytes, Group>,
    /// The number of prefixes of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    ranges: Group,
}

/// Watchers by stream number and id, which keeps the order deterministic.
type Group = BTreeMap<(u64, i64), Arc<Watcher>>;

/// The part of the index that holds a watcher.
enum IndexKind {
    Key,
    Prefix(Bytes),
    Range,
}

fn index_kind(range: &KeyRange) -> IndexKind {
    if range.is_single() {
        return IndexKind::Key;
    }
    [Bytes::new(), range.key.clone()]
        .into_iter()
        .find(|prefix| KeyRange::prefix(prefix.clone()) == *range)
        .map_or(IndexKind::Range, IndexKind::Prefix)
}

impl WatcherIndex {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty() && self.ranges.is_empty()
    }

    fn insert(&mut self, watcher: Arc<Watcher>) {
        let group = match index_kind(&watcher.request.range) {
            IndexKind::Key => self.keys.entry(watcher.request.range.key.clone()).or_default(),
            IndexKind::Prefix(prefix) => {
                let length = prefix.len();
                let group = self.prefixes.entry(prefix).or_default();
                if group.is_empty() {
                    *self.prefix_lengths.entry(length).or_default() += 1;
                }
                group
            }
            IndexKind::Range => &mut self.ranges,
        };
        group.insert(watcher.number(), watcher);
    }

    /// Removes a watcher, if present.
    fn remove(&mut self, watcher: &Watcher) {
        let number = watcher.number();
        match index_kind(&watcher.request.range) {
            IndexKind::Key => {
                remove_from(&mut self.keys, &watcher.request.range.key, number);
            }
            IndexKind::Prefix(prefix) => {
                if remove_from(&mut self.prefixes, &prefix, number)
                    && let Some(count) = self.prefix_lengths.get_mut(&prefix.len())
                {
                    *count -= 1;
                    if *count == 0 {
                        self.prefix_lengths.remove(&prefix.len());
                    }
                }
            }
            IndexKind::Range => {
                self.ranges.remove(&number);
            }
        }
    }

    /// Removes all watchers and returns them.
    fn take(&mut self) -> Vec<Arc<Watcher>> {
        let WatcherIndex { keys, prefixes, ranges, .. } = std::mem::take(self);
        let groups = keys.into_values().chain(prefixes.into_values()).chain([ranges]);
        groups.flat_map(Group::into_values).collect()
    }

    /// Returns the watchers that match a change.
    fn interested_in(&self, change: &ChangeRow) -> Vec<&Arc<Watcher>> {
        let key = change.key.as_ref();
        let lengths = self.prefix_lengths.keys().take_while(|length| **length <= key.len());
        let prefixes = lengths.filter_map(|length| self.prefixes.get(&key[..*length]));
        let named = self.keys.get(key).into_iter().chain(prefixes).flat_map(Group::values);
        let ranges = self.ranges.values().filter(|it| it.request.range.contains(key));
        named.chain(ranges).filter(|watcher| watcher.wants(change)).collect()
    }
}

/// Removes a watcher from its group. Returns whether that emptied and removed the group.
fn remove_from(groups: &mut BTreeMap<Bytes, Group>, key: &Bytes, number: (u64, i64)) -> bool {
    let Some(group) = groups.get_mut(key) else { return false };
    group.remove(&number);
    group.is_empty() && groups.remove(key).is_some()
}

impl FromIterator<Arc<Watcher>> for WatcherIndex {
    fn from_iter<T: IntoIterator<Item = Arc<Watcher>>>(watchers: T) -> WatcherIndex {
        let mut index = WatcherIndex::default();
        watchers.into_iter().for_each(|watcher| index.insert(watcher));
        index
    }
}

/// The events of consecutive revisions, grouped by watcher.
struct EventBatch {
    /// The last revision.
    through: i64,
    /// Keyed by [`Watcher::number`], which keeps the order deterministic.
    events: BTreeMap<(u64, i64), (Arc<Watcher>, Vec<Event>)>,
}

/// The maximum size of the events in a batch that spans several revisions, in bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The batch size while the queues of all streams use too much memory.
const SMALL_BATCH_BYTES: usize = 64 << 10;

/// The maximum size of a single revision's events when read for several watchers, in bytes.
const MAX_REVISION_BYTES: usize = 16 << 20;

/// Limits for [`EventBatch::read`]. If several watchers receive the same event, its key and
/// values count only once toward the byte limits.
struct BatchLimits {
    /// After this many changes, the batch ends with the current revision.
    changes: usize,
    /// After this many bytes, the batch ends with the current revision.
    bytes: usize,
    /// If a single revision has more changes, nothing is read.
    revision_changes: u32,
    /// If a single revision has more bytes, nothing is read.
    revision_bytes: usize,
}

impl EventBatch {
    /// Reads events from revision `first`, which must not be compacted, up to the latest revision
    /// or a limit. Returns `None` if a single revision exceeds a limit. `known` caches versions by
    /// the change that wrote them.
    fn read(
        view: &KvView,
        watchers: &WatcherIndex,
        first: i64,
        limits: &BatchLimits,
        known: &BTreeMap<Change, &Version>,
    ) -> Result<Option<EventBatch>, StorageError> {
        let mut batch = EventBatch { through: view.revision(), events: BTreeMap::new() };
        let (mut examined, mut bytes, mut revision) = (0, 0, first);
        let mut bytes_before = 0;
        for change in changes(view.view.as_ref(), Change::first_of(first), view.revision()) {
            let change = change?;
            if change.at.main > revision {
                if examined >= limits.changes || bytes >= limits.bytes {
                    batch.through = change.at.main - 1;
                    break;
                }
                (revision, bytes_before) = (change.at.main, bytes);
            }
            let is_too_large = bytes - bytes_before > limits.revision_bytes;
            if is_too_large || change.at.sub >= limits.revision_changes {
                return Ok(None);
            }
            examined += 1;
            bytes += change.key.len();
            let interested = watchers.interested_in(&change);
            if interested.is_empty() {
                continue;
            }
            let with_previous = interested.iter().any(|watcher| watcher.request.prev_kv);
            let written = known.get(&change.at).copied();
            let event = read_event(view.view.as_ref(), &change, written, with_previous)?;
            bytes += event.bytes();
            for watcher in interested {
                bytes += size_of::<Event>();
                let new = || (Arc::clone(watcher), Vec::new());
                let prev_kv = event.prev_kv.clone().filter(|_| watcher.request.prev_kv);
                let event = Event { kind: event.kind, kv: event.kv.clone(), prev_kv };
                batch.events.entry(watcher.number()).or_insert_with(new).1.push(event);
            }
        }
        Ok(Some(batch))
    }
}

fn read_event(
    view: &dyn StateView,
    change: &ChangeRow,
    written: Option<&Version>,
    with_previous: bool,
) -> Result<Event, StorageError> {
    let ChangeRow { at, kind, key, .. } = change;
    let previous = match kind.previous().filter(|_| with_previous) {
        Some(_) => view.get(ENDED, &at.encode())?,
        None => None,
    };
    let previous = previous.map(|row| Version::decode("ended", &row)).transpose()?;
    let prev_kv = previous.map(|version| version.to_kv(key));
    if kind.is_deletion() {
        let kv = KeyValue { key: key.clone(), mod_revision: at.main, ..KeyValue::default() };
        return Ok(Event { kind: EventKind::Delete, kv, prev_kv });
    }
    let kv = match written {
        Some(version) => version.to_kv(key),
        None => written_version(view, key, *at)?.0.to_kv(key),
    };
    Ok(Event { kind: EventKind::Put, kv, prev_kv })
}
