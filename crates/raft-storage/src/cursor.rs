//! Ascending scans that lend their rows, and can skip ahead.

use bytes::Bytes;

use crate::error::StorageError;
use crate::state_store::{Keyspace, Order, Scan, StateView};

/// A row's key and value, borrowed until its [`Cursor`] moves.
pub type BorrowedRow<'a> = (&'a [u8], &'a [u8]);

/// Reads a key range in ascending order; see [`StateView::cursor`].
pub trait Cursor {
    /// Returns the next row, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The cursor must not be used afterwards.
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StorageError>;

    /// Skips the rows before `key`, which must be greater than the start of the range, and than
    /// every key that the cursor has returned.
    fn seek(&mut self, key: &[u8]);
}

/// A [`Cursor`] on top of [`StateView::scan`]. Each seek starts a new scan.
pub struct ScanCursor<'a, V: ?Sized> {
    view: &'a V,
    keyspace: Keyspace,
    end: Option<Vec<u8>>,
    rows: Scan<'a>,
    lent: Option<(Bytes, Bytes)>,
}

impl<'a, V: StateView + ?Sized> ScanCursor<'a, V> {
    /// Creates a cursor from `start` (inclusive) to `end` (exclusive).
    pub fn new(view: &'a V, keyspace: Keyspace, start: &[u8], end: Option<&[u8]>) -> Self {
        let rows = view.scan(keyspace, start, end, Order::Ascending);
        ScanCursor { view, keyspace, end: end.map(<[u8]>::to_vec), rows, lent: None }
    }
}

impl<V: ?Sized> std::fmt::Debug for ScanCursor<'_, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScanCursor").field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

impl<V: StateView + ?Sized> Cursor for ScanCursor<'_, V> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StorageError> {
        self.lent = self.rows.next().transpose()?;
        Ok(self.lent.as_ref().map(|(key, value)| (&key[..], &value[..])))
    }

    fn seek(&mut self, key: &[u8]) {
        self.rows = match self.end.as_deref() {
            Some(end) if end <= key => Box::new(std::iter::empty()),
            end => self.view.scan(self.keyspace, key, end, Order::Ascending),
        };
    }
}
