//! Replaces a damaged state with a snapshot from the leader (docs/adr/0027-repairs.md).
//!
//! Votes and acknowledgements depend only on the log, not on the state. A member whose state is
//! damaged therefore keeps voting and storing entries, and the leader keeps sending it entries
//! while the snapshot is in transit:
//!
//! ```text
//!   follower                                  leader
//!   pauses apply after entry 40
//!   HeartbeatAck needs_snapshot=41  ───────▶  takes a snapshot at 43
//!   stores entries 41 to 90         ◀───────  sends the snapshot, and entries as usual
//!   keeps its log, replaces its state, and applies entries 44 to 90
//! ```
//!
//! The snapshot must be ahead of the follower's applied index. With an older snapshot, the
//! follower's clients would see the state go back in time, and crash recovery could not detect an
//! unfinished installation. The follower therefore stops applying entries while it waits. If it
//! continued on a busy cluster, every snapshot would be outdated by the time it arrived.

use bytes::Bytes;

use crate::effect::{Effect, Effects};
use crate::entry::EntryKind;
use crate::event::Delivery;
use crate::history::PeerHistory;
use crate::log::SnapshotMeta;
use crate::raft::Raft;
use crate::replication::{SendAction, SendMode};
use crate::role::Role;
use crate::snapshot::Installation;
use crate::types::{Index, NodeId, Time, TransferId};

/// The leader's progress in repairing a peer's damaged state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PeerRepair {
    /// The lowest index that the snapshot must cover, as the peer reported in its last heartbeat
    /// response.
    pub(crate) needs_snapshot: Option<Index>,
    /// The transfer in progress.
    pub(crate) transfer: Option<TransferId>,
    /// No snapshot is taken or sent for the peer before this time.
    pub(crate) not_before: Time,
}

/// The damaged member's side.
impl Raft {
    /// Whether applying entries is paused because the state is waiting to be replaced by a
    /// snapshot.
    pub fn is_apply_paused(&self) -> bool {
        self.apply.has_failed || (self.apply.wants_repair && !matches!(self.role, Role::Leader(_)))
    }

    /// The lowest index that a snapshot must cover to repair this node's state; `None` unless this
    /// node is asking for a repair.
    pub(crate) fn needed_snapshot(&self) -> Option<Index> {
        let is_asking = self.apply.wants_repair && !self.is_installing();
        is_asking.then(|| self.apply.next().max(self.snapshots.newest.next()))
    }

    /// Starts replacing the state with a received snapshot. The log must already contain the last
    /// entry that the snapshot covers.
    ///
    /// The log is not reset. This node may have acknowledged entries after the snapshot, and the
    /// leader may have committed them on that basis. If this node dropped those entries, it could
    /// help to elect a leader that lacks them.
    pub(crate) fn repair_state(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        planted!(RepairResetsLog, return self.repair_with_reset(from, id, meta, fx));
        let index = meta.position.index;
        // This write is ordered after the writes of the entries that the snapshot covers, so the
        // state is never ahead of the durable log.
        let write = self.log.keep_snapshot(self.now, from, id, meta);
        self.apply.begin_install(Installation {
            write: write.seq,
            index,
            from,
            id,
            is_passed: false,
        });
        self.commit = self.commit.max(index);
        fx.push(Effect::Persist(write));
    }
}

/// The leader's side.
impl Raft {
    /// Advances the repair of a peer's state, if the peer has asked for one. Called after each
    /// heartbeat response from the peer.
    pub(crate) fn advance_repair(&mut self, to: NodeId, fx: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(peer) = leader.peers.get(&to) else { return };
        let PeerRepair { needs_snapshot: Some(needed), transfer: None, not_before } = peer.repair
        else {
            return;
        };
        if self.now < not_before || peer.history != PeerHistory::Same || self.transfer.is_some() {
            return;
        }

        if needed <= self.snapshots.newest {
            let has_turn =
                !peer.is_read_replica || self.has_turn(leader, peer, &SendAction::Snapshot);
            // A peer that lacks purged entries gets a snapshot through normal replication, so it
            // needs no second one.
            if has_turn && matches!(peer.mode, SendMode::Replicate(_)) {
                self.send_repair_snapshot(to, fx);
            }
        } else if needed <= self.apply.applied() {
            if !self.snapshots.is_pending() {
                self.snapshots.request(Index::ZERO);
            }
        } else if needed == self.log.last_index().next() {
            // The cluster is idle, and the peer has applied the whole log. Append a no-op, so that
            // there can be a snapshot that is newer than the peer's state.
            self.append_entry(EntryKind::NOOP, 0, Bytes::new(), fx);
        }
    }

    /// Handles the end of a snapshot transfer, and returns whether the transfer was part of a
    /// repair.
    ///
    /// The leader then waits for an election timeout before it starts another repair of this peer.
    /// Heartbeat responses that are still in transit ask for a snapshot too, and must not trigger a
    /// second transfer.
    pub(crate) fn end_repair_transfer(&mut self, to: NodeId, id: TransferId) -> bool {
        let not_before = self.now.after(self.config.election_timeout);
        match self.peer(to) {
            Some((_, peer)) if peer.repair.transfer == Some(id) => {
                peer.repair = PeerRepair { not_before, ..PeerRepair::default() };
                true
            }
            _ => false,
        }
    }

    /// Postpones the repairs of all peers. Called when this leader has failed to take a snapshot.
    /// Without the delay, every heartbeat response would trigger another attempt.
    ///
    /// The failure is counted like an unreadable snapshot. A leader that keeps failing therefore
    /// transfers leadership to a member that can send a snapshot.
    pub(crate) fn postpone_repairs(&mut self) {
        let not_before = self.now.after(self.apply_timeout());
        let Role::Leader(leader) = &mut self.role else { return };
        for peer in leader.peers.values_mut().filter(|peer| peer.repair.needs_snapshot.is_some()) {
            peer.repair.not_before = not_before;
            self.snapshots.on_sent(Delivery::Unreadable);
        }
    }

    fn send_repair_snapshot(&mut self, to: NodeId, fx: &mut Effects) {
        self.counter += 1;
        let id = TransferId { incarnation: self.config.incarnation, counter: self.counter };
        if let Some((_, peer)) = self.peer(to) {
            peer.repair.transfer = Some(id);
        }
        fx.push(Effect::SendSnapshot { to, term: self.hard_state.term, id });
    }
}
