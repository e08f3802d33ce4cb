//! Exactly-once writes hold in the simulator, which finds the bugs that are planted in them.

use raft_machine::Bug;
use sim::exactly_once::{APPLIED_TWICE, Counts, run};

const SEEDS: u64 = 40;

#[test]
fn no_command_is_applied_twice() {
    let mut counts = Counts::default();
    for seed in 1..=SEEDS {
        let replay = format!("sim exactly-once --first-seed {seed} --seeds 1");
        assert_eq!(run(seed, &mut counts), Ok(()), "{replay}");
    }
    let Counts { applied, duplicates, expired, installs, crashes } = counts;
    assert!(
        [applied, duplicates, expired, installs, crashes].iter().all(|n| *n >= 20),
        "{counts:?}"
    );
}

#[test]
fn each_planted_bug_applies_a_command_twice() {
    for bug in Bug::ALL {
        let _planted = raft_core::plant(bug.name());
        let mut failures = (1..=SEEDS).filter_map(|seed| run(seed, &mut Counts::default()).err());
        assert!(failures.any(|it| it.starts_with(APPLIED_TWICE)), "{} was not found", bug.name());
    }
}
