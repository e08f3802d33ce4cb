//! Bugs that are planted on purpose, to test that the tests of whole clusters find them. They exist
//! only with the feature `planted-bugs`. Without it, `has_planted_bug!` is the constant `false`.

/// Whether this configuration has the planted bug.
#[cfg(feature = "planted-bugs")]
macro_rules! has_planted_bug {
    ($config:expr, $bug:ident) => {
        $config.planted == Some($crate::Bug::$bug)
    };
}

/// Always `false`.
#[cfg(not(feature = "planted-bugs"))]
macro_rules! has_planted_bug {
    ($config:expr, $bug:ident) => {
        false
    };
}

pub(crate) use has_planted_bug;

/// A bug that a real system had, or would have had if it followed its design literally.
#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// A leader changes the membership before it has committed an entry of its own
    /// term (Ongaro, raft-dev 2015).
    ChangesBeforeOwnTerm,
    /// Elections use the applied membership, not the last one in the log (etcd#12133, raft-rs#226).
    ElectsByApplied,
    /// Only the leader that began a joint phase ends it (etcd#12136).
    OnlyBeginnerLeavesJoint,
    /// A joint phase is left before it is committed (camunda#62842).
    LeavesUncommittedJoint,
    /// A membership stays current although its entry was replaced
    /// (canonical/raft#250, scylla#30936).
    KeepsReplacedMembership,
    /// The old membership stays current after the installation of a snapshot (openraft#1808).
    KeepsMembershipOverSnapshot,
    /// Messages of an older term are not answered, so that their sender never learns
    /// the term (etcd#8243, etcd#8501, openraft#1796).
    SilentToOldTerms,
    /// Votes are rejected in a term that had a leader, even if the leader is gone (etcd#9586).
    RemembersDeadLeader,
    /// Stepping down within a term clears the vote given in it (CCF#8094).
    StepDownForgetsVote,
    /// Term and vote are two writes, the vote first: a crash between them leaves the
    /// new vote in the old term (hashicorp/raft#661).
    VoteBeforeTerm,
    /// A candidate asks for votes, and counts its own, before its hard state is durable
    /// (valkey#3887).
    CandidateBeforeDurable,
    /// Reads are confirmed before the leader has committed an entry of its own term
    /// (etcd#7331, tikv#6340, tikv#9239).
    ReadsBeforeOwnTerm,
    /// A leader answers reads immediately if a quorum answered within an election timeout, although
    /// another leader may already be elected (tikv#964, etcd#20418).
    ReadsByLease,
    /// A follower commits up to the leader's commit index even if its log is not verified up to
    /// there (scylla#9965, scylla#10578).
    CommitsUnverified,
    /// An append ends the log: entries after it are removed, even if they match (redpanda#17895).
    AppendEndsLog,
    /// An append after an entry that was compacted away is rejected as a conflict (openraft#511).
    CompactedIsConflict,
    /// An acknowledgement counts for all that was sent, not only for its append (CCF#6016).
    AcknowledgesAllSent,
    /// An acknowledgement of an earlier term counts (openraft cecb5de8, fbbf37b1).
    OldAcknowledgement,
    /// The completion of a write counts for the entries that replaced its own (etcd-io/raft
    /// `newStorageAppendRespMsg`, openraft#1964).
    UnclippedWrites,
    /// Half of an even number of voters is enough to commit, and in a joint phase only the new
    /// voters count (openraft#1802).
    HalfIsQuorum,
    /// A voter without peers counts what is not on its disk (etcd#14370).
    SoleVoterCountsUnsynced,
    /// A snapshot is installed although the log holds its last entry and more (camunda#6092,
    /// hashicorp/raft#704).
    SnapshotOverNewer,
    /// The acknowledgement of any snapshot in the term counts for the current transfer
    /// (etcd#18055).
    SnapshotAckByTermAlone,
    /// A peer about which nothing is known gets no snapshot (openraft#1828).
    NoSnapshotForUnknown,
    /// Entries that are replaced in the log stay in the cache (cockroach#63302).
    CacheNotCut,
    /// A leader without a vote in the committed membership does not step down (etcd#11038).
    RemovedLeaderStays,
    /// Nodes campaign without a pre-vote, and do not reject votes because of a healthy leader.
    IgnoresHealthyLeader,
    /// Entries of earlier terms are committed by counting (Raft paper, figure 8;
    /// CCF#4472, CCF#4485).
    CommitsOlderTerms,
    /// One follower is enough to confirm the leadership for reads.
    OneConfirmsReads,
    /// The durable index is not lowered when entries are replaced.
    DurableStaysHigh,
    /// Several voters change in one step.
    NoJointPhase,
    /// An acknowledgement without new entries does not wait for the writes before it.
    EarlyAcknowledgement,
    /// Committed entries are applied before they are on this node's disk (etcd-io/raft,
    /// asynchronous storage writes).
    AppliesBeforeDurable,
    /// Entries from the disk are sent to any peer, without a check whether they were replaced.
    FetchUnchecked,
    /// A read joins the round of heartbeats that is in flight already (thesis, 6.4).
    ReadJoinsRound,
    /// The log after a snapshot is purged while a member installs it (openraft#1706, consul#9609).
    KeepsNothingForSnapshots,
    /// A follower's request for a read index also counts as its answer to the next round, which
    /// other reads need.
    ReadRequestConfirmsRound,
}

#[cfg(feature = "planted-bugs")]
impl Bug {
    /// All bugs, in the order of the table in docs/known-failures.md.
    pub const ALL: &[Bug] = &[
        Bug::ChangesBeforeOwnTerm,
        Bug::ElectsByApplied,
        Bug::OnlyBeginnerLeavesJoint,
        Bug::LeavesUncommittedJoint,
        Bug::KeepsReplacedMembership,
        Bug::KeepsMembershipOverSnapshot,
        Bug::SilentToOldTerms,
        Bug::RemembersDeadLeader,
        Bug::StepDownForgetsVote,
        Bug::VoteBeforeTerm,
        Bug::CandidateBeforeDurable,
        Bug::ReadsBeforeOwnTerm,
        Bug::ReadsByLease,
        Bug::CommitsUnverified,
        Bug::AppendEndsLog,
        Bug::CompactedIsConflict,
        Bug::AcknowledgesAllSent,
        Bug::OldAcknowledgement,
        Bug::UnclippedWrites,
        Bug::HalfIsQuorum,
        Bug::SoleVoterCountsUnsynced,
        Bug::SnapshotOverNewer,
        Bug::SnapshotAckByTermAlone,
        Bug::NoSnapshotForUnknown,
        Bug::CacheNotCut,
        Bug::RemovedLeaderStays,
        Bug::IgnoresHealthyLeader,
        Bug::CommitsOlderTerms,
        Bug::OneConfirmsReads,
        Bug::DurableStaysHigh,
        Bug::NoJointPhase,
        Bug::EarlyAcknowledgement,
        Bug::AppliesBeforeDurable,
        Bug::FetchUnchecked,
        Bug::ReadJoinsRound,
        Bug::KeepsNothingForSnapshots,
        Bug::ReadRequestConfirmsRound,
    ];

    /// Its name on a command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ChangesBeforeOwnTerm => "changes-before-own-term",
            Bug::ElectsByApplied => "elects-by-applied",
            Bug::OnlyBeginnerLeavesJoint => "only-beginner-leaves-joint",
            Bug::LeavesUncommittedJoint => "leaves-uncommitted-joint",
            Bug::KeepsReplacedMembership => "keeps-replaced-membership",
            Bug::KeepsMembershipOverSnapshot => "keeps-membership-over-snapshot",
            Bug::SilentToOldTerms => "silent-to-old-terms",
            Bug::RemembersDeadLeader => "remembers-dead-leader",
            Bug::StepDownForgetsVote => "step-down-forgets-vote",
            Bug::VoteBeforeTerm => "vote-before-term",
            Bug::CandidateBeforeDurable => "candidate-before-durable",
            Bug::ReadsBeforeOwnTerm => "reads-before-own-term",
            Bug::ReadsByLease => "reads-by-lease",
            Bug::CommitsUnverified => "commits-unverified",
            Bug::AppendEndsLog => "append-ends-log",
            Bug::CompactedIsConflict => "compacted-is-conflict",
            Bug::AcknowledgesAllSent => "acknowledges-all-sent",
            Bug::OldAcknowledgement => "old-acknowledgement",
            Bug::UnclippedWrites => "unclipped-writes",
            Bug::HalfIsQuorum => "half-is-quorum",
            Bug::SoleVoterCountsUnsynced => "sole-voter-counts-unsynced",
            Bug::SnapshotOverNewer => "snapshot-over-newer",
            Bug::SnapshotAckByTermAlone => "snapshot-ack-by-term-alone",
            Bug::NoSnapshotForUnknown => "no-snapshot-for-unknown",
            Bug::CacheNotCut => "cache-not-cut",
            Bug::RemovedLeaderStays => "removed-leader-stays",
            Bug::IgnoresHealthyLeader => "ignores-healthy-leader",
            Bug::CommitsOlderTerms => "commits-older-terms",
            Bug::OneConfirmsReads => "one-confirms-reads",
            Bug::DurableStaysHigh => "durable-stays-high",
            Bug::NoJointPhase => "no-joint-phase",
            Bug::EarlyAcknowledgement => "early-acknowledgement",
            Bug::AppliesBeforeDurable => "applies-before-durable",
            Bug::FetchUnchecked => "fetch-unchecked",
            Bug::ReadJoinsRound => "read-joins-round",
            Bug::KeepsNothingForSnapshots => "keeps-nothing-for-snapshots",
            Bug::ReadRequestConfirmsRound => "read-request-confirms-round",
        }
    }

    /// Its row in the table in docs/known-failures.md.
    pub fn row(self) -> u8 {
        match self {
            Bug::ChangesBeforeOwnTerm => 1,
            Bug::ElectsByApplied => 2,
            Bug::OnlyBeginnerLeavesJoint => 3,
            Bug::LeavesUncommittedJoint => 4,
            Bug::KeepsReplacedMembership => 5,
            Bug::KeepsMembershipOverSnapshot => 6,
            Bug::SilentToOldTerms => 7,
            Bug::RemembersDeadLeader => 8,
            Bug::StepDownForgetsVote => 9,
            Bug::VoteBeforeTerm => 10,
            Bug::CandidateBeforeDurable => 11,
            Bug::ReadsBeforeOwnTerm => 12,
            Bug::ReadsByLease => 13,
            Bug::CommitsUnverified => 14,
            Bug::AppendEndsLog => 15,
            Bug::CompactedIsConflict => 16,
            Bug::AcknowledgesAllSent => 17,
            Bug::OldAcknowledgement => 18,
            Bug::UnclippedWrites => 19,
            Bug::HalfIsQuorum => 21,
            Bug::SoleVoterCountsUnsynced => 22,
            Bug::SnapshotOverNewer => 24,
            Bug::SnapshotAckByTermAlone => 25,
            Bug::NoSnapshotForUnknown => 26,
            Bug::CacheNotCut => 27,
            Bug::RemovedLeaderStays => 28,
            Bug::IgnoresHealthyLeader => 29,
            Bug::CommitsOlderTerms => 30,
            Bug::OneConfirmsReads => 32,
            Bug::DurableStaysHigh => 33,
            Bug::NoJointPhase => 34,
            Bug::EarlyAcknowledgement => 36,
            Bug::AppliesBeforeDurable => 37,
            Bug::FetchUnchecked => 38,
            Bug::ReadJoinsRound => 39,
            Bug::KeepsNothingForSnapshots => 45,
            Bug::ReadRequestConfirmsRound => 46,
        }
    }
}
