//! Cancels a read whose result is no longer needed.
//!
//! The check wraps the storage view, so it works for every kind of read, even while a read is
//! skipping rows.

use std::sync::Arc;

use balsa_raft_storage::{Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use crate::read::view::KvView;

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
            return Err(StorageError::Missing { what: "the rest of a cancelled read".to_owned() });
        }
        Ok(())
    }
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

    fn disk_bytes(&self, space: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        self.view.disk_bytes(space, start, end)
    }
}
