//! Compares the replicas of a running cluster (docs/adr/0015-initial-snapshot.md).
//!
//! Replicas can be compared only at the same log index. So the caller writes a special entry, a
//! *mark*, and each member hashes its state right after applying that entry:
//!
//! ```text
//!   the caller's node                      each member
//!     1. ExpectMark ──────────────────────▶  remembers the mark
//!     2. writes the mark ── (the log) ────▶  captures its state after that entry, and hashes it
//!     3. GetDigest, until it is done ─────▶  on another thread
//! ```
//!
//! A member ignores a mark that was not announced to it with `ExpectMark`, so replaying old marks
//! from the log costs nothing.
//!
//! Capturing the state may copy it, so a member hashes for one comparison at a time. A caller waits
//! until no member is busy, and begins again if another caller's mark gets into the log first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::machine::{Applier, BoxError, MARK_FORMAT, Outcome, SnapshotWriter, StateMachine};
use crate::pipe;
use balsa_panics::lock;
use balsa_raft_core::{Entry, Index, NodeId};
use balsa_raft_net::{ApplicationCall, Backoff, Peer, PeerError};
use bytes::{Buf, Bytes};
use metrics::Gauge;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;
use twox_hash::XxHash3_128;

use super::shared_state::SharedState;
use super::{ReplicatedNode, ReplicationError, decode_message, encode_message, with_timeout};
use balsa_raft_runtime::NodeRuntime;
use balsa_raft_runtime::ReplicaHandle;
use balsa_raft_runtime::environment::Executor;
use balsa_raft_runtime::membership;

const EXPECT_MARK: &str = "ExpectMark";
const GET_DIGEST: &str = "GetDigest";
/// The methods that [`Digests::call`] serves. Each method takes a [`Mark`] as its request.
pub(crate) const METHODS: [&str; 2] = [EXPECT_MARK, GET_DIGEST];

/// The bounds of the exponential backoff between two polls of a member.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for a member's response, even if the node's request timeout is longer.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// How many incomplete comparisons a node makes after its start before it gives up. A comparison is
/// incomplete if a member was skipped, for example because it is down or runs another version.
/// Giving up is acceptable, because that member makes its own comparison when it next starts.
const MAX_INCOMPLETE: u32 = 3;
/// The bounds of the exponential backoff between attempts of the comparison that follows a start.
const MIN_REPEAT_PAUSE: Duration = Duration::from_secs(2);
const MAX_REPEAT_PAUSE: Duration = Duration::from_secs(600);

/// The error of [`ReplicatedNode::compare_replicas`]: the replicas differ, or not all of them could
/// be compared.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompareError {
    /// Replicas differ. Find the command that is not deterministic, or the part of the state that
    /// snapshots lose. Then empty the data directories of the members with the wrong state, and let
    /// them join again.
    ///
    /// This can be a false alarm if the state is larger than 1 MiB and contains a small set that
    /// serde serializes as a list in arbitrary order. Implement
    /// [`digest`](crate::Replicated::digest) for such a state.
    #[error("replicas differ at log index {index}; these members agree: {groups:x?}")]
    Diverged {
        /// The log index at which the replicas were compared.
        index: Index,
        /// The members, grouped by equal states. The largest group comes first.
        groups: Vec<Vec<NodeId>>,
    },
    /// Some members were skipped, and the remaining members are equal.
    ///
    /// A member is skipped if, for example, it is down or runs another version. All members are
    /// skipped if the type of the state does not support comparison.
    #[error("some replicas were not compared: {skipped:x?}")]
    Incomplete {
        /// The skipped members, each with the reason.
        skipped: BTreeMap<NodeId, String>,
    },
    /// There is no quorum, or this node has stopped.
    #[error(transparent)]
    Node(#[from] ReplicationError),
}

/// Methods that compare the replicas.
impl<S: StateMachine> ReplicatedNode<S> {
    /// Compares the states of all members at one log index, and returns that index if they are
    /// equal. Writes continue meanwhile. Each member reads its whole state, so call this on one node,
    /// for example every hour in [`ReplicatedNode::while_leader`].
    ///
    /// A difference is also logged, and sets this node's metric `raft_replicas_diverged`. The nodes
    /// keep running. If you implement [`StateMachine`] directly, the comparison requires
    /// [`StateMachine::prepare_digest`].
    ///
    /// # Errors
    ///
    /// [`CompareError::Diverged`] if two replicas differ. After any other error, try again later.
    pub async fn compare_replicas(&self) -> Result<Index, CompareError> {
        self.inner.catch_up().await?;
        self.inner.comparer.compare().await
    }
}

/// Runs the comparisons that this node initiates. It does not keep the node running after the last
/// [`ReplicatedNode`] handle is dropped.
pub(super) struct Comparer {
    pub node: Arc<ReplicaHandle<Outcome>>,
    pub digests: Arc<Digests>,
    /// The version of this program.
    pub version: u32,
    pub alarm: Gauge,
}

impl Comparer {
    /// Compares the replicas once the node is ready, because a new release may have replayed the
    /// log with a changed `apply`.
    ///
    /// The comparison repeats while the replicas differ, so that the `raft_replicas_diverged`
    /// metric is cleared once they are equal again.
    pub(super) async fn compare_after_start(self: Arc<Self>, state: Arc<SharedState>) {
        let node = &self.node;
        // Read replicas skip this comparison. Many of them may start in a short time, and each
        // comparison makes every voter copy its state.
        if node.is_read_replica() || node.wait_until_ready().await.is_err() {
            return;
        }
        let members = node.status().membership.members;
        let has_writes = state.read(|applier| applier.table_bytes() > 0).await == Some(true);
        if members.len() < 2 || !has_writes {
            return;
        }

        // Each comparison copies the state, so nodes that start together take turns.
        let rank = members.range(..node.member).count() as u32;
        let mut pause = node.election_timeout.min(MIN_REPEAT_PAUSE) / 4 * rank;
        let mut backoff = Backoff::new(MIN_REPEAT_PAUSE, MAX_REPEAT_PAUSE);
        let mut incomplete = 0;
        let mut has_diverged = false;
        while !node.has_ended() {
            node.sleep(pause).await;
            while !node.has_ended() && (self.digests.is_hashing() || node.status().takes_snapshot) {
                node.sleep(MAX_POLL_INTERVAL).await;
            }

            let start = Instant::now();
            match self.compare().await {
                Ok(index) => return tracing::info!(index = index.0, "the replicas are equal"),
                Err(CompareError::Diverged { .. }) => has_diverged = true,
                Err(CompareError::Incomplete { skipped }) => {
                    incomplete += u32::from(!has_diverged);
                    if incomplete == MAX_INCOMPLETE || skipped.contains_key(&node.member) {
                        return tracing::warn!("{}", CompareError::Incomplete { skipped });
                    }
                }
                Err(_) => {}
            }
            // Pause ten times as long as the attempt took, so that comparing a large state takes at
            // most a tenth of the node's time.
            pause = backoff.next_delay().max(start.elapsed() * 10);
        }
    }

    async fn compare(&self) -> Result<Index, CompareError> {
        // Each member remembers only one mark per sender, so run one comparison at a time.
        let _turn = self.digests.turn.lock().await;
        loop {
            if let Some(index) = self.try_compare().await? {
                return Ok(index);
            }
        }
    }

    /// Makes one attempt to compare the replicas. Returns `None` if the attempt must be repeated
    /// because a member was busy with another comparison.
    async fn try_compare(&self) -> Result<Option<Index>, CompareError> {
        let node = &self.node;
        let nonce = node.runtime.environment().random().map_err(|_| ReplicationError::Stopped)?;
        let mark = Mark { sender: node.member, nonce };
        let participant = |peer| Participant {
            node: Arc::clone(node),
            own_digests: Arc::clone(&self.digests),
            peer,
            mark,
        };
        let membership = node.status().membership;
        let mut peers = membership::peers(&membership);
        peers.retain(|peer| node.connects_to(peer.id, &membership));
        let mut skipped = BTreeMap::new();

        let mut calls = JoinSet::new();
        for participant in peers.iter().cloned().map(participant) {
            let expect = async move { (participant.peer.id, participant.announce_mark().await) };
            node.runtime.spawn_in(&mut calls, expect);
        }
        while let Some(joined) = calls.join_next().await {
            if let (member, Err(error)) = joined.map_err(|_| ReplicationError::Stopped)? {
                skipped.insert(member, error.to_string());
            }
        }
        peers.retain(|peer| !skipped.contains_key(&peer.id));

        let payload = Bytes::copy_from_slice(&mark.encode());
        let written = with_timeout(node, node.write(MARK_FORMAT, payload, None)).await;
        written.ok_or(ReplicationError::TimedOut)?.map_err(ReplicationError::from)?;

        let mut polls = JoinSet::new();
        for participant in peers.into_iter().map(participant) {
            let poll = async move { (participant.peer.id, participant.wait_for_digest().await) };
            node.runtime.spawn_in(&mut polls, poll);
        }
        let mut digests = BTreeMap::new();
        while let Some(joined) = polls.join_next().await {
            match joined.map_err(|_| ReplicationError::Stopped)? {
                (_, Ok(None)) => return Ok(None),
                (member, Ok(Some(Digest { version, .. }))) if version != self.version => {
                    skipped.insert(member, format!("it runs version {version} of the program"));
                }
                (member, Ok(Some(digest))) => {
                    digests.insert(member, digest);
                }
                (member, Err(error)) => {
                    skipped.insert(member, error.to_string());
                }
            }
        }

        let result = judge(&digests, skipped);
        match &result {
            Ok(_) => self.alarm.set(0),
            Err(error @ CompareError::Diverged { .. }) => {
                self.node.span().in_scope(|| tracing::error!(%error, "replicas have diverged"));
                self.alarm.set(1);
            }
            Err(_) => {}
        }
        result.map(Some)
    }
}

fn judge(
    digests: &BTreeMap<NodeId, Digest>,
    skipped: BTreeMap<NodeId, String>,
) -> Result<Index, CompareError> {
    let mut by_hash = BTreeMap::<u128, Vec<NodeId>>::new();
    for (member, digest) in digests {
        by_hash.entry(digest.hash).or_default().push(*member);
    }
    let mut groups: Vec<_> = by_hash.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.len()));

    match digests.values().next().map(|digest| Index(digest.index)) {
        Some(index) if groups.len() > 1 => Err(CompareError::Diverged { index, groups }),
        Some(index) if skipped.is_empty() => Ok(index),
        _ => Err(CompareError::Incomplete { skipped }),
    }
}

/// Runs `write`, and returns the hash of the bytes that it writes. This call blocks.
pub(crate) fn digest(write: SnapshotWriter) -> Result<u128, BoxError> {
    let mut hasher = XxHash3_128::new();
    write(&mut pipe::writer(|bytes| {
        hasher.write(bytes);
        Ok(())
    }))?;
    Ok(hasher.finish_128())
}

/// Identifies one comparison. It is written to the log as an entry, and each member hashes its
/// state right after applying that entry.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Mark {
    sender: NodeId,
    nonce: u64,
}

impl Mark {
    fn encode(self) -> [u8; 16] {
        ((u128::from(self.sender.0) << 64) | u128::from(self.nonce)).to_be_bytes()
    }

    fn decode(mut bytes: &[u8]) -> Option<Mark> {
        Some(Mark { sender: NodeId(bytes.try_get_u64().ok()?), nonce: bytes.try_get_u64().ok()? })
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Digest {
    index: u64,
    /// The version of the member's program. Hashes from different versions cannot be compared,
    /// because the type of the state may have changed between them.
    version: u32,
    hash: u128,
}

/// A member's progress in one comparison.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum DigestProgress {
    Expected,
    Hashing,
    /// The member is hashing its state for another comparison, or was doing so when it applied this
    /// comparison's mark.
    Busy,
    Done(Digest),
}

/// One member in one comparison, as the caller's node sees it.
struct Participant {
    node: Arc<ReplicaHandle<Outcome>>,
    own_digests: Arc<Digests>,
    peer: Peer,
    mark: Mark,
}

impl Participant {
    /// Tells the member to expect this comparison's mark, and waits until the member is not busy
    /// with another comparison.
    async fn announce_mark(&self) -> Result<(), PeerError> {
        let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        let start = Instant::now();
        while let DigestProgress::Busy = self.call(EXPECT_MARK).await? {
            if start.elapsed() > self.timeout() {
                return Err(PeerError::Failed(
                    "it is still busy with another comparison".to_owned(),
                ));
            }
            self.node.sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    /// Polls the member until it has hashed its state. Returns `None` if it was busy with another
    /// comparison.
    ///
    /// The member must apply the mark within the timeout, but hashing may take any time.
    async fn wait_for_digest(&self) -> Result<Option<Digest>, PeerError> {
        let start = Instant::now();
        let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        loop {
            match self.call(GET_DIGEST).await? {
                DigestProgress::Done(digest) => return Ok(Some(digest)),
                DigestProgress::Busy => return Ok(None),
                DigestProgress::Expected if start.elapsed() > self.timeout() => {
                    return Err(PeerError::Failed("it is too far behind the leader".to_owned()));
                }
                DigestProgress::Expected | DigestProgress::Hashing => {}
            }
            self.node.sleep(backoff.next_delay()).await;
        }
    }

    async fn call(&self, method: &'static str) -> Result<DigestProgress, PeerError> {
        let request = Bytes::copy_from_slice(&self.mark.encode());
        if self.peer.id == self.node.member {
            return decode_message(self.own_digests.call(method, &request)?);
        }

        let lineage = self.node.lineage;
        let sender = self.node.member;
        let call = ApplicationCall { lineage, sender, method, request, timeout: self.timeout() };
        decode_message(self.node.peers.call_or_dial(&self.peer, call).await?)
    }

    fn timeout(&self) -> Duration {
        self.node.timeout.min(MAX_SILENCE)
    }
}

/// Hashes this member's state for replica comparisons. It serves the comparisons that other nodes
/// start, as well as this node's own.
pub(crate) struct Digests {
    /// The latest comparison that each node has announced, and this member's progress with it.
    requests: Mutex<BTreeMap<NodeId, Request>>,
    /// Makes this node run only one comparison at a time, because each member remembers only one
    /// mark per sender.
    turn: tokio::sync::Mutex<()>,
    tasks: Executor,
    read_threads: Executor,
}

struct Request {
    mark: Mark,
    progress: Result<DigestProgress, String>,
}

impl Request {
    fn is_hashing(&self) -> bool {
        matches!(self.progress, Ok(DigestProgress::Hashing))
    }
}

impl Digests {
    pub(crate) fn new(runtime: &NodeRuntime) -> Digests {
        Digests {
            requests: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            tasks: runtime.handle(),
            read_threads: runtime.read_threads(),
        }
    }

    /// Serves one of the [`METHODS`].
    pub(crate) fn call(&self, method: &str, request: &[u8]) -> Result<Bytes, PeerError> {
        let Some(mark) = Mark::decode(request) else {
            return Err(PeerError::InvalidRequest("the request has no mark".to_owned()));
        };

        let mut requests = lock(&self.requests);
        let progress = match requests.get(&mark.sender) {
            Some(known) if known.mark == mark => known.progress.clone(),
            _ if method == GET_DIGEST => Err("it has restarted".to_owned()),
            _ if requests.values().any(Request::is_hashing) => Ok(DigestProgress::Busy),
            _ => {
                requests
                    .insert(mark.sender, Request { mark, progress: Ok(DigestProgress::Expected) });
                Ok(DigestProgress::Expected)
            }
        };
        progress.map(|progress| encode_message(&progress)).map_err(PeerError::Failed)
    }

    /// Starts hashing the state if `entry` is a mark that this member expects. `entry` must be the
    /// last applied entry.
    pub(crate) fn reach_mark(self: &Arc<Self>, entry: &Entry, applier: &Applier) {
        let Some(mark) = Mark::decode(&entry.payload) else { return };
        if self.is_hashing() {
            self.update(mark, Ok(DigestProgress::Busy));
            return;
        }
        if !self.update(mark, Ok(DigestProgress::Hashing)) {
            return;
        }

        let prepared = applier.state().prepare_digest();
        let hashing = self.read_threads.spawn_blocking(move || {
            let missing = "its state machine does not implement `StateMachine::prepare_digest`";
            digest(prepared?.ok_or(missing)?)
        });

        let digests = Arc::clone(self);
        let index = entry.index.0;
        let version = applier.release().version;
        self.tasks.spawn(async move {
            let hash = hashing.await.unwrap_or_else(|panic| Err(panic.into()));
            let progress = hash.map(|hash| DigestProgress::Done(Digest { index, version, hash }));
            digests.update(mark, progress.map_err(|error| error.to_string()));
        });
    }

    fn is_hashing(&self) -> bool {
        lock(&self.requests).values().any(Request::is_hashing)
    }

    /// Records this member's progress in the comparison that `mark` identifies. Returns false if
    /// the member does not expect that mark.
    fn update(&self, mark: Mark, progress: Result<DigestProgress, String>) -> bool {
        let mut requests = lock(&self.requests);
        let request = requests.get_mut(&mark.sender).filter(|request| request.mark == mark);
        request.map(|request| request.progress = progress).is_some()
    }
}
