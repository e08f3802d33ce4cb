//! Commits that wait in memory until their entries are in this node's log on disk.
//!
//! An entry may be applied before this node has fsynced it to its log. The store must not receive
//! the resulting commit yet, because it may flush a commit at any time. After a crash, the state
//! would then be ahead of the log, and the node would conclude that it has lost its log
//! (docs/rules.md, rule 2).
//!
//! Such commits are queued here instead. Readers see them layered on top of the store:
//!
//! ```text
//!   entries   1 … 40          41 42 | 43 | 44 45
//!             in the store    unsynced commits       the log is synced up to 42:
//!                             └─▶ the store          the first one moves
//! ```

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use balsa_raft_core::Index;
use balsa_raft_storage::{
    Cursor, Keyspace, Mutation, Order, Scan, ScanCursor, StateView, StorageError,
};
use bytes::Bytes;
use rpds::RedBlackTreeMapSync;

use super::overlay::{CHANGE_OVERHEAD, merge};
use super::rows::KEYSPACE_COUNT;
use crate::types::limits::UNSYNCED_BYTES;

/// The queue of commits whose log entries are not fsynced yet.
#[derive(Default)]
pub(crate) struct UnsyncedCommits {
    /// The commits, oldest first, each with the index of the last entry that it completes.
    commits: VecDeque<(Index, Vec<Mutation>)>,
    /// The sequence number of the oldest commit. Commits are numbered consecutively.
    first_number: u64,
    rows: Rows,
    memory_bytes: usize,
}

/// The queued rows, in one map per keyspace. Each key maps to the number of the last commit that
/// changed it, and to its new value (`None` for a deletion). The maps are copy-on-write, so views
/// can share them cheaply.
type Rows = [RedBlackTreeMapSync<Bytes, (u64, Option<Bytes>)>; KEYSPACE_COUNT];

impl UnsyncedCommits {
    pub(crate) fn is_empty(&self) -> bool {
        self.commits.is_empty()
    }

    /// Whether the queue has reached its memory limit. If so, further commits should wait until the
    /// log is fsynced.
    pub(crate) fn is_full(&self) -> bool {
        self.memory_bytes >= UNSYNCED_BYTES
    }

    /// Whether the removal of compacted history should pause until the log is synced, to leave most
    /// of the queue's memory for new entries.
    pub(crate) fn is_filling(&self) -> bool {
        self.memory_bytes >= UNSYNCED_BYTES / 4
    }

    /// Adds a commit that completes the entries up to `index`.
    pub(crate) fn push(&mut self, index: Index, batch: Vec<Mutation>) {
        let number = self.first_number + self.commits.len() as u64;
        for (space, key, value) in batch.iter().map(parts) {
            self.memory_bytes += memory_bytes(key, value);
            self.rows[space].insert_mut(key.clone(), (number, value.cloned()));
        }
        self.commits.push_back((index, batch));
    }

    /// Removes and returns the oldest commit, provided that all its entries are at or below
    /// `synced`.
    pub(crate) fn pop(&mut self, synced: Index) -> Option<Vec<Mutation>> {
        self.commits.front().filter(|(index, _)| *index <= synced)?;
        let (_, batch) = self.commits.pop_front()?;
        for (space, key, value) in batch.iter().map(parts) {
            self.memory_bytes -= memory_bytes(key, value);
            if self.rows[space].get(key).is_some_and(|(number, _)| *number == self.first_number) {
                self.rows[space].remove_mut(key);
            }
        }
        self.first_number += 1;
        Some(batch)
    }

    /// Returns a view with the queued commits layered on top of `stored`, which must contain all
    /// earlier commits.
    pub(crate) fn on_top_of(&self, stored: Arc<dyn StateView>) -> Arc<dyn StateView> {
        if self.is_empty() {
            return stored;
        }
        Arc::new(UnsyncedView { stored, rows: self.rows.clone() })
    }
}

/// The keyspace, key and value of a mutation.
fn parts(mutation: &Mutation) -> (usize, &Bytes, Option<&Bytes>) {
    match mutation {
        Mutation::Put(space, key, value) => (usize::from(space.0), key, Some(value)),
        Mutation::Delete(space, key) => (usize::from(space.0), key, None),
    }
}

fn memory_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    CHANGE_OVERHEAD + key.len() + value.map_or(0, Bytes::len)
}

/// A view of the store with unsynced rows on top.
struct UnsyncedView {
    stored: Arc<dyn StateView>,
    rows: Rows,
}

impl UnsyncedView {
    fn row(&self, space: Keyspace, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows[usize::from(space.0)].get(key).map(|(_, value)| value)
    }
}

impl StateView for UnsyncedView {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.row(space, key) {
            Some(value) => Ok(value.clone()),
            None => self.stored.get(space, key),
        }
    }

    fn get_many(
        &self,
        space: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut values = self.stored.get_many(space, keys)?;
        for (key, value) in keys.iter().zip(&mut values) {
            if let Some(unsynced) = self.row(space, key) {
                value.clone_from(unsynced);
            }
        }
        Ok(values)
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

        // Copy the bounds, because the iterator outlives the borrowed slices.
        let first = Bound::Included(Bytes::copy_from_slice(start));
        let last = end.map_or(Bound::Unbounded, |end| Bound::Excluded(Bytes::copy_from_slice(end)));
        let rows = self.rows[usize::from(space.0)].range::<Bytes, _>((first, last));
        let changed = rows.map(|(key, (_, value))| (key, value));
        merge(self.stored.scan(space, start, end, order), Box::new(changed), order)
    }

    fn cursor<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        let rows = &self.rows[usize::from(space.0)];
        let first = rows.range(Bytes::copy_from_slice(start)..).next();
        if first.is_some_and(|(key, _)| end.is_none_or(|end| key[..] < *end)) {
            return Box::new(ScanCursor::new(self, space, start, end));
        }
        self.stored.cursor(space, start, end)
    }

    fn disk_bytes(&self, space: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        self.stored.disk_bytes(space, start, end)
    }
}
