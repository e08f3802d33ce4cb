//! The commit rule: when an entry counts as committed (Raft paper, sections 5.3 and 5.4.2).
//!
//! A leader commits an entry of its own term once a quorum has it on disk, and with it all earlier
//! entries. A follower adopts the leader's commit index, as far as its log is known to match.
//!
//! ```text
//!   match index   n1 (leader) 9     n2 7     n3 4      a quorum has 7
//!   term          entry 7 is of the leader's term      commit index = 7
//! ```

use crate::entry::Entry;
use crate::leader::Leader;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId};

impl Raft {
    /// The index of the last entry that this node knows to be committed.
    pub fn commit_index(&self) -> Index {
        self.commit
    }

    /// The committed entries after `index` that are in memory, in order.
    ///
    /// A leader keeps every unapplied entry in memory, unless the entry was written before this
    /// process started.
    pub fn committed_after(&self, index: Index) -> impl Iterator<Item = &Entry> {
        self.log.cache().cached(index.next(), self.commit)
    }

    /// Advances a leader's commit index to the highest entry of its own term that a majority of
    /// each voter set has on disk.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let log = self.log.summary();
        let quorum_index = Index(log.membership().reached(|id| self.match_index(leader, id).0));
        planted!(HalfIsQuorum, let quorum_index = self.reached_by_half(leader));
        if quorum_index <= self.commit {
            return;
        }

        // Entries of earlier terms are never committed by counting replicas, only along with a
        // later entry. Even if a majority has such an entry, a leader that never saw it can still
        // replace it (Raft paper, figure 8).
        let is_own_term = log.term_at(quorum_index) == Some(self.hard_state.term);
        planted!(CommitsOlderTerms, let is_own_term = true);
        if is_own_term {
            self.commit = quorum_index;
            self.raise_read_indexes();
        }
    }

    /// Advances a follower's commit index to `leader_commit`, but not beyond `verified`. The
    /// follower's log is known to match the leader's only up to `verified`. Entries after that
    /// index may be left over from an earlier term.
    pub(crate) fn follow_commit(&mut self, leader_commit: Index, verified: Index) {
        let commit = leader_commit.min(verified);
        planted!(CommitsUnverified, let commit = leader_commit.min(self.log.last_index()));
        self.commit = self.commit.max(commit);
    }

    /// Whether the leader has committed an entry of its own term, and so knows what is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => self.commit >= leader.term_start,
            _ => false,
        }
    }

    /// The highest index that a voter is known to have on disk.
    ///
    /// The leader is treated like any other voter: only its durable entries count. A quorum of
    /// followers can therefore commit an entry before it is on the leader's disk (docs/rules.md,
    /// rule 2).
    pub(crate) fn match_index(&self, leader: &Leader, voter: NodeId) -> Index {
        let own = self.log.writes().durable();
        planted!(SoleVoterCountsUnsynced, let own = self.unsynced_if_alone(leader));
        match leader.peers.get(&voter) {
            Some(peer) => peer.matched,
            None if voter == self.config.id => own,
            None => Index::ZERO,
        }
    }
}
