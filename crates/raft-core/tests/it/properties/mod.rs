//! Property tests. Some compare a part of the core with a simple model, others drive a whole node
//! with random events. Each runs 10,000 cases, or `PROPTEST_CASES`. A failing case is shrunk and
//! printed with the seed that reproduces it.

mod membership;
mod node;
mod quorum;
mod summary;

use proptest::test_runner::Config;

/// The number of cases. Failures are printed, not kept in files.
fn cases() -> Config {
    let config = Config::default();
    let is_set = std::env::var_os("PROPTEST_CASES").is_some();
    let cases = if is_set { config.cases } else { 10_000 };
    Config { cases, failure_persistence: None, ..config }
}
