//! Sizes the block cache and the memtables by the data that a database holds.
//!
//! A cache fills up with whatever is read, and a memtable with whatever is written, so both take
//! all the memory that they are allowed. A small state gains nothing from that. A large state needs
//! a cache that holds the indexes of its files, and memtables that make neither too many files nor
//! too many compactions. See [`RocksOptions::sizes_memory_by_data`].

use balsa_panics::lock;

use super::database::{Database, failed};
use super::long_keys;
use super::options::RocksOptions;
use crate::error::StorageError;
use crate::state_store::{Keyspace, Mutation};

/// The sizes for an empty state, in bytes.
const MIN_CACHE_BYTES: u64 = 12 << 20;
const MIN_MEMTABLE_BYTES: u64 = 4 << 20;
const MIN_APPENDED_MEMTABLE_BYTES: u64 = 16 << 20;

/// The cache holds the keyspaces with point lookups, which are about this many times as large as
/// their compressed files.
const UNCOMPRESSED: u64 = 2;
/// The indexes and filters of all files are at most about this fraction of the files' size.
const INDEX_DIVISOR: u64 = 128;

/// A compaction of level 0 may rewrite a whole keyspace whose rows are overwritten. Memtables of
/// this fraction of its size keep that work proportional to the writes.
const MEMTABLE_DIVISOR: u64 = 8;
/// Each flush of an appended keyspace leaves a file that is rarely merged with others. Memtables of
/// this fraction of the state's size keep the number of files small.
const APPENDED_MEMTABLE_DIVISOR: u64 = 64;

/// The sizes of the block cache and of the memtables, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemorySizes {
    pub cache: u64,
    memtable: u64,
    appended_memtable: u64,
}

impl MemorySizes {
    /// The sizes for a state whose files have `total_bytes`. Of these, `looked_up_bytes` belong to
    /// keyspaces that have point lookups and are not appended.
    pub(super) fn new(
        options: &RocksOptions,
        total_bytes: u64,
        looked_up_bytes: u64,
    ) -> MemorySizes {
        let within = |wanted: u64, limit: usize| {
            if options.sizes_memory_by_data { wanted.min(limit as u64) } else { limit as u64 }
        };
        // Each change of a memtable's size writes a file, so the size changes in large steps.
        let memtable = |wanted: u64| within(wanted.next_power_of_two(), options.write_buffer_bytes);

        let cache = MIN_CACHE_BYTES + UNCOMPRESSED * looked_up_bytes + total_bytes / INDEX_DIVISOR;
        let ordinary = (looked_up_bytes / MEMTABLE_DIVISOR).max(MIN_MEMTABLE_BYTES);
        let appended = (total_bytes / APPENDED_MEMTABLE_DIVISOR).max(MIN_APPENDED_MEMTABLE_BYTES);
        MemorySizes {
            cache: within(cache, options.block_cache_bytes),
            memtable: memtable(ordinary),
            appended_memtable: memtable(appended.max(ordinary)),
        }
    }

    /// The memtable size of a keyspace.
    pub(super) fn memtable(&self, is_appended: bool) -> u64 {
        if is_appended { self.appended_memtable } else { self.memtable }
    }
}

impl Database {
    /// Gives the cache and the memtables the sizes that suit the current files. A memtable that
    /// shrinks may be flushed, so no checkpoint must be waiting for its capture.
    pub(super) fn fit_memory_to_data(&self) -> Result<(), StorageError> {
        let mut total_bytes = 0;
        let mut looked_up_bytes = 0;
        for name in self.family_names() {
            let bytes = self.property(name, "rocksdb.live-sst-files-size")?;
            total_bytes += bytes;
            if self.setup.has_bloom_filter(name) && !self.setup.is_appended(name) {
                looked_up_bytes += bytes;
            }
        }
        let wanted = self.setup.memory_sizes(total_bytes, looked_up_bytes);
        self.setup.resize_cache(wanted.cache);

        for (name, size) in self.family_names().zip(lock(&self.memtable_sizes).iter_mut()) {
            let wanted = wanted.memtable(self.setup.is_appended(name));
            if wanted != *size {
                // The option may take effect even if RocksDB fails to record it.
                *size = wanted.min(*size);
                let option = [("write_buffer_size", &*wanted.to_string())];
                let set = self.rocks().set_options_cf(self.family_named(name), &option);
                set.map_err(|error| failed("size the memtables of", self.directory(), &error))?;
                *size = wanted;
            }
        }
        Ok(())
    }

    /// An upper bound on the fraction of any one memtable that a batch fills.
    pub(super) fn memtable_share(&self, batch: &[Mutation]) -> f64 {
        let sizes = lock(&self.memtable_sizes);
        let tails = sizes.len() - 1;
        let share = |mutation: &Mutation| {
            let (Mutation::Put(Keyspace(number), key, _) | Mutation::Delete(Keyspace(number), key)) =
                mutation;
            // The family of the tails has the smallest size, so it bounds a long key's head too.
            let family = if long_keys::is_long(key) { tails } else { usize::from(*number) };
            memtable_bytes(mutation) as f64 / sizes[family.min(tails)] as f64
        };
        batch.iter().map(share).sum()
    }
}

/// An upper bound on the memtable memory that a mutation needs, in bytes.
pub(super) fn memtable_bytes(mutation: &Mutation) -> u64 {
    match mutation {
        Mutation::Put(_, key, value) => long_keys::stored_bytes(key) + value.len() as u64,
        Mutation::Delete(_, key) => long_keys::stored_bytes(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes_in_mib(options: &RocksOptions, total: u64, looked_up: u64) -> [u64; 3] {
        let sizes = MemorySizes::new(options, total << 20, looked_up << 20);
        [sizes.cache, sizes.memtable, sizes.appended_memtable].map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_sizes_grow_with_the_data_up_to_their_limits() {
        let options = RocksOptions { sizes_memory_by_data: true, ..RocksOptions::default() };
        assert_eq!(sizes_in_mib(&options, 0, 0), [12, 4, 16]);
        assert_eq!(sizes_in_mib(&options, 5000, 10), [71, 4, 64]);
        assert_eq!(sizes_in_mib(&options, 400, 200), [256, 32, 32]);
        assert_eq!(sizes_in_mib(&options, 1 << 20, 1 << 19), [256, 64, 64]);

        let small =
            RocksOptions { block_cache_bytes: 8 << 20, write_buffer_bytes: 2 << 20, ..options };
        assert_eq!(sizes_in_mib(&small, 0, 0), [8, 2, 2]);
        assert_eq!(sizes_in_mib(&RocksOptions::default(), 0, 0), [256, 64, 64]);
    }
}
