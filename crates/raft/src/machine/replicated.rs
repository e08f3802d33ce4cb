//! The short form of a [`StateMachine`], for a state in memory.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    Batch, BoxError, Codec, MessagePack, Migration, Row, SnapshotWriter, StateMachine, digest,
    snapshot,
};

/// A replicated state that fits in memory. Every type that implements this is a [`StateMachine`].
///
/// ```
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
/// struct Counter {
///     total: u64,
/// }
///
/// #[derive(PartialEq, Serialize, Deserialize)]
/// enum Command {
///     Add(u32),
/// }
///
/// impl balsa_raft::Replicated for Counter {
///     type Command = Command;
///     type Reply = u64;
///
///     fn apply(&mut self, Command::Add(amount): Command) -> u64 {
///         self.total += u64::from(amount);
///         self.total
///     }
/// }
/// ```
///
/// Make the state a struct with named fields and the commands an enum, so that a
/// [later version](StateMachine#versions) can add to both.
///
/// # Snapshots
///
/// The log and snapshots are on disk, so nothing is lost in a crash. For each snapshot the state is
/// cloned, which blocks writes. Another thread encodes the clone, decodes the result and compares
/// the two, so leave memory for three copies of the state. If they differ, the node keeps its log
/// and rejects writes with [`InvalidState`](crate::ReplicationError::InvalidState). A state below
/// 1 MiB is also checked after its first few writes, so a mistake shows in your first test.
///
/// An allocator with an arena for each thread, such as glibc's, may keep the memory of a freed copy
/// while another thread makes the next. The process then holds more than three copies' worth.
///
/// # What cannot be checked
///
/// - **Derive `PartialEq`.** It is what sees a field that serde skips, and it rules out a `Mutex` or
///   an atomic, through which a clone would see later writes. With your own implementation, a field
///   that it ignores may be lost, and shared data is found only while the state is small.
/// - A value with a NaN is not equal to itself, so only the fields that serde sees are checked.
/// - `#[serde(deny_unknown_fields)]` is rejected on the state itself, but not found on the types
///   within it or on commands. There it prevents the rollback of a release that adds a field.
/// - The [rules for versions](StateMachine#versions) list what a new release must not do.
pub trait Replicated:
    Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// A change of the state. See [`StateMachine::Command`] for what is checked.
    type Command: PartialEq + Serialize + DeserializeOwned + Send + 'static;

    /// The result of a command, for the caller who wrote it. See [`StateMachine::Reply`].
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The [version](StateMachine#versions) of this program, from 1. Raise it in each release that
    /// changes the commands or the state.
    const VERSION: u32 = 1;

    /// Applies a command.
    ///
    /// This must be deterministic, or the nodes will diverge: the result may depend only on the
    /// state and the command, not on a clock, random numbers or the order of a `HashMap`. Put such
    /// values into the command. Report an invalid command in the reply: a panic stops this node,
    /// and every other node that applies the command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Whether a command shrinks the state, or at least never grows it. Only such commands are
    /// accepted while the members' disks are nearly full. By default no command does, so a state
    /// that has filled the disk needs a larger disk.
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// The [version](StateMachine#versions) that has introduced a command; 1 by default. A `match`
    /// without a wildcard makes the compiler ask for the version of each new variant.
    fn command_version(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Conversions from the types of earlier versions; none by default.
    fn migrations() -> Vec<Migration<Self>> {
        Vec::new()
    }

    /// The encoding of commands and replies; [`MessagePack`] by default. It cannot change once a
    /// cluster has data.
    fn codec() -> impl Codec {
        MessagePack
    }

    /// What is hashed to [compare replicas](crate::ReplicatedNode::compare_replicas); by default the
    /// whole state. The order of a map is ignored, but that of a sequence is not. Serde treats a
    /// `HashSet` as a sequence, so return its items in a `BTreeSet`:
    ///
    /// ```
    /// # use std::collections::{BTreeSet, HashSet};
    /// # struct Users { count: u64, names: HashSet<String> }
    /// # impl Users {
    /// fn digest(&self) -> impl serde::Serialize {
    ///     (self.count, BTreeSet::from_iter(&self.names))
    /// }
    /// # }
    /// ```
    fn digest(&self) -> impl Serialize {
        self
    }

    /// Encodes the state for a snapshot, by default in [`MessagePack`].
    ///
    /// # Errors
    ///
    /// If the encoding does not support a value in the state, or `out` fails.
    fn snapshot(&self, out: &mut impl Write) -> Result<(), BoxError> {
        MessagePack.write(self, out)
    }

    /// Decodes the state of a snapshot. To rebuild a field with `#[serde(skip)]`, such as an index:
    ///
    /// ```
    /// # use std::collections::BTreeSet;
    /// # use balsa_raft::{BoxError, MessagePack};
    /// # #[derive(serde::Deserialize)]
    /// # struct Users { names: Vec<String>, #[serde(skip)] index: BTreeSet<String> }
    /// fn restore(snapshot: &mut impl std::io::Read) -> Result<Users, BoxError> {
    ///     let mut users: Users = MessagePack.read(snapshot)?;
    ///     users.index = users.names.iter().cloned().collect();
    ///     Ok(users)
    /// }
    /// ```
    ///
    /// This is called at startup and when a node receives a snapshot, but also **for every snapshot
    /// that the node writes**, to verify it. That result is dropped, so the method must have no side
    /// effects.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be decoded. A new snapshot is then discarded; otherwise the node stops.
    fn restore(snapshot: &mut impl Read) -> Result<Self, BoxError> {
        MessagePack.read(snapshot)
    }
}

impl<S: Replicated> StateMachine for S {
    type Command = <S as Replicated>::Command;
    type Reply = <S as Replicated>::Reply;

    const IN_MEMORY: bool = true;
    const VERSION: u32 = <S as Replicated>::VERSION;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        Ok(Vec::new())
    }

    fn apply_batch(&mut self, mut batch: Batch<'_, S>) -> Result<(), BoxError> {
        let check = batch.check.take();
        let data_version = batch.table.version();
        let apply = |state: &mut S| batch.apply(|command| Ok(state.apply(command))).map(drop);
        match check {
            Some(check) => check.run(self, data_version, apply),
            None => apply(self),
        }
    }

    fn frees_space(command: &Self::Command) -> bool {
        <S as Replicated>::frees_space(command)
    }

    fn command_version(command: &Self::Command) -> u32 {
        <S as Replicated>::command_version(command)
    }

    fn migrations() -> Vec<Migration<S>> {
        <S as Replicated>::migrations()
    }

    fn codec() -> impl Codec {
        <S as Replicated>::codec()
    }

    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        self.prepare_snapshot_in(<S as Replicated>::VERSION)
    }

    fn prepare_snapshot_in(&self, data_version: u32) -> Result<SnapshotWriter, BoxError> {
        let state = self.clone();
        Ok(Box::new(move |out| snapshot::write(&state, data_version, out).map(drop)))
    }

    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        let state = self.clone();
        Ok(Some(Box::new(move |out| {
            let hash = digest(&state.digest())?;

            // A hash that depends on the process would report equal replicas as diverged.
            let copy = snapshot::write(&state, <S as Replicated>::VERSION, &mut io::sink())?;
            if digest(&copy.digest())? != hash {
                let why = "two equal states have different digests: use a `BTreeSet` instead of a \
                           hash set, or implement `Replicated::digest`";
                return Err(why.into());
            }
            Ok(out.write_all(&hash.to_le_bytes())?)
        })))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        *self = snapshot::read(snapshot)?;
        Ok(())
    }
}
