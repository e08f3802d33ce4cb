//! The follower's side of AppendEntries and heartbeats.

use crate::effect::{Effect, Effects, IgnoreReason, StopReason};
use crate::entry::{Entry, EntryKind};
use crate::log::BrokenLog;
use crate::message::{Body, Round};
use crate::raft::Raft;
use crate::types::{Index, LogId, NodeId};

impl Raft {
    /// Handles AppendEntries from the leader of this term (Raft paper, figure 2).
    pub(crate) fn on_append(
        &mut self,
        from: NodeId,
        prev: LogId,
        entries: Vec<Entry>,
        commit: Index,
        fx: &mut Effects,
    ) {
        if let Err(reason) = self.check_message(prev, &entries) {
            fx.push(reason.into_effect(from));
            return;
        }

        // Check that this node and the leader have committed the same entries. By Log Matching,
        // logs that differ at one index differ at all later ones, so it is enough to compare the
        // last position that both have committed.
        let both_committed = commit.min(self.commit);
        let positions = std::iter::once(prev).chain(entries.iter().map(Entry::position));
        let shared = positions.take_while(|position| position.index <= both_committed).last();
        if shared.is_some_and(|position| self.has_committed_other_than(position)) {
            fx.push(Effect::Stop(StopReason::Forked));
            return;
        }

        let end = entries.last().map_or(prev.index, |entry| entry.index);
        if !self.agrees_at(prev) {
            let found = self.log.summary().last_at_most(prev.index.prev(), prev.term);
            let hint = found.unwrap_or(self.log.summary().base());
            // A rejection makes no claim about the disk. At worst the leader sends more than
            // necessary.
            self.send(from, Body::AppendRejected { prev: prev.index, hint }, fx);
            return;
        }

        // Ignore even an empty probe while backlogged. A response would make the leader send a
        // whole window of entries, which this node would have to drop.
        if self.is_backlogged() {
            fx.push(Effect::Ignored { from: Some(from), reason: IgnoreReason::StateIsSlow });
            return;
        }
        planted!(EarlyAcknowledgement if self.ack_early(from, &entries, end, commit, fx), return);

        let is_empty = entries.is_empty();
        let may_delay = self.may_acknowledge_later(&entries);
        if let Err(reason) = self.append_new(entries, fx) {
            fx.push(reason.into_effect(from));
            return;
        }

        let Some(follower) = self.follower() else { return };
        let is_repeated = is_empty && end <= follower.verified;
        // Delay the acknowledgement only if this append directly continues the previous one. Any
        // other append may be a probe, and the leader sends nothing more until a probe is answered.
        let delays_response = may_delay && prev.index == follower.verified;
        follower.verified = follower.verified.max(end);
        let verified = follower.verified;

        let old_commit = self.commit;
        self.follow_commit(commit, verified);

        // An append that only advances the commit index needs no response, since the response would
        // repeat an earlier one. If that earlier response was lost, the leader asks again with an
        // empty append that has the same commit index, and that append is answered.
        if (is_repeated && self.commit > old_commit) || delays_response {
            return;
        }

        // `send_durable` holds the response until all writes so far are durable, so the leader
        // never counts an entry that this node could lose.
        //
        // A response without new entries waits too, because the new term must also be durable.
        // Otherwise an acknowledged entry can be lost: this node adopts term 2, acknowledges
        // entries that it already had, crashes, and restarts in term 1. It then accepts a delayed
        // append from the leader of term 1, which replaces those entries.
        self.send_durable(from, Body::AppendAccepted { matched: verified }, fx);
    }

    /// Whether this node may skip the acknowledgement of these entries, and let a later
    /// acknowledgement cover them.
    ///
    /// Only a read replica skips acknowledgements, since commits do not depend on it. It must still
    /// acknowledge often enough that the leader neither runs out of in-flight window nor purges
    /// entries that look unacknowledged. With the default limits, a replica acknowledges every
    /// 128th entry, every entry over 16 KiB, and every entry that is not a command.
    fn may_acknowledge_later(&self, entries: &[Entry]) -> bool {
        if entries.is_empty() || !self.membership().is_read_replica(self.config.id) {
            return false;
        }

        let limits = &self.config.limits;
        let window_bytes = limits.inflight_bytes.min(limits.trailing_bytes);
        let interval = limits.inflight_messages.div_ceil(2);
        let may_wait = |entry: &Entry| {
            entry.kind == EntryKind::COMMAND
                && entry.size() <= window_bytes / limits.inflight_messages
                && !entry.index.0.is_multiple_of(interval)
        };
        entries.iter().all(may_wait)
    }

    /// Handles a heartbeat from the leader of this term. Members that are catching up may need the
    /// entries from `keep_log_from` on, so this node does not purge them.
    pub(crate) fn on_heartbeat(
        &mut self,
        from: NodeId,
        round: Round,
        commit: Index,
        keep_log_from: Option<Index>,
        fx: &mut Effects,
    ) {
        let Some(follower) = self.follower() else { return };
        let verified = follower.verified;

        // A heartbeat's commit index is at most what this node has acknowledged in this term. The
        // leader never sends those entries again, so a node that has lost them would not catch up,
        // and could help to elect a leader that lacks them too (docs/rules.md, rule 13).
        planted!(IgnoresRollback, let commit = commit.min(self.log.last_index()));
        if commit > self.log.last_index() {
            fx.push(Effect::Stop(StopReason::RolledBack));
            return;
        }

        self.snapshots.keep_log_from = keep_log_from;
        self.follow_commit(commit, verified);

        let state_status = self.state_status();
        let applied = self.apply.applied();
        let write_time = self.reported_write_time();
        let own = self.config.id;
        let history = self.membership().history_mark(own, self.log.last_index());
        let history = history.filter(|_| self.membership().is_read_replica(own));
        let needs_snapshot = self.needed_snapshot();
        let ack = Body::HeartbeatAck {
            round,
            verified,
            state_status,
            applied,
            write_time,
            history,
            needs_snapshot,
        };
        self.send(from, ack, fx);
        self.resend_read(fx);
        self.purge_kept_entries(fx);
    }

    /// Whether a message from `leader` proves that this node runs on an old copy of its data, from
    /// a time when it was the cluster's only voter.
    ///
    /// If this node is the only voter, no other node can be elected without its vote. So if another
    /// node leads without that vote, more voters must have been added, and this node has lost the
    /// membership change that added them.
    ///
    /// The usual log consistency check cannot detect this case. After the rollback, this node has
    /// elected itself and appended its own entries, which may have the same indexes and terms as
    /// the real leader's entries.
    pub(crate) fn is_rolled_back_sole_voter(&self, leader: NodeId) -> bool {
        let summary = self.log.summary();
        let membership = summary.membership();
        if membership.is_joint() || !membership.voters.iter().eq([&self.config.id]) {
            return false;
        }
        let index = summary.membership_index();
        let alone_since = summary.term_at(index).unwrap_or(summary.base().term);
        index <= self.commit
            && self.hard_state.term > alone_since
            && self.hard_state.vote != Some(leader)
            && !membership.removed.contains(&leader)
    }

    /// Whether this node and the leader have committed different entries at the same index.
    /// `committed` is the position of the leader's entry.
    ///
    /// That would violate State Machine Safety (Raft paper, figure 3), so it proves that some
    /// members have lost data that they had stored.
    pub(crate) fn has_committed_other_than(&self, committed: LogId) -> bool {
        let summary = self.log.summary();
        if committed.index < summary.base().index {
            // This node has purged the entry, so it cannot compare terms directly. But terms never
            // decrease along a log, so the entry's term cannot be above that of the log's base.
            return committed.term > summary.base().term;
        }
        committed.index <= self.commit && !summary.holds(committed)
    }

    /// Whether the cache is full of entries that wait for the state machine or the disk.
    ///
    /// The leader does not know about the backlog and keeps sending, so this node drops the
    /// appends.
    ///
    /// Entries that are synced and only wait to be committed are not a backlog. The leader may be
    /// unable to commit them until this node accepts further entries, so dropping appends could
    /// cause a deadlock.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.log.cache().bytes() > self.config.limits.unapplied_bytes()
            && (self.has_committed_waiting() || self.log.writes().durable() < self.log.last_index())
    }

    /// Whether the log matches the leader's at `prev`. If this node has already purged `prev`, that
    /// counts as a match. Only committed entries are purged, and every leader has those (Leader
    /// Completeness, Raft paper, section 5.4).
    fn agrees_at(&self, prev: LogId) -> bool {
        planted!(CompactedIsConflict, return self.agrees_unless_compacted(prev));
        prev.index < self.commit || self.log.summary().holds(prev)
    }

    /// Whether this entry is in the log, or was purged from it.
    pub(crate) fn has_entry(&self, entry: &Entry) -> bool {
        let summary = self.log.summary();
        entry.index <= summary.base().index || summary.holds(entry.position())
    }

    /// Checks that an append is well-formed. Only a faulty leader can fail this check.
    fn check_message(&self, prev: LogId, entries: &[Entry]) -> Result<(), AppendError> {
        let mut before = prev;
        for entry in entries {
            let follows = entry.index.prev() == before.index && entry.index > before.index;
            if !follows || entry.term < before.term || entry.term > self.hard_state.term {
                return Err(AppendError::Malformed);
            }
            before = entry.position();
        }
        if prev.term > self.hard_state.term { Err(AppendError::Malformed) } else { Ok(()) }
    }

    /// Appends the entries that the log does not have yet. Only a conflict truncates the log: a
    /// delayed append must not remove later entries.
    fn append_new(&mut self, mut entries: Vec<Entry>, fx: &mut Effects) -> Result<(), AppendError> {
        let new_from = entries.iter().take_while(|entry| self.has_entry(entry)).count();
        planted!(AppendEndsLog, let new_from = entries.partition_point(|e| e.index <= self.commit));
        entries.drain(..new_from);
        let Some(first) = entries.first() else { return Ok(()) };

        // Committed entries, and those that this leader sent in this term, are never replaced. A
        // leader that tries breaks the protocol.
        let verified = self.follower().map_or(Index::ZERO, |follower| follower.verified);
        let protected = self.commit.max(verified);
        planted!(AppendEndsLog, let protected = Index::ZERO);
        if first.index <= protected {
            return Err(AppendError::Malformed);
        }

        let write = self.log.append(self.now, entries).map_err(|broken| match broken {
            BrokenLog::UnknownKind(position) => AppendError::UnknownEntry(position),
            BrokenLog::Gap { .. } | BrokenLog::TermDecreases(_) | BrokenLog::BadMembership(_) => {
                AppendError::Malformed
            }
        })?;
        fx.push(Effect::Persist(write));
        Ok(())
    }
}

/// Why an append is rejected.
enum AppendError {
    Malformed,
    UnknownEntry(LogId),
}

impl AppendError {
    fn into_effect(self, from: NodeId) -> Effect {
        match self {
            AppendError::Malformed => {
                Effect::Ignored { from: Some(from), reason: IgnoreReason::Malformed }
            }
            AppendError::UnknownEntry(position) => Effect::Stop(StopReason::UnknownEntry(position)),
        }
    }
}
