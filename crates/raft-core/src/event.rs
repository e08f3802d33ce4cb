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
/// *and all earlier writes* are on stable storage. The caller may therefore report only the last of
/// several writes. A report with a lower `seq` than an earlier report has no effect. If the caller
/// never reports writes, the node never counts towards a quorum.
///
/// **Batches of entries** are applied in order too. `Applied(index)` covers all earlier entries,
/// and may only name an index that was passed to the state machine.
///
/// **Each of these effects is completed by exactly one event**, whether the work succeeds or fails:
///
/// - [`Fetch`](crate::Effect::Fetch) is completed by `Fetched`. If the event is missing, the state
///   machine or the peer that needs the entries stalls. The state machine recovers only by
///   installing a snapshot, and the peer only when the stream to it breaks.
/// - [`SendSnapshot`](crate::Effect::SendSnapshot) is completed by `SnapshotSent`, unless a later
///   transfer to the same peer replaces it. If the event is missing, the peer gets no entries until
///   it acknowledges the snapshot or the leader steps down.
/// - [`TakeSnapshot`](crate::Effect::TakeSnapshot) is completed by `SnapshotTaken` or
///   `SnapshotFailed`. If the event is missing, the log is not purged.
///
/// The work may take any amount of time. The core cannot tell slow work from lost work, so it waits
/// and never retries. A duplicate of one of these events is harmless.
///
/// **Order matters** in two more cases:
///
/// - `SnapshotTaken` must follow the `Applied` for its index. Otherwise it counts as
///   `SnapshotFailed`.
/// - `PeerGone` must follow the last message from the process that exited. If another message from
///   that process arrives within an election timeout, the core assumes that it was delayed. A
///   message that arrives later than that is taken as proof that the report was wrong.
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
    /// Like [`Event::Propose`], for small commands that must get through even when the leader is
    /// overloaded.
    ///
    /// These commands may exceed [`Limits::pending_bytes`](crate::Limits::pending_bytes) by up to
    /// [`Limits::cached_bytes`](crate::Limits::cached_bytes). The sum of the two limits is what a
    /// lagging follower buffers before it ignores appends.
    ProposeUrgent(Vec<Proposal>),
    /// Get the index at which these linearizable reads may be served. The reads share one heartbeat
    /// round, and each read gets its own response.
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
    /// The health, priority and latency of the voters, including this node.
    ///
    /// A leader uses this report to decide whether another voter would lead better. Nodes that are
    /// not the leader ignore it. Each report replaces the previous report. Without these reports, a
    /// leader starts an automatic transfer only if the leader itself stalls.
    Fitness(BTreeMap<NodeId, Fitness>),
    /// All writes up to and including `seq` are on stable storage.
    Persisted(WriteSeq),
    /// The state machine has applied all entries up to this index, or a snapshot that ends there.
    Applied(Index),
    /// The result of an [`Effect::Fetch`](crate::Effect::Fetch).
    Fetched {
        /// The fetch's id.
        id: u64,
        /// The `epoch` from the `Fetch` effect. The core uses it to detect that entries in the log
        /// were replaced during the fetch.
        epoch: u64,
        /// One or more consecutive entries, starting at the first requested index. `None` if the
        /// entries could not be read, for example because they were purged.
        ///
        /// For a fetch with `for_state` set, `None` is allowed only if a snapshot has replaced the
        /// log since the request.
        entries: Option<Vec<Entry>>,
    },
    /// A snapshot of this node's state is complete and synced, and the state is durable up to the
    /// same index. Report `Applied` for that index before this event.
    SnapshotTaken(SnapshotMeta),
    /// The snapshot could not be taken. The core requests a new snapshot later.
    SnapshotFailed,
    /// The node needs to free disk space.
    ///
    /// The newest snapshot may keep files on disk that the state has since deleted. The core
    /// therefore requests a new snapshot, even if none is due. It then purges the log up to the new
    /// snapshot, but keeps entries that are cached or that a peer lacks.
    ReclaimSpace {
        /// Whether the disk is too full to accept client writes. If so, the core also purges the
        /// entries that it has retained for members that are catching up.
        is_low_on_disk: bool,
    },
    /// The disk has no space to spare, so the core purges the entries that it retains only for read
    /// replicas that are catching up. Repeat this event for as long as space is short.
    NoSpaceForReplicas,
    /// Start (`true`) or stop (`false`) asking the leader for a snapshot to replace this node's
    /// damaged state.
    ///
    /// While a follower is asking, it applies no entries, but it still votes and appends entries to
    /// its log. It stops asking once any snapshot is installed.
    RepairState(bool),
    /// The state machine has found damaged data, and ignores all entries until the next
    /// [`Effect::ApplySnapshot`](crate::Effect::ApplySnapshot). Do not reorder this event with
    /// `Applied`.
    StateFailed,
    /// Take a snapshot even if none is due, because the newest snapshot or the log is damaged.
    RenewSnapshot {
        /// Once the snapshot is taken, the log is purged up to this index, even if a peer still
        /// needs those entries. The purge never goes beyond the end of the snapshot.
        purge_through: Index,
    },
    /// A snapshot was received completely, verified and synced. The caller keeps it until it is
    /// installed ([`WriteOp::Install`](crate::WriteOp::Install)) or discarded
    /// ([`Effect::DiscardSnapshot`](crate::Effect::DiscardSnapshot)).
    SnapshotReceived {
        /// The leader that sent the snapshot.
        from: NodeId,
        /// The term in which the snapshot was sent.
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
        /// How the transfer ended.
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
    /// The id of the write, if another node forwarded the write to this leader. The core copies the
    /// id into [`Entry::request`].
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
