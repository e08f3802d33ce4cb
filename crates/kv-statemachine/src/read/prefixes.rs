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
//! Nothing is counted on the write path. Space is measured by reading all keys and their history in
//! chunks, and writes by reading a sample of the newest rows of the `changes` keyspace.

use std::collections::BTreeMap;
use std::ops::Range;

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
/// of them with the smallest amounts, as in Manku and Motwani's *lossy counting*.
///
/// A prefix never loses more than 1/[`PrefixSummary::RESOLUTION`] of the total that way. Each key
/// counts toward at most [`MAX_LEVELS`] (8) prefixes, so the amounts of all prefixes add up to at
/// most 8 times the total. Whatever a dropped prefix loses, each of 10,000 others has too, so that is
/// at most 8/10,000 of the total.
const MAX_PREFIXES: usize = 20_000;
const _: () = assert!(
    MAX_PREFIXES / 2 >= MAX_LEVELS * PrefixSummary::RESOLUTION as usize,
    "no large prefix is dropped"
);

/// How many bytes of keys and values one call to [`KvView::count_space`] reads.
const CHUNK_BYTES: usize = 8 << 20;
/// The maximum number of revisions that [`KvView::writes_after`] reads.
const SAMPLED_REVISIONS: u64 = 1000;
/// The maximum number of changes that it reads, divided equally between those revisions.
const SAMPLED_CHANGES: u64 = 32_000;
/// Keys that differ only after this many bytes count as one changed key.
const SAMPLED_KEY_BYTES: usize = 512;

/// The usage of one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixUsage {
    /// The prefix.
    pub prefix: Bytes,
    /// The number of keys. Deleted keys do not count toward the space usage's number.
    pub keys: u64,
    /// The total size of all versions of the keys in bytes, or the number of changes to them,
    /// depending on what was counted.
    pub amount: u64,
    /// The part of the size that a compaction would free: replaced versions, and deletions.
    pub history_bytes: u64,
}

/// Sums amounts by prefix, in bounded memory regardless of the number of keys.
#[derive(Debug, Default)]
pub struct PrefixCounter {
    /// The usage of the empty prefix.
    total: PrefixUsage,
    prefixes: BTreeMap<Bytes, Counted>,
    /// The most that any dropped prefix can have lost.
    max_lost: u64,
}

#[derive(Debug)]
struct Counted {
    usage: PrefixUsage,
    /// The most that the prefix can have lost by being dropped earlier.
    max_lost: u64,
}

impl PrefixUsage {
    fn add(&mut self, more: &PrefixUsage) {
        self.keys += more.keys;
        self.amount += more.amount;
        self.history_bytes += more.history_bytes;
    }

    fn subtract(&mut self, part: &PrefixUsage) {
        self.keys -= part.keys;
        self.amount -= part.amount;
        self.history_bytes -= part.history_bytes;
    }
}

impl Counted {
    /// The most that the prefix's true amount can be. It is never above that of a shorter prefix of
    /// the same keys, so no prefix outlives its parent.
    fn upper_bound(&self) -> u64 {
        self.usage.amount + self.max_lost
    }
}

impl PrefixCounter {
    /// Adds a key with its amount. Add each key only once.
    pub fn add(&mut self, key: &[u8], amount: u64) {
        self.count(key, &PrefixUsage { keys: 1, amount, ..PrefixUsage::default() });
    }

    /// Adds the size of an old version of a key, or of its deletion.
    pub fn add_history(&mut self, key: &[u8], bytes: u64) {
        self.count(
            key,
            &PrefixUsage { amount: bytes, history_bytes: bytes, ..PrefixUsage::default() },
        );
    }

    /// Finishes counting and returns the summary.
    pub fn finish(self) -> PrefixSummary {
        let others = self.prefixes.into_values().map(|counted| counted.usage);
        PrefixSummary { prefixes: std::iter::once(self.total).chain(others).collect() }
    }

    fn count(&mut self, key: &[u8], more: &PrefixUsage) {
        self.total.add(more);

        let searched = 0..key.len().min(MAX_PREFIX_BYTES);
        for end in searched.filter(|at| SEPARATORS.contains(&key[*at])).take(MAX_LEVELS) {
            match self.prefixes.get_mut(&key[..=end]) {
                Some(counted) => counted.usage.add(more),
                None => {
                    let prefix = Bytes::copy_from_slice(&key[..=end]);
                    let usage = PrefixUsage { prefix: prefix.clone(), ..*more };
                    self.prefixes.insert(prefix, Counted { usage, max_lost: self.max_lost });
                }
            }
        }

        if self.prefixes.len() > MAX_PREFIXES {
            let mut bounds: Vec<u64> = self.prefixes.values().map(Counted::upper_bound).collect();
            let (_, &mut median, _) = bounds.select_nth_unstable(MAX_PREFIXES / 2);
            self.max_lost = self.max_lost.max(median);
            self.prefixes.retain(|prefix, counted| {
                if counted.upper_bound() > median {
                    return true;
                }
                // Keys often arrive in order, so the prefixes of this one may have only just begun.
                // They stay, but like new ones, or their later children could outlive them.
                counted.max_lost = median;
                key.starts_with(prefix)
            });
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
                rest.subtract(&self.prefixes[child]);
                if without != Some(child) {
                    self.divide(child, depth - 1, None, list);
                }
            }
        }

        if rest.keys > 0 || rest.amount > 0 {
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

/// Where [`KvView::count_space`] continues. The default is the beginning.
#[derive(Clone, Debug, Default)]
pub struct SpaceCursor {
    /// Whether all current keys have been counted, so that `start` is a row of the history.
    is_in_history: bool,
    start: Bytes,
}

impl KvView {
    /// Adds the sizes of the keys, their values and their old versions to a counter.
    ///
    /// One call reads about 8 MiB, and returns where to resume. The next call may use a later view.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn count_space(
        &self,
        cursor: &SpaceCursor,
        counter: &mut PrefixCounter,
    ) -> Result<Option<SpaceCursor>, StorageError> {
        if cursor.is_in_history {
            let next = self.count_history(&cursor.start, counter)?;
            return Ok(next.map(|start| SpaceCursor { is_in_history: true, start }));
        }

        let mut read = 0;
        for row in self.view.scan(LATEST, &cursor.start, None, Order::Ascending) {
            let (key, version) = read_latest(row)?;
            if read >= CHUNK_BYTES {
                return Ok(Some(SpaceCursor { is_in_history: false, start: key }));
            }
            let bytes = key.len() + version.value_bytes();
            counter.add(&key, bytes as u64);
            read += bytes;
        }
        Ok(Some(SpaceCursor { is_in_history: true, start: Bytes::new() }))
    }

    /// Counts the changes after a revision by prefix.
    ///
    /// The counts are exact for up to 1,000 revisions with up to 32 changes each. Beyond that, or if
    /// some of the revisions are compacted, they are estimated from a sample that is spread over all
    /// stored revisions. [`PrefixUsage::keys`] then counts only the keys in the sample.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn writes_after(&self, revision: i64) -> Result<PrefixSummary, StorageError> {
        // The first change has revision 2.
        let revision = revision.max(1);
        let first = self.first_complete_revision().max(revision + 1);
        let count_from = |first: i64| u64::try_from(self.revision() + 1 - first).unwrap_or(0);
        let all = count_from(revision + 1);
        let stored = count_from(first);
        let samples = stored.min(SAMPLED_REVISIONS);

        let mut changes = BTreeMap::<Vec<u8>, u64>::new();
        for sample in 0..samples {
            // A fixed stride would always hit the same one of several clients that take turns.
            let stratum = slice(stored, samples, sample);
            let offset =
                u64::from(crc32c::crc32c(&sample.to_le_bytes())) % (stratum.end - stratum.start);
            let sampled = first + (stratum.start + offset) as i64;

            let (keys, size) = self.last_changes_of(sampled, SAMPLED_CHANGES / samples)?;
            let revisions = slice(all, samples, sample);
            let represented = size.saturating_mul(revisions.end - revisions.start);
            let read = keys.len() as u64;
            for (index, key) in (0..).zip(keys) {
                let share = slice(represented, read, index);
                *changes.entry(key).or_default() += share.end - share.start;
            }
        }

        let mut counter = PrefixCounter::default();
        changes.iter().for_each(|(key, changes)| counter.add(key, *changes));
        Ok(counter.finish())
    }

    /// Counts the versions that the changes from the row `start` on have ended, and the deletions
    /// among those changes. Returns the row to resume from.
    fn count_history(
        &self,
        start: &[u8],
        counter: &mut PrefixCounter,
    ) -> Result<Option<Bytes>, StorageError> {
        let first = Change::first_of(self.compact_revision().max(0) + 1).encode();
        let mut read = 0;
        for row in self.view.scan(CHANGES, start.max(&first), None, Order::Ascending) {
            let (at, row) = row?;
            if read >= CHUNK_BYTES {
                return Ok(Some(at));
            }
            read += at.len() + row.len();

            let change = ChangeRow::parse(&at, &row)?;
            if let Some(previous) = change.previous {
                let tombstone_bytes = if change.is_deletion() { change.key.len() } else { 0 };
                let bytes = change.key.len() + previous.value_bytes + tombstone_bytes;
                counter.add_history(change.key, bytes as u64);
            }
        }
        Ok(None)
    }

    /// The keys of up to `limit` last changes of a revision, and the number of all its changes.
    fn last_changes_of(
        &self,
        revision: i64,
        limit: u64,
    ) -> Result<(Vec<Vec<u8>>, u64), StorageError> {
        let start = Change::first_of(revision).encode();
        let end = Change::first_of(revision + 1).encode();

        let mut keys = Vec::new();
        let mut size = 0;
        for row in
            self.view.scan(CHANGES, &start, Some(&end), Order::Descending).take(limit as usize)
        {
            let (at, row) = row?;
            let change = ChangeRow::parse(&at, &row)?;
            size = size.max(u64::from(change.at.sub) + 1);
            keys.push(change.key[..change.key.len().min(SAMPLED_KEY_BYTES)].to_vec());
        }
        Ok((keys, size))
    }
}

/// The slice at `index`, if `0..total` is cut into `parts` slices of almost equal length.
fn slice(total: u64, parts: u64, index: u64) -> Range<u64> {
    let bound = |index: u64| (u128::from(total) * u128::from(index) / u128::from(parts)) as u64;
    bound(index)..bound(index + 1)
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
            assert!(counter.prefixes.len() <= MAX_PREFIXES);
        }
        let summary = counter.finish();
        assert_eq!((summary.total().keys, summary.total().amount), (all, all + 10 * 299));
        let list = summary.list(2);
        assert_eq!(list.iter().map(|usage| usage.keys).sum::<u64>(), all, "each key counts once");
        let large = list.iter().filter(|usage| usage.keys == 1 && usage.amount == 300);
        assert_eq!(large.count(), 10);
    }

    #[test]
    fn a_prefix_that_was_spared_is_not_outlived_by_a_later_child() {
        let mut counter = PrefixCounter::default();
        let add_many = |counter: &mut PrefixCounter, name: char| {
            (0..MAX_PREFIXES)
                .for_each(|number| counter.add(format!("{name}{number:05}/k").as_bytes(), 100));
        };
        add_many(&mut counter, 'a');
        counter.add(b"b/0", 4);
        counter.add(b"b/c/k", 150);
        add_many(&mut counter, 'c');
        counter.add_history(b"b/0", 4);

        let summary = counter.finish();
        let listed: u64 = summary.list(2).iter().map(|usage| usage.amount).sum();
        assert_eq!(listed, summary.total().amount);
    }

    #[test]
    fn a_prefix_that_grows_slowly_among_many_others_is_found() {
        let mut counter = PrefixCounter::default();
        for number in 0..9000 {
            counter.add(format!("{number}/key").as_bytes(), 25);
        }
        for number in 0..200_000 {
            counter.add_history(format!("other{number}/key").as_bytes(), 1);
            if number % 500 == 0 {
                counter.add_history(b"slow/key", 1);
            }
        }
        let summary = counter.finish();
        let slow = summary.list(1).into_iter().find(|usage| usage.prefix == "slow/");
        assert!(slow.is_some_and(|slow| (390..=400).contains(&slow.history_bytes)));
    }
}
