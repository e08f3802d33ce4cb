//! [`Replicated`], a simpler alternative to [`StateMachine`] for a state that fits in memory.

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
/// If a decoded snapshot differs from the state, the snapshot is discarded and the log is kept. The
/// node logs an error, sets the metric `raft_snapshot_invalid` and tries again later. It keeps
/// accepting writes until the disk is full, so you can write a command that deletes the offending
/// value. In tests, `TestCluster` panics at the first such state.
///
/// Snapshots cost more during an upgrade, until it is
/// [finalized](crate::ReplicatedNode::finalize_upgrade), because the node must find out which new
/// fields still hold their defaults. That takes a fourth copy of the state and two encodings. It
/// also takes one more decoding for each field that was not in the older release's last snapshot.
///
/// The process may use more memory than these copies need. An allocator with an arena for each
/// thread, such as glibc's, may keep the memory of a freed copy while another thread allocates the
/// next copy.
///
/// # What cannot be checked
///
/// - **Derive `PartialEq`; do not write it by hand.** The derived comparison detects the loss of a
///   field that serde skips. It also does not compile for a `Mutex` or an atomic, through which a
///   clone could see later writes. With a hand-written comparison, a field that it ignores may be
///   lost, and data shared between clones is detected only while the state is small. Put a cache or
///   a channel into a [`Transient`](crate::Transient).
/// - A value with a NaN is not equal to itself, so only the fields that serde sees are checked.
/// - Do not use `#[serde(deny_unknown_fields)]`: it prevents the rollback of a release that adds a
///   field. The node rejects the attribute on the state's own type, but cannot detect it on nested
///   types or on commands.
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

    /// Conversions from the types of earlier versions; none by default.
    fn migrations() -> Vec<Migration<Self>> {
        Vec::new()
    }

    /// The encoding of commands and replies; [`MessagePack`] by default. It cannot change once a
    /// cluster has data.
    fn codec() -> impl Codec {
        MessagePack
    }

    /// Returns the value that is hashed to [compare
    /// replicas](crate::ReplicatedNode::compare_replicas); by default the whole state.
    ///
    /// The hash depends on the order of items, except in maps and in a `HashSet`. If the order of
    /// another collection can differ between replicas, return its items in a `BTreeSet`:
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
    /// This is called at startup and when a node receives a snapshot. It is also called **for every
    /// snapshot that the node writes**, to verify that snapshot. The state decoded for verification
    /// is dropped, so this method must have no side effects.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be decoded. If the node was verifying a snapshot that it has
    /// just written, it discards that snapshot. Otherwise the node stops.
    fn restore(snapshot: &mut impl Read) -> Result<Self, BoxError> {
        MessagePack.read(snapshot)
    }

    /// Copies [`Transient`](crate::Transient) fields, such as a channel, from the previous state
    /// into a state that was just restored.
    ///
    /// Do not copy any other field. This is called after each [`restore`](Replicated::restore),
    /// including those that only verify a snapshot, so it must have no side effects.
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

/// Encodes and decodes a state, and returns the digest of the decoded copy. This makes the digest
/// comparable with that of a replica that was restored from a snapshot.
///
/// Fails if further round trips change the digest, since equal replicas would then look different.
fn stable_digest<S: Replicated>(state: S) -> Result<u64, BoxError> {
    /// How many extra round trips a small state gets, to detect a digest that depends on the order
    /// of a set.
    ///
    /// A set of two items keeps its order in half of all round trips, so a single round trip would
    /// often miss the problem. With eight, the chance of missing it is 1 in 256.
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
