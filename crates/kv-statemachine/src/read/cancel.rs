//! Ends a read whose result nobody wants any more.
//!
//! The check is in the view, below all kinds of reads, so it also covers skipped rows.

use std::sync::Arc;

use balsa_raft_storage::{Keyspace, Order, Scan, StateView, StorageError};
use bytes::Bytes;

use crate::read::view::KvView;

impl KvView {
    /// The same state, but every read fails with a [`StorageError`] once `is_cancelled` returns
    /// true. It is called for each row, or batch of rows.
    pub fn cancellable(self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> KvView {
        KvView { view: Arc::new(CancellableView { view: self.view, is_cancelled }), ..self }
    }

    /// The same state, but `hook` is called for each row, or batch of rows, that is read.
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
