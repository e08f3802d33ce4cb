//! A RocksDB database, its views, and error conversion.

use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use balsa_panics::lock;
use bytes::Bytes;
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DBWithThreadMode, ErrorKind, FlushOptions, IteratorMode,
    LiveFile, Options, Range, ReadOptions, ReadTier, SingleThreaded, SnapshotWithThreadMode,
    WaitForCompactOptions, WriteBatch, WriteOptions,
};
use self_cell::self_cell;

use super::automatic::Modes;
use super::cursor::{BlockUse, RawIterator, RocksCursor};
use super::damage::{Damage, name_of};
use super::directory::Directory;
use super::long_keys::{self, KeyScan, LongWrites};
use super::manifest::Manifest;
use super::memory::memtable_bytes;
use super::options::{LEVEL_0_FILES, StoreOptions};
use super::space::CompactionNeeds;
use crate::cursor::Cursor;
use crate::error::StorageError;
use crate::files::bad_sectors::find_bad_sector;
use crate::files::{ChecksummedFile, Files, OsFiles};
use crate::state_store::{Keyspace, Mutation, Order, Scan, StateView};

/// RocksDB with a fixed set of column families.
pub(super) type RocksHandle = DBWithThreadMode<SingleThreaded>;

/// The name of RocksDB's default column family. It holds the tails of long keys; see [`long_keys`].
pub(super) const TAILS_FAMILY: &str = "default";

/// A column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    /// The column family of a keyspace.
    Keyspace(Keyspace),
    /// The column family that holds the tails of long keys.
    Tails,
}

/// An open database: the current state, or a checkpoint of it.
pub(super) struct Database {
    rocks: RocksHandle,
    pub(super) names: Arc<Vec<String>>,
    pub(super) setup: StoreOptions,
    pub(super) modes: Mutex<Modes>,
    /// The memtable size of each of the [column families](Database::family_names), in bytes.
    pub(super) memtable_sizes: Mutex<Vec<u64>>,
    pub(super) damage: Mutex<Damage>,
    /// The last result of [`Database::compaction_needs`].
    pub(super) compaction_needs: Mutex<Option<Arc<CompactionNeeds>>>,
    /// Declared after `rocks`, so that the database is closed before the directory is removed.
    directory: Directory,
}

impl Database {
    /// Creates a database in a new directory.
    pub(super) fn create(
        directory: PathBuf,
        names: &Arc<Vec<String>>,
        setup: &StoreOptions,
    ) -> Result<Database, StorageError> {
        let mut options = setup.database()?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_error_if_exists(true);
        let rocks =
            RocksHandle::open_cf_descriptors(&options, &directory, descriptors(names, setup))
                .map_err(|error| failed("create", &directory, &error))?;
        Ok(Database::new(rocks, Directory::new(directory), names, setup))
    }

    /// Opens an existing database.
    pub(super) fn open(
        directory: PathBuf,
        names: &Arc<Vec<String>>,
        setup: &StoreOptions,
    ) -> Result<Database, StorageError> {
        check_families(&directory, names)?;
        let rocks = RocksHandle::open_cf_descriptors(
            &setup.database()?,
            &directory,
            descriptors(names, setup),
        )
        .map_err(|error| failed_to_open(&directory, &error))?;
        Ok(Database::new(rocks, Directory::new(directory), names, setup))
    }

    /// Opens a database read-only. Files are opened lazily, so the directory must not be renamed
    /// while the database is in use.
    pub(super) fn open_read_only(
        directory: Directory,
        names: &Arc<Vec<String>>,
        setup: &StoreOptions,
    ) -> Result<Database, StorageError> {
        let options = setup.read_only()?;
        let descriptors = descriptors(names, setup);
        let rocks = RocksHandle::open_cf_descriptors_read_only(
            &options,
            directory.path(),
            descriptors,
            false,
        )
        .map_err(|error| failed_to_open(directory.path(), &error))?;
        Ok(Database::new(rocks, directory, names, setup))
    }

    fn new(
        rocks: RocksHandle,
        directory: Directory,
        names: &Arc<Vec<String>>,
        setup: &StoreOptions,
    ) -> Database {
        let memtable_sizes = family_names(names).map(|name| setup.initial_memtable_size(name));
        Database {
            rocks,
            memtable_sizes: Mutex::new(memtable_sizes.collect()),
            names: names.clone(),
            setup: setup.clone(),
            modes: Mutex::new(Modes::new(family_names(names), setup)),
            damage: Mutex::new(Damage::None),
            compaction_needs: Mutex::new(None),
            directory,
        }
    }

    /// Arranges for the directory to be removed when the database is dropped.
    pub(super) fn remove_on_drop(&self) {
        self.directory.remove_on_drop();
    }

    pub(super) fn rocks(&self) -> &RocksHandle {
        &self.rocks
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Converts a RocksDB error. If the error reports corruption, this also calls the observer that
    /// was registered with `StateStore::observe_damage`.
    ///
    /// The observer is not notified for a database that a repair has already replaced. An old view
    /// may still read such a database, but its errors say nothing about the current one.
    pub(super) fn failed(&self, operation: &'static str, error: &rocksdb::Error) -> StorageError {
        let message = error.as_ref();
        let error = failed(operation, self.directory(), error);
        if error.is_damage()
            && !self.directory.is_temporary()
            && let Some(observer) = &*lock(&self.setup.damage_observer)
        {
            observer(&error);
            self.avoid_file_in(message);
        }
        error
    }

    /// Returns the SST files with their checksums, for the background check for corruption. Fails
    /// if a live SST file is missing from the manifest or the directory, or has the wrong length.
    pub(super) fn checksummed_tables(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        let live = self.files()?;
        let manifest = Manifest::read(self.directory())?;
        let tables = live.iter().map(|table| self.checksummed_table(table, &manifest));
        tables.filter_map(Result::transpose).collect()
    }

    /// Checks one SST file as [`Database::checksummed_tables`] does. `None` if it has no checksum,
    /// or is no longer in use.
    pub(super) fn checksummed_table(
        &self,
        table: &LiveFile,
        manifest: &Manifest,
    ) -> Result<Option<ChecksummedFile>, StorageError> {
        let files: Arc<dyn Files> = Arc::new(OsFiles::at(self.directory()));
        let name = name_of(table).to_owned();
        let length = table.size as u64;
        let path = self.directory().join(&name);
        let error = match path.metadata() {
            Err(error) => StorageError::unreadable(files.describe(&name), error),
            Ok(found) if found.len() != length => corrupt(&path, "its length has changed"),
            Ok(_) if manifest.lacks(&name) => corrupt(&path, "the manifest does not list it"),
            Ok(_) => {
                let checksum = manifest.checksum(&name);
                return Ok(checksum.map(|checksum| ChecksummedFile {
                    files,
                    name,
                    length,
                    checksum,
                }));
            }
        };

        // A compaction may have replaced the table meanwhile.
        let is_live = self.files()?.iter().any(|current| current.name == table.name);
        if is_live { Err(error) } else { Ok(None) }
    }

    /// The live SST files.
    pub(super) fn files(&self) -> Result<Vec<LiveFile>, StorageError> {
        let failed = |error| failed("list the files of", self.directory(), &error);
        self.rocks.live_files().map_err(failed)
    }

    /// The live SST files of one column family.
    pub(super) fn files_of(&self, name: &str) -> Result<Vec<LiveFile>, StorageError> {
        let mut files = self.files()?;
        files.retain(|file| file.column_family_name == name);
        Ok(files)
    }

    /// The column family with one of the [names](Database::family_names).
    pub(super) fn family_named(&self, name: &str) -> &ColumnFamily {
        self.rocks.cf_handle(name).expect("all column families are opened")
    }

    /// Identifies the column family with one of the [names](Database::family_names).
    pub(super) fn family_id(&self, name: &str) -> Family {
        let number = self.names.iter().position(|keyspace| keyspace == name);
        number.map_or(Family::Tails, |number| Family::Keyspace(Keyspace(number as u8)))
    }

    /// The column family of a keyspace.
    pub(super) fn family(&self, keyspace: Keyspace) -> Result<&ColumnFamily, StorageError> {
        let family =
            self.names.get(usize::from(keyspace.0)).and_then(|name| self.rocks.cf_handle(name));
        family.ok_or_else(|| {
            let count = self.names.len();
            let what = format!("{keyspace:?} is out of range; the store has {count} keyspaces");
            invalid_input("query", self.directory(), what)
        })
    }

    fn handle(&self, family: Family) -> Result<&ColumnFamily, StorageError> {
        match family {
            Family::Keyspace(keyspace) => self.family(keyspace),
            Family::Tails => Ok(self.family_named(TAILS_FAMILY)),
        }
    }

    /// Whether reading many rows of a column family leaves them in the block cache.
    fn caches_bulk_reads(&self, family: Family) -> bool {
        let Family::Keyspace(keyspace) = family else { return true };
        !self.names.get(usize::from(keyspace.0)).is_some_and(|name| self.setup.is_appended(name))
    }

    /// Returns the column family and the RocksDB key under which the value of `key` is stored.
    fn locate<'k>(
        &self,
        keyspace: Keyspace,
        key: &'k [u8],
    ) -> Result<(&ColumnFamily, Cow<'k, [u8]>), StorageError> {
        let family = self.family(keyspace)?;
        if long_keys::is_long(key) {
            Ok((self.handle(Family::Tails)?, Vec::from(long_keys::value_row(keyspace, key)).into()))
        } else {
            Ok((family, key.into()))
        }
    }

    /// Atomically writes a batch to the memtables. Each mutation is dropped as soon as it is
    /// copied. Commits must not run concurrently.
    pub(super) fn commit(self: &Arc<Self>, batch: Vec<Mutation>) -> Result<(), StorageError> {
        let families: Vec<_> =
            (0..self.names.len()).map(|at| self.family(Keyspace(at as u8))).collect();
        let bytes: u64 = batch.iter().map(memtable_bytes).sum();
        let mut writes = WriteBatch::with_capacity_bytes(bytes as usize);
        let mut long_writes = LongWrites::default();
        for mutation in batch {
            let (Mutation::Put(keyspace, ..) | Mutation::Delete(keyspace, _)) = &mutation;
            let Some(Ok(family)) = families.get(usize::from(keyspace.0)) else {
                // This returns the error for an unknown keyspace.
                self.family(*keyspace)?;
                continue;
            };

            match mutation {
                Mutation::Put(keyspace, key, value) if long_keys::is_long(&key) => {
                    long_writes.put(keyspace, &key, value);
                }
                Mutation::Delete(keyspace, key) if long_keys::is_long(&key) => {
                    long_writes.delete(keyspace, &key);
                }
                Mutation::Put(_, key, value) => writes.put_cf(*family, key, value),
                Mutation::Delete(_, key) => writes.delete_cf(*family, key),
            }
        }

        for ((family, key), value) in long_writes.finish(|| RocksView::new(Arc::clone(self)))? {
            match value {
                Some(value) => writes.put_cf(self.handle(family)?, key, value),
                None => writes.delete_cf(self.handle(family)?, key),
            }
        }

        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.rocks.write_opt(writes, &options).map_err(|error| self.failed("commit to", &error))
    }

    /// Atomically flushes the memtables of all column families. With `wait`, they are durable on
    /// return; otherwise the flush has only started.
    pub(super) fn flush(&self, wait: bool) -> Result<(), StorageError> {
        let mut options = FlushOptions::default();
        options.set_wait(wait);
        let families: Vec<_> = self.families().collect();
        self.rocks.flush_cfs_opt(&families, &options).map_err(|error| self.failed("flush", &error))
    }

    /// Waits until no compaction is pending.
    pub(super) fn wait_for_compactions(&self) -> Result<(), StorageError> {
        let done = self.rocks.wait_for_compact(&WaitForCompactOptions::default());
        done.map_err(|error| self.failed("compact", &error))
    }

    /// The value that a key would have if the node crashed now.
    pub(super) fn durable_get(
        &self,
        keyspace: Keyspace,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let (family, key) = self.locate(keyspace, key)?;
        let found = self.rocks.get_pinned_cf_opt(family, key, &options);
        let found = found.map_err(|error| self.failed("read", &error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// The number of immutable memtables waiting to be flushed.
    pub(super) fn immutable_memtables(&self) -> Result<u64, StorageError> {
        self.sum("rocksdb.num-immutable-mem-table")
    }

    /// Whether another flush can start without making RocksDB throttle commits. RocksDB throttles
    /// them once level 0 has 20 files, or three memtables are waiting to be flushed.
    pub(super) fn can_flush_without_stall(&self) -> Result<bool, StorageError> {
        for family in self.families() {
            if self.property_of(family, "rocksdb.num-files-at-level0")?
                >= u64::from(LEVEL_0_FILES) + 4
                || self.property_of(family, "rocksdb.num-immutable-mem-table")? >= 2
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The number of failed flushes and compactions.
    pub(super) fn background_errors(&self) -> Result<u64, StorageError> {
        self.sum("rocksdb.background-errors")
    }

    /// The size of the memtables, in bytes.
    pub(super) fn memtable_bytes(&self) -> Result<u64, StorageError> {
        self.sum("rocksdb.cur-size-all-mem-tables")
    }

    /// The sum of a property over all column families.
    pub(super) fn sum(&self, property: &str) -> Result<u64, StorageError> {
        self.families().map(|family| self.property_of(family, property)).sum()
    }

    /// A property of one column family.
    pub(super) fn property(&self, keyspace: &str, property: &str) -> Result<u64, StorageError> {
        let family = self.rocks.cf_handle(keyspace);
        family.map_or(Ok(0), |family| self.property_of(family, property))
    }

    /// A property of one column family that is not an integer.
    pub(super) fn text_property(
        &self,
        name: &str,
        property: &str,
    ) -> Result<Option<String>, StorageError> {
        let text = self.rocks.property_value_cf(self.family_named(name), property);
        text.map_err(|error| failed("query", self.directory(), &error))
    }

    /// The level into which level 0 of a column family is merged.
    pub(super) fn base_level(&self, name: &str) -> Result<i32, StorageError> {
        Ok(self.property(name, "rocksdb.base-level")? as i32)
    }

    fn property_of(&self, family: &ColumnFamily, property: &str) -> Result<u64, StorageError> {
        let value = self.rocks.property_int_value_cf(family, property);
        let value = value.map_err(|error| failed("query", self.directory(), &error))?;
        value.ok_or_else(|| {
            invalid_input("query", self.directory(), format!("it has no property {property}"))
        })
    }

    /// All column families, including the default one.
    pub(super) fn families(&self) -> impl Iterator<Item = &ColumnFamily> {
        self.family_names().filter_map(|name| self.rocks.cf_handle(name))
    }

    /// The names of all column families, including the default one.
    pub(super) fn family_names(&self) -> impl Iterator<Item = &str> {
        family_names(&self.names)
    }
}

fn family_names(keyspaces: &[String]) -> impl Iterator<Item = &str> {
    keyspaces.iter().map(String::as_str).chain([TAILS_FAMILY])
}

fn descriptors(names: &[String], setup: &StoreOptions) -> Vec<ColumnFamilyDescriptor> {
    let of_keyspace = |name: &String| ColumnFamilyDescriptor::new(name, setup.keyspace(name));
    let tails = ColumnFamilyDescriptor::new(TAILS_FAMILY, setup.tails());
    names.iter().map(of_keyspace).chain([tails]).collect()
}

/// Rejects a database that was written with different keyspaces.
pub(super) fn check_families(directory: &Path, names: &[String]) -> Result<(), StorageError> {
    let mut found = RocksHandle::list_cf(&Options::default(), directory)
        .map_err(|error| failed_to_open(directory, &error))?;
    found.retain(|name| name != TAILS_FAMILY);

    let mut wanted: Vec<_> = names.iter().collect();
    found.sort();
    wanted.sort();
    if found.iter().eq(wanted.iter().copied()) {
        return Ok(());
    }
    if found.is_empty() || Manifest::read(directory)?.is_torn {
        return Err(corrupt(directory, "its manifest is truncated"));
    }

    Err(StorageError::Rejected {
        directory: directory.display().to_string(),
        why: format!(
            "it was written with the keyspaces {found:?}, not {wanted:?}; \
             take a backup with the version that wrote it, and restore that"
        ),
    })
}

/// How much a scan of large rows reads from a file at a time, in bytes.
const READAHEAD_BYTES: usize = 256 << 10;

/// How many keys RocksDB's `MultiGet` looks up together.
const MULTI_GET_KEYS: usize = 32;

/// The key that stands in for the end of an unbounded range when the range's size is estimated. It
/// is greater than almost all real keys.
const LAST_KEY: [u8; 64] = [0xff; 64];

type Snapshot<'a> = SnapshotWithThreadMode<'a, RocksHandle>;

self_cell!(
    struct SnapshotCell {
        owner: Arc<Database>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A point-in-time [`StateView`] of a database. Until it is dropped, it keeps the database open and
/// prevents compactions from removing the values that it can see.
pub(super) struct RocksView {
    snapshot: SnapshotCell,
}

impl RocksView {
    /// A view of the current state.
    pub(super) fn new(database: Arc<Database>) -> RocksView {
        RocksView { snapshot: SnapshotCell::new(database, |database| database.rocks().snapshot()) }
    }

    /// Scans the rows of a column family as they are stored.
    pub(super) fn rows<'a>(
        &'a self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        if end.is_some_and(|end| end <= start) {
            return Box::new(std::iter::empty());
        }

        let database = self.database();
        let options = self.scan_options(family, start, end, BlockUse::Cached);
        let family = match database.handle(family) {
            Ok(family) => family,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };

        let mode = match order {
            Order::Ascending => IteratorMode::Start,
            Order::Descending => IteratorMode::End,
        };
        let rows = self.snapshot.borrow_dependent().iterator_cf_opt(family, options, mode);
        Box::new(rows.map(|row| match row {
            Ok((key, value)) => Ok((Bytes::from(key), Bytes::from(value))),
            Err(error) => Err(database.failed("read", &error)),
        }))
    }

    /// Opens an iterator over the stored rows of a range, which must not end before its start. The
    /// iterator has no position until it seeks.
    pub(super) fn raw_rows(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        block_use: BlockUse,
    ) -> Result<RawIterator<'_>, StorageError> {
        let options = self.scan_options(family, start, end, block_use);
        let family = self.database().handle(family)?;
        Ok(self.snapshot.borrow_dependent().raw_iterator_cf_opt(family, options))
    }

    fn scan_options(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        block_use: BlockUse,
    ) -> ReadOptions {
        let mut options = ReadOptions::default();
        if block_use == BlockUse::Bulk || !self.database().caches_bulk_reads(family) {
            options.fill_cache(false);
            options.set_readahead_size(READAHEAD_BYTES);
        }
        options.set_iterate_lower_bound(start);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        options
    }

    pub(super) fn database(&self) -> &Database {
        self.snapshot.borrow_owner()
    }
}

impl StateView for RocksView {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let database = self.database();
        let (family, key) = database.locate(keyspace, key)?;
        let found = self.snapshot.borrow_dependent().get_pinned_cf(family, key);
        let found = found.map_err(|error| database.failed("read", &error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn get_many(
        &self,
        keyspace: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        if keys.len() <= 1 || keys.iter().any(|key| long_keys::is_long(key)) {
            return keys.iter().map(|key| self.get(keyspace, key)).collect();
        }

        let database = self.database();
        let family = database.family(keyspace)?;
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot.borrow_dependent());
        options.fill_cache(database.caches_bulk_reads(Family::Keyspace(keyspace)));

        let mut values = Vec::with_capacity(keys.len());
        for batch in keys.chunks(MULTI_GET_KEYS) {
            // With `fill_cache` off, RocksDB does not cache index and filter blocks either, and
            // would load them again for each key. So read the first key of each batch with an
            // ordinary `get`, which caches them.
            values.push(self.get(keyspace, batch[0])?);

            let others = batch[1..].iter().copied();
            for found in database.rocks().batched_multi_get_cf_opt(family, others, false, &options)
            {
                let found = found.map_err(|error| database.failed("read", &error))?;
                values.push(found.map(|value| Bytes::copy_from_slice(&value)));
            }
        }
        Ok(values)
    }

    fn scan<'a>(
        &'a self,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        Box::new(KeyScan::new(self, keyspace, start, end, order))
    }

    fn cursor<'a>(
        &'a self,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        RocksCursor::open(self, keyspace, start, end)
    }

    fn disk_bytes(&self, keyspace: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        let database = self.database();
        let size = |family, start: &[u8], end: &[u8]| -> u64 {
            let Ok(family) = database.handle(family) else { return 0 };
            let ranges = [Range::new(start, end)];
            database.rocks().get_approximate_sizes_cf(family, &ranges).into_iter().sum()
        };

        let [first_tail, end_of_tails] = long_keys::tails_between(keyspace, start, end);
        size(Family::Keyspace(keyspace), start, end.unwrap_or(&LAST_KEY))
            + size(Family::Tails, &first_tail, &end_of_tails)
    }
}

/// Converts an error from an open database.
pub(super) fn failed(
    operation: &'static str,
    directory: &Path,
    error: &rocksdb::Error,
) -> StorageError {
    match error.kind() {
        ErrorKind::Corruption if !is_refused_access(error.as_ref()) => {
            corrupt(directory, error.as_ref())
        }
        ErrorKind::IOError if is_missing_file(error.as_ref()) => corrupt(directory, error.as_ref()),
        _ => bad_sector_in(directory, error.as_ref()).unwrap_or_else(|| {
            StorageError::io(operation, directory.display().to_string(), other(error))
        }),
    }
}

/// Looks for a bad sector in the file that a RocksDB error message names.
///
/// The message alone cannot identify a bad sector: it has no error number, and may stem from a
/// compaction that failed earlier. So the file is read again.
fn bad_sector_in(directory: &Path, message: &str) -> Option<StorageError> {
    let (_, rest) = message.split_once(&format!("{}/", directory.display()))?;
    // Never open RocksDB's `LOCK` file, because closing it again would release this process's lock.
    let name = rest.split([':', ' ']).next().filter(|name| *name != "LOCK")?;
    let path = directory.join(name);
    Some(StorageError::io("read", path.display().to_string(), find_bad_sector(&path)?))
}

/// Converts an error from opening an existing database. A missing file counts as corruption.
pub(super) fn failed_to_open(directory: &Path, error: &rocksdb::Error) -> StorageError {
    if error.kind() == ErrorKind::IOError && error.as_ref().contains("/LOCK: ") {
        return StorageError::Rejected {
            directory: directory.display().to_string(),
            why: "it is still open in this process: drop all views of it first".to_owned(),
        };
    }

    let missing = match error.kind() {
        ErrorKind::InvalidArgument => !is_refused_access(error.as_ref()),
        ErrorKind::IOError => error.as_ref().contains("No such file"),
        _ => false,
    };

    if missing { corrupt(directory, error.as_ref()) } else { failed("open", directory, error) }
}

/// Whether an error message says that an SST file or the `OPTIONS` file is missing. An open
/// database needs these files for reads and checkpoints.
fn is_missing_file(message: &str) -> bool {
    message.contains(".sst: No such file")
        || (message.contains("/OPTIONS-") && message.contains("No such file"))
}

/// Whether a message reports an operating system error other than a missing file.
///
/// RocksDB may report such an error as corruption. It must not be treated as damage, or hitting the
/// limit on open files or having wrong permissions would get a healthy member replaced.
fn is_refused_access(message: &str) -> bool {
    message.contains("IO error") && !message.contains("No such file")
}

/// Builds the error for a corrupt database.
pub(super) fn corrupt(directory: &Path, what: &str) -> StorageError {
    StorageError::Corrupt {
        file: directory.display().to_string(),
        offset: offset_in(what).unwrap_or(0),
        index: None,
        what: what.to_owned(),
        advice: StorageError::REPLACE_MEMBER,
    }
}

/// Builds the error for an invalid call.
pub(super) fn invalid_input(
    operation: &'static str,
    directory: &Path,
    what: String,
) -> StorageError {
    let source = io::Error::new(io::ErrorKind::InvalidInput, what);
    StorageError::io(operation, directory.display().to_string(), source)
}

fn other(error: &rocksdb::Error) -> io::Error {
    io::Error::other(error.as_ref().to_owned())
}

/// Extracts the offset of the corruption from a RocksDB error message, if it has one.
fn offset_in(message: &str) -> Option<u64> {
    let (_, rest) = message.split_once(" offset ")?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_corrupt_offset_is_parsed_from_the_message() {
        let message =
            "block checksum mismatch: stored = 1, computed = 2, in /s/000008.sst offset 77 size 63";
        let error = corrupt(Path::new("/s"), message);
        assert!(matches!(error, StorageError::Corrupt { offset: 77, .. }), "{error}");
        assert_eq!(offset_in("bad table magic number"), None);
    }

    #[test]
    fn only_a_missing_file_makes_an_error_of_the_system_damage() {
        let wrapped =
            |why| format!("Invalid argument: IO error: While open a file: CURRENT: {why}");
        assert!(is_refused_access(&wrapped("Too many open files")));
        assert!(is_refused_access(&wrapped("Permission denied")));
        assert!(!is_refused_access(&wrapped("No such file or directory")));
        assert!(!is_refused_access("Corruption: block checksum mismatch"));
    }
}
