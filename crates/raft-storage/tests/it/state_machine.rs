//! A small state machine passes the conformance suite on every state store, and its buggy variants
//! fail.

use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, LogId, Membership, SnapshotMeta};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::SimFiles;
use balsa_raft_storage::testing::conformance::{MachineFixture, state_machine};
use balsa_raft_storage::{
    Checkpoint, Keyspace, Mutation, RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource,
    SnapshotStore, StateStore, StateView, StorageError, advance,
};
use bytes::Bytes;

const KEYSPACE: Keyspace = Keyspace(0);
const APPLIED: &[u8] = b"applied";
const MEMBERSHIP: &[u8] = b"membership";
const TEXT: &[u8] = b"text";

/// A bug in the state machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// The position is not committed together with the text.
    SplitCommits,
    /// The state depends on how entries are batched.
    CountsBatches,
    /// The snapshot holds the state as of when it is written, not when it was prepared.
    LateSnapshot,
}

/// Appends the payload of each command to a text.
struct Appender {
    store: Arc<dyn StateStore>,
    applied: SnapshotMeta,
    fault: Fault,
}

impl Appender {
    fn open(store: Arc<dyn StateStore>, bootstrap: &SnapshotMeta, fault: Fault) -> Appender {
        let applied = read_applied(&*store.view()).unwrap_or_else(|| bootstrap.clone());
        Appender { store, applied, fault }
    }

    fn text(&self) -> Vec<u8> {
        self.store.view().get(KEYSPACE, TEXT).unwrap().unwrap_or_default().to_vec()
    }
}

impl RawStateMachine for Appender {
    type Reply = usize;

    fn applied(&self) -> SnapshotMeta {
        self.applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        let applied = self.store.durable_get(KEYSPACE, APPLIED)?;
        Ok(applied.map_or(Index::ZERO, |bytes| position(&bytes).index))
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        _is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<usize>>,
    ) -> Result<(), StorageError> {
        let mut text = self.text();
        for entry in entries {
            advance(&mut self.applied, entry);
            let command = entry.kind == EntryKind::COMMAND;
            if command {
                text.extend_from_slice(&entry.payload);
            }
            replies.push(command.then_some(text.len()));
        }
        if self.fault == Fault::CountsBatches {
            text.push(b'|');
        }
        let put = |key, value| Mutation::Put(KEYSPACE, Bytes::from_static(key), value);
        let at = self.applied.position;
        let at = [at.term.0.to_be_bytes(), at.index.0.to_be_bytes()].concat();
        let mut batch = vec![
            put(APPLIED, at.into()),
            put(MEMBERSHIP, self.applied.membership.encode()),
            put(TEXT, text.into()),
        ];
        if self.fault == Fault::SplitCommits {
            self.store.commit(batch.split_off(2))?;
        }
        self.store.commit(batch)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.store.flush()
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        Ok(match self.fault {
            Fault::LateSnapshot => Box::new(LateJob { store: self.store.clone() }),
            _ => Box::new(Job { checkpoint: self.store.checkpoint()? }),
        })
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        self.store.install(snapshot)?;
        self.applied =
            read_applied(&*self.store.view()).expect("a snapshot has an applied position");
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.store.install_unfinished()
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.store.finish_install()
    }
}

struct Job {
    checkpoint: Box<dyn Checkpoint>,
}

impl SnapshotJob for Job {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let view = self.checkpoint.write(sink)?;
        Ok(read_applied(&*view).expect("something was applied"))
    }
}

/// A snapshot job with [`Fault::LateSnapshot`].
struct LateJob {
    store: Arc<dyn StateStore>,
}

impl SnapshotJob for LateJob {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        Box::new(Job { checkpoint: self.store.checkpoint()? }).run(sink)
    }
}

fn read_applied(view: &dyn StateView) -> Option<SnapshotMeta> {
    let position = position(&view.get(KEYSPACE, APPLIED).unwrap()?);
    let membership = view.get(KEYSPACE, MEMBERSHIP).unwrap()?;
    let membership = Membership::decode(Membership::FORMAT, &membership).unwrap();
    Some(SnapshotMeta { position, membership })
}

fn position(bytes: &[u8]) -> LogId {
    let (term, index) = bytes.split_at(8);
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap());
    LogId::new(number(term), number(index))
}

struct Fixture {
    disk: MemoryDisk,
    fault: Fault,
}

impl MachineFixture for Fixture {
    type Machine = Appender;

    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Appender, StorageError> {
        let store = Arc::new(MemoryState::open(&self.disk, &["all"])?);
        Ok(Appender::open(store, bootstrap, self.fault))
    }

    fn restart(&mut self) {
        self.disk.restart();
    }

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        Arc::new(FileSnapshots::open(Arc::new(SimFiles::new(1))).unwrap())
    }

    fn command(&self, number: u64) -> (u8, Bytes) {
        (1, Bytes::from(format!("{number} ")))
    }

    fn digest(&self, machine: &Appender) -> Vec<u8> {
        machine.text()
    }
}

fn check(fault: Fault) {
    state_machine(&mut |seed| Fixture { disk: MemoryDisk::with_seed(seed), fault });
}

#[test]
fn a_correct_machine_passes() {
    check(Fault::None);
}

#[cfg(feature = "rocksdb")]
mod on_rocksdb {
    use balsa_raft_core::NodeId;
    use balsa_raft_storage::files::OsFiles;
    use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
    use balsa_raft_storage::testing::conformance::state_machine_with_seeds;

    use super::*;
    use crate::support::{TempDir, temp_dir};

    struct RocksFixture {
        directory: TempDir,
    }

    impl MachineFixture for RocksFixture {
        type Machine = Appender;

        fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Appender, StorageError> {
            let config = RocksConfig::new(NodeId(1), 7, 42);
            let store = RocksState::open(&self.directory.path().join("state"), &["all"], config)?;
            Ok(Appender::open(Arc::new(store), bootstrap, Fault::None))
        }

        fn restart(&mut self) {}

        fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
            let files = OsFiles::new(self.directory.path().join("snapshots")).unwrap();
            Arc::new(FileSnapshots::open(Arc::new(files)).unwrap())
        }

        fn command(&self, number: u64) -> (u8, Bytes) {
            (1, Bytes::from(format!("{number} ")))
        }

        fn digest(&self, machine: &Appender) -> Vec<u8> {
            machine.text()
        }
    }

    #[test]
    fn a_correct_machine_passes() {
        state_machine_with_seeds(2, &mut |_| RocksFixture { directory: temp_dir() });
    }

    #[test]
    #[ignore = "more seeds; run by `make test-long`"]
    fn a_correct_machine_passes_long() {
        state_machine(&mut |_| RocksFixture { directory: temp_dir() });
    }
}

#[test]
#[should_panic(expected = "seed")]
fn a_state_whose_position_is_not_committed_with_its_data_is_detected() {
    check(Fault::SplitCommits);
}

#[test]
#[should_panic(expected = "depends on the batches")]
fn a_state_that_depends_on_the_batches_is_detected() {
    check(Fault::CountsBatches);
}

#[test]
#[should_panic(expected = "covers what was applied when it was prepared")]
fn a_snapshot_that_contains_later_writes_is_detected() {
    check(Fault::LateSnapshot);
}
