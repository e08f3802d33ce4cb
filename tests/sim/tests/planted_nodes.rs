//! Random seeds of whole nodes catch the bugs that are planted in them, with no script to help.

use std::time::Duration;

use balsa_sim::mutation::IN_WHOLE_NODES;
use balsa_sim::nodes::cli::replay_command;
use balsa_sim::nodes::{Options, property, run};
use balsa_sim::trace::Trace;

/// A search gives up after this many seeds. That is over ten times what any of the bugs needs on
/// average.
const MAX_SEEDS: u64 = 400;

#[test]
fn serving_before_ready_is_caught() {
    assert_caught("serves-before-ready", property::MONOTONIC_REVISIONS, 30);
}

#[test]
fn a_force_without_a_new_epoch_is_caught() {
    assert_caught("force-keeps-epoch", property::SAME_HISTORY, 15);
}

#[test]
fn a_bootstrap_as_the_only_voter_is_caught() {
    // Only the first seconds of a cluster matter.
    assert_caught("bootstraps-as-only-voter", property::ACKNOWLEDGED_WRITES, 2);
}

#[test]
fn an_undetected_rollback_is_caught() {
    assert_caught("ignores-rollback", property::RECOVERY, 15);
}

#[test]
fn a_failed_lock_call_that_releases_the_lock_is_caught() {
    assert_caught("failed-lock-call-unlocks", property::ONE_HOLDER, 30);
}

#[test]
fn one_full_disk_that_stops_all_puts_is_caught() {
    assert_caught("one-full-disk-stops-puts", property::MAJORITY_SERVES, 2);
}

#[test]
fn elections_that_never_finish_on_slow_disks_are_caught() {
    assert_caught("election-ignores-syncs", property::MAJORITY_SERVES, 2);
}

#[test]
fn a_leader_whose_entries_do_not_arrive_is_caught() {
    assert_caught("leader-ignores-links", property::MAJORITY_SERVES, 2);
}

#[test]
fn a_stale_read_at_a_read_replica_is_caught() {
    assert_caught("replica-reads-locally", property::ACKNOWLEDGED_WRITES, 15);
}

#[test]
fn a_replica_that_follows_another_history_is_caught() {
    assert_caught("ignores-replica-history", property::REPLICAS_AGREE, 15);
}

#[test]
fn a_write_into_a_lost_file_is_caught() {
    assert_caught("ignores-lost-files", property::ACKNOWLEDGED_WRITES, 15);
}

/// Searches for a seed that violates the property with the bug, and passes without it.
fn assert_caught(bug: &'static str, property: &str, chaos_seconds: u64) {
    assert!(IN_WHOLE_NODES.contains(&bug), "{bug} is not listed");
    let correct = Options { chaos: Duration::from_secs(chaos_seconds), ..Options::default() };
    let planted = Options { bug: Some(bug), ..correct };
    let catches = |seed: &u64| {
        run(*seed, &planted, Trace::silent())
            .failure
            .is_some_and(|failure| failure.name() == property)
    };
    let seed = (1..=MAX_SEEDS).find(catches).unwrap_or_else(|| panic!("no seed catches {bug}"));
    println!("caught by: {}", replay_command(seed, &planted));

    let failure = run(seed, &correct, Trace::silent()).failure;
    assert_eq!(failure, None, "{}", replay_command(seed, &correct));
}
