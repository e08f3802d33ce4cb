//! The short form of a [`StateMachine`], for a state in memory.

use std::error::Error;
use std::fmt;
use std::io::Read;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, Postcard};
use crate::schema::Schema;
use crate::state_machine::{Batch, BoxError, Row, SnapshotWriter, StateMachine};

/// A replicated state that fits in memory. Every type that implements this is a [`StateMachine`].
///
/// ```
/// # use balsa_raft_machine as balsa_raft_replica;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter {
///     total: u64,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// struct Add(u32);
///
/// impl balsa_raft_replica::Replicated for Counter {
///     type Command = Add;
///     type Reply = u64;
///
///     fn apply(&mut self, Add(amount): Add) -> u64 {
///         self.total += u64::from(amount);
///         self.total
///     }
/// }
/// ```
///
/// The log and snapshots are on disk, so nothing is lost in a crash. For each snapshot the state is
/// cloned, which blocks writes, and then encoded on another thread.
///
/// The [rules for versions](StateMachine#versions) apply. Snapshots have the names of fields, so a
/// new version can add a field with `#[serde(default)]`, which older versions ignore.
pub trait Replicated: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// The result of a command, for the caller who wrote it. Every node computes and encodes it,
    /// to respond to a retry, so keep it small.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The [version](StateMachine#versions) of this program, from 1. Raise it in each release that
    /// changes the commands, the replies or the state.
    const VERSION: u32 = 1;

    /// Applies a command.
    ///
    /// This must be deterministic, or the nodes will diverge: the result may depend only on the
    /// state and the command, not on a clock, random numbers or the order of a `HashMap`. Put such
    /// values into the command. Report an invalid command in the reply: a panic stops this node,
    /// and every other node that applies the command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Whether a command shrinks the state, or at least never grows it. Only such commands are
    /// accepted while a member's disk is nearly full. By default no command does, so a state that
    /// has filled the disk needs a larger disk.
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

    /// The encoding of commands and replies; [`Postcard`] by default. It cannot change once a
    /// cluster has data.
    fn codec() -> impl Codec {
        Postcard
    }

    /// The types that are compared between [versions](StateMachine#versions); by default the
    /// commands, the replies and the state. Return [`Schema::new`] alone if your own
    /// [`Replicated::snapshot`] and [`Replicated::restore`] convert between versions.
    fn schema() -> Schema {
        Schema::new::<Self>().with_state::<Self>()
    }

    /// Encodes the state for a snapshot, by default in [`MessagePack`].
    ///
    /// # Errors
    ///
    /// If the encoding does not support a type in the state. Then there is no snapshot, and the log
    /// grows.
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        let mut bytes = Vec::new();
        MessagePack.encode(self, &mut bytes)?;
        Ok(bytes)
    }

    /// Decodes the state of a snapshot.
    ///
    /// This is called at startup and when a node receives a snapshot, but also **for every snapshot
    /// that the node writes**, to verify it before the log is purged. That result is dropped, so the
    /// method must have no side effects.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be decoded. A new snapshot is then discarded; otherwise the node stops.
    fn restore(snapshot: &[u8]) -> Result<Self, BoxError> {
        MessagePack.decode(snapshot)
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

    fn apply_batch(&mut self, batch: Batch<'_, S>) -> Result<(), BoxError> {
        batch.apply(|command| Ok(self.apply(command))).map(drop)
    }

    fn frees_space(command: &Self::Command) -> bool {
        <S as Replicated>::frees_space(command)
    }

    fn command_version(command: &Self::Command) -> u32 {
        <S as Replicated>::command_version(command)
    }

    fn codec() -> impl Codec {
        <S as Replicated>::codec()
    }

    fn schema() -> Schema {
        <S as Replicated>::schema()
    }

    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        let state = self.clone();
        Ok(Box::new(move |out| {
            let bytes = state.snapshot()?;
            drop(state);
            S::restore(&bytes)?;
            Ok(out.write_all(&bytes)?)
        }))
    }

    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        let state = self.clone();
        Ok(Some(Box::new(move |out| Ok(out.write_all(&crate::canonical::encode(&state)?)?))))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        *self = S::restore(&bytes).map_err(UnreadableSnapshot)?;
        Ok(())
    }
}

/// A snapshot is intact, but [`Replicated::restore`] has failed.
#[derive(Debug)]
pub(crate) struct UnreadableSnapshot(BoxError);

impl fmt::Display for UnreadableSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "this program cannot decode it ({}): give each new field of the state \
             `#[serde(default)]`, or let `Replicated::restore` read the snapshots of other versions",
            self.0
        )
    }
}

impl Error for UnreadableSnapshot {}
