//! Conformance suites that every implementation of the storage traits must pass.
//!
//! To test an implementation, write a small fixture that opens the store and simulates crashes, and
//! call one function from a test:
//!
//! | trait | fixture | function |
//! |---|---|---|
//! | [`LogStore`](crate::LogStore) | [`LogFixture`] | [`log_store`] |
//! | [`StateStore`](crate::StateStore) | [`StateFixture`] | [`state_store`] |
//! | [`SnapshotStore`](crate::SnapshotStore) | [`SnapshotFixture`] | [`snapshot_store`] |
//! | [`RawStateMachine`](crate::RawStateMachine) | [`MachineFixture`] | [`state_machine`] |
//!
//! The suites run random operations and compare the results with a simple model. If the fixture
//! supports it, they crash the machine at every operation. A failed check panics with a message
//! that includes the seed, and the same seed reproduces the run. For a slow store, each function
//! has a variant that takes the number of seeds, such as [`log_store_with_seeds`].
//!
//! # What the suites cannot detect
//!
//! The suites see a store only through its trait and its fixture. Test these in other ways:
//!
//! - **A missing fsync or a wrong order of writes**, unless the fixture's `restart` loses unsynced
//!   data, as [`SimFiles`](super::SimFiles) does. On real files the page cache hides both. Logs and
//!   snapshot stores also need `crash_at`, and the handling of a log's I/O errors needs `fail_at`.
//! - **Corruption that is not reported.** No fixture damages stored bytes.
//! - **A log that exposes entries before they are durable**, to a reader during a write, or by
//!   recovering a killed process's unsynced writes without syncing them.
//! - **A crash within one call of a state store or a state machine.** The suites crash them only
//!   between calls. The one interruption that they test is an install whose snapshot returns an
//!   error.
//! - **Nondeterminism that two runs in one process do not show**, such as a dependence on the date
//!   or the platform. Replies are not compared, nor is state that the fixture's digest leaves out.
//! - **A checkpoint or a snapshot job that reports from memory** instead of reading its files back.
//! - **A validator that accepts a bad snapshot**, or whose verdicts depend on the state.
//! - **Rare races.** The checks with several threads are brief.
//! - **Costs**: the time of a call, the number of fsyncs, estimated sizes, checks of the free
//!   space, and files that are never removed.
//! - **The other methods of a [`LogFactory`](crate::LogFactory)**, which read a stopped node's log.

mod log;
mod machine;
mod snapshots;
mod state;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use balsa_raft_core::{Membership, NodeId, SnapshotMeta};

use crate::error::StorageError;
use crate::snapshot_store::{Chunk, SnapshotSource};

pub use log::{LogFixture, log_store, log_store_with_seeds};
pub use machine::{MachineFixture, state_machine, state_machine_with_seeds};
pub use snapshots::{SnapshotFixture, snapshot_store, snapshot_store_with_seeds};
pub use state::{StateFixture, state_store, state_store_with_seeds};

/// The position after which every log in the suites starts.
fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1), NodeId(2), NodeId(3)]))
}

/// Calls `read` repeatedly on another thread while `write` runs. `write` starts only after the
/// first read has completed.
fn read_during(mut read: impl FnMut() + Send, write: impl FnOnce()) {
    /// Ends the reads even if `write` panics.
    struct StopGuard<'a>(&'a AtomicBool);

    impl Drop for StopGuard<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }

    let has_read = AtomicBool::new(false);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                read();
                has_read.store(true, Ordering::Release);
            }
        });

        let stop = StopGuard(&is_done);
        while !has_read.load(Ordering::Acquire) && !reader.is_finished() {
            thread::yield_now();
        }
        write();
        drop(stop);

        if let Err(panic) = reader.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// Wraps a snapshot so that it is read in several chunks, and reading the last chunk reports
/// corruption.
struct CorruptAtEnd(Box<dyn SnapshotSource>);

impl SnapshotSource for CorruptAtEnd {
    fn meta(&self) -> &SnapshotMeta {
        self.0.meta()
    }

    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError> {
        let quarter = (self.size_bytes() / 4) as usize;
        let chunk = self.0.next_chunk(max_bytes.min(quarter))?;
        chunk.filter(|chunk| !chunk.ends_snapshot).map(Some).ok_or(StorageError::Corrupt {
            file: "a snapshot".to_owned(),
            offset: 0,
            index: None,
            what: "the conformance suite has damaged it".to_owned(),
            advice: "it must not be installed",
        })
    }

    fn directory(&self) -> Option<PathBuf> {
        None
    }
}
