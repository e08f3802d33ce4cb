//! An in-memory file system.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use balsa_panics::lock;

use crate::files::{File, Files, Lock};

/// [`Files`] in memory, for the snapshots of a node that has no disk. Syncs are no-ops, and the
/// contents are lost when the last clone is dropped.
#[derive(Clone, Default)]
pub struct MemoryFiles {
    root: Arc<Directory>,
}

impl MemoryFiles {
    /// Creates an empty directory.
    pub fn new() -> MemoryFiles {
        MemoryFiles::default()
    }

    fn find_dir(&self, path: &str) -> io::Result<Arc<Directory>> {
        let mut directory = self.root.clone();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            directory = directory.get(name)?.into_directory()?;
        }
        Ok(directory)
    }

    fn find_file(&self, path: &str) -> io::Result<Arc<MemoryFile>> {
        let (parent, name) = self.split(path)?;
        parent.get(name)?.into_file()
    }

    /// Splits a path into its parent directory and its last component.
    fn split<'a>(&self, path: &'a str) -> io::Result<(Arc<Directory>, &'a str)> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        if name.is_empty() {
            return Err(ErrorKind::InvalidInput.into());
        }
        Ok((self.find_dir(parent)?, name))
    }
}

impl fmt::Debug for MemoryFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryFiles").finish_non_exhaustive()
    }
}

impl Files for MemoryFiles {
    fn describe(&self, name: &str) -> String {
        format!("memory:{name}")
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let (parent, name) = self.split(name)?;
        let mut entries = lock(&parent.entries);
        if entries.contains_key(name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let file = Arc::new(MemoryFile::default());
        entries.insert(name.to_owned(), Entry::File(file.clone()));
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.find_file(name)?)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        if self.find_dir(name).is_ok() {
            return Ok(());
        }
        let (parent, name) = self.split(name)?;
        let mut entries = lock(&parent.entries);
        let entry = entries.entry(name.to_owned()).or_insert(Entry::Directory(Arc::default()));
        entry.clone().into_directory().map(drop)
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        self.create_dir(name)?;
        Ok(Arc::new(MemoryFiles { root: self.find_dir(name)? }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (parent, from) = self.split(from)?;
        let (target_parent, to) = self.split(to)?;
        if !Arc::ptr_eq(&parent, &target_parent) {
            return Err(io::Error::other("cannot rename across directories"));
        }

        let mut entries = lock(&parent.entries);
        if let Some(Entry::Directory(target)) = entries.get(to) {
            target.check_empty()?;
        }

        let entry = entries.remove(from).ok_or(ErrorKind::NotFound)?;
        entries.insert(to.to_owned(), entry);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let (parent, name) = self.split(name)?;
        parent.get(name)?.into_file()?;
        lock(&parent.entries).remove(name);
        Ok(())
    }

    fn remove_dir(&self, name: &str) -> io::Result<()> {
        let (parent, name) = self.split(name)?;
        parent.get(name)?.into_directory()?.check_empty()?;
        lock(&parent.entries).remove(name);
        Ok(())
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        Ok(Arc::ptr_eq(&self.find_file(one)?, &self.find_file(other)?))
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        self.find_dir(name).map(drop)
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        let directory = self.find_dir(name)?;
        Ok(lock(&directory.entries).keys().cloned().collect())
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let (parent, name) = self.split(name)?;
        if !lock(&parent.locks).insert(name.to_owned()) {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemoryLock { parent, name: name.to_owned() }))
    }

    fn real_path(&self, _name: &str) -> Option<PathBuf> {
        None
    }
}

#[derive(Default)]
struct Directory {
    entries: Mutex<BTreeMap<String, Entry>>,
    locks: Mutex<BTreeSet<String>>,
}

impl Directory {
    fn get(&self, name: &str) -> io::Result<Entry> {
        Ok(lock(&self.entries).get(name).cloned().ok_or(ErrorKind::NotFound)?)
    }

    fn check_empty(&self) -> io::Result<()> {
        let is_empty = lock(&self.entries).is_empty();
        if is_empty { Ok(()) } else { Err(ErrorKind::DirectoryNotEmpty.into()) }
    }
}

#[derive(Clone)]
enum Entry {
    File(Arc<MemoryFile>),
    Directory(Arc<Directory>),
}

impl Entry {
    fn into_file(self) -> io::Result<Arc<MemoryFile>> {
        match self {
            Entry::File(file) => Ok(file),
            Entry::Directory(_) => Err(ErrorKind::IsADirectory.into()),
        }
    }

    fn into_directory(self) -> io::Result<Arc<Directory>> {
        match self {
            Entry::Directory(directory) => Ok(directory),
            Entry::File(_) => Err(ErrorKind::NotADirectory.into()),
        }
    }
}

#[derive(Default)]
struct MemoryFile {
    bytes: Mutex<Vec<u8>>,
}

impl File for MemoryFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let bytes = lock(&self.bytes);
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        into.copy_from_slice(rest.get(..into.len()).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.preallocate(offset + bytes.len() as u64)?;
        lock(&self.bytes)[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        let mut bytes = lock(&self.bytes);
        let length = bytes.len().max(length as usize);
        bytes.resize(length, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(lock(&self.bytes).len() as u64)
    }
}

struct MemoryLock {
    parent: Arc<Directory>,
    name: String,
}

impl Lock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        lock(&self.parent.locks).remove(&self.name);
    }
}
