//! A few seeds as a quick check. `sim run` runs many.

use balsa_sim::options::Options;
use balsa_sim::runner::{Seeds, run};

/// The number of threads that run the seeds.
const JOBS: usize = 2;

/// Runs the seeds. Returns a line for each that failed, with the command to replay it.
fn failures(seeds: Seeds, options: &Options) -> Vec<String> {
    let mut failures = Vec::new();
    run(seeds, JOBS, options, |report| {
        if let Some(failure) = &report.failure {
            failures.push(format!("sim replay {}{}: {failure}", report.seed, options.flags()));
        }
        true
    });
    failures
}

#[test]
fn seeds_pass() {
    let seeds = Seeds { first: 1, number: 4 };
    assert_eq!(failures(seeds, &Options::default()), Vec::<String>::new());
}

#[test]
fn seeds_pass_with_all_limits_at_their_minimum() {
    let options = Options::default().with_min_limits();
    let seeds = Seeds { first: 1, number: 3 };
    assert_eq!(failures(seeds, &options), Vec::<String>::new());
}
