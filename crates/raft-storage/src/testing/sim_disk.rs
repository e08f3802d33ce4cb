//! The simulated disk behind [`SimFiles`](super::SimFiles): inodes, scheduled faults and counters.
//!
//! For each file and directory, it stores the contents that a process sees, the durable contents,
//! and the changes between the two.
//!
//! ```text
//!   durable ── pending changes, in order ──▶ current
//!              a power loss keeps any of them: by sector in a file,
//!              one by one in a directory
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use balsa_raft_core::Random;

use crate::files::{DiskSpace, FileId, FileStatus};
use crate::segments::SECTOR;

const ROOT: u64 = 0;

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The process is killed. The kernel keeps running and retains everything that was written.
    Kill,
    /// The machine loses power. Unsynced data may be lost, torn or kept.
    PowerLoss,
}

/// An injected I/O error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The device reports an error. After a failed sync, only some of the written data is on disk,
    /// and a later sync does not write the rest.
    Device,
    /// The disk is full.
    NoSpace,
}

impl Failure {
    /// The error with which a call fails.
    pub fn error(self) -> io::Error {
        match self {
            Failure::Device => io::Error::other("the simulated device failed"),
            Failure::NoSpace => io::ErrorKind::StorageFull.into(),
        }
    }
}

/// What another program does to a file; see [`tamper`](super::SimFiles::tamper).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tampering {
    /// Deletes the file, as `rm` does. Open handles keep its contents.
    Delete,
    /// Puts a new file with these contents in its place, as `mv` and `rsync` do. Open handles keep
    /// the old file.
    Replace(Vec<u8>),
    /// Gives the same file these contents, as `cp` does. Open handles see them.
    Overwrite(Vec<u8>),
}

/// The activity counters of a simulated disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SimCounters {
    /// The number of operations that have changed or synced a file or a directory.
    /// [`crash_at`](super::SimFiles::crash_at) and [`fail_at`](super::SimFiles::fail_at) identify
    /// an operation by this count, starting at 1.
    pub operations: u64,
    /// The number of file reads. [`fail_read_at`](super::SimFiles::fail_read_at) identifies a read
    /// by this count, starting at 1.
    pub reads: u64,
    /// The number of calls that can fail: operations, reads, and those that open, list or look up
    /// something. [`fail_call_at`](super::SimFiles::fail_call_at) identifies a call by this count,
    /// starting at 1.
    pub calls: u64,
    /// Bytes written to files.
    pub written_bytes: u64,
    /// Successful syncs of files and directories.
    pub syncs: u64,
    /// How many files have lost all of their unsynced data in a power loss.
    pub lost: u64,
    /// How many files have lost part of their unsynced data in a power loss.
    pub torn: u64,
}

/// The state of a simulated disk.
///
/// Each operation takes the `incarnation` of the calling process, which is the number of restarts
/// before that process started. An operation fails if its process has since been restarted.
#[derive(Clone, Debug)]
pub(super) struct SimDisk {
    seed: u64,
    random: Random,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    locks: BTreeSet<String>,
    incarnation: u64,
    crashed: bool,
    /// The number of the operation at which the machine crashes.
    crash_at: Option<u64>,
    /// The operations that fail, by number.
    failures: BTreeMap<u64, Failure>,
    /// The numbers of the reads that fail.
    failing_reads: BTreeSet<u64>,
    /// The numbers of the calls that fail.
    failing_calls: BTreeSet<u64>,
    space_limit: Option<u64>,
    counters: SimCounters,
    /// Whether some inodes may have lost their last name. Garbage collection is skipped otherwise.
    may_have_unreachable: bool,
    /// The number of inodes after the last garbage collection.
    kept_inodes: usize,
}

/// The kind of a disk operation. If the machine crashes during a change, the change still takes
/// effect. If it crashes during a sync, the sync has no effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OperationKind {
    Change,
    Sync,
}

impl SimDisk {
    pub(super) fn new(seed: u64) -> SimDisk {
        SimDisk {
            seed,
            random: Random::new(seed),
            inodes: BTreeMap::from([(ROOT, Inode::Directory(DirectoryInode::default()))]),
            next_inode: ROOT + 1,
            locks: BTreeSet::new(),
            incarnation: 0,
            crashed: false,
            crash_at: None,
            failures: BTreeMap::new(),
            failing_reads: BTreeSet::new(),
            failing_calls: BTreeSet::new(),
            space_limit: None,
            counters: SimCounters::default(),
            may_have_unreachable: false,
            kept_inodes: 0,
        }
    }

    pub(super) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(super) fn counters(&self) -> SimCounters {
        self.counters
    }

    pub(super) fn schedule_crash(&mut self, operation: Option<u64>) {
        self.crash_at = operation;
    }

    pub(super) fn schedule_failure(&mut self, operation: u64, failure: Failure) {
        self.failures.insert(operation, failure);
    }

    pub(super) fn schedule_read_failure(&mut self, read: u64) {
        self.failing_reads.insert(read);
    }

    pub(super) fn schedule_call_failure(&mut self, call: u64) {
        self.failing_calls.insert(call);
    }

    pub(super) fn limit_space(&mut self, bytes: Option<u64>) {
        self.remove_unreachable();
        self.space_limit = bytes;
    }

    pub(super) fn space(&mut self) -> Option<DiskSpace> {
        let total_bytes = self.space_limit?;
        Some(DiskSpace { free_bytes: total_bytes.saturating_sub(self.used()), total_bytes })
    }

    pub(super) fn crash(&mut self) {
        self.crashed = true;
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.crashed
    }

    pub(super) fn restart(&mut self, outage: Outage) {
        if outage == Outage::PowerLoss {
            for inode in self.inodes.values_mut() {
                match inode {
                    Inode::File(file) => match file.lose_power(&mut self.random) {
                        Loss::Nothing => {}
                        Loss::Everything => self.counters.lost += 1,
                        Loss::Parts => self.counters.torn += 1,
                    },
                    Inode::Directory(directory) => directory.lose_power(&mut self.random),
                }
            }
        }

        for inode in self.inodes.values_mut() {
            if let Inode::File(file) = inode {
                file.handles = 0;
            }
        }

        self.locks.clear();
        self.incarnation += 1;
        self.crashed = false;
        self.crash_at = None;
        self.failures.clear();
        self.failing_reads.clear();
        self.failing_calls.clear();
        self.may_have_unreachable = true;
        self.remove_unreachable();
    }

    pub(super) fn create(&mut self, incarnation: u64, path: &str) -> io::Result<u64> {
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        let (parent, name) = self.parent_of(path)?;
        if self.directory(parent)?.current.contains_key(&name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let inode = self.add(parent, name, Inode::File(FileInode::default()))?;
        self.end(crashes)?;
        self.file(inode)?.handles += 1;
        Ok(inode)
    }

    pub(super) fn create_dir(&mut self, incarnation: u64, path: &str) -> io::Result<()> {
        self.check(incarnation)?;
        if let Ok(inode) = self.find(path) {
            return self.directory(inode).map(|_| ());
        }
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        let (parent, name) = self.parent_of(path)?;
        self.add(parent, name, Inode::Directory(DirectoryInode::default()))?;
        self.end(crashes)
    }

    pub(super) fn open(&mut self, incarnation: u64, path: &str) -> io::Result<u64> {
        self.begin_call(incarnation)?;
        let inode = self.find(path)?;
        self.file(inode)?.handles += 1;
        Ok(inode)
    }

    pub(super) fn close(&mut self, incarnation: u64, inode: u64) {
        if incarnation == self.incarnation
            && let Some(Inode::File(file)) = self.inodes.get_mut(&inode)
        {
            file.handles = file.handles.saturating_sub(1);
        }
    }

    pub(super) fn rename(&mut self, incarnation: u64, from: &str, to: &str) -> io::Result<()> {
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        let (parent, from) = self.parent_of(from)?;
        let (other, to) = self.parent_of(to)?;
        if parent != other {
            return Err(io::Error::other("renames stay within a directory"));
        }

        let target = self.directory(parent)?.current.get(&to).copied();
        if let Some(Inode::Directory(target)) = target.and_then(|target| self.inodes.get(&target))
            && !target.current.is_empty()
        {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }

        let directory = self.directory(parent)?;
        let inode = *directory.current.get(&from).ok_or(ErrorKind::NotFound)?;
        directory.change(DirectoryChange::Rename(from, to, inode));
        self.end(crashes)
    }

    pub(super) fn remove(&mut self, incarnation: u64, path: &str) -> io::Result<()> {
        let inode = self.find_for(incarnation, path)?;
        self.file(inode)?;
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        let (parent, name) = self.parent_of(path)?;
        self.directory(parent)?.change(DirectoryChange::Remove(name));
        self.end(crashes)
    }

    pub(super) fn remove_dir(&mut self, incarnation: u64, path: &str) -> io::Result<()> {
        let inode = self.find_for(incarnation, path)?;
        if !self.directory(inode)?.current.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        let (parent, name) = self.parent_of(path)?;
        self.directory(parent)?.change(DirectoryChange::Remove(name));
        self.end(crashes)
    }

    pub(super) fn sync_dir(&mut self, incarnation: u64, path: &str) -> io::Result<()> {
        let inode = self.find_for(incarnation, path)?;
        if self.begin(incarnation, OperationKind::Sync)? {
            return self.end(true);
        }
        self.may_have_unreachable |= self.directory(inode)?.sync();
        self.counters.syncs += 1;
        // Garbage collection visits every inode, so it does not run on every sync.
        if self.space_limit.is_some() || self.inodes.len() > 2 * self.kept_inodes {
            self.remove_unreachable();
        }
        Ok(())
    }

    pub(super) fn is_same_file(
        &mut self,
        incarnation: u64,
        one: &str,
        other: &str,
    ) -> io::Result<bool> {
        Ok(self.find_for(incarnation, one)? == self.find_for(incarnation, other)?)
    }

    pub(super) fn status(&mut self, incarnation: u64, path: &str) -> io::Result<FileStatus> {
        self.begin_call(incarnation)?;
        let inode = self.find(path)?;
        let length = self.file(inode).map_or(0, |file| file.current.len() as u64);
        Ok(FileStatus { id: FileId { device: 0, inode }, length })
    }

    pub(super) fn list(&mut self, incarnation: u64, path: &str) -> io::Result<Vec<String>> {
        self.begin_call(incarnation)?;
        let inode = self.find(path)?;
        Ok(self.directory(inode)?.current.keys().cloned().collect())
    }

    pub(super) fn lock(&mut self, incarnation: u64, path: &str) -> io::Result<()> {
        self.check(incarnation)?;
        if self.locks.insert(path.to_owned()) { Ok(()) } else { Err(ErrorKind::WouldBlock.into()) }
    }

    pub(super) fn unlock(&mut self, incarnation: u64, path: &str) {
        if incarnation == self.incarnation {
            self.locks.remove(path);
        }
    }

    pub(super) fn write(
        &mut self,
        incarnation: u64,
        inode: u64,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        self.check_space(inode, offset + bytes.len() as u64)?;
        self.file(inode)?.write(offset, bytes);
        self.counters.written_bytes += bytes.len() as u64;
        self.end(crashes)
    }

    pub(super) fn preallocate(
        &mut self,
        incarnation: u64,
        inode: u64,
        length: u64,
    ) -> io::Result<()> {
        let crashes = self.begin(incarnation, OperationKind::Change)?;
        self.check_space(inode, length)?;
        self.file(inode)?.extend(length);
        self.end(crashes)
    }

    pub(super) fn sync(&mut self, incarnation: u64, inode: u64) -> io::Result<()> {
        match self.begin(incarnation, OperationKind::Sync) {
            Ok(false) => {}
            Ok(true) => return self.end(true),
            Err(error) => {
                if !self.crashed && incarnation == self.incarnation {
                    let mut random = self.random.clone();
                    self.file(inode)?.fail_sync(&mut random);
                    self.random = random;
                }
                return Err(error);
            }
        }

        self.file(inode)?.sync();
        self.counters.syncs += 1;
        Ok(())
    }

    pub(super) fn read(
        &mut self,
        incarnation: u64,
        inode: u64,
        offset: u64,
        into: &mut [u8],
    ) -> io::Result<()> {
        self.begin_call(incarnation)?;
        self.counters.reads += 1;
        if self.failing_reads.remove(&self.counters.reads) {
            return Err(Failure::Device.error());
        }

        let data = &self.file(inode)?.current;
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(data.len());
        let rest = &data[start..];
        if rest.len() < into.len() {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        into.copy_from_slice(&rest[..into.len()]);
        Ok(())
    }

    /// A number that stands for the birth time of a file. A fork of the disk has the same numbers.
    pub(super) fn birth(&mut self, incarnation: u64, path: &str) -> io::Result<u64> {
        Ok(self.seed.wrapping_add(self.find_for(incarnation, path)?))
    }

    pub(super) fn length(&mut self, incarnation: u64, inode: u64) -> io::Result<u64> {
        self.begin_call(incarnation)?;
        Ok(self.file(inode)?.current.len() as u64)
    }

    pub(super) fn contents(&mut self, path: &str) -> io::Result<Vec<u8>> {
        let inode = self.find(path)?;
        Ok(self.file(inode)?.current.clone())
    }

    pub(super) fn damage(&mut self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let inode = self.find(path)?;
        self.file(inode)?.damage(offset, bytes);
        Ok(())
    }

    pub(super) fn tamper(&mut self, path: &str, tampering: Tampering) -> io::Result<()> {
        let (parent, name) = self.parent_of(path)?;
        let change = match tampering {
            Tampering::Overwrite(contents) => {
                let inode = self.find(path)?;
                let file = self.file(inode)?;
                *file = FileInode { handles: file.handles, ..FileInode::with_contents(contents) };
                return Ok(());
            }
            Tampering::Delete => {
                self.find(path)?;
                DirectoryChange::Remove(name)
            }
            Tampering::Replace(contents) => {
                let inode = self.next_inode;
                self.next_inode += 1;
                self.inodes.insert(inode, Inode::File(FileInode::with_contents(contents)));
                DirectoryChange::Add(name, inode)
            }
        };

        let directory = self.directory(parent)?;
        directory.change(change);
        directory.sync();
        self.may_have_unreachable = true;
        Ok(())
    }

    /// Counts a call, and fails it if that was scheduled.
    fn begin_call(&mut self, incarnation: u64) -> io::Result<()> {
        self.check(incarnation)?;
        self.counters.calls += 1;
        if self.failing_calls.remove(&self.counters.calls) {
            return Err(Failure::Device.error());
        }
        Ok(())
    }

    /// Counts an operation and injects the faults scheduled for it. Returns whether the machine
    /// crashes at this operation. The caller must pass that result to [`SimDisk::end`].
    fn begin(&mut self, incarnation: u64, kind: OperationKind) -> io::Result<bool> {
        self.begin_call(incarnation)?;
        self.counters.operations += 1;
        let number = self.counters.operations;
        if let Some(failure) = self.failures.remove(&number) {
            return Err(failure.error());
        }
        let crashes = self.crash_at.is_some_and(|at| number >= at);
        if crashes && kind == OperationKind::Sync {
            self.crashed = true;
        }
        Ok(crashes)
    }

    /// Ends an operation, crashing if a crash was scheduled for it.
    fn end(&mut self, crashes: bool) -> io::Result<()> {
        if !crashes {
            return Ok(());
        }
        self.crashed = true;
        Err(machine_is_down())
    }

    /// Rejects calls while the machine is down, and calls from earlier processes.
    fn check(&self, incarnation: u64) -> io::Result<()> {
        if self.crashed || incarnation != self.incarnation {
            Err(machine_is_down())
        } else {
            Ok(())
        }
    }

    fn check_space(&mut self, inode: u64, length: u64) -> io::Result<()> {
        let grows = length.saturating_sub(self.file(inode)?.current.len() as u64);
        if self.space_limit.is_some_and(|space_limit| self.used() + grows > space_limit) {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    pub(super) fn used(&mut self) -> u64 {
        self.remove_unreachable();
        let length = |inode: &Inode| match inode {
            Inode::File(file) => file.current.len() as u64,
            Inode::Directory(_) => 0,
        };
        self.inodes.values().map(length).sum()
    }

    fn add(&mut self, parent: u64, name: String, inode: Inode) -> io::Result<u64> {
        let number = self.next_inode;
        self.next_inode += 1;
        self.inodes.insert(number, inode);
        self.directory(parent)?.change(DirectoryChange::Add(name, number));
        Ok(number)
    }

    /// Finds an inode. Rejects the call if it comes from an earlier process.
    fn find_for(&mut self, incarnation: u64, path: &str) -> io::Result<u64> {
        self.check(incarnation)?;
        self.find(path)
    }

    fn find(&mut self, path: &str) -> io::Result<u64> {
        let mut at = ROOT;
        for part in path.split('/').filter(|part| !part.is_empty()) {
            at = *self.directory(at)?.current.get(part).ok_or(ErrorKind::NotFound)?;
        }
        Ok(at)
    }

    fn parent_of(&mut self, path: &str) -> io::Result<(u64, String)> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        if name.is_empty() {
            return Err(ErrorKind::InvalidInput.into());
        }
        Ok((self.find(parent)?, name.to_owned()))
    }

    fn file(&mut self, inode: u64) -> io::Result<&mut FileInode> {
        match self.inodes.get_mut(&inode) {
            Some(Inode::File(file)) => Ok(file),
            Some(Inode::Directory(_)) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    fn directory(&mut self, inode: u64) -> io::Result<&mut DirectoryInode> {
        match self.inodes.get_mut(&inode) {
            Some(Inode::Directory(directory)) => Ok(directory),
            Some(Inode::File(_)) => Err(ErrorKind::NotADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }

    /// Removes the inodes that have neither a name nor an open handle.
    fn remove_unreachable(&mut self) {
        if !std::mem::take(&mut self.may_have_unreachable) {
            return;
        }

        let mut found = vec![ROOT];
        let mut directories = vec![ROOT];
        let mut next = 0;
        while let Some(at) = directories.get(next) {
            if let Some(Inode::Directory(directory)) = self.inodes.get(at) {
                for below in directory.reachable() {
                    found.push(below);
                    let is_dir = matches!(self.inodes.get(&below), Some(Inode::Directory(_)));
                    if is_dir && !directories.contains(&below) {
                        directories.push(below);
                    }
                }
            }
            next += 1;
        }

        found.sort_unstable();
        let mut held = false;
        self.inodes.retain(|number, inode| {
            let is_named = found.binary_search(number).is_ok();
            let is_held = matches!(inode, Inode::File(file) if file.handles > 0);
            held |= is_held && !is_named;
            is_named || is_held
        });
        self.may_have_unreachable = held;
        self.kept_inodes = self.inodes.len();
    }
}

fn machine_is_down() -> io::Error {
    io::Error::other("the simulated machine is down")
}

/// Synced changes are applied to a file's durable contents only once this many have accumulated.
/// This saves time, because most files are removed before their durable contents are needed.
const MAX_PENDING_CHANGES: usize = 64;

#[derive(Clone, Debug)]
pub(super) enum Inode {
    File(FileInode),
    Directory(DirectoryInode),
}

#[derive(Clone, Debug, Default)]
pub(super) struct FileInode {
    pub(super) current: Vec<u8>,
    /// The durable content, without the synced changes in `changes`.
    durable: Vec<u8>,
    changes: Vec<FileChange>,
    /// How many items at the start of `changes` have been synced.
    synced: usize,
    /// The number of open handles. The inode exists as long as it has a name or a handle.
    pub(super) handles: u64,
}

/// How much of a file's unsynced data a power loss destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    Nothing,
    Everything,
    Parts,
}

#[derive(Clone, Debug)]
enum FileChange {
    Write { offset: u64, bytes: Vec<u8> },
    Extend { length: u64 },
}

impl FileInode {
    /// A file whose contents are durable.
    fn with_contents(contents: Vec<u8>) -> FileInode {
        FileInode { current: contents.clone(), durable: contents, ..FileInode::default() }
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        put(&mut self.current, offset, bytes);
        self.changes.push(FileChange::Write { offset, bytes: bytes.to_vec() });
    }

    pub(super) fn extend(&mut self, length: u64) {
        if length > self.current.len() as u64 {
            extend(&mut self.current, length);
            self.changes.push(FileChange::Extend { length });
        }
    }

    pub(super) fn sync(&mut self) {
        self.synced = self.changes.len();
        if self.synced >= MAX_PENDING_CHANGES {
            self.apply_synced();
        }
    }

    /// Applies the synced changes to the durable content.
    fn apply_synced(&mut self) {
        for change in self.changes.drain(..std::mem::take(&mut self.synced)) {
            match change {
                FileChange::Write { offset, bytes } => put(&mut self.durable, offset, &bytes),
                FileChange::Extend { length } => extend(&mut self.durable, length),
            }
        }
    }

    /// Corrupts the durable contents.
    pub(super) fn damage(&mut self, offset: u64, bytes: &[u8]) {
        self.sync();
        self.apply_synced();
        put(&mut self.current, offset, bytes);
        put(&mut self.durable, offset, bytes);
    }

    /// Simulates a failed fsync: only some pending changes reach the disk. The rest never will,
    /// because the kernel marks their pages clean, though a process can still read them.
    pub(super) fn fail_sync(&mut self, random: &mut Random) {
        self.apply_synced();
        self.durable = self.surviving_contents(random);
        self.changes.clear();
    }

    /// Simulates a power loss: the current contents revert to what reached the disk.
    pub(super) fn lose_power(&mut self, random: &mut Random) -> Loss {
        self.apply_synced();
        let mut loss = Loss::Nothing;
        if !self.changes.is_empty() {
            let left = self.surviving_contents(random);
            if left != self.current {
                loss = if left == self.durable { Loss::Everything } else { Loss::Parts };
            }
            self.durable = left;
            self.changes.clear();
        }

        self.current = self.durable.clone();
        self.handles = 0;

        loss
    }

    /// Randomly picks the surviving contents: the unsynced changes are lost, kept or partly kept.
    fn surviving_contents(&mut self, random: &mut Random) -> Vec<u8> {
        match random.below(4) {
            0 => self.durable.clone(),
            1 => self.current.clone(),
            _ => self.surviving_sectors(random),
        }
    }

    /// Computes the contents of the file after a power loss. Each sector independently keeps its
    /// first few unsynced writes, and sometimes part of the next write.
    fn surviving_sectors(&self, random: &mut Random) -> Vec<u8> {
        let mut left = self.durable.clone();
        let mut writes_by_sector: BTreeMap<u64, Vec<(u64, &[u8])>> = BTreeMap::new();
        for change in &self.changes {
            match change {
                FileChange::Extend { length } => {
                    if random.one_in(2) {
                        extend(&mut left, *length);
                    }
                }
                FileChange::Write { offset, bytes } => {
                    for (at, part) in by_sector(*offset, bytes) {
                        writes_by_sector.entry(at / SECTOR).or_default().push((at, part));
                    }
                }
            }
        }

        for writes in writes_by_sector.values() {
            let kept = random.below(writes.len() as u64 + 1) as usize;
            for (at, part) in &writes[..kept] {
                put(&mut left, *at, part);
            }
            if let Some((at, part)) = writes.get(kept).filter(|_| random.one_in(4)) {
                let bytes = random.below(part.len() as u64 + 1) as usize;
                put(&mut left, *at, &part[..bytes]);
            }
        }

        left
    }
}

/// Splits a write at the sector boundaries.
fn by_sector(mut offset: u64, mut bytes: &[u8]) -> Vec<(u64, &[u8])> {
    let mut parts = Vec::new();
    while !bytes.is_empty() {
        let room = (SECTOR - offset % SECTOR) as usize;
        let (part, rest) = bytes.split_at(room.min(bytes.len()));
        parts.push((offset, part));
        offset += part.len() as u64;
        bytes = rest;
    }
    parts
}

fn put(data: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let start = offset as usize;
    if start == data.len() {
        return data.extend_from_slice(bytes);
    }
    extend(data, offset + bytes.len() as u64);
    data[start..start + bytes.len()].copy_from_slice(bytes);
}

fn extend(data: &mut Vec<u8>, length: u64) {
    if length > data.len() as u64 {
        // Without full optimization, `resize` writes one byte at a time.
        data.append(&mut vec![0; length as usize - data.len()]);
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct DirectoryInode {
    pub(super) current: BTreeMap<String, u64>,
    durable: BTreeMap<String, u64>,
    pending: Vec<DirectoryChange>,
}

#[derive(Clone, Debug)]
pub(super) enum DirectoryChange {
    Add(String, u64),
    Remove(String),
    Rename(String, String, u64),
}

impl DirectoryInode {
    pub(super) fn change(&mut self, change: DirectoryChange) {
        change.apply(&mut self.current);
        self.pending.push(change);
    }

    /// Makes the pending changes durable. Returns whether an inode may have lost its last name.
    pub(super) fn sync(&mut self) -> bool {
        let mut removes_names = false;
        for change in self.pending.drain(..) {
            change.apply(&mut self.durable);
            removes_names |= !matches!(change, DirectoryChange::Add(..));
        }
        removes_names
    }

    /// Simulates a power loss. Half of the time, each pending change is kept or lost independently.
    /// Otherwise all are kept or all are lost. Renames are atomic.
    pub(super) fn lose_power(&mut self, random: &mut Random) {
        let outcome = random.below(4);
        for change in std::mem::take(&mut self.pending) {
            let kept = match outcome {
                0 => false,
                1 => true,
                _ => random.one_in(2),
            };
            if kept {
                change.apply(&mut self.durable);
            }
        }
        self.current = self.durable.clone();
    }

    /// All inodes that are linked from this directory now, or may be after a power loss. May
    /// contain duplicates.
    pub(super) fn reachable(&self) -> impl Iterator<Item = u64> {
        let pending = self.pending.iter().filter_map(|change| match change {
            DirectoryChange::Add(_, inode) | DirectoryChange::Rename(_, _, inode) => Some(*inode),
            DirectoryChange::Remove(_) => None,
        });
        self.current.values().chain(self.durable.values()).copied().chain(pending)
    }
}

impl DirectoryChange {
    fn apply(&self, entries: &mut BTreeMap<String, u64>) {
        match self {
            DirectoryChange::Add(name, inode) => {
                entries.insert(name.clone(), *inode);
            }
            DirectoryChange::Remove(name) => {
                entries.remove(name);
            }
            DirectoryChange::Rename(from, to, inode) => {
                entries.remove(from);
                entries.insert(to.clone(), *inode);
            }
        }
    }
}
