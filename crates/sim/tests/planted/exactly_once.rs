//! The simulation of exactly-once writes catches the bugs that are planted in them. `make sim`
//! shows that the correct code passes the same seeds.

use balsa_raft_machine::Bug;
use balsa_sim::exactly_once::{APPLIED_TWICE, Counts, run};

const SEEDS: u64 = 40;

#[test]
fn each_planted_bug_applies_a_command_twice() {
    for bug in Bug::ALL {
        let _planted = balsa_raft_core::plant(bug.name());
        let mut failures = (1..=SEEDS).filter_map(|seed| run(seed, &mut Counts::default()).err());
        assert!(failures.any(|it| it.starts_with(APPLIED_TWICE)), "{} was not found", bug.name());
    }
}
