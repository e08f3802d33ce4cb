//! The bugs that can be planted in the core, and their code. Compiled only with the feature
//! `planted-bugs`; see `bug_switch.rs`. Search for a bug's name to find its `planted!` line.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::effect::{Effect, Effects, Rejection, Reply};
use crate::entry::Entry;
use crate::leader::Leader;
use crate::log::{BrokenLog, Cache, Log, LogSummary, SnapshotMeta};
use crate::membership::{Change, Membership};
use crate::message::{Body, Round};
use crate::raft::Raft;
use crate::reads::ReadRounds;
use crate::replication::{Progress, SendMode};
use crate::role::Role;
use crate::types::{HardState, Index, LogId, NodeId, Term, Ticket, TransferId};

crate::planted_bugs! {
    /// A bug that a real system had, or would have had if it followed its design literally.
    pub enum Bug {
        /// A leader changes the membership before it has committed an entry of its own
        /// term (Ongaro, raft-dev 2015).
        ChangesBeforeOwnTerm = "changes-before-own-term", row 1;
        /// Elections use the applied membership, not the last one in the log (etcd#12133,
        /// raft-rs#226).
        ElectsByApplied = "elects-by-applied", row 2;
        /// A joint phase can be ended only by the leader that began it (etcd#12136).
        OnlyBeginnerLeavesJoint = "only-beginner-leaves-joint", row 3;
        /// A joint phase is left before it is committed (camunda#62842).
        LeavesUncommittedJoint = "leaves-uncommitted-joint", row 4;
        /// A membership stays current although its entry was replaced
        /// (canonical/raft#250, scylla#30936).
        KeepsReplacedMembership = "keeps-replaced-membership", row 5;
        /// The old membership stays current after the installation of a snapshot (openraft#1808).
        KeepsMembershipOverSnapshot = "keeps-membership-over-snapshot", row 6;
        /// Messages of an older term get no response, so that their sender never learns
        /// the term (etcd#8243, etcd#8501, openraft#1796).
        SilentToOldTerms = "silent-to-old-terms", row 7;
        /// Votes are rejected in a term that had a leader, even if the leader is gone (etcd#9586).
        RemembersDeadLeader = "remembers-dead-leader", row 8;
        /// Stepping down within a term clears the vote given in it (CCF#8094).
        StepDownForgetsVote = "step-down-forgets-vote", row 9;
        /// Term and vote are two writes, the vote first: a crash between them leaves the
        /// new vote in the old term (hashicorp/raft#661).
        VoteBeforeTerm = "vote-before-term", row 10;
        /// A candidate asks for votes, and counts its own, before its hard state is durable
        /// (valkey#3887).
        CandidateBeforeDurable = "candidate-before-durable", row 11;
        /// Reads are confirmed before the leader has committed an entry of its own term
        /// (etcd#7331, tikv#6340, tikv#9239).
        ReadsBeforeOwnTerm = "reads-before-own-term", row 12;
        /// A leader serves reads immediately if a quorum responded within an election timeout,
        /// although another leader may already be elected (tikv#964, etcd#20418).
        ReadsByLease = "reads-by-lease", row 13;
        /// A follower commits up to the leader's commit index even if its log is not verified up to
        /// there (scylla#9965, scylla#10578).
        CommitsUnverified = "commits-unverified", row 14;
        /// An append truncates the log after its last entry, even if the later entries match the
        /// leader's (redpanda#17895).
        AppendEndsLog = "append-ends-log", row 15;
        /// An append is rejected as a conflict if the follower has already purged the preceding
        /// entry (openraft#511).
        CompactedIsConflict = "compacted-is-conflict", row 16;
        /// An acknowledgement counts for all entries that were sent, not only for the append that
        /// it responds to (CCF#6016).
        AcknowledgesAllSent = "acknowledges-all-sent", row 17;
        /// A leader accepts an acknowledgement that was sent in an earlier term (openraft cecb5de8,
        /// fbbf37b1).
        OldAcknowledgement = "old-acknowledgement", row 18;
        /// Entries are replaced while their write is in flight. When that write completes, the
        /// replacements are wrongly marked as durable (etcd-io/raft `newStorageAppendRespMsg`,
        /// openraft#1964).
        UnclippedWrites = "unclipped-writes", row 19;
        /// Half of an even number of voters is enough to commit, and in a joint phase only the new
        /// voters count (openraft#1802).
        HalfIsQuorum = "half-is-quorum", row 21;
        /// A sole voter commits entries that are not on its disk yet (etcd#14370).
        SoleVoterCountsUnsynced = "sole-voter-counts-unsynced", row 22;
        /// A snapshot is installed although the log already reaches beyond the snapshot, so newer
        /// entries are deleted (camunda#6092, hashicorp/raft#704).
        SnapshotOverNewer = "snapshot-over-newer", row 24;
        /// The acknowledgement of an earlier snapshot in the same term is mistaken for that of the
        /// current snapshot (etcd#18055).
        SnapshotAckByTermAlone = "snapshot-ack-by-term-alone", row 25;
        /// The leader sends no snapshot to a peer whose progress is still unknown (openraft#1828).
        NoSnapshotForUnknown = "no-snapshot-for-unknown", row 26;
        /// Entries that are replaced in the log stay in the cache (cockroach#63302).
        CacheNotCut = "cache-not-cut", row 27;
        /// A leader does not step down after a committed membership change has taken its vote away
        /// (etcd#11038).
        RemovedLeaderStays = "removed-leader-stays", row 28;
        /// Nodes campaign without a pre-vote, and do not reject votes because of a healthy leader.
        IgnoresHealthyLeader = "ignores-healthy-leader", row 29;
        /// A leader commits an entry of an earlier term as soon as a majority has it (Raft paper,
        /// figure 8; async-raft#108, PySyncObj#169).
        CommitsOlderTerms = "commits-older-terms", row 30;
        /// One follower is enough to confirm the leadership for reads.
        OneConfirmsReads = "one-confirms-reads", row 32;
        /// The durable index is not lowered when entries are replaced.
        DurableStaysHigh = "durable-stays-high", row 33;
        /// Several voters are changed at once, without a joint phase.
        NoJointPhase = "no-joint-phase", row 34;
        /// If an append has no new entries, the follower acknowledges it without waiting for
        /// earlier writes to be synced.
        EarlyAcknowledgement = "early-acknowledgement", row 36;
        /// Committed entries are applied before they are on this node's disk (etcd-io/raft,
        /// asynchronous storage writes).
        AppliesBeforeDurable = "applies-before-durable", row 37;
        /// Entries fetched from disk are sent to the first peer that waits for a fetch, without
        /// checking whether they were replaced in the meantime.
        FetchUnchecked = "fetch-unchecked", row 38;
        /// A read joins the heartbeat round that is already in flight (thesis, 6.4).
        ReadJoinsRound = "read-joins-round", row 39;
        /// The log after a snapshot is purged while a member installs it (openraft#1706,
        /// consul#9609).
        KeepsNothingForSnapshots = "keeps-nothing-for-snapshots", row 45;
        /// The leader mistakes a follower's ReadIndex request for a response to the next heartbeat
        /// round, and uses it to confirm other reads.
        ReadRequestConfirmsRound = "read-request-confirms-round", row 46;
        /// Votes and acknowledgements are sent before the vote or the entries are durable.
        RespondsBeforeSync = "responds-before-sync", row 66;
        /// A voter does not compare the candidate's log with its own (Raft paper, section 5.4.1).
        VotesForAnyLog = "votes-for-any-log", row 67;
        /// A follower keeps running although a heartbeat shows that it has lost acknowledged
        /// entries.
        IgnoresRollback = "ignores-rollback", row 74;
        /// A leader trusts a read replica's log if indexes and terms match, and does not check
        /// whether the log has diverged.
        IgnoresReplicaHistory = "ignores-replica-history", row 82;
        /// A snapshot that repairs a damaged state also resets the log.
        RepairResetsLog = "repair-resets-log", row 83;
        /// The election timeout makes no allowance for the time to sync votes, and does not grow
        /// after failed elections.
        ElectionIgnoresSyncs = "election-ignores-syncs", row 77;
        /// A leader keeps leading as long as its heartbeats arrive, even if its entries do not.
        LeaderIgnoresLinks = "leader-ignores-links", row 78;
    }
}

thread_local! {
    /// For [`Bug::RemembersDeadLeader`]: the last term in which each node knew a leader.
    static LEADER_TERMS: RefCell<BTreeMap<NodeId, Option<Term>>> = RefCell::default();
    /// See [`with_durable_fetches`].
    static FETCHES_DURABLE: Cell<bool> = const { Cell::new(false) };
}

/// Runs a function in which leaders fetch durable entries from disk even if they are cached. This
/// is not a bug: it lets a test replace entries between the fetch and the send.
pub fn with_durable_fetches<T>(run: impl FnOnce() -> T) -> T {
    struct RestoreGuard(bool);

    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            FETCHES_DURABLE.set(self.0);
        }
    }

    let _restore = RestoreGuard(FETCHES_DURABLE.replace(true));
    run()
}

/// [`Bug::RemembersDeadLeader`]: records the term in which a node knew a leader.
pub(crate) fn remember_leader(node: NodeId, term: Option<Term>) {
    LEADER_TERMS.with_borrow_mut(|terms| terms.insert(node, term));
}

/// A helper for [`Bug::OldAcknowledgement`].
pub(crate) fn is_acknowledgement(body: &Body) -> bool {
    matches!(body, Body::AppendAccepted { .. })
}

/// Implements [`Bug::NoJointPhase`].
pub(crate) fn skip_joint_phase(joint: &Membership) -> Result<Membership, Rejection> {
    joint.changed(&Change::LeaveJoint).map_err(Rejection::InvalidChange)
}

/// Bugs in elections and membership changes.
impl Raft {
    /// Implements [`Bug::StepDownForgetsVote`].
    pub(crate) fn forget_vote(&mut self, fx: &mut Effects) {
        self.hard_state.vote = None;
        fx.push(Effect::Persist(self.log.write_hard_state(self.now, self.hard_state)));
    }

    /// [`Bug::VoteBeforeTerm`]: writes the vote of a new term into the old term.
    pub(crate) fn write_vote_first(&mut self, term: Term, vote: Option<NodeId>, fx: &mut Effects) {
        if term > self.hard_state.term && vote.is_some() {
            let hard_state = HardState { vote, ..self.hard_state };
            fx.push(Effect::Persist(self.log.write_hard_state(self.now, hard_state)));
        }
    }

    /// Implements [`Bug::CandidateBeforeDurable`].
    pub(crate) fn campaign_before_durable(&mut self, request: Body, fx: &mut Effects) {
        self.send_to_voters(request, Raft::send, fx);
        self.count_own_vote(fx);
    }

    /// For [`Bug::RemembersDeadLeader`]: records that this term has a leader.
    pub(crate) fn remember_leader(&self) {
        remember_leader(self.config.id, Some(self.hard_state.term));
    }

    /// For [`Bug::RemembersDeadLeader`]: whether this term has had a leader.
    pub(crate) fn remembers_leader(&self) -> bool {
        LEADER_TERMS
            .with_borrow(|terms| terms.get(&self.config.id) == Some(&Some(self.hard_state.term)))
    }

    /// The membership at the applied index. [`Bug::ElectsByApplied`] uses it for elections.
    pub(crate) fn applied_membership(&self) -> &Membership {
        let summary = self.log.summary();
        summary.membership_at(self.apply.applied().max(summary.base().index))
    }

    /// For [`Bug::OnlyBeginnerLeavesJoint`]: whether the current membership is from this term.
    pub(crate) fn has_appended_membership(&self) -> bool {
        let summary = self.log.summary();
        summary.term_at(summary.membership_index()) == Some(self.hard_state.term)
    }
}

/// Bugs in replication and in the commit rule.
impl Raft {
    /// [`Bug::HalfIsQuorum`]: the highest index that half of the new voters have.
    pub(crate) fn reached_by_half(&self, leader: &Leader) -> Index {
        let voters = &self.log.summary().membership().voters;
        let mut indexes: Vec<Index> =
            voters.iter().map(|id| self.match_index(leader, *id)).collect();
        indexes.sort_unstable_by(|a, b| b.cmp(a));
        let middle = indexes.len().div_ceil(2).saturating_sub(1);
        indexes.get(middle).copied().unwrap_or(Index::ZERO)
    }

    /// Implements [`Bug::SoleVoterCountsUnsynced`]: returns the leader's own match index, which
    /// wrongly includes unsynced entries if the leader has no peers.
    pub(crate) fn unsynced_if_alone(&self, leader: &Leader) -> Index {
        if leader.peers.is_empty() { self.log.last_index() } else { self.log.writes().durable() }
    }

    /// The last index that was sent to a peer. [`Bug::AcknowledgesAllSent`] treats it as
    /// acknowledged.
    pub(crate) fn last_sent_to(&mut self, id: NodeId) -> Index {
        self.peer(id).map_or(Index::ZERO, |(_, peer)| peer.next.prev())
    }

    /// Implements [`Bug::CompactedIsConflict`].
    pub(crate) fn agrees_unless_compacted(&self, prev: LogId) -> bool {
        let summary = self.log.summary();
        prev == LogId::ZERO || (prev.index > summary.base().index && summary.holds(prev))
    }

    /// [`Bug::EarlyAcknowledgement`]: if an append has no new entries, acknowledges it without
    /// waiting for the disk, and returns `true`.
    pub(crate) fn ack_early(
        &mut self,
        from: NodeId,
        entries: &[Entry],
        end: Index,
        commit: Index,
        fx: &mut Effects,
    ) -> bool {
        if !entries.iter().all(|entry| self.has_entry(entry)) {
            return false;
        }
        let Some(follower) = self.follower() else { return true };
        follower.verified = follower.verified.max(end);
        let matched = follower.verified;
        self.follow_commit(commit, matched);
        self.send(from, Body::AppendAccepted { matched }, fx);
        true
    }

    /// Whether the entry `next` is fetched from disk even if it is cached. [`Bug::FetchUnchecked`]
    /// shows only if an entry is replaced while it is being fetched. Entries that can still be
    /// replaced are normally cached, so their fetch has to be forced.
    pub(crate) fn fetches_durable(&self, next: Index) -> bool {
        let is_on = FETCHES_DURABLE.get() || crate::is_planted(Bug::FetchUnchecked.name());
        is_on && next <= self.log.writes().durable()
    }

    /// Caps `last` at the durable index, so that a fetch forced by [`Raft::fetches_durable`] reads
    /// only entries that are on disk.
    pub(crate) fn durable_up_to(&self, last: Index) -> Index {
        last.min(self.log.writes().durable())
    }

    /// Implements [`Bug::FetchUnchecked`]: gives the fetched entries to the first peer that waits
    /// for a fetch, even if that peer needs other entries. Returns the id of that peer's fetch.
    pub(crate) fn misdirect(&mut self, id: u64, entries: &Option<Vec<Entry>>) -> u64 {
        let Role::Leader(leader) = &mut self.role else { return id };
        let Some(peer) = leader.peers.values_mut().find(|peer| peer.fetch.is_some()) else {
            return id;
        };
        let Some(fetch) = &mut peer.fetch else { return id };

        if let Some(first) = entries.iter().flatten().next().map(|entry| entry.index)
            && self.log.summary().term_at(first.prev()).is_some()
            && first > peer.matched
        {
            fetch.first = first;
            peer.next = first;
        }
        fetch.id
    }

    /// Implements [`Bug::RepairResetsLog`]: resets the log when it installs a snapshot for a
    /// repair.
    pub(crate) fn repair_with_reset(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
        fx: &mut Effects,
    ) {
        if let Some(follower) = self.follower() {
            follower.verified = meta.position.index;
        }
        self.install(from, id, meta, fx);
    }

    /// [`Bug::SnapshotOverNewer`]: installs any snapshot that is ahead of the state, and returns
    /// whether it did.
    pub(crate) fn install_over_newer(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: &SnapshotMeta,
        fx: &mut Effects,
    ) -> bool {
        let installs = meta.position.index > self.apply.applied() && !self.is_installing();
        if installs {
            self.install(from, id, meta.clone(), fx);
            self.acknowledge_snapshot(from, id, fx);
        }
        installs
    }
}

/// Bugs in reads.
impl Raft {
    /// For [`Bug::ReadsByLease`]: whether a quorum has responded within an election timeout.
    pub(crate) fn has_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.now < self.quorum_deadline(leader) && self.has_committed_in_term()
    }

    /// Implements [`Bug::ReadsByLease`].
    pub(crate) fn read_by_lease(&self, ticket: Ticket, fx: &mut Effects) {
        fx.push(Effect::Respond { ticket, reply: Reply::ReadAt(self.commit) });
    }

    /// Implements [`Bug::ReadRequestConfirmsRound`].
    pub(crate) fn confirm_next_round(&mut self, from: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&from)
        {
            peer.confirmed = Round(leader.reads.round().0 + 1);
        }
    }
}

impl Leader {
    /// Whether any peer has confirmed this round. [`Bug::OneConfirmsReads`] treats that as a
    /// quorum.
    pub(crate) fn has_any_confirmed(&self, round: Round) -> bool {
        self.peers.values().any(|peer| peer.confirmed >= round)
    }
}

impl ReadRounds {
    /// Implements [`Bug::ReadJoinsRound`].
    pub(crate) fn join_round_in_flight(&mut self) {
        if !self.in_flight.is_empty() {
            self.in_flight.append(&mut self.waiting);
        }
    }
}

impl Progress {
    /// Implements [`Bug::SnapshotAckByTermAlone`]: treats any snapshot acknowledgement as belonging
    /// to the transfer in progress. Returns whether there is such a transfer, and the peer's
    /// supposed match index.
    pub(crate) fn accept_any_ack(&self, matched: Index) -> (bool, Index) {
        match self.mode {
            SendMode::Snapshot { index, .. } => (true, matched.max(index)),
            SendMode::Probe { .. } | SendMode::Replicate(_) => (false, matched),
        }
    }
}

impl Log {
    /// Implements [`Bug::KeepsMembershipOverSnapshot`].
    pub(crate) fn with_current_membership(&self, meta: SnapshotMeta) -> SnapshotMeta {
        SnapshotMeta { membership: self.summary().membership().clone(), ..meta }
    }
}

impl LogSummary {
    /// Implements [`Bug::KeepsReplacedMembership`]: appends the entries, but keeps the current
    /// membership even if they overwrite its entry. Only a membership among the new entries
    /// replaces it.
    pub(crate) fn append_keeping_membership(&mut self, entries: &[Entry]) -> Result<(), BrokenLog> {
        let before = self.membership().clone();
        entries.iter().try_for_each(|entry| self.append(entry))?;
        if let Some((index, current)) = self.history.list.last_mut()
            && entries.first().is_some_and(|first| *index < first.index)
        {
            *current = before;
        }
        Ok(())
    }
}

impl Cache {
    /// Implements [`Bug::CacheNotCut`].
    pub(crate) fn append_without_truncating(&mut self, entries: &[Entry]) {
        for entry in entries {
            if self.next() == entry.index {
                self.push(entry.clone());
            }
        }
    }
}
