//! Uncommitted changes on top of the committed state.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use balsa_raft_storage::{
    Cursor, Keyspace, Mutation, Order, Scan, ScanCursor, StateStore, StateView, StorageError,
};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::rows::{KEYSPACE_COUNT, LATEST};
use super::totals::RowTotals;

/// A view with uncommitted changes on top. It implements [`StateView`], so a command sees the
/// writes of earlier commands in its batch through the same code that reads committed state.
pub(crate) struct Overlay {
    base: Arc<dyn StateView>,
    /// A cache of recently written rows of the [`LATEST`] keyspace, which holds the current version
    /// of each key. The base contains these rows too.
    recent: RowCache,
    /// The uncommitted changes, indexed by keyspace.
    changed: [ChangedRows; KEYSPACE_COUNT],
    /// See [`Overlay::memory_bytes`].
    memory_bytes: usize,
    /// Running totals of the sizes of all rows. The totals must be updated whenever a row is added
    /// or removed, except in the `meta` keyspace.
    pub totals: RowTotals,
}

/// The memory overhead of an uncommitted row, in bytes, on top of its key and value. This covers
/// its entries in the map and in the batch, and its heap allocations.
pub(super) const CHANGE_OVERHEAD: usize = 256;

impl Overlay {
    pub(crate) fn new(base: Arc<dyn StateView>, recent: RowCache) -> Overlay {
        let totals = RowTotals::default();
        Overlay { base, recent, changed: Default::default(), memory_bytes: 0, totals }
    }

    /// An upper bound on the memory that the changes take, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(crate) fn put(&mut self, space: Keyspace, key: Bytes, value: Bytes) {
        self.memory_bytes += CHANGE_OVERHEAD + key.len() + value.len();
        self.changed[usize::from(space.0)].insert(key, Some(value));
    }

    /// Puts a row, and counts it in [`Overlay::totals`].
    pub(crate) fn add(&mut self, space: Keyspace, key: Bytes, value: Bytes) {
        self.totals.add(space, key.len() + value.len());
        self.put(space, key, value);
    }

    /// Deletes an existing row, and subtracts its size from [`Overlay::totals`]. `value_bytes` is
    /// the length of the row's value.
    pub(crate) fn remove(&mut self, space: Keyspace, key: Bytes, value_bytes: usize) {
        self.totals.subtract(space, key.len() + value_bytes);
        self.delete(space, key);
    }

    pub(crate) fn delete(&mut self, space: Keyspace, key: Bytes) {
        self.memory_bytes += CHANGE_OVERHEAD + key.len();
        self.changed[usize::from(space.0)].insert(key, None);
    }

    /// Commits the changes as one atomic batch. The overlay is then empty, and is based on the
    /// store's new state.
    pub(crate) fn commit(&mut self, store: &dyn StateStore) -> Result<(), StorageError> {
        store.commit(self.take_batch())?;
        self.base = store.view();
        Ok(())
    }

    /// Like [`Overlay::commit`], but for a commit in the middle of a large command. It tells the
    /// store that another commit follows, so the store may postpone its housekeeping.
    pub(crate) fn commit_part(&mut self, store: &dyn StateStore) -> Result<(), StorageError> {
        store.commit_part(self.take_batch())?;
        self.base = store.view();
        Ok(())
    }

    /// Returns the changes, sorted by key within each keyspace, and the row cache updated with
    /// those changes.
    pub(crate) fn into_batch(mut self) -> (Vec<Mutation>, RowCache) {
        (self.take_batch(), self.recent)
    }

    /// Removes the uncommitted changes from the overlay and returns them as a batch. Also applies
    /// them to the row cache.
    fn take_batch(&mut self) -> Vec<Mutation> {
        let changed = std::mem::take(&mut self.changed).map(ChangedRows::into_sorted);
        self.memory_bytes = 0;
        self.recent.update(&changed[usize::from(LATEST.0)]);

        let mut batch = Vec::with_capacity(changed.iter().map(Vec::len).sum());
        // Write the keyspaces in reverse, so that the batch ends with a put to `meta`. The store
        // cannot purge a tombstone that is the last mutation it has received.
        for (number, changed) in changed.into_iter().enumerate().rev() {
            let space = Keyspace(number as u8);
            batch.extend(changed.into_iter().map(|(key, value)| match value {
                Some(value) => Mutation::Put(space, key, value),
                None => Mutation::Delete(space, key),
            }));
        }
        batch
    }
}

impl StateView for Overlay {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(value) = self.changed[usize::from(space.0)].get(key) {
            return Ok(value.clone());
        }
        if space == LATEST
            && let Some(row) = self.recent.get(key)
        {
            return Ok(Some(row.clone()));
        }
        self.base.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        if end.is_some_and(|end| end <= start) {
            return Box::new(std::iter::empty());
        }

        let changed = self.changed[usize::from(space.0)].range(start, end);
        merge(self.base.scan(space, start, end, order), changed, order)
    }

    fn cursor<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        let changed = &self.changed[usize::from(space.0)];
        if end.is_none_or(|end| start < end) && changed.range(start, end).next().is_none() {
            return self.base.cursor(space, start, end);
        }
        Box::new(ScanCursor::new(self, space, start, end))
    }
}

/// Merges the scan `base` with the uncommitted rows in `changed`. `base` and the result are sorted
/// in `order`, but `changed` must always be ascending.
pub(super) fn merge<'a>(base: Scan<'a>, changed: ChangeScan<'a>, order: Order) -> Scan<'a> {
    let changed: ChangeScan<'a> = match order {
        Order::Ascending => changed,
        Order::Descending => Box::new(changed.rev()),
    };
    Box::new(MergedScan { base: base.peekable(), changed: changed.peekable(), order })
}

/// A key and its new value; `None` is a tombstone.
type ChangedRow = (Bytes, Option<Bytes>);

/// The changed rows of one keyspace.
///
/// Rows often arrive in ascending key order, for example when history is appended or a range is
/// deleted. They can then be pushed onto a list, which is several times faster than inserting them
/// into a tree.
enum ChangedRows {
    /// A sorted list, used as long as the keys are inserted in ascending order.
    Appended(Vec<ChangedRow>),
    Tree(BTreeMap<Bytes, Option<Bytes>>),
}

impl Default for ChangedRows {
    fn default() -> ChangedRows {
        ChangedRows::Appended(Vec::new())
    }
}

impl ChangedRows {
    fn insert(&mut self, key: Bytes, value: Option<Bytes>) {
        match self {
            ChangedRows::Appended(rows) if rows.last().is_none_or(|(last, _)| *last < key) => {
                rows.push((key, value));
            }
            ChangedRows::Appended(rows) => {
                let mut tree = BTreeMap::from_iter(std::mem::take(rows));
                tree.insert(key, value);
                *self = ChangedRows::Tree(tree);
            }
            ChangedRows::Tree(tree) => {
                tree.insert(key, value);
            }
        }
    }

    fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        match self {
            ChangedRows::Appended(rows) => {
                let position = rows.binary_search_by(|(other, _)| other[..].cmp(key)).ok()?;
                Some(&rows[position].1)
            }
            ChangedRows::Tree(tree) => tree.get(key),
        }
    }

    /// Iterates over the rows in `[start, end)`. `end` must be greater than `start`.
    fn range(&self, start: &[u8], end: Option<&[u8]>) -> ChangeScan<'_> {
        match self {
            ChangedRows::Appended(rows) => {
                let position = |bound: &[u8]| rows.partition_point(|(key, _)| key[..] < *bound);
                let rows = &rows[position(start)..end.map_or(rows.len(), position)];
                Box::new(rows.iter().map(|(key, value)| (key, value)))
            }
            ChangedRows::Tree(tree) => {
                let end = end.map_or(Bound::Unbounded, Bound::Excluded);
                Box::new(tree.range::<[u8], _>((Bound::Included(start), end)))
            }
        }
    }

    fn into_sorted(self) -> Vec<ChangedRow> {
        match self {
            ChangedRows::Appended(rows) => rows,
            ChangedRows::Tree(tree) => tree.into_iter().collect(),
        }
    }
}

/// A scan over changed rows.
pub(super) type ChangeScan<'a> =
    Box<dyn DoubleEndedIterator<Item = (&'a Bytes, &'a Option<Bytes>)> + 'a>;

/// Merges a scan of committed rows with a scan of uncommitted changes. If both contain a key, the
/// uncommitted change wins.
struct MergedScan<'a> {
    base: Peekable<Scan<'a>>,
    changed: Peekable<ChangeScan<'a>>,
    order: Order,
}

impl Iterator for MergedScan<'_> {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // The next key of the base, compared with the next changed key.
            let base_to_change = match (self.base.peek(), self.changed.peek()) {
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return None,
                (Some(Ok((base, _))), Some((changed, _))) => match self.order {
                    Order::Ascending => base.cmp(changed),
                    Order::Descending => (*changed).cmp(base),
                },
            };

            if base_to_change == Ordering::Less {
                return self.base.next();
            }
            if base_to_change == Ordering::Equal {
                self.base.next();
            }
            if let Some((key, Some(value))) = self.changed.next() {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }
}

/// The size of each of the two generations of a [`RowCache`], in bytes.
const GENERATION_BYTES: usize = 8 * 1024 * 1024;

/// A commit that deletes this many rows empties the cache, instead of searching it for each of
/// them.
const BULK_DELETE_ROWS: usize = 2048;

/// The approximate per-row memory overhead on top of the key and value, in bytes.
const ROW_OVERHEAD: usize = 128;

/// A cache of recently written rows of the [`LATEST`] keyspace.
///
/// To write a key, the state machine must first read the key's current row. Reading it from the
/// store costs more than the rest of the write. All cached rows are also in the store, so they can
/// be evicted at any time.
///
/// Rows are kept in two generations. When the young generation is full, it replaces the old
/// generation, whose rows are evicted.
///
/// Rows are indexed by a hash of the key, because keys with long common prefixes are slow to
/// compare. On a hash collision, the new row evicts the cached row.
pub(crate) struct RowCache {
    young: BTreeMap<u64, (Box<[u8]>, Bytes)>,
    old: BTreeMap<u64, (Box<[u8]>, Bytes)>,
    /// The size of the young generation.
    bytes: usize,
    generation_bytes: usize,
}

impl RowCache {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        let hash = hash(key);
        let (found, row) = self.young.get(&hash).or_else(|| self.old.get(&hash))?;
        (**found == *key).then_some(row)
    }

    /// Applies the changes of a commit.
    fn update(&mut self, changed: &[ChangedRow]) {
        let deleted = changed.iter().filter(|(_, row)| row.is_none()).count();
        if deleted >= BULK_DELETE_ROWS {
            *self = RowCache { generation_bytes: self.generation_bytes, ..RowCache::default() };
            return;
        }

        for (key, row) in changed {
            self.set(key, row.as_ref());
        }
    }

    /// Sets the current row of a key, or deletes it.
    fn set(&mut self, key: &[u8], row: Option<&Bytes>) {
        let hash = hash(key);
        let row = row.filter(|row| size(key, row) <= self.generation_bytes / 16);
        let added = row.map_or(0, |row| size(key, row));

        if self.bytes + added > self.generation_bytes {
            self.old = std::mem::take(&mut self.young);
            self.bytes = 0;
        }

        self.old.remove(&hash);
        let replaced = match row {
            Some(row) => self.young.insert(hash, (key.into(), row.clone())),
            None => self.young.remove(&hash),
        };
        self.bytes = self.bytes + added - replaced.map_or(0, |(key, row)| size(&key, &row));
    }
}

fn hash(key: &[u8]) -> u64 {
    XxHash3_128::oneshot(key) as u64
}

impl Default for RowCache {
    fn default() -> RowCache {
        RowCache {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            bytes: 0,
            generation_bytes: GENERATION_BYTES,
        }
    }
}

fn size(key: &[u8], row: &Bytes) -> usize {
    key.len() + row.len() + ROW_OVERHEAD
}

#[cfg(test)]
mod tests {
    use balsa_raft_storage::memory::{MemoryDisk, MemoryState};

    use super::*;
    use crate::mvcc::rows::{CHANGES, KEYSPACE_NAMES};

    #[test]
    fn recent_rows_are_only_in_latest() {
        let store = MemoryState::open(&MemoryDisk::new(), &KEYSPACE_NAMES);
        let mut recent = RowCache::default();
        let row = Bytes::from_static(b"row");
        recent.set(b"key", Some(&row));
        let overlay = Overlay::new(store.expect("open store").view(), recent);
        let get = |space| overlay.get(space, b"key").expect("access in-memory store");
        assert_eq!((get(LATEST), get(CHANGES)), (Some(row), None));
    }

    fn recent(generation_bytes: usize) -> RowCache {
        RowCache { generation_bytes, ..RowCache::default() }
    }

    fn row(fill: u8) -> Bytes {
        vec![fill; 100].into()
    }

    #[test]
    fn the_last_write_wins() {
        let mut recent = recent(10_000);
        assert_eq!(recent.get(b"a"), None);
        recent.set(b"a", Some(&row(1)));
        recent.set(b"a", Some(&row(2)));
        recent.set(b"b", Some(&row(3)));
        assert_eq!(recent.get(b"a"), Some(&row(2)));
        recent.set(b"a", None);
        assert_eq!(recent.get(b"a"), None);
        assert_eq!(recent.get(b"b"), Some(&row(3)));
    }

    #[test]
    fn a_bulk_delete_leaves_no_stale_row() {
        let mut recent = recent(10_000);
        recent.set(b"a", Some(&row(1)));

        let deleted = (0..BULK_DELETE_ROWS).map(|number| (number.to_string().into(), None));
        let changed: Vec<ChangedRow> = deleted.chain([("a".into(), Some(row(2)))]).collect();
        recent.update(&changed);
        assert_ne!(recent.get(b"a"), Some(&row(1)));
    }

    #[test]
    fn old_rows_are_evicted() {
        let mut recent = recent(10_000);
        recent.set(b"kept", Some(&row(0)));
        recent.set(b"lost", Some(&row(0)));
        for number in 0..200_u32 {
            recent.set(&number.to_be_bytes(), Some(&row(1)));
            recent.set(b"kept", Some(&row(number as u8)));
            assert_eq!(recent.get(b"kept"), Some(&row(number as u8)));
            let held: usize = recent.young.values().map(|(key, row)| size(key, row)).sum();
            assert_eq!(recent.bytes, held);
            assert!(held <= 10_000);
        }
        assert_eq!(recent.get(b"lost"), None);
        assert_eq!(recent.get(&199_u32.to_be_bytes()), Some(&row(1)));
        recent.set(b"kept", None);
        assert_eq!(recent.get(b"kept"), None);
    }

    #[test]
    fn two_generations_are_filled_to_the_last_byte() {
        let key = |number: u16| number.to_be_bytes();
        // Sixteen rows with two-byte keys fill one generation.
        let mut recent = recent(16 * (2 + 100 + ROW_OVERHEAD));
        (0..32).for_each(|number| recent.set(&key(number), Some(&row(1))));
        assert!((0..32).all(|number| recent.get(&key(number)).is_some()));
        recent.set(&key(32), Some(&row(1)));
        let held: Vec<u16> = (0..33).filter(|number| recent.get(&key(*number)).is_some()).collect();
        assert_eq!(held, (16..33).collect::<Vec<u16>>());
    }

    #[test]
    fn a_row_too_large_for_the_cache_removes_the_old_one() {
        let mut recent = recent(10_000);
        recent.set(b"a", Some(&row(1)));
        recent.set(b"a", Some(&vec![2; 1000].into()));
        assert_eq!(recent.get(b"a"), None);
    }
}
