//! Reads the data directory of a stopped member, without changing it and without a quorum.
//!
//! ```text
//!        snapshot          committed      last
//!   ════════╪══════════════════╪────────────┤▒▒▒ a torn write, which is skipped
//!           └─ the state can be rebuilt at ─┘
//!                 each of these indexes
//! ```
//!
//! The newest snapshot and the log are enough to rebuild the state, so a [`StoppedMember`] does not
//! open the state machine's own files. Those may be unflushed, damaged, or already past the
//! requested index.
//!
//! In a damaged directory, or in a copy of a running member, the snapshot and the log may not fit
//! together. A [`Rescue`] therefore takes every state that it can find, and extends it with as many
//! log entries as are readable. Each such pair of a state and its entries is called a *history*:
//!
//! ```text
//!   the log           ├───────▒▒▒──────────────────▒▒▒────┤
//!   the empty state   ╞═══════╡
//!   a snapshot                     ╞═══════════════╡            tried first
//!   the member's state                      ╞══════╡            tried if the snapshot is damaged
//! ```
//!
//! If damage cuts a history short, its last entries may be uncommitted, and a later leader may have
//! overwritten them in the unreadable part of the log. Such a history is truncated to the entries
//! that provably were not overwritten.

use std::cmp::Reverse;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::slice;
use std::sync::Arc;

use balsa_raft_core::{
    Entry, HardState, Index, LogId, LogSummary, Membership, NodeId, SnapshotMeta, StopReason, Term,
};
use balsa_raft_driver::recovery::must_be_reset;
use balsa_raft_storage::files::ReadOnlyFiles;
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::{
    DirectoryId, LogDirectory, LogFactory, LogLoss, LogReader, RawStateMachine, ReadOnlyLog,
    RecoveredLog, SalvagedLog, SnapshotSource, StorageError,
};

use crate::directory::{DataDir, LOG, SNAPSHOTS};
use crate::identity::{self, ClusterRecord};

/// How much of the log is read at a time.
const READ_BYTES: u64 = 4 * 1024 * 1024;

const NO_LOG: &str = "it has no log in member/log; name the data directory of a Balsa member";

/// A read-only view of a stopped member's data. The data directory is locked, so the member cannot
/// start while this value exists.
pub struct StoppedMember {
    data_dir: DataDir,
    log_store: Arc<dyn LogFactory>,
    history: ReplaySource,
    log_directory: LogDirectory,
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
    /// The state at the requested index cannot be rebuilt, because the index lies before the
    /// snapshot or after the end of the log.
    #[error(
        "this member has the states from index {oldest} to {newest}, but not the state at \
         {wanted}: choose an index in that range, or use another member or a backup"
    )]
    OutOfRange {
        /// The index that was asked for.
        wanted: Index,
        /// The last index in the snapshot.
        oldest: Index,
        /// The last index in the log.
        newest: Index,
    },
    /// The state machine rejects an entry, or panics on it. All earlier entries can be applied.
    #[error("cannot apply entry {index}: {why}")]
    Entry {
        /// The index of the entry.
        index: Index,
        /// The reason.
        why: String,
    },
    /// Applying an entry would need a part of the state that is damaged. All earlier entries can be
    /// applied.
    #[error("cannot apply entry {index}: {}", r#source.without_advice())]
    NeedsDamagedData {
        /// The index of the entry.
        index: Index,
        /// The damage.
        r#source: StorageError,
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
        StoppedMember::read(data_dir.into(), None)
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
        StoppedMember::read(data_dir.into(), Some(log_store))
    }

    fn read(
        data_dir: DataDir,
        log_store: Option<Arc<dyn LogFactory>>,
    ) -> Result<StoppedMember, StorageError> {
        let log_directory = StoppedMember::lock_log(&data_dir)?;
        data_dir.check_log_is_mounted()?;
        let log_directory = log_directory.ok_or_else(|| data_dir.rejected(NO_LOG))?;
        let log_store = data_dir.log_factory(&*log_directory.files, log_store)?;
        let log = log_store.open_read_only(&log_directory)?;
        let history = ReplaySource::new(data_dir.read_newest_snapshot()?, log, true);
        Ok(StoppedMember { data_dir, log_store, history, log_directory })
    }

    /// Locks the log's directory, so that the member cannot start. Returns `None` if there is no
    /// log.
    fn lock_log(data_dir: &DataDir) -> Result<Option<LogDirectory>, StorageError> {
        data_dir.check_is_no_member_dir()?;
        data_dir.check_format()?;
        data_dir.check_log_is_own()?;
        // Ignore an unreadable record here, because the member's data may still be intact.
        if let Ok(Some(work)) = data_dir.pending_operation() {
            return Err(data_dir.unfinished_error(work));
        }

        if data_dir.has(LOG)? {
            LogDirectory::open_read_only(data_dir.part(LOG)?)
        } else {
            Ok(None)
        }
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

    /// Reads the application, the epoch and the token of the member's cluster.
    ///
    /// # Errors
    ///
    /// If the file `record` is corrupt or cannot be read. The member's data may still be intact.
    pub fn cluster(&self) -> Result<Option<ClusterRecord>, StorageError> {
        ClusterRecord::read(&self.data_dir)
    }

    /// Returns why the member must not run again; `None` if it may run.
    ///
    /// # Errors
    ///
    /// If the file with the reason is corrupt or cannot be read.
    pub fn dismissal(&self) -> Result<Option<StopReason>, StorageError> {
        identity::dismissal(&self.data_dir)
    }

    /// The latest term that the member has seen.
    pub fn term(&self) -> Term {
        self.history.log.recovered.hard_state.term
    }

    /// The last entry of the log, which may be uncommitted.
    pub fn last(&self) -> LogId {
        self.history.last()
    }

    /// The membership as of the last entry.
    pub fn membership(&self) -> &Membership {
        self.history.log.recovered.log.membership()
    }

    /// The recorded commit index. Later entries may have been committed and acknowledged too.
    pub fn committed(&self) -> Index {
        self.history.committed()
    }

    /// The last index in the newest snapshot, or 0 if there is none.
    pub fn snapshot_index(&self) -> Index {
        self.history.start().index
    }

    /// Passes each entry of the log to `visit`, in order. This call blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn read_entries(&self, mut visit: impl FnMut(&Entry)) -> Result<(), StorageError> {
        let ReadOnlyLog { recovered, reader, .. } = &self.history.log;
        let mut next = recovered.log.first_index();
        while next <= recovered.log.last().index {
            for entry in reader.read(next, recovered.log.last().index, READ_BYTES)? {
                visit(&entry);
                next = entry.index.next();
            }
        }
        Ok(())
    }

    /// Passes the member's snapshot and log to `read`. The member cannot start until `read`
    /// returns.
    pub fn with_history<T>(self, read: impl FnOnce(ReplaySource) -> T) -> T {
        read(self.history)
    }

    /// [Rebuilds](ReplaySource::replay) the state after the entry at `last`. This call blocks.
    ///
    /// # Errors
    ///
    /// Those of [`ReplaySource::replay`].
    pub fn replay<S: RawStateMachine>(
        self,
        last: Index,
        create: impl FnOnce(SnapshotMeta) -> Result<S, StorageError>,
    ) -> Result<S, ReplayError> {
        self.history.replay(last, create)
    }
}

/// Recovers as much as possible from a data directory that may be damaged.
///
/// It finds the directory's *histories*: each is a snapshot or another state, together with the log
/// entries that follow it. The member cannot start while this value exists.
pub struct Rescue {
    histories: Vec<ReplaySource>,
    damage: Vec<String>,
    /// The log, and whether its end is intact; `None` if the log is missing or has a hole in it.
    log: Option<(ReadOnlyLog, bool)>,
    /// The log's storage engine and its locked directory; `None` if the log or its identity is
    /// lost.
    store: Option<(Arc<dyn LogFactory>, LogDirectory)>,
}

impl Rescue {
    /// Reads the log and all snapshots of a data directory. This call blocks.
    ///
    /// # Errors
    ///
    /// Those of [`StoppedMember::open`], except that damage is not an error.
    /// [`StorageError::Rejected`] if the log or the snapshots have files of another member.
    pub fn open(data_dir: &DataDir) -> Result<Rescue, StorageError> {
        let mut rescue =
            Rescue { histories: Vec::new(), damage: Vec::new(), log: None, store: None };
        let has_snapshots = data_dir.has(SNAPSHOTS)?;

        match rescue.tolerate(StoppedMember::lock_log(data_dir))? {
            Some(Some(directory)) => rescue.read_log(data_dir, directory)?,
            Some(None) if has_snapshots => rescue.damage.push("the log is missing".to_owned()),
            Some(None) => return Err(data_dir.rejected(NO_LOG)),
            None => {}
        }

        let mut snapshots = Vec::new();
        if has_snapshots {
            let files = ReadOnlyFiles::protect(data_dir.part(SNAPSHOTS)?);
            for snapshot in FileSnapshots::read_all(files)? {
                snapshots.extend(rescue.tolerate(snapshot)?);
            }
        }
        if let Some(foreign) = snapshots.iter().find(|snapshot| rescue.is_foreign(snapshot.meta()))
        {
            return Err(data_dir.rejected(&format!(
                "it mixes the files of two members, since the snapshot up to index {} belongs to \
                 another cluster than the log. Use an unmixed copy, another member or a backup",
                foreign.meta().position.index
            )));
        }
        snapshots.sort_by_key(|snapshot| Reverse(snapshot.meta().position.index));

        let newest = snapshots.first().map(|snapshot| snapshot.meta().position.index);
        let base = rescue.log.as_ref().map(|(log, _)| log.recovered.log.base().index);
        if let Some(base) = base.filter(|base| *base > newest.unwrap_or(Index::ZERO)) {
            rescue.damage.push(missing_snapshot(base).to_string());
        }

        for snapshot in snapshots.into_iter().map(Some).chain([None]) {
            let history = rescue.continue_from(snapshot)?;
            rescue.histories.push(history);
        }
        Ok(rescue)
    }

    /// Adds a history that begins with the state machine's own files, which only the application
    /// can read. This call blocks.
    ///
    /// `owner` is the identity recorded in the state's directory. If it differs from the log's
    /// owner, the state is skipped and reported as damage.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the log cannot be read.
    pub fn add_state(
        &mut self,
        state: Box<dyn SnapshotSource>,
        owner: DirectoryId,
    ) -> Result<(), StorageError> {
        let has_other_owner =
            self.id().is_some_and(|id| (id.node, id.cluster) != (owner.node, owner.cluster));
        if has_other_owner || self.is_foreign(state.meta()) {
            self.damage.push(format!(
                "the state is skipped: it belongs to another member than the log, {:x} of cluster \
                 {:x}",
                owner.node, owner.cluster
            ));
            return Ok(());
        }

        let applied = state.meta().position;
        let mut history = self.continue_from(Some(state))?;

        // A state that does not match the log means that the log has lost entries. The exception is
        // a state that equals one of the snapshots: the member then crashed while installing it.
        if let Some((log, true)) = &self.log
            && must_be_reset(&log.recovered.log, applied)
            && self.histories.iter().all(|other| other.start() != applied)
        {
            self.damage.push(LogLoss::Tail { committed: applied.index }.to_string());
            history.is_complete = false;
        }
        self.histories.push(history);
        Ok(())
    }

    /// Descriptions of everything that was found damaged or missing. The best history may be
    /// complete in spite of this damage.
    pub fn damage(&self) -> &[String] {
        &self.damage
    }

    /// The membership at the end of the longest history, committed or not.
    pub(crate) fn newest_membership(&self) -> Option<Membership> {
        let longest = self.histories.iter().max_by_key(|history| history.last().index)?;
        Some(longest.log.recovered.log.membership().clone())
    }

    /// Removes and returns the histories that were found. Complete histories come first, and then
    /// the incomplete ones from longest to shortest. Each history is a prefix of those before it in
    /// the list.
    ///
    /// Damage inside a snapshot is detected only when its history is replayed. If that happens, try
    /// the next history.
    pub fn take_histories(&mut self) -> Vec<ReplaySource> {
        let mut histories = std::mem::take(&mut self.histories);

        // Collect the positions that are known to be committed: the last entry of every state, and
        // the last entry that was purged from the log.
        let base = self.log.as_ref().map(|(log, _)| log.recovered.log.base());
        let committed: Vec<LogId> = histories.iter().map(ReplaySource::start).chain(base).collect();
        let newest = committed.iter().copied().max_by_key(|position| position.index);
        let member = self.id().map(|id| id.node);

        for history in &mut histories {
            // A history whose log does not reach the newest state is incomplete, even if that log
            // is intact.
            history.is_complete &= history.log.recovered.log.holds(newest.unwrap_or_default());
            if !history.is_complete {
                history.drop_replaceable_entries(&committed, member);
            }
        }

        histories.retain(|history| history.is_complete || history.last().index > Index::ZERO);
        histories.sort_by_key(|history| Reverse((history.is_complete, history.last().index)));
        histories
    }

    /// The member and the cluster that own the log; `None` if the log or its identity file is lost.
    fn id(&self) -> Option<DirectoryId> {
        self.store.as_ref().map(|(_, directory)| directory.id)
    }

    /// Whether a state belongs to a different cluster than the log, judging by the state's
    /// membership. Comparing terms and indexes would not help, because unrelated clusters use the
    /// same numbers.
    fn is_foreign(&self, state: &SnapshotMeta) -> bool {
        let Some(id) = self.id() else { return false };
        let theirs = &state.membership;
        if let Some(member) = theirs.members.get(&id.node) {
            // Clusters with the same settings have the same member ids, but storage ids are random.
            return member.storage_id.is_some_and(|storage_id| storage_id != id.storage_id);
        }

        // The state does not list this member, so it may date from before the member was added or
        // after it was removed. Check whether the two memberships share any other member.
        let Some((log, _)) = &self.log else { return false };
        let ours = log.recovered.log.membership();
        let is_known = |node| ours.members.contains_key(node) || ours.removed.contains(node);
        let are_related = theirs.members.keys().chain(&theirs.removed).any(is_known);
        !are_related && !ours.members.is_empty() && !theirs.members.is_empty()
    }

    fn read_log(
        &mut self,
        data_dir: &DataDir,
        directory: LogDirectory,
    ) -> Result<(), StorageError> {
        let store = data_dir.log_factory(&*directory.files, None)?;
        if let Some((log, loss)) = self.tolerate(store.rescue(&directory))? {
            self.log = Some((log, loss.is_none()));
            self.damage.extend(loss.map(|loss| match loss {
                LogLoss::Damage(error) => error.without_advice(),
                tail => tail.to_string(),
            }));
        }
        self.store = Some((store, directory));
        Ok(())
    }

    /// Builds the longest history that begins with `snapshot`, or with the empty state if
    /// `snapshot` is `None`.
    fn continue_from(
        &self,
        snapshot: Option<Box<dyn SnapshotSource>>,
    ) -> Result<ReplaySource, StorageError> {
        let start = snapshot.as_ref().map(|snapshot| snapshot.meta().clone()).unwrap_or_default();
        if let Some((log, has_end)) = &self.log
            && log.recovered.log.base().index <= start.position.index
        {
            return Ok(ReplaySource::new(snapshot, log.clone(), *has_end));
        }

        if let Some((store, directory)) = &self.store
            && let Some(SalvagedLog { log, is_complete }) = store.salvage(directory, &start)?
        {
            return Ok(ReplaySource::new(snapshot, log, is_complete));
        }

        let recovered = RecoveredLog {
            hard_state: HardState { term: start.position.term, vote: None },
            committed: start.position.index,
            log: LogSummary::new(start),
            cut_off_bytes: 0,
        };
        Ok(ReplaySource::new(
            snapshot,
            ReadOnlyLog { recovered, reader: Arc::new(NoEntries) },
            false,
        ))
    }

    /// If `result` is an error about damage, records it and returns `None`. Other errors are
    /// returned.
    fn tolerate<T>(&mut self, result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
        match result {
            Err(error) if error.is_damage() => {
                self.damage.push(error.without_advice());
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl fmt::Debug for Rescue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rescue").field("damage", &self.damage).finish_non_exhaustive()
    }
}

/// A history from which a state can be rebuilt: a starting state, and the log entries that follow
/// it.
pub struct ReplaySource {
    /// The starting state; `None` if the history starts from the empty state.
    snapshot: Option<Box<dyn SnapshotSource>>,
    log: ReadOnlyLog,
    is_complete: bool,
}

impl ReplaySource {
    fn new(
        snapshot: Option<Box<dyn SnapshotSource>>,
        mut log: ReadOnlyLog,
        is_complete: bool,
    ) -> ReplaySource {
        if let Some(covered) = snapshot.as_ref().map(|snapshot| snapshot.meta()) {
            let recovered = &mut log.recovered;
            // The snapshot may not match the log. Either the member crashed after it received the
            // snapshot but before it reset its log, or the log was copied before the snapshot was
            // taken.
            if must_be_reset(&recovered.log, covered.position) {
                recovered.log = LogSummary::new(covered.clone());
            }
            recovered.committed = recovered.committed.max(covered.position.index);
        }
        ReplaySource { snapshot, log, is_complete }
    }

    /// Truncates an incomplete history, so that it keeps only entries that cannot have been
    /// overwritten in the lost part of the log.
    ///
    /// `member` is the log's owner. Its entries are safe if it was one of at most two voters,
    /// because no leader could then be elected without its vote.
    ///
    /// `committed` holds positions that are known to be committed. The commit index recorded in the
    /// log proves nothing here: it has no term, so it may refer to newer entries that replaced
    /// those in this history.
    fn drop_replaceable_entries(&mut self, committed: &[LogId], member: Option<NodeId>) {
        let recovered = &mut self.log.recovered;
        let log = &mut recovered.log;

        // All entries of a term come from one leader. So if an entry is committed, the earlier
        // entries of its term are committed too, as is everything before them (the Log Matching
        // Property).
        let proven = committed.iter().filter_map(|known| {
            log.last_at_most(known.index, known.term).filter(|found| found.term == known.term)
        });
        let proven = proven.map(|position| position.index).fold(log.base().index, Index::max);

        // With one or two voters, no leader can be elected without this member's vote. Every leader
        // then has all of this member's entries, so they are never overwritten (the election
        // restriction, section 5.4.1 of the Raft paper).
        let needs_member = |meta: SnapshotMeta| {
            let Membership { voters, outgoing, .. } = meta.membership;
            let is_voter = member.is_some_and(|member| voters.contains(&member));
            is_voter && voters.len() <= 2 && outgoing.is_empty()
        };
        let mut last = proven;
        while last < log.last().index && log.meta_at(last).is_some_and(needs_member) {
            last = last.next();
        }

        log.truncate(last.next());
        recovered.committed = recovered.committed.clamp(proven, last);
    }

    /// The last entry that is included in the history's starting state.
    pub fn start(&self) -> LogId {
        self.snapshot.as_ref().map_or_else(LogId::default, |snapshot| snapshot.meta().position)
    }

    /// The last entry, which may be uncommitted.
    pub fn last(&self) -> LogId {
        self.log.recovered.log.last()
    }

    /// The recorded commit index. Later entries may have been committed and acknowledged too.
    pub fn committed(&self) -> Index {
        self.log.recovered.committed
    }

    /// Whether this history has all of the member's entries. If not, the member may have
    /// acknowledged writes after [`ReplaySource::last`].
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Rebuilds the state as it was after the entry at `last` was applied. This call blocks.
    ///
    /// `create` must return an empty state machine with the position and the membership that are
    /// passed to it.
    ///
    /// # Errors
    ///
    /// - [`ReplayError::OutOfRange`] if `last` is outside this history.
    /// - [`ReplayError::Entry`] or [`ReplayError::NeedsDamagedData`] if an entry cannot be applied.
    /// - [`ReplayError::Storage`] if the history cannot be read, or the new state cannot be
    ///   written.
    pub fn replay<S: RawStateMachine>(
        mut self,
        last: Index,
        create: impl FnOnce(SnapshotMeta) -> Result<S, StorageError>,
    ) -> Result<S, ReplayError> {
        let log = &self.log.recovered.log;
        let oldest = self.start().index;
        let newest = log.last().index;
        if oldest < log.base().index {
            return Err(missing_snapshot(log.base().index).into());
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

impl fmt::Debug for ReplaySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("ReplaySource");
        out.field("start", &self.start()).field("last", &self.last()).finish_non_exhaustive()
    }
}

pub(crate) fn missing_snapshot(base: Index) -> StorageError {
    StorageError::Missing { what: format!("the snapshot of the entries up to {base}") }
}

/// The reader of an empty log.
struct NoEntries;

impl LogReader for NoEntries {
    fn read(&self, first: Index, _: Index, _: u64) -> Result<Vec<Entry>, StorageError> {
        Err(StorageError::missing_entry(first))
    }
}

/// Applies a single entry. Entries are not batched here, so that a panic can be attributed to the
/// entry that caused it.
fn apply(machine: &mut impl RawStateMachine, entry: &Entry) -> Result<(), ReplayError> {
    let apply = || machine.apply(slice::from_ref(entry), &|_| false, &mut Vec::new());
    // Catching the panic is safe, because the state machine is dropped afterwards without further
    // use.
    let why = match catch_unwind(AssertUnwindSafe(apply)) {
        Ok(Err(StorageError::Rejected { why, .. })) => why,
        Ok(Err(source)) if source.is_damage() => {
            return Err(ReplayError::NeedsDamagedData { index: entry.index, source });
        }
        Ok(result) => return Ok(result?),
        Err(_) => "the state machine panicked".to_owned(),
    };
    Err(ReplayError::Entry { index: entry.index, why })
}
