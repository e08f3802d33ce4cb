//! The status of a node, for operators and tests.

use std::time::Duration;

use crate::effect::RoleName;
use crate::membership::Membership;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{HardState, Index, LogId, NodeId, Term};

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// This node.
    pub id: NodeId,
    /// This node's role.
    pub role: RoleName,
    /// Term and vote. They may not be on disk yet.
    pub hard_state: HardState,
    /// The leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Entries up to here are committed, as far as this node knows.
    pub commit: Index,
    /// Entries up to here are applied.
    pub applied: Index,
    /// Entries up to here are on this node's disk.
    pub durable: Index,
    /// The log begins after this position.
    pub base: LogId,
    /// The log ends at this position.
    pub last: LogId,
    /// The index of the newest complete snapshot.
    pub snapshot: Index,
    /// Whether a snapshot is being taken, or an extra snapshot has been requested outside the
    /// regular schedule.
    pub takes_snapshot: bool,
    /// The current membership.
    pub membership: Membership,
    /// The index of the entry that holds the current membership.
    pub membership_index: Index,
    /// How many times the membership has changed since the node started.
    pub membership_version: u64,
    /// The target of a leadership transfer in progress.
    pub transferring: Option<NodeId>,
    /// The progress of each peer on a leader; empty on other nodes.
    pub peers: Vec<PeerStatus>,
}

/// The replication progress of one peer, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerStatus {
    /// The peer.
    pub id: NodeId,
    /// The match index: the highest index known to be on the peer's disk.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// What the leader is sending to the peer.
    pub state: PeerState,
    /// How long the peer has been silent, in whole election timeouts. For a peer that has never
    /// responded, the time is measured from when this node became the leader or the peer was added.
    pub silent_timeouts: u32,
    /// Whether the peer is reachable but does not catch up.
    ///
    /// That is the case if the peer responds to heartbeats but accepts no entries, or if it is
    /// being sent another snapshot after the first did not suffice. A healthy peer can also appear
    /// stalled for a moment.
    pub is_stalled: bool,
}

/// What a leader sends to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerState {
    /// One append at a time, to find the last matching entry.
    Probe,
    /// Pipelined appends.
    Replicate,
    /// A snapshot.
    Snapshot,
}

impl Raft {
    /// The term of the log entry at `index`, whether or not the entry is durable. Returns `None` if
    /// `index` is beyond the end of the log, or if the entry was purged. The term of the last
    /// purged entry is still known.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.summary().term_at(index)
    }

    /// Whether the log has entries of this term, or may have purged some.
    pub fn may_have_entries_of(&self, term: Term) -> bool {
        let log = self.log.summary();
        let last = log.last_at_most(log.last().index, term);
        last.is_none_or(|last| last.term == term)
    }

    /// The size of the log after the newest snapshot, in bytes.
    pub fn log_bytes_after_snapshot(&self) -> u64 {
        self.log.summary().bytes_after(self.snapshots.newest)
    }

    /// The last membership in the log. Unlike [`Raft::status`], this copies nothing.
    pub fn membership(&self) -> &Membership {
        self.log.summary().membership()
    }

    /// Whether this node knows that [`Raft::membership`] is committed.
    pub fn is_membership_committed(&self) -> bool {
        self.commit >= self.log.summary().membership_index()
    }

    /// The status of this node.
    pub fn status(&self) -> Status {
        let summary = self.log.summary();
        Status {
            id: self.config.id,
            role: self.role_name(),
            hard_state: self.hard_state,
            leader: self.known_leader(),
            commit: self.commit,
            applied: self.apply.applied(),
            durable: self.log.writes().durable(),
            base: summary.base(),
            last: summary.last(),
            snapshot: self.snapshots.newest,
            takes_snapshot: self.snapshots.is_pending(),
            membership: summary.membership().clone(),
            membership_index: summary.membership_index(),
            membership_version: self.log.membership_version(),
            transferring: self.transfer.as_ref().map(|transfer| transfer.to),
            peers: self.peer_statuses().collect(),
        }
    }

    /// Updates a status that [`Raft::status`] returned earlier, and returns whether anything
    /// changed. This is cheaper than building a new status, since the membership is copied only if
    /// it changed.
    ///
    /// `status` must come from this same `Raft` instance, and not from before a restart.
    pub fn refresh(&self, status: &mut Status) -> bool {
        let summary = self.log.summary();
        let Status {
            id,
            role,
            hard_state,
            leader,
            commit,
            applied,
            durable,
            base,
            last,
            snapshot,
            takes_snapshot,
            membership,
            membership_index,
            membership_version,
            transferring,
            peers,
        } = status;

        let mut changed = set(id, self.config.id);
        changed |= set(role, self.role_name());

        changed |= set(hard_state, self.hard_state);
        changed |= set(leader, self.known_leader());
        changed |= set(commit, self.commit);
        changed |= set(applied, self.apply.applied());
        changed |= set(durable, self.log.writes().durable());
        changed |= set(base, summary.base());
        changed |= set(last, summary.last());
        changed |= set(snapshot, self.snapshots.newest);
        changed |= set(takes_snapshot, self.snapshots.is_pending());
        changed |= set(membership_index, summary.membership_index());
        changed |= set(transferring, self.transfer.as_ref().map(|transfer| transfer.to));

        if set(membership_version, self.log.membership_version()) {
            membership.clone_from(summary.membership());
            changed = true;
        }

        if !self.peer_statuses().eq(peers.iter().cloned()) {
            peers.clear();
            peers.extend(self.peer_statuses());
            changed = true;
        }
        changed
    }

    fn peer_statuses(&self) -> impl Iterator<Item = PeerStatus> {
        let peers = match &self.role {
            Role::Leader(leader) => Some(leader.peers.iter()),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };

        let timeouts = |time: Duration| time.div_duration_f32(self.config.election_timeout) as u32;
        peers.into_iter().flatten().map(move |(id, peer)| PeerStatus {
            id: *id,
            matched: peer.matched,
            next: peer.next,
            state: peer.state(),
            silent_timeouts: timeouts(self.now.since(peer.contact)),
            is_stalled: peer.is_stalled(),
        })
    }
}

/// Sets a field. Returns whether its value changed.
fn set<T: PartialEq>(field: &mut T, value: T) -> bool {
    let changed = *field != value;
    *field = value;
    changed
}
