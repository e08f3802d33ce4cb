//! Reads keys and counts at any uncompacted revision, optionally within a budget.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::Deref;
use std::sync::atomic::{self, AtomicI64};

use balsa_raft_storage::{Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use super::rows::{
    CHANGES, Change, LATEST, MARKS, Mark, VALUES, Version, changes, decode_mark, escape,
    follow_changes, latest, old_version, read_latest,
};
use crate::mvcc::counts::{BUCKET_MAX, KeyCounts};
use crate::mvcc::pages::PageCounts;
use crate::types::error::{ExecError, KvError};
use crate::types::limits::{DEFAULT_TXN_OPS, MAX_SCANS, READ_ROW_OVERHEAD};
use crate::types::request::{KeyRange, TxnRequest};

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
    /// Optionally cuts off a revision in the middle, so that reads see a transaction only up to one
    /// of its steps. This is the last change of that revision that is visible.
    ///
    /// If this is set, `pages` must be `None`, because cached counts cover whole revisions.
    pub cut: Option<Change>,
}

/// Keys with their versions.
pub(crate) type Keys<'a> = Box<dyn Iterator<Item = Result<(Bytes, Version), StorageError>> + 'a>;

/// An iterator over all keys that a scan examines, in ascending order, including the keys that are
/// not part of its result.
///
/// Those skipped keys have no version. A key may appear several times, but at most once with a
/// version.
pub(crate) type ExaminedKeys<'a> = Box<dyn Iterator<Item = Result<ExaminedKey, StorageError>> + 'a>;

type ExaminedKey = (Bytes, Option<Version>);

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
        if range.is_single() {
            let found = self.get(&range.key, revision)?;
            let key = range.key.clone();
            return Ok(Box::new(found.into_iter().map(move |version| Ok((key.clone(), version)))));
        }

        if range.is_empty() {
            return Ok(Box::new(std::iter::empty()));
        }

        if self.is_latest(revision) {
            let rows = self.view.scan(LATEST, &range.key, range.end(), Order::Ascending);
            return Ok(Box::new(rows.map(read_latest)));
        }
        let after = self.last_change(revision);
        Ok(Box::new(HistoricalScan::new(self.view, &range.key, range.end(), after).existing()))
    }

    /// Like [`Snapshot::keys`], but also returns the keys that the scan skips.
    ///
    /// At a past revision, a scan may skip any number of keys between two results. Returning them
    /// lets the caller stop once it has read too much.
    pub(crate) fn examined_keys(&self, range: &KeyRange, revision: i64) -> ExaminedKeys<'a> {
        if !self.is_latest(revision) && !range.is_single() && !range.is_empty() {
            let after = self.last_change(revision);
            return Box::new(HistoricalScan::new(self.view, &range.key, range.end(), after));
        }
        match self.keys(range, revision) {
            Ok(keys) => {
                Box::new(keys.map(|found| found.map(|(key, version)| (key, Some(version)))))
            }
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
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
        if range.is_single() {
            return Ok(u64::from(self.get(&range.key, revision)?.is_some()));
        }

        let count = match self.count_from_earlier_page(range, revision)? {
            Some(count) => count,
            None => self.count_from_index(range, revision)?,
        };

        if let Some(pages) = self.pages {
            pages.record(range, revision, count);
        }
        Ok(count)
    }

    /// Counts the keys of `range` by taking the cached count of an earlier page of the same
    /// listing, and subtracting the keys between the two pages. Returns `None` if no page is
    /// cached, or if counting with the index would be cheaper.
    fn count_from_earlier_page(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> Result<Option<u64>, StorageError> {
        let pages = self.pages.filter(|_| revision < self.revision && !range.is_empty());
        let Some((start, count)) = pages.and_then(|pages| pages.find(range, revision)) else {
            return Ok(None);
        };

        // The index is cheaper if few changes must be undone, or few keys remain.
        let remaining = self.counts.at_most(&range.key, range.end());
        let undone = (self.revision - revision).unsigned_abs().min(remaining);
        if self.counts.at_most(&start, Some(&range.key)) > undone + 2 * BUCKET_MAX {
            return Ok(None);
        }

        let after = Change::last_of(revision);
        let mut passed = HistoricalScan::new(self.view, &start, Some(&range.key), after).existing();
        passed.try_fold(count, |count, key| key.map(|_| count - 1)).map(Some)
    }

    fn count_from_index(&self, range: &KeyRange, revision: i64) -> Result<u64, StorageError> {
        let now = self.counts.count(self.view, &range.key, range.end())?;
        if self.is_latest(revision) {
            return Ok(now);
        }

        if let Some(change) = self.count_change_since(range, revision, now)? {
            return Ok(now.checked_add_signed(-change).expect("a count is never negative"));
        }

        let mut count = 0;
        for found in self.keys(range, revision)? {
            found?;
            count += 1;
        }
        Ok(count)
    }

    /// Returns the net change in the number of keys in `range` since `revision`, by reading the
    /// history.
    ///
    /// Returns `None` if the history is so long that it is cheaper to count the keys at `revision`
    /// directly.
    fn count_change_since(
        &self,
        range: &KeyRange,
        revision: i64,
        keys_now: u64,
    ) -> Result<Option<i64>, StorageError> {
        let bound = keys_now.saturating_mul(2).saturating_add(64);
        if (self.revision - revision) as u64 > bound {
            return Ok(None);
        }

        let mut change = 0;
        let mut examined = 0;
        for row in changes(self.view, self.last_change(revision).next(), self.revision) {
            let row = row?;
            examined += row.cost_rows() as u64;
            if examined > bound {
                return Ok(None);
            }
            if range.contains(&row.key) {
                change += row.added_keys();
            }
        }
        Ok(Some(change))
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

/// Scans a range as it was right after a past change, and yields its [`ExaminedKeys`].
///
/// This merges two scans. The first covers the keys that have a row in `marks` after that change,
/// which includes all keys that have been deleted since. The second covers `latest`, and finds the
/// remaining keys. Every eighth change of a key is marked, so a key without a newer mark has at
/// most eight newer versions to step back through.
struct HistoricalScan<'a> {
    view: &'a dyn StateView,
    after: Change,
    latest: Peekable<Scan<'a>>,
    marked: Peekable<MarkedKeys<'a>>,
}

impl<'a> HistoricalScan<'a> {
    pub(crate) fn new(
        view: &'a dyn StateView,
        start: &[u8],
        end: Option<&[u8]>,
        after: Change,
    ) -> HistoricalScan<'a> {
        HistoricalScan {
            view,
            after,
            latest: view.scan(LATEST, start, end, Order::Ascending).peekable(),
            marked: MarkedKeys::new(view, start, end, after).peekable(),
        }
    }

    /// Filters the scan down to the keys that existed at the point in history that it reads.
    fn existing(self) -> impl Iterator<Item = Result<(Bytes, Version), StorageError>> + 'a {
        self.filter_map(|examined| examined.map(|(key, version)| Some((key, version?))).transpose())
    }

    fn advance(&mut self) -> Result<Option<ExaminedKey>, StorageError> {
        let order = match (self.latest.peek(), self.marked.peek()) {
            (Some(Ok((latest, _))), Some(Ok((marked, _)))) => latest.cmp(marked),
            (_, None) | (Some(Err(_)), _) => Ordering::Less,
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
        };

        let marked = if order.is_ge() { self.marked.next().transpose()? } else { None };
        let (key, mark) = match marked {
            Some((key, None)) => return Ok(Some((key, None))),
            Some((key, Some(mark))) => {
                // A marked key has changed since, so its latest version is too new.
                if order.is_eq() {
                    self.latest.next();
                }
                (key, mark)
            }
            None => {
                let Some(row) = self.latest.next() else { return Ok(None) };
                let (key, version) = read_latest(row)?;
                if version.written <= self.after {
                    return Ok(Some((key, Some(version))));
                }
                (key, version.as_mark())
            }
        };

        Ok(Some((key, follow_changes(self.view, mark, self.after)?)))
    }
}

impl Iterator for HistoricalScan<'_> {
    type Item = Result<ExaminedKey, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

/// After skipping this many marks of one key, the iterator seeks instead of stepping.
const STEPS_BEFORE_SEEK: usize = 8;

/// An iterator over the `marks` keyspace. For each key in a range, it yields the key's first mark
/// after a given change.
///
/// The iterator also yields an item for each mark that it skips: the key, paired with `None`.
/// Otherwise a single call to `peek` could read all older marks in the range, even if the caller
/// needs only a few keys.
struct MarkedKeys<'a> {
    view: &'a dyn StateView,
    end: Option<Vec<u8>>,
    after: Change,
    rows: Scan<'a>,
    /// The key that the most recently read mark belongs to.
    key: Bytes,
    /// Whether a mark of `key` has been returned.
    is_returned: bool,
    /// How many marks of `key` have been skipped since the last returned mark or the last seek.
    steps: usize,
}

impl<'a> MarkedKeys<'a> {
    fn new(view: &'a dyn StateView, start: &[u8], end: Option<&[u8]>, after: Change) -> Self {
        let end = end.map(escape);
        let rows = view.scan(MARKS, &escape(start), end.as_deref(), Order::Ascending);
        MarkedKeys { view, end, after, rows, key: Bytes::new(), is_returned: false, steps: 0 }
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Option<Mark>)>, StorageError> {
        let Some((id, row)) = self.rows.next().transpose()? else { return Ok(None) };
        let (key, mark) = decode_mark(&id, &row)?;
        if key != self.key {
            self.key = key.clone();
            self.is_returned = false;
            self.steps = 0;
        }

        if !self.is_returned && mark.at > self.after {
            self.is_returned = true;
            self.steps = 0;
            return Ok(Some((key, Some(mark))));
        }

        self.steps += 1;
        if self.steps == STEPS_BEFORE_SEEK {
            self.steps = 0;
            self.seek(&key, if self.is_returned { Change::last_of(i64::MAX) } else { self.after });
        }
        Ok(Some((key, None)))
    }

    /// Seeks to the first mark of `key` that is newer than `after`. If there is no such mark, the
    /// scan continues with the next key.
    fn seek(&mut self, key: &[u8], after: Change) {
        let start = [escape(key).as_slice(), &after.encode(), &[0]].concat();
        if self.end.as_ref().is_some_and(|end| *end <= start) {
            self.rows = Box::new(std::iter::empty());
        } else {
            let end = self.end.as_deref();
            self.rows = self.view.scan(MARKS, &start, end, Order::Ascending);
        }
    }
}

impl Iterator for MarkedKeys<'_> {
    type Item = Result<(Bytes, Option<Mark>), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

/// How much a request may still read. Reads need their own limit, because the size of the request
/// does not bound them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadBudget {
    pub bytes: u64,
    /// The number of scans of `latest` that the request may still start.
    ///
    /// Scans of the history are not limited. Reading a single range at an old revision can
    /// legitimately need many of them, one for each key that has changed often since.
    scans: u64,
}

impl ReadBudget {
    /// A budget of this many bytes and [`MAX_SCANS`] scans.
    pub(crate) fn new(bytes: u64) -> ReadBudget {
        ReadBudget { bytes, scans: MAX_SCANS }
    }

    /// Creates a budget of `bytes` for a transaction. The number of scans is [`MAX_SCANS`], or a
    /// multiple of it for a transaction that is longer than etcd's default limit.
    pub(crate) fn for_txn(bytes: u64, txn: &TxnRequest) -> ReadBudget {
        ReadBudget {
            bytes,
            scans: MAX_SCANS * (txn.longest_list() as u64).div_ceil(DEFAULT_TXN_OPS).max(1),
        }
    }
}

/// Runs `read` within the budget, and deducts what it read.
///
/// Each row costs `row_bytes` plus the length of its key; `row_bytes` also covers a small inline
/// value. A row of `changes` or `values` costs `row_bytes` plus the length of its content instead.
/// A large value is therefore charged only if it is read.
///
/// At the latest revision all replicas have the same rows, so either all of them hit the limit or
/// none does. At older revisions they may differ, because each replica removes compacted history at
/// its own pace.
///
/// # Errors
///
/// [`KvError::TooLarge`] if the budget is exceeded, and any error from `read`.
pub(crate) fn read_within<T>(
    snapshot: Snapshot<'_>,
    budget: &mut ReadBudget,
    row_bytes: u64,
    read: impl FnOnce(Snapshot<'_>) -> Result<T, ExecError>,
) -> Result<T, ExecError> {
    let view = BudgetedView::new(snapshot.view, *budget, row_bytes);
    let result = read(Snapshot { view: &view, ..snapshot });

    let is_exceeded = view.is_exceeded();
    let bytes = view.bytes.into_inner();
    let scans = view.scans.into_inner();
    let rest = |left: i64| u64::try_from(left).unwrap_or(0);
    *budget = ReadBudget { bytes: rest(bytes), scans: rest(scans) };

    match result {
        Err(ExecError::Storage(_)) if is_exceeded => Err(KvError::TooLarge.into()),
        result => result,
    }
}

/// A view that charges every row that it returns to a budget, and fails once the budget is
/// exceeded.
///
/// The number of scans is limited too, because even a scan that returns nothing may have skipped
/// many tombstones.
pub(crate) struct BudgetedView<V> {
    view: V,
    /// The remaining budget. Reads fail once it is negative.
    bytes: AtomicI64,
    scans: AtomicI64,
    initial_bytes: i64,
    row_bytes: u64,
}

impl<V> BudgetedView<V> {
    pub(crate) fn new(view: V, budget: ReadBudget, row_bytes: u64) -> BudgetedView<V> {
        let signed = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
        BudgetedView {
            view,
            bytes: signed(budget.bytes).into(),
            scans: signed(budget.scans).into(),
            initial_bytes: signed(budget.bytes),
            row_bytes,
        }
    }

    /// Creates a view without a limit, which only counts the bytes that are read through it.
    pub(crate) fn unlimited(view: V) -> BudgetedView<V> {
        BudgetedView::new(view, ReadBudget { bytes: u64::MAX, scans: u64::MAX }, READ_ROW_OVERHEAD)
    }

    /// The total charge for the rows read so far, in bytes.
    pub(crate) fn spent_bytes(&self) -> u64 {
        self.initial_bytes.abs_diff(self.bytes.load(atomic::Ordering::Relaxed))
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        [&self.bytes, &self.scans].iter().any(|left| left.load(atomic::Ordering::Relaxed) < 0)
    }

    fn count(&self, space: Keyspace, key: &[u8], row: &[u8]) -> Result<(), StorageError> {
        // A row of `changes` is stored under its revision, and contains the changed key.
        let bytes = if space == VALUES || space == CHANGES { row.len() } else { key.len() };
        spend(&self.bytes, (self.row_bytes + bytes as u64) as i64)
    }
}

fn spend(left: &AtomicI64, count: i64) -> Result<(), StorageError> {
    if left.fetch_sub(count, atomic::Ordering::Relaxed) < count {
        // `read_within` converts this to `KvError::TooLarge`.
        return Err(StorageError::Missing { what: "the rest of a large read".to_owned() });
    }
    Ok(())
}

impl<V: Deref<Target: StateView> + Send + Sync> StateView for BudgetedView<V> {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = self.view.get(space, key)?;
        self.count(space, key, value.as_deref().unwrap_or_default())?;
        Ok(value)
    }

    fn get_many(
        &self,
        space: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        let values = self.view.get_many(space, keys)?;
        for (key, value) in keys.iter().zip(&values) {
            self.count(space, key, value.as_deref().unwrap_or_default())?;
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
        if space == LATEST
            && let Err(error) = spend(&self.scans, 1)
        {
            return Box::new(std::iter::once(Err(error)));
        }
        Box::new(self.view.scan(space, start, end, order).map(move |row| {
            let (key, value) = row?;
            self.count(space, &key, &value)?;
            Ok((key, value))
        }))
    }
}
