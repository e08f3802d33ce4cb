//! Shares a state machine between the apply worker and readers.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::machine::{Applier, MARK_FORMAT, Outcome, SnapshotHealth, shared_files};
use balsa_panics::lock;
use balsa_raft_core::{Entry, EntryKind, Index, Membership, NodeId, SnapshotMeta};
use balsa_raft_net::MemberStatus;
use balsa_raft_storage::{
    RawStateMachine, SnapshotJob, SnapshotSource, SnapshotStore, StorageError, Validator,
};

use super::checkpoint_file::CheckpointFile;
use super::compare::Digests;
use super::key_window::KeyWindow;
use super::state_lock::StateLock;
use super::telemetry::Metrics;
use balsa_raft_runtime::environment::{Environment, watch};
use balsa_raft_runtime::membership;
use balsa_raft_runtime::panic_message;
use balsa_raft_runtime::{MemberRecords, StateAccess};

const NOT_CLOSED: &str = "a machine that has failed is not used again";

/// The apply worker's handle to the state machine. Dropping it closes the state machine, even if
/// there are readers.
pub(crate) struct Machine {
    shared: Arc<SharedState>,
    applied: watch::Sender<Index>,
    checkpoint_file: CheckpointFile,
    digests: Arc<Digests>,
    metrics: Arc<Metrics>,
}

/// The readers' handle to the state machine.
pub(crate) struct SharedState {
    /// The state machine; `None` once it is closed. The lock is held while user code runs, which
    /// may take arbitrarily long.
    applier: StateLock<Option<Applier>>,
    /// Set when a change has failed because stored data is corrupt. The state must not be read
    /// until a snapshot has replaced it.
    is_damaged: AtomicBool,
    /// A copy of the applied membership, for the transport. It has its own lock so that the node
    /// can still talk to its peers while the state is locked for a long time.
    membership: Mutex<Membership>,
    /// The index of the last applied entry. The channel closes with the state machine.
    pub applied: watch::Receiver<Index>,
    /// A copy of [`Applier::data_version`], which every write reads.
    data_version: AtomicU32,
    pub snapshot_health: Arc<SnapshotHealth>,
    /// The directory of a state whose snapshots are files.
    files_root: Option<PathBuf>,
    key_window: Mutex<KeyWindow>,
    environment: Environment,
}

impl Machine {
    pub(crate) fn new(
        applier: Applier,
        checkpoint_file: CheckpointFile,
        key_window: Duration,
        environment: Environment,
        digests: Arc<Digests>,
        metrics: Arc<Metrics>,
    ) -> (Machine, Arc<SharedState>) {
        let mut key_window = KeyWindow::new(key_window);
        key_window.record(applier.applied_index(), environment.now());

        let (sender, applied) = watch::channel(applier.applied_index());
        let shared = Arc::new(SharedState {
            membership: Mutex::new(applier.applied().membership),
            data_version: AtomicU32::new(applier.data_version()),
            snapshot_health: Arc::clone(&applier.checks.health),
            files_root: applier.state().as_file_state().map(|files| files.root().to_owned()),
            applier: StateLock::new(Some(applier)),
            is_damaged: AtomicBool::new(false),
            applied,
            key_window: Mutex::new(key_window),
            environment,
        });
        let machine = Machine {
            shared: Arc::clone(&shared),
            applied: sender,
            checkpoint_file,
            digests,
            metrics,
        };
        (machine, shared)
    }

    fn read<T>(&self, read: impl FnOnce(&Applier) -> T) -> T {
        self.shared.applier.read_blocking(|applier| read(applier.as_ref().expect(NOT_CLOSED)))
    }

    fn apply_entries(
        &self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Outcome>>,
    ) -> Result<(), StorageError> {
        let first = entries.first();
        let last = entries.last();
        let first = first.map(|entry| entry.index.0);
        let last = last.map(|entry| entry.index.0);
        let _span = tracing::debug_span!("apply", first, last).entered();

        // End a batch at each mark, because a comparison of replicas hashes the state right after
        // its mark entry.
        let is_mark =
            |entry: &Entry| entry.kind == EntryKind::COMMAND && entry.format == MARK_FORMAT;
        for batch in entries.split_inclusive(is_mark) {
            self.apply_batch(batch, is_awaited, outcomes)?;
            if let Some(mark) = batch.last().filter(|last| is_mark(last)) {
                self.read(|applier| self.digests.reach_mark(mark, applier));
            }
        }
        Ok(())
    }

    fn apply_batch(
        &self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Outcome>>,
    ) -> Result<(), StorageError> {
        let changes_membership = entries.iter().any(|entry| entry.kind == EntryKind::MEMBERSHIP);
        self.change(changes_membership, |applier| {
            let apply = AssertUnwindSafe(|| applier.apply(entries, is_awaited, outcomes));
            catch_unwind(apply).unwrap_or_else(|panic| {
                let message = panic_message(panic.as_ref());
                let index = applier.applied_index();
                resume_unwind(Box::new(format!("{message} (while applying log entry {index})")))
            })
        })
    }

    /// Runs `change` on the state under the write lock.
    ///
    /// A failed change may leave the state half updated. After a corruption error, the state is
    /// hidden from readers until it is repaired. After any other error or a panic, it is closed.
    fn change(
        &self,
        changes_membership: bool,
        change: impl FnOnce(&mut Applier) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let (index, table_bytes) = self.shared.applier.write(|slot| {
            let applier = slot.as_mut().expect(NOT_CLOSED);
            match catch_unwind(AssertUnwindSafe(|| change(applier))) {
                Ok(Ok(())) => self.shared.is_damaged.store(false, Ordering::Relaxed),
                Ok(Err(error @ StorageError::Corrupt { .. })) => {
                    self.shared.is_damaged.store(true, Ordering::Relaxed);
                    return Err(error);
                }
                Ok(Err(error)) => {
                    *slot = None;
                    return Err(error);
                }
                Err(panic) => {
                    *slot = None;
                    resume_unwind(panic);
                }
            }

            if changes_membership {
                *lock(&self.shared.membership) = applier.applied().membership;
            }
            self.shared.data_version.store(applier.data_version(), Ordering::Release);
            Ok((applier.applied_index(), applier.table_bytes()))
        })?;

        self.metrics.reply_table_bytes.set(table_bytes as f64);
        lock(&self.shared.key_window).record(index, self.shared.environment.now());
        self.applied.send_if_modified(|last| std::mem::replace(last, index) != index);
        Ok(())
    }
}

impl RawStateMachine for Machine {
    type Reply = Outcome;

    fn validator(&self) -> Arc<dyn Validator> {
        self.read(Applier::validator)
    }

    fn applied(&self) -> SnapshotMeta {
        self.read(Applier::applied)
    }

    fn durable(&self) -> Result<Index, StorageError> {
        self.read(Applier::durable)
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        self.apply_entries(entries, is_awaited, outcomes)?;
        // Store the latest checkpoint. `apply_ahead` skips this step, because it must not wait for
        // the disk.
        if let Some(checkpoint) = self.read(|applier| applier.checks.reached.clone()) {
            self.checkpoint_file.update(checkpoint);
        }
        Ok(())
    }

    fn apply_ahead(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        outcomes: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        if self.read(Applier::release).is_in_memory {
            self.apply_entries(entries, is_awaited, outcomes)
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        self.change(false, Applier::flush)
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        let _span = tracing::debug_span!("prepare_snapshot").entered();
        let mut job = None;
        // A failed snapshot is retried, so its error must not close the machine.
        self.change(false, |applier| {
            job = Some(applier.prepare_snapshot());
            Ok(())
        })?;
        job.expect("the closure has run")
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let index = snapshot.meta().position.index.0;
        let _span = tracing::debug_span!("restore_snapshot", index).entered();
        self.change(true, |applier| applier.install(snapshot))
    }

    fn install_unfinished(&self) -> bool {
        self.read(Applier::install_unfinished)
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.change(false, Applier::finish_install)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.shared.applier.write(|applier| *applier = None);
    }
}

impl SharedState {
    /// Calls `read` on the state between two batches. Returns `None` if the state machine is
    /// closed. If the state is damaged, this waits until it is repaired.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&Applier) -> T) -> Option<T> {
        let mut read = Some(read);
        loop {
            let seen = *self.applied.borrow();
            let attempt = |applier: &Option<Applier>| {
                Some(read.take_if(|_| !self.is_damaged())?(applier.as_ref()?))
            };
            let result = self.applier.read(attempt).await;
            if read.is_none() {
                return result;
            }
            self.applied.clone().wait_for(|applied| *applied > seen).await.ok()?;
        }
    }

    /// Like [`SharedState::read`], but blocks the thread. If the state is damaged, this returns
    /// `None` instead of waiting.
    pub(crate) fn read_blocking<T>(&self, read: impl FnOnce(&Applier) -> T) -> Option<T> {
        self.applier
            .read_blocking(|applier| applier.as_ref().filter(|_| !self.is_damaged()).map(read))
    }

    /// What the runtime may know of the state: its members, and the files that the scrub verifies.
    pub(crate) fn access(self: &Arc<Self>, snapshots: Weak<dyn SnapshotStore>) -> StateAccess {
        let mut access = StateAccess::new(Arc::clone(self) as _);
        if let Some(root) = self.files_root.clone() {
            access.files = Box::new(move || {
                let files = snapshots.upgrade().map(|snapshots| shared_files(&root, &*snapshots));
                Ok(files.unwrap_or_default())
            });
        }
        access
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// The version of the local data. On a node that joins a cluster, it is 0 until the first data
    /// arrives.
    pub(crate) fn data_version(&self) -> u32 {
        self.data_version.load(Ordering::Acquire)
    }

    /// Returns the log index up to which all idempotency keys have expired.
    pub(crate) fn keys_expired_through(&self) -> Index {
        lock(&self.key_window).expired_through(self.environment.now())
    }
}

impl MemberRecords for SharedState {
    fn members(&self, membership: &Membership) -> Result<Vec<MemberStatus>, StorageError> {
        let status = |(id, member): (NodeId, membership::InitialMember)| {
            // To clients, an empty name means that a member has never started. So a member that has
            // started but not yet published its name is listed under its id.
            let has_started = membership.members[&id].storage_id.is_some();
            let name =
                if member.name.is_empty() && has_started { format!("{id:x}") } else { member.name };
            let peer_urls = member.peer_urls;
            let is_learner = !membership.is_voter(id);
            let is_read_replica = membership.is_read_replica(id);
            MemberStatus {
                id,
                name,
                peer_urls,
                client_urls: Vec::new(),
                is_learner,
                is_read_replica,
            }
        };
        Ok(membership::members(membership).into_iter().map(status).collect())
    }

    fn is_removed(&self, id: NodeId) -> bool {
        lock(&self.membership).removed.contains(&id)
    }
}
