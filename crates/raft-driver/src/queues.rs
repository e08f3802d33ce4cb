//! The workers' inboxes and outputs, and the routing between them.
//!
//! ```text
//!   worker ── run ─▶ Output ── route ─▶ Inboxes of the other workers
//!                      └─ outgoing: frames, responses, notices
//! ```
//!
//! A frame is a message to another node. A [`Ticket`] is this node's id for a client request.
//!
//! The [`Driver`](crate::Driver) has one set of inboxes. On a threaded node, the threads share one
//! set, and each also has a private set. Before running its workers, a thread moves their input
//! from the shared set to its private one ([`Inboxes::take_input`]).

use std::collections::VecDeque;
use std::fmt;

use balsa_raft_core::{
    Entry, Event, IgnoreReason, Index, LogId, Membership, NodeId, Rejection, RoleName, Round,
    SnapshotMeta, StepDownReason, StopReason, Term, Ticket, TransferId, Write,
};
use balsa_raft_net::{
    Frame, HandshakeError, SnapshotChunk, SnapshotHeader, SnapshotProgress, TermLeader,
    TransportEvent,
};
use balsa_raft_storage::{SnapshotJob, StorageError};

use crate::request::{Request, Response, Timeout, Waiter};

/// Identifies a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Worker {
    /// [`RaftWorker`](crate::raft_worker::RaftWorker).
    Raft,
    /// [`LogWorker`](crate::log_worker::LogWorker).
    Log,
    /// [`ApplyWorker`](crate::apply_worker::ApplyWorker).
    Apply,
    /// [`FetchWorker`](crate::fetch_worker::FetchWorker).
    Fetch,
    /// [`SnapshotWorker`](crate::snapshot_worker::SnapshotWorker).
    Snapshot,
}

impl Worker {
    /// All workers.
    pub const ALL: [Worker; 5] =
        [Worker::Raft, Worker::Log, Worker::Apply, Worker::Fetch, Worker::Snapshot];
}

/// The input of the Raft worker. It handles the fields in this order.
#[derive(Debug, Default)]
pub struct RaftInbox {
    /// Requests that the apply worker has completed.
    pub responded: Vec<Ticket>,
    /// Completions from the other workers.
    pub completions: VecDeque<Event>,
    /// Transport events.
    pub peers: VecDeque<TransportEvent>,
    /// Client requests.
    pub requests: VecDeque<Request>,
}

impl RaftInbox {
    /// The inbox at startup. It holds one wake-up event, because the core may have work to do at
    /// once, such as applying entries that are known to be committed.
    pub fn at_start() -> RaftInbox {
        RaftInbox { completions: [Event::Wakeup].into(), ..RaftInbox::default() }
    }

    /// Whether there is no input.
    pub fn is_empty(&self) -> bool {
        self.responded.is_empty()
            && self.completions.is_empty()
            && self.peers.is_empty()
            && self.requests.is_empty()
    }
}

/// The input of the log worker.
#[derive(Debug, Default)]
pub struct LogInbox {
    /// How far the log may be purged. There is a new bound after each flush of the state.
    pub purge_bounds: VecDeque<PurgeBound>,
    /// Writes, in order.
    pub writes: VecDeque<Write>,
    /// Entries up to this index are committed, and durable on this node. The log store records the
    /// index with the next write or when idle.
    pub committed: Index,
    /// Whether the worker is asked to check the log's files, and to restore those that are lost.
    pub restores_files: bool,
}

/// How far the log may be purged. The limit is the lower of `durable` and `snapshot`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeBound {
    /// The last entry whose effects the state machine has made durable.
    pub durable: Index,
    /// The last entry that the newest complete snapshot covers.
    pub snapshot: Index,
}

impl PurgeBound {
    /// The last index that may be purged.
    pub fn index(self) -> Index {
        self.durable.min(self.snapshot)
    }

    /// Raises each index of this bound to the corresponding index of `later`. Neither index ever
    /// decreases.
    pub fn raise(&mut self, later: PurgeBound) {
        self.durable = self.durable.max(later.durable);
        self.snapshot = self.snapshot.max(later.snapshot);
    }
}

/// The input of the apply worker.
#[derive(Debug, Default)]
pub struct ApplyInbox {
    /// The apply worker's tasks, in order.
    pub items: VecDeque<ApplyItem>,
}

/// What a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitTarget {
    /// The entry at this position.
    LogId(LogId),
    /// The entry of a write that this node forwarded to the leader. The field is that leader's
    /// term.
    ///
    /// This node does not know the entry's index, so it recognizes the entry by the client's
    /// ticket. Only the leader of this term can append the entry. If an entry of a later term is
    /// applied first, the write has therefore failed.
    Forwarded(Term),
    /// A linearizable read, which may be served once this index is applied.
    Read(Index),
}

/// A task of the apply worker.
#[derive(Debug, PartialEq, Eq)]
pub enum ApplyItem {
    /// Apply these committed entries, which are on this node's disk.
    Entries(Vec<Entry>),
    /// Apply these committed entries, which are not yet on this node's disk.
    EntriesAhead(Vec<Entry>),
    /// The entries up to this index are on this node's disk.
    Synced(Index),
    /// Register a waiting client, and respond to it once the target has been applied.
    Await(Waiter, WaitTarget),
    /// The leader rejected a forwarded write.
    ForwardRejected {
        /// The write.
        ticket: Ticket,
        /// Why the leader rejected the write.
        reason: Rejection,
    },
    /// A client's deadline has passed.
    Expired(Ticket),
    /// Prepare a snapshot.
    TakeSnapshot,
    /// A snapshot of this node's state is complete.
    SnapshotWritten(Box<SnapshotMeta>),
    /// Replace the state by the newest snapshot, which ends at this index.
    InstallSnapshot(Index),
    /// Flush the state, because the log has grown by
    /// [`DriverLimits::unflushed_bytes`](crate::DriverLimits::unflushed_bytes). The flush is
    /// skipped if the state machine has flushed by itself in the meantime.
    Flush,
    /// Begin a flush of the state if it has changed since the last one began, and do not wait for it.
    BeginFlush,
}

/// The input of the fetch worker.
#[derive(Debug, Default)]
pub struct FetchInbox {
    /// The fetch worker's tasks, in order.
    pub items: VecDeque<FetchItem>,
}

/// A task of the fetch worker.
pub enum FetchItem {
    /// Read entries; see [`balsa_raft_core::Effect::Fetch`].
    Read {
        /// The id of this read, echoed in the result.
        id: u64,
        /// A counter with which the core detects that entries were replaced during the read. It is
        /// copied into the result.
        epoch: u64,
        /// The first index.
        first: Index,
        /// The last index.
        last: Index,
        /// The maximum number of bytes to read. The first entry is read even if it is larger.
        max_bytes: u64,
        /// Whether the entries are for this node's state machine, which cannot continue without
        /// them.
        for_state: bool,
    },
    /// Send the newest snapshot.
    SendSnapshot {
        /// The receiver.
        to: NodeId,
        /// This node's term.
        term: Term,
        /// The id of the transfer.
        id: TransferId,
    },
    /// Abort the snapshot transfer to this peer if a newer snapshot exists. An old snapshot cannot
    /// be deleted while it is being sent, so aborting the transfer frees disk space.
    AbortIfOutdated(NodeId),
    /// A peer begins or resumes sending a snapshot to this node.
    Header(NodeId, SnapshotHeader),
    /// A peer sent a chunk of a snapshot.
    Chunk(NodeId, SnapshotChunk),
    /// A peer reports how much of a snapshot it has.
    Progress(NodeId, SnapshotProgress),
    /// The connection to a peer broke. Sent chunks may be lost.
    PeerLost(NodeId),
    /// Stop tracking a received snapshot, and delete it unless it has become this node's newest
    /// snapshot. Sent once the snapshot was either rejected or saved.
    Discard {
        /// The sender.
        from: NodeId,
        /// The transfer.
        id: TransferId,
    },
}

impl fmt::Debug for FetchItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FetchItem::Read { id, first, last, .. } => write!(f, "Read {id} {first}..={last}"),
            FetchItem::SendSnapshot { to, id, .. } => write!(f, "SendSnapshot to={to} id={id}"),
            FetchItem::AbortIfOutdated(to) => write!(f, "AbortIfOutdated to={to}"),
            FetchItem::Header(from, header) => write!(f, "Header from={from} id={}", header.id),
            FetchItem::Chunk(from, chunk) => {
                write!(f, "Chunk from={from} id={} #{}", chunk.id, chunk.number)
            }
            FetchItem::Progress(from, progress) => {
                write!(f, "Progress from={from} id={} chunks={}", progress.id, progress.chunks)
            }
            FetchItem::PeerLost(peer) => write!(f, "PeerLost {peer}"),
            FetchItem::Discard { from, id } => write!(f, "Discard from={from} id={id}"),
        }
    }
}

/// The input of the snapshot worker.
#[derive(Default)]
pub struct SnapshotInbox {
    /// The snapshots to write, in order.
    pub prepared: VecDeque<PreparedSnapshot>,
}

/// A snapshot of this node's state that is to be written.
pub struct PreparedSnapshot(pub Box<dyn SnapshotJob>);

/// The inboxes of all workers.
#[derive(Default)]
pub struct Inboxes {
    /// The Raft worker's inbox.
    pub raft: RaftInbox,
    /// The log worker's inbox.
    pub log: LogInbox,
    /// The apply worker's inbox.
    pub apply: ApplyInbox,
    /// The fetch worker's inbox.
    pub fetch: FetchInbox,
    /// The snapshot worker's inbox.
    pub snapshot: SnapshotInbox,
}

impl Inboxes {
    /// Moves the pending input of `worker` out of `from` and into `self`.
    pub fn take_input(&mut self, worker: Worker, from: &mut Inboxes) {
        match worker {
            Worker::Raft => {
                self.raft.responded.append(&mut from.raft.responded);
                append(&mut self.raft.completions, &mut from.raft.completions);
                append(&mut self.raft.peers, &mut from.raft.peers);
                append(&mut self.raft.requests, &mut from.raft.requests);
            }
            Worker::Log => {
                append(&mut self.log.purge_bounds, &mut from.log.purge_bounds);
                append(&mut self.log.writes, &mut from.log.writes);
                self.log.committed = from.log.committed;
                self.log.restores_files |= std::mem::take(&mut from.log.restores_files);
            }
            Worker::Apply => append(&mut self.apply.items, &mut from.apply.items),
            Worker::Fetch => append(&mut self.fetch.items, &mut from.fetch.items),
            Worker::Snapshot => append(&mut self.snapshot.prepared, &mut from.snapshot.prepared),
        }
    }
}

/// Moves all items from `from` to the end of `to`. If `to` is empty, the two queues are swapped
/// instead of copied, which keeps other threads blocked for less time.
fn append<T>(to: &mut VecDeque<T>, from: &mut VecDeque<T>) {
    if to.is_empty() { std::mem::swap(to, from) } else { to.append(from) }
}

/// The output of a worker's run. [`Output::route`] moves everything except `outgoing` to the
/// inboxes of the other workers.
pub struct Output<R> {
    /// Routed to [`RaftInbox::responded`].
    pub responded: Vec<Ticket>,
    /// Routed to [`RaftInbox::completions`].
    pub completions: Vec<Event>,
    /// Routed to [`LogInbox::purge_bounds`].
    pub purge_bounds: Vec<PurgeBound>,
    /// Routed to [`LogInbox::writes`].
    pub writes: Vec<Write>,
    /// The commit index, if it has advanced. Routed to [`LogInbox::committed`].
    pub committed: Option<Index>,
    /// Routed to [`ApplyInbox::items`].
    pub apply: Vec<ApplyItem>,
    /// Routed to [`FetchInbox::items`].
    pub fetch: Vec<FetchItem>,
    /// Routed to [`SnapshotInbox::prepared`].
    pub snapshots: Vec<PreparedSnapshot>,
    /// The output that leaves the node: messages to peers, responses to clients, and events for
    /// logs and metrics.
    pub outgoing: Outgoing<R>,
}

impl<R> Output<R> {
    /// An empty output.
    pub fn new() -> Output<R> {
        Output {
            responded: Vec::new(),
            completions: Vec::new(),
            purge_bounds: Vec::new(),
            writes: Vec::new(),
            committed: None,
            apply: Vec::new(),
            fetch: Vec::new(),
            snapshots: Vec::new(),
            outgoing: Outgoing::default(),
        }
    }

    /// Moves the output for other workers to their inboxes. [`Output::outgoing`] stays here.
    pub fn route(&mut self, inboxes: &mut Inboxes) {
        let Inboxes { raft, log, apply, fetch, snapshot } = inboxes;
        raft.responded.append(&mut self.responded);
        move_all(&mut self.completions, &mut raft.completions);
        move_all(&mut self.purge_bounds, &mut log.purge_bounds);
        move_all(&mut self.writes, &mut log.writes);
        log.committed = self.committed.take().unwrap_or(log.committed);
        move_all(&mut self.apply, &mut apply.items);
        move_all(&mut self.fetch, &mut fetch.items);
        move_all(&mut self.snapshots, &mut snapshot.prepared);
    }

    /// Whether this output has input for `worker` that justifies waking its thread.
    pub fn is_urgent_for(&self, worker: Worker) -> bool {
        // A client that waits for an entry does not need a wake-up of its own. The apply worker
        // registers the client when it is woken for the entry.
        let can_wait = |item: &ApplyItem| {
            matches!(item, ApplyItem::Await(_, WaitTarget::LogId(_) | WaitTarget::Forwarded(_)))
        };
        match worker {
            Worker::Raft => !self.responded.is_empty() || !self.completions.is_empty(),
            Worker::Log => !self.purge_bounds.is_empty() || !self.writes.is_empty(),
            Worker::Apply => !self.apply.iter().all(can_wait),
            Worker::Fetch => !self.fetch.is_empty(),
            Worker::Snapshot => !self.snapshots.is_empty(),
        }
    }
}

/// Moves all items from `from` to `to`. Optimized for the common case that `from` is empty.
fn move_all<T>(from: &mut Vec<T>, to: &mut VecDeque<T>) {
    if !from.is_empty() {
        to.extend(from.drain(..));
    }
}

impl<R> Default for Output<R> {
    fn default() -> Output<R> {
        Output::new()
    }
}

/// The output for peers, clients and operators.
#[derive(Debug)]
pub struct Outgoing<R> {
    /// Frames for the transport, with their receivers.
    pub frames: Vec<(NodeId, Frame)>,
    /// The peers to probe. The transport must check whether each of them still has a running
    /// process.
    pub probes: Vec<NodeId>,
    /// Responses to clients.
    pub responses: Vec<Response<R>>,
    /// Requests whose deadline has passed while they wait for the state machine. Their clients must
    /// be given a timeout error now; see [`Timeout`].
    pub timeouts: Vec<Timeout>,
    /// Events for logs and metrics.
    pub notices: Vec<Notice>,
    /// Set if the node must stop for this reason. The node first applies and sends what is already
    /// queued.
    pub stop: Option<StopReason>,
}

impl<R> Outgoing<R> {
    /// Whether there is no output.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
            && self.probes.is_empty()
            && self.responses.is_empty()
            && self.timeouts.is_empty()
            && self.notices.is_empty()
            && self.stop.is_none()
    }

    /// Adds the output of a later run.
    pub fn append(&mut self, later: Outgoing<R>) {
        let Outgoing { frames, probes, responses, timeouts, notices, stop } = later;
        self.frames.extend(frames);
        self.probes.extend(probes);
        self.responses.extend(responses);
        self.timeouts.extend(timeouts);
        self.notices.extend(notices);
        self.stop = self.stop.take().or(stop);
    }
}

impl<R> Default for Outgoing<R> {
    fn default() -> Outgoing<R> {
        Outgoing {
            frames: Vec::new(),
            probes: Vec::new(),
            responses: Vec::new(),
            timeouts: Vec::new(),
            notices: Vec::new(),
            stop: None,
        }
    }
}

/// An event for logs and metrics.
#[derive(Debug)]
#[non_exhaustive]
pub enum Notice {
    /// See [`balsa_raft_core::Effect::RoleChanged`].
    RoleChanged {
        /// The role now.
        role: RoleName,
        /// The term now.
        term: Term,
        /// The leader of this term, if known.
        leader: Option<NodeId>,
    },
    /// The node knows the leader of another term. The caller should store the list, and pass it to
    /// the next run as [`DriverConfig::term_leaders`](crate::DriverConfig::term_leaders).
    LeadersLearned(Vec<TermLeader>),
    /// A peer knows another leader for a term than this node does, so the two have run apart. Its
    /// message was ignored.
    RanApart {
        /// The peer.
        peer: NodeId,
        /// The term that had two leaders.
        term: Term,
    },
    /// See [`balsa_raft_core::Effect::SteppedDown`].
    SteppedDown {
        /// Why the leader stepped down.
        reason: StepDownReason,
        /// The other node involved, if any: the target of a leadership transfer, or the node that
        /// has a higher term.
        other: Option<NodeId>,
    },
    /// See [`balsa_raft_core::Effect::MembershipChanged`].
    MembershipChanged {
        /// The index of the entry that holds the membership.
        index: Index,
        /// The current membership.
        membership: Membership,
    },
    /// See [`balsa_raft_core::Effect::Ignored`].
    Ignored {
        /// The peer that sent the ignored input, if any.
        from: Option<NodeId>,
        /// Why the input was ignored.
        reason: IgnoreReason,
    },
    /// This leader began a heartbeat round: to confirm reads, or to inform a removed peer of its
    /// removal. In a cluster of one member there are no rounds.
    RoundBegun(Round),
    /// The handshake with a peer failed, because one side rejected the other.
    PeerRejected {
        /// The peer.
        peer: NodeId,
        /// Whether the peer rejected this node. If `false`, this node rejected the peer.
        by_peer: bool,
        /// Why the handshake was rejected.
        error: HandshakeError,
    },
    /// A snapshot of this node's state is complete.
    SnapshotTaken(SnapshotMeta),
    /// A snapshot has replaced the state.
    SnapshotInstalled(SnapshotMeta),
    /// The leader offers a snapshot, because this node is far behind or has a damaged state.
    SnapshotOffered {
        /// Whether the disk has enough space for the snapshot. If not, the snapshot is rejected,
        /// and the leader offers it again later.
        fits: bool,
    },
    /// The next part of the leader's snapshot is on the disk.
    SnapshotChunkStored,
    /// An automatic leadership transfer, which this leader started by itself, has timed out.
    TransferFailed {
        /// The voter that was to take over.
        to: NodeId,
        /// Why the leader wanted to give up leadership.
        reason: StepDownReason,
    },
    /// The transfer of a snapshot to this read replica was aborted to free disk space.
    SnapshotAborted(NodeId),
    /// See [`balsa_raft_core::Effect::NeedsAnotherSnapshot`].
    NeedsAnotherSnapshot(NodeId),
    /// Taking a snapshot failed. The core tries again later.
    SnapshotFailed(StorageError),
    /// The state machine has found damaged data, and applies nothing until a snapshot replaces its
    /// state. The caller must request a snapshot with [`Event::RepairState`], or stop the node.
    StateFailed(StorageError),
    /// Entries that a peer needs are corrupt in this node's log.
    LogDamaged(StorageError),
    /// A restart may not find the log's files, and they cannot be restored now. Nothing is written
    /// or acknowledged until [`Notice::LogResumed`]. The caller must keep setting
    /// [`LogInbox::restores_files`], or stop the node.
    LogSuspended(StorageError),
    /// The log's files are in place again.
    LogResumed {
        /// What was lost and has been written again, if anything.
        restored: Option<String>,
    },
    /// The snapshot that a peer needs is corrupt.
    SnapshotDamaged(StorageError),
    /// A disk operation failed, and no other variant describes the failure. The operation can be
    /// retried.
    Failed {
        /// What was attempted.
        what: &'static str,
        /// Why it failed.
        error: StorageError,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::CallId;

    #[test]
    fn the_apply_worker_is_woken_for_entries_and_not_for_clients_that_wait_for_them() {
        let waiter = || Waiter { ticket: Ticket(1), call: CallId(1) };
        let is_urgent = |item| {
            let output = Output::<()> { apply: vec![item], ..Output::new() };
            output.is_urgent_for(Worker::Apply)
        };
        let position = LogId::new(1, 1);
        assert!(!is_urgent(ApplyItem::Await(waiter(), WaitTarget::LogId(position))));
        assert!(!is_urgent(ApplyItem::Await(waiter(), WaitTarget::Forwarded(Term(1)))));
        assert!(is_urgent(ApplyItem::Await(waiter(), WaitTarget::Read(Index(1)))));
        assert!(is_urgent(ApplyItem::Entries(Vec::new())));
    }

    #[test]
    fn work_for_the_fetch_worker_is_shown_in_short() {
        let id = TransferId::default();
        let discard = FetchItem::Discard { from: NodeId(2), id };
        assert_eq!(format!("{discard:?}"), "Discard from=n2 id=0/0");
    }
}
