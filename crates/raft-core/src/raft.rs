//! The entry point: dispatches each event, then makes whatever progress the event allows, such as
//! committing, sending and applying entries.
//!
//! This module also has the outbox, which holds messages until a write is durable.

use std::collections::VecDeque;
use std::fmt;

use crate::apply::ApplyCursor;
use crate::config::Config;
use crate::effect::{Effect, Effects, IgnoreReason, Rejection, Reply, RoleName};
use crate::election::Transfer;
use crate::event::Event;
use crate::history::PeerHistory;
use crate::invariant::invariant;
use crate::leadership::TransferBackoff;
use crate::log::{Log, PersistentState, RestoreError};
use crate::message::{Body, Message};
use crate::role::{Follower, Role};
use crate::snapshot::SnapshotSchedule;
use crate::timers::{ElectionTimer, Jitter};
use crate::types::{HardState, Incarnation, Index, NodeId, Term, Ticket, Time, WriteSeq};

/// The protocol state of one node. It is plain data, so it can be cloned, compared and hashed.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(crate) config: Config,
    /// The latest time passed to [`Raft::step`].
    pub(crate) now: Time,
    /// Term and vote, which may not be durable yet.
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) commit: Index,
    pub(crate) apply: ApplyCursor,
    pub(crate) snapshots: SnapshotSchedule,
    pub(crate) role: Role,
    pub(crate) election: ElectionTimer,
    pub(crate) outbox: Outbox,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) transfer_backoff: TransferBackoff,
    /// The last id assigned to a fetch, a snapshot transfer or a batch of reads.
    pub(crate) counter: u64,
    /// Whether [`Effect::Stop`] was emitted because this node was removed.
    pub(crate) stopping: bool,
}

impl Raft {
    /// Starts a node as a follower, from its saved state.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Config`] if a setting is invalid. Any other [`RestoreError`] says how the
    /// saved state is inconsistent: synced data was lost, and the node must not rejoin the cluster.
    pub fn restore(
        config: Config,
        saved: PersistentState,
        now: Time,
    ) -> Result<Raft, RestoreError> {
        config.validate().map_err(RestoreError::Config)?;
        saved.check()?;

        let membership = saved.log.membership();
        let is_alone = membership.has_quorum(|id| id == config.id);
        let timeout = config.election_timeout;
        let mut jitter = Jitter::new(config.id, config.incarnation);
        let spread = jitter.draw(saved.hard_state.term, timeout / 2);
        // A sole voter campaigns immediately, since no other node can lead.
        let deadline = if is_alone { now } else { now.after(timeout + spread) };
        let commit = saved.committed.min(saved.log.last().index).max(saved.applied);
        let follower = Follower {
            leader: None,
            contact: now,
            // Committed entries are in every leader's log.
            verified: commit,
            reads: Default::default(),
        };

        let trailing = saved.log.before_last_bytes(config.limits.trailing_bytes);
        let purgeable = trailing.min(saved.snapshot).min(saved.applied);
        let log = Log::restore(saved.log);
        planted!(RemembersDeadLeader, planted::remember_leader(config.id, None));

        Ok(Raft {
            now,
            hard_state: saved.hard_state,
            commit,
            apply: ApplyCursor::new(saved.applied),
            snapshots: SnapshotSchedule::new(saved.snapshot, purgeable),
            role: Role::Follower(follower),
            election: ElectionTimer {
                deadline,
                jitter,
                gone_leader: None,
                unsynced_hard_state: None,
                rounds: 0,
            },
            outbox: Outbox::default(),
            transfer: None,
            transfer_backoff: TransferBackoff::default(),
            counter: 0,
            stopping: false,
            log,
            config,
        })
    }

    /// Like [`Raft::restore`], for a node whose state machine has lost its data.
    ///
    /// The node starts as if [`Event::StateFailed`] had been reported, and
    /// [`PersistentState::applied`] is ignored.
    ///
    /// # Errors
    ///
    /// The same as for [`Raft::restore`].
    pub fn restore_without_state(
        config: Config,
        saved: PersistentState,
        now: Time,
    ) -> Result<Raft, RestoreError> {
        let applied = saved.log.base().index;
        let mut raft = Raft::restore(config, PersistentState { applied, ..saved }, now)?;
        raft.apply = ApplyCursor::new(Index::ZERO);
        raft.apply.fail();
        Ok(raft)
    }

    /// Handles one event. Appends to `effects` what the caller may do now. Input from other nodes
    /// never causes a panic.
    ///
    /// `now` is the current time. Time never goes backwards: an earlier value than in a previous
    /// call is ignored.
    ///
    /// # Panics
    ///
    /// If the caller violates its contract (for example by reporting a write that was never
    /// issued), or a protocol invariant is broken. The panic message names the cause.
    pub fn step(&mut self, now: Time, event: Event, effects: &mut Effects) {
        self.now = self.now.max(now);
        let before = self.visible_state();

        match event {
            Event::Wakeup => self.on_wakeup(effects),
            Event::Message { incarnation, message } => {
                self.on_message(incarnation, message, effects);
            }
            Event::Propose(proposals) => {
                self.on_propose(proposals, self.config.limits.pending_bytes, effects);
            }
            Event::ProposeUrgent(proposals) => {
                self.on_propose(proposals, self.config.limits.unapplied_bytes(), effects);
            }
            Event::Read(tickets) => {
                tickets.into_iter().for_each(|ticket| self.on_read(ticket, effects));
            }
            Event::ChangeMembership { ticket, change } => {
                self.on_change_membership(ticket, &change, effects);
            }
            Event::TransferLeadership { ticket, to } => self.on_transfer(ticket, to, effects),
            Event::Fitness(fitness) => self.on_fitness(fitness),
            Event::Persisted(seq) => self.on_persisted(seq, effects),
            Event::Applied(index) => self.on_applied(index),
            Event::Fetched { id, epoch, entries } => self.on_fetched(id, epoch, entries, effects),
            Event::SnapshotTaken(meta) => self.on_snapshot_taken(&meta, effects),
            Event::SnapshotFailed => self.on_snapshot_failed(),
            Event::ReclaimSpace { is_low_on_disk } => self.on_reclaim_space(is_low_on_disk),
            Event::RepairState(is_wanted) => self.apply.wants_repair = is_wanted,
            Event::StateFailed => self.apply.fail(),
            Event::RenewSnapshot { purge_through } => self.snapshots.request(purge_through),
            Event::NoSpaceForReplicas => self.on_no_space_for_replicas(effects),
            Event::SnapshotReceived { from, term, id, meta } => {
                self.on_snapshot_received(from, term, id, meta, effects);
            }
            Event::SnapshotSent { to, id, delivery } => {
                self.on_snapshot_sent(to, id, delivery, effects);
            }
            Event::PeerGone { peer, incarnation } => self.on_peer_gone(peer, incarnation, effects),
            Event::PeerUnreachable(peer) => self.on_peer_unreachable(peer),
        }

        self.after_event(effects);
        self.report_changes(&before, effects);
        self.assert_invariants();
    }

    fn on_message(&mut self, incarnation: Incarnation, message: Message, fx: &mut Effects) {
        let Message { from, to, term, body } = message;
        if to != self.config.id || from == self.config.id || from == NodeId(0) {
            self.ignore(from, IgnoreReason::Misdirected, fx);
            return;
        }
        if term > Term::LAST {
            self.ignore(from, IgnoreReason::Malformed, fx);
            return;
        }

        // A pre-vote response refers to the term in `next`. The voter's own term may be lower,
        // since a pre-vote does not raise it.
        let may_be_old = matches!(body, Body::PreVoteReply { .. });
        planted!(OldAcknowledgement if planted::is_acknowledgement(&body), let may_be_old = true);
        if term < self.hard_state.term && !may_be_old {
            self.respond_to_old_term(from, &body, fx);
            return;
        }

        if term > self.hard_state.term && adopts_term(&body) {
            if !self.trusts_term_of(from, &body) {
                self.ignore(from, IgnoreReason::WrongRole, fx);
                return;
            }

            let is_deposed = matches!(self.role, Role::Leader(_)) && self.transfer.is_none();
            self.report_if_deposed(from, fx);
            self.follow_term(term, fx);

            // The higher term may come from a candidate that cannot win, because the followers
            // still hear from this node and reject it. The cluster would then have no leader, so
            // start a pre-vote soon. If there is a new leader after all, the pre-vote is harmless:
            // that leader's followers reject it.
            if is_deposed {
                self.pre_campaign_soon();
            }
        }
        if proves_contact(&body) {
            self.note_contact(from);
        }

        match body {
            Body::Append { prev, entries, commit } => {
                if self.accept_leader(from, incarnation, fx) {
                    self.on_append(from, prev, entries, commit, fx);
                }
            }
            Body::Heartbeat { round, commit, keep_log_from } => {
                if self.accept_leader(from, incarnation, fx) {
                    self.on_heartbeat(from, round, commit, keep_log_from, fx);
                }
            }
            Body::AppendAccepted { matched } => self.on_append_accepted(from, matched, fx),
            Body::AppendRejected { prev, hint } => self.on_append_rejected(from, prev, hint, fx),
            Body::HeartbeatAck {
                round,
                verified,
                state_status,
                applied,
                write_time,
                history,
                needs_snapshot,
            } => {
                if self.check_history(from, history) == PeerHistory::Diverged {
                    return;
                }
                if let Some((_, peer)) = self.peer(from) {
                    peer.state_status = Some(state_status);
                    peer.applied = applied;
                    peer.repair.needs_snapshot = needs_snapshot;
                    peer.standing.update(verified, write_time);
                }
                self.note_caught_up(from, applied);
                self.on_heartbeat_ack(from, round, verified, fx);
                self.advance_repair(from, fx);
            }
            Body::PreVote { next, last } => self.on_pre_vote(from, next, last, fx),
            Body::PreVoteReply { next, granted } => {
                self.on_pre_vote_reply(from, next, granted, fx);
            }
            Body::Vote { last, transfer } => self.on_vote(from, term, last, transfer, fx),
            Body::VoteReply { granted } => self.on_vote_reply(from, granted, fx),
            // The higher term was adopted above.
            Body::HigherTerm => {}
            Body::TimeoutNow { recent } => self.on_timeout_now(from, recent, fx),
            Body::Ping { number, sent, is_padded } => {
                self.on_ping(from, number, sent, is_padded, fx)
            }
            Body::Pong { number, .. } => self.on_pong(from, number, fx),
            Body::ReadIndex { id } => self.on_read_index(from, id, fx),
            Body::ReadIndexReply { id, index } => self.on_read_index_reply(from, id, index, fx),
            Body::SnapshotAck { id, matched } => self.on_snapshot_ack(from, id, matched, fx),
        }
    }

    /// Handles the report that all writes up to `seq` are durable.
    fn on_persisted(&mut self, seq: WriteSeq, fx: &mut Effects) {
        if self.log.persisted(self.now, seq) {
            self.send_held(fx);
            self.restart_timer_after_vote();
            self.count_own_vote(fx);
        }
    }

    /// Makes whatever progress the last event allows.
    fn after_event(&mut self, fx: &mut Effects) {
        self.update_peers_if_changed();
        self.advance_commit();
        self.act_on_committed_membership(fx);
        self.update_peers_if_changed();
        self.confirm_reads(fx);
        self.begin_read_round(fx);
        self.ask_read_index(fx);

        self.replicate_to_all(fx);
        self.advance_transfer(fx);

        self.report_synced(fx);
        self.apply_snapshot(fx);
        self.apply_committed(fx);
        self.apply_ahead(fx);
        self.take_snapshot_if_due(fx);
        self.evict_cached_entries();
    }

    /// Records a response from a peer, which shows that the leader can still reach it.
    fn note_contact(&mut self, from: NodeId) {
        let now = self.now;
        if let Some((_, peer)) = self.peer(from) {
            peer.contact = now;
        }
    }

    fn update_peers_if_changed(&mut self) {
        if let Role::Leader(leader) = &self.role
            && leader.peers_version != self.log.membership_version()
        {
            self.update_peers();
        }
    }

    /// Rejects a request.
    pub(crate) fn reject(&mut self, ticket: Ticket, reason: Rejection, fx: &mut Effects) {
        let leader = self.known_leader();
        fx.push(Effect::Respond { ticket, reply: Reply::Rejected { reason, leader } });
    }

    /// Responds to a request from a lower term with this node's term.
    fn respond_to_old_term(&mut self, from: NodeId, body: &Body, fx: &mut Effects) {
        planted!(SilentToOldTerms, return self.ignore(from, IgnoreReason::OldTerm, fx));
        match body {
            Body::PreVote { next, .. } => {
                self.send(from, Body::PreVoteReply { next: *next, granted: false }, fx);
            }
            body if body.is_request() => self.send(from, Body::HigherTerm, fx),
            _ => self.ignore(from, IgnoreReason::OldTerm, fx),
        }
    }

    /// Reports an ignored input, so that the caller can count it.
    pub(crate) fn ignore(&self, from: NodeId, reason: IgnoreReason, fx: &mut Effects) {
        fx.push(Effect::Ignored { from: Some(from), reason });
    }

    fn visible_state(&self) -> VisibleState {
        VisibleState {
            role: self.role_name(),
            term: self.hard_state.term,
            leader: self.known_leader(),
            membership_version: self.log.membership_version(),
        }
    }

    /// Emits an effect for each part of the visible state that changed.
    fn report_changes(&self, before: &VisibleState, fx: &mut Effects) {
        let now = self.visible_state();
        if now.membership_version != before.membership_version {
            let summary = self.log.summary();
            fx.push(Effect::MembershipChanged {
                index: summary.membership_index(),
                membership: summary.membership().clone(),
            });
        }

        let VisibleState { role, term, leader, .. } = now;
        if (role, term, leader) != (before.role, before.term, before.leader) {
            fx.push(Effect::RoleChanged { role, term, leader });
        }
    }

    /// Asserts the invariants that must hold after every event.
    fn assert_invariants(&self) {
        let summary = self.log.summary();
        invariant!(summary.base().index <= self.commit, "purged entries are committed");
        invariant!(self.commit <= summary.last().index, "committed entries are in the log");
        invariant!(summary.last().term <= self.hard_state.term, "the log is not ahead of the term");
        let durable = self.log.writes().durable();
        invariant!(durable <= summary.last().index, "durable entries are in the log");
        invariant!(
            self.snapshots.newest >= summary.base().index || self.is_installing(),
            "purged entries are in a snapshot"
        );
        self.assert_cursor();
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// The state whose changes are reported to the caller.
struct VisibleState {
    role: RoleName,
    term: Term,
    leader: Option<NodeId>,
    membership_version: u64,
}

/// Whether this node adopts a message's higher term before handling the message. It adopts the term
/// of all messages except these:
///
/// - A pre-vote, which promises nothing.
/// - A vote request. A node with a healthy leader rejects it without adopting the term, and other
///   nodes adopt the term together with the vote, in one write.
/// - `TimeoutNow`, which a leader sends only to a follower that is already in its term.
fn adopts_term(body: &Body) -> bool {
    !matches!(
        body,
        Body::PreVote { .. }
            | Body::PreVoteReply { granted: true, .. }
            | Body::Vote { .. }
            | Body::TimeoutNow { .. }
    )
}

/// Whether the message proves that the sender follows this term's leader, and so counts for
/// check-quorum. Vote requests do not count. Otherwise a leader whose followers are all campaigning
/// would never step down.
fn proves_contact(body: &Body) -> bool {
    matches!(
        body,
        Body::AppendAccepted { .. }
            | Body::AppendRejected { .. }
            | Body::HeartbeatAck { .. }
            | Body::SnapshotAck { .. }
    )
}

/// Messages that must wait for an fsync, such as votes and acknowledgements. Each message is sent
/// once all writes that were issued before it are durable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    held: VecDeque<(WriteSeq, Message)>,
}

impl Outbox {
    /// Drops all held messages. Called when the term changes, which makes them obsolete.
    pub(crate) fn clear(&mut self) {
        self.held.clear();
    }

    /// For model checkers ([`Raft::normalize`]): renumbers the writes, so that the number `base`
    /// becomes 0.
    pub(crate) fn renumber(&mut self, base: WriteSeq) {
        self.held.iter_mut().for_each(|(write, _)| *write = write.relative_to(base));
    }
}

impl Raft {
    /// Sends a message immediately. If the message tells the receiver that something is on this
    /// node's disk, use `send_durable` instead.
    pub(crate) fn send(&mut self, to: NodeId, body: Body, fx: &mut Effects) {
        fx.push(Effect::Send(self.message(to, body)));
    }

    /// Sends a message once all writes issued so far are durable.
    pub(crate) fn send_durable(&mut self, to: NodeId, body: Body, fx: &mut Effects) {
        planted!(RespondsBeforeSync, return self.send(to, body, fx));
        let last_write = self.log.writes().last_issued();
        if self.log.writes().is_persisted(last_write) {
            self.send(to, body, fx);
        } else {
            let message = self.message(to, body);
            self.outbox.held.push_back((last_write, message));
        }
    }

    /// Sends the held messages whose writes are now durable. Acknowledgements to the same peer are
    /// coalesced, since the last one covers the others.
    pub(crate) fn send_held(&mut self, fx: &mut Effects) {
        while let Some((write, _)) = self.outbox.held.front() {
            if !self.log.writes().is_persisted(*write) {
                return;
            }
            let Some((_, message)) = self.outbox.held.pop_front() else { return };
            let superseded = self.outbox.held.front().is_some_and(|(write, next)| {
                self.log.writes().is_persisted(*write) && acknowledges_more(next, &message)
            });
            if !superseded {
                fx.push(Effect::Send(message));
            }
        }
    }

    fn message(&self, to: NodeId, body: Body) -> Message {
        assert_ne!(to, self.config.id, "a node sends itself no messages");
        Message { from: self.config.id, to, term: self.hard_state.term, body }
    }
}

fn acknowledges_more(later: &Message, earlier: &Message) -> bool {
    match (&later.body, &earlier.body) {
        (Body::AppendAccepted { matched: more }, Body::AppendAccepted { matched }) => {
            later.to == earlier.to && later.term == earlier.term && more >= matched
        }
        _ => false,
    }
}
