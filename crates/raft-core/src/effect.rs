//! The output of [`Raft::step`](crate::Raft::step): what the caller may do now.
//!
//! An effect is a permission: the core emits it only when it is safe to perform. The caller
//! performs writes in order and reports them once they are durable. Other effects may be performed
//! at any time.

use std::fmt;

use crate::entry::{Entry, EntryList};
use crate::log::Write;
use crate::membership::{InvalidChange, Membership};
use crate::message::Message;
use crate::types::{Index, LogId, NodeId, Term, Ticket, TransferId};

/// Something that the caller may do now.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Perform this write after all earlier ones, then report
    /// [`Event::Persisted`](crate::Event::Persisted).
    Persist(Write),
    /// Send this message.
    Send(Message),
    /// Apply these consecutive committed entries, then report
    /// [`Event::Applied`](crate::Event::Applied). They and all earlier entries are on this node's
    /// disk.
    Apply(Vec<Entry>),
    /// Like [`Effect::Apply`], for entries that are on the disks of a quorum but not yet on this
    /// node's. Clients may see their result. But it must not become durable, in the state or in a
    /// snapshot, before [`Effect::Synced`] covers it (docs/rules.md, rule 2). Only emitted with
    /// [`Config::apply_ahead_after`](crate::Config::apply_ahead_after).
    ApplyAhead(Vec<Entry>),
    /// The entries of [`Effect::ApplyAhead`] are now on this node's disk, up to this index.
    Synced(Index),
    /// Replace the state with the newest complete snapshot, which ends at this index, then report
    /// [`Event::Applied`](crate::Event::Applied) for that index. This may take a long time, and
    /// must not block writes to the log.
    ApplySnapshot(Index),
    /// Read entries from the log store, for a peer that is behind or for this node's state machine,
    /// then report [`Event::Fetched`](crate::Event::Fetched).
    Fetch {
        /// Echoed in the event.
        id: u64,
        /// The log's epoch, which increases when entries are replaced. Echoed in the event. The
        /// core ignores the entries if the epoch has changed by then (docs/rules.md, rule 7).
        epoch: u64,
        /// The first index to read.
        first: Index,
        /// The last index to read.
        last: Index,
        /// The maximum sum of [`Entry::size`]. Read at least one entry.
        max_bytes: u64,
        /// Whether the entries are for this node's state machine, which needs old entries after a
        /// restart. Until it has them, only a received snapshot can remove them from the log. If
        /// they cannot be read for any other reason, the node must stop.
        for_state: bool,
    },
    /// Stream the newest complete snapshot to a peer, then report
    /// [`Event::SnapshotSent`](crate::Event::SnapshotSent).
    SendSnapshot {
        /// The receiver.
        to: NodeId,
        /// The term, for the header of the stream.
        term: Term,
        /// The id of the transfer.
        id: TransferId,
    },
    /// Take a snapshot of the applied state, then report
    /// [`Event::SnapshotTaken`](crate::Event::SnapshotTaken) or
    /// [`Event::SnapshotFailed`](crate::Event::SnapshotFailed).
    TakeSnapshot,
    /// The log has outgrown its limit, so entries that this member still needs are being purged.
    /// The member will need another snapshot.
    NeedsAnotherSnapshot(NodeId),
    /// Delete a received snapshot that is not needed.
    DiscardSnapshot {
        /// The sender.
        from: NodeId,
        /// The transfer.
        id: TransferId,
    },
    /// Respond to a request.
    Respond {
        /// The request.
        ticket: Ticket,
        /// The outcome.
        reply: Reply,
    },
    /// The role, the term or the known leader changed.
    RoleChanged {
        /// The role now.
        role: RoleName,
        /// The term now.
        term: Term,
        /// The leader of this term, if known.
        leader: Option<NodeId>,
    },
    /// This leader steps down; [`Effect::RoleChanged`] follows.
    SteppedDown {
        /// Why.
        reason: StepDownReason,
        /// The node to which leadership was transferred, or which has a higher term.
        other: Option<NodeId>,
    },
    /// A transfer that this leader started by itself has timed out.
    TransferFailed {
        /// Its target.
        to: NodeId,
        /// Why the leader wanted to leave.
        reason: StepDownReason,
    },
    /// A new membership is in effect, possibly uncommitted. The transport connects to new members.
    /// Removed members keep receiving messages until they know of their removal; the transport
    /// disconnects a peer that receives none.
    MembershipChanged {
        /// The index of its entry.
        index: Index,
        /// The membership.
        membership: Membership,
    },
    /// Check immediately whether this peer's process still exists (docs/rules.md, rule 4).
    Probe(NodeId),
    /// An input was ignored. Count it by reason.
    Ignored {
        /// The sender, if it came from a node.
        from: Option<NodeId>,
        /// Why.
        reason: IgnoreReason,
    },
    /// This node must stop, permanently or until it is upgraded.
    Stop(StopReason),
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reply {
    /// A proposal or membership change is in the leader's log at this position. It has succeeded
    /// once this position is applied, and has definitely failed if an entry of another term is
    /// applied at that index.
    Accepted(LogId),
    /// A read may be served when this index is applied.
    ReadAt(Index),
    /// Leadership was transferred to this node.
    Transferred(NodeId),
    /// The request was not performed and never will be. There is one exception: after
    /// [`Rejection::TransferTimedOut`], the transfer may still happen.
    Rejected {
        /// Why.
        reason: Rejection,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
}

/// Why a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rejection {
    /// Only the leader can handle the request. For a read on a follower: no leader is known.
    NotLeader,
    /// Leadership was lost or changed while the request was pending.
    LeadershipLost,
    /// A leadership transfer is in progress. Retry on the next leader.
    Transferring,
    /// A limit was reached: too many bytes of entries or too many reads are pending.
    Overloaded,
    /// The leader's state machine does not know the command's format, or cannot decode it. The
    /// caller checks this before it proposes a command.
    UnknownFormat,
    /// A membership change is still under way, or the leader has not yet
    /// committed an entry of its own term.
    ChangeInProgress,
    /// The change is not possible with the current membership.
    InvalidChange(InvalidChange),
    /// The transfer target is not a voter, is this node, or is unreachable.
    BadTransferTarget,
    /// The target did not take over within an election timeout. It may still do so if the message
    /// to it is only delayed.
    TransferTimedOut,
}

/// A node's role, without its details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleName {
    /// Follows a leader and may campaign.
    Follower,
    /// Follows a leader and must not campaign, since it has no vote.
    Learner,
    /// Follows a leader and serves clients, but never gets a vote.
    ReadReplica,
    /// Asks whether it would be elected.
    PreCandidate,
    /// Campaigns.
    Candidate,
    /// Leads.
    Leader,
}

/// Why a leader stepped down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum StepDownReason {
    /// No quorum responded within an election timeout (thesis, section 6.2).
    QuorumLost,
    /// Heartbeats reach a quorum, but entries do not (docs/rules.md, rule 12).
    LinksStalled,
    /// A write to the log takes over an election timeout, and much longer than on a quorum of others.
    DiskHangs,
    /// The state machine hangs, and leadership was transferred to a healthier node.
    StateHangs,
    /// The snapshot cannot be read, and leadership was transferred to a healthier node.
    SnapshotUnreadable,
    /// Some of its data is damaged.
    Damaged,
    /// Its disk is nearly full.
    LowOnDisk,
    /// Another member reaches more voters.
    ReachesFewer,
    /// Another member has a higher priority.
    LowerPriority,
    /// Another member hears from a majority much sooner.
    Slower,
    /// A transfer was requested.
    HandedOver,
    /// The leader is no longer a voter.
    NotVoter,
    /// Another node has a higher term.
    LaterTerm,
}

/// Why an input was ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum IgnoreReason {
    /// It is addressed to another node, or names this node as the sender.
    Misdirected,
    /// It is a response from an older term.
    OldTerm,
    /// It does not fit this node's role, or the sender is not among this leader's peers.
    WrongRole,
    /// It responds to a stale request.
    Stale,
    /// It is inconsistent, so the sender is faulty.
    Malformed,
    /// It comes from a second leader in one term, so a node broke the rules of voting.
    SecondLeader,
    /// It is a vote request while this node has a healthy leader (thesis, section 4.2.3).
    LeaderIsHealthy,
    /// It is an append, but the cache is full of entries that wait for the state machine or the
    /// disk. The leader will resend it.
    StateIsSlow,
}

/// Why this node must stop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StopReason {
    /// Its removal from the cluster is committed.
    Removed,
    /// A new cluster was forced without this member. The core never reports this itself, since it
    /// receives no message from that cluster.
    Superseded,
    /// Its log lacks entries that it has acknowledged, so it may have forgotten a vote too.
    RolledBack,
    /// It has committed another entry than its leader at the same index. Raft rules that out, so
    /// other members have lost data, as when all volumes are rolled back to different times.
    Forked,
    /// It is a read replica, and its voters have other data, as after a restore. The core never
    /// reports this itself, since it receives no entry from them.
    Diverged,
    /// The kind of an entry, or the format of a membership, is unknown. This node must be upgraded.
    UnknownEntry(LogId),
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StopReason::Removed => f.write_str("this member was removed from the cluster"),
            StopReason::Superseded => {
                f.write_str("a new cluster was forced from another member, without this one")
            }
            StopReason::RolledBack => f.write_str(
                "the data directory was rolled back: it lacks entries that this member has \
                 acknowledged",
            ),
            StopReason::Forked => f.write_str(
                "the cluster's history has forked: the leader has committed other entries than \
                 this member, so the other members must have lost data",
            ),
            StopReason::Diverged => {
                f.write_str("the voters have other data than this read replica")
            }
            StopReason::UnknownEntry(position) => write!(
                f,
                "the log's entry {position} is of a kind or format that this version does not \
                 know: upgrade this node to the version that the rest of the cluster runs"
            ),
        }
    }
}

impl fmt::Display for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RoleName::Follower => "follower",
            RoleName::Learner => "learner",
            RoleName::ReadReplica => "read replica",
            RoleName::PreCandidate => "pre-candidate",
            RoleName::Candidate => "candidate",
            RoleName::Leader => "leader",
        })
    }
}

impl StepDownReason {
    /// All reasons, in order.
    pub const ALL: [StepDownReason; 13] = [
        StepDownReason::QuorumLost,
        StepDownReason::LinksStalled,
        StepDownReason::DiskHangs,
        StepDownReason::StateHangs,
        StepDownReason::SnapshotUnreadable,
        StepDownReason::Damaged,
        StepDownReason::LowOnDisk,
        StepDownReason::ReachesFewer,
        StepDownReason::LowerPriority,
        StepDownReason::Slower,
        StepDownReason::HandedOver,
        StepDownReason::NotVoter,
        StepDownReason::LaterTerm,
    ];
}

impl fmt::Display for StepDownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StepDownReason::QuorumLost => "no quorum responded within an election timeout",
            StepDownReason::LinksStalled => "its entries do not reach a quorum",
            StepDownReason::DiskHangs => "the log's disk hangs",
            StepDownReason::StateHangs => "the state machine hangs",
            StepDownReason::SnapshotUnreadable => "the snapshot cannot be read",
            StepDownReason::Damaged => "its data is damaged",
            StepDownReason::LowOnDisk => "its disk is nearly full",
            StepDownReason::ReachesFewer => "another member reaches more voters",
            StepDownReason::LowerPriority => "another member has a higher priority",
            StepDownReason::Slower => "another member hears from a majority much sooner",
            StepDownReason::HandedOver => "a leadership transfer was requested",
            StepDownReason::NotVoter => "it is no longer a voter",
            StepDownReason::LaterTerm => "another node is in a later term",
        })
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::NotLeader => f.write_str("not leader"),
            Rejection::LeadershipLost => f.write_str("leadership lost"),
            Rejection::Transferring => f.write_str("leadership is being transferred"),
            Rejection::Overloaded => f.write_str("overloaded"),
            Rejection::UnknownFormat => f.write_str("the leader cannot decode the command"),
            Rejection::ChangeInProgress => {
                f.write_str("an earlier change or the leader's first entry is not committed yet")
            }
            Rejection::InvalidChange(why) => write!(f, "invalid change: {why}"),
            Rejection::BadTransferTarget => f.write_str("bad transfer target"),
            Rejection::TransferTimedOut => f.write_str("transfer timed out"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Accepted(position) => write!(f, "accepted {position}"),
            Reply::ReadAt(index) => write!(f, "read at {index}"),
            Reply::Transferred(to) => write!(f, "transferred to {to}"),
            Reply::Rejected { reason, leader: Some(leader) } => {
                write!(f, "rejected: {reason}, leader {leader}")
            }
            Reply::Rejected { reason, leader: None } => write!(f, "rejected: {reason}"),
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Persist(write) => write!(f, "Persist {} {}", write.seq, write.op),
            Effect::Send(message) => write!(f, "Send {message}"),
            Effect::Apply(entries) => write!(f, "Apply {}", EntryList(entries)),
            Effect::ApplyAhead(entries) => write!(f, "ApplyAhead {}", EntryList(entries)),
            Effect::Synced(index) => write!(f, "Synced {index}"),
            Effect::ApplySnapshot(index) => write!(f, "ApplySnapshot {index}"),
            Effect::Fetch { id, epoch, first, last, max_bytes, for_state } => {
                write!(f, "Fetch {id} epoch={epoch} {first}..={last} max_bytes={max_bytes}")?;
                f.write_str(if *for_state { " for the state" } else { "" })
            }
            Effect::SendSnapshot { to, term, id } => {
                write!(f, "SendSnapshot to={to} term={term} id={id}")
            }
            Effect::TransferFailed { to, reason } => write!(f, "TransferFailed to={to}: {reason}"),
            Effect::TakeSnapshot => f.write_str("TakeSnapshot"),
            Effect::NeedsAnotherSnapshot(peer) => write!(f, "NeedsAnotherSnapshot {peer}"),
            Effect::DiscardSnapshot { from, id } => {
                write!(f, "DiscardSnapshot from={from} id={id}")
            }
            Effect::Respond { ticket, reply } => write!(f, "Respond {ticket} {reply}"),
            Effect::RoleChanged { role, term, leader: Some(leader) } => {
                write!(f, "RoleChanged {role} term={term} leader={leader}")
            }
            Effect::RoleChanged { role, term, leader: None } => {
                write!(f, "RoleChanged {role} term={term}")
            }
            Effect::SteppedDown { reason, other: Some(other) } => {
                write!(f, "SteppedDown other={other}: {reason}")
            }
            Effect::SteppedDown { reason, other: None } => write!(f, "SteppedDown: {reason}"),
            Effect::MembershipChanged { index, membership } => {
                write!(f, "MembershipChanged index={index} {membership}")
            }
            Effect::Probe(peer) => write!(f, "Probe {peer}"),
            Effect::Ignored { from: Some(from), reason } => write!(f, "Ignored {reason:?} {from}"),
            Effect::Ignored { from: None, reason } => write!(f, "Ignored {reason:?}"),
            Effect::Stop(reason) => write!(f, "Stop: {reason}"),
        }
    }
}

/// The buffer that [`Raft::step`](crate::Raft::step) fills. The caller owns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Effects {
    list: Vec<Effect>,
}

impl Effects {
    /// An empty buffer.
    pub fn new() -> Effects {
        Effects::default()
    }

    pub(crate) fn push(&mut self, effect: Effect) {
        self.list.push(effect);
    }

    /// Removes and returns all effects, in order.
    pub fn drain(&mut self) -> std::vec::Drain<'_, Effect> {
        self.list.drain(..)
    }

    /// The effects, in order.
    pub fn iter(&self) -> std::slice::Iter<'_, Effect> {
        self.list.iter()
    }

    /// Whether there are no effects.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_empty_without_effects() {
        let mut effects = Effects::new();
        assert!(effects.is_empty());
        effects.push(Effect::TakeSnapshot);
        assert!(!effects.is_empty());
        assert_eq!(effects.drain().collect::<Vec<_>>(), [Effect::TakeSnapshot]);
        assert!(effects.is_empty());
    }
}
