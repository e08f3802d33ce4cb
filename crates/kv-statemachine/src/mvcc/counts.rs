//! An index that counts the keys in a range without holding every key in memory.
//!
//! Keys are grouped into buckets of at most [`BUCKET_MAX`] adjacent keys. Only each bucket's lower
//! bound and count are held in memory, in a tree of partial sums:
//!
//! ```text
//!                      ┌─────────────┬──────────────┐
//!                      │ -∞  sum 411 │ m   sum 380  │
//!                      └──────┬──────┴───────┬──────┘
//!            ┌────────────────┘              └───────────────┐
//!   ┌────────┴─────────┬──────────────┐    ┌──────────────┬──┴────────────┐
//!   │ -∞  bucket of 201│ f  of 210    │    │ m  of 190    │ t  of 190     │
//!   └──────────────────┴──────────────┘    └──────────────┴───────────────┘
//! ```
//!
//! Counting a range sums the whole buckets and reads only the keys in the two edge buckets, so the
//! cost is independent of the size of the range and of its history. The index takes a few bytes per
//! hundred keys.
//!
//! The tree is copy-on-write: clones are cheap and share all nodes, and a change copies the nodes
//! on its path. Each published view thus has its own index. The shape of the tree depends on the
//! order of changes, but the counts do not.

use std::sync::Arc;

use balsa_raft_storage::{Order, StateView, StorageError};
use bytes::Bytes;

use crate::mvcc::rows::LATEST;

/// Counts the live keys, which are those in the `latest` keyspace.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyCounts {
    tree: CountTree,
}

impl KeyCounts {
    /// Builds the index by reading all keys once.
    pub(crate) fn build(view: &dyn StateView) -> Result<KeyCounts, StorageError> {
        KeyCounts::of(&mut view.scan(LATEST, &[], None, Order::Ascending).map(|row| Ok(row?.0)))
    }

    /// Builds the index of these keys, which are in order.
    pub(crate) fn of(
        keys: &mut dyn Iterator<Item = Result<Bytes, StorageError>>,
    ) -> Result<KeyCounts, StorageError> {
        let mut buckets = Vec::new();
        let mut keys_in_last = BUCKET_MAX;

        for key in keys {
            let key = key?;
            if keys_in_last >= BUCKET_MAX / 2 {
                buckets.push((key, 0));
                keys_in_last = 0;
            }
            keys_in_last += 1;
            if let Some((_, count)) = buckets.last_mut() {
                *count = keys_in_last;
            }
        }

        Ok(KeyCounts { tree: CountTree::build(buckets) })
    }

    /// The total number of keys.
    pub(crate) fn total(&self) -> u64 {
        self.tree.total()
    }

    /// Adds a newly created key to the index. `view` must already contain the key, because a bucket
    /// that overflows is split by reading its keys from `view`.
    pub(crate) fn created(&mut self, view: &dyn StateView, key: &[u8]) -> Result<(), StorageError> {
        let bucket = self.tree.add(key);
        if bucket.count <= BUCKET_MAX {
            return Ok(());
        }

        let half = bucket.count / 2;
        let upper = bucket.high.as_deref();
        let mut keys = view.scan(LATEST, &bucket.low, upper, Order::Ascending);
        if let Some(row) = keys.nth(half as usize) {
            let (middle, _) = row?;
            self.tree.split(key, &middle, half);
        }
        Ok(())
    }

    /// Subtracts a deleted key.
    pub(crate) fn deleted(&mut self, key: &[u8]) {
        self.tree.remove(key);
    }

    /// Returns an upper bound on [`KeyCounts::count`] without reading keys. It overestimates by at
    /// most two buckets.
    pub(crate) fn at_most(&self, start: &[u8], end: Option<&[u8]>) -> u64 {
        let (from, _) = self.tree.find(start);
        let to = end.map_or(self.total(), |end| {
            let (to, bucket) = self.tree.find(end);
            to + bucket.count
        });
        to.saturating_sub(from)
    }

    /// Counts the keys of `view` in `[start, end)`.
    ///
    /// No key outside that range is read, so another client's very long keys cannot make the count
    /// expensive.
    pub(crate) fn count(
        &self,
        view: &dyn StateView,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<u64, StorageError> {
        let (before_first, first) = self.tree.find(start);

        if end.is_some_and(|end| first.high.as_deref().is_none_or(|high| end < high)) {
            return count_by_scan(view, start, end);
        }

        let in_first = if first.low == start {
            first.count
        } else {
            count_by_scan(view, start, first.high.as_deref())?
        };

        let through_last = match end {
            Some(end) => {
                let (before_last, last) = self.tree.find(end);
                before_last + count_by_scan(view, &last.low, Some(end))?
            }
            None => self.total(),
        };
        Ok(in_first + through_last - before_first - first.count)
    }
}

fn count_by_scan(
    view: &dyn StateView,
    start: &[u8],
    end: Option<&[u8]>,
) -> Result<u64, StorageError> {
    let mut count = 0;
    let mut rows = view.cursor(LATEST, start, end);
    while rows.next()?.is_some() {
        count += 1;
    }
    Ok(count)
}

/// The lowest key, where the first bucket starts.
fn lowest() -> Bytes {
    Bytes::new()
}

/// A bucket with more keys is split.
pub(super) const BUCKET_MAX: u64 = 256;
/// Two adjacent buckets in a leaf are merged if together they have fewer keys than this.
const BUCKET_MERGE: u64 = BUCKET_MAX / 4;
/// A node with more entries is split.
const FANOUT: usize = 64;

/// A bucket with its bounds.
#[derive(Debug)]
struct Bucket {
    /// The inclusive lower bound.
    pub low: Bytes,
    /// The exclusive upper bound, or `None` for the last bucket.
    pub high: Option<Bytes>,
    /// The number of keys.
    pub count: u64,
}

/// A copy-on-write B+ tree of buckets in key order, with partial sums.
///
/// Invariants:
///
/// - Every node has at least one entry, and its entries are sorted by `start`.
/// - An entry's `sum` is the number of keys in all buckets below it.
/// - The first entry of a node begins at the node's lower bound. Its own `start` is ignored.
#[derive(Clone, Debug)]
struct CountTree {
    root: Arc<CountNode>,
    total: u64,
}

#[derive(Clone, Debug)]
struct CountNode {
    entries: Vec<CountEntry>,
}

#[derive(Clone, Debug)]
struct CountEntry {
    start: Bytes,
    sum: u64,
    /// The child node, or `None` if the entry is a bucket.
    below: Option<Arc<CountNode>>,
}

impl Default for CountTree {
    fn default() -> CountTree {
        CountTree::build(Vec::new())
    }
}

impl CountTree {
    /// Builds a tree from buckets in order, each with its first key and its count.
    pub(crate) fn build(buckets: Vec<(Bytes, u64)>) -> CountTree {
        let total = buckets.iter().map(|bucket| bucket.1).sum();
        let mut level: Vec<CountEntry> = buckets
            .into_iter()
            .map(|(start, sum)| CountEntry { start, sum, below: None })
            .collect();
        if level.is_empty() {
            level.push(CountEntry { start: lowest(), sum: 0, below: None });
        }
        while level.len() > FANOUT {
            level =
                level.chunks(FANOUT / 2).map(|part| CountNode::entry_of(part.to_vec())).collect();
        }
        CountTree { root: Arc::new(CountNode { entries: level }), total }
    }

    /// The total number of keys.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Finds the bucket that `key` belongs to. Returns the total number of keys in all earlier
    /// buckets, and the bucket itself.
    pub(crate) fn find(&self, key: &[u8]) -> (u64, Bucket) {
        let mut before = 0;
        let mut bucket = Bucket { low: lowest(), high: None, count: 0 };
        let mut node = &self.root;

        loop {
            let position = node.position_of(key);
            before += node.entries[..position].iter().map(|entry| entry.sum).sum::<u64>();
            node.narrow_to(position, &mut bucket);
            match &node.entries[position].below {
                Some(below) => node = below,
                None => return (before, bucket),
            }
        }
    }

    /// Increments the count of the bucket that `key` belongs to, and returns that bucket.
    pub(crate) fn add(&mut self, key: &[u8]) -> Bucket {
        self.total += 1;
        let mut bucket = Bucket { low: lowest(), high: None, count: 0 };
        let mut node = Arc::make_mut(&mut self.root);

        loop {
            let position = node.position_of(key);
            node.entries[position].sum += 1;
            node.narrow_to(position, &mut bucket);
            match &mut node.entries[position].below {
                Some(below) => node = Arc::make_mut(below),
                None => return bucket,
            }
        }
    }

    /// Subtracts a key.
    ///
    /// # Panics
    ///
    /// If no key is left.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        assert!(self.total > 0, "removed a key that was never added");
        self.total -= 1;
        let root = Arc::make_mut(&mut self.root);
        root.remove(key);
        while let [CountEntry { below: Some(only), .. }] = self.root.entries.as_slice() {
            self.root = only.clone();
        }
    }

    /// Splits the bucket containing `key` at `middle`, leaving `lower` keys in the lower half.
    pub(crate) fn split(&mut self, key: &[u8], middle: &[u8], lower: u64) {
        // The key may be a slice of a large command or row, which must not be pinned in memory.
        let middle = Bytes::copy_from_slice(middle);
        let root = Arc::make_mut(&mut self.root);
        if let Some(right) = root.split(key, middle, lower) {
            let left = CountNode::entry_of(std::mem::take(&mut root.entries));
            root.entries = vec![left, right];
        }
    }

    /// Asserts the invariants.
    #[cfg(test)]
    pub(crate) fn assert_valid(&self) {
        assert_eq!(self.root.entries.iter().map(|entry| entry.sum).sum::<u64>(), self.total);
        self.root.assert_valid();
    }
}

impl CountNode {
    fn entry_of(entries: Vec<CountEntry>) -> CountEntry {
        let start = entries[0].start.clone();
        let sum = entries.iter().map(|entry| entry.sum).sum();
        CountEntry { start, sum, below: Some(Arc::new(CountNode { entries })) }
    }

    /// The entry that a key belongs to.
    fn position_of(&self, key: &[u8]) -> usize {
        self.entries[1..].partition_point(|entry| entry.start.as_ref() <= key)
    }

    /// Narrows `bucket` to the bounds and the count of the entry at `position`. This is called at
    /// each level on the way down the tree.
    fn narrow_to(&self, position: usize, bucket: &mut Bucket) {
        if position > 0 {
            bucket.low = self.entries[position].start.clone();
        }
        if let Some(next) = self.entries.get(position + 1) {
            bucket.high = Some(next.start.clone());
        }
        bucket.count = self.entries[position].sum;
    }

    fn remove(&mut self, key: &[u8]) {
        let position = self.position_of(key);
        let entry = &mut self.entries[position];
        assert!(entry.sum > 0, "removed a key that was never added");
        entry.sum -= 1;

        if let Some(below) = &mut entry.below {
            Arc::make_mut(below).remove(key);
            if entry.sum == 0 && self.entries.len() > 1 {
                self.entries.remove(position);
            }
            return;
        }

        let is_small = |pair: &[CountEntry]| pair[0].sum + pair[1].sum < BUCKET_MERGE;
        if let Some(left) = [position.saturating_sub(1), position]
            .into_iter()
            .find(|left| self.entries.get(*left..left + 2).is_some_and(is_small))
        {
            let right = self.entries.remove(left + 1);
            self.entries[left].sum += right.sum;
        }
    }

    /// Splits the bucket that contains `key`. If this node becomes too large as a result, it is
    /// split too, and its upper half is returned.
    fn split(&mut self, key: &[u8], middle: Bytes, lower: u64) -> Option<CountEntry> {
        let position = self.position_of(key);
        let entry = &mut self.entries[position];

        let right = match &mut entry.below {
            Some(below) => {
                let right = Arc::make_mut(below).split(key, middle, lower)?;
                entry.sum -= right.sum;
                right
            }
            None => {
                let right = CountEntry { start: middle, sum: entry.sum - lower, below: None };
                entry.sum = lower;
                right
            }
        };

        self.entries.insert(position + 1, right);
        (self.entries.len() > FANOUT)
            .then(|| CountNode::entry_of(self.entries.split_off(FANOUT / 2)))
    }

    #[cfg(test)]
    fn assert_valid(&self) {
        assert!(!self.entries.is_empty() && self.entries.len() <= FANOUT);
        assert!(self.entries.windows(2).all(|pair| pair[0].start < pair[1].start));
        for entry in &self.entries {
            match &entry.below {
                Some(node) => {
                    assert_eq!(entry.sum, node.entries.iter().map(|entry| entry.sum).sum::<u64>());
                    node.assert_valid();
                }
                None => assert!(entry.sum <= BUCKET_MAX, "an oversized bucket: {}", entry.sum),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use balsa_raft_core::Random;
    use balsa_raft_storage::StateStore;
    use balsa_raft_storage::memory::{MemoryDisk, MemoryState};

    use super::*;
    use crate::mvcc::overlay::{Overlay, RowCache};
    use crate::mvcc::rows::KEYSPACE_NAMES;

    fn empty() -> Overlay {
        let store = MemoryState::open(&MemoryDisk::new(), &KEYSPACE_NAMES);
        Overlay::new(store.expect("a new store opens").view(), RowCache::default())
    }

    /// Adds and deletes random keys, and compares every count with a plain set, including after the
    /// index is rebuilt.
    #[test]
    fn counts_equal_those_of_a_set() {
        for seed in 0..20 {
            let mut rng = Random::new(seed);
            let mut view = empty();
            let mut counts = KeyCounts::default();
            let mut set = BTreeSet::new();
            let keys = 10 + rng.below(6000);
            for step in 0..6000 {
                let key = Bytes::from(format!("{:05}", rng.below(keys)));
                let shrinking = step / 1500 % 2 == 1;
                if rng.below(10) < if shrinking { 8 } else { 2 } {
                    if set.remove(&key) {
                        view.delete(LATEST, key.clone());
                        counts.deleted(&key);
                    }
                } else if set.insert(key.clone()) {
                    view.put(LATEST, key.clone(), Bytes::new());
                    counts.created(&view, &key).unwrap();
                }
                if step % 40 == 0 {
                    let start = Bytes::from(format!("{:05}", rng.below(keys)));
                    let end = Bytes::from(format!("{:05}", rng.below(keys)));
                    let expected = set.iter().filter(|key| start <= **key && **key < end).count();
                    let found = counts.count(&view, &start, Some(&end)).unwrap();
                    assert_eq!(found, expected as u64, "seed {seed} step {step} {start:?} {end:?}");
                    let more = counts.at_most(&start, Some(&end)).checked_sub(found);
                    assert!(more.is_some_and(|more| more <= 2 * BUCKET_MAX), "{more:?} more");
                    let expected = set.iter().filter(|key| start <= **key).count();
                    let found = counts.count(&view, &start, None).unwrap();
                    assert_eq!(found, expected as u64, "seed {seed} step {step} {start:?}");
                    counts.tree.assert_valid();
                }
            }
            let rebuilt = KeyCounts::build(&view).unwrap();
            rebuilt.tree.assert_valid();
            assert_eq!(rebuilt.total(), set.len() as u64, "seed {seed}");
        }
    }

    #[test]
    fn a_clone_does_not_change() {
        let mut view = empty();
        let mut counts = KeyCounts::default();
        for n in 0..1000 {
            let key = Bytes::from(format!("{n:04}"));
            view.put(LATEST, key.clone(), Bytes::new());
            counts.created(&view, &key).unwrap();
        }
        let before = counts.clone();
        for n in 0..900 {
            counts.deleted(format!("{n:04}").as_bytes());
        }
        assert_eq!(before.total(), 1000);
        assert_eq!(counts.total(), 100);
        before.tree.assert_valid();
        counts.tree.assert_valid();
    }
}
