//! The options of RocksDB. What it calls a compaction is a merge here.

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, LogLevel, Options};

use crate::error::StorageError;

/// The memory, files and threads of a [`RocksState`].
///
/// [`RocksState`]: super::RocksState
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// The size of the read cache for all spaces together, in bytes.
    pub block_cache_bytes: usize,
    /// How many bytes of changes a space buffers in memory. When a buffer is full, those of all
    /// spaces are written to files. If the disk is slow, up to four times as much is buffered.
    pub write_buffer_bytes: usize,
    /// Threads that flush and merge, at least 2.
    pub background_jobs: u32,
    /// How many files are kept open.
    pub max_open_files: u32,
    /// The spaces with many lookups of single keys. A Bloom filter avoids most reads of files that
    /// do not have the key. Unknown names are ignored.
    pub bloom_filter_keyspaces: Vec<String>,
    /// Whether RocksDB begins no merge until
    /// [`keep_compactions_within`](crate::StateStore::keep_compactions_within) reports enough space.
    /// Otherwise the first merge after a start could fill a disk that is almost full.
    pub compactions_wait_for_space: bool,
}

impl Default for RocksOptions {
    fn default() -> RocksOptions {
        RocksOptions {
            block_cache_bytes: 256 * 1024 * 1024,
            write_buffer_bytes: 64 * 1024 * 1024,
            background_jobs: 2,
            max_open_files: 512,
            bloom_filter_keyspaces: Vec::new(),
            compactions_wait_for_space: false,
        }
    }
}

/// Bits of a Bloom filter per key. With 10 bits, one lookup in a hundred reads a file for nothing.
const FILTER_BITS: f64 = 10.0;

/// How many buffers a space can have, with the one that is being filled. A checkpoint needs one
/// more, and commits must not wait for it.
const WRITE_BUFFERS: i32 = 4;

/// The size of the first level below the newest files, and of one merge between the levels below,
/// both in buffers. So the space that a merge needs is proportional to the size of a buffer.
const LEVEL_BUFFERS: u64 = 4;
const MERGE_BUFFERS: u64 = 12;

/// The space, in buffers, that is enough for any merge. RocksDB stops commits when there are 36
/// files on level 0, each as large as a buffer.
const AMPLE_BUFFERS: u64 = 64;

/// Files are synced in steps of this size while they are written, in bytes. One large sync would
/// delay the small syncs of the log.
const BYTES_PER_SYNC: u64 = 1024 * 1024;

/// The size at which the list of files is written anew, in bytes. Each checkpoint copies it.
const MANIFEST_BYTES: usize = 16 * 1024 * 1024;

/// How many files of a read-only database are kept open.
const READ_ONLY_FILES: i32 = 64;

/// The number and size of RocksDB's info logs, the files `LOG`.
const INFO_LOG_FILES: usize = 2;
const INFO_LOG_BYTES: usize = 1024 * 1024;

/// The options of a store, and the cache that all its databases share.
#[derive(Clone)]
pub(super) struct Setup {
    options: RocksOptions,
    cache: Cache,
}

impl Setup {
    pub(super) fn new(options: RocksOptions) -> Setup {
        let cache = Cache::new_lru_cache(options.block_cache_bytes);
        Setup { options, cache }
    }

    /// The same setup, but merges do not wait for space.
    pub(super) fn with_merges(&self) -> Setup {
        let options = RocksOptions { compactions_wait_for_space: false, ..self.options.clone() };
        Setup { options, cache: self.cache.clone() }
    }

    /// How many bytes can be committed to a space before RocksDB may flush its buffer. It is half
    /// of the buffer, since rows take additional memory.
    pub(super) fn bytes_before_flush(&self) -> u64 {
        self.buffer_bytes() / 2
    }

    /// The size of a write buffer, in bytes.
    pub(super) fn buffer_bytes(&self) -> u64 {
        self.options.write_buffer_bytes as u64
    }

    /// Whether RocksDB may begin merges in a database that was just opened.
    pub(super) fn merges_at_start(&self) -> bool {
        !self.options.compactions_wait_for_space
    }

    /// The most bytes that one merge between two lower levels writes. The last file may exceed
    /// this.
    pub(super) fn merge_bytes(&self) -> u64 {
        MERGE_BUFFERS * self.buffer_bytes()
    }

    /// The free space that is enough for any merges, in bytes.
    pub(super) fn ample_bytes(&self) -> u64 {
        AMPLE_BUFFERS * self.buffer_bytes() * self.max_parallel_merges()
    }

    /// How many merges RocksDB runs at the same time, at most.
    pub(super) fn max_parallel_merges(&self) -> u64 {
        let jobs = u64::from(self.background_jobs());
        jobs - (jobs / 4).max(1)
    }

    fn background_jobs(&self) -> u32 {
        self.options.background_jobs.max(2)
    }

    /// The options of a database.
    pub(super) fn database(&self) -> Result<Options, StorageError> {
        let mut options = base_options()?;
        options.set_atomic_flush(true);
        options.set_enable_pipelined_write(false);
        options.set_unordered_write(false);
        options.set_max_background_jobs(to_i32(self.background_jobs()));
        options.set_max_open_files(to_i32(self.options.max_open_files));
        options.set_bytes_per_sync(BYTES_PER_SYNC);
        options.set_max_manifest_file_size(MANIFEST_BYTES);
        Ok(options)
    }

    /// The options of a read-only database. It keeps few files open, whatever the size of the
    /// state, because a process has a limited number of file descriptors.
    pub(super) fn read_only(&self) -> Result<Options, StorageError> {
        let mut options = base_options()?;
        options.set_max_open_files(READ_ONLY_FILES);
        Ok(options)
    }

    /// The options of one space.
    pub(super) fn space(&self, name: &str) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        if self.options.bloom_filter_keyspaces.iter().any(|filtered| filtered == name) {
            table.set_bloom_filter(FILTER_BITS, false);
            table.set_whole_key_filtering(true);
        }
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(self.options.write_buffer_bytes);
        options.set_max_write_buffer_number(WRITE_BUFFERS);
        options.set_target_file_size_base(self.buffer_bytes());
        options.set_max_bytes_for_level_base(LEVEL_BUFFERS * self.buffer_bytes());
        options.set_max_compaction_bytes(self.merge_bytes());
        options.set_disable_auto_compactions(!self.merges_at_start());
        options
    }
}

/// The options that all databases share.
pub(super) fn base_options() -> Result<Options, StorageError> {
    // Closing a database must not write, since an error could not be returned.
    let mut options = Options::default()
        .get_options_from_string("avoid_flush_during_shutdown=true")
        .map_err(|error| {
            StorageError::io("set up", "RocksDB", std::io::Error::other(error.into_string()))
        })?;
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
