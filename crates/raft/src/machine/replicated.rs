//! The short form of a [`StateMachine`], for a state in memory.

use std::io::{Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    Batch, BoxError, Codec, KnownFields, MessagePack, Migration, Row, SnapshotWriter, StateMachine,
    checks, digest, snapshot,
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
/// the two, so leave memory for three copies of the state. A
/// [comparison](crate::ReplicatedNode::compare_replicas) at the same time takes two more. The node also
/// takes a snapshot when it [stops](crate::ReplicatedNode::stop).
///
/// If the two differ, the snapshot is discarded and the log is kept. The node logs an error, sets the
/// metric `raft_snapshot_invalid` and tries again later. Writes continue until the disk is full, so
/// a command can delete the offending value. `TestCluster` fails at the first such state.
///
/// Between an upgrade and its [end](crate::ReplicatedNode::finalize_upgrade), a snapshot also finds out
/// which fields hold their defaults. That takes a fourth copy, two encodings, and one more decoding for
/// each field that the older release's last snapshot did not show.
///
/// An allocator with an arena for each thread, such as glibc's, may keep the memory of a freed copy
/// while another thread makes the next. The process then holds more than three copies' worth.
///
/// # What cannot be checked
///
/// - **Derive `PartialEq`.** It is what sees a field that serde skips, and it rules out a `Mutex` or
///   an atomic, through which a clone would see later writes. With your own implementation, a field
///   that it ignores may be lost, and shared data is found only while the state is small. Put a cache
///   or a channel into a [`Transient`](crate::Transient).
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
    /// whole state. The order of a map or of a `HashSet` is ignored, but that of any other sequence is
    /// not. If the order of a collection is arbitrary, return its items in a `BTreeSet`:
    ///
    /// ```
    /// # use std::collections::BTreeSet;
    /// # struct Users { count: u64, names: Vec<String> }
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

    /// Copies the [`Transient`](crate::Transient) fields that must outlive the previous state, such as
    /// a channel, and no others. It follows each [`restore`](Replicated::restore), so it must have no
    /// side effects either.
    fn inherit(&mut self, previous: &Self) {
        let _ = previous;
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
        batch.checks.take().expect("a batch comes with its checks").apply(self, batch)
    }

    fn check_initial_state(&self) -> Result<(), BoxError> {
        checks::check_initial_state(self)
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
        self.prepare_snapshot_in(KnownFields::none(<S as Replicated>::VERSION))
    }

    fn prepare_snapshot_in(&self, known: KnownFields) -> Result<SnapshotWriter, BoxError> {
        let state = self.clone();
        Ok(Box::new(move |out| snapshot::write(&state, &known, out).map(drop)))
    }

    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        let state = self.clone();
        Ok(Some(Box::new(move |out| Ok(out.write_all(&stable_digest(state)?.to_le_bytes())?))))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        self.restore_snapshot_in(snapshot).map(drop)
    }

    fn restore_snapshot_in(&mut self, snapshot: &mut dyn Read) -> Result<KnownFields, BoxError> {
        let (mut restored, known) = snapshot::read::<S>(snapshot)?;
        restored.inherit(self);
        *self = restored;
        Ok(known)
    }
}

/// The digest that a state has after a snapshot, since other replicas may have restored one. Fails
/// if further round trips change it: equal replicas would look different.
fn stable_digest<S: Replicated>(state: S) -> Result<u64, BoxError> {
    /// A set of two items keeps its order in every second round trip, so a single one would often
    /// miss it. After eight, the chance of that is 1 in 256.
    const SMALL_STATE_ROUND_TRIPS: u32 = 8;

    let round_trip = |state: S| snapshot::round_trip(&state);
    let original = digest(&state.digest())?;
    let mut copy = round_trip(state)?;
    let hash = digest(&copy.digest())?;

    let repeats =
        if checks::is_small(&copy) { SMALL_STATE_ROUND_TRIPS } else { u32::from(hash != original) };
    for _ in 0..repeats {
        copy = round_trip(copy)?;
        if digest(&copy.digest())? != hash {
            let why = "this type cannot be compared, since two equal states have different digests: \
                       implement `Replicated::digest`";
            return Err(why.into());
        }
    }
    Ok(hash)
}
