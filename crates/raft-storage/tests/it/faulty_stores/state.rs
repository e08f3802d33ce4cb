//! Faulty state stores.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};

use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::SimFiles;
use balsa_raft_storage::testing::conformance::{StateFixture, state_store_with_seeds};
use balsa_raft_storage::{
    Checkpoint, Keyspace, Mutation, Order, Scan, SnapshotSink, SnapshotSource, SnapshotStore,
    StateStore, StateView, StorageError,
};
use bytes::Bytes;

use super::assert_detected;

#[test]
fn the_suite_detects_each_faulty_state_store() {
    use Fault::*;

    let faults = [
        (ViewsSeeLaterCommits, " view"),
        (ViewsSeePartsOfABatch, "a part of a batch"),
        (MixesKeyspaces, "flushed"),
        (SortsManyKeys, "many keys"),
        (ScansIncludeTheEnd, "from ["),
        (OpenScansIgnoreTheStart, "from ["),
        (ScansOnlyAscend, "down to"),
        (FlushesAPartOfABatch, "found in run"),
        (AppliesABatchBackwards, "many keys"),
        (TakesEmptyValuesForDeletes, "seed"),
        (DropsParts, "many keys"),
        (DoesNotFlush, "flushed"),
        (ReportsEverythingAsDurable, "was durable"),
        (ReclaimsLiveKeys, "reclaimed space"),
        (ReclaimsWithoutRoom, "if it has no room"),
        (CheckpointsSeeLaterCommits, "the checkpoint after"),
        (CheckpointsAreNotDurable, "makes the store's state durable"),
        (CheckpointsUndoFlushes, "an older checkpoint"),
        (PreviewsInstall, "after a preview"),
        (InstallsKeepOldKeys, "installed"),
        (InstallsAreNotDurable, "installed, after a crash"),
        (InstallsClearTheStateFirst, "a corrupt snapshot"),
        (InstallsIgnoreErrors, "must be rejected"),
        (IsNeverMarked, "marked as installing"),
        (MarkIsNotDurable, "a crash does not remove the mark"),
        (FlushesRemoveTheMark, "a flush does not remove the mark"),
        (UnmarkingIsNotDurable, "the removal of the mark is durable"),
    ];
    assert_detected(&faults, |fault| {
        state_store_with_seeds(2, &mut |_| Box::new(Fixture { fault, ..Fixture::default() }));
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    // Reads.
    ViewsSeeLaterCommits,
    ViewsSeePartsOfABatch,
    MixesKeyspaces,
    SortsManyKeys,
    ScansIncludeTheEnd,
    OpenScansIgnoreTheStart,
    ScansOnlyAscend,
    // Writes.
    FlushesAPartOfABatch,
    AppliesABatchBackwards,
    TakesEmptyValuesForDeletes,
    DropsParts,
    DoesNotFlush,
    ReportsEverythingAsDurable,
    ReclaimsLiveKeys,
    ReclaimsWithoutRoom,
    // Snapshots.
    CheckpointsSeeLaterCommits,
    CheckpointsAreNotDurable,
    CheckpointsUndoFlushes,
    PreviewsInstall,
    InstallsKeepOldKeys,
    InstallsAreNotDurable,
    InstallsClearTheStateFirst,
    InstallsIgnoreErrors,
    IsNeverMarked,
    MarkIsNotDurable,
    FlushesRemoveTheMark,
    UnmarkingIsNotDurable,
}

/// The names of the suite's keyspaces.
const KEYSPACES: [&str; 3] = ["one", "two", "three"];

#[derive(Clone, Default)]
struct Fixture {
    fault: Option<Fault>,
    disk: MemoryDisk,
    /// The state that the next start finds instead of the right one.
    outdated: Arc<Mutex<Option<Arc<dyn StateView>>>>,
}

impl Fixture {
    fn revert_at_start(&self, view: Arc<dyn StateView>) {
        *self.outdated.lock().expect("lock the outdated state") = Some(view);
    }
}

impl StateFixture for Fixture {
    fn open(&mut self, keyspaces: &[&str]) -> Result<Box<dyn StateStore>, StorageError> {
        let store = Arc::new(MemoryState::open(&self.disk, keyspaces)?);
        if let Some(outdated) = self.outdated.lock().expect("lock the outdated state").take() {
            clear(&store)?;
            store.commit(rows(&*outdated))?;
        }
        if self.fault == Some(Fault::MarkIsNotDurable) {
            store.finish_install()?;
        }

        Ok(Box::new(FaultyStore {
            fixture: self.clone(),
            store,
            writer: thread::current().id(),
            has_reader: AtomicBool::new(false),
            reader_has_seen_rows: AtomicBool::new(false),
            hides_the_mark: AtomicBool::new(self.fault == Some(Fault::IsNeverMarked)),
        }))
    }

    fn restart(&mut self) {
        self.disk.restart();
    }

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        Arc::new(FileSnapshots::open(Arc::new(SimFiles::new(1))).expect("open snapshot store"))
    }
}

struct FaultyStore {
    fixture: Fixture,
    store: Arc<MemoryState>,
    writer: ThreadId,
    /// Whether another thread has taken a view.
    has_reader: AtomicBool,
    reader_has_seen_rows: AtomicBool,
    hides_the_mark: AtomicBool,
}

impl FaultyStore {
    fn has(&self, fault: Fault) -> bool {
        self.fixture.fault == Some(fault)
    }

    /// If another thread reads the new store, commits one mutation and waits until it has seen that.
    fn expose_a_part(&self, batch: &[Mutation]) -> Result<(), StorageError> {
        if self.has_reader.load(Ordering::SeqCst) {
            self.store.commit(batch[..1].to_vec())?;
            while !self.reader_has_seen_rows.load(Ordering::SeqCst) {
                thread::yield_now();
            }
        }
        Ok(())
    }
}

impl StateStore for FaultyStore {
    fn view(&self) -> Arc<dyn StateView> {
        let view = self.store.view();
        if thread::current().id() != self.writer {
            self.has_reader.store(true, Ordering::SeqCst);
            self.reader_has_seen_rows.store(!rows(&*view).is_empty(), Ordering::SeqCst);
        }
        let is_live = self.has(Fault::ViewsSeeLaterCommits);
        let store = is_live.then(|| Arc::clone(&self.store));
        Arc::new(FaultyView { fault: self.fixture.fault, view, store })
    }

    fn commit(&self, mut batch: Vec<Mutation>) -> Result<(), StorageError> {
        match self.fixture.fault {
            Some(Fault::ViewsSeePartsOfABatch) => self.expose_a_part(&batch)?,
            // A concurrent reader might see the part, which is another fault.
            Some(Fault::FlushesAPartOfABatch) if !self.has_reader.load(Ordering::SeqCst) => {
                self.store.commit(batch[..1].to_vec())?;
                self.store.flush()?;
            }
            Some(Fault::AppliesABatchBackwards) => batch.reverse(),
            Some(Fault::TakesEmptyValuesForDeletes) => {
                for mutation in &mut batch {
                    if let Mutation::Put(keyspace, key, value) = mutation
                        && value.is_empty()
                    {
                        *mutation = Mutation::Delete(*keyspace, key.clone());
                    }
                }
            }
            Some(Fault::MixesKeyspaces) => {
                let copies = batch.iter().filter_map(|mutation| match mutation.clone() {
                    Mutation::Put(Keyspace(0), key, value) => {
                        Some(Mutation::Put(Keyspace(1), key, value))
                    }
                    _ => None,
                });
                batch.extend(Vec::from_iter(copies));
            }
            _ => {}
        }
        self.store.commit(batch)
    }

    fn commit_part(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        if self.has(Fault::DropsParts) { Ok(()) } else { self.commit(batch) }
    }

    fn flush(&self) -> Result<(), StorageError> {
        if self.has(Fault::FlushesRemoveTheMark) {
            self.store.finish_install()?;
        }
        if self.has(Fault::DoesNotFlush) { Ok(()) } else { self.store.flush() }
    }

    fn durable_get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if self.has(Fault::ReportsEverythingAsDurable) {
            return self.store.view().get(keyspace, key);
        }
        self.store.durable_get(keyspace, key)
    }

    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError> {
        let checkpoint = if self.has(Fault::CheckpointsAreNotDurable) {
            let copy = MemoryState::open(&MemoryDisk::new(), &KEYSPACES)?;
            copy.commit(rows(&*self.store.view()))?;
            copy.checkpoint()?
        } else {
            self.store.checkpoint()?
        };
        let store = Arc::clone(&self.store);
        Ok(Box::new(FaultyCheckpoint { fixture: self.fixture.clone(), store, checkpoint }))
    }

    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        if self.has(Fault::PreviewsInstall) {
            return self.store.install(snapshot).map(|()| self.store.view());
        }
        self.store.preview(snapshot, keyspace)
    }

    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let old = self.store.view();
        if self.has(Fault::InstallsClearTheStateFirst) {
            clear(&self.store)?;
            self.store.flush()?;
        }

        let installed = self.store.install(snapshot);
        match self.fixture.fault {
            Some(Fault::InstallsIgnoreErrors) => return Ok(()),
            Some(Fault::InstallsAreNotDurable) => self.fixture.revert_at_start(old),
            Some(Fault::InstallsKeepOldKeys) => {
                self.store.commit([rows(&*old), rows(&*self.store.view())].concat())?;
            }
            _ => {}
        }
        installed
    }

    fn install_unfinished(&self) -> bool {
        self.store.install_unfinished() && !self.hides_the_mark.load(Ordering::Relaxed)
    }

    fn finish_install(&self) -> Result<(), StorageError> {
        if self.has(Fault::UnmarkingIsNotDurable) {
            self.hides_the_mark.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.store.finish_install()
    }

    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError> {
        let is_complete = has_room(1) || self.has(Fault::ReclaimsWithoutRoom);
        if self.has(Fault::ReclaimsLiveKeys) {
            clear(&self.store)?;
        }
        Ok(is_complete)
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }
}

struct FaultyCheckpoint {
    fixture: Fixture,
    store: Arc<MemoryState>,
    checkpoint: Box<dyn Checkpoint>,
}

impl Checkpoint for FaultyCheckpoint {
    fn write(
        self: Box<Self>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        if self.fixture.fault == Some(Fault::CheckpointsSeeLaterCommits) {
            return self.store.checkpoint()?.write(sink);
        }
        let view = self.checkpoint.write(sink)?;
        if self.fixture.fault == Some(Fault::CheckpointsUndoFlushes) {
            self.fixture.revert_at_start(Arc::clone(&view));
        }
        Ok(view)
    }
}

struct FaultyView {
    fault: Option<Fault>,
    view: Arc<dyn StateView>,
    /// If set, it is read instead of `view`.
    store: Option<Arc<MemoryState>>,
}

impl FaultyView {
    fn current(&self) -> Arc<dyn StateView> {
        self.store.as_ref().map_or_else(|| Arc::clone(&self.view), |store| store.view())
    }
}

impl StateView for FaultyView {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.current().get(keyspace, key)
    }

    fn get_many(
        &self,
        keyspace: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut keys = keys.to_vec();
        if self.fault == Some(Fault::SortsManyKeys) {
            keys.sort();
        }
        self.current().get_many(keyspace, &keys)
    }

    fn scan<'a>(
        &'a self,
        keyspace: Keyspace,
        mut start: &[u8],
        end: Option<&[u8]>,
        mut order: Order,
    ) -> Scan<'a> {
        let mut end = end.map(<[u8]>::to_vec);
        match (self.fault, &mut end) {
            (Some(Fault::ScansIncludeTheEnd), Some(end)) => end.push(0),
            (Some(Fault::OpenScansIgnoreTheStart), None) => start = b"",
            (Some(Fault::ScansOnlyAscend), _) => order = Order::Ascending,
            _ => {}
        }
        let view = self.current();
        let pairs = Vec::from_iter(view.scan(keyspace, start, end.as_deref(), order));
        Box::new(pairs.into_iter())
    }
}

/// The puts that create a state.
fn rows(view: &dyn StateView) -> Vec<Mutation> {
    let mut rows = Vec::new();
    for keyspace in (0..KEYSPACES.len() as u8).map(Keyspace) {
        for pair in view.scan(keyspace, b"", None, Order::Ascending) {
            let (key, value) = pair.expect("read state");
            rows.push(Mutation::Put(keyspace, key, value));
        }
    }
    rows
}

fn clear(store: &MemoryState) -> Result<(), StorageError> {
    let delete = |(Mutation::Put(keyspace, key, _) | Mutation::Delete(keyspace, key))| {
        Mutation::Delete(keyspace, key)
    };
    store.commit(rows(&*store.view()).into_iter().map(delete).collect())
}
