//! Prevents a read replica from following voters whose log has diverged from the replica's log
//! (docs/adr/0026-read-replicas.md).
//!
//! An index and a term identify an entry only as long as the voters never lose what they have
//! stored. If all voters are restored from older copies of their disks, they reuse the same terms
//! for different entries:
//!
//! ```text
//!   index      1 2 3 4 5 6 7 8
//!   replica    a a a b b b          a, b and c are the random ids of the leaders' processes
//!   voters     a a a c c c c c      b and c may have had the same term
//! ```
//!
//! To detect such a divergence, each leader of a cluster with read replicas records where its
//! entries begin. The leader's first entry is a membership entry. It adds a [`TermStart`], which
//! holds the random id of the leader's process.
//!
//! In each heartbeat response, a replica sends a [`HistoryMark`]: the index of its last entry, and
//! the id of the leader process that appended that entry. A replica has only committed entries, so
//! the current leader must find the same id at that index in its own log. Until the ids have
//! matched, the leader sends the replica no entries, snapshots or read indexes.

use crate::membership::Membership;
use crate::message::Body;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Incarnation, Index, NodeId};

/// How many [`TermStart`]s a membership keeps. If a replica has missed more elections than this,
/// the leader cannot verify its history, and treats it as diverged.
const MAX_TERM_STARTS: usize = 128;

/// Where the entries of one leader begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TermStart {
    /// The leader's first entry.
    pub index: Index,
    /// The random id of the leader's process.
    pub leader: Incarnation,
}

/// Identifies the last entry of a read replica. Unlike an index and a term, the mark stays unique
/// even if the voters are rolled back and reuse a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HistoryMark {
    /// The index of the entry.
    pub index: Index,
    /// The random id of the leader process that appended the entry.
    pub leader: Incarnation,
}

/// Whether a peer's log has the same history as the leader's. The leader checks this only for read
/// replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PeerHistory {
    Unchecked,
    Same,
    /// The replica has a different history. The leader stops sending it even heartbeats, so that
    /// the replica notices that it has no leader.
    Diverged,
}

impl Membership {
    /// Returns the [`HistoryMark`] that identifies a read replica's last entry. The replica's log
    /// ends at `last`, and `self` is the last membership in that log.
    ///
    /// Returns `None` if the log ends before the entry that added the replica to the cluster. Such
    /// a log cannot have diverged: any leader that knows the replica has the entry that added it,
    /// and therefore has the same entries before it.
    pub fn history_mark(&self, replica: NodeId, last: Index) -> Option<HistoryMark> {
        let leader = self.term_starts.last().map_or(Incarnation(0), |start| start.leader);
        let was_added = self.is_read_replica(replica) || self.removed.contains(&replica);
        was_added.then_some(HistoryMark { index: last, leader })
    }

    /// Whether a log is known to contain the entry that `mark` identifies. Call this on the last
    /// membership in that log, and pass the log's last index as `last`.
    pub fn has_history(&self, mark: HistoryMark, last: Index) -> bool {
        planted!(IgnoresReplicaHistory, return true);
        let start = self.term_starts.iter().rfind(|start| start.index <= mark.index);
        mark.index <= last && start.is_some_and(|start| start.leader == mark.leader)
    }

    /// Whether leaders must record their [`TermStart`]s, which are needed to check a read replica's
    /// [`HistoryMark`]. This is the case if the cluster has read replicas or has evicted some. An
    /// evicted replica sends its mark once more before it deletes its data.
    pub(crate) fn records_term_starts(&self) -> bool {
        !self.read_replicas.is_empty() || !self.evicted.is_empty()
    }

    /// Whether this membership was appended only to record the start of a term, without changing
    /// any members. `index` is the index of its entry.
    pub(crate) fn is_term_start(&self, index: Index) -> bool {
        self.term_starts.last().is_some_and(|start| start.index == index)
    }
}

impl Raft {
    /// Whether this node, as the leader, has yet to verify that the log of `other` has not diverged
    /// from its own log. Always `false` on other nodes.
    ///
    /// If so, `other` must not be given a read index, and the writes that it forwards must be
    /// rejected.
    pub fn doubts_history_of(&self, other: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.get(&other).is_none_or(|peer| peer.history != PeerHistory::Same)
    }

    /// Prepares a membership for appending: adds this leader's [`TermStart`] if the cluster has
    /// read replicas or evicted ones, and otherwise removes all term starts.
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

    /// Checks whether a peer's log has diverged from this leader's log, and records the result.
    /// `mark` comes from the peer's heartbeat response. A peer that sends no mark counts as not
    /// diverged.
    pub(crate) fn check_history(&mut self, from: NodeId, mark: Option<HistoryMark>) -> PeerHistory {
        let last = self.log.last_index();
        let is_same = mark.is_none_or(|mark| self.membership().has_history(mark, last));
        let history = if is_same { PeerHistory::Same } else { PeerHistory::Diverged };
        if let Some((_, peer)) = self.peer(from) {
            peer.history = history;
        }
        history
    }

    /// Whether a message may raise this node's term.
    ///
    /// Read replicas need two special rules:
    ///
    /// - No node adopts a term from a read replica. If the replica's log has diverged, its term is
    ///   meaningless to the voters, and must not depose their leader.
    /// - A read replica adopts terms only from leaders. If it adopted a candidate's term, its term
    ///   could exceed that of the next leader. The replica would then ignore that leader, and the
    ///   first rule would keep the leader from catching up with the term.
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
