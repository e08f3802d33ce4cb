//! The changes that the state machine has committed and the hub has not delivered yet.
//!
//! The state machine knows each change, its value and the version that it ends. It leaves them in
//! this queue, so that the hub need not read them back from the store. The queue is only a cache:
//! a commit that does not fit is left out, and the hub reads its changes from the history.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::mvcc::rows::{ChangeRow, Version};

/// The most bytes of keys and values in the queue.
const MAX_BYTES: usize = 4 << 20;

/// A change, with the version that it has replaced or deleted if that need not be looked up.
#[derive(Clone, Debug)]
pub(crate) struct KnownChange {
    pub row: ChangeRow,
    pub ended: Option<Version>,
}

impl From<ChangeRow> for KnownChange {
    fn from(row: ChangeRow) -> KnownChange {
        KnownChange { row, ended: None }
    }
}

/// All changes of one or more consecutive revisions.
pub(crate) struct Commit {
    pub changes: Vec<KnownChange>,
    pub first: i64,
    pub last: i64,
    bytes: usize,
}

impl Commit {
    /// Returns `None` if there are no changes.
    pub(crate) fn new(changes: Vec<KnownChange>) -> Option<Commit> {
        let bytes = |KnownChange { row, .. }: &KnownChange| {
            row.key.len() + row.written.as_ref().map_or(0, Version::value_bytes)
        };
        Some(Commit {
            first: changes.first()?.row.at.main,
            last: changes.last()?.row.at.main,
            bytes: changes.iter().map(bytes).sum(),
            changes,
        })
    }
}

/// A bounded queue of commits, oldest first. There may be gaps between them.
#[derive(Default)]
pub(super) struct RecentCommits {
    commits: VecDeque<Arc<Commit>>,
    changes: usize,
    bytes: usize,
}

impl RecentCommits {
    /// Adds a commit, unless the queue would then exceed `max_changes` or its size limit.
    pub(super) fn push(&mut self, commit: &Arc<Commit>, max_changes: usize) {
        let changes = self.changes + commit.changes.len();
        let bytes = self.bytes + commit.bytes;
        if changes <= max_changes && bytes <= MAX_BYTES {
            self.changes = changes;
            self.bytes = bytes;
            self.commits.push_back(Arc::clone(commit));
        }
    }

    /// Removes the commits that end at or before a revision.
    pub(super) fn remove_through(&mut self, revision: i64) {
        let count = self.commits.partition_point(|commit| commit.last <= revision);
        for commit in self.commits.drain(..count) {
            self.changes -= commit.changes.len();
            self.bytes -= commit.bytes;
        }
    }

    /// The commit that contains the revision `first`, and those that follow it without a gap, up to
    /// the revision `last`.
    pub(super) fn between(&self, first: i64, last: i64) -> Vec<Arc<Commit>> {
        let mut next = first;
        let follows = |commit: &&Arc<Commit>| {
            let follows = commit.first <= next && commit.last <= last;
            next = commit.last + 1;
            follows
        };
        let commits = self.commits.iter().skip_while(|commit| commit.last < first);
        commits.take_while(follows).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;
    use crate::mvcc::rows::Change;

    fn commit(revisions: RangeInclusive<i64>, key_bytes: usize) -> Arc<Commit> {
        let change = |revision| {
            let at = Change::first_of(revision);
            let key = vec![0; key_bytes].into();
            ChangeRow { at, key, written: None, previous: None, is_marked: false }.into()
        };
        Arc::new(Commit::new(revisions.map(change).collect()).unwrap())
    }

    fn starts(queue: &RecentCommits, first: i64, last: i64) -> Vec<i64> {
        queue.between(first, last).iter().map(|commit| commit.first).collect()
    }

    #[test]
    fn a_commit_that_does_not_fit_leaves_a_gap() {
        let mut queue = RecentCommits::default();
        for (revisions, key_bytes) in
            [(2..=3, 1), (4..=4, 1), (5..=9, 1), (10..=10, 1), (11..=11, MAX_BYTES), (12..=12, 1)]
        {
            queue.push(&commit(revisions, key_bytes), 5);
        }

        assert_eq!(starts(&queue, 2, 12), [2, 4]);
        assert_eq!(starts(&queue, 3, 3), [2]);
        assert_eq!(starts(&queue, 1, 12), [0; 0]);
        assert_eq!(starts(&queue, 9, 12), [0; 0]);
        assert_eq!(starts(&queue, 10, 12), [10]);

        queue.remove_through(10);
        queue.push(&commit(13..=16, 1), 5);
        assert_eq!(starts(&queue, 12, 16), [12, 13]);
    }
}
