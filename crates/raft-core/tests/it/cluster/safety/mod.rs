//! The properties checked after every event: those of [`balsa_raft_core::testing`], plus further ones
//! about logs, disks and memberships.
//!
//! A [`Checker`] looks at all nodes, including the disks of crashed ones, and at every message and
//! response when it is sent.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use balsa_raft_core::testing::{
    CommittedLog, EntryHistory, LeaderHistory, VoteHistory, hard_state_in,
};
use balsa_raft_core::{
    Body, Entry, EntryKind, HardState, Index, LogId, Membership, Message, NodeId, Reply, RoleName,
    SnapshotMeta, Term, Ticket,
};

use super::Outcome;
use super::node::{LogView, State};

/// What the checker sees of one node.
pub(crate) struct View<'a> {
    pub id: NodeId,
    /// How many times its process was started.
    pub boots: u64,
    /// The status of its core; `None` while it is down.
    pub core: Option<CoreStatus>,
    /// The log after all writes that its core issued.
    pub memory: &'a LogView,
    /// The log on its disk.
    pub disk: &'a LogView,
    /// What its newest complete snapshot covers.
    pub snapshot: &'a SnapshotMeta,
    pub state: &'a State,
}

/// The status of a core.
#[derive(Clone, Debug)]
pub(crate) struct CoreStatus {
    pub role: RoleName,
    pub term: Term,
    pub commit: Index,
    pub membership: Membership,
}

/// The part of the history that the properties need.
#[derive(Default)]
pub(crate) struct Checker {
    leaders: LeaderHistory,
    votes: VoteHistory,
    entries: EntryHistory,
    committed: CommittedLog,
    /// The last term on each disk.
    terms: BTreeMap<NodeId, Term>,
    /// The last commit index of each process.
    commits: BTreeMap<(NodeId, u64), Index>,
    /// The last observed log of each term's leader.
    leader_logs: BTreeMap<Term, LogView>,
    /// The cluster's initial membership.
    initial_members: Option<Membership>,
    /// The last committed index when each read began.
    reads: BTreeMap<Ticket, Index>,
    responded: BTreeSet<Ticket>,
}

impl Checker {
    /// Checks all nodes.
    pub(crate) fn observe(&mut self, views: &[View]) -> Outcome {
        for view in views {
            self.log_matching(view.memory)?;
            self.log_matching(view.disk)?;
            self.votes.report(view.id, view.disk.hard_state)?;
            self.terms_grow(view)?;
            self.configuration_rules(view)?;
            if let Some(core) = &view.core {
                if core.role == RoleName::Leader {
                    self.leads(view, core)?;
                }
                self.commits(view, core, views)?;
            }
        }
        for view in views {
            self.applied_is_committed(view)?;
            self.snapshots_are_committed(view)?;
            if let Some(core) = view.core.as_ref().filter(|core| core.role == RoleName::Leader) {
                let holds = |entry: &Entry| view.memory.covers(entry.position());
                self.committed.check_leader(view.id, core.term, holds)?;
            }
        }
        Ok(())
    }

    fn log_matching(&mut self, log: &LogView) -> Outcome {
        let mut before = log.base.position.term;
        for entry in &log.entries {
            self.entries.report(before, entry)?;
            before = entry.term;
        }
        Ok(())
    }

    /// The term on a disk never decreases, and a core's term is never below it.
    fn terms_grow(&mut self, view: &View) -> Outcome {
        let id = view.id;
        let term = view.disk.hard_state.term;
        let before = self.terms.insert(id, term).unwrap_or_default();
        if term < before {
            return Err(format!("terms grow: {id} goes from {before} back to {term}"));
        }
        match &view.core {
            Some(core) if core.term < term => {
                Err(format!("terms grow: {id} says {} but its disk says {term}", core.term))
            }
            _ => Ok(()),
        }
    }

    /// The current membership is the last one in the log. Majorities of successive memberships
    /// always overlap. A leader has at most one membership that is not committed.
    fn configuration_rules(&self, view: &View) -> Outcome {
        let memberships = view.memory.memberships();
        for pair in memberships.windows(2) {
            let old = &pair[0].1;
            let new = &pair[1].1;
            // A node that joins may start with an empty membership.
            if !old.members.is_empty() && !always_meet(old, new) {
                return Err(format!("configuration: {old} and {new} have disjoint majorities"));
            }
        }
        let Some(core) = &view.core else { return Ok(()) };
        let last = memberships.last().map(|(_, membership)| membership);
        if last != Some(&core.membership) {
            return Err(format!("configuration: {} does not use the last one in its log", view.id));
        }
        // A new leader may not know yet what an earlier one committed.
        let committed = core.commit.max(self.committed.last());
        let uncommitted = memberships.iter().filter(|(index, _)| *index > committed).count();
        if core.role == RoleName::Leader && uncommitted > 1 {
            return Err(format!(
                "configuration: {} has {uncommitted} that are not committed",
                view.id
            ));
        }
        Ok(())
    }

    /// A leader's own vote is on its disk, so that a crash does not lose it. Leader Append-Only: a
    /// leader never replaces or loses an entry of its log.
    fn leads(&mut self, view: &View, core: &CoreStatus) -> Outcome {
        self.leaders.report(core.term, view.id)?;
        let id = view.id;
        let own = HardState { term: core.term, vote: Some(view.id) };
        if view.disk.hard_state != own {
            let found = view.disk.hard_state;
            return Err(format!("leader's hard state: {id} leads by {own}, its disk says {found}"));
        }
        let before = self.leader_logs.insert(core.term, view.memory.clone()).unwrap_or_default();
        match before.entries.iter().find(|entry| !view.memory.covers(entry.position())) {
            Some(lost) => Err(format!("leader append-only: {id} lost [{lost}]")),
            None => Ok(()),
        }
    }

    /// A node's commit index never decreases while it runs. A newly committed entry is on the disks
    /// of a majority of each voter set.
    fn commits(&mut self, view: &View, core: &CoreStatus, views: &[View]) -> Outcome {
        let id = view.id;
        let commit = core.commit;
        let before = self.commits.insert((id, view.boots), commit).unwrap_or_default();
        if commit < before {
            return Err(format!("commit monotonic: {id} goes from {before} back to {commit}"));
        }
        for index in (view.memory.base.position.index.0 + 1..=commit.0).map(Index) {
            let Some(entry) = view.memory.entry(index) else {
                return Err(format!("commit: {id} commits {index} without having it"));
            };
            let position = entry.position();
            let stored =
                |id| views.iter().any(|other| other.id == id && other.disk.covers(position));
            if self.committed.report(id, entry, core.term)?
                && !view.memory.membership().has_quorum(stored)
            {
                return Err(format!(
                    "durable commit: {id} commits {position}, which no quorum has on disk"
                ));
            }
        }
        Ok(())
    }

    /// The applied entries are the committed ones, in order and without gaps. The state is never
    /// ahead of the log on the node's own disk.
    fn applied_is_committed(&self, view: &View) -> Outcome {
        for (index, entry) in (1..).zip(&view.state.applied) {
            if self.committed.at(Index(index)) != Some(entry) {
                return Err(format!("state machine safety: {} applied [{entry}]", view.id));
            }
        }
        let applied = view.state.index();
        let last = view.disk.last().index;
        if applied > last {
            return Err(format!(
                "state ahead of log: {} applied {applied}, but the log on its disk ends at {last}",
                view.id
            ));
        }
        Ok(())
    }

    /// The base of a log and a snapshot are positions of the committed log, with the membership at
    /// that position. Only the log of a node that joined with an empty membership may have an empty
    /// one at its base.
    fn snapshots_are_committed(&mut self, view: &View) -> Outcome {
        for meta in [&view.memory.base, &view.disk.base, view.snapshot] {
            let is_blank = meta.membership.members.is_empty();
            let LogId { index, .. } = meta.position;
            if index == Index::ZERO {
                if !is_blank {
                    self.initial_members.get_or_insert_with(|| meta.membership.clone());
                }
                continue;
            }
            let committed = self.committed.at(index);
            if committed.is_some_and(|entry| entry.position() != meta.position) {
                return Err(format!("snapshot's position: {} has {meta}", view.id));
            }
            let may_be_blank = !std::ptr::eq(meta, view.snapshot);
            let is_other = |truth| truth != meta.membership;
            if !(is_blank && may_be_blank) && self.membership_at(index).is_some_and(is_other) {
                return Err(format!("snapshot's membership: {} has {meta}", view.id));
            }
        }
        Ok(())
    }

    /// The membership at a committed entry.
    fn membership_at(&self, index: Index) -> Option<Membership> {
        let mut entries = (1..=index.0).rev().filter_map(|index| self.committed.at(Index(index)));
        match entries.find(|entry| entry.kind == EntryKind::MEMBERSHIP) {
            Some(entry) => Membership::decode(entry.format, &entry.payload).ok(),
            None => self.initial_members.clone(),
        }
    }

    /// Checks a message when it is sent: its claims about the sender's log and disk must be true.
    pub(crate) fn sends(&mut self, sender: &View, message: &Message) -> Outcome {
        let id = sender.id;
        let found = sender.disk.hard_state;
        if let Some(hard_state) = hard_state_in(message) {
            self.votes.report(id, hard_state)?;
            if found != hard_state {
                return Err(format!(
                    "hard state: {id} says \"{hard_state}\", its disk says \"{found}\""
                ));
            }
        }
        match &message.body {
            Body::AppendAccepted { matched } | Body::SnapshotAck { matched, .. } => {
                self.acknowledges(sender, message.term, *matched)
            }
            Body::Append { entries, .. } => {
                match entries.iter().find(|entry| !sender.memory.covers(entry.position())) {
                    Some(entry) => {
                        Err(format!("append: {id} sends [{entry}] but does not have it"))
                    }
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// An acknowledgement covers only entries that are durable and verified in this term, and the
    /// disk has the term.
    fn acknowledges(&self, sender: &View, term: Term, matched: Index) -> Outcome {
        let id = sender.id;
        let disk = sender.disk;
        if disk.hard_state.term < term || disk.last().index < matched {
            return Err(format!(
                "acknowledgement: {id} says {matched} in term {term}, its disk has {} in term {}",
                disk.last().index,
                disk.hard_state.term
            ));
        }
        let own = disk.term_at(matched).map(|term| LogId { term, index: matched });
        match (self.leader_logs.get(&term), own) {
            (Some(leader), Some(own)) if !leader.covers(own) => {
                Err(format!("acknowledgement: {id} says {own}, which its leader does not have"))
            }
            _ => Ok(()),
        }
    }

    /// Records the start of a read. It must see all that is committed now.
    pub(crate) fn read_begins(&mut self, ticket: Ticket) {
        self.reads.insert(ticket, self.committed.last());
    }

    /// Whether a request has a response.
    pub(crate) fn has_response(&self, ticket: Ticket) -> bool {
        self.responded.contains(&ticket)
    }

    /// Checks a response. Each request gets exactly one. Linearizable reads (thesis, section 6.4):
    /// a read sees everything that was committed when it began.
    pub(crate) fn response(&mut self, ticket: Ticket, reply: &Reply) -> Outcome {
        if !self.responded.insert(ticket) {
            return Err(format!("second response: {ticket} got {reply}"));
        }
        match (self.reads.get(&ticket), reply) {
            (Some(begun), Reply::ReadAt(index)) if index < begun => Err(format!(
                "stale read: {ticket} is served at {index}, but {begun} was committed before"
            )),
            _ => Ok(()),
        }
    }
}

/// Whether every quorum of `old` shares a node with every quorum of `new`.
pub(crate) fn always_meet(old: &Membership, new: &Membership) -> bool {
    let voters: BTreeSet<NodeId> = old.all_voters().chain(new.all_voters()).collect();
    let voters: Vec<NodeId> = voters.into_iter().collect();
    (0_u32..1 << voters.len()).all(|set| {
        let inside = |id: NodeId| {
            voters.iter().position(|voter| *voter == id).is_some_and(|i| set & (1 << i) != 0)
        };
        !(old.has_quorum(inside) && new.has_quorum(|id| !inside(id)))
    })
}
