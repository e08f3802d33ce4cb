//! A cursor that lends rows straight from RocksDB's blocks and memtables.

use rocksdb::DBRawIteratorWithThreadMode;

use super::database::{Family, RocksHandle, RocksView};
use super::long_keys::is_long;
use crate::cursor::{BorrowedRow, Cursor, ScanCursor};
use crate::error::StorageError;
use crate::state_store::Keyspace;

/// Once a cursor has read this many bytes without a seek, it continues as a
/// [bulk read](BlockUse::Bulk). Hashing a store thus evicts little from the block cache.
const CACHED_BYTES: usize = 4 << 20;

pub(super) type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, RocksHandle>;

/// What an iterator does with the blocks that it reads from files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockUse {
    /// It keeps them in the block cache, unless the keyspace never caches scans.
    Cached,
    /// It reads ahead, and caches nothing.
    Bulk,
}

pub(super) struct RocksCursor<'a> {
    view: &'a RocksView,
    keyspace: Keyspace,
    end: Option<Vec<u8>>,
    rows: RawIterator<'a>,
    block_use: BlockUse,
    /// Whether `rows` is at a row that has been returned already.
    is_returned: bool,
    bytes_since_seek: usize,
    /// Takes over at the first [long key](super::long_keys), which only a scan can reassemble.
    long_keys: Option<ScanCursor<'a, RocksView>>,
}

impl<'a> RocksCursor<'a> {
    pub(super) fn open(
        view: &'a RocksView,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        let is_plain = !is_long(start) && end.is_none_or(|end| start < end && !is_long(end));
        let family = Family::Keyspace(keyspace);
        let rows = is_plain.then(|| view.raw_rows(family, start, end, BlockUse::Cached));
        // The scan also reports the error for an unknown keyspace.
        let Some(Ok(mut rows)) = rows else {
            return Box::new(ScanCursor::new(view, keyspace, start, end));
        };

        rows.seek_to_first();
        Box::new(RocksCursor {
            view,
            keyspace,
            end: end.map(<[u8]>::to_vec),
            rows,
            block_use: BlockUse::Cached,
            is_returned: false,
            bytes_since_seek: 0,
            long_keys: None,
        })
    }

    /// Moves `rows` to the row that is returned next.
    fn advance(&mut self) -> Result<(), StorageError> {
        if std::mem::replace(&mut self.is_returned, true) {
            self.rows.next();
        }

        let end = self.end.as_deref();
        match self.rows.key() {
            // This is the link to some long keys. None of them is smaller than the link.
            Some(key) if is_long(key) => {
                self.long_keys = Some(ScanCursor::new(self.view, self.keyspace, key, end));
            }
            Some(key)
                if self.bytes_since_seek > CACHED_BYTES && self.block_use == BlockUse::Cached =>
            {
                self.block_use = BlockUse::Bulk;
                let family = Family::Keyspace(self.keyspace);
                self.rows = self.view.raw_rows(family, key, end, self.block_use)?;
                self.rows.seek_to_first();
            }
            _ => {}
        }
        Ok(())
    }
}

impl Cursor for RocksCursor<'_> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StorageError> {
        if self.long_keys.is_none() {
            self.advance()?;
        }
        if let Some(long_keys) = &mut self.long_keys {
            return long_keys.next();
        }

        let Some((key, value)) = self.rows.item() else {
            self.rows.status().map_err(|error| self.view.database().failed("read", &error))?;
            return Ok(None);
        };
        self.bytes_since_seek += key.len() + value.len();
        Ok(Some((key, value)))
    }

    fn seek(&mut self, key: &[u8]) {
        let end = self.end.as_deref();
        match &mut self.long_keys {
            Some(long_keys) => long_keys.seek(key),
            None if is_long(key) => {
                self.long_keys = Some(ScanCursor::new(self.view, self.keyspace, key, end));
            }
            None => {
                self.rows.seek(key);
                self.is_returned = false;
                self.bytes_since_seek = 0;
            }
        }
    }
}
