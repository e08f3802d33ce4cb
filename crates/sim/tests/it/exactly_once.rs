//! Exactly-once writes hold in the simulator. `make sim` runs more seeds.

use balsa_sim::exactly_once::{Counts, run};

const SEEDS: u64 = 4;

#[test]
fn no_command_is_applied_twice() {
    let mut counts = Counts::default();
    for seed in 1..=SEEDS {
        let replay = format!("sim exactly-once --first-seed {seed} --seeds 1");
        assert_eq!(run(seed, &mut counts), Ok(()), "{replay}");
    }
    let Counts { applied, duplicates, expired, cancelled, rejected_keys, installs, crashes } =
        counts;
    let all = [applied, duplicates, expired, cancelled, rejected_keys, installs, crashes];
    assert!(all.iter().all(|n| *n > 0), "{counts:?}");
}
