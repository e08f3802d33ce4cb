//! Creates a database from a snapshot, and reads RocksDB snapshots for the in-memory store.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::checkpoint::CURRENT;
use super::database::{Database, RocksView, check_families, invalid_input};
use super::directory::{self, Directory, failed};
use super::options::{RocksOptions, StoreOptions};
use crate::dump;
use crate::error::StorageError;
use crate::snapshot_store::{Chunk, SnapshotSource};
use crate::state_store::{Keyspace, Mutation, Order, StateView};

/// How many bytes are read from the snapshot at a time.
const CHUNK_BYTES: usize = 1024 * 1024;

/// The number of records in a batch.
const BATCH_RECORDS: usize = 1024;

/// The block cache size for a single scan of a whole database, in bytes.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// Creates a database in a new directory from a snapshot's files. On return, the contents of the
/// directory are durable, but its parent directory has not been synced.
///
/// Every file is read to verify its checksum. SST files are immutable, so they are hard-linked;
/// other files are copied. The records of a dump are written to a new database.
pub(super) fn create_from_snapshot(
    snapshot: &mut dyn SnapshotSource,
    target: PathBuf,
    names: &Arc<Vec<String>>,
    setup: &StoreOptions,
) -> Result<Directory, StorageError> {
    fs::create_dir(&target).map_err(|error| failed("create", &target, error))?;
    let target = Directory::temporary(target);
    let mut complete = false;
    let mut unfinished_file = None;

    while let Some(chunk) = snapshot.next_chunk(CHUNK_BYTES)? {
        if chunk.file == dump::FILE {
            // Compact while the records are written. Compacting all files at once later would need
            // space for the whole state.
            let setup = setup.with_compactions();
            let database = Database::create(target.path().to_owned(), names, &setup)?;
            fill_from_dump(&Arc::new(database), chunk, snapshot)?;
            complete = true;
            break;
        }

        let path = target_path(target.path(), &chunk.file)?;
        let source_dir = snapshot.directory().filter(|_| chunk.file.ends_with(".sst"));
        if let Some(source_dir) = source_dir {
            if chunk.ends_file {
                directory::link(&source_dir.join(&chunk.file), &path)?;
            }
            continue;
        }

        let write = |file: &mut File| {
            file.write_all(&chunk.bytes)?;
            if chunk.ends_file { file.sync_all() } else { Ok(()) }
        };

        let failed = |error| failed("write", &path, error);
        let mut file = match unfinished_file.take() {
            Some(file) => file,
            None => new_file(&path).map_err(failed)?,
        };

        write(&mut file).map_err(failed)?;
        unfinished_file = Some(file).filter(|_| !chunk.ends_file);
        complete |= chunk.file == CURRENT;
    }

    if !complete {
        let what = "it was written by another kind of store".to_owned();
        return Err(invalid_input("install a snapshot into", target.path(), what));
    }

    directory::sync(target.path())?;
    Ok(target)
}

/// Reads some keyspaces of the database in a snapshot's directory, and passes their records to
/// `take` in batches.
pub(crate) fn read_snapshot(
    directory: &Path,
    names: &[String],
    is_wanted: &dyn Fn(Keyspace) -> bool,
    take: &mut dyn FnMut(Vec<Mutation>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    check_families(directory, names)?;
    let options = RocksOptions { block_cache_bytes: CACHE_BYTES, ..RocksOptions::default() };
    let names = Arc::new(names.to_vec());
    let directory = Directory::new(directory.to_owned());
    let database = Database::open_read_only(directory, &names, &StoreOptions::new(options))?;
    let view = RocksView::new(Arc::new(database));

    let keyspaces = (0..names.len()).map(|keyspace| Keyspace(keyspace as u8));
    for keyspace in keyspaces.filter(|keyspace| is_wanted(*keyspace)) {
        let mut batch = Vec::new();
        for row in view.scan(keyspace, &[], None, Order::Ascending) {
            let (key, value) = row?;
            batch.push(Mutation::Put(keyspace, key, value));
            if batch.len() == BATCH_RECORDS {
                take(std::mem::take(&mut batch))?;
            }
        }
        take(batch)?;
    }

    Ok(())
}

/// Durably writes the records of a dump (a snapshot of an in-memory state) to a new database.
fn fill_from_dump(
    database: &Arc<Database>,
    first: Chunk,
    snapshot: &mut dyn SnapshotSource,
) -> Result<(), StorageError> {
    let mut commit = |batch: Vec<Mutation>| database.commit(batch);
    dump::read_records(&database.names, first, snapshot, &mut commit)?;
    database.flush(true)?;
    database.wait_for_compactions()
}

fn new_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).open(path)
}

/// The destination path of a snapshot file.
fn target_path(target: &Path, name: &str) -> Result<PathBuf, StorageError> {
    if name.is_empty() || name.contains(['/', '\\', '\0']) || name == "." || name == ".." {
        let what = format!("the snapshot has the invalid file name {name:?}");
        return Err(invalid_input("install a snapshot into", target, what));
    }
    Ok(target.join(name))
}
