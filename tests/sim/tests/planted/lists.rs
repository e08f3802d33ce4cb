//! No planted bug and no property is left out of the other tests.

use std::collections::BTreeSet;

use balsa_kv_statemachine::Bug as Store;
use balsa_raft_core::Bug as Core;
use balsa_raft_driver::Bug as Driver;
use balsa_raft_storage::Bug as Storage;
use balsa_sim::checks::Checks;
use balsa_sim::explore;
use balsa_sim::mutation::{ALL, Bug, IN_WHOLE_NODES, Mutation, NodeBug, OTHER_PROPERTIES, by_name};
use balsa_sim::report::{LIVENESS, STARTS_AGAIN};
use balsa_sim::world::scenarios;

/// The repository's tests check this table against the source of each crate.
const KNOWN_FAILURES: &str = include_str!("../../../known-failures.md");

#[test]
fn every_planted_bug_has_a_test_that_catches_it() {
    let rows = KNOWN_FAILURES.lines().filter(|line| line.starts_with("| F"));
    let last_cells = rows.filter_map(|row| row.rsplit('|').nth(1)).map(str::trim);
    let planted: BTreeSet<&str> = last_cells
        .filter(|cell| cell.starts_with('`'))
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect();

    let simulated = ALL.iter().filter(|mutation| mutation.scenario.is_some()).map(Mutation::name);
    let explored = explore::bugs::ALL.iter().map(|case| case.bug.name());
    let caught: BTreeSet<&str> =
        simulated.chain(explored).chain(IN_WHOLE_NODES.iter().copied()).collect();

    let unmatched: Vec<_> = planted.symmetric_difference(&caught).collect();
    assert!(unmatched.is_empty(), "{unmatched:?} need a scenario and a row in known-failures.md");
}

#[test]
fn the_listed_scenarios_are_those_that_catch_bugs() {
    let named = ALL.iter().filter_map(|mutation| mutation.scenario);
    let others = OTHER_PROPERTIES.iter().map(|(_, _, scenario)| *scenario);
    let used: BTreeSet<&str> = named.chain(others).map(|scenario| scenario.name).collect();

    assert_eq!(used, scenarios::ALL.iter().map(|scenario| scenario.name).collect());
    assert_eq!(used.len(), scenarios::ALL.len(), "two scenarios have the same name");
}

#[test]
fn every_bug_that_can_be_planted_is_listed_once() {
    let listed: BTreeSet<Bug> = ALL.iter().map(|mutation| mutation.bug).collect();
    assert_eq!(listed.len(), ALL.len(), "a bug is listed twice");
    let bugs = (Core::ALL.iter().map(|bug| Bug::Core(*bug)))
        .chain(Driver::ALL.iter().map(|bug| Bug::Driver(*bug)))
        .chain(Storage::ALL.iter().map(|bug| Bug::Storage(*bug)))
        .chain(Store::ALL.iter().map(|bug| Bug::Store(*bug)))
        .chain(NodeBug::ALL.iter().map(|bug| Bug::Node(*bug)));
    assert_eq!(listed, bugs.filter(|bug| !IN_WHOLE_NODES.contains(&bug.name())).collect());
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
        "log matching (Raft paper, figure 3)",
        "purges stay below the durable state and the newest snapshot",
        "membership changes reported as done are committed (thesis, section 4.1)",
        "leadership transfers reported as done made the node a leader (thesis, section 3.10)",
    ];
    let simulated = ALL.iter().filter(|mutation| mutation.scenario.is_some());
    let named = simulated.map(|mutation| mutation.property);
    let others = OTHER_PROPERTIES.iter().map(|(property, ..)| *property);
    let caught: BTreeSet<&str> = named.chain(others).chain(exempt).collect();
    let known: BTreeSet<&str> = Checks::default().names().chain([LIVENESS, STARTS_AGAIN]).collect();
    assert_eq!(caught, known);
}
