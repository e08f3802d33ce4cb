//! Reads a batch of consecutive revisions, and collects the events for each matching watcher. The
//! hub, the catch-up passes and the history readers all use this code.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use balsa_memory_budget::{Meter, Permit};
use balsa_raft_storage::{StateView, StorageError};

use super::index::IntervalTree;
use super::queue::{UpdateQueue, Watcher, wake};
use super::recent::KnownChange;
use super::{Event, EventKind};
use crate::mvcc::bulk::{VALUE_BATCH_BYTES, find_versions, load_values};
use crate::mvcc::rows::{ChangeRow, Version, VersionLink, find_change};
use crate::types::ids::Revision;
use crate::types::response::KeyValue;

/// Once a batch reaches this many bytes, it ends at the next revision boundary. The key and values
/// of an event count once, however many watchers receive it.
const BATCH_BYTES: usize = 1 << 20;

/// An index that finds the watchers that match a change.
///
/// The cost of a search must depend only on the watchers that receive the change. Otherwise many
/// idle watchers would slow down every write.
///
/// Watchers are therefore kept in a separate tree for each combination of filters, and a search
/// skips the trees whose filter excludes the change. If a search finds a watcher that has ended or
/// that starts at a later revision, it removes that watcher from the tree.
#[derive(Default)]
pub(super) struct WatcherIndex {
    /// One tree for each combination of filters; see [`tree_of`].
    trees: [IntervalTree<Arc<Watcher>>; 4],
    /// The watchers that start at a later revision, keyed by that revision and their number. They
    /// move to a tree when that revision is reached.
    parked: BTreeMap<(i64, u64), Arc<Watcher>>,
    /// The revision under which each watcher is stored in `parked`, keyed by the watcher's number.
    parked_until: BTreeMap<u64, i64>,
}

/// The bit for a watcher's `no_put` filter. A watcher's filter bits select its tree in
/// `WatcherIndex::trees`.
const NO_PUT: usize = 1;
const NO_DELETE: usize = 2;

fn tree_of(watcher: &Watcher) -> usize {
    usize::from(watcher.request.no_put) * NO_PUT
        + usize::from(watcher.request.no_delete) * NO_DELETE
}

impl WatcherIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.trees.iter().all(IntervalTree::is_empty)
    }

    pub(crate) fn insert(&mut self, watcher: &Arc<Watcher>) {
        let tree = &mut self.trees[tree_of(watcher)];
        tree.insert(&watcher.request.range, watcher.number, Arc::clone(watcher));
    }

    /// Removes a watcher, if it is present.
    pub(crate) fn remove(&mut self, watcher: &Watcher) {
        if let Some(revision) = self.parked_until.remove(&watcher.number) {
            self.parked.remove(&(revision, watcher.number));
        } else {
            self.trees[tree_of(watcher)].remove(&watcher.request.range, watcher.number);
        }
    }

    /// Removes all watchers and returns them.
    pub(crate) fn take(&mut self) -> Vec<Arc<Watcher>> {
        let WatcherIndex { mut trees, parked, .. } = std::mem::take(self);
        trees.iter_mut().flat_map(IntervalTree::take).chain(parked.into_values()).collect()
    }

    /// The watchers that want a change.
    fn concerned_by(&mut self, change: &ChangeRow) -> Vec<Arc<Watcher>> {
        let revision = change.at.main;
        while let Some(due) = self.parked.first_entry().filter(|first| first.key().0 <= revision) {
            let watcher = due.remove();
            self.parked_until.remove(&watcher.number);
            self.insert(&watcher);
        }

        let mut watchers = self.search(change);

        watchers.retain(|watcher| {
            let next = watcher.next();
            if next <= revision && !watcher.has_ended() {
                return true;
            }
            self.remove(watcher);
            if !watcher.has_ended() {
                self.parked.insert((next, watcher.number), Arc::clone(watcher));
                self.parked_until.insert(watcher.number, next);
            }
            false
        });
        watchers
    }

    /// Whether a search for the watchers of a change would visit at most `limit` watchers. The
    /// check itself stops at the limit.
    pub(crate) fn visits_at_most(&self, change: &ChangeRow, limit: usize) -> bool {
        if self.parked.first_key_value().is_some_and(|((due, _), _)| *due <= change.at.main) {
            return false;
        }

        let mut visited = 0;
        let searched = self.visit(change, |_| {
            visited += 1;
            if visited > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        searched.is_continue()
    }

    /// The watchers in the trees whose keys and filters match a change.
    fn search(&self, change: &ChangeRow) -> Vec<Arc<Watcher>> {
        let mut found = Vec::new();
        let _ = self.visit(change, |watcher| {
            found.push(Arc::clone(watcher));
            ControlFlow::Continue(())
        });
        found
    }

    fn visit(
        &self,
        change: &ChangeRow,
        mut visit: impl FnMut(&Arc<Watcher>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let other_filter = if change.is_deletion() { NO_PUT } else { NO_DELETE };
        self.trees[0].containing(&change.key, &mut visit)?;
        self.trees[other_filter].containing(&change.key, &mut visit)
    }
}

/// The revisions that a batch should read, and its limits.
pub(super) struct BatchPlan<'a> {
    pub view: &'a dyn StateView,
    /// The first revision, which must not be compacted.
    pub first: i64,
    /// The last revision to read. The batch ends earlier if it fills up.
    pub last: i64,
    /// Once the batch has this many changes, it ends at the next revision boundary.
    pub changes: usize,
    /// See [`WatchConfig::queue_bytes`](super::WatchConfig::queue_bytes).
    pub queue_bytes: usize,
}

/// The events of consecutive revisions.
pub(super) struct EventBatch {
    /// The last revision.
    pub through: i64,
    /// How many changes were read.
    examined: usize,
    /// The size of the changed keys and of the events; see [`BATCH_BYTES`].
    bytes: usize,
    /// The watchers that were skipped because their events did not fit in the stream's queue or in
    /// memory. They get no events from this batch, and have been removed from the index.
    ///
    /// Each watcher is paired with the number of bytes of memory that it needed. That number is set
    /// only if the watcher ran out of memory although no other watcher of its stream had events in
    /// the batch.
    pub skipped: Vec<(Arc<Watcher>, Option<u64>)>,
    /// The events of each stream, keyed by stream number so that the order is deterministic.
    streams: BTreeMap<u64, StreamEvents>,
    /// The numbers of the skipped watchers.
    skipped_numbers: BTreeSet<u64>,
}

struct StreamEvents {
    queue: Arc<UpdateQueue>,
    meter: Meter,
    /// The bytes that were already in the queue before this batch.
    queued: usize,
    bytes: usize,
    /// Each watcher's events and their size, keyed by watcher number.
    watchers: BTreeMap<u64, (Arc<Watcher>, Vec<Event>, usize)>,
}

impl EventBatch {
    /// Reads a batch from `changes`, which must yield the changes of the plan's revisions.
    ///
    /// The events of each stream are charged to a memory permit, which the callback `memory`
    /// supplies when the stream gets its first event.
    ///
    /// A watcher whose events do not fit is removed from `watchers`. If the read fails, all such
    /// watchers are put back.
    pub(crate) fn read(
        plan: &BatchPlan<'_>,
        changes: impl Iterator<Item = Result<impl Into<KnownChange>, StorageError>>,
        watchers: &mut WatcherIndex,
        memory: impl FnMut(&UpdateQueue) -> Permit,
    ) -> Result<EventBatch, StorageError> {
        let mut batch = EventBatch {
            through: plan.last,
            examined: 0,
            bytes: 0,
            skipped: Vec::new(),
            streams: BTreeMap::new(),
            skipped_numbers: BTreeSet::new(),
        };
        if let Err(error) = batch.fill(plan, changes, watchers, memory) {
            batch.skipped.iter().for_each(|(watcher, _)| watchers.insert(watcher));
            return Err(error);
        }
        Ok(batch)
    }

    fn fill(
        &mut self,
        plan: &BatchPlan<'_>,
        changes: impl Iterator<Item = Result<impl Into<KnownChange>, StorageError>>,
        watchers: &mut WatcherIndex,
        mut memory: impl FnMut(&UpdateQueue) -> Permit,
    ) -> Result<(), StorageError> {
        let mut revision = plan.first;
        let mut pending = Vec::new();
        let mut pending_bytes = 0;

        for change in changes {
            let KnownChange { row: change, ended } = change?.into();

            let is_full = self.examined >= plan.changes || self.bytes >= BATCH_BYTES;
            if change.at.main > revision && is_full {
                self.through = change.at.main - 1;
                break;
            }
            revision = change.at.main;
            self.examined += 1;
            self.bytes += change.key.len();

            let concerned = watchers.concerned_by(&change);
            if concerned.is_empty() {
                continue;
            }

            let mut event = PendingEvent { change, previous: None, watchers: concerned };
            event.previous = event.wanted_link().and(ended);
            // A transaction may put a key and then delete it. As in etcd, `prev_kv` is the version
            // from before the transaction.
            while let Some(link) = event.wanted_link().filter(|link| link.written.main == revision)
            {
                let earlier = find_change(plan.view, link.written)?;
                event.change.previous = earlier.and_then(|change| change.previous);
                event.previous = None;
            }
            self.bytes += event.bytes();
            pending_bytes += event.bytes();
            pending.push(event);

            // A single revision can be of any size, so its events must be charged to the memory
            // budget while they are read, not only at the end.
            if pending_bytes >= VALUE_BATCH_BYTES {
                self.add(plan, std::mem::take(&mut pending), watchers, &mut memory)?;
                pending_bytes = 0;
            }
        }

        self.add(plan, pending, watchers, &mut memory)
    }

    /// Reads the values of events, and adds the events to the streams of their watchers.
    fn add(
        &mut self,
        plan: &BatchPlan<'_>,
        mut events: Vec<PendingEvent>,
        watchers: &mut WatcherIndex,
        memory: &mut impl FnMut(&UpdateQueue) -> Permit,
    ) -> Result<(), StorageError> {
        let unknown = events.iter_mut().filter(|event| event.previous.is_none());
        let unknown: Vec<_> =
            unknown.filter_map(|event| Some((event.wanted_link()?.written, event))).collect();
        let found = find_versions(plan.view, unknown.iter().map(|(written, _)| *written))?;
        for (written, event) in unknown {
            event.previous = found.get(&written).cloned();
        }

        let versions =
            events.iter_mut().flat_map(|event| [&mut event.change.written, &mut event.previous]);
        load_values(plan.view, versions.flatten())?;

        for pending in events {
            let event = pending.to_event(plan.view)?;

            for watcher in pending.watchers {
                if self.skipped_numbers.contains(&watcher.number) {
                    continue;
                }

                let queue = &watcher.queue;
                let new = || StreamEvents::new(queue, memory(queue));
                let stream = self.streams.entry(queue.number).or_insert_with(new);
                let prev_kv = event.prev_kv.clone().filter(|_| watcher.request.prev_kv);
                let event = Event { kind: event.kind, kv: event.kv.clone(), prev_kv };
                if let Err(refused) = stream.add(&watcher, event, plan.queue_bytes) {
                    watchers.remove(&watcher);
                    self.skipped_numbers.insert(watcher.number);
                    self.skipped.push((watcher, refused));
                }
            }
        }
        Ok(())
    }

    /// The cost of reading the batch, in units of one small change. A batch of large changes is
    /// charged by its size: a batch at the byte limit costs as much as `plan.changes` small
    /// changes.
    pub(crate) fn cost(&self, plan: &BatchPlan<'_>) -> usize {
        self.examined.max(self.bytes.saturating_mul(plan.changes) / BATCH_BYTES)
    }

    /// Whether any change in the batch matched a watcher. Call this before [`EventBatch::deliver`].
    pub(crate) fn has_events(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Queues the events, and wakes their streams.
    pub(crate) fn deliver(&mut self) {
        for StreamEvents { queue, mut meter, watchers, .. } in
            std::mem::take(&mut self.streams).into_values()
        {
            for (watcher, events, bytes) in watchers.into_values() {
                queue.push_events(&watcher, self.through, events, bytes, meter.split(bytes as u64));
            }
            wake(queue.lock());
        }
    }
}

/// Reads and delivers one batch for watchers that may belong to different streams. A watcher whose
/// events do not fit is handed over to its stream's history reader.
///
/// If the state cannot be read, all watchers are handed over to their history readers, and this
/// returns `None`. A history reader that hits the same error reports it to its own client, so other
/// streams are not affected.
pub(super) fn deliver(
    plan: &BatchPlan<'_>,
    changes: impl Iterator<Item = Result<impl Into<KnownChange>, StorageError>>,
    watchers: &mut WatcherIndex,
) -> Option<EventBatch> {
    let memory = |queue: &UpdateQueue| queue.memory.events.empty_permit();
    let Ok(mut batch) = EventBatch::read(plan, changes, watchers, memory) else {
        watchers.take().iter().for_each(|watcher| watcher.fall_behind(plan.first));
        return None;
    };

    batch.skipped.iter().for_each(|(watcher, _)| watcher.fall_behind(plan.first));
    batch.deliver();
    Some(batch)
}

impl StreamEvents {
    fn new(queue: &Arc<UpdateQueue>, permit: Permit) -> StreamEvents {
        let meter = Meter::new(permit, queue.memory.copies);
        let queued = queue.lock().bytes;
        StreamEvents {
            queue: Arc::clone(queue),
            meter,
            queued,
            bytes: 0,
            watchers: BTreeMap::new(),
        }
    }

    /// Adds an event for a watcher.
    ///
    /// If the event does not fit in the queue or in memory, all of that watcher's events are
    /// dropped from the batch, which makes room for the other watchers. The watcher later resumes
    /// at the first dropped event.
    fn add(
        &mut self,
        watcher: &Arc<Watcher>,
        event: Event,
        limit: usize,
    ) -> Result<(), Option<u64>> {
        let new = || (Arc::clone(watcher), Vec::new(), 0);
        let (_, events, own_bytes) = self.watchers.entry(watcher.number).or_insert_with(new);

        let bytes = event.bytes();
        events.push(event);
        *own_bytes += bytes;
        self.bytes += bytes;
        let own_bytes = *own_bytes;
        let first_revision = events[0].kv.mod_revision;
        let is_alone = self.watchers.len() == 1;

        let has_memory = self.meter.add(bytes as u64);
        let has_room = self.queued + self.bytes <= limit || (self.queued == 0 && is_alone);
        if has_memory && has_room {
            return Ok(());
        }

        let refused = (is_alone && !has_memory).then_some(self.meter.needed());
        watcher.advance(first_revision.0);
        self.watchers.remove(&watcher.number);
        self.meter.remove(own_bytes as u64);
        self.bytes -= own_bytes;
        Err(refused)
    }
}

/// An event whose previous version and large values may still have to be read.
struct PendingEvent {
    change: ChangeRow,
    /// The key's previous version. `None` unless a watcher has requested `prev_kv` and the version
    /// has not been compacted.
    previous: Option<Version>,
    watchers: Vec<Arc<Watcher>>,
}

impl PendingEvent {
    /// The link to the previous version, if any of the watchers requested `prev_kv`.
    fn wanted_link(&self) -> Option<VersionLink> {
        self.change.previous.filter(|_| self.watchers.iter().any(|watcher| watcher.request.prev_kv))
    }

    /// How many bytes the event adds to a batch.
    fn bytes(&self) -> usize {
        let key_bytes = self.change.key.len();
        let written = key_bytes + self.change.written.as_ref().map_or(0, Version::value_bytes);
        let previous = self.wanted_link().map_or(0, |link| key_bytes + link.value_bytes);
        written + previous + (1 + self.watchers.len()) * size_of::<Event>()
    }

    fn to_event(&self, view: &dyn StateView) -> Result<Event, StorageError> {
        let ChangeRow { at, key, written, .. } = &self.change;
        let prev_kv = self.previous.as_ref().map(|version| version.to_kv(view, key)).transpose()?;

        let Some(written) = written else {
            let mod_revision = Revision(at.main);
            let kv = KeyValue { key: key.clone(), mod_revision, ..KeyValue::default() };
            return Ok(Event { kind: EventKind::Delete, kv, prev_kv });
        };
        Ok(Event { kind: EventKind::Put, kv: written.to_kv(view, key)?, prev_kv })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::rows::Change;
    use crate::types::request::KeyRange;
    use crate::watch::queue::State;
    use crate::watch::{WatchMemory, WatchRequest};

    fn watcher(number: u64, first: i64, request: WatchRequest) -> Arc<Watcher> {
        Arc::new(Watcher {
            id: 0,
            number,
            request,
            first,
            next: first.into(),
            state: (State::UpToDate as u8).into(),
            queue: Arc::new(UpdateQueue::new(Arc::default(), WatchMemory::default())),
            _memory: Permit::default(),
        })
    }

    fn put_at(revision: i64) -> ChangeRow {
        let at = Change::first_of(revision);
        let written = Some(Version::MISSING);
        ChangeRow { at, key: "k".into(), written, previous: None, is_marked: false }
    }

    fn numbers(watchers: &[Arc<Watcher>]) -> Vec<u64> {
        watchers.iter().map(|watcher| watcher.number).collect()
    }

    #[test]
    fn a_watcher_that_gets_no_event_is_visited_at_most_once() {
        let request = WatchRequest::new(KeyRange::prefix("k"));
        let active = watcher(0, 1, request.clone());
        let future = watcher(1, 10, request.clone());
        let far_future = watcher(2, i64::MAX, request.clone());
        let filtered = watcher(3, 1, WatchRequest { no_put: true, ..request.clone() });
        let ended = watcher(4, 1, request);
        ended.enter(&mut ended.queue.lock(), State::Removed);
        let mut index = WatcherIndex::default();
        for watcher in [&active, &future, &far_future, &filtered, &ended] {
            index.insert(watcher);
        }

        assert_eq!(numbers(&index.concerned_by(&put_at(5))), [0]);
        assert_eq!(numbers(&index.search(&put_at(6))), [0]);
        assert_eq!(numbers(&index.concerned_by(&put_at(9))), [0]);
        assert_eq!(numbers(&index.concerned_by(&put_at(10))), [0, 1]);

        // A history reader goes back when it takes on a watcher with an earlier start.
        assert_eq!(numbers(&index.concerned_by(&put_at(2))), [0]);
        index.remove(&future);
        assert_eq!(numbers(&index.concerned_by(&put_at(10))), [0]);
        assert_eq!(numbers(&index.take()), [0, 3, 2]);
        assert!(index.is_empty());
    }
}
