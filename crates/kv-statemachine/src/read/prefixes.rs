//! Finds the key prefixes that use the most space or get the most writes.
//!
//! A prefix ends with a separator, `/` or `:`. Every key counts toward all of its prefixes:
//!
//! ```text
//!   keys in order            their prefixes             the list
//!   /registry/events/1       (none)               5     /registry/events/   2
//!   /registry/events/2       /                    5     /registry/pods/     2
//!   /registry/pods/1         /registry/           5     /registry/          1
//!   /registry/pods/2         /registry/events/    2
//!   /registry/version        /registry/pods/      2
//! ```
//!
//! Nothing is counted on the write path. Space is measured by reading all keys in chunks, and
//! writes by reading the newest rows of the `changes` keyspace. A [`PrefixCounter`] receives keys
//! in ascending order, so all keys with a prefix are contiguous, and only the prefixes of the last
//! key can still grow.

use std::collections::BTreeMap;

use balsa_raft_storage::{Order, StorageError};
use bytes::Bytes;

use crate::mvcc::rows::{CHANGES, Change, ChangeRow, LATEST, read_latest};
use crate::read::view::KvView;

const SEPARATORS: [u8; 2] = *b"/:";
/// The maximum number of prefixes per key. Any further separators in a key are ignored.
const MAX_LEVELS: usize = 8;
/// The longest prefix, in bytes.
const MAX_PREFIX_BYTES: usize = 256;
/// The maximum number of prefixes that a counter keeps. At this limit, the counter drops the half
/// of them with the smallest amounts.
///
/// A prefix with more than 1/[`PrefixSummary::RESOLUTION`] of the total is never dropped. Each key
/// counts toward at most [`MAX_LEVELS`] (8) prefixes, so the amounts of all prefixes add up to at
/// most 8 times the total. The 10,000 prefixes that are kept are each at least as large as a
/// dropped prefix, so a dropped prefix has at most 8/10,000 of the total.
const MAX_PREFIXES: usize = 20_000;
const _: () = assert!(
    MAX_PREFIXES / 2 >= MAX_LEVELS * PrefixSummary::RESOLUTION as usize,
    "no large prefix is dropped"
);

/// How many bytes of keys and values one call to [`KvView::count_space`] reads.
const CHUNK_BYTES: usize = 8 << 20;
/// The maximum number of changes that [`KvView::recent_writes`] reads.
const MAX_CHANGES: usize = 10_000;
/// The maximum number of key bytes that [`KvView::recent_writes`] reads.
const MAX_CHANGED_BYTES: usize = 16 << 20;

/// The usage of one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The prefix.
    pub prefix: Bytes,
    /// The number of keys.
    pub keys: u64,
    /// The total size of these keys and their values in bytes, or the number of changes to them,
    /// depending on what was counted.
    pub amount: u64,
}

/// Sums amounts by prefix, in bounded memory regardless of the number of keys.
#[derive(Debug)]
pub struct PrefixCounter {
    /// The prefixes of the most recently added key, shortest first. Later keys may still add to
    /// them. The amount of each prefix does not yet include the longer prefixes in this list.
    open: Vec<PrefixUsage>,
    /// The prefixes whose amounts are final. Keys arrive in order, so no later key can start with
    /// them.
    closed: Vec<PrefixUsage>,
    /// A prefix whose final amount is below this threshold is dropped. Its keys still count toward
    /// the shorter prefixes.
    least: u64,
}

impl Default for PrefixCounter {
    fn default() -> PrefixCounter {
        PrefixCounter { open: vec![PrefixUsage::default()], closed: Vec::new(), least: 0 }
    }
}

impl PrefixCounter {
    /// Adds a key's amount. Keys must be added in ascending order.
    pub fn add(&mut self, key: &[u8], amount: u64) {
        while !key.starts_with(&self.last().prefix) {
            self.close();
        }

        let known = self.last().prefix.len();
        for at in known..key.len().min(MAX_PREFIX_BYTES) {
            if SEPARATORS.contains(&key[at]) && self.open.len() <= MAX_LEVELS {
                let prefix = Bytes::copy_from_slice(&key[..=at]);
                self.open.push(PrefixUsage { prefix, ..PrefixUsage::default() });
            }
        }

        let last = self.last();
        last.keys += 1;
        last.amount += amount;
    }

    /// Finishes counting and returns the summary.
    pub fn finish(mut self) -> PrefixSummary {
        while self.open.len() > 1 {
            self.close();
        }
        let mut prefixes = self.closed;
        prefixes.append(&mut self.open);
        prefixes.sort_unstable_by(|one, other| one.prefix.cmp(&other.prefix));
        PrefixSummary { prefixes }
    }

    /// The longest prefix of the last key.
    fn last(&mut self) -> &mut PrefixUsage {
        self.open.last_mut().expect("all keys have the empty prefix")
    }

    fn close(&mut self) {
        let closed = self.open.pop().expect("the empty prefix is never closed");

        let parent = self.last();
        parent.keys += closed.keys;
        parent.amount += closed.amount;

        if closed.amount < self.least {
            return;
        }
        self.closed.push(closed);

        if self.closed.len() > MAX_PREFIXES {
            let mut amounts: Vec<u64> = self.closed.iter().map(|closed| closed.amount).collect();
            let (_, median, _) = amounts.select_nth_unstable(MAX_PREFIXES / 2);
            self.least = *median + 1;
            self.closed.retain(|closed| closed.amount >= self.least);
        }
    }
}

/// The result of a [`PrefixCounter`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixSummary {
    /// Sorted by prefix, so each prefix is followed by its descendants. The first prefix is empty.
    prefixes: Vec<PrefixUsage>,
}

impl PrefixSummary {
    /// The precision of a summary. A prefix with less than `1 / RESOLUTION` of the total may be
    /// missing from it.
    pub const RESOLUTION: u64 = 1000;

    /// The usage of all keys.
    pub fn total(&self) -> &PrefixUsage {
        &self.prefixes[0]
    }

    /// Returns the most significant prefixes, largest first. Each key counts once, toward its
    /// longest prefix in the list.
    ///
    /// A prefix with more than half of the total says little on its own, so it is split into its
    /// children. The deepest such prefix is split `depth` levels down. For example, if `/registry/`
    /// holds 90 % of the total and none of its children holds more than half, a `depth` of 1 lists
    /// `/registry/pods/`, `/registry/events/` and so on.
    pub fn list(&self, depth: usize) -> Vec<PrefixUsage> {
        let mut list = Vec::new();
        let mut start = 0;
        while let Some(largest) = self.largest_child(start) {
            if self.prefixes[largest].amount * 2 <= self.total().amount {
                break;
            }
            self.divide(start, 1, Some(largest), &mut list);
            start = largest;
        }

        self.divide(start, depth, None, &mut list);

        list.sort_by(|one, other| {
            other.amount.cmp(&one.amount).then_with(|| one.prefix.cmp(&other.prefix))
        });
        list
    }

    /// Appends the prefix `parent` to `list`, broken down into its descendants up to `depth` levels
    /// deep. The child at the position `without` is left out, with all its keys.
    fn divide(
        &self,
        parent: usize,
        depth: usize,
        without: Option<usize>,
        list: &mut Vec<PrefixUsage>,
    ) {
        let mut rest = self.prefixes[parent].clone();

        if depth > 0 {
            for child in self.children(parent) {
                rest.keys -= self.prefixes[child].keys;
                rest.amount -= self.prefixes[child].amount;
                if without != Some(child) {
                    self.divide(child, depth - 1, None, list);
                }
            }
        }

        if rest.keys > 0 {
            list.push(rest);
        }
    }

    fn largest_child(&self, parent: usize) -> Option<usize> {
        self.children(parent).max_by_key(|child| self.prefixes[*child].amount)
    }

    /// The positions of a prefix's direct children.
    fn children(&self, parent: usize) -> impl Iterator<Item = usize> {
        let below = |at: usize, parent: usize| {
            let prefix = &self.prefixes[parent].prefix;
            self.prefixes.get(at).is_some_and(|other| other.prefix.starts_with(prefix))
        };
        let first = Some(parent + 1).filter(|at| below(*at, parent));
        std::iter::successors(first, move |child| {
            let next = (child + 1..).find(|at| !below(*at, *child))?;
            below(next, parent).then_some(next)
        })
    }
}

/// The most recent changes, by prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentWrites {
    /// The number of changes per prefix.
    pub summary: PrefixSummary,
    /// The oldest revision included. Some of its changes may not have been counted.
    pub first_revision: i64,
    /// The latest revision.
    pub last_revision: i64,
}

impl KvView {
    /// Adds the size of each key and its latest value to a counter, beginning at the key `start`.
    ///
    /// One call reads about 8 MiB, and returns the key to resume from. The next call may use a
    /// later view.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn count_space(
        &self,
        start: &[u8],
        counter: &mut PrefixCounter,
    ) -> Result<Option<Bytes>, StorageError> {
        let mut read = 0;
        for row in self.view.scan(LATEST, start, None, Order::Ascending) {
            let (key, version) = read_latest(row)?;
            if read >= CHUNK_BYTES {
                return Ok(Some(key));
            }
            let bytes = key.len() + version.value_bytes();
            counter.add(&key, bytes as u64);
            read += bytes;
        }
        Ok(None)
    }

    /// Counts up to 10,000 of the most recent changes by prefix. Changes before the last compaction
    /// are excluded.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn recent_writes(&self) -> Result<RecentWrites, StorageError> {
        let last_revision = self.revision();
        let first = Change::first_of(self.first_complete_revision()).encode();

        let mut first_revision = last_revision;
        let mut bytes = 0;
        let mut changes = BTreeMap::<Bytes, u64>::new();

        for row in self.view.scan(CHANGES, &first, None, Order::Descending).take(MAX_CHANGES) {
            let (at, row) = row?;
            let change = ChangeRow::decode(&at, &row)?;
            first_revision = change.at.main;
            bytes += change.key.len();
            *changes.entry(change.key).or_default() += 1;
            if bytes >= MAX_CHANGED_BYTES {
                break;
            }
        }

        let mut counter = PrefixCounter::default();
        changes.iter().for_each(|(key, changes)| counter.add(key, *changes));
        Ok(RecentWrites { summary: counter.finish(), first_revision, last_revision })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_prefixes_take_little_memory_and_large_ones_stay() {
        let mut counter = PrefixCounter::default();
        let all = 200_000_u64;
        for number in 0..all {
            // Each of these holds slightly more than 0.1 % of the total.
            let amount = if number % 20_000 == 7 { 300 } else { 1 };
            counter.add(format!("/{:03}/{number:06}/key", number / 1000).as_bytes(), amount);
            assert!(counter.closed.len() <= MAX_PREFIXES);
        }
        let summary = counter.finish();
        assert_eq!((summary.total().keys, summary.total().amount), (all, all + 10 * 299));
        let list = summary.list(2);
        assert_eq!(list.iter().map(|usage| usage.keys).sum::<u64>(), all, "each key counts once");
        let large = list.iter().filter(|usage| usage.keys == 1 && usage.amount == 300);
        assert_eq!(large.count(), 10);
    }
}
