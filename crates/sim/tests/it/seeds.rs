//! A few seeds as a quick check. `sim run` runs many.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use sim::options::Options;
use sim::runner::{Seeds, run};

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
    let seeds = Seeds { first: 1, number: 20 };
    assert_eq!(failures(seeds, &Options::default()), Vec::<String>::new());
}

#[test]
fn seeds_pass_with_all_limits_at_their_minimum() {
    let options = Options::default().with_least_limits();
    let seeds = Seeds { first: 1, number: 20 };
    assert_eq!(failures(seeds, &options), Vec::<String>::new());
}

#[test]
fn long_seeds_pass() {
    let options = Options::default().with_chaos(Duration::from_secs(90));
    let seeds = Seeds { first: 1, number: 6 };
    assert_eq!(failures(seeds, &options), Vec::<String>::new());
}

/// Each file in `seeds` holds the arguments of a `sim replay`.
#[test]
fn seeds_that_once_found_a_bug_pass() {
    let mut number = 0;
    for file in fs::read_dir(crate_dir().join("seeds")).expect("open seeds directory") {
        let path = file.expect("read seeds directory").path();
        let words = fs::read_to_string(&path).expect("read seed file");
        let sim = Command::new(env!("CARGO_BIN_EXE_sim"))
            .arg("replay")
            .args(words.split_whitespace())
            // Print no steps.
            .args(["--until", "0"])
            .output()
            .expect("run sim");
        let printed = String::from_utf8_lossy(&sim.stdout);
        assert!(sim.status.success(), "{}: {printed}", path.display());
        number += 1;
    }
    assert!(number > 0, "the seeds directory is empty");
}

/// The crate's directory, read at run time because checkouts may share a target directory, and
/// another checkout may have compiled this test.
fn crate_dir() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}
