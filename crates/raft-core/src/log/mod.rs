//! The core's in-memory view of the log.
//!
//! [`Log`] keeps three parts consistent: a summary of the whole log ([`LogSummary`]), the in-flight
//! writes ([`PendingWrites`]), and the most recent entries ([`Cache`]).

mod saved;
mod summary;
#[cfg(test)]
mod tests;
mod write;

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Limits;
use crate::entry::Entry;
use crate::types::{HardState, Index, NodeId, Time, TransferId, WriteSeq};

pub use saved::{PersistentState, RestoreError};
pub use summary::{BrokenLog, LogSizes, LogSummary, SnapshotMeta};
pub use write::{Write, WriteOp};

/// The log. Each change to the log or the hard state returns the [`Write`] that makes it durable.
/// The writes form one ordered stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log {
    summary: LogSummary,
    cache: Cache,
    writes: PendingWrites,
    /// Incremented when entries are replaced, which invalidates earlier fetches (docs/rules.md,
    /// rule 7).
    epoch: u64,
    /// Incremented when the current membership changes.
    membership_version: u64,
}

impl Log {
    /// A log restored from disk, with an empty cache.
    pub(crate) fn restore(summary: LogSummary) -> Log {
        let last = summary.last().index;
        Log {
            summary,
            cache: Cache::new(last.next()),
            writes: PendingWrites::new(last),
            epoch: 0,
            membership_version: 0,
        }
    }

    pub(crate) fn summary(&self) -> &LogSummary {
        &self.summary
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.cache
    }

    pub(crate) fn writes(&self) -> &PendingWrites {
        &self.writes
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn membership_version(&self) -> u64 {
        self.membership_version
    }

    pub(crate) fn last_index(&self) -> Index {
        self.summary.last().index
    }

    /// Writes a hard state.
    pub(crate) fn write_hard_state(&mut self, now: Time, hard_state: HardState) -> Write {
        let seq = self.writes.issue(now, None);
        Write { seq, op: WriteOp::HardState(hard_state) }
    }

    /// Appends entries. If the log already has an entry at the index of the first new entry, that
    /// entry and all later entries are removed first.
    ///
    /// # Errors
    ///
    /// If the entries do not continue the log, which is then left unchanged.
    pub(crate) fn append(&mut self, now: Time, entries: Vec<Entry>) -> Result<Write, BrokenLog> {
        self.summary.check(&entries)?;
        let first = entries.first().map_or(self.last_index().next(), |entry| entry.index);
        let membership_before = self.summary.history.index();

        if first <= self.last_index() {
            self.writes.clip(first);
            self.epoch += 1;
        }

        self.extend_summary(&entries)?;
        self.cache.append(first, &entries);
        if self.summary.history.index() != membership_before || membership_before >= first {
            self.membership_version += 1;
        }

        let seq = self.writes.issue(now, Some(self.last_index()));
        Ok(Write { seq, op: WriteOp::Append(entries) })
    }

    fn extend_summary(&mut self, entries: &[Entry]) -> Result<(), BrokenLog> {
        planted!(KeepsReplacedMembership, return self.summary.append_keeping_membership(entries));
        entries.iter().try_for_each(|entry| self.summary.append(entry))
    }

    /// Removes the entries up to and including `index`.
    pub(crate) fn purge(&mut self, now: Time, index: Index) -> Write {
        self.summary.purge(index);
        self.cache.purge(index);
        let meta = self.summary.meta_at(index).expect("the base is in the log");
        let seq = self.writes.issue(now, None);
        Write { seq, op: WriteOp::Purge(meta) }
    }

    /// Resets the log to begin after a received snapshot.
    pub(crate) fn install(
        &mut self,
        now: Time,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Write {
        let index = meta.position.index;
        // Durable entries and writes after the snapshot belong to the old log. They must not count
        // for later entries.
        self.writes.clip(index);

        let base = meta.clone();
        planted!(KeepsMembershipOverSnapshot, let base = self.with_current_membership(base));
        self.summary = LogSummary::new(base);
        self.cache = Cache::new(index.next());
        self.epoch += 1;
        self.membership_version += 1;
        let seq = self.writes.issue(now, Some(index));
        Write { seq, op: WriteOp::Install { from, id, meta } }
    }

    /// Returns the write that makes a received snapshot this node's newest snapshot. Unlike
    /// [`Log::install`], this leaves all entries in the log.
    pub(crate) fn keep_snapshot(
        &mut self,
        now: Time,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Write {
        let seq = self.writes.issue(now, None);
        Write { seq, op: WriteOp::KeepSnapshot { from, id, meta } }
    }

    /// Records that all writes up to `seq` are durable. Returns `false` if that was already known.
    pub(crate) fn persisted(&mut self, now: Time, seq: WriteSeq) -> bool {
        let durable = self.writes.durable();
        let is_new = self.writes.persisted(now, seq);
        if self.writes.durable() > durable {
            // Writes that are reported together were synced as one group, so count the overhead of
            // a write only once.
            self.summary.add_write_overhead();
        }
        is_new
    }

    /// For model checkers only: renumbers the writes so that the last persisted write has number 0,
    /// and returns its old number. This makes two states equal if they differ only in their write
    /// numbers.
    pub(crate) fn renumber_writes(&mut self) -> WriteSeq {
        self.writes.renumber()
    }

    /// Evicts the oldest entries until the cache is within its limits. Only durable entries up to
    /// `last_removable` are evicted.
    pub(crate) fn evict(&mut self, last_removable: Index, limits: &Limits) {
        let last_removable = last_removable.min(self.writes.durable());
        self.cache.evict(last_removable, limits.cached_entries, limits.cached_bytes);
    }
}

/// The writes that were issued and not yet reported as persisted.
///
/// Each write records the index up to which the log will be durable once the write completes. When
/// the entries from index `k` on are replaced, the recorded index of every in-flight write is
/// capped at `k - 1`. Those writes contain the old entries, so their completion does not make the
/// new entries durable.
///
/// ```text
///   issue w1: append 1..=5     in flight  w1→5
///   issue w2: replace from 3   in flight  w1→2  w2→3     durable ≤ 2
///   Persisted w1               in flight  w2→3           durable = 2
///   Persisted w2                                         durable = 3
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingWrites {
    issued: WriteSeq,
    persisted: WriteSeq,
    durable: Index,
    in_flight: VecDeque<PendingWrite>,
    /// How long the disk took for the writes that were persisted last.
    last_took: Duration,
    last_persisted_at: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PendingWrite {
    seq: WriteSeq,
    /// The log is durable up to this index once the write completes. `None` for a write that adds
    /// no entries, such as a hard state or a purge.
    reaches: Option<Index>,
    issued_at: Time,
}

impl PendingWrites {
    /// Starts with no writes in flight and all entries up to `durable` on disk.
    fn new(durable: Index) -> PendingWrites {
        PendingWrites {
            issued: WriteSeq(0),
            persisted: WriteSeq(0),
            durable,
            in_flight: VecDeque::new(),
            last_took: Duration::ZERO,
            last_persisted_at: Time(0),
        }
    }

    /// Records a new in-flight write, and returns its sequence number. `reaches` is the index up to
    /// which the log is durable once the write completes, or `None` if the write adds no entries.
    fn issue(&mut self, now: Time, reaches: Option<Index>) -> WriteSeq {
        self.issued = WriteSeq(self.issued.0 + 1);
        self.in_flight.push_back(PendingWrite { seq: self.issued, reaches, issued_at: now });
        self.issued
    }

    /// Records that the entries from `first` on are being replaced, and so do not count as durable.
    /// Caps the durable index at `first - 1`, and does the same to the index that each in-flight
    /// write will make durable.
    fn clip(&mut self, first: Index) {
        let end = first.prev();
        let durable = self.durable.min(end);
        planted!(DurableStaysHigh, let durable = self.durable);
        self.durable = durable;
        planted!(UnclippedWrites, return);
        for write in &mut self.in_flight {
            write.reaches = write.reaches.map(|index| index.min(end));
        }
    }

    /// Records that all writes up to `seq` are durable. Returns `false` if that was already known.
    ///
    /// The duration of the next write is measured from now, because the disk starts on that write
    /// only now.
    ///
    /// # Panics
    ///
    /// If `seq` was never issued, which violates the caller's contract.
    fn persisted(&mut self, now: Time, seq: WriteSeq) -> bool {
        assert!(seq <= self.issued, "write {seq} was reported as persisted but never issued");
        if seq <= self.persisted {
            return false;
        }

        self.persisted = seq;
        self.last_took = self.busy_for(now);
        self.last_persisted_at = now;
        while let Some(write) = self.in_flight.front().filter(|write| write.seq <= seq) {
            self.durable = self.durable.max(write.reaches.unwrap_or(self.durable));
            self.in_flight.pop_front();
        }

        if let Some(oldest) = self.in_flight.front_mut() {
            oldest.issued_at = oldest.issued_at.max(now);
        }
        true
    }

    /// See [`Log::renumber_writes`]. Also sets the times of the writes to 0.
    fn renumber(&mut self) -> WriteSeq {
        let base = std::mem::take(&mut self.persisted);
        self.issued = self.issued.relative_to(base);
        self.last_took = Duration::ZERO;
        self.last_persisted_at = Time(0);
        for write in &mut self.in_flight {
            write.seq = write.seq.relative_to(base);
            write.issued_at = Time(0);
        }
        base
    }

    /// The last index that is durable.
    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    /// The last write that was issued.
    pub(crate) fn last_issued(&self) -> WriteSeq {
        self.issued
    }

    /// Whether this write, and all before it, are on disk.
    pub(crate) fn is_persisted(&self, seq: WriteSeq) -> bool {
        seq <= self.persisted
    }

    /// When the disk started on the oldest in-flight write.
    pub(crate) fn oldest_issued_at(&self) -> Option<Time> {
        self.in_flight.front().map(|write| write.issued_at)
    }

    /// How long a write takes: the duration of the last completed write, or the age of the write in
    /// progress if that is longer.
    pub(crate) fn write_time(&self, now: Time) -> Duration {
        self.last_took.max(self.busy_for(now))
    }

    /// Like [`PendingWrites::write_time`], but zero once the disk has been idle for `max_idle`.
    pub(crate) fn recent_write_time(&self, now: Time, max_idle: Duration) -> Duration {
        let is_outdated =
            self.in_flight.is_empty() && now.since(self.last_persisted_at) >= max_idle;
        if is_outdated { Duration::ZERO } else { self.write_time(now) }
    }

    fn busy_for(&self, now: Time) -> Duration {
        self.oldest_issued_at().map_or(Duration::ZERO, |issued_at| now.since(issued_at))
    }
}

/// The in-memory cache of the newest log entries.
///
/// ```text
///   log on disk   base ─────────────────────────▶ last
///   cache                        first ─────────▶ last
/// ```
///
/// When the cache exceeds its limits, it evicts the oldest durable, applied entries. They are read
/// back from disk if needed. The cache is empty after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Cache {
    /// The index of the first cached entry. If the cache is empty, this is the index that the next
    /// appended entry will have.
    first: Index,
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl Cache {
    /// An empty cache. The next entry has index `first`.
    fn new(first: Index) -> Cache {
        Cache { first, entries: VecDeque::new(), bytes: 0 }
    }

    /// The first index in the cache.
    pub(crate) fn first(&self) -> Index {
        self.first
    }

    /// The index that the next appended entry will have.
    pub(crate) fn next(&self) -> Index {
        Index(self.first.0 + self.entries.len() as u64)
    }

    /// The size of all entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends entries, which replace all entries from `first` on.
    fn append(&mut self, first: Index, entries: &[Entry]) {
        planted!(CacheNotCut, return self.append_without_truncating(entries));
        self.truncate(first);
        entries.iter().for_each(|entry| self.push(entry.clone()));
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.next(), "the cache holds consecutive entries");
        self.bytes += entry.size();
        self.entries.push_back(entry);
    }

    /// Removes the entries from `first` on. If `first` is below the first cached index, the cache
    /// becomes empty and continues at `first`.
    fn truncate(&mut self, first: Index) {
        if first < self.first {
            *self = Cache::new(first);
        }
        while self.next() > first {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes -= entry.size();
            }
        }
    }

    /// Evicts the oldest entries until the cache is within `max_entries` and `max_bytes`. Entries
    /// after `last_removable` are never evicted.
    fn evict(&mut self, last_removable: Index, max_entries: u64, max_bytes: u64) {
        while self.first <= last_removable
            && (self.entries.len() as u64 > max_entries || self.bytes > max_bytes)
        {
            let Some(entry) = self.entries.pop_front() else { return };
            self.bytes -= entry.size();
            self.first = self.first.next();
        }
    }

    /// Removes the entries up to and including `index`.
    fn purge(&mut self, index: Index) {
        while self.first <= index {
            match self.entries.pop_front() {
                Some(entry) => self.bytes -= entry.size(),
                None => {
                    self.first = index.next();
                    return;
                }
            }
            self.first = self.first.next();
        }
    }

    /// The entries from `first` to `last` that are in the cache.
    pub(crate) fn cached(&self, first: Index, last: Index) -> impl Iterator<Item = &Entry> {
        self.range(first.max(self.first), last)
    }

    /// The entries from `first` to `last`. `first` must not be below the first cached index.
    pub(crate) fn range(&self, first: Index, last: Index) -> impl Iterator<Item = &Entry> {
        assert!(
            first >= self.first,
            "entry {first} is not in the cache, which begins at {}",
            self.first
        );
        let start = (first.0 - self.first.0) as usize;
        let end = ((last.0 + 1).saturating_sub(self.first.0) as usize).min(self.entries.len());
        self.entries.range(start.min(end)..end)
    }
}
