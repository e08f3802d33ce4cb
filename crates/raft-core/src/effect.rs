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
    /// [`Event::Applied`](crate::Event::Applied). The log is already on this node's disk up to the
    /// last of these entries.
    Apply(Vec<Entry>),
    /// Like [`Effect::Apply`], for entries that are on the disks of a quorum but not yet on this
    /// node's disk.
    ///
    /// Clients may see the results of these entries. The results must not become durable, in the
    /// state or in a snapshot, until [`Effect::Synced`] reports that the entries are on disk
    /// (docs/rules.md, rule 2). This effect is emitted only if
    /// [`Config::apply_ahead_after`](crate::Config::apply_ahead_after) is set.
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
        /// The id of this fetch. Copy it into the `Fetched` event.
        id: u64,
        /// A counter that increases whenever entries in the log are replaced. Copy it into the
        /// `Fetched` event. The core ignores the fetched entries if the counter has changed in the
        /// meantime (docs/rules.md, rule 7).
        epoch: u64,
        /// The first index to read.
        first: Index,
        /// The last index to read.
        last: Index,
        /// The maximum total [`Entry::size`] of the entries to read. Read the first entry even if
        /// it is larger.
        max_bytes: u64,
        /// Whether the entries are for this node's state machine, which needs old entries after a
        /// restart.
        ///
        /// Such entries are missing from the log only if a received snapshot has replaced the log.
        /// If they cannot be read for any other reason, the node must stop.
        for_state: bool,
    },
    /// Stream the newest complete snapshot to a peer, then report
    /// [`Event::SnapshotSent`](crate::Event::SnapshotSent).
    SendSnapshot {
        /// The receiver.
        to: NodeId,
        /// The leader's term, which the caller sends along with the snapshot.
        term: Term,
        /// The id of the transfer.
        id: TransferId,
    },
    /// Take a snapshot of the applied state, then report
    /// [`Event::SnapshotTaken`](crate::Event::SnapshotTaken) or
    /// [`Event::SnapshotFailed`](crate::Event::SnapshotFailed).
    TakeSnapshot,
    /// Reports that this member will need another snapshot. The leader was retaining the entries
    /// that the member needs to catch up, but is purging them to limit the size of its log.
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
        /// Why the leader steps down.
        reason: StepDownReason,
        /// The other node involved, if any: the target of a leadership transfer, or the node that
        /// has a higher term.
        other: Option<NodeId>,
    },
    /// An automatic leadership transfer, which this leader started by itself, has timed out.
    TransferFailed {
        /// The voter that was to take over.
        to: NodeId,
        /// Why the leader wanted to give up leadership.
        reason: StepDownReason,
    },
    /// A new membership is in effect, although it may not be committed yet.
    ///
    /// The transport should connect to the new members. A removed member keeps receiving messages
    /// until it has learned of its removal, so the transport should disconnect it only once no more
    /// messages are sent to it.
    MembershipChanged {
        /// The index of the entry that holds the membership.
        index: Index,
        /// The membership.
        membership: Membership,
    },
    /// Check immediately whether this peer's process still exists (docs/rules.md, rule 4).
    Probe(NodeId),
    /// The core ignored an input. The caller may count these effects in a metric, by reason.
    Ignored {
        /// The node that sent the input, if any.
        from: Option<NodeId>,
        /// Why the input was ignored.
        reason: IgnoreReason,
    },
    /// This node must stop, permanently or until it is upgraded.
    Stop(StopReason),
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reply {
    /// The proposal or membership change was appended to the leader's log at this index and term.
    /// The request has succeeded once that entry is applied. It has definitely failed if an entry
    /// of another term is applied at the same index.
    Accepted(LogId),
    /// A read may be served when this index is applied.
    ReadAt(Index),
    /// Leadership was transferred to the node with this id.
    Transferred(NodeId),
    /// The request was not performed and never will be. There is one exception: after
    /// [`Rejection::TransferTimedOut`], the transfer may still happen.
    Rejected {
        /// Why the request was rejected.
        reason: Rejection,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
}

/// Why a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rejection {
    /// This node is not the leader. A read on a follower gets this rejection if the follower knows
    /// no leader, or if its leader has rejected the read.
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
    /// The target of the leadership transfer is not a voter, is the leader itself, or is
    /// unreachable.
    BadTransferTarget,
    /// The transfer target did not take over within an election timeout. It may still become the
    /// leader, because the `TimeoutNow` message may only be delayed.
    TransferTimedOut,
}

/// The name of a node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleName {
    /// Follows a leader and may campaign.
    Follower,
    /// Follows a leader and never campaigns, since it has no vote.
    Learner,
    /// Follows a leader and serves clients, but never gets a vote.
    ReadReplica,
    /// Runs a pre-vote, to find out whether it would win an election.
    PreCandidate,
    /// Has started an election, and is collecting votes.
    Candidate,
    /// Has won the election of the current term.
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
    /// A write to the leader's log takes over an election timeout, and a quorum of the other voters
    /// write much faster.
    DiskHangs,
    /// The state machine hangs, and leadership was transferred to a healthier node.
    StateHangs,
    /// The leader cannot read its own snapshot, so it transferred leadership to a healthier node.
    SnapshotUnreadable,
    /// Some of the leader's data is damaged.
    Damaged,
    /// The leader's disk is nearly full.
    LowOnDisk,
    /// Another member can reach more voters than the leader.
    ReachesFewer,
    /// Another member has a higher priority.
    LowerPriority,
    /// Another member has a much shorter round trip to a majority than the leader.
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
    /// The message is addressed to another node, or names this node as the sender.
    Misdirected,
    /// The message is a response from an older term.
    OldTerm,
    /// The message does not fit this node's role. A leader also reports this reason if the sender
    /// is not one of its peers.
    WrongRole,
    /// The input belongs to a request that is no longer current.
    Stale,
    /// The message is inconsistent, so the sender is faulty.
    Malformed,
    /// The message comes from a second leader in the same term, so some node broke the rules of
    /// voting.
    SecondLeader,
    /// The message is a vote request, and this node has a healthy leader (thesis, section 4.2.3).
    LeaderIsHealthy,
    /// The message is an append, and the cache is full of entries that wait for the state machine
    /// or the disk. The leader will resend the append.
    StateIsSlow,
}

/// Why this node must stop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StopReason {
    /// This member was removed from the cluster, and the removal is committed.
    Removed,
    /// An operator has forced a new cluster that does not include this member.
    ///
    /// The core never emits this reason, because it receives no messages from the new cluster. The
    /// caller detects the situation.
    Superseded,
    /// This member's log lacks entries that the member has acknowledged. It may have forgotten a
    /// vote too.
    RolledBack,
    /// This member and its leader have committed different entries at the same index.
    ///
    /// Raft prevents this as long as no member loses synced data. It can happen if the disks of all
    /// members are rolled back to different points in time.
    Forked,
    /// This member is a read replica, and its data has diverged from that of the voters. For
    /// example, the voters were restored from a backup.
    ///
    /// The core never emits this reason, because the voters send a diverged replica no entries. The
    /// caller detects the situation.
    Diverged,
    /// This version cannot decode the entry at this position, because the entry's kind or the
    /// format of its membership is unknown. The node must be upgraded.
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
