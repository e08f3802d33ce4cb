//! Messages between nodes.

use std::fmt;
use std::time::Duration;

use crate::entry::{Entry, EntryList};
use crate::history::HistoryMark;
use crate::leadership::RecentTransfers;
use crate::types::{Index, LogId, NodeId, RequestId, Term, TransferId};

/// A message between the cores of two nodes. The transport may drop, duplicate, delay and reorder
/// messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's current term. A pre-vote carries the term of the planned election separately,
    /// in its body.
    pub term: Term,
    /// The content.
    pub body: Body,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}→{} term {} {}", self.from, self.to, self.term, self.body)
    }
}

/// The number of a heartbeat round within a term. If a majority responds, the sender was still the
/// leader when it sent the round (thesis, section 6.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Round(pub u64);

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// Whether a node's state machine and snapshot are healthy enough for the node to lead. The
/// variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum StateStatus {
    /// Fit to lead.
    #[default]
    Healthy,
    /// The newest snapshot is unreadable, so the node cannot send it to a member that needs a
    /// snapshot.
    SnapshotUnreadable,
    /// The state machine is hung, so the node completes no writes or linearizable reads.
    StateHangs,
    /// The state is damaged, and the node applies nothing until it has installed a snapshot.
    AwaitsSnapshot,
}

impl fmt::Display for StateStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StateStatus::Healthy => "healthy",
            StateStatus::SnapshotUnreadable => "snapshot unreadable",
            StateStatus::StateHangs => "state hangs",
            StateStatus::AwaitsSnapshot => "awaits snapshot",
        })
    }
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Body {
    /// AppendEntries (Raft paper, figure 2).
    Append {
        /// The position of the entry that precedes `entries` in the leader's log.
        prev: LogId,
        /// Consecutive entries after `prev`; may be empty.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The follower's log matches the leader's up to `matched`, and this part is durable.
    AppendAccepted {
        /// The highest index that is durable and known to match the log of this term's leader.
        matched: Index,
    },
    /// The follower's log does not hold the entry `prev` of the append.
    AppendRejected {
        /// The `prev.index` of the rejected append.
        prev: Index,
        /// Where the leader should try next. This is the follower's last entry whose index and term
        /// are both at most those of the rejected `prev`. The follower's later entries cannot match
        /// the leader's log.
        hint: LogId,
    },
    /// Sent periodically by the leader to keep followers from campaigning. The responses confirm
    /// its leadership.
    Heartbeat {
        /// The newest round. A response also confirms all earlier rounds.
        round: Round,
        /// The commit index, capped at this follower's match index.
        commit: Index,
        /// The lowest index that must not be purged, because a member that is catching up may still
        /// need it. Followers retain these entries too, since any of them may be the next leader.
        keep_log_from: Option<Index>,
    },
    /// Accepts the sender of a heartbeat as the leader of this term.
    HeartbeatAck {
        /// The heartbeat's round.
        round: Round,
        /// The index up to which the follower's log is known to match the leader's, including
        /// entries that are not synced yet. The leader uses it to detect that an append or an
        /// acknowledgement was lost.
        verified: Index,
        /// Whether the follower is healthy enough to lead.
        state_status: StateStatus,
        /// The last index that the follower's state machine has applied.
        applied: Index,
        /// How long the last write to the follower's log took, or the age of the write in progress
        /// if that is longer.
        write_time: Duration,
        /// Set only by a read replica, and identifies its last entry. The leader uses it to verify
        /// that the replica's log has not diverged from its own.
        history: Option<HistoryMark>,
        /// Set if the follower's state is damaged. The follower asks for a snapshot that covers at
        /// least this index.
        needs_snapshot: Option<Index>,
    },
    /// Measures the delay of the connection that carries appends. A ping queues behind the appends,
    /// and its response queues behind whatever the follower sends to the leader.
    Ping {
        /// The ping's sequence number. The leader numbers its pings per follower and term.
        number: u64,
        /// The last entry that was sent to the follower. The follower responds to the ping only if
        /// it has received that entry, or if it is dropping appends because of its own backlog.
        sent: Index,
        /// Whether the transport must make the message larger than one packet.
        is_padded: bool,
    },
    /// The response to a ping. The follower has received the entries that were sent before the
    /// ping, unless it is dropping appends because of its own backlog. The entries may not be
    /// synced yet.
    Pong {
        /// The number of the ping.
        number: u64,
        /// Whether the transport must pad the response to more than one packet. Copied from the
        /// ping, so that the link is tested with a large message in both directions.
        is_padded: bool,
    },
    /// Asks whether the receiver would vote for the sender (thesis, section 9.6).
    PreVote {
        /// The term in which the sender would campaign.
        next: Term,
        /// The sender's last entry.
        last: LogId,
    },
    /// The response to a pre-vote.
    PreVoteReply {
        /// The term of the planned election, copied from the request.
        next: Term,
        /// Whether the sender would grant the vote.
        granted: bool,
    },
    /// RequestVote (Raft paper, figure 2).
    Vote {
        /// The candidate's last entry.
        last: LogId,
        /// The leader itself requested this election ([`Body::TimeoutNow`]), so voters grant the
        /// vote even if they still hear from that leader.
        transfer: bool,
    },
    /// The response to a vote request.
    VoteReply {
        /// Whether the vote is granted. If so, it is durable.
        granted: bool,
    },
    /// Informs the receiver that its term is outdated. The newer term is in [`Message::term`].
    HigherTerm,
    /// Asks the receiver to campaign immediately, to complete a leadership transfer (thesis,
    /// section 3.10).
    TimeoutNow {
        /// The counts of recent automatic transfers, including this transfer. The higher the
        /// counts, the longer the next leader waits before it starts a transfer itself. All counts
        /// are zero if an operator requested this transfer.
        recent: RecentTransfers,
    },
    /// Asks the leader at which index a batch of reads may be served.
    ReadIndex {
        /// The id of the batch of reads.
        id: RequestId,
    },
    /// The response to [`Body::ReadIndex`].
    ReadIndexReply {
        /// The batch.
        id: RequestId,
        /// The reads may be served once this index is applied. `None` if the sender is not the
        /// leader.
        index: Option<Index>,
    },
    /// Acknowledges a complete snapshot. The snapshot itself arrives on a separate stream, as
    /// [`Event::SnapshotReceived`](crate::Event).
    SnapshotAck {
        /// The transfer.
        id: TransferId,
        /// The highest index that is durable and matches the leader's log, as in `AppendAccepted`.
        matched: Index,
    },
}

impl Body {
    /// Whether the message is a request rather than a response.
    ///
    /// A node answers a request from an old term, so that the sender learns the new term. It never
    /// answers a response, or two nodes could answer each other forever.
    pub fn is_request(&self) -> bool {
        match self {
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::PreVote { .. }
            | Body::Vote { .. }
            | Body::TimeoutNow { .. }
            | Body::Ping { .. }
            | Body::ReadIndex { .. } => true,
            Body::AppendAccepted { .. }
            | Body::AppendRejected { .. }
            | Body::HeartbeatAck { .. }
            | Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::Pong { .. }
            | Body::HigherTerm
            | Body::ReadIndexReply { .. }
            | Body::SnapshotAck { .. } => false,
        }
    }

    /// Whether the message must bypass queued appends in the transport. All messages are urgent
    /// except appends, pings, and the responses to those two.
    pub fn is_urgent(&self) -> bool {
        !matches!(
            self,
            Body::Append { .. }
                | Body::AppendAccepted { .. }
                | Body::AppendRejected { .. }
                | Body::Ping { .. }
                | Body::Pong { .. }
        )
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Body::Append { prev, entries, commit } => {
                write!(f, "Append prev={prev} commit={commit} {}", EntryList(entries))
            }
            Body::AppendAccepted { matched } => write!(f, "AppendAccepted matched={matched}"),
            Body::AppendRejected { prev, hint } => {
                write!(f, "AppendRejected prev={prev} hint={hint}")
            }
            Body::Heartbeat { round, commit, keep_log_from } => {
                write!(f, "Heartbeat {round} commit={commit}")?;
                keep_log_from.map_or(Ok(()), |index| write!(f, " needed={index}"))
            }
            Body::HeartbeatAck {
                round,
                verified,
                state_status,
                applied,
                write_time,
                needs_snapshot,
                ..
            } => {
                write!(f, "HeartbeatAck {round} verified={verified} applied={applied}")?;
                if write_time.as_millis() > 0 {
                    write!(f, " write={}ms", write_time.as_millis())?;
                }
                if let Some(index) = needs_snapshot {
                    write!(f, " needs_snapshot={index}")?;
                }
                if *state_status == StateStatus::Healthy {
                    Ok(())
                } else {
                    write!(f, " {state_status}")
                }
            }
            Body::PreVote { next, last } => write!(f, "PreVote next={next} last={last}"),
            Body::PreVoteReply { next, granted } => {
                write!(f, "PreVoteReply next={next} granted={granted}")
            }
            Body::Vote { last, transfer } => {
                write!(f, "Vote last={last}{}", if *transfer { " transfer" } else { "" })
            }
            Body::VoteReply { granted } => write!(f, "VoteReply granted={granted}"),
            Body::HigherTerm => f.write_str("HigherTerm"),
            Body::TimeoutNow { .. } => f.write_str("TimeoutNow"),
            Body::Ping { number, sent, .. } => write!(f, "Ping {number} sent={sent}"),
            Body::Pong { number, .. } => write!(f, "Pong {number}"),
            Body::ReadIndex { id } => write!(f, "ReadIndex {id}"),
            Body::ReadIndexReply { id, index: Some(index) } => {
                write!(f, "ReadIndexReply {id} index={index}")
            }
            Body::ReadIndexReply { id, index: None } => write!(f, "ReadIndexReply {id} rejected"),
            Body::SnapshotAck { id, matched } => write!(f, "SnapshotAck {id} matched={matched}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends may be large and numerous. A follower whose heartbeats queued behind them would lose
    /// its leader.
    #[test]
    fn only_appends_pings_and_their_responses_can_wait() {
        let matched = Index(1);
        let commit = Index(1);
        let prev = LogId::new(1, 1);
        let can_wait = [
            Body::Append { prev, entries: Vec::new(), commit },
            Body::AppendAccepted { matched },
            Body::AppendRejected { prev: matched, hint: prev },
            Body::Ping { number: 1, sent: matched, is_padded: false },
            Body::Pong { number: 1, is_padded: false },
        ];
        let urgent = [
            Body::Heartbeat { round: Round(1), commit, keep_log_from: None },
            Body::HeartbeatAck {
                round: Round(1),
                verified: matched,
                state_status: StateStatus::Healthy,
                applied: matched,
                write_time: Duration::ZERO,
                history: None,
                needs_snapshot: None,
            },
            Body::Vote { last: prev, transfer: false },
            Body::TimeoutNow { recent: RecentTransfers::default() },
        ];
        assert!(!can_wait.iter().any(Body::is_urgent));
        assert!(urgent.iter().all(Body::is_urgent));
    }
}
