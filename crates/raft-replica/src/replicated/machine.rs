//! The state machine of a [`Replicated`] state.
//!
//! The state is only in memory. On startup the node loads the newest snapshot and replays the log
//! after it. The log is never purged beyond that snapshot.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use raft_core::{Entry, EntryKind, Index, Membership, NodeId, SnapshotMeta};
use raft_net::MemberStatus;
use raft_storage::{
    RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource, StorageError, advance,
};

use super::{Replicated, decode};
use crate::membership;
use crate::node::MemberRecords;

/// The format of commands in log entries. Other state machines should use other numbers.
pub const FORMAT: u8 = 100;
/// The only file of a snapshot.
const FILE: &str = "replicated-state";
/// How many bytes of a snapshot are read at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Applies log entries to the state.
pub struct Machine<S> {
    current: Arc<Current<S>>,
    install_unfinished: bool,
}

/// Reads the state while the machine applies entries.
pub struct Reader<S>(Arc<Current<S>>);

struct Current<S> {
    /// Copy-on-write: a snapshot in progress shares this state, so the next apply clones it. The
    /// lock is held while user code runs, which may take arbitrarily long.
    state: RwLock<Arc<S>>,
    /// Locked separately, because the transport reads it: a node whose state is locked for a long
    /// time must still talk to its peers.
    applied: Mutex<SnapshotMeta>,
}

impl<S: Replicated> Machine<S> {
    /// A machine with a state as of `applied`.
    pub fn new(state: S, applied: SnapshotMeta) -> Machine<S> {
        let state = RwLock::new(Arc::new(state));
        let current = Current { state, applied: Mutex::new(applied) };
        Machine { current: Arc::new(current), install_unfinished: false }
    }

    pub fn reader(&self) -> Reader<S> {
        Reader(Arc::clone(&self.current))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Arc<S>) -> T) -> T {
        change(&mut self.current.state.write().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<S: Replicated> RawStateMachine for Machine<S> {
    type Reply = S::Reply;

    fn applied(&self) -> SnapshotMeta {
        self.current.applied().clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        // After a crash, the newest snapshot and the log after it restore the state.
        Ok(self.current.applied().position.index)
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        _is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<S::Reply>>,
    ) -> Result<(), StorageError> {
        // All commands are decoded first, so that a batch with an unknown command changes nothing.
        let commands = entries.iter().map(command_in::<S>).collect::<Result<Vec<_>, _>>()?;
        self.change(|state| {
            let state = Arc::make_mut(state);
            replies.extend(commands.into_iter().map(|it| it.map(|command| state.apply(command))));
        });
        let mut applied = self.current.applied();
        entries.iter().for_each(|entry| advance(&mut applied, entry));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        let applied = self.applied();
        Ok(self.change(|state| Box::new(Snapshot { state: Arc::clone(state), applied })))
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let applied = snapshot.meta().clone();
        let rejected = |why: String| StorageError::Rejected {
            directory: format!("the snapshot of entry {}", applied.position),
            why: format!(
                "{why}: another version of this program wrote it; upgrade this node, or let \
                 `Replicated::restore` read it"
            ),
        };
        let mut bytes = Vec::new();
        while let Some(chunk) = snapshot.next_chunk(CHUNK_BYTES)? {
            if chunk.file != FILE {
                return Err(rejected(format!("it holds an unknown file {:?}", chunk.file)));
            }
            bytes.extend_from_slice(&chunk.bytes);
        }
        let state = S::restore(&bytes)
            .map_err(|error| rejected(format!("the state in it cannot be decoded ({error})")))?;
        self.change(|current| *current = Arc::new(state));
        *self.current.applied() = applied;
        self.install_unfinished = true;
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.install_unfinished
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.install_unfinished = false;
        Ok(())
    }
}

/// The command in an entry, if it has one.
///
/// # Errors
///
/// If a later version wrote it. The node must not skip it.
fn command_in<S: Replicated>(entry: &Entry) -> Result<Option<S::Command>, StorageError> {
    if entry.kind != EntryKind::COMMAND {
        return Ok(None);
    }
    let unknown = |why: String| StorageError::Rejected {
        directory: format!("log entry {}", entry.position()),
        why: format!("{why}: a later version of this program wrote it; upgrade this node"),
    };
    if entry.format != FORMAT {
        return Err(unknown(format!("its format {} is unknown", entry.format)));
    }
    let unreadable = |error| unknown(format!("its command cannot be decoded ({error})"));
    decode(&entry.payload).map(Some).map_err(unreadable)
}

/// A state that is written to a snapshot while later entries are applied.
struct Snapshot<S> {
    state: Arc<S>,
    applied: SnapshotMeta,
}

impl<S: Replicated> SnapshotJob for Snapshot<S> {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let Snapshot { state, applied } = *self;
        let failed =
            |error| StorageError::io("encode", "the state for a snapshot", io::Error::other(error));
        let bytes = state.snapshot().map_err(failed)?;
        drop(state);
        // The log will be purged up to this snapshot, so check that the state can be read.
        S::restore(&bytes).map_err(failed)?;
        sink.begin_file(FILE)?;
        sink.write(&bytes)?;
        Ok(applied)
    }
}

impl<S> Reader<S> {
    /// Reads the state; `None` if it is poisoned because applying a command panicked.
    pub fn read<T>(&self, look: impl FnOnce(&S) -> T) -> Option<T> {
        let state = self.0.state.read().ok()?;
        Some(look(&state))
    }
}

impl<S> Current<S> {
    fn applied(&self) -> MutexGuard<'_, SnapshotMeta> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Replicated> MemberRecords for Reader<S> {
    fn members(&self, membership: &Membership) -> Result<Vec<MemberStatus>, StorageError> {
        let status = |(id, initial_member): (NodeId, membership::InitialMember)| {
            let has_joined = membership.members[&id].storage_id.is_some();
            let name = match initial_member.name.is_empty() && has_joined {
                // A member that was added later has no name, so its id is shown.
                true => format!("{id:x}"),
                false => initial_member.name,
            };
            MemberStatus {
                id,
                name,
                peer_urls: initial_member.peer_urls,
                client_urls: Vec::new(),
                is_learner: membership.is_learner(id),
            }
        };
        Ok(membership::members(membership).into_iter().map(status).collect())
    }

    fn is_removed(&self, id: NodeId) -> bool {
        self.0.applied().membership.removed.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use bytes::Bytes;
    use raft_core::Term;
    use raft_storage::SnapshotStore;
    use raft_storage::snapshots::FileSnapshots;
    use raft_storage::testing::SimFiles;
    use raft_storage::testing::conformance::{MachineFixture, state_machine};
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::replicated::encode;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Text(String);

    #[derive(Serialize, Deserialize)]
    enum Edit {
        Append(String),
        Clear,
    }

    impl Replicated for Text {
        type Command = Edit;
        type Reply = usize;

        fn apply(&mut self, command: Edit) -> usize {
            match command {
                Edit::Append(more) => self.0 += &more,
                Edit::Clear => self.0.clear(),
            }
            self.0.len()
        }
    }

    fn payload(command: &Edit) -> Bytes {
        encode(command).expect("encode the command").into()
    }

    /// The disk for a machine in memory: its snapshots, from which a start reads the state.
    struct Disk {
        snapshots: Arc<dyn SnapshotStore>,
        install_unfinished: Arc<AtomicBool>,
    }

    /// A machine whose `flush` takes a snapshot.
    struct OnDisk {
        machine: Machine<Text>,
        snapshots: Arc<dyn SnapshotStore>,
        install_unfinished: Arc<AtomicBool>,
    }

    impl Disk {
        fn new(seed: u64) -> Disk {
            let snapshots =
                FileSnapshots::open(Arc::new(SimFiles::new(seed))).expect("open the snapshots");
            Disk { snapshots: Arc::new(snapshots), install_unfinished: Arc::default() }
        }
    }

    impl MachineFixture for Disk {
        type Machine = OnDisk;

        fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<OnDisk, StorageError> {
            let mut machine = Machine::new(Text::default(), bootstrap.clone());
            if self.snapshots.newest().is_some() {
                machine.install(self.snapshots.open_newest()?.as_mut())?;
            }
            machine.install_unfinished = self.install_unfinished.load(Ordering::Relaxed);
            let install_unfinished = Arc::clone(&self.install_unfinished);
            Ok(OnDisk { machine, snapshots: Arc::clone(&self.snapshots), install_unfinished })
        }

        fn restart(&mut self) {}

        fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
            Arc::clone(&self.snapshots)
        }

        fn command(&self, number: u64) -> (u8, Bytes) {
            let command = match number % 10 {
                0 => Edit::Clear,
                _ => Edit::Append(number.to_string()),
            };
            (FORMAT, payload(&command))
        }

        fn digest(&self, machine: &OnDisk) -> Vec<u8> {
            machine
                .machine
                .reader()
                .read(|text| text.0.clone().into_bytes())
                .expect("state is not poisoned")
        }
    }

    impl RawStateMachine for OnDisk {
        type Reply = usize;

        fn applied(&self) -> SnapshotMeta {
            self.machine.applied()
        }

        fn durable(&self) -> Result<Index, StorageError> {
            Ok(self.snapshots.newest().map_or(Index::ZERO, |newest| newest.position.index))
        }

        fn apply(
            &mut self,
            entries: &[Entry],
            is_awaited: &dyn Fn(&Entry) -> bool,
            replies: &mut Vec<Option<usize>>,
        ) -> Result<(), StorageError> {
            self.machine.apply(entries, is_awaited, replies)
        }

        fn flush(&mut self) -> Result<(), StorageError> {
            if self.durable()? < self.machine.durable()? {
                let mut sink = self.snapshots.create()?;
                let covered = self.prepare_snapshot()?.run(sink.as_mut())?;
                sink.finish(covered)?;
            }
            Ok(())
        }

        fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
            self.machine.prepare_snapshot()
        }

        fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
            self.machine.install(snapshot)?;
            self.install_unfinished.store(true, Ordering::Relaxed);
            self.flush()
        }

        fn install_unfinished(&self) -> bool {
            self.machine.install_unfinished()
        }

        fn finish_install(&mut self) -> Result<(), StorageError> {
            self.install_unfinished.store(false, Ordering::Relaxed);
            self.machine.finish_install()
        }
    }

    #[test]
    fn the_machine_passes_the_conformance_suite() {
        state_machine(&mut Disk::new);
    }

    fn entry(format: u8, payload: Bytes) -> Entry {
        Entry {
            term: Term(1),
            index: Index(1),
            kind: EntryKind::COMMAND,
            format,
            payload,
            request: None,
        }
    }

    #[test]
    fn an_unknown_command_changes_nothing_and_says_to_upgrade() {
        // As a later version would write them: another variant, another field, another format.
        let unknown = Bytes::from_static(&[2]);
        let longer = Bytes::from_static(&[1, 7]);
        for entry in
            [entry(FORMAT, unknown), entry(FORMAT, longer), entry(FORMAT + 1, Bytes::new())]
        {
            let mut machine = Machine::new(Text("kept".to_owned()), SnapshotMeta::default());
            let error = machine.apply(&[entry], &|_| true, &mut Vec::new()).expect_err("unknown");
            assert!(error.to_string().ends_with("upgrade this node"), "{error}");
            assert_eq!(machine.applied(), SnapshotMeta::default());
        }
    }

    #[test]
    fn a_state_is_copied_only_while_a_snapshot_of_it_is_written() {
        let mut machine = Machine::new(Text::default(), SnapshotMeta::default());
        let address = |machine: &Machine<Text>| Arc::as_ptr(&machine.current.state.read().unwrap());
        let first = address(&machine);
        let append = || entry(FORMAT, payload(&Edit::Append("a".to_owned())));
        machine.apply(&[append()], &|_| true, &mut Vec::new()).expect("apply the entry");
        assert_eq!(address(&machine), first);
        let _job = machine.prepare_snapshot().expect("prepare the snapshot");
        assert_eq!(address(&machine), first);
        let next = Entry { index: Index(2), ..append() };
        machine.apply(&[next], &|_| true, &mut Vec::new()).expect("apply the entry");
        assert_ne!(address(&machine), first);
    }
}
