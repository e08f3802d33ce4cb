//! Faulty snapshot stores.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use balsa_raft_core::{NodeId, SnapshotMeta, TransferId};
use balsa_raft_storage::testing::conformance::{SnapshotFixture, snapshot_store_with_seeds};
use balsa_raft_storage::{
    Chunk, ChunkSink, SnapshotSink, SnapshotSource, SnapshotStore, StorageError,
};
use bytes::Bytes;

use super::{assert_detected, io_error};
use crate::support::{TempDir, temp_dir};

#[test]
fn the_suite_detects_each_faulty_snapshot_store() {
    use Fault::*;

    let faults = [
        (KeepsAnUnfinishedSnapshot, "after an unfinished one was dropped"),
        (AnOlderSnapshotWins, "an older state"),
        (ForgetsTheMembership, "finished"),
        (AcceptsAnyName, "was accepted"),
        (IgnoresTheDirectory, "written to its directory"),
        (FailsIfMissing, "must be missing"),
        (PromotesOnReceipt, "not yet the newest"),
        (PromotionIsNotDurable, "promoted, after a restart"),
        (PromotionClosesSources, "read chunk"),
        (KeepsThePreviousTransfer, "previous transfer"),
        (ReceivingRemovesOtherSenders, "other transfers remove no snapshot"),
        (OpensAnUnfinishedTransfer, "an unfinished transfer"),
        (IgnoresTheIncarnation, "an unknown transfer"),
        (IgnoresDiscards, "a discarded snapshot"),
        (DiscardsAnyTransfer, "other transfers remove no snapshot"),
        (IgnoresChecksums, "was accepted"),
        (IgnoresOffsets, "was accepted"),
        (AcceptsATruncatedStream, "was accepted"),
        (NewerSnapshotsCloseSources, "read replaced snapshot"),
        (ExceedsTheChunkSize, "too large"),
        (ReadsNothingWithALimitOfZero, "an empty chunk"),
        (SkipsEmptyFiles, "the files"),
        (NeverEndsAFile, "an empty chunk"),
        (EndsTheStreamAfterEachFile, "ends the stream"),
        (ReportsNoSize, "the size"),
    ];
    assert_detected(&faults, |fault| {
        snapshot_store_with_seeds(1, &mut |_| Box::new(Store { fault, ..Store::default() }));
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    // Local snapshots.
    KeepsAnUnfinishedSnapshot,
    AnOlderSnapshotWins,
    ForgetsTheMembership,
    AcceptsAnyName,
    IgnoresTheDirectory,
    FailsIfMissing,
    // Received snapshots.
    PromotesOnReceipt,
    PromotionIsNotDurable,
    PromotionClosesSources,
    KeepsThePreviousTransfer,
    ReceivingRemovesOtherSenders,
    OpensAnUnfinishedTransfer,
    IgnoresTheIncarnation,
    IgnoresDiscards,
    DiscardsAnyTransfer,
    IgnoresChecksums,
    IgnoresOffsets,
    AcceptsATruncatedStream,
    // Reads.
    NewerSnapshotsCloseSources,
    ExceedsTheChunkSize,
    ReadsNothingWithALimitOfZero,
    SkipsEmptyFiles,
    NeverEndsAFile,
    EndsTheStreamAfterEachFile,
    ReportsNoSize,
}

/// A snapshot store in memory, and its own fixture. Clones share the snapshots.
#[derive(Clone, Default)]
struct Store {
    fault: Option<Fault>,
    snapshots: Arc<Mutex<Snapshots>>,
}

#[derive(Default)]
struct Snapshots {
    newest: Option<Snapshot>,
    /// The newest one after a restart.
    durable: Option<Snapshot>,
    received: BTreeMap<(NodeId, TransferId), Snapshot>,
    /// Sources fail once this has changed.
    generation: u64,
}

#[derive(Clone, Default)]
struct Snapshot {
    meta: SnapshotMeta,
    files: Vec<(String, Vec<u8>)>,
}

impl Store {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn with<T>(&self, change: impl FnOnce(&mut Snapshots) -> T) -> T {
        change(&mut self.snapshots.lock().expect("no thread panics with the lock"))
    }

    fn make_newest(&self, snapshot: Snapshot, is_durable: bool) {
        let is_newer = self.newest().is_none_or(|old| old.position <= snapshot.meta.position);
        if is_newer || self.has(Fault::AnOlderSnapshotWins) {
            self.with(|snapshots| {
                if is_durable {
                    snapshots.durable = Some(snapshot.clone());
                }
                snapshots.newest = Some(snapshot);
            });
        }
    }

    fn close_sources_if(&self, fault: Fault) {
        self.with(|snapshots| snapshots.generation += u64::from(self.has(fault)));
    }

    fn source(&self, snapshot: Option<Snapshot>) -> Result<Box<dyn SnapshotSource>, StorageError> {
        let mut snapshot = snapshot.ok_or_else(|| self.missing())?;
        snapshot.files.retain(|(_, bytes)| !(bytes.is_empty() && self.has(Fault::SkipsEmptyFiles)));
        let generation = self.with(|snapshots| snapshots.generation);
        Ok(Box::new(Source { store: self.clone(), snapshot, generation, file: 0, offset: 0 }))
    }

    fn missing(&self) -> StorageError {
        let what = "a snapshot".to_owned();
        if self.has(Fault::FailsIfMissing) { io_error() } else { StorageError::Missing { what } }
    }

    fn key(&self, from: NodeId, mut id: TransferId) -> (NodeId, TransferId) {
        if self.has(Fault::IgnoresTheIncarnation) {
            id.incarnation.0 = 0;
        }
        (from, id)
    }

    fn begin_file(&self, snapshot: &mut Snapshot, name: &str) -> Result<(), StorageError> {
        let is_taken = snapshot.files.iter().any(|(other, _)| other == name);
        let is_invalid = ["", ".", ".."].contains(&name) || name.contains(['/', '\0']);
        if is_taken || (is_invalid && !self.has(Fault::AcceptsAnyName)) {
            return Err(io_error());
        }
        snapshot.files.push((name.to_owned(), Vec::new()));
        Ok(())
    }
}

impl SnapshotFixture for Store {
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(self.clone()))
    }

    fn crash_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {
        self.with(|snapshots| snapshots.newest = snapshots.durable.clone());
    }
}

impl SnapshotStore for Store {
    fn newest(&self) -> Option<SnapshotMeta> {
        self.with(|snapshots| Some(snapshots.newest.as_ref()?.meta.clone()))
    }

    fn create(&self) -> Result<Box<dyn SnapshotSink>, StorageError> {
        let directory = self.has(Fault::IgnoresTheDirectory).then(temp_dir);
        Ok(Box::new(Sink { store: self.clone(), snapshot: Snapshot::default(), directory }))
    }

    fn open_newest(&self) -> Result<Box<dyn SnapshotSource>, StorageError> {
        self.source(self.with(|snapshots| snapshots.newest.clone()))
    }

    fn receive(
        &self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<Box<dyn ChunkSink>, StorageError> {
        let key = self.key(from, id);
        let snapshot = Snapshot { meta, files: Vec::new() };
        self.with(|Snapshots { received, .. }| {
            match self.fault {
                Some(Fault::KeepsThePreviousTransfer) => {}
                Some(Fault::ReceivingRemovesOtherSenders) => received.clear(),
                _ => received.retain(|(sender, _), _| *sender != from),
            }
            if self.has(Fault::OpensAnUnfinishedTransfer) && !received.is_empty() {
                received.insert(key, snapshot.clone());
            }
        });
        Ok(Box::new(Receiver { store: self.clone(), key, snapshot, last: None }))
    }

    fn open_received(
        &self,
        from: NodeId,
        id: TransferId,
    ) -> Result<Box<dyn SnapshotSource>, StorageError> {
        self.source(self.with(|snapshots| snapshots.received.get(&self.key(from, id)).cloned()))
    }

    fn promote(&self, from: NodeId, id: TransferId) -> Result<(), StorageError> {
        let snapshot = self.with(|snapshots| snapshots.received.remove(&self.key(from, id)));
        let is_durable = !self.has(Fault::PromotionIsNotDurable);
        self.make_newest(snapshot.ok_or_else(|| self.missing())?, is_durable);
        self.close_sources_if(Fault::PromotionClosesSources);
        Ok(())
    }

    fn discard(&self, from: NodeId, id: TransferId) -> Result<(), StorageError> {
        self.with(|Snapshots { received, .. }| match self.fault {
            Some(Fault::IgnoresDiscards) => {}
            Some(Fault::DiscardsAnyTransfer) => received.retain(|(sender, _), _| *sender != from),
            _ => drop(received.remove(&self.key(from, id))),
        });
        Ok(())
    }
}

struct Sink {
    store: Store,
    snapshot: Snapshot,
    directory: Option<TempDir>,
}

impl SnapshotSink for Sink {
    fn begin_file(&mut self, name: &str) -> Result<(), StorageError> {
        self.store.begin_file(&mut self.snapshot, name)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.snapshot.files.last_mut().ok_or_else(io_error)?.1.extend(bytes);
        Ok(())
    }

    fn directory(&self) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.path().to_owned())
    }

    fn finish(mut self: Box<Self>, mut meta: SnapshotMeta) -> Result<(), StorageError> {
        if self.store.has(Fault::ForgetsTheMembership) {
            meta.membership = self.store.newest().map_or(meta.membership, |old| old.membership);
        }
        let files = std::mem::take(&mut self.snapshot.files);
        self.store.make_newest(Snapshot { meta, files }, true);
        self.store.close_sources_if(Fault::NewerSnapshotsCloseSources);
        Ok(())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        if self.store.has(Fault::KeepsAnUnfinishedSnapshot) && !self.snapshot.files.is_empty() {
            self.store.with(|snapshots| snapshots.newest = Some(self.snapshot.clone()));
        }
    }
}

struct Receiver {
    store: Store,
    key: (NodeId, TransferId),
    snapshot: Snapshot,
    last: Option<Chunk>,
}

impl ChunkSink for Receiver {
    fn write(&mut self, chunk: &Chunk) -> Result<(), StorageError> {
        if self.last.as_ref().is_none_or(|last| last.ends_file) {
            self.store.begin_file(&mut self.snapshot, &chunk.file)?;
        }

        let (name, bytes) = self.snapshot.files.last_mut().expect("a file has begun");
        let is_intact = chunk.checksum == chunk.compute_checksum();
        let is_next = chunk.offset == bytes.len() as u64;
        if *name != chunk.file
            || !(is_intact || self.store.has(Fault::IgnoresChecksums))
            || !(is_next || self.store.has(Fault::IgnoresOffsets))
        {
            return Err(io_error());
        }

        bytes.extend(&chunk.bytes);
        self.last = Some(chunk.clone());
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let Receiver { store, key, snapshot, last } = *self;
        let last = last.ok_or_else(io_error)?;
        if !(last.ends_snapshot || (last.ends_file && store.has(Fault::AcceptsATruncatedStream))) {
            return Err(io_error());
        }
        if store.has(Fault::PromotesOnReceipt) {
            store.make_newest(snapshot.clone(), true);
        }
        store.with(|snapshots| snapshots.received.insert(key, snapshot));
        Ok(())
    }
}

struct Source {
    store: Store,
    snapshot: Snapshot,
    generation: u64,
    file: usize,
    offset: usize,
}

impl SnapshotSource for Source {
    fn meta(&self) -> &SnapshotMeta {
        &self.snapshot.meta
    }

    fn size_bytes(&self) -> u64 {
        let size: usize = self.snapshot.files.iter().map(|(_, bytes)| bytes.len()).sum();
        if self.store.has(Fault::ReportsNoSize) { 0 } else { size as u64 }
    }

    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError> {
        if self.generation != self.store.with(|snapshots| snapshots.generation) {
            return Err(io_error());
        }
        let Some((name, bytes)) = self.snapshot.files.get(self.file) else { return Ok(None) };
        let limit = match self.store.fault {
            Some(Fault::ExceedsTheChunkSize) => max_bytes + 1,
            Some(Fault::ReadsNothingWithALimitOfZero) => max_bytes,
            _ => max_bytes.max(1),
        };

        let start = self.offset;
        let end = bytes.len().min(start + limit);
        let ends_file = end == bytes.len();
        self.offset = if ends_file { 0 } else { end };
        self.file += usize::from(ends_file);

        let ends_snapshot = self.file == self.snapshot.files.len()
            || (ends_file && self.store.has(Fault::EndsTheStreamAfterEachFile));
        let ends_file = ends_file && !self.store.has(Fault::NeverEndsAFile);
        let bytes = Bytes::copy_from_slice(&bytes[start..end]);
        Ok(Some(Chunk::new(name, start as u64, bytes, ends_file, ends_snapshot)))
    }

    fn directory(&self) -> Option<PathBuf> {
        None
    }
}
