//! The input of [`Raft::step`](crate::Raft::step): what can happen to a node.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::entry::Entry;
use crate::leadership::Fitness;
use crate::log::SnapshotMeta;
use crate::membership::Change;
use crate::message::Message;
use crate::types::{Incarnation, Index, NodeId, RequestId, Term, Ticket, TransferId, WriteSeq};

/// Something that happened to a node.
///
/// # The caller's contract
///
/// **Writes** are performed in the order of their effects. `Persisted(seq)` means that write `seq`
/// *and all earlier writes* are on stable storage. A report may be skipped if a higher one follows,
/// and a report below an earlier one has no effect. Without these reports, a node counts towards no
/// quorum, and a leader steps down. `Applied` follows the same rules: batches are applied in order,
/// and only indexes that were passed to the state machine are reported.
///
/// **Each of these effects is completed by exactly one event**, whether the work succeeds or fails:
///
/// - [`Fetch`](crate::Effect::Fetch) with `Fetched`. Without it, the state machine gets no entries
///   until a snapshot is installed, and a peer gets none until the stream to it breaks.
/// - [`SendSnapshot`](crate::Effect::SendSnapshot) with `SnapshotSent`, unless a later transfer to
///   the same peer replaces it. Without it, the peer gets no entries until it acknowledges the
///   snapshot or the leader steps down.
/// - [`TakeSnapshot`](crate::Effect::TakeSnapshot) with `SnapshotTaken` or `SnapshotFailed`.
///   Without it, the log is not purged.
///
/// The work may take any amount of time. The core cannot tell slow work from lost work, so it waits
/// and never retries. A duplicate of one of these events is harmless.
///
/// **Order matters** in two more cases. `SnapshotTaken` must follow the `Applied` for its index;
/// otherwise it counts as `SnapshotFailed`. `PeerGone` must follow the last message from the
/// process that exited. The core treats a later message from that process as delayed or, after more
/// than an election timeout, as proof that the report was wrong.
///
/// **All other events** may be reordered, delayed, duplicated or lost: messages, requests (each
/// duplicate gets its own response), wake-ups, reports about peers, and received snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// The deadline from [`Raft::next_wakeup`](crate::Raft::next_wakeup) may have passed. Timers
    /// fire only in this event. After a process pause, the caller delivers all queued events first,
    /// then the wake-up (docs/rules.md, rule 14).
    Wakeup,
    /// A message was received.
    Message {
        /// The sender's incarnation: the id of this run of its process.
        incarnation: Incarnation,
        /// The message.
        message: Message,
    },
    /// Replicate these commands, in this order.
    Propose(Vec<Proposal>),
    /// Like [`Event::Propose`], for small commands that must get through while ordinary ones are
    /// rejected. They may exceed [`Limits::pending_bytes`](crate::Limits::pending_bytes) by as much
    /// as a follower still accepts.
    ProposeUrgent(Vec<Proposal>),
    /// Get the index at which linearizable reads may be served. They share a heartbeat round, and
    /// each gets a response.
    Read(Vec<Ticket>),
    /// Change the membership.
    ChangeMembership {
        /// Identifies the request in the response.
        ticket: Ticket,
        /// What to change.
        change: Change,
    },
    /// Transfer leadership.
    TransferLeadership {
        /// Identifies the request in the response.
        ticket: Ticket,
        /// The next leader. With `None` the core chooses a voter.
        to: Option<NodeId>,
    },
    /// What the caller knows about the voters, including this node. It replaces the previous report,
    /// and only a leader keeps it. Without one, a leader leaves only if it makes no progress.
    Fitness(BTreeMap<NodeId, Fitness>),
    /// All writes up to and including `seq` are on stable storage.
    Persisted(WriteSeq),
    /// The state machine has applied all entries up to this index, or a snapshot that ends there.
    Applied(Index),
    /// The result of an [`Effect::Fetch`](crate::Effect::Fetch).
    Fetched {
        /// The fetch's id.
        id: u64,
        /// The log's epoch when the fetch was requested. The epoch increases when entries are
        /// replaced, which lets the core detect stale results.
        epoch: u64,
        /// Consecutive entries from the first requested one on, at least one. `None` if they could
        /// not be read, for example because they were purged. If the entries are for the state
        /// machine, `None` is allowed only if a snapshot has replaced the log since the request.
        entries: Option<Vec<Entry>>,
    },
    /// A snapshot of this node's state is complete and synced, and the state is durable up to the
    /// same index. `Applied` was reported up to that index before.
    SnapshotTaken(SnapshotMeta),
    /// The snapshot could not be taken. The core requests another one later.
    SnapshotFailed,
    /// Free disk space. The newest snapshot may pin data that the state has since deleted, so the
    /// core requests another snapshot even if none is due. It then purges the log up to that
    /// snapshot, except for entries that are cached or that a peer lacks.
    ReclaimSpace {
        /// Whether there is too little space for clients' writes. The core then also purges the
        /// entries that it keeps for members that are catching up.
        is_low_on_disk: bool,
    },
    /// The disk has no space to spare. The core purges the entries that it keeps only for read
    /// replicas that are catching up. Repeat this for as long as it is true.
    NoSpaceForReplicas,
    /// Whether to ask the leader for a snapshot that replaces a damaged state. A follower applies
    /// no entries while it asks, but it still votes and stores them. It stops asking once any
    /// snapshot is installed.
    RepairState(bool),
    /// The state machine has met damage, and ignores all entries until the next
    /// [`Effect::ApplySnapshot`](crate::Effect::ApplySnapshot). Report this in order with
    /// `Applied`.
    StateFailed,
    /// Take a snapshot even if none is due, because the newest one or the log is damaged.
    RenewSnapshot {
        /// The entries up to here are then purged even if a peer lacks them, as far as the snapshot
        /// covers them.
        purge_through: Index,
    },
    /// A snapshot was received completely, verified and synced. The caller keeps it until it is
    /// installed ([`WriteOp::Install`](crate::WriteOp::Install)) or discarded
    /// ([`Effect::DiscardSnapshot`](crate::Effect::DiscardSnapshot)).
    SnapshotReceived {
        /// The leader that sent it.
        from: NodeId,
        /// The term in which it was sent.
        term: Term,
        /// The transfer.
        id: TransferId,
        /// What the snapshot covers.
        meta: SnapshotMeta,
    },
    /// An [`Effect::SendSnapshot`](crate::Effect::SendSnapshot) ended.
    SnapshotSent {
        /// The receiver.
        to: NodeId,
        /// The transfer.
        id: TransferId,
        /// How it ended.
        delivery: Delivery,
    },
    /// The peer's process has exited: all its connections are closed, and a redial was refused or
    /// reached a new process (docs/rules.md, rule 4).
    PeerGone {
        /// The peer.
        peer: NodeId,
        /// The incarnation of the process that exited.
        incarnation: Incarnation,
    },
    /// The stream to a peer broke. Unacknowledged messages may be lost.
    PeerUnreachable(NodeId),
}

/// How a snapshot transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Delivery {
    /// The receiver has the whole snapshot. It acknowledges the installation in a separate message.
    Complete,
    /// The receiver could not be reached, or could not store the snapshot.
    Failed,
    /// The snapshot could not be read on this node.
    Unreadable,
}

/// A command to replicate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    /// Identifies the proposal in the response.
    pub ticket: Ticket,
    /// The version of the payload's encoding.
    pub format: u8,
    /// The command.
    pub payload: Bytes,
    /// The id of the write if another node forwarded it. It goes into [`Entry::request`].
    pub request: Option<RequestId>,
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Delivery::Complete => "complete",
            Delivery::Failed => "failed",
            Delivery::Unreadable => "unreadable",
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Wakeup => f.write_str("Wakeup"),
            Event::Message { message, .. } => write!(f, "Message {message}"),
            Event::Propose(proposals) | Event::ProposeUrgent(proposals) => {
                f.write_str("Propose")?;
                proposals
                    .iter()
                    .try_for_each(|p| write!(f, " {}={}", p.ticket, p.payload.escape_ascii()))
            }
            Event::Read(tickets) => {
                f.write_str("Read")?;
                tickets.iter().try_for_each(|ticket| write!(f, " {ticket}"))
            }
            Event::ChangeMembership { ticket, change } => {
                write!(f, "ChangeMembership {ticket} {change}")
            }
            Event::TransferLeadership { ticket, to: Some(to) } => {
                write!(f, "TransferLeadership {ticket} to={to}")
            }
            Event::TransferLeadership { ticket, to: None } => {
                write!(f, "TransferLeadership {ticket}")
            }
            Event::Fitness(_) => f.write_str("Fitness"),
            Event::Persisted(seq) => write!(f, "Persisted {seq}"),
            Event::Applied(index) => write!(f, "Applied {index}"),
            Event::Fetched { id, epoch, entries: Some(entries) } => {
                write!(f, "Fetched {id} epoch={epoch} entries={}", entries.len())
            }
            Event::Fetched { id, epoch, entries: None } => {
                write!(f, "Fetched {id} epoch={epoch} gone")
            }
            Event::SnapshotTaken(meta) => write!(f, "SnapshotTaken {meta}"),
            Event::SnapshotFailed => f.write_str("SnapshotFailed"),
            Event::RepairState(is_wanted) => write!(f, "RepairState {is_wanted}"),
            Event::StateFailed => f.write_str("StateFailed"),
            Event::RenewSnapshot { purge_through } => {
                write!(f, "RenewSnapshot purge_through={purge_through}")
            }
            Event::NoSpaceForReplicas => f.write_str("NoSpaceForReplicas"),
            Event::ReclaimSpace { is_low_on_disk: false } => f.write_str("ReclaimSpace"),
            Event::ReclaimSpace { is_low_on_disk: true } => {
                f.write_str("ReclaimSpace, space is short")
            }
            Event::SnapshotReceived { from, term, id, meta } => {
                write!(f, "SnapshotReceived from={from} term={term} id={id} {meta}")
            }
            Event::SnapshotSent { to, id, delivery } => {
                write!(f, "SnapshotSent to={to} id={id} {delivery}")
            }
            Event::PeerGone { peer, incarnation } => write!(f, "PeerGone {peer}/{incarnation}"),
            Event::PeerUnreachable(peer) => write!(f, "PeerUnreachable {peer}"),
        }
    }
}
