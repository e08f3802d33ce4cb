//! Estimates how much of the SST files is live data.

use rocksdb::LiveFile;

use super::database::{Database, TAILS_FAMILY};
use super::space::level_bytes;
use crate::error::StorageError;
use crate::state_store::Keyspace;

impl Database {
    /// Estimates the size of the SST files without overwritten and deleted rows, in bytes. Assumes
    /// that the live rows of a keyspace compress as well as its other rows.
    pub(super) fn bytes_in_use(&self, live: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        // The files and their compression ratios come from separate queries, so they do not match
        // if a flush or a compaction ends in between. That is rare, and the estimate is repeated.
        let mut files = self.files()?;
        loop {
            let in_use = self.bytes_in_use_of(&files, live)?;
            let files_after = self.files()?;
            if is_same_layout(&files, &files_after) {
                return Ok(in_use);
            }
            files = files_after;
        }
    }

    fn bytes_in_use_of(
        &self,
        files: &[LiveFile],
        live: &[(Keyspace, u64)],
    ) -> Result<u64, StorageError> {
        let mut in_use = 0;
        // The bytes of live rows that exceed the size of their keyspace's files. These are mostly
        // the tails of long keys, which are stored in a separate column family.
        let mut elsewhere = 0_u64;

        for (number, name) in self.names.iter().enumerate() {
            let stored = self.stored_size(name, files)?;
            let known = live.iter().find(|(keyspace, _)| usize::from(keyspace.0) == number);
            let live_bytes = known.map_or(stored.raw_bytes, |(_, bytes)| *bytes);
            in_use += stored.share_of(live_bytes);
            elsewhere = elsewhere.saturating_add(live_bytes.saturating_sub(stored.raw_bytes));
        }

        Ok(in_use + self.stored_size(TAILS_FAMILY, files)?.share_of(elsewhere))
    }

    /// Estimates the compressed and uncompressed size of a column family's files.
    ///
    /// RocksDB's table properties would be more precise, but fetching them reads files and blocks
    /// commits meanwhile.
    fn stored_size(&self, name: &str, files: &[LiveFile]) -> Result<StoredSize, StorageError> {
        let levels = level_bytes(files.iter().filter(|file| file.column_family_name == name));

        // After a start, RocksDB loads the statistics of only 20 files at a time, so some levels
        // have no compression ratio yet. Assume that they compress like the other levels.
        let mut known_bytes = 0.0;
        let mut known_raw_bytes = 0.0;
        for (level, bytes) in &levels {
            if let Some(ratio) = self.compression_ratio(name, *level)? {
                known_bytes += *bytes as f64;
                known_raw_bytes += *bytes as f64 * ratio;
            }
        }

        let file_bytes: u64 = levels.values().sum();
        let ratio = if known_bytes > 0.0 { known_raw_bytes / known_bytes } else { 0.0 };
        Ok(StoredSize { file_bytes, raw_bytes: (file_bytes as f64 * ratio) as u64 })
    }

    /// The uncompressed size of a level divided by its size on disk; `None` if unknown.
    fn compression_ratio(&self, name: &str, level: i32) -> Result<Option<f64>, StorageError> {
        let text =
            self.text_property(name, &format!("rocksdb.compression-ratio-at-level{level}"))?;
        Ok(text.and_then(|text| text.parse::<f64>().ok()).filter(|ratio| *ratio > 0.0))
    }
}

/// The size of some SST files, in bytes.
struct StoredSize {
    file_bytes: u64,
    /// The uncompressed size of all rows in the files, including obsolete rows; 0 if unknown.
    raw_bytes: u64,
}

impl StoredSize {
    /// Estimates the size on disk of rows whose uncompressed size is `raw_bytes`.
    fn share_of(&self, raw_bytes: u64) -> u64 {
        if raw_bytes >= self.raw_bytes {
            return self.file_bytes;
        }
        (u128::from(self.file_bytes) * u128::from(raw_bytes) / u128::from(self.raw_bytes)) as u64
    }
}

/// Whether both lists have the same files in the same levels.
fn is_same_layout(before: &[LiveFile], after: &[LiveFile]) -> bool {
    let after = after.iter().map(|file| (&file.name, file.level));
    before.iter().map(|file| (&file.name, file.level)).eq(after)
}
