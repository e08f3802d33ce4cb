//! Runs the health checks during a row, and compares their results with what the clients saw.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use balsa_testkit::client::http_get;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::host::endpoint;
use crate::outcome::Call;
use crate::rows::Row;
use crate::run::now_ms;

const INTERVAL: Duration = Duration::from_secs(2);
/// Longer than the server's request timeout, so that a check can fail by itself.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The server's request timeout.
const REQUEST_TIMEOUT_MS: i64 = 7000;
/// A put that takes longer than this is no sign of a healthy cluster.
const PROMPT_MS: i64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    /// A liveness probe of a member.
    Liveness(&'static str, usize),
    /// `/health` of a member.
    Health(usize),
    /// `kvctl endpoint health`, with all endpoints.
    EndpointHealth,
    /// `kvctl status`, with all endpoints.
    Status,
}

/// One result of a check. The times are milliseconds since 1970.
#[derive(Debug)]
pub(crate) struct Sample {
    check: Check,
    during: Range<i64>,
    has_passed: bool,
}

/// How the samples of a run compare with reality.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Comparison {
    /// How many samples had to fail, and how many had to pass.
    pub had_to_fail: usize,
    pub had_to_pass: usize,
    /// The samples that did not.
    pub wrong: Vec<String>,
}

/// Runs all checks at regular intervals, until `end`.
pub(crate) async fn sample(kvctl: PathBuf, members: usize, end: Instant) -> Vec<Sample> {
    let of_member = |member| {
        let liveness = ["/livez", "/health?serializable=true"];
        liveness
            .map(|path| Check::Liveness(path, member))
            .into_iter()
            .chain([Check::Health(member)])
    };

    let mut samples = JoinSet::new();
    while Instant::now() < end {
        for check in (0..members).flat_map(of_member).chain([Check::EndpointHealth, Check::Status])
        {
            let kvctl = kvctl.clone();
            samples.spawn(async move {
                let began_ms = now_ms();
                let has_passed = check.passes(&kvctl, members).await;
                Sample { check, during: began_ms..now_ms(), has_passed }
            });
        }
        sleep(INTERVAL).await;
    }
    samples.join_all().await
}

impl Check {
    async fn passes(self, kvctl: &Path, members: usize) -> bool {
        let page = async |member, path| http_get(&endpoint(member), path, TIMEOUT).await.is_ok();
        let words: &[&str] = match self {
            Check::Liveness(path, member) => return page(member, path).await,
            Check::Health(member) => return page(member, "/health").await,
            Check::EndpointHealth => &["endpoint", "health"],
            Check::Status => &["status"],
        };

        let endpoints: Vec<String> = (0..members).map(endpoint).collect();
        let mut command = Command::new(kvctl);
        command.args(["--endpoints", &endpoints.join(",")]).args(words);
        let output = spawn_blocking(move || command.output()).await.expect("the task runs");
        output.expect("kvctl is beside the server").status.success()
    }
}

/// Judges the samples of a row whose faults lasted for `faults`.
pub(crate) fn compare(
    row: &Row,
    faults: Range<i64>,
    samples: &[Sample],
    calls: &[Call],
) -> Comparison {
    let mut comparison = Comparison::default();
    for sample in samples {
        let Some(must_pass) = expectation(row, &faults, sample, calls) else { continue };
        if must_pass {
            comparison.had_to_pass += 1;
        } else {
            comparison.had_to_fail += 1;
        }

        if sample.has_passed != must_pass {
            let result = if sample.has_passed { "passes" } else { "fails" };
            let at_ms = sample.during.start - faults.start;
            comparison.wrong.push(format!("{:?} wrongly {result} at {at_ms} ms", sample.check));
        }
    }
    comparison
}

/// Whether a sample must pass or must fail. `None` if either is right.
fn expectation(row: &Row, faults: &Range<i64>, sample: &Sample, calls: &[Call]) -> Option<bool> {
    let Range { start, end } = sample.during;
    if let Check::Liveness(_, member) = sample.check {
        return (end < faults.start || row.keeps_running(member)).then_some(true);
    }

    let recent = start - REQUEST_TIMEOUT_MS..end;
    let puts = || calls.iter().filter(|call| call.kind == "put");
    // A check may see a recovery a moment before the clients do.
    let around = recent.start..end + PROMPT_MS;
    let has_committed = |put: &Call| !put.failed && around.contains(&(put.due_ms + put.took_ms));
    if recent.start >= faults.start && !puts().any(has_committed) {
        return Some(false);
    }

    // A check of one member may fail because of that member's own fault.
    let is_fault_near = faults.start <= end && recent.start <= faults.end;
    let healthy = if is_fault_near { row.healthy() } else { (0..row.members).collect() };
    let checked: BTreeSet<usize> = match sample.check {
        Check::Health(member) => [member].into(),
        Check::EndpointHealth => (0..row.members).collect(),
        _ => healthy.clone(),
    };
    let mut recent_puts = puts().filter(|put| {
        recent.contains(&put.due_ms) && put.member.is_some_and(|member| healthy.contains(&member))
    });
    let is_prompt = recent_puts.all(|put| !put.failed && put.took_ms <= PROMPT_MS);
    (is_prompt && !checked.is_empty() && checked.is_subset(&healthy)).then_some(true)
}

#[test]
fn a_check_must_fail_during_a_stall_and_pass_while_puts_are_prompt() {
    let row = Row::by_name("hang-follower").expect("find row");
    let put = |second: i64| Call {
        kind: "put".to_owned(),
        member: row.healthy().pop_first(),
        due_ms: second * 1000,
        took_ms: 5,
        failed: (10..30).contains(&second),
    };
    let calls: Vec<Call> = (0..60).map(put).collect();
    let expected = |check, second: i64| {
        let sample = Sample { check, during: second * 1000..second * 1000 + 50, has_passed: true };
        expectation(&row, &(10_000..50_000), &sample, &calls)
    };

    let status = [5, 12, 18, 28, 33, 40].map(|second| expected(Check::Status, second));
    assert_eq!(status, [Some(true), None, Some(false), Some(false), None, Some(true)]);
    assert_eq!(expected(Check::EndpointHealth, 40), None, "one member is faulty");
    assert_eq!(expected(Check::EndpointHealth, 58), Some(true));
    assert_eq!(expected(Check::Liveness("/livez", 0), 20), Some(true));
}
