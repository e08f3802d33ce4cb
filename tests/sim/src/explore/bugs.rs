//! Known bugs of the core, each with the scenario that finds it. The core without the bug passes
//! the same scenario. This shows that the check can find something.
//!
//! The assertions of the core are ignored meanwhile, so that the property for the bug has to find
//! it.

use std::collections::BTreeMap;
use std::io::{self, Write};

use balsa_raft_core::{Bug, count_broken_invariants};

use super::properties::Property;
use super::scenario::Scenario;
use super::scenarios;
use super::search::{self, Outcome, StopReason};

/// A bug, and how it is to be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BugCase {
    /// The bug.
    pub bug: Bug,
    /// The property that is to be violated.
    pub property: Property,
    /// The name of a scenario that is just large enough.
    pub scenario: &'static str,
}

/// All bugs that a scenario finds, in the order of their rows in `tests/known-failures.md`.
pub const ALL: &[BugCase] = &[
    case(Bug::ElectsByApplied, Property::LeaderCompleteness, "membership"),
    case(Bug::LeavesUncommittedJoint, Property::LeaderCompleteness, "membership"),
    case(Bug::StepDownForgetsVote, Property::OneVotePerTerm, "pre-votes"),
    case(Bug::VoteBeforeTerm, Property::OneVotePerTerm, "hard-state"),
    case(Bug::CandidateBeforeDurable, Property::OneVotePerTerm, "hard-state"),
    case(Bug::ReadsBeforeOwnTerm, Property::LinearizableReads, "reads"),
    case(Bug::ReadsByLease, Property::LinearizableReads, "reads"),
    case(Bug::AppendEndsLog, Property::StateMachineSafety, "figure-8"),
    case(Bug::AcknowledgesAllSent, Property::CommittedIsDurable, "replication"),
    case(Bug::OldAcknowledgement, Property::CommittedIsDurable, "old-answers"),
    case(Bug::UnclippedWrites, Property::StateBehindLog, "replaced-writes"),
    case(Bug::HalfIsQuorum, Property::LeaderCompleteness, "membership"),
    case(Bug::CacheNotCut, Property::StateBehindLog, "replication"),
    case(Bug::CommitsOlderTerms, Property::LeaderCompleteness, "figure-8"),
    case(Bug::DurableStaysHigh, Property::StateBehindLog, "replaced-writes"),
    case(Bug::NoJointPhase, Property::LeaderCompleteness, "membership"),
    case(Bug::EarlyAcknowledgement, Property::CommittedIsDurable, "repeated-appends"),
    case(Bug::AppliesBeforeDurable, Property::StateBehindLog, "slow-follower"),
    case(Bug::FetchUnchecked, Property::CommittedIsDurable, "uncommitted-fetches"),
    case(Bug::ReadJoinsRound, Property::LinearizableReads, "reads"),
    case(Bug::ReadRequestConfirmsRound, Property::LinearizableReads, "follower-reads"),
];

const fn case(bug: Bug, property: Property, scenario: &'static str) -> BugCase {
    BugCase { bug, property, scenario }
}

impl BugCase {
    /// The scenario without the bug.
    ///
    /// # Panics
    ///
    /// If there is no scenario of that name.
    pub fn load_scenario(&self) -> Scenario {
        scenarios::named(self.scenario).expect("the scenario exists")
    }

    /// Explores the scenario with the bug, up to a number of states.
    pub fn explore(&self, max_states: u64) -> Outcome {
        explore_with(self.bug, self.load_scenario(), max_states)
    }

    /// Whether the bug was found by its property.
    pub fn is_found(&self, outcome: &Outcome) -> bool {
        match &outcome.end {
            StopReason::Violated(example) => example.violation.property == self.property,
            StopReason::Complete | StopReason::StateLimit => false,
        }
    }
}

/// Explores a scenario with a bug, while the assertions of the core are ignored.
pub fn explore_with(bug: Bug, scenario: Scenario, max_states: u64) -> Outcome {
    let _planted = balsa_raft_core::plant(bug.name());
    let (outcome, _) = count_broken_invariants(|| search::explore(&scenario, max_states));
    outcome
}

/// Explores with and without each bug, and prints a table. Returns whether each bug was found and
/// the core without bugs violates no property.
///
/// # Errors
///
/// If the output cannot be written.
pub fn print_table(max_states: u64, out: &mut impl Write) -> io::Result<bool> {
    writeln!(
        out,
        "{:<4} {:<25} {:<19} {:>5} {:>9}  {:<21} without it",
        "row", "bug", "scenario", "steps", "states", "found by"
    )?;

    let mut good = true;
    let mut without_bugs = BTreeMap::new();
    for case in ALL {
        let outcome = case.explore(max_states);
        let without = (without_bugs.entry(case.scenario))
            .or_insert_with(|| search::explore(&case.load_scenario(), max_states));
        good &= case.is_found(&outcome) && without.end == StopReason::Complete;

        let (steps, by) = match &outcome.end {
            StopReason::Violated(example) => {
                (example.path.len(), example.violation.property.name())
            }
            StopReason::Complete | StopReason::StateLimit => (0, "NOT FOUND"),
        };

        let without = match &without.end {
            StopReason::Complete => format!("{} states, complete", without.states),
            StopReason::StateLimit => "TOO MANY STATES".to_owned(),
            StopReason::Violated(example) => format!("VIOLATED: {}", example.violation),
        };

        writeln!(
            out,
            "{:<4} {:<25} {:<19} {steps:>5} {:>9}  {by:<21} {without}",
            case.bug.row(),
            case.bug.name(),
            case.scenario,
            outcome.states
        )?;
    }

    Ok(good)
}
