//! The short form of a [`StateMachine`], for a state in memory.

use std::io::Read;

use serde::Serialize;
use serde::de::DeserializeOwned;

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
/// The [rules for versions](StateMachine#versions) apply. To change the type of the state, implement
/// [`Replicated::restore`] so that it also reads the previous version's snapshots.
pub trait Replicated: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// The result of a command, for the caller who wrote it. Every node computes and encodes it,
    /// to respond to a retry, so keep it small.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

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

    /// Encodes the state for a snapshot.
    ///
    /// # Errors
    ///
    /// If the encoding does not support a type in the state. Then there is no snapshot, and the log
    /// grows.
    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(postcard::to_stdvec(self)?)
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
        crate::decode(snapshot)
    }
}

impl<S: Replicated> StateMachine for S {
    type Command = <S as Replicated>::Command;
    type Reply = <S as Replicated>::Reply;

    const IN_MEMORY: bool = true;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        Ok(Vec::new())
    }

    fn apply_batch(&mut self, batch: Batch<'_, S>) -> Result<(), BoxError> {
        batch.apply(|command| Ok(self.apply(command))).map(drop)
    }

    fn frees_space(command: &Self::Command) -> bool {
        <S as Replicated>::frees_space(command)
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

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        *self = S::restore(&bytes).map_err(|error| {
            format!(
                "it cannot be decoded ({error}): upgrade this node, or let `Replicated::restore` \
                 read the snapshots of other versions"
            )
        })?;
        Ok(())
    }
}
