//! The checks of a [`Replicated`] state between two snapshots (ADR 14).
//!
//! They hold the state's lock. So in production they run only while the state is small, and only
//! around the first write since the start, the second, the fourth, and so on:
//!
//! - A clone must not change with the state, or a snapshot would include later writes.
//! - The state's fingerprint becomes a [`Checkpoint`], which a later release must reproduce.
//! - While the data has an older version, a snapshot must be possible. So a release that changes a
//!   [new field](super::fields) too early is reported long before its first real snapshot.
//!
//! In tests, the state must also survive a snapshot after each batch.

use std::io::{self, Write};
use std::sync::{Arc, Once, OnceLock};

use balsa_raft_core::LogId;
use balsa_raft_runtime::environment::watch;

use super::fields::{Fields, KnownFields, Value, check_decoded};
use super::migration::Migrations;
use super::snapshot::{self, InvalidState};
use super::{Batch, BoxError, Fingerprint, MessagePack, Replicated, fingerprint};
use crate::pipe;

/// A state is small while its encoding has at most this size.
const SMALL_STATE_BYTES: u64 = 1 << 20;
/// On average, a test encodes at most this much for each batch. A larger state skips some.
const STRICT_BYTES_PER_BATCH: u64 = 16 << 10;

/// The state that one release has reached at a log entry. Without it, a release that replays the log
/// could not tell that it builds another state, which the earlier release could not restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) position: LogId,
    pub(crate) version: u32,
    pub(crate) fingerprint: Fingerprint,
    /// Encoded [`Fields`].
    pub(crate) fields: Arc<[u8]>,
}

impl Checkpoint {
    fn new<S: Replicated>(position: LogId, state: &S) -> Result<Checkpoint, BoxError> {
        let fields = Fields::of(state, |_| false)?.encode().into();
        let version = <S as Replicated>::VERSION;
        Ok(Checkpoint { position, version, fingerprint: fingerprint(state)?, fields })
    }

    /// The replay has begun with a snapshot, so equal scalars may have another representation.
    fn check<S: Replicated>(&self, state: &S) -> Result<(), BoxError> {
        let old =
            Migrations::<S>::new().state_of(self.version).map(|(_, old)| old.downgrade(state));
        let state: &dyn Value = old.as_deref().unwrap_or(state);
        check_decoded(state, (self.fingerprint, &self.fields), true, &Once::new())
    }
}

/// Whether snapshots restore the state.
pub(crate) struct SnapshotHealth {
    /// Why the last one has not.
    pub(crate) failure: watch::Sender<Option<InvalidState>>,
    /// A test fails even if the cause is gone again.
    pub(crate) first_failure: OnceLock<InvalidState>,
}

impl Default for SnapshotHealth {
    fn default() -> SnapshotHealth {
        SnapshotHealth { failure: watch::Sender::new(None), first_failure: OnceLock::new() }
    }
}

impl SnapshotHealth {
    /// Records the result of writing a snapshot. An error of the disk says nothing about the state.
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
    /// Whether this node is a part of a test.
    pub(crate) is_strict: bool,
    /// The checkpoint from before the start, until the replay has passed it.
    pub(crate) expected: Option<Checkpoint>,
    /// The last checkpoint of this process.
    pub(crate) reached: Option<Checkpoint>,
    /// What the last restored snapshot has told about the program of its version.
    pub(super) known: KnownFields,
    writes: u64,
    /// The number of writes at the last check.
    checked_writes: u64,
    /// How many batches a test still skips.
    batches_to_skip: u64,
    is_large: bool,
    /// Set once a clone has changed with the state. No snapshot can be trusted then.
    is_shared: bool,
}

impl StateChecks {
    /// Applies a batch, with the checks that are due. No batch extends past the expected checkpoint.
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
                "the log builds another state than before the start: `apply` has changed, or is not \
                 deterministic"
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

    /// Fails if a snapshot must not replace the log.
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

    /// Returns whether the number of writes has doubled since the last time that it had.
    fn count_writes(&mut self, writes: u64) -> bool {
        self.writes += writes;
        let has_doubled = writes > 0 && self.writes >= 2 * self.checked_writes;
        if has_doubled {
            self.checked_writes = self.writes;
        }
        has_doubled
    }

    /// Returns whether a test checks this batch.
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

/// Checks that a snapshot restores the state with which a program starts. Most starts replace that
/// state at once, which must not drop a [`Transient`](super::Transient) in silence.
pub(super) fn check_initial_state<S: Replicated>(state: &S) -> Result<(), BoxError> {
    if is_small(state) {
        snapshot::round_trip(state)?;
    }
    Ok(())
}

fn no_rollback(version: u32, why: &BoxError) -> BoxError {
    let why = format!(
        "this program builds another state from the log than version {version} did ({why}), so it \
         could not be rolled back. The data is intact. Leave the effects of old commands as they \
         were. `Builder::verify_replay(false)` starts it anyway"
    );
    InvalidState(why).into()
}

/// This takes a bounded time, however large the state is.
pub(super) fn is_small(state: &impl Replicated) -> bool {
    let mut size = 0;
    // Any other error is for the check of a snapshot to find.
    let _ = MessagePack.write(state, count_bytes(&mut size, SMALL_STATE_BYTES));
    size <= SMALL_STATE_BYTES
}

/// A stream that fails above a limit.
fn count_bytes(size: &mut u64, limit: u64) -> impl Write {
    pipe::writer(move |bytes| {
        *size += bytes.len() as u64;
        if *size <= limit { Ok(()) } else { Err(io::ErrorKind::FileTooLarge.into()) }
    })
}
