//! Checks that run on a [`Replicated`] state while commands are applied (ADR 14).
//!
//! The checks hold the state's lock, which blocks reads and writes. In production they therefore
//! run only while the state is small, and only for the 1st, 2nd, 4th, 8th, ... write since the node
//! started. There are three checks:
//!
//! - Applying a command must not change an earlier clone of the state. Otherwise a snapshot, which
//!   is written from a clone, would include later writes.
//! - The fingerprint (hash) of the state is recorded as a [`Checkpoint`]. A later release must
//!   reach the same fingerprint when it replays the log.
//! - While the data has an older version than this program, the state is written to a trial
//!   snapshot. This reports a release that changes a [new field](super::fields) too early, long
//!   before its first real snapshot would.
//!
//! In tests, the state is also encoded, decoded and compared with the original after each batch.

use std::io::{self, Write};
use std::sync::{Arc, Once, OnceLock};

use balsa_raft_core::LogId;
use balsa_raft_runtime::environment::watch;

use super::fields::{Fields, KnownFields, Value, check_decoded};
use super::migration::Migrations;
use super::snapshot::{self, InvalidState};
use super::{Batch, BoxError, Fingerprint, MessagePack, Replicated, fingerprint};
use crate::pipe;

/// The largest encoded size at which a state counts as small. In production, the checks run only on
/// a small state.
const SMALL_STATE_BYTES: u64 = 1 << 20;
/// Limits how often tests check that the state survives a snapshot. A state of up to about this
/// size is checked after every batch. A state ten times as large is checked after about every tenth
/// batch.
const STRICT_BYTES_PER_BATCH: u64 = 16 << 10;

/// The fingerprint (hash) of the state at one log position, recorded for the next start.
///
/// When a new release replays the log up to that position, it compares its own state with the
/// checkpoint. This detects a release that builds a different state from the same commands, which
/// could make a rollback fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) position: LogId,
    pub(crate) version: u32,
    pub(crate) fingerprint: Fingerprint,
    /// The encoded [`Fields`] of the state. If the fingerprints differ, the state is compared with
    /// these field by field.
    pub(crate) fields: Arc<[u8]>,
}

impl Checkpoint {
    fn new<S: Replicated>(position: LogId, state: &S) -> Result<Checkpoint, BoxError> {
        let fields = Fields::of(state, &|_| false)?.encode().into();
        let version = <S as Replicated>::VERSION;
        Ok(Checkpoint { position, version, fingerprint: fingerprint(state)?, fields })
    }

    /// Checks that `state` matches the checkpoint.
    ///
    /// The replay started from a decoded snapshot, so equal values may be formatted differently
    /// (`1.50` and `1.5`). The comparison tolerates such differences.
    fn check<S: Replicated>(&self, state: &S) -> Result<(), BoxError> {
        let old =
            Migrations::<S>::new().state_of(self.version).map(|(_, old)| old.downgrade(state));
        let state: &dyn Value = old.as_deref().unwrap_or(state);
        check_decoded(state, (self.fingerprint, &self.fields), true, &Once::new())
    }
}

/// Tracks whether snapshots of the state decode to an equal state.
pub(crate) struct SnapshotHealth {
    /// Why the last snapshot failed that check; `None` if it passed.
    pub(crate) failure: watch::Sender<Option<InvalidState>>,
    /// The first failure. It is never cleared, so that a test fails even if later snapshots pass.
    pub(crate) first_failure: OnceLock<InvalidState>,
}

impl Default for SnapshotHealth {
    fn default() -> SnapshotHealth {
        SnapshotHealth { failure: watch::Sender::new(None), first_failure: OnceLock::new() }
    }
}

impl SnapshotHealth {
    /// Records the result of writing a snapshot. Disk errors are ignored, because they do not show
    /// whether the state is valid.
    pub(crate) fn record(&self, written: Result<(), &BoxError>) {
        match written.map_err(|error| error.downcast_ref::<InvalidState>()) {
            Ok(()) => self.failure.send_replace(None),
            Err(Some(error)) => {
                self.first_failure.get_or_init(|| error.clone());
                self.failure.send_replace(Some(error.clone()));
            }
            Err(None) => {}
        }
    }
}

/// Schedules the checks, and keeps their results.
#[derive(Default)]
pub(crate) struct StateChecks {
    pub(crate) health: Arc<SnapshotHealth>,
    /// Whether this node runs in a `TestCluster`, which checks the state after each batch.
    pub(crate) is_strict: bool,
    /// The checkpoint that was recorded before this node restarted. It is cleared once the replay
    /// of the log has reached the checkpoint's position.
    pub(crate) expected: Option<Checkpoint>,
    /// The latest checkpoint that was computed since the node started.
    pub(crate) reached: Option<Checkpoint>,
    /// The fields that the state is known to have in the current version of the data. They come
    /// from the last restored snapshot.
    pub(super) known: KnownFields,
    writes: u64,
    /// How many writes had been applied at the last check. The next check is due when that number
    /// has doubled.
    checked_writes: u64,
    /// How many more batches a test skips before its next check.
    batches_to_skip: u64,
    is_large: bool,
    /// Set if the state shares mutable data with its clones, which shows when a command changes an
    /// earlier clone. Snapshots are written from clones, so from then on no snapshot can be
    /// trusted.
    is_shared: bool,
}

impl StateChecks {
    /// Applies a batch, and runs the checks that are due.
    ///
    /// The state can be compared with the `expected` checkpoint only at the end of a batch, so the
    /// caller must end a batch at that checkpoint's position.
    pub(super) fn apply<S: Replicated>(
        &mut self,
        state: &mut S,
        batch: Batch<'_, S>,
    ) -> Result<(), BoxError> {
        let Some(position) = batch.entries.last().map(|last| last.position()) else {
            return Ok(());
        };
        let data_version = batch.table.version();
        let writes = batch.proposals.iter().flatten().count() as u64;
        let is_test_due = self.is_strict && writes > 0 && self.count_batch();
        let mut is_due = self.count_writes(writes);

        let clone = ((is_due || is_test_due) && self.is_still_small(state)).then(|| state.clone());
        let before = clone.as_ref().map(fingerprint);
        let _no_rows = batch.apply(|command| Ok(state.apply(command)))?;
        if clone.as_ref().map(fingerprint) != before {
            self.is_shared = true;
            self.health.record(self.allow_snapshot().as_ref().copied());
        }

        if let Some(expected) =
            self.expected.take_if(|expected| expected.position.index <= position.index)
            && expected.position == position
            && let Err(why) = expected.check(state)
        {
            if expected.version.max(data_version) < <S as Replicated>::VERSION {
                return Err(no_rollback(expected.version, &why));
            }
            tracing::error!(
                index = position.index.0,
                %why,
                "replaying the log built a different state than before the restart: `apply` has \
                 changed, or is not deterministic"
            );
            is_due = true;
        }

        let is_due = is_due && self.is_still_small(state);
        if is_due
            && self.expected.is_none()
            && let Ok(reached) = Checkpoint::new(position, state)
        {
            self.reached = Some(reached);
        }

        let is_upgrading = data_version < <S as Replicated>::VERSION;
        if (is_test_due || (is_due && is_upgrading)) && !self.is_shared {
            let mut size = 0;
            let known = self.known.of(data_version);
            let written = snapshot::write(state, &known, &mut count_bytes(&mut size, u64::MAX));
            self.health.record(written.as_ref().map(drop));
            self.batches_to_skip = size / STRICT_BYTES_PER_BATCH;
        }
        Ok(())
    }

    /// Fails if it is not safe to take a snapshot and purge the log.
    pub(crate) fn allow_snapshot(&self) -> Result<(), BoxError> {
        if self.is_shared {
            let why = "a clone of the state changes with the state, so a snapshot would include \
                       later writes: remove the `Arc<Mutex<_>>` or the atomic";
            Err(InvalidState(why.to_owned()).into())
        } else if self.expected.is_some() {
            Err("the log is still being replayed".into())
        } else {
            Ok(())
        }
    }

    /// Counts writes, and returns whether the total has doubled since the last check.
    fn count_writes(&mut self, writes: u64) -> bool {
        self.writes += writes;
        let has_doubled = writes > 0 && self.writes >= 2 * self.checked_writes;
        if has_doubled {
            self.checked_writes = self.writes;
        }
        has_doubled
    }

    /// Counts a batch, and returns whether a test should check the state after it.
    fn count_batch(&mut self) -> bool {
        let is_due = self.batches_to_skip == 0;
        self.batches_to_skip = self.batches_to_skip.saturating_sub(1);
        is_due
    }

    fn is_still_small(&mut self, state: &impl Replicated) -> bool {
        self.is_large = self.is_large || !is_small(state);
        !self.is_large
    }
}

/// Checks that the state with which a program starts survives a round trip through a snapshot.
///
/// On most starts, the initial state is immediately replaced by a stored snapshot. Without this
/// check, a [`Transient`](super::Transient) field of the initial state could be lost silently.
pub(super) fn check_initial_state<S: Replicated>(state: &S) -> Result<(), BoxError> {
    if is_small(state) {
        snapshot::round_trip(state)?;
    }
    Ok(())
}

fn no_rollback(version: u32, why: &BoxError) -> BoxError {
    let why = format!(
        "this program builds a different state from the log than version {version} did ({why}), so \
         it could not be rolled back. The data is intact. Do not change the effects of old \
         commands. To start anyway, set `Builder::verify_replay(false)`"
    );
    InvalidState(why).into()
}

/// Whether the state encodes to at most [`SMALL_STATE_BYTES`]. Encoding stops at that limit, so
/// this is fast even for a large state.
pub(super) fn is_small(state: &impl Replicated) -> bool {
    let mut size = 0;
    // Only the size matters here. Encoding errors are reported by the snapshot check.
    let _ = MessagePack.write(state, count_bytes(&mut size, SMALL_STATE_BYTES));
    size <= SMALL_STATE_BYTES
}

/// Returns a writer that adds the number of bytes written to `size`, and fails above `limit`.
fn count_bytes(size: &mut u64, limit: u64) -> impl Write {
    pipe::writer(move |bytes| {
        *size += bytes.len() as u64;
        if *size <= limit { Ok(()) } else { Err(io::ErrorKind::FileTooLarge.into()) }
    })
}
