//! The simulator catches planted bugs. These tests cover the ones that are caught within a few
//! seeds; `sim bugs` covers all of them.

use sim::bug_search::{BugSearch, find_bug};
use sim::mutation::{OTHER_PROPERTIES, by_name};
use sim::report::Failure;
use sim::shrink::shrink;
use sim::trace::Trace;
use sim::world;

/// Each bug must be caught within this many seeds.
const SEEDS: u64 = 80;
/// The number of threads per search.
const JOBS: usize = 2;
/// The shrinking budget, as a multiple of the original run's length.
const SHRINKING_EFFORT: u64 = 40;

/// Asserts that a bug is caught by its expected property.
fn assert_found(name: &str) {
    let mutation = by_name(name).expect("the bug is listed");
    let seed = BugSearch::of(mutation, SEEDS, JOBS).first_seed();
    assert!(seed.is_some(), "{name} was not found within {SEEDS} seeds");
}

/// A shrunk run is short and fails in the same way.
#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn a_failing_run_is_shrunk() {
    let mutation = by_name("half-is-quorum").expect("the bug is listed");
    let result = find_bug(BugSearch::of(mutation, SEEDS, JOBS));
    let seed = result.seed().expect("the bug is found");
    let shrunk = shrink(seed, &result.options(), SHRINKING_EFFORT).expect("the seed fails");
    let again = world::run(seed, &shrunk.options, Trace::silent());
    assert_eq!(again, shrunk.report, "{}", shrunk.options.flags());
    let property = again.failure.as_ref().map(Failure::name);
    assert_eq!(property, Some(mutation.property));
    let (before, after) = (shrunk.lines_before, again.lines);
    assert!(after * 4 <= before, "shrunk from {before} steps to {after}");
}

/// `sim::mutation::ALL` names one property for each bug. This proves that the other properties can
/// fail too.
#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn each_other_property_catches_a_bug_too() {
    for &(property, mutation) in OTHER_PROPERTIES {
        let seed = BugSearch { property, ..BugSearch::of(mutation, SEEDS, JOBS) }.first_seed();
        assert!(seed.is_some(), "{property} did not find {mutation}");
    }
}

#[test]
fn elections_by_the_applied_membership_are_found() {
    assert_found("elects-by-applied");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn memberships_that_outlive_their_entry_are_found() {
    assert_found("keeps-replaced-membership");
    assert_found("keeps-membership-over-snapshot");
}

#[test]
fn double_votes_are_found() {
    assert_found("step-down-forgets-vote");
    assert_found("vote-before-term");
}

#[test]
fn promises_before_fsync_are_found() {
    assert_found("candidate-before-durable");
    assert_found("skips-sync");
}

#[test]
fn entries_before_their_term_are_found() {
    assert_found("log-before-hard-state");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn stale_reads_are_found() {
    assert_found("reads-before-own-term");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn commits_of_unverified_entries_are_found() {
    assert_found("commits-unverified");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn appends_that_truncate_matching_entries_are_found() {
    assert_found("append-ends-log");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn commits_by_half_of_the_voters_are_found() {
    assert_found("half-is-quorum");
}

#[test]
fn nodes_that_serve_their_past_are_found() {
    assert_found("ready-after-replay");
}

#[test]
fn stale_cached_entries_are_found() {
    assert_found("cache-not-cut");
}

#[test]
fn leaders_that_stay_after_their_removal_are_found() {
    assert_found("removed-leader-stays");
}

#[test]
fn clusters_that_remember_a_dead_leader_are_found() {
    assert_found("remembers-dead-leader");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn acknowledgements_that_count_for_other_data_are_found() {
    assert_found("old-acknowledgement");
    assert_found("unclipped-writes");
    assert_found("snapshot-ack-by-term-alone");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn snapshots_over_acknowledged_entries_are_found() {
    assert_found("snapshot-over-newer");
}

#[test]
fn changes_before_a_commit_of_the_term_are_found() {
    assert_found("changes-before-own-term");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn installations_that_reset_the_log_first_are_found() {
    assert_found("resets-log-first");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn endless_leader_changes_are_found() {
    assert_found("ignores-healthy-leader");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn snapshot_loops_are_found() {
    assert_found("keeps-nothing-for-snapshots");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn watches_that_lose_events_are_found() {
    assert_found("joins-too-early");
    assert_found("removes-unread-history");
    assert_found("progress-before-events");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn leases_that_a_deposed_leader_renews_are_found() {
    assert_found("renews-unconfirmed");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn renewals_that_depend_on_apply_are_found() {
    assert_found("renewal-waits-for-apply");
    assert_found("ignores-unapplied-entries");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn permission_bypasses_are_found() {
    assert_found("checks-only-before-proposing");
    assert_found("checks-only-outer-txn");
    assert_found("accepts-old-auth-revision");
}

#[test]
#[ignore = "needs many seeds; run by `make test-long`"]
fn wrong_ways_to_join_are_found() {
    assert_found("bootstraps-when-alone");
    assert_found("wiped-keeps-id");
}

/// The opposite is checked in `crates/node/tests/process/planted_bugs.rs`: releases do not
/// contain these names.
#[test]
fn a_binary_built_with_planted_bugs_contains_their_names() {
    let binary = std::fs::read(env!("CARGO_BIN_EXE_sim")).expect("read the sim binary");
    for mutation in sim::mutation::ALL {
        let name = mutation.name().as_bytes();
        assert!(binary.windows(name.len()).any(|bytes| bytes == name), "{mutation} is missing");
    }
}
