//! Limits how much a request reads, by charging each row to a budget.

use std::ops::Deref;
use std::sync::atomic::{self, AtomicBool, AtomicI64};

use balsa_raft_storage::{BorrowedRow, Cursor, Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use super::rows::{CHANGES, LATEST, VALUES};
use super::snapshot::Snapshot;
use crate::types::error::{ExecError, KvError};
use crate::types::limits::{DEFAULT_TXN_OPS, MAX_SCANS, READ_ROW_OVERHEAD};
use crate::types::request::TxnRequest;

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
    let result = read(Snapshot { view: &view, listed: None, ..snapshot });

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
    has_failed: AtomicBool,
    initial_bytes: i64,
    row_bytes: u64,
    /// Called when the budget is exceeded. If it returns true, the limits are lifted.
    may_exceed: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl<V> BudgetedView<V> {
    pub(crate) fn new(view: V, budget: ReadBudget, row_bytes: u64) -> BudgetedView<V> {
        let signed = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
        BudgetedView {
            view,
            bytes: signed(budget.bytes).into(),
            scans: signed(budget.scans).into(),
            has_failed: AtomicBool::new(false),
            initial_bytes: signed(budget.bytes),
            row_bytes,
            may_exceed: None,
        }
    }

    /// Lets reads continue without a limit if `may_exceed` returns true when the budget is exceeded.
    pub(crate) fn unless(self, may_exceed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        BudgetedView { may_exceed: Some(Box::new(may_exceed)), ..self }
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
        self.has_failed.load(atomic::Ordering::Relaxed)
    }

    fn count(&self, space: Keyspace, key: &[u8], row: &[u8]) -> Result<(), StorageError> {
        // A row of `changes` is stored under its revision, and contains the changed key.
        let bytes = if space == VALUES || space == CHANGES { row.len() } else { key.len() };
        self.spend(&self.bytes, (self.row_bytes + bytes as u64) as i64)
    }

    fn count_scan(&self, space: Keyspace) -> Result<(), StorageError> {
        if space == LATEST { self.spend(&self.scans, 1) } else { Ok(()) }
    }

    fn spend(&self, left: &AtomicI64, count: i64) -> Result<(), StorageError> {
        if left.fetch_sub(count, atomic::Ordering::Relaxed) >= count {
            return Ok(());
        }

        // A read that has had an error must not count as complete, even if it ignored that error.
        let has_failed = self.has_failed.load(atomic::Ordering::Relaxed);
        if has_failed || !self.may_exceed.as_ref().is_some_and(|may_exceed| may_exceed()) {
            self.has_failed.store(true, atomic::Ordering::Relaxed);
            return Err(exceeded());
        }
        self.bytes.store(i64::MAX, atomic::Ordering::Relaxed);
        self.scans.store(i64::MAX, atomic::Ordering::Relaxed);
        Ok(())
    }
}

/// [`read_within`] converts this error to [`KvError::TooLarge`].
fn exceeded() -> StorageError {
    StorageError::Missing { what: "the rest of a large read".to_owned() }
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
        if let Err(error) = self.count_scan(space) {
            return Box::new(std::iter::once(Err(error)));
        }
        Box::new(self.view.scan(space, start, end, order).map(move |row| {
            let (key, value) = row?;
            self.count(space, &key, &value)?;
            Ok((key, value))
        }))
    }

    fn cursor<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        let rows = self.count_scan(space).ok().map(|()| self.view.cursor(space, start, end));
        Box::new(BudgetedCursor { budget: self, space, rows })
    }
}

struct BudgetedCursor<'a, V> {
    budget: &'a BudgetedView<V>,
    space: Keyspace,
    /// `None` if the budget had no scan left.
    rows: Option<Box<dyn Cursor + 'a>>,
}

impl<V> Cursor for BudgetedCursor<'_, V> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StorageError> {
        let row = self.rows.as_mut().ok_or_else(exceeded)?.next()?;
        if let Some((key, value)) = row {
            self.budget.count(self.space, key, value)?;
        }
        Ok(row)
    }

    fn seek(&mut self, key: &[u8]) {
        if let Some(rows) = &mut self.rows {
            rows.seek(key);
        }
    }
}
