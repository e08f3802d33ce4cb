//! The leader: its state, proposals, and stepping down.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::effect::{Effect, Effects, Rejection, Reply, StepDownReason};
use crate::entry::{Entry, EntryKind};
use crate::event::Proposal;
use crate::leadership::Fitness;
use crate::membership::Membership;
use crate::raft::Raft;
use crate::reads::ReadRounds;
use crate::replication::Progress;
use crate::role::Role;
use crate::types::{Index, LogId, NodeId, Time};

/// A leader's state. It is dropped when the leader steps down.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Leader {
    /// The progress of all other members. A removed member is kept until it knows of its removal.
    pub(crate) peers: BTreeMap<NodeId, Progress>,
    /// The first entry of this term. Until this entry is committed, the leader does not know which
    /// entries of earlier terms are committed.
    pub(crate) term_start: Index,
    /// When the next heartbeats are due.
    pub(crate) heartbeat_at: Time,
    /// Pending reads and the heartbeat rounds that confirm them.
    pub(crate) reads: ReadRounds,
    /// The total size of the cached entries that this node has not applied yet.
    pub(crate) pending_bytes: u64,
    /// The log's membership version when `peers` was last updated. If the log's version differs
    /// from this number, the membership has changed and `peers` is outdated.
    pub(crate) peers_version: u64,
    /// When the next pings are due.
    pub(crate) ping_at: Time,
    /// The last [`Event::Fitness`](crate::Event::Fitness): the health, priority and latency of each
    /// voter.
    pub(crate) fitness: BTreeMap<NodeId, Fitness>,
}

impl Raft {
    /// Becomes the leader and appends an entry that changes nothing. A leader does not know which
    /// entries are committed until it has committed one from its own term (Raft paper, section 8).
    pub(crate) fn become_leader(&mut self, fx: &mut Effects) {
        let applied = self.apply.applied();
        let unapplied = self.log.cache().cached(applied.next(), self.log.last_index());
        let leader = Leader {
            peers: BTreeMap::new(),
            term_start: self.log.last_index().next(),
            heartbeat_at: self.now.after(self.config.heartbeat_interval),
            reads: ReadRounds::default(),
            pending_bytes: unapplied.map(Entry::size).sum(),
            peers_version: self.log.membership_version(),
            ping_at: self.now.after(self.ping_interval()),
            fitness: BTreeMap::new(),
        };

        self.role = Role::Leader(Box::new(leader));
        self.election.gone_leader = None;
        self.election.rounds = 0;
        self.snapshots.assume_readable();
        self.update_peers();
        self.assume_catching_up();
        if self.membership().records_term_starts() {
            self.append_membership(&self.membership().clone(), fx);
        } else {
            self.append_entry(EntryKind::NOOP, 0, Bytes::new(), fx);
        }
    }

    /// Appends one entry of this term and writes it. Returns its index.
    pub(crate) fn append_entry(
        &mut self,
        kind: EntryKind,
        format: u8,
        payload: Bytes,
        fx: &mut Effects,
    ) -> Index {
        let index = self.log.last_index().next();
        let entry =
            Entry { term: self.hard_state.term, index, kind, format, payload, request: None };
        self.append_entries(vec![entry], fx);
        index
    }

    /// Appends entries of this term as one write.
    pub(crate) fn append_entries(&mut self, entries: Vec<Entry>, fx: &mut Effects) {
        let Role::Leader(leader) = &mut self.role else {
            panic!("only a leader appends new entries");
        };
        leader.pending_bytes += entries.iter().map(Entry::size).sum::<u64>();
        let write = self.log.append(self.now, entries);
        fx.push(Effect::Persist(write.expect("a leader's own entries continue its log")));
    }

    /// Makes the list of peers match the current membership. A removed peer stays in the list until
    /// it has learned of its removal (docs/rules.md, rule 8).
    pub(crate) fn update_peers(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let next = self.log.last_index().next();
        let membership: &Membership = self.log.summary().membership();
        for id in membership.members.keys().filter(|id| **id != self.config.id) {
            let new = || Progress::new(next, self.now, membership.is_read_replica(*id));
            leader.peers.entry(*id).or_insert_with(new).removal = None;
        }

        for (id, peer) in &mut leader.peers {
            if !membership.members.contains_key(id) {
                peer.begin_removal(self.log.summary().membership_index(), self.now);
            }
        }

        leader.peers_version = self.log.membership_version();
    }

    /// Steps down and becomes a follower in the same term.
    pub(crate) fn step_down(&mut self, reason: StepDownReason, fx: &mut Effects) {
        fx.push(Effect::SteppedDown { reason, other: None });
        self.follow_term(self.hard_state.term, fx);
    }

    /// Emits `SteppedDown` if this node is the leader. Call this before adopting the higher term of
    /// the node `by`.
    pub(crate) fn report_if_deposed(&self, by: NodeId, fx: &mut Effects) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let (reason, other) = match &self.transfer {
            Some(transfer) if transfer.timeout_now_sent => (transfer.reason, transfer.to),
            _ => (StepDownReason::LaterTerm, by),
        };
        fx.push(Effect::SteppedDown { reason, other: Some(other) });
    }

    /// Sends `TimeoutNow` to a voter that has the whole log, if there is one. Called by a leader
    /// that steps down immediately and does not wait for the result.
    pub(crate) fn transfer_at_once(&mut self, fx: &mut Effects) {
        let last = self.log.last_index();
        if let Some(successor) = self.best_successor(|peer| peer.can_lead() && peer.matched == last)
        {
            self.send_timeout_now(successor, StepDownReason::NotVoter, fx);
        }
    }

    /// A peer's match index.
    pub(crate) fn peer_matched(&self, id: NodeId) -> Option<Index> {
        match &self.role {
            Role::Leader(leader) => leader.peers.get(&id).map(|peer| peer.matched),
            _ => None,
        }
    }

    /// Appends a batch of commands as one write. Commands that would raise the pending bytes above
    /// `limit` are rejected.
    pub(crate) fn on_propose(&mut self, proposals: Vec<Proposal>, limit: u64, fx: &mut Effects) {
        let reason = match &self.role {
            Role::Leader(_) if self.transfer.is_some() => Some(Rejection::Transferring),
            Role::Leader(_) => None,
            _ => Some(Rejection::NotLeader),
        };
        if let Some(reason) = reason {
            proposals.iter().for_each(|proposal| self.reject(proposal.ticket, reason, fx));
            return;
        }

        let accepted = self.count_admissible(&proposals, limit);
        let term = self.hard_state.term;
        let mut index = self.log.last_index();

        let mut entries = Vec::with_capacity(accepted);
        let mut responses = Vec::with_capacity(accepted);
        let mut proposals = proposals.into_iter();
        for Proposal { ticket, format, payload, request } in proposals.by_ref().take(accepted) {
            index = Index(index.0 + 1);
            entries.push(Entry { term, index, kind: EntryKind::COMMAND, format, payload, request });
            let reply = Reply::Accepted(LogId { term, index });
            responses.push(Effect::Respond { ticket, reply });
        }

        if !entries.is_empty() {
            self.append_entries(entries, fx);
        }
        responses.into_iter().for_each(|response| fx.push(response));
        proposals.for_each(|proposal| self.reject(proposal.ticket, Rejection::Overloaded, fx));
    }

    /// How many of the proposals fit within the limit on pending bytes. If nothing is pending, the
    /// first proposal always fits.
    fn count_admissible(&self, proposals: &[Proposal], limit: u64) -> usize {
        let Role::Leader(leader) = &self.role else { return 0 };
        let mut pending = leader.pending_bytes;
        let fits = |proposal: &Proposal| {
            let size = proposal.payload.len() as u64 + Entry::OVERHEAD;
            let fits = pending == 0 || pending + size <= limit;
            pending += size;
            fits
        };
        proposals.iter().map(fits).take_while(|fits| *fits).count()
    }
}
