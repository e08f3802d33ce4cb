//! Tracks the snapshots in the directory and removes obsolete ones.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{NodeId, SnapshotMeta, TransferId};

use super::manifest::Manifest;
use crate::error::StorageError;
use crate::files::{Files, Lock};

const OWN: &str = "own-";
const UNFINISHED: &str = "new-";
const REMOVED: &str = "old-";

/// A complete snapshot. Its files are kept while a reader holds a reference to it.
pub(super) struct StoredSnapshot {
    pub(super) manifest: Manifest,
    /// The name of the directory. It changes when the snapshot is promoted.
    directory: Mutex<String>,
}

impl StoredSnapshot {
    pub(super) fn directory(&self) -> String {
        lock(&self.directory).clone()
    }

    fn set_dir(&self, name: String) {
        *lock(&self.directory) = name;
    }
}

/// A snapshot, or why it cannot be read.
type LoadedSnapshot = Result<StoredSnapshot, StorageError>;

/// The store's directory and the snapshots in it. Shared by the store, its writers and its readers.
pub(super) struct Registry {
    pub(super) files: Arc<dyn Files>,
    _lock: Box<dyn Lock>,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    /// The number to put into the name of the next snapshot directory.
    next_number: u64,
    /// The local snapshots by index and directory number. The last one is the newest.
    own: BTreeMap<(u64, u64), Arc<StoredSnapshot>>,
    received: BTreeMap<(NodeId, TransferId), Arc<StoredSnapshot>>,
    /// Snapshots to remove once they have no readers.
    replaced: Vec<Arc<StoredSnapshot>>,
    /// The directories of damaged snapshots. They are kept until a new snapshot is complete.
    damaged: Vec<String>,
}

impl Contents {
    /// Marks all local snapshots except the newest for removal. Their hard links would otherwise
    /// keep files on disk that the state no longer needs.
    fn replace_older(&mut self) {
        while self.own.len() > 1 {
            let oldest = self.own.pop_first().map(|(_, stored)| stored);
            self.replaced.extend(oldest);
        }
    }
}

/// The names of the directories that hold no usable snapshot.
#[derive(Default)]
pub(super) struct StaleDirectories {
    /// Snapshots that were being written, received or removed.
    incomplete: Vec<String>,
    /// Corrupt snapshots that are older than the newest one.
    damaged: Vec<String>,
}

impl Registry {
    /// Loads the snapshots in a directory. Removes incomplete snapshots, and received snapshots
    /// that were not promoted.
    pub(super) fn open(
        files: Arc<dyn Files>,
        lock: Box<dyn Lock>,
        accepts_damage: bool,
    ) -> Result<Registry, StorageError> {
        let (registry, leftovers) = Registry::load(files, lock, accepts_damage)?;
        let files = &*registry.files;
        for name in &leftovers.incomplete {
            remove_dir(files, name)?;
        }

        // The previous process may have renamed a directory without syncing.
        files.sync_dir("").map_err(|error| StorageError::io("sync", files.describe(""), error))?;
        for name in &leftovers.damaged {
            registry.remove(name)?;
        }

        registry.contents().replace_older();
        registry.remove_unused()?;
        Ok(registry)
    }

    /// The part of [`Registry::open`] that only reads.
    pub(super) fn load(
        files: Arc<dyn Files>,
        lock: Box<dyn Lock>,
        accepts_damage: bool,
    ) -> Result<(Registry, StaleDirectories), StorageError> {
        let failed = |error| StorageError::io("list", files.describe(""), error);
        let mut contents = Contents::default();
        let mut leftovers = StaleDirectories::default();
        let mut damaged = Vec::new();

        for name in files.list("").map_err(failed)? {
            if let Some(number) = parse_number(&name, OWN) {
                contents.next_number = contents.next_number.max(number + 1);
                let manifest = match Manifest::read(&*files, &name) {
                    Ok(manifest) => manifest,
                    Err(error @ StorageError::Corrupt { .. }) => {
                        damaged.push((number, name, error));
                        continue;
                    }
                    Err(error) => return Err(error),
                };

                let key = (manifest.meta.position.index.0, number);
                let stored = StoredSnapshot { manifest, directory: Mutex::new(name) };
                contents.own.insert(key, Arc::new(stored));
            } else if name.starts_with(UNFINISHED) || name.starts_with(REMOVED) {
                leftovers.incomplete.push(name);
            }
        }

        let newest = contents.own.keys().map(|(_, number)| *number).max();
        for (number, name, error) in damaged {
            // A corrupt snapshot is an error only if it is the newest.
            if newest > Some(number) {
                leftovers.damaged.push(name);
            } else if accepts_damage {
                contents.damaged.push(name);
            } else {
                return Err(error);
            }
        }

        Ok((Registry { files, _lock: lock, contents: Mutex::new(contents) }, leftovers))
    }

    /// Finds every complete snapshot without changing anything, including snapshots that were being
    /// renamed or removed. A local snapshot that cannot be read is listed as an error.
    pub(super) fn load_all(
        files: Arc<dyn Files>,
        lock: Box<dyn Lock>,
    ) -> Result<(Registry, Vec<LoadedSnapshot>), StorageError> {
        let failed = |error| StorageError::io("list", files.describe(""), error);
        let mut snapshots = Vec::new();
        for name in files.list("").map_err(failed)? {
            let manifest = Manifest::read(&*files, &name);
            if manifest.is_ok() || name.starts_with(OWN) {
                let directory = Mutex::new(name);
                snapshots.push(manifest.map(|manifest| StoredSnapshot { manifest, directory }));
            }
        }
        Ok((Registry { files, _lock: lock, contents: Mutex::default() }, snapshots))
    }

    pub(super) fn newest(&self) -> Option<Arc<StoredSnapshot>> {
        self.contents().own.values().next_back().cloned()
    }

    /// The directory of a damaged snapshot that is newer than all intact ones.
    pub(super) fn damaged(&self) -> Option<String> {
        self.contents().damaged.last().cloned()
    }

    pub(super) fn received(&self, from: NodeId, id: TransferId) -> Option<Arc<StoredSnapshot>> {
        self.contents().received.get(&(from, id)).cloned()
    }

    /// Creates the directory of a new snapshot.
    pub(super) fn new_dir(&self) -> Result<String, StorageError> {
        let number = self.next_number();
        let name = format!("{UNFINISHED}{number:016x}");
        let failed = |error| StorageError::io("create", self.files.describe(&name), error);
        self.files.create_dir(&name).map_err(failed)?;
        Ok(name)
    }

    /// Makes a finished directory the newest local snapshot.
    pub(super) fn add_local(
        &self,
        directory: &str,
        manifest: Manifest,
    ) -> Result<(), StorageError> {
        let stored = StoredSnapshot { manifest, directory: Mutex::new(directory.to_owned()) };
        self.make_newest(Arc::new(stored))?;
        self.remove_unused()
    }

    /// Adds a finished directory as a received snapshot. It keeps its name until it is promoted.
    pub(super) fn add_received(
        &self,
        from: NodeId,
        id: TransferId,
        directory: String,
        manifest: Manifest,
    ) {
        let stored = Arc::new(StoredSnapshot { manifest, directory: Mutex::new(directory) });
        self.contents().received.insert((from, id), stored);
    }

    /// Makes a received snapshot the newest local one. Removing the previous snapshot's files can
    /// be slow, so it is left to the next [`Registry::remove_unused`].
    pub(super) fn promote(&self, from: NodeId, id: TransferId) -> Result<(), StorageError> {
        let stored = self.contents().received.remove(&(from, id));
        self.make_newest(stored.ok_or_else(|| missing(from, id))?)
    }

    /// Drops the received snapshots for which `drops` is true.
    pub(super) fn drop_received(
        &self,
        drops: impl Fn(NodeId, TransferId) -> bool,
    ) -> Result<(), StorageError> {
        let mut contents = self.contents();
        let keys: Vec<_> =
            contents.received.keys().filter(|key| drops(key.0, key.1)).copied().collect();
        for key in keys {
            let dropped = contents.received.remove(&key);
            contents.replaced.extend(dropped);
        }
        drop(contents);
        self.remove_unused()
    }

    /// The OS path of `name`.
    pub(super) fn real_path(&self, name: &str) -> Option<PathBuf> {
        self.files.real_path(name)
    }

    fn make_newest(&self, stored: Arc<StoredSnapshot>) -> Result<(), StorageError> {
        let number = self.next_number();
        let name = format!("{OWN}{number:016x}");
        self.rename(&stored.directory(), &name)?;
        stored.set_dir(name);
        let index = stored.manifest.meta.position.index.0;
        let mut contents = self.contents();
        contents.own.insert((index, number), stored);
        contents.replace_older();
        for name in std::mem::take(&mut contents.damaged) {
            let manifest = Manifest { meta: SnapshotMeta::default(), files: Vec::new() };
            contents
                .replaced
                .push(Arc::new(StoredSnapshot { manifest, directory: Mutex::new(name) }));
        }
        Ok(())
    }

    /// Removes the replaced snapshots that have no readers.
    pub(super) fn remove_unused(&self) -> Result<(), StorageError> {
        let mut contents = self.contents();
        let (in_use, unused): (Vec<_>, Vec<_>) = std::mem::take(&mut contents.replaced)
            .into_iter()
            .partition(|stored| Arc::strong_count(stored) > 1);
        contents.replaced = in_use;
        drop(contents);
        for stored in unused {
            // The directory may be gone already: its loss may be why the snapshot was replaced.
            if self.files.exists(&stored.directory()).unwrap_or(true) {
                self.remove(&stored.directory())?;
            }
        }
        Ok(())
    }

    /// Removes a snapshot's directory. It is durably renamed first, so that a crash never leaves an
    /// incomplete snapshot under a valid name.
    pub(super) fn remove(&self, directory: &str) -> Result<(), StorageError> {
        let name = format!("{REMOVED}{directory}");
        self.rename(directory, &name)?;
        remove_dir(&*self.files, &name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), StorageError> {
        let failed = |error| StorageError::io("rename", self.files.describe(from), error);
        self.files.rename(from, to).map_err(failed)?;
        self.files.sync_dir("").map_err(failed)
    }

    fn next_number(&self) -> u64 {
        let mut contents = self.contents();
        contents.next_number += 1;
        contents.next_number - 1
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        lock(&self.contents)
    }
}

pub(super) fn missing(from: NodeId, id: TransferId) -> StorageError {
    StorageError::Missing { what: format!("snapshot {id} of {from:x}") }
}

fn parse_number(name: &str, prefix: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok()
}

fn remove_dir(files: &dyn Files, directory: &str) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("remove", files.describe(directory), error);
    for name in files.list(directory).map_err(failed)? {
        files.remove(&format!("{directory}/{name}")).map_err(failed)?;
    }
    files.remove_dir(directory).map_err(failed)
}
