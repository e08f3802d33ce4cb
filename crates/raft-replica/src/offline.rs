//! Reads the data directory of a stopped member, without changing it and without a quorum.
//!
//! ```text
//!        snapshot          committed      last
//!   ════════╪══════════════════╪────────────┤▒▒▒ a torn write, which is skipped
//!           └─ the state can be rebuilt at ─┘
//!                 each of these indexes
//! ```
//!
//! The newest snapshot and the log determine the state, so the member's own state is not opened. It
//! may be unflushed, damaged, or beyond the index that is wanted.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::slice;
use std::sync::Arc;

use balsa_raft_core::{
    Entry, HardState, Index, LogSummary, Membership, Position, SnapshotMeta, StopReason, Term,
};
use balsa_raft_driver::recovery::must_be_reset;
use balsa_raft_storage::{
    DirectoryId, LogDirectory, LogFactory, LogLoss, LogReader, RawStateMachine, ReadOnlyLog,
    RecoveredLog, SnapshotSource, StorageError,
};

use crate::directory::{DataDir, LOG};
use crate::identity::{self, ClusterRecord};

/// How much of the log is read at a time.
const READ_BYTES: u64 = 4 * 1024 * 1024;

/// A member's data as its next start would find it. The member cannot start while this value exists.
pub struct StoppedMember {
    data_dir: DataDir,
    log: ReadOnlyLog,
    log_store: Arc<dyn LogFactory>,
    log_directory: LogDirectory,
    snapshot: Option<Box<dyn SnapshotSource>>,
    loss: Option<LogLoss>,
}

/// What to do about a damaged directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    Fail,
    Rescue,
}

impl fmt::Debug for StoppedMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedMember").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

/// Why a state could not be rebuilt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The directory does not have the state at this index.
    #[error(
        "this member has the states from index {oldest} to {newest}, but not that at {wanted}: \
         choose one of those, another member or a backup"
    )]
    OutOfRange {
        /// The index that was asked for.
        wanted: Index,
        /// The last index in the snapshot.
        oldest: Index,
        /// The last index in the log.
        newest: Index,
    },
    /// The state machine rejects an entry, or panics. All earlier entries can be applied.
    #[error("cannot apply entry {index}: {why}")]
    Entry {
        /// The index of the entry.
        index: Index,
        /// The reason.
        why: String,
    },
    /// The directory cannot be read, or the new state cannot be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl StoppedMember {
    /// Opens a data directory, and reads its whole log to check it. This call blocks.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the member is running, the directory has no complete member,
    /// or its log store is not built in. Other variants if it is corrupt or cannot be read.
    pub fn open(data_dir: impl Into<DataDir>) -> Result<StoppedMember, StorageError> {
        StoppedMember::read(data_dir.into(), None, OnDamage::Fail)
    }

    /// Like [`StoppedMember::open`], but reads a damaged directory as far as its snapshot and its
    /// log form one history. [`StoppedMember::loss`] tells whether anything is missing.
    ///
    /// # Errors
    ///
    /// Those of [`StoppedMember::open`], but for damage only if no history is left.
    pub fn rescue(data_dir: impl Into<DataDir>) -> Result<StoppedMember, StorageError> {
        StoppedMember::read(data_dir.into(), None, OnDamage::Rescue)
    }

    /// Like [`StoppedMember::open`], for a member with a custom log store.
    ///
    /// # Errors
    ///
    /// Those of [`StoppedMember::open`], and [`StorageError::Rejected`] if the member has another
    /// log store.
    pub fn open_with(
        data_dir: impl Into<DataDir>,
        log_store: Arc<dyn LogFactory>,
    ) -> Result<StoppedMember, StorageError> {
        StoppedMember::read(data_dir.into(), Some(log_store), OnDamage::Fail)
    }

    fn read(
        data_dir: DataDir,
        log_store: Option<Arc<dyn LogFactory>>,
        on_damage: OnDamage,
    ) -> Result<StoppedMember, StorageError> {
        data_dir.check_is_no_member_dir()?;
        // The data may be intact although the record is not.
        if let Ok(Some(work)) = data_dir.unfinished_work() {
            return Err(data_dir.unfinished_error(work));
        }

        let log_directory = if data_dir.has(LOG)? {
            LogDirectory::open_read_only(data_dir.part(LOG)?)?
        } else {
            None
        };
        let Some(log_directory) = log_directory else {
            let why = "it has no log in member/log; name the data directory of a Balsa member";
            return Err(data_dir.rejected(why));
        };
        let log_store = data_dir.log_factory(&*log_directory.files, log_store)?;
        let (mut log, snapshot, loss) = match on_damage {
            OnDamage::Fail => {
                (log_store.open_read_only(&log_directory)?, data_dir.read_newest_snapshot()?, None)
            }
            OnDamage::Rescue => {
                combine(log_store.rescue(&log_directory), data_dir.read_newest_snapshot())?
            }
        };

        if let Some(covered) = snapshot.as_ref().map(|snapshot| snapshot.meta()) {
            let recovered = &mut log.recovered;
            // The member has received this snapshot, and crashed before it reset its log.
            if must_be_reset(&recovered.log, covered.position) {
                recovered.log = LogSummary::new(covered.clone());
            }
            recovered.committed = recovered.committed.max(covered.position.index);
        }
        Ok(StoppedMember { data_dir, log, log_store, log_directory, snapshot, loss })
    }

    /// Why the history of a [rescued](StoppedMember::rescue) member may lack acknowledged writes
    /// after [`StoppedMember::last`]; `None` if nothing is known to be missing.
    pub fn loss(&self) -> Option<&LogLoss> {
        self.loss.as_ref()
    }

    /// The data directory.
    pub fn data_dir(&self) -> &DataDir {
        &self.data_dir
    }

    /// The member and the cluster that own the directory.
    pub fn id(&self) -> &DirectoryId {
        &self.log_directory.id
    }

    /// The name of the store that holds the log.
    pub fn log_store(&self) -> &str {
        self.log_store.name()
    }

    /// The application, the epoch and the token of its cluster.
    ///
    /// # Errors
    ///
    /// If their file is corrupt or cannot be read. The data may still be intact.
    pub fn cluster(&self) -> Result<Option<ClusterRecord>, StorageError> {
        ClusterRecord::read(&self.data_dir)
    }

    /// Why the member must not run again; `None` if it may.
    ///
    /// # Errors
    ///
    /// If the file with the reason is corrupt or cannot be read.
    pub fn dismissal(&self) -> Result<Option<StopReason>, StorageError> {
        identity::dismissal(&self.data_dir)
    }

    /// The latest term that the member has seen.
    pub fn term(&self) -> Term {
        self.log.recovered.hard_state.term
    }

    /// The last entry of the log, which may be uncommitted.
    pub fn last(&self) -> Position {
        self.log.recovered.log.last()
    }

    /// The membership as of the last entry.
    pub fn membership(&self) -> &Membership {
        self.log.recovered.log.membership()
    }

    /// The recorded commit index. Later entries may have been committed and acknowledged too.
    pub fn committed(&self) -> Index {
        self.log.recovered.committed
    }

    /// The last index in the newest snapshot, or 0 if there is none.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot.as_ref().map_or(Index::ZERO, |snapshot| snapshot.meta().position.index)
    }

    /// Rebuilds the state after the entry at `last`. `create` returns an empty state machine with
    /// the given position and membership. This call blocks.
    ///
    /// # Errors
    ///
    /// [`ReplayError::OutOfRange`] if the directory does not have that state, and
    /// [`ReplayError::Storage`] if it cannot be read or the state machine fails.
    pub fn replay<S: RawStateMachine>(
        mut self,
        last: Index,
        create: impl FnOnce(SnapshotMeta) -> Result<S, StorageError>,
    ) -> Result<S, ReplayError> {
        let log = &self.log.recovered.log;
        let oldest = self.snapshot_index();
        let newest = log.last().index;
        if oldest < log.base().index {
            let what = format!("the snapshot of the entries up to {}", log.base().index);
            return Err(StorageError::Missing { what }.into());
        }
        if !(oldest..=newest).contains(&last) {
            return Err(ReplayError::OutOfRange { wanted: last, oldest, newest });
        }

        let mut machine = create(log.meta_at(Index::ZERO).unwrap_or_default())?;
        if let Some(snapshot) = &mut self.snapshot {
            machine.install(snapshot.as_mut())?;
            machine.finish_install()?;
        }

        let mut applied = oldest;
        while applied < last {
            for entry in self.log.reader.read(applied.next(), last, READ_BYTES)? {
                apply(&mut machine, &entry)?;
                applied = entry.index;
            }
        }
        Ok(machine)
    }
}

/// A log, the snapshot that it continues, and what is lost after them.
type History = (ReadOnlyLog, Option<Box<dyn SnapshotSource>>, Option<LogLoss>);

/// Forms a history from a log and a snapshot, either of which may be unusable.
fn combine(
    log: Result<(ReadOnlyLog, Option<LogLoss>), StorageError>,
    snapshot: Result<Option<Box<dyn SnapshotSource>>, StorageError>,
) -> Result<History, StorageError> {
    let base = |log: &ReadOnlyLog| log.recovered.log.base().index;
    match (log, snapshot) {
        (Ok((log, _)), Ok(Some(snapshot))) if snapshot.meta().position.index < base(&log) => {
            let what = format!("the snapshot of the entries up to {}", base(&log));
            Ok(snapshot_alone(snapshot, StorageError::Missing { what }))
        }
        (Ok((log, loss)), Ok(snapshot)) => Ok((log, snapshot, loss)),
        (Ok((log, loss)), Err(StorageError::Corrupt { .. })) if base(&log) == Index::ZERO => {
            Ok((log, None, loss))
        }
        (Err(damage @ StorageError::Corrupt { .. }), Ok(Some(snapshot))) => {
            Ok(snapshot_alone(snapshot, damage))
        }
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

fn snapshot_alone(snapshot: Box<dyn SnapshotSource>, damage: StorageError) -> History {
    let covered = snapshot.meta().clone();
    let recovered = RecoveredLog {
        hard_state: HardState { term: covered.position.term, vote: None },
        committed: covered.position.index,
        log: LogSummary::new(covered),
        cut_off_bytes: 0,
    };
    let log = ReadOnlyLog { recovered, reader: Arc::new(NoEntries) };
    (log, Some(snapshot), Some(LogLoss::Damage(damage)))
}

/// The reader of an empty log.
struct NoEntries;

impl LogReader for NoEntries {
    fn read(&self, first: Index, _: Index, _: u64) -> Result<Vec<Entry>, StorageError> {
        Err(StorageError::missing_entry(first))
    }
}

/// Applies a single entry. With a batch, a panic would not tell which entry caused it.
fn apply(machine: &mut impl RawStateMachine, entry: &Entry) -> Result<(), ReplayError> {
    let apply = || machine.apply(slice::from_ref(entry), &|_| false, &mut Vec::new());
    // After a panic the machine is only dropped.
    let why = match catch_unwind(AssertUnwindSafe(apply)) {
        Ok(Err(StorageError::Rejected { why, .. })) => why,
        Ok(result) => return Ok(result?),
        Err(_) => "the state machine panicked".to_owned(),
    };
    Err(ReplayError::Entry { index: entry.index, why })
}
