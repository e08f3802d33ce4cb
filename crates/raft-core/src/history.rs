//! Keeps a read replica from following voters that have another history (docs/adr/0026-read-replicas.md).
//!
//! Index and term identify an entry only while the voters keep what they have stored. If all of them
//! are put back from copies, they use the same terms again, for other entries:
//!
//! ```text
//!   index      1 2 3 4 5 6 7 8
//!   replica    a a a b b b          a, b and c are the random ids of the leaders' processes
//!   voters     a a a c c c c c      b and c may have had the same term
//! ```
//!
//! So in a cluster with read replicas, a leader's first entry is a membership that adds its
//! [`TermStart`]. A replica reports its [`HistoryMark`] in each heartbeat response. It has only
//! committed entries, so the leader must have the same id at that index. Until the leader has seen
//! that, it sends the replica no entry, no snapshot and no read index.

use crate::membership::Membership;
use crate::message::Body;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Incarnation, Index, NodeId};

/// How many [`TermStart`]s a membership keeps. A replica that has missed more elections cannot be
/// compared, and is treated as if it had another history.
const MAX_TERM_STARTS: usize = 128;

/// Where the entries of one leader begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TermStart {
    /// The leader's first entry.
    pub index: Index,
    /// The random id of its process.
    pub leader: Incarnation,
}

/// The last entry of a read replica, in a form that no other history has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HistoryMark {
    /// The index of the entry.
    pub index: Index,
    /// The process that has appended it as the leader.
    pub leader: Incarnation,
}

/// What a leader knows about the history of a peer. Only read replicas are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PeerHistory {
    Unchecked,
    Same,
    /// The replica gets no heartbeats either, so that it finds itself without a leader.
    Diverged,
}

impl Membership {
    /// The mark of a read replica whose log ends at `last`, with this membership.
    ///
    /// `None` if the log ends before the entry that has added the replica. Every leader that knows the
    /// replica has that entry, and so all earlier ones.
    pub fn history_mark(&self, replica: NodeId, last: Index) -> Option<HistoryMark> {
        let leader = self.term_starts.last().map_or(Incarnation(0), |start| start.leader);
        let was_added = self.is_read_replica(replica) || self.removed.contains(&replica);
        was_added.then_some(HistoryMark { index: last, leader })
    }

    /// Whether a log that ends at `last`, with this membership, is known to have the marked entry.
    pub fn has_history(&self, mark: HistoryMark, last: Index) -> bool {
        planted!(IgnoresReplicaHistory, return true);
        let start = self.term_starts.iter().rfind(|start| start.index <= mark.index);
        mark.index <= last && start.is_some_and(|start| start.leader == mark.leader)
    }

    /// Whether a read replica may report a mark. An evicted one does that before it deletes its data.
    pub(crate) fn records_term_starts(&self) -> bool {
        !self.read_replicas.is_empty() || !self.evicted.is_empty()
    }

    /// Whether the entry at `index`, with this membership, only records the start of a term.
    pub(crate) fn is_term_start(&self, index: Index) -> bool {
        self.term_starts.last().is_some_and(|start| start.index == index)
    }
}

impl Raft {
    /// Whether this node leads, and does not know that the other node has its history. That node must
    /// then get no read index, and its writes must be rejected.
    pub fn doubts_history_of(&self, other: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.get(&other).is_none_or(|peer| peer.history != PeerHistory::Same)
    }

    /// A membership as this leader appends it.
    pub(crate) fn with_term_start(&self, mut membership: Membership) -> Membership {
        let Role::Leader(leader) = &self.role else { return membership };
        let own = TermStart { index: leader.term_start, leader: self.config.incarnation };
        if !membership.records_term_starts() {
            membership.term_starts.clear();
        } else if membership.term_starts.last() != Some(&own) {
            membership.term_starts.push(own);
            let excess = membership.term_starts.len().saturating_sub(MAX_TERM_STARTS);
            membership.term_starts.drain(..excess);
        }
        membership
    }

    /// Compares the mark in a peer's heartbeat response with this leader's log.
    pub(crate) fn check_history(&mut self, from: NodeId, mark: Option<HistoryMark>) -> PeerHistory {
        let last = self.log.last_index();
        let is_same = mark.is_none_or(|mark| self.membership().has_history(mark, last));
        let history = if is_same { PeerHistory::Same } else { PeerHistory::Diverged };
        if let Some((_, peer)) = self.peer(from) {
            peer.history = history;
        }
        history
    }

    /// Whether a message may raise this node's term. A read replica may have its term from another
    /// history, and must not depose a leader with it. In return it takes terms only from leaders, so
    /// that no later leader of its own history has a lower one.
    pub(crate) fn trusts_term_of(&self, from: NodeId, body: &Body) -> bool {
        let membership = self.membership();
        match body {
            Body::Append { .. } | Body::Heartbeat { .. } => true,
            Body::ReadIndex { .. } if !membership.members.contains_key(&from) => false,
            _ => {
                let is_replica =
                    |id| membership.is_read_replica(id) || membership.evicted.contains(&id);
                !is_replica(from) && !is_replica(self.config.id)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_must_have_the_leader_of_its_index() {
        let start = |index, leader| TermStart { index: Index(index), leader: Incarnation(leader) };
        let term_starts = vec![start(3, 0xa), start(6, 0xc)];
        let membership = Membership { term_starts, ..Membership::default() };
        let has = |index, leader| {
            let mark = HistoryMark { index: Index(index), leader: Incarnation(leader) };
            membership.has_history(mark, Index(8))
        };

        assert!(has(3, 0xa) && has(5, 0xa) && has(6, 0xc) && has(8, 0xc));
        assert!(!has(6, 0xa), "the voters were copied in the middle of that term");
        assert!(!has(7, 0xb), "the voters have forgotten that term");
        assert!(!has(9, 0xc), "the log is shorter");
        assert!(!has(2, 0xa), "that term is no longer recorded");
    }
}
