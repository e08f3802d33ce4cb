//! Faulty log stores.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use balsa_raft_core::{Entry, HardState, Index, LogId, LogSummary, SnapshotMeta};
use balsa_raft_storage::memory::{MemoryLog, MemoryLogDisk};
use balsa_raft_storage::testing::conformance::{LogFixture, log_store_with_seeds};
use balsa_raft_storage::{LogReader, LogStore, LogWrite, RecoveredLog, StorageError};

use super::{assert_detected, io_error};

#[test]
fn the_suite_detects_each_faulty_log() {
    use Fault::*;

    let faults = [
        (CommitsEverything, "committed up to"),
        (CommitsOneMore, "committed up to"),
        (CommitsBeyondTheEnd, "committed up to"),
        (CommitsLessThanTheBase, "committed up to"),
        (ForgetsTheVote, "hard state"),
        (ReportsATornGroup, "after a clean shutdown"),
        (StartsAtZero, "a new store"),
        (RecoversTheFirstMembership, "membership"),
        (SkipsAVoteInTheSameTerm, "hard state"),
        (ResetClearsTheHardState, "hard state"),
        (ResetKeepsLaterEntries, "after Reset"),
        (KeepsReplacedEntries, "not none"),
        (IgnoresPurges, "not none"),
        (DropsRequestIds, "the wrong entry"),
        (DropsFormats, "the wrong entry"),
        (WritesHardStatesLast, "none of the allowed states"),
        (AcknowledgesBeforeTheSync, "hard state"),
        (IgnoresInvalidWrites, "was accepted"),
        (HidesIoErrors, "none of the allowed states"),
        (WritesAfterAnError, "a later write was accepted"),
        (IdlesAfterAnError, "`idle` succeeded"),
        (ReadsBeyondTheRange, "no more than requested"),
        (ReadsBeyondTheByteLimit, "at least one"),
        (ReadsNothingIfNothingFits, "at least one"),
        (ReadsNothingIfMissing, "entries from 0 on"),
        (ReadsFailIfMissing, "must be missing"),
        (ReaderMissesLaterWrites, "read in run"),
    ];
    assert_detected(&faults, |fault| {
        log_store_with_seeds(1, &mut |_| Box::new(Fixture { fault, ..Fixture::default() }));
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    // Recovery.
    CommitsEverything,
    CommitsOneMore,
    CommitsBeyondTheEnd,
    CommitsLessThanTheBase,
    ForgetsTheVote,
    ReportsATornGroup,
    StartsAtZero,
    RecoversTheFirstMembership,
    // Writes.
    SkipsAVoteInTheSameTerm,
    ResetClearsTheHardState,
    ResetKeepsLaterEntries,
    KeepsReplacedEntries,
    IgnoresPurges,
    DropsRequestIds,
    DropsFormats,
    WritesHardStatesLast,
    AcknowledgesBeforeTheSync,
    // Errors.
    IgnoresInvalidWrites,
    HidesIoErrors,
    WritesAfterAnError,
    IdlesAfterAnError,
    // Reads.
    ReadsBeyondTheRange,
    ReadsBeyondTheByteLimit,
    ReadsNothingIfNothingFits,
    ReadsNothingIfMissing,
    ReadsFailIfMissing,
    ReaderMissesLaterWrites,
}

#[derive(Clone, Default)]
struct Fixture {
    fault: Option<Fault>,
    disk: MemoryLogDisk,
    /// The last commit index that was noted.
    noted: Arc<AtomicU64>,
    /// Counts down to the group whose write fails; 0 if none does.
    failure: Arc<AtomicU64>,
}

impl LogFixture for Fixture {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        let mut base = bootstrap.clone();
        if self.fault == Some(Fault::StartsAtZero) {
            base.position = LogId::ZERO;
        }
        let log = MemoryLog::open(&self.disk, base);

        let mut recovered = log.recovered().clone();
        let base = recovered.log.base();
        let last = recovered.log.last();
        let noted = Index(self.noted.load(Ordering::Relaxed));
        recovered.committed = noted.clamp(base.index, last.index);
        match self.fault {
            Some(Fault::CommitsEverything) => recovered.committed = last.index,
            Some(Fault::CommitsOneMore) if noted > Index::ZERO => {
                recovered.committed = noted.next().clamp(base.index, last.index);
            }
            Some(Fault::CommitsBeyondTheEnd) => recovered.committed = noted.max(base.index),
            Some(Fault::CommitsLessThanTheBase) => recovered.committed = Index::ZERO,
            Some(Fault::ForgetsTheVote) => recovered.hard_state.vote = None,
            Some(Fault::ReportsATornGroup) => recovered.cut_off_bytes = noted.0,
            Some(Fault::RecoversTheFirstMembership) => {
                let base = SnapshotMeta { position: base, ..bootstrap.clone() };
                let entries = entries_after(&*log.reader(), base.position.index);
                recovered.log = LogSummary::new(base);
                entries.iter().for_each(|entry| recovered.log.append(entry).expect("a valid log"));
            }
            _ => {}
        }

        let hard_state = recovered.hard_state;
        let fixture = self.clone();
        Ok(Box::new(FaultyLog { fixture, log, recovered, hard_state, has_failed: false }))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.disk.crash_at(Some(self.disk.writes() + operation));
        true
    }

    fn fail_at(&mut self, operation: u64) -> bool {
        self.failure.store(operation, Ordering::Relaxed);
        true
    }

    fn restart(&mut self) {
        self.disk.restart();
        self.failure.store(0, Ordering::Relaxed);
    }
}

struct FaultyLog {
    fixture: Fixture,
    log: MemoryLog,
    recovered: RecoveredLog,
    /// The last hard state that was written.
    hard_state: HardState,
    has_failed: bool,
}

impl FaultyLog {
    fn has(&self, fault: Fault) -> bool {
        self.fixture.fault == Some(fault)
    }

    fn write_group(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        let count_down = |left: u64| left.checked_sub(1);
        let failure = &self.fixture.failure;
        if failure.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count_down) == Ok(1) {
            return Err(io_error());
        }

        let mut group = group.to_vec();
        if self.has(Fault::WritesHardStatesLast) {
            group.sort_by_key(|write| matches!(write, LogWrite::HardState(_)));
        }
        for write in group {
            let writes = self.distort(write);
            self.log.write(&writes)?;
        }
        Ok(())
    }

    /// What the store writes instead of `write`.
    fn distort(&mut self, mut write: LogWrite) -> Vec<LogWrite> {
        let Some(fault) = self.fixture.fault else { return vec![write] };
        match (fault, &mut write) {
            (Fault::SkipsAVoteInTheSameTerm, LogWrite::HardState(hard_state)) => {
                if hard_state.term == self.hard_state.term {
                    return Vec::new();
                }
                self.hard_state = *hard_state;
            }
            // Each one reaches the disk only with the next.
            (Fault::AcknowledgesBeforeTheSync, LogWrite::HardState(hard_state)) => {
                std::mem::swap(hard_state, &mut self.hard_state);
            }
            (Fault::ResetClearsTheHardState, LogWrite::Reset(_)) => {
                return vec![write, LogWrite::HardState(HardState::default())];
            }
            (Fault::ResetKeepsLaterEntries, LogWrite::Reset(meta)) => {
                let position = meta.position;
                return self.with_old_entries_after(position, write);
            }
            (Fault::KeepsReplacedEntries, LogWrite::Append(entries)) if !entries.is_empty() => {
                let position = entries[entries.len() - 1].position();
                return self.with_old_entries_after(position, write);
            }
            (Fault::IgnoresPurges, LogWrite::Purge(meta)) => {
                let held = self.log.reader().read(meta.position.index, meta.position.index, 0);
                if held.is_ok_and(|held| held[0].position() == meta.position) {
                    return Vec::new();
                }
            }
            (Fault::DropsRequestIds, LogWrite::Append(entries)) => {
                entries.iter_mut().for_each(|entry| entry.request = None);
            }
            (Fault::DropsFormats, LogWrite::Append(entries)) => {
                entries.iter_mut().for_each(|entry| entry.format = 1);
            }
            _ => {}
        }
        vec![write]
    }

    /// `write`, followed by the entries after `position` that it should have removed.
    fn with_old_entries_after(&self, position: LogId, write: LogWrite) -> Vec<LogWrite> {
        let old = entries_after(&*self.log.reader(), position.index);
        let kept = old.into_iter().map(|entry| Entry { term: position.term, ..entry });
        [write].into_iter().chain(kept.map(|entry| LogWrite::Append(vec![entry]))).collect()
    }
}

impl LogStore for FaultyLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        if self.has_failed && !self.has(Fault::WritesAfterAnError) {
            return Err(io_error());
        }

        let Err(error) = self.write_group(group) else { return Ok(()) };
        let is_invalid = !matches!(&error, StorageError::Io { source, .. }
            if source.kind() == std::io::ErrorKind::Other);
        if self.has(if is_invalid { Fault::IgnoresInvalidWrites } else { Fault::HidesIoErrors }) {
            return Ok(());
        }
        self.has_failed = true;
        Err(error)
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        if self.has_failed && !self.has(Fault::IdlesAfterAnError) {
            Err(io_error())
        } else {
            Ok(())
        }
    }

    fn note_committed(&mut self, index: Index) -> Result<(), StorageError> {
        self.fixture.noted.store(index.0, Ordering::Relaxed);
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        let reader = self.log.reader();
        let mut visible = Index::LAST;
        if self.has(Fault::ReaderMissesLaterWrites) {
            let is_held = |index: &Index| reader.read(*index, *index, 0).is_ok();
            visible = (0..1_000).map(Index).rfind(is_held).unwrap_or_default();
        }
        Arc::new(FaultyReader { fault: self.fixture.fault, reader, visible })
    }

    fn size_bytes(&self) -> u64 {
        self.log.size_bytes()
    }
}

struct FaultyReader {
    fault: Option<Fault>,
    reader: Arc<dyn LogReader>,
    /// The last entry that it can read.
    visible: Index,
}

impl LogReader for FaultyReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let read = self.reader.read(first, last.min(self.visible), max_bytes);
        match (self.fault, read) {
            (Some(Fault::ReadsBeyondTheRange), Ok(_)) => {
                self.reader.read(first, last.next(), max_bytes)
            }
            (Some(Fault::ReadsBeyondTheByteLimit), _) => self.reader.read(first, last, u64::MAX),
            (Some(Fault::ReadsNothingIfNothingFits), Ok(read)) if read[0].size() > max_bytes => {
                Ok(Vec::new())
            }
            (Some(Fault::ReadsNothingIfMissing), Err(_)) => Ok(Vec::new()),
            (Some(Fault::ReadsFailIfMissing), Err(_)) => Err(io_error()),
            (_, read) => read,
        }
    }
}

fn entries_after(reader: &dyn LogReader, index: Index) -> Vec<Entry> {
    reader.read(index.next(), Index::LAST, u64::MAX).unwrap_or_default()
}
