//! A simulated file system that loses unsynced data.
//!
//! [`SimFiles::restart`] simulates a process restart. It returns the files for the next process,
//! and all older handles fail from then on. What the next process sees depends on the [`Outage`]. A
//! killed process loses nothing that it wrote. After a power loss, unsynced changes may be missing:
//!
//! - In a file, the latest writes to each 512-byte sector may be lost, and the first lost write may
//!   be torn. A change of length may be lost too.
//! - In a directory, any creation, rename or removal may be lost.
//!
//! The outcome is determined by the seed and the preceding operations.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use super::sim_disk::{Failure, Outage, SimCounters, SimDisk, Tampering};
use crate::files::{DiskSpace, File, FileStatus, FileTimes, Files, Lock};

/// One process's view of a simulated disk. Clones share the disk.
#[derive(Clone)]
pub struct SimFiles {
    disk: Arc<Mutex<SimDisk>>,
    root: String,
    /// The number of restarts before this process. Calls from earlier processes fail.
    incarnation: u64,
}

impl SimFiles {
    /// An empty disk.
    pub fn new(seed: u64) -> SimFiles {
        SimFiles {
            disk: Arc::new(Mutex::new(SimDisk::new(seed))),
            root: String::new(),
            incarnation: 0,
        }
    }

    /// The disk's counters, summed over all processes.
    pub fn counters(&self) -> SimCounters {
        self.disk().counters()
    }

    /// Schedules a crash at the given operation (see [`SimCounters::operations`]). That operation
    /// returns an error, though it may still take effect. All later operations fail until
    /// [`SimFiles::restart`]. `None` cancels the crash.
    pub fn crash_at(&self, operation: Option<u64>) {
        self.disk().schedule_crash(operation);
    }

    /// Makes the given operation fail. A restart cancels the fault.
    pub fn fail_at(&self, operation: u64, failure: Failure) {
        self.disk().schedule_failure(operation, failure);
    }

    /// Makes the given read (see [`SimCounters::reads`]) fail. A restart cancels the fault.
    pub fn fail_read_at(&self, read: u64) {
        self.disk().schedule_read_failure(read);
    }

    /// Makes the given call (see [`SimCounters::calls`]) fail once, whatever kind of call it is. A
    /// restart cancels the fault.
    pub fn fail_call_at(&self, call: u64) {
        self.disk().schedule_call_failure(call);
    }

    /// Limits the total size of all files. Writes beyond the limit fail, and [`Files::disk_space`]
    /// reports it as the size of the disk.
    pub fn limit_space(&self, bytes: Option<u64>) {
        self.disk().limit_space(bytes);
    }

    /// The total size of all files, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.disk().used()
    }

    /// Crashes the machine now.
    pub fn crash(&self) {
        self.disk().crash();
    }

    /// Whether the machine has crashed and has not been restarted.
    pub fn is_down(&self) -> bool {
        self.disk().has_crashed()
    }

    /// Ends the process and returns the files for the next one. Releases locks, cancels scheduled
    /// faults, and invalidates all older handles.
    pub fn restart(&self, outage: Outage) -> SimFiles {
        let mut disk = self.disk();
        disk.restart(outage);
        SimFiles {
            disk: self.disk.clone(),
            root: self.root.clone(),
            incarnation: disk.incarnation(),
        }
    }

    /// Returns an independent copy of the whole disk, including its locks and its unsynced data. To
    /// use the copy as a new process would, call [`SimFiles::restart`] on it.
    pub fn fork(&self) -> SimFiles {
        let disk = self.disk().clone();
        let incarnation = disk.incarnation();
        SimFiles { disk: Arc::new(Mutex::new(disk)), root: self.root.clone(), incarnation }
    }

    /// The contents of a file, as a process would read them now.
    ///
    /// # Errors
    ///
    /// If there is no such file.
    pub fn contents(&self, name: &str) -> io::Result<Vec<u8>> {
        self.disk().contents(&self.path(name))
    }

    /// Overwrites the durable bytes of a file, to simulate corruption.
    ///
    /// # Errors
    ///
    /// If there is no such file.
    pub fn damage(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk().damage(&self.path(name), offset, bytes)
    }

    /// Changes a file as another program would, while a process may have it open. The change is
    /// durable at once, and is not subject to scheduled faults.
    ///
    /// # Errors
    ///
    /// If there is no such file. For [`Tampering::Replace`], only its directory must exist.
    pub fn tamper(&self, name: &str, tampering: Tampering) -> io::Result<()> {
        self.disk().tamper(&self.path(name), tampering)
    }

    /// Locks the disk. A poisoned lock is ignored, because a panic ends the simulation anyway.
    fn disk(&self) -> MutexGuard<'_, SimDisk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, name: &str) -> String {
        match (self.root.is_empty(), name.is_empty()) {
            (true, _) => name.to_owned(),
            (false, true) => self.root.clone(),
            (false, false) => [&self.root, "/", name].concat(),
        }
    }

    fn handle(&self, inode: u64) -> Arc<dyn File> {
        Arc::new(SimFile { files: self.clone(), inode })
    }
}

impl fmt::Debug for SimFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimFiles")
            .field("root", &self.root)
            .field("incarnation", &self.incarnation)
            .finish_non_exhaustive()
    }
}

impl Files for SimFiles {
    fn describe(&self, name: &str) -> String {
        format!("sim:{}", self.path(name))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let inode = self.disk().create(self.incarnation, &self.path(name))?;
        Ok(self.handle(inode))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let inode = self.disk().open(self.incarnation, &self.path(name))?;
        Ok(self.handle(inode))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.disk().create_dir(self.incarnation, &self.path(name))
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        self.create_dir(name)?;
        let path = self.path(name);
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        self.disk().sync_dir(self.incarnation, parent)?;
        Ok(Arc::new(SimFiles {
            disk: self.disk.clone(),
            root: path,
            incarnation: self.incarnation,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk().rename(self.incarnation, &self.path(from), &self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk().remove(self.incarnation, &self.path(name))
    }

    fn remove_dir(&self, name: &str) -> io::Result<()> {
        self.disk().remove_dir(self.incarnation, &self.path(name))
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        self.disk().is_same_file(self.incarnation, &self.path(one), &self.path(other))
    }

    fn status(&self, name: &str) -> io::Result<Option<FileStatus>> {
        self.disk().status(self.incarnation, &self.path(name)).map(Some)
    }

    fn disk_space(&self, _name: &str) -> io::Result<Option<DiskSpace>> {
        Ok(self.disk().space())
    }

    fn times(&self, name: &str) -> io::Result<FileTimes> {
        let birth = self.disk().birth(self.incarnation, &self.path(name))?;
        Ok(FileTimes { created: Some(UNIX_EPOCH + Duration::from_nanos(birth)), modified: None })
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        self.disk().sync_dir(self.incarnation, &self.path(name))
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        self.disk().list(self.incarnation, &self.path(name))
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let path = self.path(name);
        self.disk().lock(self.incarnation, &path)?;
        Ok(Box::new(SimLock { files: self.clone(), path }))
    }

    fn real_path(&self, _name: &str) -> Option<PathBuf> {
        None
    }
}

struct SimFile {
    files: SimFiles,
    inode: u64,
}

impl File for SimFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.files.disk().read(self.files.incarnation, self.inode, offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.files.disk().write(self.files.incarnation, self.inode, offset, bytes)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.files.disk().preallocate(self.files.incarnation, self.inode, length)
    }

    fn sync(&self) -> io::Result<()> {
        self.files.disk().sync(self.files.incarnation, self.inode)
    }

    fn length(&self) -> io::Result<u64> {
        self.files.disk().length(self.files.incarnation, self.inode)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.files.disk().close(self.files.incarnation, self.inode);
    }
}

struct SimLock {
    files: SimFiles,
    path: String,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.files.disk().unlock(self.files.incarnation, &self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_data_survives_and_the_rest_may_not() {
        let mut lost = 0;
        let mut kept = 0;
        let mut torn = 0;
        for seed in 0..200 {
            let files = SimFiles::new(seed);
            let file = files.create("file").unwrap();
            file.preallocate(2_048).unwrap();
            file.write_at(0, &[1; 1_024]).unwrap();
            file.sync().unwrap();
            files.sync_dir("").unwrap();
            file.write_at(512, &[2; 1_024]).unwrap();
            let files = files.restart(Outage::PowerLoss);
            let found = files.contents("file").unwrap();
            assert_eq!(found.len(), 2_048, "seed {seed}: the length was synced");
            assert_eq!(found[..512], [1; 512], "seed {seed}: synced and not written again");
            assert_eq!(found[1_536..], [0; 512], "seed {seed}: never written");
            match found[512..1_536].iter().filter(|byte| **byte == 2).count() {
                0 => lost += 1,
                1_024 => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(lost > 20 && kept > 20 && torn > 20, "lost {lost} kept {kept} torn {torn}");
    }

    #[test]
    fn unsynced_names_may_be_lost_and_a_kill_loses_nothing() {
        let mut lost = 0;
        let mut kept = 0;
        for seed in 0..100 {
            let files = SimFiles::new(seed);
            files.create("one").unwrap();
            let files = files.restart(Outage::Kill);
            assert_eq!(files.list("").unwrap(), ["one"], "seed {seed}");
            match files.restart(Outage::PowerLoss).list("").unwrap().len() {
                0 => lost += 1,
                _ => kept += 1,
            }
        }
        assert!(lost > 20 && kept > 20, "lost {lost} kept {kept}");
    }

    #[test]
    fn an_injected_error_fails_one_operation_and_a_crash_fails_all() {
        let files = SimFiles::new(1);
        let file = files.create("file").unwrap();
        let now = files.counters().operations;
        files.fail_at(now + 1, Failure::NoSpace);
        assert_eq!(file.write_at(0, b"x").unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.write_at(0, b"x").unwrap();
        files.crash_at(Some(now + 4));
        file.sync().unwrap();
        file.write_at(1, b"y").unwrap_err();
        file.sync().unwrap_err();
        files.list("").unwrap_err();
        assert!(files.is_down());
        let next = files.restart(Outage::Kill);
        assert_eq!(next.contents("file").unwrap(), b"xy");
        file.write_at(0, b"z").unwrap_err();
    }

    #[test]
    fn an_injected_read_error_fails_one_read() {
        let files = SimFiles::new(1);
        let file = files.create("file").unwrap();
        file.write_at(0, b"x").unwrap();
        files.fail_read_at(files.counters().reads + 2);
        let mut read = [0];
        file.read_at(0, &mut read).unwrap();
        file.read_at(0, &mut read).unwrap_err();
        file.read_at(0, &mut read).unwrap();
        files.fail_read_at(files.counters().reads + 1);
        let next = files.restart(Outage::Kill);
        next.open("file").unwrap().read_at(0, &mut read).unwrap();
        assert_eq!(&read, b"x");
    }

    #[test]
    fn a_sync_after_a_failed_one_may_lose_data() {
        let lost = (0..50).filter(|seed| {
            let files = SimFiles::new(*seed);
            let file = files.create("file").unwrap();
            files.sync_dir("").unwrap();
            file.write_at(0, b"x").unwrap();
            files.fail_at(files.counters().operations + 1, Failure::Device);
            file.sync().unwrap_err();
            file.sync().unwrap();
            files.restart(Outage::PowerLoss).contents("file").unwrap().is_empty()
        });
        assert!(lost.count() > 5);
    }

    #[test]
    fn a_removed_file_is_readable_while_it_is_open() {
        let files = SimFiles::new(1);
        let file = files.create("file").unwrap();
        file.write_at(0, b"x").unwrap();
        files.remove("file").unwrap();
        files.sync_dir("").unwrap();
        let mut read = [0];
        file.read_at(0, &mut read).unwrap();
        assert_eq!(&read, b"x");
    }
}
