//! The steps by which a node opens its log, for any kind of log store.
//!
//! A store only has to create and open logs ([`LogFactory`]). The steps that make a log safe to use
//! in a cluster are the same for all stores, and [`LogDirectory`] performs them:
//!
//! ```text
//!   lock the directory
//!   it has no identity:   LogFactory::create, then write the identity with a new storage id
//!   it has one:           check that it belongs to this node and cluster
//!   LogFactory::open
//! ```
//!
//! A log is thus created exactly once for each storage id. A member that has lost its log either
//! fails to open it, or comes back with a new storage id. The new id tells the other members that
//! it has forgotten its votes (docs/rules.md, rule 13).

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::{Index, NodeId, Random, SnapshotMeta};

use crate::directory::{self, DirectoryId};
use crate::error::StorageError;
use crate::files::{Files, Lock, ReadOnlyFiles};
use crate::log_store::{LogReader, LogStore, RecoveredLog};

/// Creates and opens the logs of one kind of [`LogStore`]. All methods may block.
pub trait LogFactory: Send + Sync {
    /// The name of the store, such as `segments`. A node records it with its log, and does not
    /// open that log with a factory of another name.
    fn name(&self) -> &str;

    /// Durably creates an empty log that starts after `bootstrap`. The directory may contain
    /// leftovers of an earlier call that was interrupted.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the directory already has a log with data, which means that its
    /// identity file was lost. [`StorageError::Io`] if an I/O operation fails.
    fn create(
        &self,
        directory: &mut LogDirectory,
        bootstrap: &SnapshotMeta,
    ) -> Result<(), StorageError>;

    /// Opens the log that [`LogFactory::create`] has created. The store must keep `directory` for
    /// as long as it is open, because dropping `directory` releases the lock.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the log is damaged or missing. Never start an empty log
    /// instead: the member would forget its vote, and nobody would notice.
    fn open(&self, directory: LogDirectory) -> Result<Box<dyn LogStore>, StorageError>;

    /// Reads the log of a stopped member as [`LogFactory::open`] would recover it, and changes
    /// nothing. The default calls `open`, which suits a store that does not write when it is
    /// opened.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the log is damaged or missing.
    fn open_read_only(&self, directory: &LogDirectory) -> Result<ReadOnlyLog, StorageError> {
        let log = self.open(directory.clone())?;
        Ok(ReadOnlyLog { recovered: log.recovered().clone(), reader: log.reader() })
    }

    /// Like [`LogFactory::open_read_only`], but also accepts a log that has lost its last writes,
    /// and reports the loss.
    ///
    /// The default implementation only calls `open_read_only`, so it fails if writes were lost.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the log has any other damage.
    fn rescue(
        &self,
        directory: &LogDirectory,
    ) -> Result<(ReadOnlyLog, Option<LogLoss>), StorageError> {
        Ok((self.open_read_only(directory)?, None))
    }

    /// Reads the entries after `start` that can still be found on disk, without changing anything.
    ///
    /// This works even if the log is damaged or has purged those entries. The default returns
    /// `None`, which means that the store does not support salvaging.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory also has files of another log, and
    /// [`StorageError::Io`] if an I/O operation fails.
    fn salvage(
        &self,
        _directory: &LogDirectory,
        _start: &SnapshotMeta,
    ) -> Result<Option<SalvagedLog>, StorageError> {
        Ok(None)
    }

    /// Durably erases the record of how long the log once was, so that a log that has lost its last
    /// writes can be opened again.
    ///
    /// This is called only after [`LogFactory::rescue`] has reported [`LogLoss::Tail`]. It is safe
    /// only if no other member relies on what this member has stored.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn forget_lost_tail(&self, _directory: &LogDirectory) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Why a rescued log lacks writes that were durable.
#[derive(Debug, thiserror::Error)]
pub enum LogLoss {
    /// The remaining log is intact, but its last writes are missing. This happens, for example, if
    /// the directory was copied while the node was writing to it.
    #[error("the log ends earlier than it once did, when it was committed up to index {committed}")]
    Tail {
        /// The commit index that was recorded before the loss. Entries after this index may have
        /// been acknowledged too.
        committed: Index,
    },
    /// The last writes of the log are missing, possibly because of corruption.
    #[error(transparent)]
    Damage(StorageError),
}

/// Returns the factory of the built-in log store with this name, with default settings. The names
/// are `segments`, and `rocksdb` if that feature is enabled.
pub fn built_in_log_store(name: &str) -> Option<Arc<dyn LogFactory>> {
    let factories: &[Arc<dyn LogFactory>] = &[
        Arc::new(crate::segments::SegmentLogFactory::default()),
        #[cfg(feature = "rocksdb")]
        Arc::new(crate::rocksdb::RocksLogFactory::default()),
    ];
    factories.iter().find(|factory| factory.name() == name).cloned()
}

/// What [`LogFactory::salvage`] has found.
#[derive(Debug)]
pub struct SalvagedLog {
    /// The salvaged entries, which may be none. The hard state is not recovered.
    pub log: ReadOnlyLog,
    /// Whether the salvaged entries reach the end of the log, so that nothing is lost.
    ///
    /// If this is false, the lost writes may have overwritten some of the salvaged entries with
    /// others. So a salvaged entry below the commit index is not necessarily the entry that was
    /// committed.
    pub is_complete: bool,
}

/// A log that is open for reading only.
#[derive(Clone)]
pub struct ReadOnlyLog {
    /// The hard state, the positions and terms of the entries, and the recorded commit index.
    pub recovered: RecoveredLog,
    /// Reads the entries.
    pub reader: Arc<dyn LogReader>,
}

impl fmt::Debug for ReadOnlyLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadOnlyLog").field("recovered", &self.recovered).finish_non_exhaustive()
    }
}

/// The directory of a log, which is locked until the last clone is dropped. The file names
/// `identity`, `lock` and `store`, with any extension, are reserved.
#[derive(Clone)]
pub struct LogDirectory {
    /// The files.
    pub files: Arc<dyn Files>,
    /// The node and the cluster that own the log, and its storage id.
    pub id: DirectoryId,
    /// A random number generator with a different seed at each start.
    pub random: Random,
    path: Option<PathBuf>,
    _lock: Arc<dyn Lock>,
}

impl LogDirectory {
    /// Locks a directory for this node of this cluster. If the directory has no identity file yet,
    /// this calls `create` and then writes that file. `seed` must be a fresh random number.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use, belongs to another node or cluster,
    /// or has an unsupported format. Otherwise the errors of `create`, or [`StorageError::Io`].
    pub fn open(
        files: Arc<dyn Files>,
        node: NodeId,
        cluster: u64,
        seed: u64,
        create: impl FnOnce(&mut LogDirectory) -> Result<(), StorageError>,
    ) -> Result<LogDirectory, StorageError> {
        let lock = directory::lock(&*files)?.into();
        let path = files.real_path("");
        let mut random = Random::new(seed);
        if let Some(id) = DirectoryId::read(&*files)? {
            id.check(&*files, node, cluster)?;
            return Ok(LogDirectory { files, id, random, path, _lock: lock });
        }

        let id = DirectoryId { storage_id: random.bits(), node, cluster };
        let mut directory = LogDirectory { files, id, random, path, _lock: lock };
        create(&mut directory)?;

        id.write(&*directory.files)?;
        Ok(directory)
    }

    /// Opens a directory for reading, and locks it against writers. Returns `None` if it has no
    /// log. The directory may be on a read-only file system.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use or has an unsupported format,
    /// [`StorageError::Corrupt`] if its identity is damaged.
    pub fn open_read_only(files: Arc<dyn Files>) -> Result<Option<LogDirectory>, StorageError> {
        let path = files.real_path("");
        let files = ReadOnlyFiles::protect(files);
        let lock = directory::lock(&*files)?.into();
        let Some(id) = DirectoryId::read(&*files)? else { return Ok(None) };
        Ok(Some(LogDirectory { files, id, random: Random::new(0), path, _lock: lock }))
    }

    /// The directory's path, for a store that does its own I/O.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in memory or simulated.
    pub fn path(&self) -> Result<&Path, StorageError> {
        self.path.as_deref().ok_or_else(|| StorageError::Rejected {
            directory: self.files.describe(""),
            why: "this log store needs a directory on a real file system".to_owned(),
        })
    }
}

impl fmt::Debug for LogDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("LogDirectory");
        out.field("path", &self.files.describe("")).field("id", &self.id).finish_non_exhaustive()
    }
}
