//! Replaces a damaged state with a snapshot from the leader (docs/adr/0027-repairs.md).
//!
//! Votes and acknowledgements depend only on the log. So a member whose state is damaged goes on
//! voting and storing entries, and the leader goes on sending them during the transfer:
//!
//! ```text
//!   follower                                  leader
//!   pauses apply after entry 40
//!   HeartbeatAck needs_snapshot=41  ───────▶  takes a snapshot at 43
//!   stores entries 41 to 90         ◀───────  sends the snapshot, and entries as usual
//!   keeps its log, replaces its state, and applies entries 44 to 90
//! ```
//!
//! The snapshot must be newer than every state that the follower has had. Otherwise its clients
//! would see the state go back, and recovery could not tell that an installation is unfinished.
//! That is why the follower pauses apply: on a busy cluster it would overtake every snapshot in
//! transit.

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

/// How far a leader has come with the repair of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PeerRepair {
    /// The index that a snapshot must reach, from the peer's last heartbeat response.
    pub(crate) needs_snapshot: Option<Index>,
    /// The transfer in progress.
    pub(crate) transfer: Option<TransferId>,
    /// No snapshot is taken or sent for the peer before this time.
    pub(crate) not_before: Time,
}

/// The damaged member's side.
impl Raft {
    /// Whether the state machine gets no entries until a snapshot has replaced its state.
    pub fn is_apply_paused(&self) -> bool {
        self.apply.has_failed || (self.apply.wants_repair && !matches!(self.role, Role::Leader(_)))
    }

    /// The lowest index of a snapshot that can repair the state, while this node asks for one.
    pub(crate) fn needed_snapshot(&self) -> Option<Index> {
        let is_asking = self.apply.wants_repair && !self.is_installing();
        is_asking.then(|| self.apply.next().max(self.snapshots.newest.next()))
    }

    /// Starts replacing the state with a snapshot whose last entry is in the log.
    ///
    /// The log must stay. The leader may have committed later entries because this node
    /// acknowledged them, and without them this node could help to elect a leader that lacks them.
    pub(crate) fn repair_state(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        planted!(RepairResetsLog, return self.repair_with_reset(from, id, meta, fx));
        let index = meta.position.index;
        // The write follows those of the entries, so the state is never ahead of the durable log.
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
    /// Takes the next step of a peer's repair, after each of its heartbeat responses.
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
            // A peer that lacks purged entries gets a snapshot anyway.
            if has_turn && matches!(peer.mode, SendMode::Replicate(_)) {
                self.send_repair_snapshot(to, fx);
            }
        } else if needed <= self.apply.applied() {
            if !self.snapshots.is_pending() {
                self.snapshots.request(Index::ZERO);
            }
        } else if needed == self.log.last_index().next() {
            // The cluster is idle, and the peer has applied everything.
            self.append_entry(EntryKind::NOOP, 0, Bytes::new(), fx);
        }
    }

    /// Handles the end of a transfer, and returns whether it was that of a repair. Heartbeat
    /// responses that are still in transit ask for a snapshot too, so the next attempt waits.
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

    /// Delays all repairs after a failed snapshot, or every heartbeat would cause another attempt.
    /// The failure counts like a snapshot that cannot be read, so a leader that keeps failing hands
    /// over to a member that can send one.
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
