//! Mutation testing with planted bugs: known failures of other systems, deliberately built into the
//! production code to prove that the simulator catches them. Releases do not contain them.
//!
//! Each crate lists the bugs that can be planted in it. [`ALL`] maps each bug to the property that
//! must catch it, and [`bug_search`](crate::bug_search) finds the first seed on which it does.
//! [`OTHER_PROPERTIES`] pairs the remaining properties with a bug that they also catch, which
//! proves that they can fail.
//!
//! A search checks only the one property. If another property, an assertion or a timeout failed
//! first, the run would prove nothing about it.

use std::fmt;

use kv_statemachine::Bug as Store;
use raft_core::Bug as Core;
use raft_driver::Bug as Driver;
use raft_storage::Bug as Storage;

use crate::checks::{Checks, property};
use crate::report::{LEASES_HOLD, LIVENESS, STARTS_AGAIN};

/// A planted bug, with the property expected to catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The bug.
    pub bug: Bug,
    /// The property expected to catch it. See [`Failure::name`](crate::report::Failure::name).
    pub property: &'static str,
}

/// A bug, by the crate that it is planted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// In the Raft core.
    Core(raft_core::Bug),
    /// In the driver.
    Driver(raft_driver::Bug),
    /// In the storage.
    Storage(raft_storage::Bug),
    /// In the key-value store.
    Store(kv_statemachine::Bug),
    /// In the simulated transport or server.
    Node(NodeBug),
}

impl Mutation {
    /// Its name on the command line.
    pub fn name(&self) -> &'static str {
        match self.bug {
            Bug::Core(bug) => bug.name(),
            Bug::Driver(bug) => bug.name(),
            Bug::Storage(bug) => bug.name(),
            Bug::Store(bug) => bug.name(),
            Bug::Node(bug) => bug.name(),
        }
    }

    /// Its row in `docs/known-failures.md`.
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

/// A bug in a part of the node that the simulator imitates: its transport or its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeBug {
    /// Nodes do not record the members' storage ids, so a handshake accepts a wiped disk, and a
    /// node with an empty data directory cannot learn from a peer that it existed before. etcd
    /// keeps no such record: its operators must remove a wiped member and add it as a new one.
    KeepsNoRecords,
    /// A node is ready as soon as it has applied the commit index that it knows, without a read
    /// index. The recorded commit index is not synced, so it may be old.
    ReadyAfterReplay,
}

impl NodeBug {
    /// All these bugs, in row order.
    pub const ALL: &[NodeBug] = &[NodeBug::KeepsNoRecords, NodeBug::ReadyAfterReplay];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            NodeBug::KeepsNoRecords => "keeps-no-records",
            NodeBug::ReadyAfterReplay => "ready-after-replay",
        }
    }

    /// Its row in `docs/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            NodeBug::KeepsNoRecords => 40,
            NodeBug::ReadyAfterReplay => 68,
        }
    }
}

/// All bugs, in the order of their rows in `docs/known-failures.md`.
pub const ALL: &[Mutation] = &[
    core(Core::ChangesBeforeOwnTerm, property::CHANGES_AFTER_COMMIT),
    core(Core::ElectsByApplied, property::ELECTION_QUORUM),
    core(Core::OnlyBeginnerLeavesJoint, LIVENESS),
    core(Core::LeavesUncommittedJoint, property::ELECTABLE),
    core(Core::KeepsReplacedMembership, property::ACTIVE_MEMBERSHIP),
    core(Core::KeepsMembershipOverSnapshot, property::ACTIVE_MEMBERSHIP),
    core(Core::SilentToOldTerms, LIVENESS),
    core(Core::RemembersDeadLeader, LIVENESS),
    core(Core::StepDownForgetsVote, property::ONE_VOTE),
    core(Core::VoteBeforeTerm, property::ONE_VOTE),
    core(Core::CandidateBeforeDurable, property::DURABLE_PROMISES),
    core(Core::ReadsBeforeOwnTerm, property::LINEARIZABLE),
    core(Core::ReadsByLease, property::LINEARIZABLE),
    core(Core::CommitsUnverified, property::STATE_MACHINE_SAFETY),
    core(Core::AppendEndsLog, property::ELECTABLE),
    core(Core::CompactedIsConflict, LIVENESS),
    core(Core::AcknowledgesAllSent, property::ELECTABLE),
    core(Core::OldAcknowledgement, property::DURABLE_MATCH_INDEXES),
    core(Core::UnclippedWrites, property::DURABLE_MATCH_INDEXES),
    driver(Driver::LogBeforeHardState, property::TERMS_BEFORE_ENTRIES),
    core(Core::HalfIsQuorum, property::ELECTABLE),
    core(Core::SoleVoterCountsUnsynced, property::COMMIT_QUORUM),
    storage(Storage::SkipsSync, property::SYNCED_WRITES_SURVIVE),
    core(Core::SnapshotOverNewer, property::KEPT_PROMISES),
    core(Core::SnapshotAckByTermAlone, property::DURABLE_MATCH_INDEXES),
    core(Core::NoSnapshotForUnknown, LIVENESS),
    core(Core::CacheNotCut, property::STATE_MACHINE_SAFETY),
    core(Core::RemovedLeaderStays, property::NON_VOTER_STEPS_DOWN),
    core(Core::IgnoresHealthyLeader, LIVENESS),
    core(Core::CommitsOlderTerms, property::ELECTABLE),
    driver(Driver::KeepsVoteInMemory, property::ONE_VOTE),
    core(Core::OneConfirmsReads, property::LINEARIZABLE),
    core(Core::DurableStaysHigh, property::APPLIED_IS_DURABLE),
    core(Core::NoJointPhase, property::MEMBERSHIP_STEPS),
    store(Store::ExpiresByOwnClock, property::EQUAL_HASHES),
    core(Core::EarlyAcknowledgement, property::DURABLE_PROMISES),
    core(Core::AppliesBeforeDurable, property::APPLIED_IS_DURABLE),
    core(Core::FetchUnchecked, property::OWN_ENTRIES),
    core(Core::ReadJoinsRound, property::LINEARIZABLE),
    Mutation { bug: Bug::Node(NodeBug::KeepsNoRecords), property: property::ELECTABLE },
    storage(Storage::FlushesByParts, property::EQUAL_HASHES),
    driver(Driver::ResetsLogFirst, STARTS_AGAIN),
    core(Core::KeepsNothingForSnapshots, LIVENESS),
    core(Core::ReadRequestConfirmsRound, property::LINEARIZABLE),
    store(Store::ObeysExpiryOfEarlierTerm, property::ACKNOWLEDGED_WRITES),
    store(Store::ObeysExpiryOfEarlierGrant, property::ACKNOWLEDGED_WRITES),
    store(Store::RenewsUnconfirmed, property::LEASES),
    store(Store::RenewsExpiredLease, property::LEASES),
    store(Store::JoinsTooEarly, property::WATCHED_EVENTS),
    store(Store::RemovesUnreadHistory, property::WATCH_COMPACTED),
    store(Store::ProgressBeforeEvents, property::WATCH_PROGRESS),
    store(Store::ProgressGoesBack, property::WATCHED_EVENTS),
    store(Store::ChecksOnlyBeforeProposing, property::PERMITTED),
    store(Store::ChecksOnlyOuterTxn, property::PERMITTED),
    store(Store::AcceptsOldAuthRevision, property::PERMITTED),
    store(Store::RenewalWaitsForApply, LEASES_HOLD),
    store(Store::IgnoresUnappliedEntries, property::LEASES),
    driver(Driver::BootstrapsWhenAlone, property::ELECTABLE),
    driver(Driver::WipedKeepsId, property::ELECTABLE),
    core(Core::RespondsBeforeSync, property::DURABLE_PROMISES),
    core(Core::VotesForAnyLog, property::LEADER_COMPLETENESS),
    Mutation { bug: Bug::Node(NodeBug::ReadyAfterReplay), property: property::READY_STATE },
];

/// The properties that [`ALL`] does not name, each with a bug that it catches.
pub const OTHER_PROPERTIES: &[(&str, &Mutation)] = &[
    (property::LOG_MATCHING, &driver(Driver::BootstrapsWhenAlone, property::ELECTABLE)),
    (property::LEADER_COMPLETENESS, &core(Core::AppendEndsLog, property::ELECTABLE)),
    (property::MONOTONIC_COMMIT, &core(Core::AppendEndsLog, property::ELECTABLE)),
    (property::ACKNOWLEDGED_WRITES, &core(Core::AcknowledgesAllSent, property::ELECTABLE)),
    (property::MVCC, &core(Core::CacheNotCut, property::STATE_MACHINE_SAFETY)),
    (property::LINEARIZABLE_KEYS, &core(Core::ReadsByLease, property::LINEARIZABLE)),
];

/// Looks up a property by name.
///
/// # Errors
///
/// If there is no such property. The message lists the valid names.
pub fn property_by_name(name: &str) -> Result<&'static str, String> {
    let checks = Checks::default();
    let names = || checks.names().chain([LEASES_HOLD, LIVENESS, STARTS_AGAIN]);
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

const fn core(bug: Core, property: &'static str) -> Mutation {
    Mutation { bug: Bug::Core(bug), property }
}

const fn driver(bug: Driver, property: &'static str) -> Mutation {
    Mutation { bug: Bug::Driver(bug), property }
}

const fn storage(bug: Storage, property: &'static str) -> Mutation {
    Mutation { bug: Bug::Storage(bug), property }
}

const fn store(bug: Store, property: &'static str) -> Mutation {
    Mutation { bug: Bug::Store(bug), property }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_bug_that_can_be_planted_is_listed_once() {
        let listed: BTreeSet<Bug> = ALL.iter().map(|mutation| mutation.bug).collect();
        assert_eq!(listed.len(), ALL.len(), "a bug is listed twice");
        let bugs = (Core::ALL.iter().map(|bug| Bug::Core(*bug)))
            .chain(Driver::ALL.iter().map(|bug| Bug::Driver(*bug)))
            .chain(Storage::ALL.iter().map(|bug| Bug::Storage(*bug)))
            .chain(Store::ALL.iter().map(|bug| Bug::Store(*bug)))
            .chain(NodeBug::ALL.iter().map(|bug| Bug::Node(*bug)));
        assert_eq!(listed, bugs.collect());
    }

    #[test]
    fn names_are_unique_and_rows_ascend() {
        let names: BTreeSet<&str> = ALL.iter().map(Mutation::name).collect();
        assert_eq!(names.len(), ALL.len());
        assert!(ALL.is_sorted_by_key(Mutation::row));
        assert!(ALL.iter().all(|mutation| by_name(mutation.name()) == Ok(mutation)));
        assert!(by_name("no-such-bug").unwrap_err().contains("skips-sync"));
    }

    /// The exempt properties are violated by no bug, or only on one seed in hundreds. Their unit
    /// tests prove that they can fail.
    #[test]
    fn every_property_has_a_bug_that_it_catches() {
        let exempt = [
            "election safety (Raft paper, figure 3)",
            "leaders only append (Raft paper, figure 3)",
            "purges stay below the durable state and the newest snapshot",
            "membership changes reported as done are committed (thesis, section 4.1)",
            "leadership transfers reported as done made the node a leader (thesis, section 3.10)",
        ];
        let named = ALL.iter().map(|mutation| mutation.property);
        let others = OTHER_PROPERTIES.iter().map(|(property, _)| *property);
        let caught: BTreeSet<&str> = named.chain(others).chain(exempt).collect();
        let known: BTreeSet<&str> =
            Checks::default().names().chain([LEASES_HOLD, LIVENESS, STARTS_AGAIN]).collect();
        assert_eq!(caught, known);
    }

    #[test]
    fn every_bug_of_another_property_is_listed() {
        for (property, mutation) in OTHER_PROPERTIES {
            assert_eq!(by_name(mutation.name()), Ok(*mutation), "{property}");
        }
    }

    #[test]
    fn every_property_is_one_that_is_checked() {
        let mut known: BTreeSet<&str> = Checks::default().names().collect();
        known.extend([LEASES_HOLD, LIVENESS, STARTS_AGAIN]);
        for mutation in ALL {
            assert!(known.contains(mutation.property), "{mutation}: {}", mutation.property);
        }
    }
}
