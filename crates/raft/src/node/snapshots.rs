//! Takes snapshots outside Raft's regular schedule: on request, before the node stops, and to retry
//! a snapshot that has failed verification.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::Index;
use balsa_raft_net::Backoff;
use balsa_raft_runtime::{NodeError, RETRY_BACKOFF, ReplicaHandle};
use metrics::Gauge;
use tokio::time::Instant;

use super::{ErrorSource, Inner, ReplicationError};
use crate::machine::{Outcome, SnapshotHealth};

/// How long a stopping node waits for the writes in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its final snapshot. This is less than the 30 seconds after
/// which Kubernetes kills a pod.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The bounds of the exponential backoff for retrying a snapshot that did not decode to an equal
/// state.
const MIN_RETRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);

impl Inner {
    /// Takes a snapshot that includes the current state. If `purges_all` is set, the log is purged
    /// even if a lagging member still needs the entries.
    pub(super) async fn wait_for_snapshot(
        &self,
        purges_all: bool,
    ) -> Result<Index, ReplicationError> {
        let node = &self.running.handle;
        let wanted = *self.state.applied.borrow();
        let mut last = node.workers.snapshots();
        // A snapshot of an older state may already be in progress. Its result arrives first, so if
        // that snapshot fails, request another one instead of returning the error.
        let mut is_older_pending = node.status().takes_snapshot;
        node.workers.reclaim_space(purges_all);
        loop {
            tokio::select! {
                biased;
                _ = self.running.wait() => return Err(ReplicationError::Stopped),
                _ = last.changed() => {}
            }

            let result = last.borrow_and_update().clone();
            match result {
                Ok(taken) if taken >= wanted => return Ok(taken),
                Ok(_) => {}
                Err(_) if is_older_pending => node.workers.reclaim_space(purges_all),
                Err(error) => return Err(ReplicationError::Snapshot(ErrorSource::new(error))),
            }
            is_older_pending = false;
        }
    }

    pub(super) async fn stop(self: &Arc<Self>) -> Result<(), NodeError> {
        // Skip the final snapshot if a rollback is still possible. An older release may be unable
        // to read this release's snapshot, but it can always replay the log.
        let may_be_rolled_back = self.check_no_member_is_older(self.version).is_err();
        if !self.is_in_memory || may_be_rolled_back || self.running.handle.has_ended() {
            return self.running.stop().await;
        }

        // A task completes the stop even if its caller gives up.
        self.is_stopping.store(true, Ordering::SeqCst);
        let node = Arc::clone(self);
        let stopping = self.running.handle.runtime.spawn(async move {
            node.drain_writes().await;
            node.running.transfer_leadership().await;
            if let Err(error) = node.take_last_snapshot().await {
                tracing::warn!(%error, "stopping without a snapshot; the next start replays the log");
            }
            node.running.stop_without_transfer().await
        });
        match stopping.await {
            Ok(outcome) => outcome,
            Err(_) => self.running.stop().await,
        }
    }

    async fn drain_writes(&self) {
        let start = Instant::now();
        while !lock(&self.session).is_idle() && start.elapsed() < DRAIN_TIMEOUT {
            self.running.handle.sleep(RETRY_BACKOFF).await;
        }
    }

    async fn take_last_snapshot(&self) -> Result<(), ReplicationError> {
        let node = &self.running.handle;
        let status = node.status();
        if *self.state.applied.borrow() <= status.snapshot {
            return Ok(());
        }
        // Raft takes no snapshot until the node has applied the log that it had at startup.
        if node.check_ready().is_err() && status.applied < status.last.index {
            return Err(ReplicationError::NoLeader);
        }

        tokio::select! {
            biased;
            taken = self.wait_for_snapshot(false) => taken.map(drop),
            () = node.sleep(STOP_TIMEOUT) => Err(ReplicationError::TimedOut),
        }
    }
}

/// Retries snapshots that do not decode to an equal state, and keeps the `raft_snapshot_invalid`
/// metric set until a snapshot succeeds.
///
/// Raft itself would retry only after many more entries, so the metric could stay set long after
/// the state was fixed.
pub(super) async fn retry_invalid(
    node: Arc<ReplicaHandle<Outcome>>,
    health: Arc<SnapshotHealth>,
    alarm: Gauge,
) {
    let mut failure = health.failure.subscribe();
    while failure.wait_for(Option::is_some).await.is_ok() {
        alarm.set(1);
        tokio::select! {
            biased;
            _ = async { failure.wait_for(Option::is_none).await.is_ok() } => {}
            () = retry_until_end(&node, &health) => return,
        }
        alarm.set(0);
        tracing::info!("snapshots of the state are valid again");
    }
}

async fn retry_until_end(node: &ReplicaHandle<Outcome>, health: &SnapshotHealth) {
    let mut backoff = Backoff::new(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE);
    let mut pause = backoff.next_delay();
    while !node.has_ended() {
        if let Some(error) = &*health.failure.borrow() {
            tracing::error!(%error, "the state cannot be saved, so the log grows and backups fail");
        }
        node.sleep(pause).await;

        let start = Instant::now();
        let mut last = node.workers.snapshots();
        node.workers.reclaim_space(false);
        let _ = last.changed().await;
        // Pause ten times as long as the attempt took, so that retries on a large state take at
        // most a tenth of the node's time.
        pause = backoff.next_delay().max(start.elapsed() * 10);
    }
}
