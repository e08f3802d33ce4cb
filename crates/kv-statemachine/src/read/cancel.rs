//! Cancels a read whose result is no longer needed.
//!
//! The check wraps the storage view, so it works for every kind of read, even while a read is
//! skipping rows.

use std::sync::Arc;

use balsa_raft_storage::{BorrowedRow, Cursor, Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use crate::read::view::KvView;
use crate::types::limits::READ_ROW_OVERHEAD;

/// A cursor checks for cancellation each time it has read this many bytes, which is at most 32 rows.
/// A check can cost as much as reading a small row.
const CHECK_INTERVAL_BYTES: u64 = 32 * READ_ROW_OVERHEAD;

impl KvView {
    /// Returns a view of the same state whose reads fail with a [`StorageError`] once
    /// `is_cancelled` returns true. The callback runs for each row or batch of rows.
    pub fn cancellable(self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> KvView {
        KvView { view: Arc::new(CancellableView { view: self.view, is_cancelled }), ..self }
    }

    /// Returns a view of the same state that calls `hook` for each row or batch of rows that it
    /// reads.
    pub fn with_hook(self, hook: impl Fn() + Send + Sync + 'static) -> KvView {
        self.cancellable(move || {
            hook();
            false
        })
    }
}

struct CancellableView<F> {
    view: Arc<dyn StateView>,
    is_cancelled: F,
}

impl<F: Fn() -> bool> CancellableView<F> {
    fn check(&self) -> Result<(), StorageError> {
        if (self.is_cancelled)() {
            return Err(cancelled());
        }
        Ok(())
    }
}

fn cancelled() -> StorageError {
    StorageError::Missing { what: "the rest of a cancelled read".to_owned() }
}

impl<F: Fn() -> bool + Send + Sync> StateView for CancellableView<F> {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.check()?;
        self.view.get(space, key)
    }

    fn get_many(
        &self,
        space: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.check()?;
        self.view.get_many(space, keys)
    }

    fn scan<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        // Even a scan that finds nothing may have to skip many tombstones.
        if let Err(error) = self.check() {
            return Box::new(std::iter::once(Err(error)));
        }
        Box::new(self.view.scan(space, start, end, order).map(|row| self.check().and(row)))
    }

    fn cursor<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        let rows = self.check().map(|()| self.view.cursor(space, start, end)).ok();
        Box::new(CancellableCursor { view: self, rows, unchecked_bytes: 0 })
    }

    fn disk_bytes(&self, space: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        self.view.disk_bytes(space, start, end)
    }
}

struct CancellableCursor<'a, F> {
    view: &'a CancellableView<F>,
    /// `None` if the read was cancelled before the cursor was opened.
    rows: Option<Box<dyn Cursor + 'a>>,
    unchecked_bytes: u64,
}

impl<F: Fn() -> bool> Cursor for CancellableCursor<'_, F> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StorageError> {
        let row = self.rows.as_mut().ok_or_else(cancelled)?.next()?;
        let bytes = row.map_or(0, |(key, value)| key.len() + value.len());
        self.unchecked_bytes += READ_ROW_OVERHEAD + bytes as u64;
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            self.unchecked_bytes = 0;
            self.view.check()?;
        }
        Ok(row)
    }

    fn seek(&mut self, key: &[u8]) {
        if let Some(rows) = &mut self.rows {
            rows.seek(key);
        }
    }
}
