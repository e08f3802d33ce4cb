//! Type-erased wrappers around a [`StateMachine`].
//!
//! Generic code is compiled again for each state machine of each program. So only encoding,
//! decoding and the calls to the machine are generic, and the rest of a node uses these trait
//! objects. That costs one virtual call for each batch, and one allocation for each entry.

use std::any::Any;
use std::io::Read;
use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind};
use balsa_raft_storage::StorageError;

use super::applier::{machine_error, rejected};
use super::checkpointed::FileState;
use super::checks::StateChecks;
use super::reply_table::{Outcome, ReplyTable};
use super::session::{Header, MARK_FORMAT, Proposal};
use super::snapshot::InvalidState;
use super::{Batch, BoxError, KnownFields, Program, Release, Row, SnapshotWriter, StateMachine};

const SAME_TYPES: &str = "a node is used with the types that it was started with";

/// The replies to the commands of one entry.
pub(crate) struct AnyReplies(Box<dyn Any + Send>);

impl AnyReplies {
    pub(crate) fn new<R: Send + 'static>(replies: Vec<R>) -> AnyReplies {
        AnyReplies(Box::new(replies))
    }

    pub(crate) fn downcast<R: 'static>(self) -> Vec<R> {
        *self.0.downcast().expect(SAME_TYPES)
    }
}

/// A type-erased [`Program`], which encodes and decodes the commands of a state machine.
pub(crate) trait AnyProgram: Send + Sync {
    fn release(&self) -> Release;

    /// Checks that the program can decode these commands without loss.
    fn check(&self, commands: &[u8]) -> Result<(), BoxError>;
}

impl<S: StateMachine> AnyProgram for Program<S> {
    fn release(&self) -> Release {
        Release::of::<S>()
    }

    fn check(&self, commands: &[u8]) -> Result<(), BoxError> {
        self.decode(commands).map(drop)
    }
}

/// A type-erased state machine. Its undocumented methods correspond to those of [`StateMachine`].
pub(crate) trait AnyState: Any + Send + Sync {
    /// Decodes the commands of the entries, and applies them as one [`Batch`].
    fn apply(
        &mut self,
        entries: &[Entry],
        table: &mut ReplyTable,
        checks: &mut StateChecks,
        outcomes: &mut Vec<Option<Outcome>>,
    ) -> Result<(), StorageError>;

    fn rows(&self) -> Result<Vec<Row>, BoxError>;
    fn flush(&mut self) -> Result<(), BoxError>;
    fn prepare_snapshot_in(&self, known: KnownFields) -> Result<SnapshotWriter, BoxError>;
    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError>;
    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<KnownFields, BoxError>;
    fn as_file_state(&self) -> Option<&dyn FileState>;
    fn as_file_state_mut(&mut self) -> Option<&mut dyn FileState>;
}

impl dyn AnyState {
    pub(crate) fn downcast<S: StateMachine>(&self) -> &S {
        &(self as &dyn Any).downcast_ref::<TypedState<S>>().expect(SAME_TYPES).state
    }
}

/// A state machine with the program that decodes its commands.
pub(crate) struct TypedState<S: StateMachine> {
    pub(crate) state: S,
    pub(crate) program: Arc<Program<S>>,
}

impl<S: StateMachine> TypedState<S> {
    /// Decodes the write in a log entry. A failure stops the node: skipping a write that other
    /// replicas apply would make this replica diverge.
    fn decode_write(&self, entry: &Entry) -> Result<Proposal<S::Command>, String> {
        let unknown = |error| {
            format!(
                "this program cannot decode its command ({error}). The data is intact. If an \
                 earlier release wrote it, add a `Migration::commands`; if a later one did, upgrade \
                 this node"
            )
        };
        let (header, commands) = Header::decode(entry.format, &entry.payload).map_err(unknown)?;
        if header.version > S::VERSION {
            let release = Release::of::<S>();
            release.check_knows(&release.data_version(header.version))?;
        }

        let commands = self.program.decode(commands).map_err(unknown)?;
        Ok(Proposal { header, commands })
    }
}

impl<S: StateMachine> AnyState for TypedState<S> {
    fn apply(
        &mut self,
        entries: &[Entry],
        table: &mut ReplyTable,
        checks: &mut StateChecks,
        outcomes: &mut Vec<Option<Outcome>>,
    ) -> Result<(), StorageError> {
        // All commands are decoded first, so that a batch with an unknown command changes nothing.
        let mut proposals = Vec::with_capacity(entries.len());
        for entry in entries {
            let is_write = entry.kind == EntryKind::COMMAND && entry.format != MARK_FORMAT;
            let proposal = is_write.then(|| self.decode_write(entry)).transpose();
            let place = || format!("log entry {}", entry.position());
            proposals.push(proposal.map_err(|why| rejected(&place())(why))?);
        }

        for Proposal { header, .. } in proposals.iter().flatten() {
            if header.version > table.version() {
                table.set_data_version(Release::of::<S>().data_version(header.version));
            }
        }

        let batch = Batch { table, entries, proposals, outcomes, checks: Some(checks) };
        self.state.apply_batch(batch).map_err(|error| {
            let entry = format!("log entry {}", table.applied.position.index);
            if error.is::<InvalidState>() {
                return rejected(&entry)(error);
            }
            machine_error("apply", &format!("{entry} to the state machine"), error)
        })
    }

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        self.state.rows()
    }

    fn flush(&mut self) -> Result<(), BoxError> {
        self.state.flush()
    }

    fn prepare_snapshot_in(&self, known: KnownFields) -> Result<SnapshotWriter, BoxError> {
        self.state.prepare_snapshot_in(known)
    }

    fn prepare_digest(&self) -> Result<Option<SnapshotWriter>, BoxError> {
        self.state.prepare_digest()
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<KnownFields, BoxError> {
        self.state.restore_snapshot_in(snapshot)
    }

    fn as_file_state(&self) -> Option<&dyn FileState> {
        self.state.as_file_state()
    }

    fn as_file_state_mut(&mut self) -> Option<&mut dyn FileState> {
        self.state.as_file_state_mut()
    }
}
