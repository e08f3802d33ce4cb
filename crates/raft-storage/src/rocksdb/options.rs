//! RocksDB options.

use std::sync::{Arc, Mutex};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, LogLevel, Options,
};

use super::database::TAILS_FAMILY;
use super::long_keys::{HEAD_BYTES, SEGMENT_BYTES};
use super::memory::MemorySizes;
use crate::error::StorageError;
use crate::files::{Files, scaled};
use crate::state_store::{DamageObserver, STATE_OPEN_FILES};

/// Tuning options for the memory, files and threads of a [`RocksState`].
///
/// [`RocksState`]: super::RocksState
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// The size of the block cache that all keyspaces share, in bytes.
    pub block_cache_bytes: usize,
    /// The memtable size of each keyspace, in bytes. When one memtable is full, all keyspaces are
    /// flushed. If flushes lag, a keyspace can have up to four memtables.
    pub write_buffer_bytes: usize,
    /// Whether the block cache and the memtables start small, and grow with the data up to the two
    /// sizes above. They are resized whenever
    /// [`keep_compactions_within`](crate::StateStore::keep_compactions_within) is called, and grow
    /// fastest with the [keyspaces that have point lookups](RocksOptions::bloom_filter_keyspaces).
    /// The sizes of files and levels always follow from [`RocksOptions::write_buffer_bytes`].
    pub sizes_memory_by_data: bool,
    /// The number of flush and compaction threads, at least 2.
    pub background_jobs: u32,
    /// The maximum number of open files.
    pub max_open_files: u32,
    /// The keyspaces with many point lookups. A Bloom filter skips most SST files that do not
    /// contain the key. Unknown names are ignored.
    pub bloom_filter_keyspaces: Vec<String>,
    /// The keyspaces whose scans must not slow down after many deletes. Their tombstones are
    /// flushed and compacted away soon, at the price of more writes. Unknown names are ignored.
    pub scanned_keyspaces: Vec<String>,
    /// The keyspaces whose rows are large, appended in key order, and never overwritten.
    /// Compactions rewrite these keyspaces less often, at the price of more disk space. Scans and
    /// [`get_many`](crate::StateView::get_many) do not put their rows into the block cache. Unknown
    /// names are ignored.
    pub appended_keyspaces: Vec<String>,
    /// The limit on the disk space that is kept free for a second copy of
    /// [`RocksOptions::appended_keyspaces`], in bytes.
    pub max_copy_bytes: u64,
    /// Whether automatic compactions are disabled until
    /// [`keep_compactions_within`](crate::StateStore::keep_compactions_within) reports enough
    /// space. Otherwise the first compaction after startup could fill a nearly full disk.
    pub compactions_wait_for_space: bool,
}

impl Default for RocksOptions {
    fn default() -> RocksOptions {
        let write_buffer_bytes = 64 * 1024 * 1024;
        RocksOptions {
            block_cache_bytes: 256 * 1024 * 1024,
            write_buffer_bytes,
            sizes_memory_by_data: false,
            background_jobs: 2,
            max_open_files: STATE_OPEN_FILES as u32,
            bloom_filter_keyspaces: Vec::new(),
            scanned_keyspaces: Vec::new(),
            appended_keyspaces: Vec::new(),
            max_copy_bytes: COPY_MEMTABLES * write_buffer_bytes as u64,
            compactions_wait_for_space: false,
        }
    }
}

impl RocksOptions {
    /// Lowers [`RocksOptions::write_buffer_bytes`] for a small file system, and sets
    /// [`RocksOptions::max_copy_bytes`] to suit both.
    pub fn fit_to_disk(&mut self, files: &dyn Files) {
        let wanted = self.write_buffer_bytes as u64;
        self.max_copy_bytes = COPY_MEMTABLES * scaled(files, wanted, DISK_MEMTABLES);
        // If the disk is unusable, the first write reports it.
        if let Ok(Some(disk)) = files.disk_space("") {
            let limit = disk.total_bytes.saturating_sub(SMALL_DISK_BYTES) / DISK_MEMTABLES;
            self.write_buffer_bytes = wanted.min(limit.max(MIN_MEMTABLE_BYTES)) as usize;
        }
    }
}

/// Bloom filter bits per key. Ten bits give a false positive rate of 1%.
const FILTER_BITS: f64 = 10.0;

/// The smallest number of tombstones that is worth a flush or a compaction.
///
/// Skipping 500 tombstones roughly doubles the time of a small range request. So in a scanned
/// keyspace, an SST file is compacted if any 1,000 adjacent rows include 500 tombstones.
pub(super) const MIN_TOMBSTONES: usize = 500;

/// The memtables are flushed once they hold this many tombstones of
/// [`RocksOptions::scanned_keyspaces`].
pub(super) const MAX_TOMBSTONES: usize = 10_000;

/// Removes the blocks of a deleted file from the cache. They would otherwise stay until the cache
/// is full, however small the state is. 300 is the value that RocksDB's documentation suggests.
const UNCACHE: &str = "uncache_aggressiveness=300";

/// The options of [`RocksOptions::appended_keyspaces`] (docs/adr/0016-mvcc-layout.md).
///
/// Files of appended keys move to the last level without being rewritten. RocksDB would then
/// rewrite them only to clear their sequence numbers; `bottommost_file_compaction_delay` postpones
/// that by a day. The small level multiplier lets more tombstones collect in the upper levels, so
/// that each rewrite of the last level frees more space.
const APPENDED: &str = "bottommost_file_compaction_delay=86400;max_bytes_for_level_multiplier=3";

/// Makes the size limit of an SST file include the file's index. A compaction builds that index in
/// memory. Without this option, keys that compress well could make the index a hundred times as
/// large as the file.
const BOUNDED_INDEX: &str = "target_file_size_is_upper_bound=true";

/// The rate, in bytes per second, to which RocksDB throttles commits while flushes lag. It
/// throttles further if that does not help.
///
/// At RocksDB's default of 16 MB/s, one large commit would sleep for longer than the flush takes.
const SLOWDOWN: &str = "delayed_write_rate=268435456";

/// Records the CRC-32C of each whole table in the [manifest](super::manifest).
const TABLE_CHECKSUMS: &str = "file_checksum_gen_factory=FileChecksumGenCrc32cFactory";

/// The size of a partition of a file's index, in bytes. It holds 16 of the longest keys.
const INDEX_PARTITION_BYTES: usize = 16 * HEAD_BYTES;

/// The maximum number of memtables per keyspace, including the active one. Taking a checkpoint
/// starts a new memtable early, so the limit leaves room for that without stalling commits.
const MAX_MEMTABLES: i32 = 4;

/// Level 0 is compacted once it has this many files, or is as large as the base level.
///
/// A member under light load flushes a tiny file every few seconds, and each compaction rewrites
/// much more than those files. At RocksDB's default of 4, such a member writes twice as much.
pub(super) const LEVEL_0_FILES: u8 = 8;

/// The size of the base level, and the size limit of one compaction between lower levels, both as
/// multiples of the memtable size. The disk space that a compaction needs is thus proportional to
/// the memtable size.
const LEVEL_MEMTABLES: u64 = 4;
const COMPACTION_MEMTABLES: u64 = 12;

/// The default of [`RocksOptions::max_copy_bytes`], as a multiple of the memtable size.
const COPY_MEMTABLES: u64 = 108;

/// A memtable is limited to the size of the file system divided by this number.
///
/// Each SST file is as large as a memtable, and a compaction writes dozens of files before it
/// deletes the old ones. Large memtables would therefore leave much of a small disk unusable.
const DISK_MEMTABLES: u64 = 256;

/// This much of the file system does not count for [`DISK_MEMTABLES`]. The fixed needs of a node,
/// such as the room for a delete, take a large share of a disk of this size, and its compactions
/// have to make do with the rest.
const SMALL_DISK_BYTES: u64 = 448 << 20;

/// The smallest memtable that [`RocksOptions::fit_to_disk`] chooses.
const MIN_MEMTABLE_BYTES: u64 = 256 << 10;

/// RocksDB asks the kernel to start writing an SST file to disk each time the file has grown by
/// this many bytes.
const BYTES_PER_SYNC: u64 = 256 * 1024;

/// Makes each writeback of [`BYTES_PER_SYNC`] wait for the previous one.
///
/// Flushes and compactions then run at the speed of the disk, and an fsync of the Raft log queues
/// behind one small writeback instead of a whole SST file. The option is set only on Linux, because
/// other systems would need an fsync for each step.
const PACED_WRITES: &str =
    if cfg!(target_os = "linux") { "strict_bytes_per_sync=true" } else { "" };

/// The size at which the `MANIFEST` is rewritten, in bytes. Each checkpoint copies it.
const MANIFEST_BYTES: usize = 16 * 1024 * 1024;

/// The maximum number of open files for a read-only database.
const READ_ONLY_FILES: i32 = 64;

/// The number and size of RocksDB's info logs (the `LOG` files).
const INFO_LOG_FILES: usize = 2;
const INFO_LOG_BYTES: usize = 1024 * 1024;

/// The options of a store, with the block cache and the damage observer that its databases share.
#[derive(Clone)]
pub(super) struct StoreOptions {
    options: RocksOptions,
    cache: Cache,
    pub(super) damage_observer: Arc<Mutex<Option<DamageObserver>>>,
}

impl StoreOptions {
    pub(super) fn new(options: RocksOptions) -> StoreOptions {
        let cache = Cache::new_lru_cache(MemorySizes::new(&options, 0, 0).cache as usize);
        StoreOptions { options, cache, damage_observer: Arc::default() }
    }

    /// Returns a copy of the options in which automatic compactions start without waiting for a
    /// check of the free disk space.
    pub(super) fn with_compactions(&self) -> StoreOptions {
        let options = RocksOptions { compactions_wait_for_space: false, ..self.options.clone() };
        StoreOptions { options, ..self.clone() }
    }

    /// See [`MemorySizes::new`].
    pub(super) fn memory_sizes(&self, total_bytes: u64, looked_up_bytes: u64) -> MemorySizes {
        MemorySizes::new(&self.options, total_bytes, looked_up_bytes)
    }

    /// The memtable size with which a column family is opened, in bytes.
    pub(super) fn initial_memtable_size(&self, name: &str) -> u64 {
        self.memory_sizes(0, 0).memtable(self.is_appended(name))
    }

    pub(super) fn resize_cache(&self, bytes: u64) {
        self.cache.clone().set_capacity(bytes as usize);
    }

    /// See [`RocksOptions::bloom_filter_keyspaces`].
    pub(super) fn has_bloom_filter(&self, name: &str) -> bool {
        self.options.bloom_filter_keyspaces.iter().any(|filtered| filtered == name)
    }

    /// See [`RocksOptions::scanned_keyspaces`].
    pub(super) fn is_scanned(&self, name: &str) -> bool {
        self.options.scanned_keyspaces.iter().any(|scanned| scanned == name)
    }

    /// See [`RocksOptions::appended_keyspaces`].
    pub(super) fn is_appended(&self, name: &str) -> bool {
        self.options.appended_keyspaces.iter().any(|appended| appended == name)
    }

    /// The largest size of a memtable, in bytes.
    pub(super) fn memtable_size(&self) -> u64 {
        self.options.write_buffer_bytes as u64
    }

    /// Whether automatic compactions are enabled when a database is opened.
    pub(super) fn compactions_at_start(&self) -> bool {
        !self.options.compactions_wait_for_space
    }

    /// The limit on what one compaction between two lower levels writes, in bytes. Its last file
    /// may exceed the limit.
    pub(super) fn compaction_bytes(&self) -> u64 {
        COMPACTION_MEMTABLES * self.memtable_size()
    }

    /// The size up to which the level below level 0 grows, in bytes.
    pub(super) fn base_level_bytes(&self) -> u64 {
        LEVEL_MEMTABLES * self.memtable_size()
    }

    /// See [`RocksOptions::max_copy_bytes`].
    pub(super) fn max_copy_bytes(&self) -> u64 {
        self.options.max_copy_bytes
    }

    /// The maximum number of concurrent compactions.
    pub(super) fn max_parallel_compactions(&self) -> u64 {
        let jobs = u64::from(self.background_jobs());
        jobs - (jobs / 4).max(1)
    }

    fn background_jobs(&self) -> u32 {
        self.options.background_jobs.max(2)
    }

    /// The options of a database.
    pub(super) fn database(&self) -> Result<Options, StorageError> {
        let mut options = base_options()?
            .get_options_from_string(format!("{SLOWDOWN};{TABLE_CHECKSUMS}"))
            .expect("the options are valid");
        options.set_atomic_flush(true);
        options.set_enable_pipelined_write(false);
        options.set_unordered_write(false);
        options.set_max_background_jobs(to_i32(self.background_jobs()));
        options.set_max_open_files(to_i32(self.options.max_open_files));
        options.set_max_manifest_file_size(MANIFEST_BYTES);
        // RocksDB's default of 4 MiB is a noticeable part of a small disk.
        options.set_manifest_preallocation_size(self.options.write_buffer_bytes / 16);
        Ok(options)
    }

    /// The options of a read-only database. It keeps at most 64 files open however large the state
    /// is, because file descriptors are limited.
    pub(super) fn read_only(&self) -> Result<Options, StorageError> {
        let mut options = base_options()?;
        options.set_max_open_files(READ_ONLY_FILES);
        Ok(options)
    }

    /// The options of a keyspace's column family.
    pub(super) fn keyspace(&self, name: &str) -> Options {
        let mut table = self.table(INDEX_PARTITION_BYTES);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        if self.has_bloom_filter(name) {
            table.set_bloom_filter(FILTER_BITS, false);
            table.set_whole_key_filtering(true);
        }

        let mut options = self.family(name, &table, self.is_scanned(name));
        if self.is_appended(name) {
            return options.get_options_from_string(APPENDED).expect("the options are valid");
        }

        options
    }

    /// The options of the column family for the tails of long keys.
    ///
    /// Each block holds several key segments. With only one segment per block, the index would be
    /// as large as the data. Index and filter blocks are not pinned, so the block cache bounds
    /// their memory.
    pub(super) fn tails(&self) -> Options {
        let mut table = self.table(16 * SEGMENT_BYTES);
        table.set_block_size(4 * SEGMENT_BYTES);
        table.set_pin_top_level_index_and_filter(false);
        self.family(TAILS_FAMILY, &table, true)
    }

    /// The options for the format of SST files.
    ///
    /// The index of each file is partitioned, so that a lookup reads only a part of it. An
    /// unpartitioned index can be too large for a shard of the block cache, in which case every
    /// lookup would read it from disk again.
    fn table(&self, index_partition_bytes: usize) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_cache_index_and_filter_blocks(true);
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_metadata_block_size(index_partition_bytes);
        table
    }

    fn family(&self, name: &str, table: &BlockBasedOptions, is_scanned: bool) -> Options {
        let mut options = Options::default()
            .get_options_from_string(format!("{BOUNDED_INDEX};{UNCACHE}"))
            .expect("the options are valid");
        options.set_block_based_table_factory(table);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(self.initial_memtable_size(name) as usize);
        options.set_max_write_buffer_number(MAX_MEMTABLES);
        options.set_level_zero_file_num_compaction_trigger(LEVEL_0_FILES.into());
        options.set_target_file_size_base(self.memtable_size());
        options.set_max_bytes_for_level_base(self.base_level_bytes());
        options.set_max_compaction_bytes(self.compaction_bytes());
        if is_scanned {
            options.add_compact_on_deletion_collector_factory(
                2 * MIN_TOMBSTONES,
                MIN_TOMBSTONES,
                0.0,
            );
        }
        options.set_disable_auto_compactions(!self.compactions_at_start());
        options
    }
}

/// The options that all databases share.
pub(super) fn base_options() -> Result<Options, StorageError> {
    // Closing a database must not write, because there is no way to report an error.
    let mut options = Options::default()
        .get_options_from_string(format!("avoid_flush_during_shutdown=true;{PACED_WRITES}"))
        .map_err(|error| {
            StorageError::io("set up", "RocksDB", std::io::Error::other(error.into_string()))
        })?;

    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_writable_file_max_buffer_size(BYTES_PER_SYNC);
    options.set_paranoid_checks(true);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    Ok(options)
}

fn to_i32(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
