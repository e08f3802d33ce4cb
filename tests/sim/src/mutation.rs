//! Mutation testing with planted bugs: known failures of other systems, deliberately built into the
//! production code to prove that the simulator catches them. Releases do not contain them.
//!
//! Each crate lists the bugs that can be planted in it. [`ALL`] maps each bug to the property that
//! must catch it and to a scenario, and [`bug_search`](crate::bug_search) finds the first such seed.
//! [`OTHER_PROPERTIES`] pairs the remaining properties with a bug that they also catch, which
//! proves that they can fail.
//!
//! A search checks only the one property. If another property, an assertion or a timeout failed
//! first, the run would prove nothing about it.

use std::fmt;

use balsa_kv_statemachine::Bug as Store;
use balsa_raft_core::Bug as Core;
use balsa_raft_driver::Bug as Driver;
use balsa_raft_storage::Bug as Storage;

use crate::checks::{Checks, property};
use crate::report::{LIVENESS, STARTS_AGAIN};
use crate::world::scenarios::{
    CATCH_UP, DAMAGED_LOG_END, EAGER_COMPACTION, FALSE_REPORTS, INTERRUPTED_CHANGES,
    INTERRUPTED_ENTRIES, INTERRUPTED_INSTALLS, ISOLATED_LEADER, LAGGING_WATCHERS, LATE_LEARNERS,
    NEEDLESS_SNAPSHOTS, PARTIAL_PARTITION, POWER_LOSSES, REMOVED_LEADER, REPEATED_SNAPSHOTS,
    RUNAWAY_TERM, SLOW_FOLLOWER, SOLE_VOTER, SPLIT_VOTES, Scenario, TWO_LEADERS, UNSTABLE_LEADERS,
    WIPED_DISK,
};

/// A planted bug, with the property expected to catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The bug.
    pub bug: Bug,
    /// The property expected to catch it. See [`Failure::name`](crate::report::Failure::name).
    pub property: &'static str,
    /// The scenario that reaches it within a few seeds. `None`: the tests leave it to the model
    /// checker, so it must be in [`explore::bugs::ALL`](crate::explore::bugs::ALL).
    pub scenario: Option<&'static Scenario>,
}

/// A bug, by the crate that it is planted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// In the Raft core.
    Core(balsa_raft_core::Bug),
    /// In the driver.
    Driver(balsa_raft_driver::Bug),
    /// In the storage.
    Storage(balsa_raft_storage::Bug),
    /// In the key-value store.
    Store(balsa_kv_statemachine::Bug),
    /// In the simulated transport or server.
    Node(NodeBug),
}

impl Bug {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::Core(bug) => bug.name(),
            Bug::Driver(bug) => bug.name(),
            Bug::Storage(bug) => bug.name(),
            Bug::Store(bug) => bug.name(),
            Bug::Node(bug) => bug.name(),
        }
    }
}

impl Mutation {
    /// The name of its bug.
    pub fn name(&self) -> &'static str {
        self.bug.name()
    }

    /// Its row in `tests/known-failures.md`.
    pub fn row(&self) -> u8 {
        match self.bug {
            Bug::Core(bug) => bug.row(),
            Bug::Driver(bug) => bug.row(),
            Bug::Storage(bug) => bug.row(),
            Bug::Store(bug) => bug.row(),
            Bug::Node(bug) => bug.row(),
        }
    }
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

balsa_raft_core::planted_bugs! {
    /// A bug in a part of the node that the simulator imitates: its transport or its server.
    pub enum NodeBug {
        /// Nodes do not record the members' storage ids, so a handshake accepts a wiped disk, and a
        /// node with an empty data directory cannot learn from a peer that it existed before. etcd
        /// keeps no such record: its operators must remove a wiped member and add it as a new one.
        KeepsNoRecords = "keeps-no-records", row 40;
        /// A node is ready as soon as it has applied the commit index that it knows, without a read
        /// index. The recorded commit index is not synced, so it may be old.
        ReadyAfterReplay = "ready-after-replay", row 68;
    }
}

/// All bugs, in the order of their rows in `tests/known-failures.md`.
pub const ALL: &[Mutation] = &[
    core(Core::ChangesBeforeOwnTerm, property::CHANGES_AFTER_COMMIT, Some(&REMOVED_LEADER)),
    core(Core::ElectsByApplied, property::ELECTION_QUORUM, Some(&INTERRUPTED_CHANGES)),
    core(Core::OnlyBeginnerLeavesJoint, LIVENESS, Some(&INTERRUPTED_CHANGES)),
    core(Core::LeavesUncommittedJoint, property::ELECTABLE, None),
    core(Core::KeepsReplacedMembership, property::ACTIVE_MEMBERSHIP, Some(&ISOLATED_LEADER)),
    core(Core::KeepsMembershipOverSnapshot, property::ACTIVE_MEMBERSHIP, Some(&LATE_LEARNERS)),
    core(Core::SilentToOldTerms, LIVENESS, Some(&RUNAWAY_TERM)),
    core(Core::RemembersDeadLeader, LIVENESS, Some(&ISOLATED_LEADER)),
    core(Core::StepDownForgetsVote, property::ONE_VOTE, Some(&ISOLATED_LEADER)),
    core(Core::VoteBeforeTerm, property::ONE_VOTE, Some(&SPLIT_VOTES)),
    core(Core::CandidateBeforeDurable, property::DURABLE_PROMISES, Some(&SPLIT_VOTES)),
    core(Core::ReadsBeforeOwnTerm, property::LINEARIZABLE, Some(&UNSTABLE_LEADERS)),
    core(Core::ReadsByLease, property::LINEARIZABLE, Some(&TWO_LEADERS)),
    core(Core::CommitsUnverified, property::STATE_MACHINE_SAFETY, Some(&UNSTABLE_LEADERS)),
    core(Core::AppendEndsLog, property::ELECTABLE, Some(&UNSTABLE_LEADERS)),
    core(Core::CompactedIsConflict, LIVENESS, Some(&LATE_LEARNERS)),
    core(Core::AcknowledgesAllSent, property::ELECTABLE, Some(&UNSTABLE_LEADERS)),
    core(Core::OldAcknowledgement, property::DURABLE_MATCH_INDEXES, None),
    core(Core::UnclippedWrites, property::DURABLE_MATCH_INDEXES, None),
    driver(Driver::LogBeforeHardState, property::TERMS_BEFORE_ENTRIES, Some(&UNSTABLE_LEADERS)),
    core(Core::HalfIsQuorum, property::ELECTABLE, None),
    core(Core::SoleVoterCountsUnsynced, property::COMMIT_QUORUM, Some(&SOLE_VOTER)),
    storage(Storage::SkipsSync, property::SYNCED_WRITES_SURVIVE, Some(&SOLE_VOTER)),
    core(Core::SnapshotOverNewer, property::KEPT_PROMISES, Some(&NEEDLESS_SNAPSHOTS)),
    core(Core::SnapshotAckByTermAlone, property::DURABLE_MATCH_INDEXES, Some(&REPEATED_SNAPSHOTS)),
    core(Core::NoSnapshotForUnknown, LIVENESS, Some(&LATE_LEARNERS)),
    core(Core::CacheNotCut, property::STATE_MACHINE_SAFETY, Some(&ISOLATED_LEADER)),
    core(Core::RemovedLeaderStays, property::NON_VOTER_STEPS_DOWN, Some(&REMOVED_LEADER)),
    core(Core::IgnoresHealthyLeader, LIVENESS, Some(&PARTIAL_PARTITION)),
    core(Core::CommitsOlderTerms, property::ELECTABLE, None),
    driver(Driver::KeepsVoteInMemory, property::ONE_VOTE, Some(&SPLIT_VOTES)),
    core(Core::OneConfirmsReads, property::LINEARIZABLE, Some(&TWO_LEADERS)),
    core(Core::DurableStaysHigh, property::STATE_BEHIND_LOG, Some(&ISOLATED_LEADER)),
    core(Core::NoJointPhase, property::MEMBERSHIP_STEPS, Some(&INTERRUPTED_CHANGES)),
    store(Store::ExpiresByOwnClock, property::EQUAL_HASHES, Some(&SLOW_FOLLOWER)),
    core(Core::EarlyAcknowledgement, property::DURABLE_PROMISES, Some(&UNSTABLE_LEADERS)),
    core(Core::AppliesBeforeDurable, property::STATE_BEHIND_LOG, Some(&SLOW_FOLLOWER)),
    core(Core::FetchUnchecked, property::OWN_ENTRIES, None),
    core(Core::ReadJoinsRound, property::LINEARIZABLE, None),
    node(NodeBug::KeepsNoRecords, property::ELECTABLE, Some(&WIPED_DISK)),
    storage(Storage::FlushesByParts, property::EQUAL_HASHES, Some(&POWER_LOSSES)),
    driver(Driver::ResetsLogFirst, STARTS_AGAIN, Some(&INTERRUPTED_INSTALLS)),
    core(Core::KeepsNothingForSnapshots, LIVENESS, Some(&CATCH_UP)),
    core(Core::ReadRequestConfirmsRound, property::LINEARIZABLE, None),
    store(Store::JoinsTooEarly, property::WATCHED_EVENTS, Some(&LAGGING_WATCHERS)),
    store(Store::RemovesUnreadHistory, property::WATCH_COMPACTED, Some(&EAGER_COMPACTION)),
    store(Store::ProgressBeforeEvents, property::WATCH_PROGRESS, Some(&LAGGING_WATCHERS)),
    store(Store::ProgressGoesBack, property::WATCHED_EVENTS, Some(&LAGGING_WATCHERS)),
    core(Core::RespondsBeforeSync, property::DURABLE_PROMISES, Some(&SLOW_FOLLOWER)),
    core(Core::VotesForAnyLog, property::LEADER_COMPLETENESS, Some(&UNSTABLE_LEADERS)),
    node(NodeBug::ReadyAfterReplay, property::READY_STATE, Some(&POWER_LOSSES)),
    storage(
        Storage::MarksEndOnlyAfterWrite,
        property::SYNCED_WRITES_SURVIVE,
        Some(&DAMAGED_LOG_END),
    ),
    driver(Driver::ForgetsForwardsOfGonePeer, property::ACKNOWLEDGED_WRITES, Some(&FALSE_REPORTS)),
    store(Store::KeepsInterruptedEntry, property::EQUAL_HASHES, Some(&INTERRUPTED_ENTRIES)),
    store(Store::StoresAheadOfLog, property::STATE_BEHIND_LOG, Some(&SLOW_FOLLOWER)),
];

/// The properties that no scenario of [`ALL`] tests, each with a bug that it catches.
pub const OTHER_PROPERTIES: &[(&str, Bug, &Scenario)] = &[
    (property::MONOTONIC_COMMIT, Bug::Core(Core::SnapshotOverNewer), &NEEDLESS_SNAPSHOTS),
    (property::OWN_ENTRIES, Bug::Core(Core::CacheNotCut), &UNSTABLE_LEADERS),
    (property::MVCC, Bug::Core(Core::CacheNotCut), &ISOLATED_LEADER),
    (property::LINEARIZABLE_KEYS, Bug::Core(Core::ReadsByLease), &TWO_LEADERS),
];

/// The names of the bugs that only whole nodes must catch.
pub const IN_WHOLE_NODES: &[&str] = &[
    // With random seeds: tests/planted_nodes.rs.
    "one-full-disk-stops-puts",
    "serves-before-ready",
    "force-keeps-epoch",
    "bootstraps-as-only-voter",
    "ignores-rollback",
    "failed-lock-call-unlocks",
    "election-ignores-syncs",
    "leader-ignores-links",
    // With a script: tests/it/nodes/scenarios.
    "tunnels-to-clone",
    "admits-strangers",
    "ignores-term-leaders",
    "forgets-lost-tail",
    "repairs-without-quorum",
    "repair-resets-log",
    "ignores-lost-files",
    "gives-up-verification",
    "replica-reads-locally",
    "ignores-replica-history",
    "obeys-expiry-of-earlier-term",
    "obeys-expiry-of-earlier-grant",
    "renews-unconfirmed",
    "renews-expired-lease",
    "checks-only-before-proposing",
    "checks-only-outer-txn",
    "accepts-old-auth-revision",
    "renewal-waits-for-apply",
    "ignores-unapplied-entries",
    "bootstraps-when-alone",
    "wiped-keeps-id",
    "serves-before-root",
    "rejoins-after-restart",
    // With an application's state machine: tests/it/nodes/exactly_once.rs.
    "snapshot-omits-replies",
    "applies-expired-retry",
    "retry-looks-new",
];

/// Looks up a property by name.
///
/// # Errors
///
/// If there is no such property. The message lists the valid names.
pub fn property_by_name(name: &str) -> Result<&'static str, String> {
    let checks = Checks::default();
    let names = || checks.names().chain([LIVENESS, STARTS_AGAIN]);
    names().find(|known| *known == name).ok_or_else(|| {
        let names: Vec<&str> = names().collect();
        format!("unknown property; expected one of: {}", names.join("; "))
    })
}

/// Looks up a bug by name.
///
/// # Errors
///
/// If there is no such bug. The message lists the valid names.
pub fn by_name(name: &str) -> Result<&'static Mutation, String> {
    ALL.iter().find(|mutation| mutation.name() == name).ok_or_else(|| {
        let names: Vec<&str> = ALL.iter().map(Mutation::name).collect();
        format!("unknown bug; expected one of: {}", names.join(", "))
    })
}

const fn core(bug: Core, property: &'static str, scenario: Option<&'static Scenario>) -> Mutation {
    Mutation { bug: Bug::Core(bug), property, scenario }
}

const fn driver(
    bug: Driver,
    property: &'static str,
    scenario: Option<&'static Scenario>,
) -> Mutation {
    Mutation { bug: Bug::Driver(bug), property, scenario }
}

const fn storage(
    bug: Storage,
    property: &'static str,
    scenario: Option<&'static Scenario>,
) -> Mutation {
    Mutation { bug: Bug::Storage(bug), property, scenario }
}

const fn store(
    bug: Store,
    property: &'static str,
    scenario: Option<&'static Scenario>,
) -> Mutation {
    Mutation { bug: Bug::Store(bug), property, scenario }
}

const fn node(
    bug: NodeBug,
    property: &'static str,
    scenario: Option<&'static Scenario>,
) -> Mutation {
    Mutation { bug: Bug::Node(bug), property, scenario }
}
