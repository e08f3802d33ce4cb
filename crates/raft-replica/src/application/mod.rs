//! A complete node for an application's [`StateMachine`].
//!
//! ```text
//!   ReplicatedNode ── write ──▶ group, retry ──▶ (the log) ──▶ Machine ── apply ──▶ the state
//!          ▲                                                      │                    │
//!          └──────────────────────── reply ───────────────────────┘                    │
//!          └──────────────────────── read ─────────────────────────────────────────────┘
//! ```

mod machine;
mod space;
mod start;
mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
mod writes;

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use balsa_raft_core::{Index, NodeId, RoleName, Term};
use balsa_raft_driver::request::{IndeterminateReason, RejectReason, RequestError};
use balsa_raft_machine::{Commands, Outcome, StateMachine};
use balsa_raft_net::{ChangeFailure, MemberChange, MemberStatus};
use tokio::time::Instant;
use tracing::{Instrument, debug_span};

use crate::builder::Builder;
use crate::membership;
use crate::replica::{MemberRecords as _, NotReady, Replica, ReplicaHandle};
use crate::workers::{CallError, Ending, Leadership};

use machine::SharedState;
use space::Shortages;
use telemetry::Metrics;
use writes::{Admission, Writes};

/// The maximum size of an idempotency key.
const MAX_KEY_BYTES: usize = 1024;

/// A running node of a [`StateMachine`]. Clones are handles to the same node.
///
/// Every node of the cluster accepts writes and reads. Dropping the last clone stops the node
/// without a leader transfer, as in a crash; no acknowledged write is lost. The
/// [crate's front page](crate) has an example.
pub struct ReplicatedNode<S: StateMachine>(Arc<Inner<S>>);

struct Inner<S: StateMachine> {
    running: Replica<Outcome<S::Reply>>,
    state: Arc<SharedState<S>>,
    writes: Mutex<Writes<S::Reply>>,
    shortages: Arc<Shortages>,
    metrics: Arc<Metrics>,
    max_command_bytes: usize,
}

impl<S: StateMachine> Clone for ReplicatedNode<S> {
    fn clone(&self) -> ReplicatedNode<S> {
        ReplicatedNode(Arc::clone(&self.0))
    }
}

/// Why a call failed, grouped by what the caller must do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicationError {
    /// The request was not executed and will not be. Retry it, on this node or another.
    #[error(transparent)]
    NotDone(CallError),
    /// The write was not executed, because the [disk](crate::space) of a member is nearly full.
    /// Retry it later. Reads, and commands that [free space](StateMachine::frees_space), still work.
    #[error(
        "not done: the disk of member {member:x} is nearly full; free space on it, or delete data"
    )]
    DiskFull {
        /// The member, which may be this one.
        member: NodeId,
    },
    /// The request was not executed, and a retry would fail again.
    #[error("not done: {0}")]
    Rejected(String),
    /// The request may have been executed, or may still be: the cluster did not respond within the
    /// [request timeout](Builder::request_timeout), or this node stopped. A write with an
    /// [idempotency key](ReplicatedNode::write_with_key) is safe to repeat. Otherwise read the state
    /// before a retry.
    #[error(transparent)]
    Unknown(CallError),
    /// The write may have been applied once, and is not retried any more: the
    /// [reply table](Builder::reply_table_bytes) has since evicted newer writes. Read the state to
    /// find out.
    #[error("the outcome is unknown: the write is older than the cluster's table of replies")]
    Expired,
    /// The write was applied once, but a retry could not decode its stored reply. Make the type of
    /// replies survive a round trip through postcard.
    #[error("the write was applied, but its stored reply cannot be decoded")]
    UnreadableReply,
    /// [`ReplicatedNode::take_snapshot`] has failed. The node keeps running.
    #[error("cannot take a snapshot: {0}")]
    Snapshot(String),
}

impl From<CallError> for ReplicationError {
    fn from(error: CallError) -> ReplicationError {
        match error {
            CallError::Request(RequestError::Unknown(_)) => ReplicationError::Unknown(error),
            CallError::Request(RequestError::NotDone(RejectReason::TooLarge)) => {
                ReplicationError::Rejected(RejectReason::TooLarge.to_string())
            }
            CallError::TooMany(_) | CallError::Request(RequestError::NotDone(_)) => {
                ReplicationError::NotDone(error)
            }
        }
    }
}

const STOPPED: ReplicationError =
    ReplicationError::NotDone(CallError::Request(RequestError::NotDone(RejectReason::Stopping)));

/// Writes.
impl<S: StateMachine> ReplicatedNode<S> {
    /// A builder with the default settings.
    pub fn builder() -> Builder<S> {
        let type_name = std::any::type_name::<S>();
        let crate_name = type_name.split("::").next().unwrap_or(type_name);
        Builder::default().application(crate_name)
    }

    /// Replicates a command through the leader. Returns its reply when it is durable on a majority
    /// and applied on this node.
    ///
    /// The call retries across lost messages and leader changes until the
    /// [request timeout](Builder::request_timeout), and the command is **applied exactly once** if
    /// it succeeds. If it is dropped, the command is applied once or not at all. Concurrent writes
    /// are applied in any order.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn write(&self, command: S::Command) -> Result<S::Reply, ReplicationError> {
        let (command, admission) = self.encode([command])?;
        self.0.write_one(command, admission).instrument(debug_span!("write")).await
    }

    /// Like [`ReplicatedNode::write`], but applies the command only if no write with this key was
    /// applied before, through any node. Otherwise it returns that write's reply, even if the
    /// commands differ. So a client can repeat its request elsewhere after this process has crashed.
    ///
    /// A key has at most 1,024 bytes. It is remembered until it is evicted from the
    /// [reply table](Builder::reply_table_bytes): by default for the next 100,000 keys, if a key and
    /// its reply take up to 100 bytes. After that, a write with the same key is applied again.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`]. It describes this call, not earlier ones with the same key.
    pub async fn write_with_key(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Reply, ReplicationError> {
        let key = key.as_ref().to_vec();
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            let why = format!("a key must have 1 to {MAX_KEY_BYTES} bytes, not {}", key.len());
            return Err(ReplicationError::Rejected(why));
        }
        let (command, admission) = self.encode([command])?;
        let write = self.0.replicate(command, 1, Some(key), admission);
        write.instrument(debug_span!("write")).await?.pop().ok_or(ReplicationError::UnreadableReply)
    }

    /// Like [`ReplicatedNode::write`], for several commands. All or none are applied, in order and
    /// with no other command or read in between. Returns a reply for each.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`]. [`Builder::max_command_bytes`] limits the whole batch.
    pub async fn write_batch(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Vec<S::Reply>, ReplicationError> {
        let mut count = 0;
        let (commands, admission) = self.encode(commands.into_iter().inspect(|_| count += 1))?;
        self.0
            .replicate(commands, count, None, admission)
            .instrument(debug_span!("write", count))
            .await
    }

    fn encode(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<(Commands, Admission), ReplicationError> {
        let mut admission = Admission::Always;
        let commands = commands.into_iter().inspect(|command| {
            if !S::frees_space(command) {
                admission = Admission::IfSpace;
            }
        });

        let why = match Commands::encode(commands) {
            Ok(encoded) if encoded.size_bytes() <= self.0.max_command_bytes => {
                return Ok((encoded, admission));
            }
            Ok(encoded) => format!(
                "write of {} bytes exceeds the limit of {}: write less at once, or raise \
                 `Builder::max_command_bytes`",
                encoded.size_bytes(),
                self.0.max_command_bytes
            ),
            Err(error) => format!("the command cannot be encoded and decoded: {error}"),
        };
        Err(ReplicationError::Rejected(why))
    }
}

/// Reads, and waiting for changes.
impl<S: StateMachine> ReplicatedNode<S> {
    /// Reads the state linearizably: it includes every write that any node has acknowledged.
    ///
    /// `read` runs on the caller's thread, and this node applies no command until it returns. For
    /// slow work, clone the data or begin a read transaction, and return that. `read` must not read
    /// the node again, which would deadlock.
    ///
    /// # Errors
    ///
    /// [`ReplicationError::NotDone`] if there is no quorum, or the node has stopped.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        let start = Instant::now();
        self.0.running.handle.read_index().instrument(debug_span!("read")).await?;
        self.0.metrics.read_seconds.record(start.elapsed());
        self.read_local(read)
    }

    /// Reads the local state, which may be stale, without contacting other nodes. It blocks while a
    /// batch is applied or a snapshot is restored. The rules of [`ReplicatedNode::read`] apply.
    ///
    /// After a crash, the state may lack the last writes that this node had applied, until the node
    /// is [ready](ReplicatedNode::wait_until_ready).
    ///
    /// # Errors
    ///
    /// If the node has stopped.
    pub fn read_local<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReplicationError> {
        self.0.state.read(|applier| read(applier.state())).ok_or(STOPPED)
    }

    /// Waits until `check` returns `Some` for the local state, and returns that value. It is called
    /// as soon as the node is [ready](ReplicatedNode::wait_until_ready) and after each batch, as in
    /// [`ReplicatedNode::read_local`], so it may miss a state that lasts only briefly. The local
    /// state may be stale: call [`ReplicatedNode::read`] first if it must include all acknowledged
    /// writes. There is no timeout.
    ///
    /// # Errors
    ///
    /// If the node stops first.
    pub async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&S) -> Option<T>,
    ) -> Result<T, ReplicationError> {
        self.wait_until_ready().await?;
        loop {
            let seen = self.applied_index();
            if let Some(found) = self.read_local(&mut check)? {
                return Ok(found);
            }
            self.changed_after(seen).await?;
        }
    }

    /// The index of the last log entry in the local state.
    pub fn applied_index(&self) -> Index {
        *self.0.state.applied.borrow()
    }

    /// Waits until the local state has an entry after `seen`, and returns the new
    /// [applied index](ReplicatedNode::applied_index). Not every entry has a command.
    ///
    /// # Errors
    ///
    /// If the node stops first.
    pub async fn changed_after(&self, seen: Index) -> Result<Index, ReplicationError> {
        let mut applied = self.0.state.applied.clone();
        applied.wait_for(|index| *index > seen).await.map(|index| *index).map_err(|_| STOPPED)
    }

    /// Runs a task only while this node is the leader. Each time the node is elected and has applied
    /// all earlier writes, it calls `task` with the term. The future is dropped when the node loses
    /// its leadership. Returns the output of the first future that completes.
    ///
    /// A leader that is cut off or paused learns only later that it was replaced, so two nodes may
    /// run the task at the same time, and a write of the old task may still be applied. If that
    /// matters, use the term as a fencing token: reject commands with a lower term than the last.
    ///
    /// # Errors
    ///
    /// If the node stops first.
    pub async fn while_leader<F: Future>(
        &self,
        mut task: impl FnMut(Term) -> F,
    ) -> Result<F::Output, ReplicationError> {
        let node = &self.0.running.handle;
        let mut leadership = self.replica().leadership();
        let leads = |now: &Leadership| now.role == RoleName::Leader;
        let lead = async {
            loop {
                let term = leadership.wait_for(leads).await.map_err(|_| STOPPED)?.term;
                let run = async {
                    while node.read_index().await.is_err() {
                        node.wait_for_leader_change().await;
                    }
                    task(term).await
                };
                let is_deposed = |now: &Leadership| !leads(now) || now.term != term;
                tokio::select! {
                    biased;
                    () = async { drop(leadership.wait_for(is_deposed).await) } => {}
                    output = run => return Ok(output),
                }
            }
        };
        tokio::select! {
            biased;
            _ = self.wait() => Err(STOPPED),
            output = lead => output,
        }
    }
}

/// The cluster, and the node itself.
impl<S: StateMachine> ReplicatedNode<S> {
    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.0.running.handle.member
    }

    /// The leader, if this node knows it.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.running.handle.workers.leadership().borrow().leader
    }

    /// The members of the cluster, as far as this node knows.
    pub fn members(&self) -> Vec<MemberStatus> {
        let membership = self.0.running.handle.workers.status().membership;
        self.0.state.members(&membership).unwrap_or_default()
    }

    /// Waits until this node has caught up with a leader once since its start. From then on, its
    /// local state is never older than one that it had before, even before a power failure. This
    /// needs a quorum, and has no timeout. The node stays ready if it loses the quorum later.
    ///
    /// # Errors
    ///
    /// If the node stops first.
    pub async fn wait_until_ready(&self) -> Result<(), ReplicationError> {
        self.0.running.handle.wait_until_ready().await.map_err(|_| STOPPED)
    }

    /// Like [`ReplicatedNode::wait_until_ready`], without waiting.
    ///
    /// # Errors
    ///
    /// What the node is waiting for.
    pub fn check_ready(&self) -> Result<(), NotReady> {
        self.0.running.handle.check_ready()
    }

    /// Waits until this node is a voter. A node that [joins](Builder::join) starts as a learner,
    /// which serves writes and reads, but does not help the cluster survive a failure.
    ///
    /// # Errors
    ///
    /// If the node stops first.
    pub async fn wait_until_voter(&self) -> Result<(), ReplicationError> {
        loop {
            let seen = self.applied_index();
            let status = self.replica().status();
            if status.membership.voters.contains(&self.id()) && seen >= status.membership_index {
                return Ok(());
            }
            self.changed_after(seen).await?;
        }
    }

    /// Adds a member with this address or URL, such as `10.0.0.4:2380`, and returns its id. Then
    /// start it with [`Builder::join_existing`]. A node that is started with [`Builder::join`] needs
    /// none of this.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn add_member(&self, address: impl Display) -> Result<NodeId, ReplicationError> {
        let peer_urls = vec![membership::peer_url(address)];
        self.change_members(MemberChange::Add { peer_urls, is_learner: false }).await
    }

    /// Removes a member permanently. The member then stops by itself.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ReplicationError> {
        self.change_members(MemberChange::Remove(id)).await.map(drop)
    }

    /// Changes the membership through the leader. Returns the id of the affected member.
    ///
    /// # Errors
    ///
    /// See [`ReplicationError`].
    pub async fn change_members(&self, change: MemberChange) -> Result<NodeId, ReplicationError> {
        if matches!(change, MemberChange::Add { .. }) && !self.0.running.has_transport() {
            // The new member could not join, and without it there would be no quorum.
            let text = "this node does not listen for peers: start it with \
                        `Builder::address`";
            return Err(ReplicationError::Rejected(text.to_owned()));
        }
        let error = match self.0.running.handle.change(change).await {
            Ok(changed) => return Ok(changed.member),
            Err(ChangeFailure::Rejected(rejection)) => {
                return Err(ReplicationError::Rejected(rejection.to_string()));
            }
            Err(ChangeFailure::Unknown) => RequestError::Unknown(IndeterminateReason::TimedOut),
            Err(ChangeFailure::NotMade) => RequestError::NotDone(RejectReason::TimedOut),
        };
        Err(CallError::Request(error).into())
    }

    /// Takes a snapshot instead of waiting for [`Builder::snapshot_entries`], and returns the index
    /// of its last entry. The log is purged up to there, except for its last few megabytes. There is
    /// no timeout: after a restart, this first waits until the node has applied its whole log,
    /// which may need a leader.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be written, or the node stops first.
    pub async fn take_snapshot(&self) -> Result<Index, ReplicationError> {
        let wanted = self.applied_index();
        let mut last = self.replica().workers.snapshots();
        self.replica().reclaim_space(true);
        loop {
            tokio::select! {
                biased;
                _ = self.wait() => return Err(STOPPED),
                _ = last.changed() => {}
            }
            // An older snapshot may have been in progress.
            let taken = last.borrow_and_update().clone().map_err(ReplicationError::Snapshot)?;
            if taken >= wanted {
                return Ok(taken);
            }
        }
    }

    /// This node's Raft replica, for its status and for leader transfers.
    pub fn replica(&self) -> &ReplicaHandle<Outcome<S::Reply>> {
        &self.0.running.handle
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait(&self) -> Ending {
        self.0.running.workers.wait().await
    }

    /// Stops the node: transfers leadership if this node is the leader, completes all pending
    /// calls, closes the connections, drops the state machine and releases the data directory.
    pub async fn stop(&self) -> Ending {
        self.0.running.stop().await
    }
}
