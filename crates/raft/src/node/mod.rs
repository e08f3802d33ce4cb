//! A complete node for an application's [`StateMachine`].
//!
//! ```text
//!   ReplicatedNode ── write ──▶ group, retry ──▶ (the log) ──▶ Machine ── apply ──▶ the state
//!          ▲                                                      │                    │
//!          └──────────────────────── reply ───────────────────────┘                    │
//!          └──────────────────────── read ─────────────────────────────────────────────┘
//! ```

mod backup;
mod builder;
mod checkpoint_file;
mod checks;
mod compare;
mod error;
mod initial_state;
mod key_window;
mod older_members;
#[cfg(feature = "testing")]
pub(crate) mod samples;
mod shared_state;
mod snapshots;
mod state_lock;
mod telemetry;
#[cfg(feature = "testing")]
pub(crate) mod test_cluster;
mod versions;
mod waiters;
mod writes;

use std::fmt::{self, Display};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::machine::{Outcome, Program, Resolution, Session, StateMachine, UnresolvedWrite};
use balsa_raft_core::{Index, NodeId, RoleName, Status, Term};
use balsa_raft_net::{ChangeFailure, MemberChange, MemberStatus, PeerError};
use balsa_raft_storage::SnapshotStore;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::{Instrument, debug_span};

use balsa_raft_runtime::Leadership;
use balsa_raft_runtime::NodeError;
use balsa_raft_runtime::membership;
use balsa_raft_runtime::{MemberRecords as _, NotReady, Replica, ReplicaHandle};

pub use backup::BackupError;
pub use builder::Builder;
pub use compare::CompareError;
use compare::Comparer;
pub use error::{ErrorSource, ReplicationError};
use older_members::OlderMembers;
use shared_state::SharedState;
use telemetry::Metrics;
use waiters::Waiters;
use writes::Groups;

/// The maximum size of an idempotency key.
const MAX_KEY_BYTES: usize = 1024;
/// How much longer than the request timeout a call waits. This gives the workers time to report
/// their own timeout, whose error is more precise.
const TIMEOUT_GRACE: Duration = Duration::from_millis(250);

/// A running node of a [`StateMachine`]. Clones are handles to the same node.
///
/// Every node of the cluster accepts writes and reads. Dropping the last clone stops the node
/// without a leader transfer, as in a crash; no acknowledged write is lost. The
/// [crate's front page](crate) has an example.
///
/// No method blocks the caller's runtime, however slow the state machine is.
pub struct ReplicatedNode<S: StateMachine> {
    inner: Arc<Inner>,
    program: Arc<Program<S>>,
    groups: Arc<Groups<S::Reply>>,
}

/// The part of a node that does not depend on the types of its state machine.
struct Inner {
    running: Replica<Outcome>,
    state: Arc<SharedState>,
    /// The [version](StateMachine::VERSION) of this program.
    version: u32,
    is_in_memory: bool,
    /// Set while the node stops. New writes are then rejected, because the final snapshot would not
    /// include them.
    is_stopping: AtomicBool,
    older_members: OlderMembers,
    session: Mutex<Session>,
    waiters: Waiters,
    metrics: Arc<Metrics>,
    comparer: Arc<Comparer>,
    snapshots: Weak<dyn SnapshotStore>,
    max_command_bytes: usize,
    /// Whether connections between members must use TLS.
    requires_tls: bool,
}

impl<S: StateMachine> Clone for ReplicatedNode<S> {
    fn clone(&self) -> ReplicatedNode<S> {
        ReplicatedNode {
            inner: Arc::clone(&self.inner),
            program: Arc::clone(&self.program),
            groups: Arc::clone(&self.groups),
        }
    }
}

impl<S: StateMachine> fmt::Debug for ReplicatedNode<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedNode")
            .field("id", &self.id())
            .field("leader", &self.leader())
            .field("applied_index", &self.applied_index())
            .finish_non_exhaustive()
    }
}

/// Gives up on a call after the request timeout. The node's worker threads enforce the same
/// timeout, but the worker that applies commands cannot do so while it is running a slow command.
async fn with_timeout<T>(
    node: &ReplicaHandle<Outcome>,
    call: impl Future<Output = T>,
) -> Option<T> {
    // The timer is created only if the call has to wait.
    let timeout = async { node.sleep(node.timeout.saturating_add(TIMEOUT_GRACE)).await };
    tokio::select! {
        biased;
        output = call => Some(output),
        () = timeout => None,
    }
}

/// Encodes a request to another member, or a response.
fn encode_message(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message).expect("a message is encodable").into()
}

fn decode_message<T: DeserializeOwned>(bytes: Bytes) -> Result<T, PeerError> {
    postcard::from_bytes(&bytes).map_err(|error| PeerError::Failed(error.to_string()))
}

impl Inner {
    fn with_timeout<T>(&self, call: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        with_timeout(&self.running.handle, call)
    }

    /// Waits until the local state includes all writes that were acknowledged before this call.
    async fn read_index(&self) -> Result<(), ReplicationError> {
        let node = &self.running.handle;
        // A read changes nothing, so a node that has stopped reports `Stopped` rather than an
        // unknown outcome.
        let result = node.read_index().await;
        result.map_err(
            |error| if node.has_ended() { ReplicationError::Stopped } else { error.into() },
        )
    }

    /// Like [`Inner::read_index`], but gives up after the request timeout.
    async fn catch_up(&self) -> Result<(), ReplicationError> {
        self.with_timeout(self.read_index()).await.unwrap_or(Err(ReplicationError::TimedOut))
    }
}

/// Methods that write commands.
impl<S: StateMachine> ReplicatedNode<S> {
    /// A builder with the default settings.
    pub fn builder() -> Builder<S> {
        Builder::default()
    }

    /// Replicates a command through the leader. Returns its reply when it is durable on a majority
    /// and applied on this node.
    ///
    /// The call retries across lost messages and leader changes until the [request
    /// timeout](Builder::request_timeout), and the command is **applied exactly once** if it
    /// succeeds. If the future is dropped, the command is applied once or not at all. Concurrent
    /// writes are applied in any order.
    ///
    /// # Errors
    ///
    /// After [`ReplicationError::OutcomeUnknown`], call [`ReplicatedNode::resolve`] before you
    /// write the command again. [`ReplicationError::is_retryable`] tells which other errors are
    /// temporary.
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, ReplicationError> {
        let write = async { self.groups.write(self.prepare([command]).await?).await };
        write.instrument(debug_span!("write")).await
    }

    /// Like [`ReplicatedNode::write`], but applies the command only if no write with this key was
    /// applied before, through any node. Otherwise it returns that write's reply, even if the
    /// commands differ. So a client can repeat its request elsewhere after this process has crashed.
    ///
    /// A key has 1 to 1,024 bytes. It is remembered for at least the
    /// [key window](Builder::key_window), 5 minutes by default. After that, a write with the same key
    /// may be applied again.
    ///
    /// # Errors
    ///
    /// Those of [`ReplicatedNode::write`], [`ReplicationError::InvalidKey`],
    /// [`ReplicationError::TooManyKeys`] and [`ReplicationError::ReplyUnavailable`]. If the outcome is
    /// unknown, repeat the call. An error says nothing about earlier calls with the same key.
    pub async fn write_with_key(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Reply, ReplicationError> {
        let mut replies = self.write_batch_with_key(key, [command]).await?;
        // The key may have been used for an empty batch.
        replies.pop().ok_or(ReplicationError::ReplyUnavailable)
    }

    /// Like [`ReplicatedNode::write`], for several commands. All or none are applied, in order and
    /// with no other command or read in between. Returns a reply for each.
    ///
    /// # Errors
    ///
    /// Those of [`ReplicatedNode::write`]. [`Builder::max_command_bytes`] limits the whole batch.
    pub async fn write_batch(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Vec<S::Reply>, ReplicationError> {
        self.write_entry(None, commands).await
    }

    /// A [batch](ReplicatedNode::write_batch) with one idempotency key.
    ///
    /// # Errors
    ///
    /// Those of [`ReplicatedNode::write_with_key`].
    pub async fn write_batch_with_key(
        &self,
        key: impl AsRef<[u8]>,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Vec<S::Reply>, ReplicationError> {
        let key = key.as_ref().to_vec();
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(ReplicationError::InvalidKey { bytes: key.len() });
        }
        self.write_entry(Some(key), commands).await
    }

    /// Finds out whether a write with an unknown outcome was applied. If it has not been applied
    /// yet, this makes sure that it never will be.
    ///
    /// The call works on any node of the cluster, and is safe to repeat.
    ///
    /// ```
    /// # use balsa_raft::{ReplicatedNode, ReplicationError, Resolution, StateMachine};
    /// # async fn deposit<S: StateMachine<Command = u64, Reply = u64>>(
    /// #     node: ReplicatedNode<S>,
    /// # ) -> Result<u64, ReplicationError> {
    /// match node.write(5).await {
    ///     Err(ReplicationError::OutcomeUnknown(Some(write))) => match node.resolve(&write).await? {
    ///         Resolution::Applied(mut replies) => Ok(replies.remove(0)),
    ///         Resolution::NotApplied => node.write(5).await,
    ///     },
    ///     result => result,
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`ReplicationError::OutcomeUnknown`] again if there is still no quorum, or this node has
    /// stopped. [`ReplicationError::Expired`] if the reply table has overflowed since the write, and
    /// [`ReplicationError::ReplyUnavailable`] if it was applied but its reply cannot be decoded.
    pub async fn resolve(
        &self,
        write: &UnresolvedWrite,
    ) -> Result<Resolution<S::Reply>, ReplicationError> {
        let replies = self.inner.resolve(write).instrument(debug_span!("resolve")).await?;
        Ok(write.resolution(replies.downcast()))
    }

    /// Replicates commands as a separate log entry.
    async fn write_entry(
        &self,
        key: Option<Vec<u8>>,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Vec<S::Reply>, ReplicationError> {
        let write = self.prepare(commands).await?;
        let span = debug_span!("write", count = write.count);
        Ok(self.inner.replicate(write, key).instrument(span).await?.downcast())
    }
}

/// Methods that read the state, or wait for it to change.
impl<S: StateMachine> ReplicatedNode<S> {
    /// Reads the state linearizably. The state includes every write that was acknowledged anywhere
    /// in the cluster before this call.
    ///
    /// The closure `read` runs on the caller's thread, and this node applies no command until the
    /// closure returns. For slow work, let the closure return a clone of the data or a read
    /// transaction, and do the work afterwards. The closure must not start another read on this
    /// node, which would deadlock.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::NoLeader`] or [`ReplicationError::TimedOut`] if there is no quorum, or the
    /// state machine is too far behind. [`ReplicationError::Overloaded`], and
    /// [`ReplicationError::Stopped`].
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        let start = Instant::now();
        let call = async {
            self.inner.read_index().instrument(debug_span!("read")).await?;
            self.inner.metrics.read_seconds.record(start.elapsed());
            self.read_state(read).await
        };
        self.inner.with_timeout(call).await.unwrap_or(Err(ReplicationError::TimedOut))
    }

    /// Reads the local state, which may be stale, without contacting other nodes. It waits while a
    /// batch is applied or a snapshot is restored. The rules of [`ReplicatedNode::read`] apply.
    ///
    /// After a crash, the state may lack the last writes that this node had applied, until the node
    /// is [ready](ReplicatedNode::wait_until_ready).
    ///
    /// # Errors
    ///
    /// [`ReplicationError::TimedOut`] if the state machine is busy for the whole request timeout, and
    /// [`ReplicationError::Stopped`].
    pub async fn read_local<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        self.inner
            .with_timeout(self.read_state(read))
            .await
            .unwrap_or(Err(ReplicationError::TimedOut))
    }

    /// Waits until `check` returns `Some` for the local state, and returns that value. There is no
    /// timeout.
    ///
    /// `check` is first called as soon as the node is [ready](ReplicatedNode::wait_until_ready),
    /// and again after the state changes. It runs like the closure of
    /// [`ReplicatedNode::read_local`], and may miss a state that lasts only briefly. The local
    /// state may be stale: call [`ReplicatedNode::read`] first if it must include all acknowledged
    /// writes.
    ///
    /// With 100 or more concurrent callers, wakeups are delayed by 10 µs per caller so that the
    /// checks do not slow down writes. For example, 1,000 callers see a change up to 10 ms late.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Stopped`] if the node ends first.
    pub async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&S) -> Option<T>,
    ) -> Result<T, ReplicationError> {
        self.wait_until_ready().await?;

        let mut waiter = self.inner.waiters.register();
        loop {
            if let Some(found) = self.read_state(&mut check).await? {
                return Ok(found);
            }
            waiter.changed().await.map_err(|_| ReplicationError::Stopped)?;
        }
    }

    async fn read_state<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        self.inner
            .state
            .read(|applier| read(applier.state().downcast()))
            .await
            .ok_or(ReplicationError::Stopped)
    }

    /// The index of the last log entry in the local state.
    pub fn applied_index(&self) -> Index {
        *self.inner.state.applied.borrow()
    }

    /// Waits until the [applied index](ReplicatedNode::applied_index) is greater than `seen`, and
    /// returns the new index. The state may be unchanged, because not every log entry holds a
    /// command.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Stopped`] if the node ends first.
    pub async fn changed_after(&self, seen: Index) -> Result<Index, ReplicationError> {
        let mut applied = self.inner.state.applied.clone();
        applied
            .wait_for(|index| *index > seen)
            .await
            .map(|index| *index)
            .map_err(|_| ReplicationError::Stopped)
    }

    /// Runs a task only while this node is the leader. Each time the node is elected and has applied
    /// all earlier writes, it calls `task` with the term. The future is dropped when the node loses
    /// its leadership. Returns the output of the first future that completes.
    ///
    /// A leader that is cut off or paused learns only later that it was replaced. So two nodes may
    /// run the task at the same time, and a write of the old task may still be applied. If that
    /// matters, use the term as a fencing token: put it into each command, and let the state
    /// machine reject a command whose term is lower than one that it has already seen.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Stopped`] if the node ends first.
    pub async fn while_leader<F: Future>(
        &self,
        mut task: impl FnMut(Term) -> F,
    ) -> Result<F::Output, ReplicationError> {
        let node = &self.inner.running.handle;
        let mut leadership = self.replica().leadership();
        let leads = |now: &Leadership| now.role == RoleName::Leader;
        let lead = async {
            loop {
                let term =
                    leadership.wait_for(leads).await.map_err(|_| ReplicationError::Stopped)?.term;
                let run = async {
                    while node.read_index().await.is_err() {
                        node.wait_for_leader_change().await;
                    }
                    task(term).await
                };
                let is_deposed = |now: &Leadership| !leads(now) || now.term != term;
                tokio::select! {
                    biased;
                    _ = async { leadership.wait_for(is_deposed).await.is_ok() } => {}
                    output = run => return Ok(output),
                }
            }
        };
        tokio::select! {
            biased;
            _ = self.wait() => Err(ReplicationError::Stopped),
            output = lead => output,
        }
    }
}

/// Methods that inspect and manage the cluster and this node.
impl<S: StateMachine> ReplicatedNode<S> {
    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.inner.running.handle.member
    }

    /// The leader, if this node knows it.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.running.handle.workers.leadership().borrow().leader
    }

    /// The members of the cluster, as far as this node knows.
    pub fn members(&self) -> Vec<MemberStatus> {
        let membership = self.inner.running.handle.workers.status().membership;
        self.inner.state.members(&membership).unwrap_or_default()
    }

    /// Waits until this node has caught up with a leader for the first time since it started.
    ///
    /// From then on, local reads never return an older state than this node has returned before,
    /// even across a power failure. Catching up needs a quorum, and there is no timeout. The node
    /// stays ready if it loses the quorum later.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Stopped`] if the node ends first.
    pub async fn wait_until_ready(&self) -> Result<(), ReplicationError> {
        self.inner.running.handle.wait_until_ready().await.map_err(|_| ReplicationError::Stopped)
    }

    /// Like [`ReplicatedNode::wait_until_ready`], without waiting.
    ///
    /// # Errors
    ///
    /// Returns [`NotReady`], which says what the node is still waiting for.
    pub fn check_ready(&self) -> Result<(), NotReady> {
        self.inner.running.handle.check_ready()
    }

    /// Waits until this node is a voter. A node that [joins](Builder::join) starts as a learner,
    /// which serves writes and reads, but does not help the cluster survive a failure.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Stopped`] if the node ends first. [`ReplicationError::ReadReplica`] on a
    /// read replica.
    pub async fn wait_until_voter(&self) -> Result<(), ReplicationError> {
        if self.replica().is_read_replica() {
            return Err(ReplicationError::ReadReplica);
        }

        loop {
            let seen = self.applied_index();
            let status = self.replica().status();
            if status.membership.voters.contains(&self.id()) && seen >= status.membership_index {
                return Ok(());
            }
            self.changed_after(seen).await?;
        }
    }

    /// Adds a member with this address or URL, such as `10.0.0.4:2380`, and returns its id.
    ///
    /// Afterwards, start the new node with
    /// [`ClusterConfig::join_existing`](crate::config::ClusterConfig::join_existing). You do not
    /// need this method for a node that is started with [`Builder::join`], which adds itself.
    ///
    /// # Errors
    ///
    /// Those of [`ReplicatedNode::change_members`].
    pub async fn add_member(&self, address: impl Display) -> Result<NodeId, ReplicationError> {
        let peer_urls = vec![membership::peer_url(address)];
        self.change_members(MemberChange::Add { peer_urls, is_learner: false }).await
    }

    /// Removes a member permanently. The member then stops by itself.
    ///
    /// # Errors
    ///
    /// Those of [`ReplicatedNode::change_members`].
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ReplicationError> {
        self.change_members(MemberChange::Remove(id)).await.map(drop)
    }

    /// Changes the membership through the leader. Returns the id of the affected member.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::ChangeRejected`] or [`ReplicationError::NoPeerAddress`]. Without a quorum,
    /// [`ReplicationError::TimedOut`] or [`ReplicationError::OutcomeUnknown`].
    pub async fn change_members(&self, change: MemberChange) -> Result<NodeId, ReplicationError> {
        if matches!(change, MemberChange::Add { .. }) && !self.inner.running.has_transport() {
            // A new member could not connect to this node, and the enlarged cluster would have no
            // quorum without the new member.
            return Err(ReplicationError::NoPeerAddress);
        }
        if let MemberChange::Add { peer_urls, .. } | MemberChange::Update { peer_urls, .. } =
            &change
        {
            let check = |url: &String| checks::check_peer_url(url, self.inner.requires_tls);
            peer_urls.iter().try_for_each(check).map_err(ReplicationError::InvalidAddress)?;
        }

        match self.inner.with_timeout(self.inner.running.handle.change(change)).await {
            Some(Ok(changed)) => Ok(changed.member),
            Some(Err(ChangeFailure::Rejected(why))) => Err(ReplicationError::ChangeRejected(why)),
            Some(Err(ChangeFailure::NotMade)) => Err(ReplicationError::TimedOut),
            Some(Err(ChangeFailure::Unknown)) | None => Err(ReplicationError::OutcomeUnknown(None)),
        }
    }

    /// Takes a snapshot now, and returns the index of its last entry.
    ///
    /// Normally [`RaftConfig::limits`](crate::config::RaftConfig::limits) decide when a snapshot is
    /// taken. The log is purged up to the snapshot, except for its last few megabytes.
    ///
    /// There is no timeout. After a restart, the call first waits until the node has applied its
    /// whole log, which may need a leader.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::Snapshot`] if it cannot be written, and [`ReplicationError::Stopped`].
    pub async fn take_snapshot(&self) -> Result<Index, ReplicationError> {
        self.inner.wait_for_snapshot(true).await
    }

    /// A copy of the protocol's state: the role, the term, the log and the followers' progress.
    pub fn status(&self) -> Status {
        self.replica().status()
    }

    /// Transfers leadership to the voter `to`, or to the most suitable voter if `to` is `None`.
    /// Returns the new leader.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::NoLeader`] if this node does not lead. Another error if the voter has not
    /// taken over in time.
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> Result<NodeId, ReplicationError> {
        Ok(self.replica().workers.transfer_leadership(to, self.replica().timeout).await?)
    }

    /// The low-level handle to the underlying Raft node, for Balsa's own tests.
    #[doc(hidden)]
    pub fn replica(&self) -> &ReplicaHandle<impl Send + 'static + use<S>> {
        &self.inner.running.handle
    }

    /// Waits until the node has ended.
    ///
    /// # Errors
    ///
    /// Returns the error that ended the node, which the node has also logged. A node that was
    /// [stopped](ReplicatedNode::stop) returns `Ok`.
    pub async fn wait(&self) -> Result<(), NodeError> {
        self.inner.running.wait().await
    }

    /// Stops the node: transfers leadership if this node is the leader, completes all pending
    /// calls, closes the connections, drops the state machine and releases the data directory.
    ///
    /// If the state is in memory, the node first takes a final snapshot, so that the next release
    /// does not replay old commands with its new code. The node gives up on that snapshot after 20
    /// seconds.
    ///
    /// The final snapshot is skipped while another member runs an older version, or is
    /// [limited](crate::config::ClusterConfig::max_format_version) to an older version. This keeps
    /// a rollback safe: the older release rebuilds the state from the log, and so does not inherit
    /// any mistakes that this release made in applying it.
    ///
    /// # Errors
    ///
    /// Fails if the node had already ended with an error, or if it cannot make its state durable.
    pub async fn stop(&self) -> Result<(), NodeError> {
        self.inner.stop().await
    }
}
