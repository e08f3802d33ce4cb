//! Snapshots and log compaction: when to take a snapshot, what to purge afterwards, and how to
//! install one from the leader (Raft paper, section 7; docs/rules.md, rule 9).
//!
//! An installation resets the log first, which is quick. Then it replaces the state, which may take
//! minutes:
//!
//! ```text
//!   SnapshotReceived ─▶ Persist install ─▶ Persisted ─┬▶ SnapshotAck, votes, later entries
//!                                                     └▶ ApplySnapshot ─▶ Applied ─▶ Apply …
//! ```
//!
//! Once the log is reset, everything that this node acknowledges is on its disk, either in the
//! snapshot or in the log. The node can therefore vote and acknowledge entries while its state is
//! still being replaced. If it crashes during that time, there is a gap between its state and its
//! log. The caller must then finish installing the snapshot before it restores the core.

use crate::effect::{Effect, Effects, IgnoreReason, StopReason};
use crate::event::Delivery;
use crate::invariant::invariant;
use crate::log::SnapshotMeta;
use crate::message::Body;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Incarnation, Index, NodeId, Term, TransferId, WriteSeq};

/// When to take the next snapshot, and how far the log may be purged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SnapshotSchedule {
    /// The newest complete snapshot. It covers all purged entries.
    pub(crate) newest: Index,
    /// Whether a snapshot is being taken.
    taking: bool,
    /// How far the log could be purged if no member were catching up.
    purgeable: Index,
    /// The lowest index that must stay in the log for members that are catching up, according to
    /// the leader's last heartbeat.
    pub(crate) keep_log_from: Option<Index>,
    /// Bytes passed to the state machine since the last snapshot began.
    bytes_since: u64,
    /// `Some` if a snapshot should be taken to free disk space. The flag inside says whether the
    /// node is low on disk.
    space_wanted: Option<bool>,
    /// `Some` if the last snapshot was started to free disk space, in which case the purge that
    /// follows it retains fewer entries. The flag inside says whether the node was low on disk.
    for_space: Option<bool>,
    /// Whether a snapshot was requested for the repair of this node or of a peer.
    is_requested: bool,
    /// The log is damaged up to this index, so these entries are not retained for peers.
    damaged_through: Index,
    /// After a snapshot has failed, the next attempt waits until the entry at this index is
    /// applied.
    not_before: Index,
    /// The number of consecutive failures to read the newest snapshot for a peer.
    unreadable: u32,
}

/// After this many consecutive failures, the snapshot counts as unreadable.
const MAX_UNREADABLE: u32 = 3;

impl SnapshotSchedule {
    pub(crate) fn new(newest: Index, purgeable: Index) -> SnapshotSchedule {
        SnapshotSchedule {
            newest,
            taking: false,
            purgeable,
            keep_log_from: None,
            bytes_since: 0,
            space_wanted: None,
            for_space: None,
            is_requested: false,
            damaged_through: Index::ZERO,
            not_before: Index::ZERO,
            unreadable: 0,
        }
    }

    pub(crate) fn count_bytes(&mut self, bytes: u64) {
        self.bytes_since += bytes;
    }

    /// Whether a snapshot is being taken, or an extra snapshot has been requested outside the
    /// regular schedule.
    pub(crate) fn is_pending(&self) -> bool {
        self.taking || self.space_wanted.is_some() || self.is_requested
    }

    /// Requests a snapshot that is needed to repair this node or a peer. Once the snapshot is
    /// taken, the log is purged at least up to `purge_through`, but never beyond the snapshot.
    pub(crate) fn request(&mut self, purge_through: Index) {
        self.is_requested = true;
        self.damaged_through = self.damaged_through.max(purge_through);
    }

    /// Records that a snapshot from the leader has become the newest one.
    pub(crate) fn on_installed(&mut self, index: Index) {
        self.newest = self.newest.max(index);
        self.bytes_since = 0;
        self.unreadable = 0;
    }

    /// Counts consecutive failures to read the newest snapshot while sending it to a peer. Taking a
    /// new snapshot does not reset the count, because the new snapshot shares files with the old
    /// snapshot, and those files may be the corrupt ones.
    pub(crate) fn on_sent(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Complete => self.unreadable = 0,
            Delivery::Unreadable => self.unreadable = self.unreadable.saturating_add(1),
            Delivery::Failed => {}
        }
    }

    /// Forgets earlier failures to read the newest snapshot. A new leader calls this, since
    /// failures in an earlier term may have been transient.
    pub(crate) fn assume_readable(&mut self) {
        self.unreadable = 0;
    }

    /// Whether the newest snapshot counts as unreadable.
    pub(crate) fn are_unreadable(&self) -> bool {
        self.unreadable >= MAX_UNREADABLE
    }
}

impl Raft {
    /// Asks the caller to take a snapshot if enough entries or bytes were applied since the last
    /// snapshot, or if an extra snapshot was requested.
    ///
    /// A node that joined with an empty membership takes no snapshot until it knows the members.
    /// Such a snapshot would list no voters, and would be useless to a node that installs it.
    pub(crate) fn take_snapshot_if_due(&mut self, fx: &mut Effects) {
        let applied = self.apply.applied();
        if self.is_installing()
            || self.is_apply_paused()
            || !self.log.summary().knows_members_at(applied)
        {
            return;
        }

        // After a restart, the state machine and peers still read old entries from disk. Writing a
        // snapshot would block those reads, so none is taken yet.
        if applied.next() < self.log.cache().first() {
            return;
        }

        let limits = &self.config.limits;
        let snapshots = &mut self.snapshots;
        let due_by_bytes =
            snapshots.bytes_since >= limits.snapshot_bytes && applied > snapshots.newest;
        let due_by_entries = applied.distance_from(snapshots.newest) >= limits.snapshot_entries;
        let is_due = (due_by_bytes || due_by_entries) && applied >= snapshots.not_before;
        if snapshots.taking || !(is_due || snapshots.is_pending()) {
            return;
        }

        snapshots.for_space = snapshots.space_wanted.take();
        snapshots.taking = true;
        snapshots.is_requested = false;
        if is_due {
            snapshots.bytes_since = 0;
        }

        fx.push(Effect::TakeSnapshot);
    }

    /// Requests a snapshot to free disk space. The newest snapshot may keep files on disk that the
    /// state has deleted, and only a newer snapshot releases them. If a snapshot is in progress, it
    /// may hold the same files, so another snapshot is taken after it.
    pub(crate) fn on_reclaim_space(&mut self, is_low_on_disk: bool) {
        self.snapshots.space_wanted = self.snapshots.space_wanted.max(Some(is_low_on_disk));
    }

    /// Whether a snapshot that [`Event::ReclaimSpace`](crate::Event::ReclaimSpace) requested is
    /// still waiting to start or in progress.
    pub fn is_reclaiming_space(&self) -> bool {
        let SnapshotSchedule { space_wanted, taking, for_space, .. } = self.snapshots;
        space_wanted.is_some() || (taking && for_space.is_some())
    }

    /// Handles a completed snapshot. The state is durable up to the snapshot's index.
    ///
    /// If that index has not been reported as applied, the log cannot be purged up to it, so the
    /// snapshot counts as failed.
    ///
    /// If a newer snapshot was received in the meantime, the log is not purged. A purge always goes
    /// up to the newest snapshot, and the state may not be durable that far yet.
    pub(crate) fn on_snapshot_taken(&mut self, meta: &SnapshotMeta, fx: &mut Effects) {
        let index = meta.position.index;
        if index > self.apply.applied() {
            self.on_snapshot_failed();
            return;
        }
        self.snapshots.taking = false;
        if index >= self.snapshots.newest {
            self.snapshots.newest = index;
            self.purge(fx);
        }
    }

    /// Handles a failed snapshot. The retry waits until more entries are applied.
    pub(crate) fn on_snapshot_failed(&mut self) {
        let backoff = (self.config.limits.snapshot_entries / 8).max(1);
        self.snapshots.taking = false;
        self.snapshots.not_before = Index(self.apply.applied().0 + backoff);
        self.postpone_repairs();
    }

    /// Purges the log up to the newest snapshot, except for some entries at its end:
    ///
    /// - The last entries are kept for followers that lag slightly. If the snapshot was taken to
    ///   free space, they are kept only if they are cached or a peer lacks them.
    /// - More entries are kept for members that are catching up, within a limit, unless disk space
    ///   is short.
    fn purge(&mut self, fx: &mut Effects) {
        let limits = &self.config.limits;
        let summary = self.log.summary();
        let SnapshotSchedule { newest, for_space, .. } = self.snapshots;
        let trailing = summary.before_last_bytes(limits.trailing_bytes);
        let purgeable = newest.min(match for_space {
            Some(_) => trailing.max(self.log.cache().first().prev().min(self.min_matched())),
            None => trailing,
        });

        // `Some(true)` means that the node is low on disk.
        let unneeded_up_to = match self.keep_log_from() {
            Some(first) if for_space != Some(true) => first.prev(),
            _ => newest,
        };

        let end =
            unneeded_up_to.max(summary.before_last_bytes(limits.catch_up_bytes)).min(purgeable);
        self.snapshots.purgeable = purgeable;
        self.purge_through(end.max(self.snapshots.damaged_through.min(newest)), fx);
    }

    /// Purges the entries retained for members that were catching up, once no member needs them.
    pub(crate) fn purge_kept_entries(&mut self, fx: &mut Effects) {
        let purgeable = self.snapshots.purgeable;
        if self.keep_log_from().is_none_or(|first| first > purgeable) {
            self.purge_through(purgeable, fx);
        }
    }

    fn purge_through(&mut self, end: Index, fx: &mut Effects) {
        if end > self.log.summary().base().index {
            let is_covered = end <= self.snapshots.newest && end <= self.apply.applied();
            invariant!(is_covered, "a purge loses nothing");
            self.report_needed_snapshots(end, fx);
            let write = self.log.purge(self.now, end);
            fx.push(Effect::Persist(write));
        }
    }

    /// The lowest match index of all peers; [`Index::LAST`] on a follower.
    fn min_matched(&self) -> Index {
        let Role::Leader(leader) = &self.role else { return Index::LAST };
        leader.peers.values().map(|peer| peer.matched).min().unwrap_or(Index::LAST)
    }
}

/// A received snapshot that is being installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Installation {
    /// The write that resets the log to begin after the snapshot.
    pub(crate) write: WriteSeq,
    /// The last entry that the snapshot covers.
    pub(crate) index: Index,
    pub(crate) from: NodeId,
    pub(crate) id: TransferId,
    /// Whether the snapshot was passed to the state machine.
    pub(crate) is_passed: bool,
}

impl Raft {
    /// Handles a received snapshot, which is complete, verified and synced.
    ///
    /// The snapshot is installed only if it is ahead of the commit index and the log does not hold
    /// its last entry. Installing an older snapshot would delete newer entries, and a log that
    /// holds the last entry needs no snapshot.
    ///
    /// The exception is a snapshot that this node has asked for, to [repair its
    /// state](crate::repair).
    pub(crate) fn on_snapshot_received(
        &mut self,
        from: NodeId,
        term: Term,
        id: TransferId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        let discard = Effect::DiscardSnapshot { from, id };
        if let Some(is_passed) = self.apply.is_snapshot_passed(from, id) {
            // This is a duplicate event for the snapshot that is being installed. Until the write
            // that resets the log is done, the received files are still needed. After that write,
            // they can only be a second copy. That copy must be discarded, because it blocks
            // further snapshots from the same sender.
            if is_passed {
                fx.push(discard);
            }
            self.ignore(from, IgnoreReason::Stale, fx);
            return;
        }

        let is_own = from == self.config.id || from == NodeId(0);
        let is_broken = term > Term::LAST
            || meta.position.term > term
            || meta.position.index > Index::LAST
            || !meta.membership.is_valid();
        if is_own || is_broken {
            fx.push(discard);
            let reason = if is_own { IgnoreReason::Misdirected } else { IgnoreReason::Malformed };
            self.ignore(from, reason, fx);
            return;
        }

        if term < self.hard_state.term {
            fx.push(discard);
            self.send(from, Body::HigherTerm, fx);
            return;
        }

        if term > self.hard_state.term {
            self.report_if_deposed(from, fx);
            self.follow_term(term, fx);
        }

        let incarnation: Incarnation = id.incarnation;
        if !self.accept_leader(from, incarnation, fx) {
            fx.push(discard);
            return;
        }
        planted!(SnapshotOverNewer if self.install_over_newer(from, id, &meta, fx), return);

        if self.has_committed_other_than(meta.position) {
            fx.push(discard);
            fx.push(Effect::Stop(StopReason::Forked));
            return;
        }

        let index = meta.position.index;
        let is_needed = self.needed_snapshot().is_some_and(|needed| needed <= index);
        if is_needed && self.log.summary().holds(meta.position) {
            self.repair_state(from, id, meta, fx);
        } else if index <= self.commit.max(self.snapshots.newest) || self.is_installing() {
            // There is one installation at a time. With two, it would be unknown which snapshot the
            // state holds. The leader continues with the entries after the first snapshot.
            fx.push(discard);
        } else if self.log.summary().holds(meta.position) {
            fx.push(discard);
            self.commit = index;
        } else if self.follower().is_some_and(|follower| index <= follower.verified) {
            // The log holds a different entry at the snapshot's index, and this same leader
            // confirmed that entry earlier in this term. The leader contradicts itself. Installing
            // the snapshot would also drop entries that this node has acknowledged.
            fx.push(discard);
            self.ignore(from, IgnoreReason::Malformed, fx);
            return;
        } else {
            self.install(from, id, meta, fx);
        }

        self.acknowledge_snapshot(from, id, fx);
    }

    /// Resets the log to begin after a received snapshot, and starts replacing the state.
    pub(crate) fn install(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        let index = meta.position.index;
        let write = self.log.install(self.now, from, id, meta);
        let write_seq = write.seq;
        let is_passed = false;
        self.apply.begin_install(Installation { write: write_seq, index, from, id, is_passed });
        self.commit = index;
        fx.push(Effect::Persist(write));
    }

    /// Acknowledges a snapshot by telling the leader how far this node's log matches the leader's.
    /// The message is held until all writes issued so far are durable.
    pub(crate) fn acknowledge_snapshot(&mut self, from: NodeId, id: TransferId, fx: &mut Effects) {
        let commit = self.commit;
        let Some(follower) = self.follower() else { return };
        follower.verified = follower.verified.max(commit);
        let matched = follower.verified;
        self.send_durable(from, Body::SnapshotAck { id, matched }, fx);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::event::Event;
    use crate::log::PersistentState;
    use crate::log::WriteOp;
    use crate::membership::Membership;
    use crate::types::{LogId, Time};

    #[test]
    fn the_last_term_and_index_are_valid() {
        let membership = Membership::from_voters([1, 2, 3].map(NodeId));
        let saved = PersistentState::bootstrap(SnapshotMeta::bootstrap(membership.clone()));
        let config = Config::new(NodeId(1), Incarnation(1));
        let mut raft = Raft::restore(config, saved, Time(0)).expect("restore core");
        let position = LogId { term: Term::LAST, index: Index::LAST };
        let meta = SnapshotMeta { position, membership };
        let from = NodeId(2);
        let id = TransferId::default();
        let mut effects = Effects::new();
        let received = Event::SnapshotReceived { from, term: Term::LAST, id, meta };
        raft.step(Time(0), received, &mut effects);
        let installs = |effect: &Effect| match effect {
            Effect::Persist(write) => matches!(write.op, WriteOp::Install { .. }),
            _ => false,
        };
        assert!(effects.iter().any(installs), "{effects:?}");
    }
}
