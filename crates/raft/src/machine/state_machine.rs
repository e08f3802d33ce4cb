//! The trait that applications implement.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read, Write};

use balsa_raft_core::{Entry, EntryKind, Index};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::checkpointed::FileState;
use super::checks::StateChecks;
use super::reply_table::{Outcome, ReplyTable};
use super::session::{MARK_FORMAT, Proposal};
use super::{AnyReplies, Codec, KnownFields, MessagePack, Migration};

/// Any error of a state machine.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A key and a value that a [`StateMachine`] stores for the library. Keys are below 2⁶³, so they fit
/// into an `i64`.
pub type Row = (u64, Vec<u8>);

/// Writes a snapshot to a stream; see [`StateMachine::prepare_snapshot`].
pub type SnapshotWriter = Box<dyn FnOnce(&mut dyn Write) -> Result<(), BoxError> + Send>;

/// A replicated state of any size, usually in an embedded database such as SQLite or redb. For a
/// state in memory, implement [`Replicated`](crate::Replicated) instead, which is shorter. Each
/// snapshot writes the whole state, so for a large state in RocksDB or in similar files, implement
/// [`FileStateMachine`](crate::FileStateMachine).
///
/// Beside its own data, the machine stores some opaque [rows](Row) for the library, in the same
/// transactions. They record which log entries the state includes, and the replies to recent
/// writes. So a restart applies only the entries that the state lacks, and a retried write is
/// recognized even after a crash.
///
/// Transactions must be atomic. They need not be synced to disk, because the Raft log is already
/// durable.
///
/// In this example two maps stand in for two tables of a database, and the crate `postcard` encodes
/// the snapshot. `examples/sqlite` in Balsa's repository is a complete example.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::io::Read;
/// use balsa_raft::{Batch, BoxError, Row, SnapshotWriter, StateMachine};
///
/// struct Accounts {
///     balances: BTreeMap<String, i64>,
///     raft_rows: BTreeMap<u64, Vec<u8>>,
/// }
///
/// impl StateMachine for Accounts {
///     type Command = (String, i64);
///     type Reply = i64;
///
///     fn rows(&self) -> Result<Vec<Row>, BoxError> {
///         Ok(self.raft_rows.clone().into_iter().collect())
///     }
///
///     fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
///         // A database begins a transaction here...
///         let changes = batch.apply(|(account, amount)| {
///             let balance = self.balances.entry(account).or_default();
///             *balance = balance.saturating_add(amount);
///             Ok(*balance)
///         })?;
///         for (key, value) in changes {
///             match value {
///                 Some(value) => self.raft_rows.insert(key, value),
///                 None => self.raft_rows.remove(&key),
///             };
///         }
///         // ...and commits it here.
///         Ok(())
///     }
///
///     fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
///         // A database begins a read transaction instead of copying.
///         let balances = self.balances.clone();
///         Ok(Box::new(move |out| Ok(postcard::to_io(&balances, out).map(drop)?)))
///     }
///
///     fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
///         let mut bytes = Vec::new();
///         snapshot.read_to_end(&mut bytes)?;
///         self.balances = postcard::from_bytes(&bytes)?;
///         Ok(())
///     }
/// }
/// ```
///
/// The library cannot inspect the data of a `StateMachine`, so it cannot check that a snapshot
/// restores the data correctly. Test that with the `TestCluster` of the feature `testing`.
///
/// # Versions
///
/// A cluster is upgraded one node at a time, so two releases of a program must work together. Raise
/// [`VERSION`](StateMachine::VERSION) in each release that changes a type:
///
/// | To | Do this |
/// |---|---|
/// | add a command | add a variant, and return the new version from [`command_version`](StateMachine::command_version) |
/// | add a field | give it `#[serde(default)]`, with any constant default. Only commands of the new version may give it another value |
/// | rename a field or a variant | keep the old name in `#[serde(rename)]` |
/// | widen a number up to 64 bits, reorder fields or variants, rename a type | nothing; but a command that needs the new range has the new version |
/// | change anything else | add a [`Migration`] |
///
/// In some places a new field also needs `skip_serializing_if`, because the library cannot tell
/// which type the field belongs to. This applies inside or next to a `#[serde(flatten)]` field. It
/// also applies if another untagged variant, or another struct in the same tuple, has a field of
/// the same name.
///
/// A node rejects a new command until all members run a version that has it. The first new command
/// that is written raises the version of the data. Until then, any node can be rolled back.
/// Afterwards, an older program refuses to start. The data of a new cluster has the version of the
/// program that created it.
///
/// The library detects incompatible changes at run time. Before it writes a command, a node asks
/// one connected member of each older version to decode the command without loss. It does not wait
/// for a member that has not responded within an election timeout, as long as the other members
/// form a quorum. As a last defense, a node stops rather than apply a command, or restore a
/// [`Replicated`](crate::Replicated) state, that it cannot decode without loss.
///
/// A running cluster cannot check the following rules in advance. Check them in your tests with
/// `Samples`, from the feature `testing`:
///
/// - **The effect of a command must never change**, since nodes apply the same entry with different
///   releases. Otherwise the replicas diverge, which they
///   [report](crate::Builder::compare_at_start) only afterwards. Add a new command instead.
/// - A change that decodes the same bytes with a different meaning needs a [`Migration`]. Examples
///   are a `Vec` that becomes a set, an untagged variant that looks like an older one, and a
///   different default for a field.
/// - Only new commands may put something new into the state. Otherwise older programs cannot
///   restore its snapshots. A node detects this mistake only for a new field of a struct that was
///   in the older release's last snapshot. For the same reason, migrate a database's schema in a
///   command, not when you open the database.
/// - A release that changes a type must raise `VERSION`. Otherwise it writes commands without
///   asking the other members, and they stop at its first new command or field. If they only lose
///   precision in a formatted value, for example by rounding a decimal, they log a warning and
///   continue.
pub trait StateMachine: Send + Sync + Sized + 'static {
    /// A change of the state.
    ///
    /// A write is rejected unless its command decodes to an equal command and is nested at most 256
    /// levels deep. Derive `PartialEq`, so that the comparison sees every field.
    ///
    /// The node's threads have 16 MiB stacks. Do not write from a thread with a larger stack: a
    /// command that the writer can decode might then overflow the stacks of the replicas.
    type Command: PartialEq + Serialize + DeserializeOwned + Send + 'static;

    /// The result of a command, for the caller who wrote it.
    ///
    /// Keep replies small: every node encodes and stores each reply so that it can respond to a
    /// retry.
    ///
    /// The node verifies a stored reply only as far as serde serializes it. So avoid
    /// `#[serde(skip)]` fields and untagged variants that look alike, or a retry may get a
    /// different reply.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Whether the state is kept only in memory, and so is empty at every start.
    ///
    /// Such a state need not store the library's rows, because the node rebuilds it from the newest
    /// snapshot and the log. If the node's own disk is slow, the node also applies entries as soon
    /// as a majority has synced them, without waiting for its own fsync.
    const IN_MEMORY: bool = false;

    /// The [version](StateMachine#versions) of this program, from 1. Raise it in each release that
    /// changes the commands or the state.
    const VERSION: u32 = 1;

    /// Whether [`StateMachine::as_file_state`] returns something.
    #[doc(hidden)]
    const IS_FILE_STATE: bool = false;

    /// Returns all rows that [`StateMachine::apply_batch`] has stored, in any order. A new state
    /// has no rows. The node uses them to find out which entries the state includes after a
    /// restart.
    ///
    /// # Errors
    ///
    /// If the rows cannot be read. The node stops.
    fn rows(&self) -> Result<Vec<Row>, BoxError>;

    /// Calls [`Batch::apply`], and stores the changes that it returns in the same transaction as the
    /// effects of the commands. A batch may have no commands.
    ///
    /// Commands must be deterministic, or the nodes will diverge: a command's effect and reply may
    /// depend only on the state and the command, not on a clock, random numbers, the order of a
    /// `HashMap`, or where a batch ends. Put such values into the command.
    ///
    /// # Errors
    ///
    /// Return an error only for a local failure, such as a full disk; the node then stops. Report
    /// an invalid command in its reply, since an error or a panic would stop every node that
    /// applies the command.
    ///
    /// If stored data is corrupt, return [`Damaged`]. The node then repairs itself instead of
    /// stopping.
    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError>;

    /// Whether a command shrinks the state, or at least never grows it. Only such commands are
    /// accepted while the members' disks are nearly full.
    ///
    /// The default returns false for every command. The only remedy for a state that has filled the
    /// disk is then a larger disk.
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// The [version](StateMachine#versions) that introduced a command; 1 by default. Implement this
    /// as a `match` without a wildcard, so that the compiler reminds you of each new variant.
    fn command_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// The encoding of commands and replies; [`MessagePack`] by default. It cannot change once a
    /// cluster has data.
    fn codec() -> impl Codec {
        MessagePack
    }

    /// Conversions from the commands of earlier versions; none by default.
    fn migrations() -> Vec<Migration<Self>> {
        Vec::new()
    }

    /// Captures the current state, and returns a function that writes it to a stream.
    ///
    /// This method blocks writes and should be fast. The returned function runs on another thread
    /// while later batches are applied, and must not see their effects. Only one such function runs
    /// at a time. The snapshot may include the library's rows or leave them out.
    ///
    /// # Errors
    ///
    /// If this method or the returned function fails, the node logs the error, keeps its log and
    /// retries later.
    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError>;

    /// Like [`StateMachine::prepare_snapshot`], but the snapshot must be readable by the version of
    /// the program that `known` describes, which may be older than this one.
    #[doc(hidden)]
    fn prepare_snapshot_in(&self, _known: KnownFields) -> Result<SnapshotWriter, BoxError> {
        self.prepare_snapshot()
    }

    /// Like [`StateMachine::restore_snapshot`], but also returns the fields that the data's version
    /// is known to have. They are passed to `prepare_snapshot_in` for later snapshots.
    #[doc(hidden)]
    fn restore_snapshot_in(&mut self, snapshot: &mut dyn Read) -> Result<KnownFields, BoxError> {
        self.restore_snapshot(snapshot).map(|()| KnownFields::default())
    }

    /// Checks a [`Replicated`](crate::Replicated) state that has just been opened.
    #[doc(hidden)]
    fn check_initial_state(&self) -> Result<(), BoxError> {
        Ok(())
    }

    /// The files of a [`Checkpointed`](crate::Checkpointed) state, whose snapshots are not streams.
    #[doc(hidden)]
    fn as_file_state(&self) -> Option<&dyn FileState> {
        None
    }

    /// Like [`StateMachine::as_file_state`], for installing a snapshot.
    #[doc(hidden)]
    fn as_file_state_mut(&mut self) -> Option<&mut dyn FileState> {
        None
    }

    /// The name of the application's own type, from which the application gets its default name.
    #[doc(hidden)]
    fn application_type_name() -> &'static str {
        std::any::type_name::<Self>()
    }

    /// Replaces the state by a snapshot, usually of another node. A crash must leave the old state
    /// or the new one: use one transaction, or rename a new file. Read the stream to its end before
    /// you commit, since its checksum is verified there.
    ///
    /// The library's rows need no special care: you may keep the old rows, delete them, or restore
    /// those in the snapshot. The next batch corrects them.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be read or stored. The node stops.
    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError>;

    /// Like [`StateMachine::prepare_snapshot`], but the stream is only hashed, to compare replicas.
    ///
    /// Equal states must give equal bytes, however they were built: write the records in the order
    /// of their keys, and leave out the library's rows. The returned function may run concurrently
    /// with other digest functions and with a snapshot's function.
    ///
    /// The default returns `None`, in which case running replicas cannot be compared. The initial
    /// members of a new cluster then check that they start out equal by comparing the bytes of
    /// their snapshots.
    ///
    /// # Errors
    ///
    /// If this method or the returned function fails, the comparison fails.
    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        Ok(None)
    }

    /// Syncs all applied batches to disk. It is called about every ten seconds while the state
    /// changes, after each snapshot, at least once for every 512 MiB of log, and when the node stops.
    ///
    /// The default does nothing, which is safe: if a power failure leaves the state older than the
    /// newest snapshot, the next start restores that snapshot. Implement this method to avoid that
    /// slow start, or if your database reuses space only after a sync.
    ///
    /// # Errors
    ///
    /// If the disk fails. The node stops.
    fn flush(&mut self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Committed commands that a [`StateMachine`] applies in one transaction.
pub struct Batch<'a, S: StateMachine> {
    pub(crate) table: &'a mut ReplyTable,
    pub(crate) entries: &'a [Entry],
    /// The decoded write of each entry; `None` for an entry that is not a write.
    pub(crate) proposals: Vec<Option<Proposal<S::Command>>>,
    pub(crate) outcomes: &'a mut Vec<Option<Outcome>>,
    /// The checks that a [`Replicated`](crate::Replicated) state runs before and after this batch.
    pub(crate) checks: Option<&'a mut StateChecks>,
}

impl<S: StateMachine> fmt::Debug for Batch<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("last_index", &self.last_index()).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Batch<'_, S> {
    /// The log index that the state has reached after this batch. Do not let this index influence
    /// the effect of a command, because each node splits the log into batches differently.
    pub fn last_index(&self) -> Index {
        self.entries.last().map_or(self.table.applied.position.index, |entry| entry.index)
    }

    /// Calls `apply` for each command, in order, and skips retries of commands that were already
    /// applied. Returns the changes to the library's rows.
    ///
    /// # Errors
    ///
    /// The first error of `apply`.
    pub fn apply(
        self,
        mut apply: impl FnMut(S::Command) -> Result<S::Reply, BoxError>,
    ) -> Result<RowChanges, BoxError> {
        let codec = S::codec();
        for (entry, proposal) in self.entries.iter().zip(self.proposals) {
            balsa_raft_storage::advance(&mut self.table.applied, entry);
            let outcome = proposal.map(|proposal| self.table.apply(proposal, &codec, &mut apply));
            let is_mark = entry.kind == EntryKind::COMMAND && entry.format == MARK_FORMAT;
            let outcome = outcome.transpose()?.or(is_mark.then(|| Outcome::Applied(Vec::new())));
            self.outcomes.push(outcome.map(|outcome| outcome.map(AnyReplies::new)));
        }
        Ok(RowChanges(self.table.take_changes().into_iter()))
    }
}

/// The rows to write after a [`Batch`]. Each item is a key with its new value, or with `None` to
/// delete the row if it exists.
#[derive(Debug)]
#[must_use = "store the rows in the transaction of the batch"]
pub struct RowChanges(<BTreeMap<u64, Option<Vec<u8>>> as IntoIterator>::IntoIter);

impl Iterator for RowChanges {
    type Item = (u64, Option<Vec<u8>>);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

/// The error with which a [`StateMachine`] reports that its stored data is corrupt. It holds the
/// cause.
///
/// Return this error from `apply_batch`, `flush` or a snapshot's writer. The node keeps voting,
/// gets a snapshot from the leader, and passes it to [`StateMachine::restore_snapshot`], which must
/// not depend on the old data. If a batch has failed, reads on this node wait until the snapshot is
/// restored. A node that is the cluster's only voter cannot repair itself, and stops.
///
/// If the files are too damaged to open, move them away and open an empty state. The node fills it
/// from a snapshot and the log.
#[derive(Debug, thiserror::Error)]
#[error("the state is damaged: {0}")]
pub struct Damaged(pub BoxError);
