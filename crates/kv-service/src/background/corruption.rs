//! Detects corruption by comparing the members' data.
//!
//! A disk fault, a memory fault or a bug can silently change one member's data, so that clients
//! read different values from different members. As in etcd, the members therefore compare hashes
//! of their data at one revision:
//!
//! ```text
//!   the leader, on a timer                           every other member
//!     is at revision 70, entry 93 ── Hash(70, 93) ─▶   applies entry 93
//!     hashes its data                                  hashes its data up to revision 70
//!     alarm CORRUPT for those     ◀─── its hash ────
//!     that differ from the majority
//! ```
//!
//! A member can run the same check at startup, and fails to start if its hash differs.
//!
//! Read replicas do not count towards the majority, and never cause an alarm. If a read replica's
//! hash differs, the leader evicts the replica. The evicted replica keeps its data, because in a
//! cluster with a single voter, the voter may be the corrupt member.
//!
//! The hash also depends on the compact revision, so hashes with different compact revisions are
//! not compared. A member is skipped if it is compacting, far behind or unreachable. The next check
//! tries that member again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::{Alarm, AlarmKind, HashKv, KvView, ReadError, Revision};
use balsa_raft_core::{Membership, NodeId};
use balsa_raft_net::{Peer, PeerError};
use balsa_raft_runtime::RETRY_BACKOFF;
use balsa_raft_runtime::environment::Executor;
use balsa_raft_runtime::membership::peers;
use balsa_raft_runtime::{NodeRuntime, OpenedNode, StartError};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::backend::{Backend, Inner};
use crate::calls::{DataHash, HashRequest, PeerCaller};
use crate::error::Error;

/// How long the other members may take to hash their data.
const HASH_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long the other members may take to hash their data for the check at startup. It is short so
/// that a hung member cannot delay the startup for long.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member that is asked for a hash waits to apply the log up to the requested index.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// When to check for corruption. Each check reads all data on all members, so all checks are off by
/// default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Whether this member compares itself with the others at startup.
    pub at_start: bool,
    /// How often this member compares all members while it is the leader.
    pub interval: Option<Duration>,
    /// How often the leader looks for a new history compaction. After each new compaction, it
    /// compares the data of all members.
    pub compaction_check_interval: Option<Duration>,
}

impl CorruptionChecks {
    /// Starts the periodic checks on a running node.
    pub(crate) fn run(self, node: &Arc<Inner>) {
        let checks = [(self.interval, false), (self.compaction_check_interval, true)];
        for (interval, is_for_compactions) in checks {
            if let Some(interval) = interval {
                let check = check_regularly(Arc::clone(node), interval, is_for_compactions);
                node.runtime.spawn(check);
            }
        }
    }
}

async fn check_regularly(node: Arc<Inner>, interval: Duration, is_for_compactions: bool) {
    // The last compaction after which the members were compared.
    let mut checked = -1;

    while !node.replica.has_ended() {
        tokio::time::sleep(interval).await;
        let compacted = node.reader.view().compact_revision();
        let is_due = !is_for_compactions || compacted > checked;
        if !is_due || node.leading_term().is_none() {
            continue;
        }
        match compare(&node).await {
            Ok(()) => checked = compacted,
            Err(error) => tracing::warn!(%error, "corruption check failed"),
        }
    }
}

/// Compares all members, and raises an alarm for each corrupt one.
async fn compare(node: &Arc<Inner>) -> Result<(), Error> {
    let view = node.reader.view();
    let membership = node.replica.status().membership;
    let member = node.replica.member;
    let revision = view.revision();

    let (replicas, others) = split_peers(&membership, member);
    let request = |peers| request_hashes(&node.runtime, &node.peers(), peers, &view, HASH_TIMEOUT);
    let others = request(others);
    let replicas = request(replicas);
    let own = node.hash_view(view, revision).await?;
    let hashes = hashes(member, own, others).await;

    for member in corrupt(&hashes) {
        let found = hashes.iter().filter_map(|(id, hash)| Some(format!("{id:x}={:x}", (*hash)?)));
        let found = found.collect::<Vec<_>>().join(",");
        let id = format!("{member:x}");
        tracing::error!(member = id, revision, hashes = found, "found hash mismatch");
        let alarm = Alarm { kind: AlarmKind::CORRUPT, member };
        if node.reader.alarms().source(alarm).is_none() {
            Backend::for_node(Arc::clone(node)).maintenance().raise_alarm(alarm).await?;
        }
    }

    let members = hashes.len();
    let compared = hashes.values().flatten().count();
    tracing::info!(revision, members, compared, "finished peer corruption check");

    // Judge the read replicas by this member's hash only if another member has confirmed that hash,
    // or if there is no other member to ask.
    if (compared > 1 || members == 1) && corrupt(&hashes).is_empty() {
        evict_corrupt_replicas(node, own, replicas).await;
    }
    Ok(())
}

async fn evict_corrupt_replicas(node: &Inner, own: HashKv, responses: HashResponses) {
    for (replica, hash) in hashes(node.replica.member, own, responses).await {
        if hash.is_some_and(|hash| hash != own.hash) {
            let member = format!("{replica:x}");
            tracing::error!(member, "found hash mismatch in a read replica");
            node.replica.evict_diverged(replica).await;
        }
    }
}

/// The error for a starting member whose data differs from that of the other members. The beginning
/// of the message is the same as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{member:x} found data inconsistency with peers at revision {revision}: replace this member \
     (see https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#inconsistent-members)"
)]
pub struct InconsistencyError {
    /// This member.
    pub member: NodeId,
    /// The revision at which the members were compared.
    pub revision: Revision,
}

/// Compares a starting member's data with the other members' data.
///
/// Returns `Some` if this member's hash differs from the majority's, or if the hashes differ and no
/// majority agrees.
///
/// # Errors
///
/// If the state cannot be read.
pub(crate) fn find_inconsistency(
    opened: &OpenedNode,
    view: KvView,
) -> impl Future<Output = Result<Option<InconsistencyError>, StartError>> + Send {
    // The log is not `Sync`, so a future that borrowed all of `opened` could not be spawned.
    let client = PeerCaller {
        client: opened.settings.peer_client(),
        lineage: opened.lineage(),
        member: opened.owner.node,
    };
    compare_at_start(&opened.runtime, client, opened.owner.node, view)
}

async fn compare_at_start(
    runtime: &NodeRuntime,
    client: PeerCaller,
    member: NodeId,
    view: KvView,
) -> Result<Option<InconsistencyError>, StartError> {
    let (_, others) = split_peers(&view.membership()?, member);
    let revision = view.revision();

    // A new member has no data yet.
    if revision <= 1 || others.is_empty() {
        return Ok(None);
    }

    tracing::info!(revision, "starting initial corruption check");
    let handle = runtime.handle();
    let others = request_hashes(&handle, &client, others, &view, START_TIMEOUT);
    let hash = move || match view.hash_kv(revision) {
        Err(ReadError::Storage(error)) => Err(error),
        hash => Ok(hash.expect("the revision is that of the view")),
    };
    let hashes = hashes(member, runtime.blocking(hash).await?, others).await;

    let corrupt = corrupt(&hashes);
    if corrupt.contains(&member) || corrupt.contains(&UNKNOWN) {
        return Ok(Some(InconsistencyError { member, revision: Revision(revision) }));
    }

    let members = hashes.len();
    let compared = hashes.values().flatten().count();
    if compared > 1 {
        tracing::info!(members, compared, "initial corruption checking passed; no corruption");
    } else {
        tracing::warn!(members, "initial corruption check skipped: no member could be compared");
    }
    Ok(None)
}

/// Hashes this member's data at another member's request.
///
/// # Errors
///
/// If this member is far behind the requesting member, or has compacted the revision.
pub(crate) async fn hash(node: &Inner, request: HashRequest) -> Result<DataHash, Error> {
    let start = Instant::now();
    let view = loop {
        let view = node.reader.view();
        if view.applied().index >= request.applied {
            break view;
        }
        if start.elapsed() > APPLY_TIMEOUT {
            return Err(Error::TimedOut);
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    };

    // If this member has applied the entry but is at a lower revision, it has lost writes. It then
    // hashes what it has, and the hash differs.
    let revision = request.revision.min(view.revision());
    let HashKv { hash, compact_revision, .. } = node.hash_view(view, revision).await?;
    Ok(DataHash { hash, compact_revision: compact_revision.0 })
}

/// The hashes of all members. `None` if a member has no hash that is comparable with the others.
type HashesByMember = BTreeMap<NodeId, Option<u32>>;

/// The other members' responses to a hash request.
type HashResponses = JoinSet<(NodeId, Result<DataHash, PeerError>)>;

/// Splits the peers of `member` into read replicas and all others, in that order.
fn split_peers(membership: &Membership, member: NodeId) -> (Vec<Peer>, Vec<Peer>) {
    let others = peers(membership).into_iter().filter(|peer| peer.id != member);
    others.partition(|peer| membership.is_read_replica(peer.id))
}

/// Requests a hash up to the view's revision from each peer.
fn request_hashes(
    runtime: &Executor,
    client: &PeerCaller,
    peers: Vec<Peer>,
    view: &KvView,
    timeout: Duration,
) -> HashResponses {
    let request = HashRequest { revision: view.revision(), applied: view.applied().index };
    let mut responses = JoinSet::new();
    for peer in peers {
        let client = client.clone();
        let fetch = async move { (peer.id, client.fetch_hash(&peer, request, timeout).await) };
        runtime.spawn_in(&mut responses, fetch);
    }
    responses
}

/// Collects the hashes of all members: this member's and the others' responses.
async fn hashes(member: NodeId, own: HashKv, mut others: HashResponses) -> HashesByMember {
    let mut hashes = HashesByMember::from([(member, Some(own.hash))]);
    // An error means that the node is stopping.
    while let Some(Ok((member, response))) = others.join_next().await {
        let hash = match response {
            Ok(found) if found.compact_revision == own.compact_revision.0 => Ok(found.hash),
            Ok(_) => Err("its compact revision differs".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = &hash {
            tracing::info!(member = format!("{member:x}"), why, "corruption check skips member");
        }
        hashes.insert(member, hash.ok());
    }

    hashes
}

/// The member id reported when it is unknown which member is corrupt, as in etcd.
const UNKNOWN: NodeId = NodeId(0);

/// Returns the members whose hash differs from that of the majority. If the hashes differ and no
/// majority agrees, the result is just [`UNKNOWN`].
fn corrupt(hashes: &HashesByMember) -> Vec<NodeId> {
    let mut members: BTreeMap<u32, Vec<NodeId>> = BTreeMap::new();
    for (member, hash) in hashes {
        if let Some(hash) = hash {
            members.entry(*hash).or_default().push(*member);
        }
    }

    if members.len() < 2 {
        return Vec::new();
    }

    let is_majority = |members: &Vec<NodeId>| members.len() > hashes.len() / 2;
    if !members.values().any(is_majority) {
        return vec![UNKNOWN];
    }
    members.into_values().filter(|members| !is_majority(members)).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_differ_from_the_majority_are_corrupt() {
        let a = Some(7);
        let b = Some(8);
        let c = Some(9);
        for (hashes, expected) in [
            (&[a][..], &[][..]),
            (&[a, a, a], &[]),
            (&[a, None, None], &[]),
            (&[a, a, None], &[]),
            (&[a, b, a], &[2]),
            (&[b, a, a], &[1]),
            (&[a, b, a, c, a], &[2, 4]),
            (&[a, b, a, None, a], &[2]),
            // It is unknown which member is corrupt.
            (&[a, b], &[0]),
            (&[a, b, None], &[0]),
            (&[a, b, c], &[0]),
            (&[a, a, None, b], &[0]),
        ] {
            let members = (1..).map(NodeId).zip(hashes.iter().copied()).collect();
            let found: Vec<u64> = corrupt(&members).iter().map(|member| member.0).collect();
            assert_eq!(found, expected, "{hashes:?}");
        }
    }
}
