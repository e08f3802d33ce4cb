//! Read replicas: members that serve clients, and never vote (docs/operations/read-replicas.md).
//!
//! A read replica handles requests exactly as a follower does. The difference is that the cluster
//! does not depend on it, which has two consequences:
//!
//! - The cluster does not wait for a replica, so the replica must notice by itself that it is far
//!   behind.
//! - A replica may disappear without notice, so the leader evicts it after a long silence.

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_raft_core::{NodeId, Status, Step};

use super::ReplicaHandle;
use crate::joining::GONE_TIMEOUTS;

/// Repeatedly performs a linearizable read, and tells the health monitor that this read replica is
/// lagging whenever the read fails.
pub(crate) async fn track_lag<R: Send + 'static>(node: Arc<ReplicaHandle<R>>) {
    if node.wait_until_ready().await.is_err() {
        return;
    }

    let mut was_lagging = false;
    loop {
        let commit = node.status().commit;
        let read = node.read_index().await;
        if node.has_ended() {
            return;
        }

        let is_lagging = match read {
            Ok(()) => false,
            // A full queue may only mean that there are many clients. Treat it as new lag only if
            // the replica has still not applied what was committed before the read.
            Err(error) if error.is_overload() => was_lagging || node.status().applied < commit,
            Err(_) => true,
        };
        if std::mem::replace(&mut was_lagging, is_lagging) != is_lagging {
            if is_lagging {
                tracing::warn!("this read replica is cut off or far behind");
            } else {
                tracing::info!("this read replica has caught up");
            }
            node.health.set_lagging(is_lagging);
        }

        if is_lagging {
            node.wait_for_leader_change().await;
        } else {
            node.sleep(node.election_timeout).await;
        }
    }
}

/// Runs in the background. While this node is the leader, it evicts read replicas that have been
/// silent for too long.
pub(crate) async fn evict_silent_read_replicas<R: Send + 'static>(node: Arc<ReplicaHandle<R>>) {
    let timeout = node.admission.policy.read_replica_timeout;
    let limit = (timeout.div_duration_f64(node.election_timeout) as u32).max(GONE_TIMEOUTS);
    let mut silences = Silences::default();
    while !timeout.is_zero() && !node.has_ended() {
        node.sleep(node.election_timeout).await;
        let overdue = silences.check(&node.status(), limit);
        if !overdue.is_empty() {
            node.evict(&overdue, Step::Evict, "they have been silent for too long").await;
        }
    }
}

/// For each read replica, the number of consecutive checks in which it was silent.
///
/// The leader counts checks instead of measuring time, because its own process may be paused. It
/// hears nothing during a pause, and must not blame the replicas for that.
#[derive(Default)]
struct Silences(BTreeMap<NodeId, u32>);

impl Silences {
    /// Performs one check, and returns the replicas that have been silent for `limit` checks in a
    /// row.
    fn check(&mut self, status: &Status, limit: u32) -> Vec<NodeId> {
        let earlier = std::mem::take(&mut self.0);
        for peer in &status.peers {
            if peer.silent_timeouts > 0 && status.membership.is_read_replica(peer.id) {
                self.0.insert(peer.id, earlier.get(&peer.id).map_or(1, |checks| checks + 1));
            }
        }
        self.0.iter().filter(|(_, checks)| **checks >= limit).map(|(id, _)| *id).collect()
    }
}
