//! Reads keys and counts at any uncompacted revision.

use std::ops::ControlFlow::{self, Break, Continue};

use balsa_raft_storage::{Order, StateView, StorageError};
use bytes::Bytes;

use super::past::PastScan;
use super::rows::{
    CHANGES, Change, ChangeRow, LATEST, LatestScan, Version, latest, old_version, read_latest,
};
use crate::mvcc::counts::{BUCKET_MAX, KeyCounts};
use crate::mvcc::listed::ListedRanges;
use crate::mvcc::pages::{PageCounts, PageEnd};
use crate::types::error::{KvError, ReadError};
use crate::types::request::KeyRange;

/// A readable state: committed, or in the middle of a transaction.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    pub view: &'a dyn StateView,
    pub counts: &'a KeyCounts,
    /// The latest revision. The view has nothing newer.
    pub revision: i64,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    /// The cache of counts for paginated listings; `None` in the middle of a transaction.
    pub pages: Option<&'a PageCounts>,
    /// The copies of listed ranges; `None` in the middle of a transaction, and for a read whose rows
    /// must all be charged to a budget.
    pub listed: Option<&'a ListedRanges>,
    /// Optionally cuts off a revision in the middle, so that reads see a transaction only up to one
    /// of its steps. This is the last change of that revision that is visible.
    ///
    /// If this is set, `pages` and `listed` must be `None`, because they cover whole revisions.
    pub cut: Option<Change>,
}

/// Keys with their versions.
pub(crate) type Keys<'a> = Box<dyn Iterator<Item = Result<(Bytes, Version), StorageError>> + 'a>;

impl<'a> Snapshot<'a> {
    /// Resolves a request's revision; 0 or less means the latest.
    pub(crate) fn resolve(&self, revision: i64) -> Result<i64, KvError> {
        if revision > self.revision {
            return Err(KvError::FutureRevision);
        }
        let revision = if revision <= 0 { self.revision } else { revision };
        if revision < self.compact_revision {
            return Err(KvError::Compacted);
        }
        Ok(revision)
    }

    /// Whether a read at a revision sees the latest version of each key.
    pub(crate) fn is_latest(&self, revision: i64) -> bool {
        self.last_change(revision) == Change::last_of(self.revision)
    }

    /// The last change that a read at a revision sees.
    fn last_change(&self, revision: i64) -> Change {
        self.cut.filter(|cut| cut.main == revision).unwrap_or(Change::last_of(revision))
    }

    /// The version of a key at a revision that [`Snapshot::resolve`] returned.
    pub(crate) fn get(&self, key: &[u8], revision: i64) -> Result<Option<Version>, StorageError> {
        let after = self.last_change(revision);
        match latest(self.view, key)? {
            Some(version) if version.written <= after => Ok(Some(version)),
            _ if self.is_latest(revision) => Ok(None),
            newest => old_version(self.view, key, newest.as_ref(), after),
        }
    }

    /// The keys of a range at a revision, in ascending order.
    pub(crate) fn keys(&self, range: &KeyRange, revision: i64) -> Result<Keys<'a>, StorageError> {
        self.first_keys(range, revision, usize::MAX)
    }

    /// Like [`Snapshot::keys`], for a caller that expects to stop after `wanted` keys. This limits
    /// how far a read at an old revision looks ahead, but not the result.
    pub(crate) fn first_keys(
        &self,
        range: &KeyRange,
        revision: i64,
        wanted: usize,
    ) -> Result<Keys<'a>, StorageError> {
        if range.is_single() {
            let found = self.get(&range.key, revision)?;
            let key = range.key.clone();
            return Ok(Box::new(found.into_iter().map(move |version| Ok((key.clone(), version)))));
        }

        if range.is_empty() {
            return Ok(Box::new(std::iter::empty()));
        }

        if self.is_latest(revision) {
            if let Some(listed) = self.listed {
                if let Some(copied) = listed.find(*self, range)? {
                    return Ok(copied.into_keys());
                }
                if wanted == usize::MAX {
                    return listed.scan(*self, range);
                }
            }
            return Ok(Box::new(LatestScan::new(self.view, &range.key, range.end())));
        }
        let after = self.last_change(revision);
        Ok(Box::new(PastScan::new(self.view, &range.key, range.end(), after).versions(wanted)))
    }

    /// Visits the keys of a range at a revision, in ascending order, until `visit` breaks. Current
    /// keys and values are not copied.
    ///
    /// At a past revision, a scan may skip any number of keys between two results. Those are visited
    /// too, without a version, so that the caller can stop once it has read too much. A key may
    /// appear several times, but at most once with a version.
    pub(crate) fn examine(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(&[u8], Option<Version<&[u8]>>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<ControlFlow<()>, ReadError> {
        if range.is_empty() {
            return Ok(Continue(()));
        }
        if range.is_single() {
            let Some(version) = self.get(&range.key, revision)? else { return Ok(Continue(())) };
            return visit(&range.key, Some(version.borrowed()));
        }

        if self.is_latest(revision) {
            let mut rows = self.view.cursor(LATEST, &range.key, range.end());
            while let Some((key, row)) = rows.next()? {
                if visit(key, Some(Version::parse(row)?))?.is_break() {
                    return Ok(Break(()));
                }
            }
        } else {
            let after = self.last_change(revision);
            for found in PastScan::new(self.view, &range.key, range.end(), after) {
                let (key, past) = found?;
                let version = past.version(self.view, after)?;
                if visit(&key, version.as_ref().map(Version::borrowed))?.is_break() {
                    return Ok(Break(()));
                }
            }
        }
        Ok(Continue(()))
    }

    /// The keys of a range at the latest revision, in descending order.
    pub(crate) fn latest_descending(&self, range: &KeyRange) -> Keys<'a> {
        if range.end().is_some_and(|end| end <= range.key.as_ref()) {
            return Box::new(std::iter::empty());
        }
        let rows = self.view.scan(LATEST, &range.key, range.end(), Order::Descending);
        Box::new(rows.map(read_latest))
    }

    /// The number of keys in a range at a revision.
    pub(crate) fn count(&self, range: &KeyRange, revision: i64) -> Result<u64, StorageError> {
        self.count_for_page(range, revision, None)
    }

    /// Like [`Snapshot::count`]. If `end` tells where a page of this range has ended, the count of
    /// the next page will be cheap.
    pub(crate) fn count_for_page(
        &self,
        range: &KeyRange,
        revision: i64,
        end: Option<PageEnd>,
    ) -> Result<u64, StorageError> {
        if range.is_single() {
            return Ok(u64::from(self.get(&range.key, revision)?.is_some()));
        }
        if range.is_empty() {
            return Ok(0);
        }

        let count = if self.is_latest(revision) {
            self.count_latest(range)?
        } else {
            self.count_in_past(range, revision)?
        };

        if let Some(pages) = self.pages {
            pages.record(range, revision, count, end);
        }
        Ok(count)
    }

    fn count_latest(&self, range: &KeyRange) -> Result<u64, StorageError> {
        if let Some(listed) = self.listed
            && let Some(copied) = listed.find(*self, range)?
        {
            return Ok(copied.count());
        }
        self.counts.count(self.view, &range.key, range.end())
    }

    /// Counts the keys at an old revision, in one of two ways.
    ///
    /// One is to scan them. If an earlier page of the same listing has left a count, only the keys
    /// since that page are scanned. The other is to undo the later changes in today's count. How
    /// many changes there are is unknown, because one revision can have millions. So that attempt
    /// is given up once it has cost as much as the scan would.
    fn count_in_past(&self, range: &KeyRange, revision: i64) -> Result<u64, StorageError> {
        let after = self.last_change(revision);
        let scan = |start: &[u8], end| PastScan::new(self.view, start, end, after).count_existing();
        let undo = |now: u64, added: i64| {
            now.checked_add_signed(-added).expect("a count is never negative")
        };

        let Some((start, count)) = self.pages.and_then(|pages| pages.find(range, revision)) else {
            let now = self.count_latest(range)?;
            return match self.added_keys_since(range, after, now)? {
                Some(added) => Ok(undo(now, added)),
                None => scan(&range.key, range.end()),
            };
        };

        // Counting today's keys may itself read two buckets.
        let passed = self.counts.at_most(&start, Some(&range.key));
        if passed > 2 * BUCKET_MAX
            && let Some(added) = self.added_keys_since(range, after, passed)?
        {
            return Ok(undo(self.count_latest(range)?, added));
        }
        Ok(count - scan(&start, Some(&range.key))?)
    }

    /// Returns the net change in the number of keys in `range` since the change `after`, by reading
    /// the history. Returns `None` if that costs more than a scan of `scanned_keys` keys.
    fn added_keys_since(
        &self,
        range: &KeyRange,
        after: Change,
        scanned_keys: u64,
    ) -> Result<Option<i64>, StorageError> {
        let mut added = 0;
        let is_complete = self.visit_changes(after, scanned_keys, |change| {
            if range.contains(change.key) {
                added += change.added_keys();
            }
        })?;
        Ok(is_complete.then_some(added))
    }

    /// Visits the changes since `after`, which must not be compacted. Gives up and returns false if
    /// that costs more than a scan of `scanned_keys` keys.
    pub(crate) fn visit_changes(
        &self,
        after: Change,
        scanned_keys: u64,
        mut visit: impl FnMut(&ChangeRow<&[u8]>),
    ) -> Result<bool, StorageError> {
        let bound = scanned_keys.saturating_mul(2).saturating_add(64);
        if (self.revision - after.main) as u64 > bound {
            return Ok(false);
        }

        let end = Change::first_of(self.revision + 1).encode();
        let mut changes = self.view.cursor(CHANGES, &after.next().encode(), Some(&end));
        let mut examined = 0;
        while let Some((id, row)) = changes.next()? {
            let change = ChangeRow::parse(id, row)?;
            examined += change.cost_rows() as u64;
            if examined > bound {
                return Ok(false);
            }
            visit(&change);
        }
        Ok(true)
    }

    /// Checks the revision of a range in a transaction. As in etcd, and unlike outside a
    /// transaction, a negative revision counts as compacted after the first compaction.
    pub(crate) fn check_txn_revision(&self, revision: i64) -> Result<(), KvError> {
        if revision > self.revision {
            return Err(KvError::FutureRevision);
        }
        if revision != 0 && revision < self.compact_revision {
            return Err(KvError::Compacted);
        }
        Ok(())
    }
}
