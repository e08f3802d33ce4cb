//! Reads the state of a stopped member without changing it. This also works on a copy of the
//! directory that was made while the member was running.
//!
//! Copying a running member's directory is not atomic: the copy tool lists the files first and
//! reads RocksDB's manifest later. If RocksDB flushes or compacts in between, the manifest names
//! SST files that the copy lacks.
//!
//! The copy may still hold an older state. RocksDB must be able to recover from a crash at any
//! point, so each prefix of the manifest describes the exact state after some commit. This module
//! finds the longest prefix whose SST files all exist, and opens it in a temporary directory with
//! symlinks to those files.
//!
//! An SST file that RocksDB deleted before it was copied may still exist under the same name in a
//! snapshot. RocksDB verifies that it is the same file, using a unique id in the manifest.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{self, Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::SnapshotMeta;

use super::checkpoint::CURRENT;
use super::database::{self, Database, RocksView, corrupt};
use super::database_dir;
use super::directory::{self, Directory, failed};
use super::manifest::records;
use super::options::{RocksOptions, StoreOptions};
use super::pointer::Pointer;
use crate::error::StorageError;
use crate::files::ReadOnlyFiles;
use crate::snapshot_store::{Chunk, SnapshotSource};
use crate::state_store::StateView;

/// How many prefixes of the manifest are tried. A flush adds one record for each keyspace.
const MAX_PREFIXES: usize = 512;

/// A read-only state, opened from the directory of a [`RocksState`](super::RocksState) that is not
/// in use. It is the newest state whose files are all present.
pub struct StoppedState {
    database: Arc<Database>,
    /// The name and the length of each file of the state.
    files: Vec<(String, u64)>,
    /// Declared after `database`, so that it is removed after the database is closed.
    temporary: Directory,
}

impl StoppedState {
    /// Opens the state in `directory`. Returns `None` if the directory has no state.
    ///
    /// Missing SST files are looked for in the subdirectories of `snapshots`. The state is opened
    /// through symlinks in the directory `temporary`, which is created here and removed on drop.
    /// Damage within an SST file shows only when the file is read.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if no state can be assembled from the available files,
    /// [`StorageError::Rejected`] if the state has different keyspaces, and [`StorageError::Io`] if
    /// an I/O operation fails.
    pub fn open(
        directory: &Path,
        snapshots: &Path,
        keyspaces: &[&str],
        temporary: PathBuf,
    ) -> Result<Option<StoppedState>, StorageError> {
        let Some(pointer) = Pointer::read(&ReadOnlyFiles::new(directory))? else { return Ok(None) };
        let source = database_dir(directory, pointer.database);
        let read = |name: &str| {
            let path = source.join(name);
            fs::read(&path).map_err(|error| failed("read", &path, error))
        };

        let names = directory::list(&source)?;
        let current = read(CURRENT)?;
        let manifest_name = names.iter().find(|name| name.as_bytes() == current.trim_ascii_end());
        let manifest_name = manifest_name.ok_or_else(|| corrupt(&source, "it has no manifest"))?;
        let manifest = read(manifest_name)?;

        fs::create_dir(&temporary).map_err(|error| failed("create", &temporary, error))?;
        let temporary = Directory::temporary(temporary);
        let mut links = files_in_snapshots(snapshots);
        links.extend(names.iter().map(|name| (name.clone(), source.join(name))));
        links.retain(|name, _| name.ends_with(".sst") || name == CURRENT);
        for (name, target) in links {
            let link = temporary.path().join(name);
            let linked = path::absolute(target).and_then(|target| symlink(target, &link));
            linked.map_err(|error| failed("create", &link, error))?;
        }

        let keyspaces = Arc::new(keyspaces.iter().map(|name| (*name).to_owned()).collect());
        let setup = StoreOptions::new(RocksOptions::default());
        let path = temporary.path().join(manifest_name);
        for record in records(&manifest).into_iter().rev().take(MAX_PREFIXES) {
            let length = record.end.min(manifest.len());
            fs::write(&path, &manifest[..length]).map_err(|error| failed("write", &path, error))?;
            let directory = Directory::new(temporary.path().to_owned());
            let database = match Database::open_read_only(directory, &keyspaces, &setup) {
                Err(StorageError::Corrupt { .. }) => continue,
                opened => Arc::new(opened?),
            };

            let Some(mut files) = complete_tables(&database)? else { continue };
            // This prefix is from before the first flush. It describes an empty state, which is of
            // no use.
            if files.is_empty() && length < manifest.len() {
                break;
            }
            files.push((manifest_name.clone(), length as u64));
            files.push((CURRENT.to_owned(), current.len() as u64));
            return Ok(Some(StoppedState { database, files, temporary }));
        }
        Err(corrupt(&source, "its manifest is damaged, or its SST files are missing or damaged"))
    }

    /// Returns a view of the state. Drop the view before the `StoppedState`.
    pub fn view(&self) -> Arc<dyn StateView> {
        Arc::new(RocksView::new(Arc::clone(&self.database)))
    }

    /// Converts the state into a snapshot. `meta` is the position and the membership of the state,
    /// which the caller must first read from [`StoppedState::view`].
    pub fn into_snapshot(self, meta: SnapshotMeta) -> Box<dyn SnapshotSource> {
        Box::new(StateSource { state: self, meta, file_index: 0, offset: 0 })
    }
}

impl fmt::Debug for StoppedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedState").field("files", &self.files).finish_non_exhaustive()
    }
}

/// Reads the files of a state, one after another.
struct StateSource {
    state: StoppedState,
    meta: SnapshotMeta,
    file_index: usize,
    offset: u64,
}

impl SnapshotSource for StateSource {
    fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    fn size_bytes(&self) -> u64 {
        self.state.files.iter().map(|(_, length)| length).sum()
    }

    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError> {
        let Some((name, length)) = self.state.files.get(self.file_index) else { return Ok(None) };
        let path = self.state.temporary.path().join(name);
        let offset = self.offset;
        let mut bytes = vec![0; (length - offset).min(max_bytes.max(1) as u64) as usize];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, offset));
        read.map_err(|error| failed("read", &path, error))?;

        self.offset += bytes.len() as u64;
        let ends_file = self.offset == *length;
        if ends_file {
            self.file_index += 1;
            self.offset = 0;
        }
        let ends_snapshot = self.file_index == self.state.files.len();
        Ok(Some(Chunk::new(name, offset, bytes.into(), ends_file, ends_snapshot)))
    }

    /// Always `None`, so that the member's files are copied and not linked.
    fn directory(&self) -> Option<PathBuf> {
        None
    }
}

/// Maps the name of each file in any snapshot to its path. Directories that cannot be listed are
/// skipped.
fn files_in_snapshots(snapshots: &Path) -> BTreeMap<String, PathBuf> {
    let mut files = BTreeMap::new();
    for snapshot in directory::list(snapshots).unwrap_or_default() {
        let snapshot = snapshots.join(snapshot);
        for name in directory::list(&snapshot).unwrap_or_default() {
            files.insert(name.clone(), snapshot.join(name));
        }
    }
    files
}

/// Returns the names and lengths of a database's SST files, or `None` if a file is missing or only
/// partly copied. Opening the database does not check this, because RocksDB opens most files
/// lazily.
fn complete_tables(database: &Database) -> Result<Option<Vec<(String, u64)>>, StorageError> {
    let directory = database.directory();
    let live = database.rocks().live_files();
    let live = live.map_err(|error| database::failed("query", directory, &error))?;
    let tables = live.iter().map(|file| {
        let name = file.name.trim_start_matches('/');
        let length = fs::metadata(directory.join(name)).ok()?.len();
        (length == file.size as u64).then(|| (name.to_owned(), length))
    });
    Ok(tables.collect())
}
