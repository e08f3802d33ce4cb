//! Runs a load with etcd's `benchmark` tool instead of this crate's clients.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{LoadError, Measurement, Operation, Order, Plan, key_of, total_cpu};
use crate::process::{Process, Spec};

/// The number of calls. The tool has no option to stop after a duration.
const CALLS: u64 = 60_000;

/// The number of connections, each to one node.
const CONNECTIONS: usize = 20;

/// The timeout for the whole run.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The latency lines in the tool's report, each with its quantile.
const LATENCIES: [(&str, f64); 10] = [
    ("Fastest:", 0.0),
    ("10% in", 0.1),
    ("25% in", 0.25),
    ("50% in", 0.5),
    ("75% in", 0.75),
    ("90% in", 0.9),
    ("95% in", 0.95),
    ("99% in", 0.99),
    ("99.9% in", 0.999),
    ("Slowest:", 1.0),
];

/// Runs the tool with 60,000 calls over 20 connections, blocking until it exits. The tool always
/// reads the same key, and chooses its own key order for writes.
///
/// # Errors
///
/// [`LoadError`]. Failed calls are not an error: they are counted in the result.
pub fn run_benchmark(program: &Path, plan: &Plan, log: PathBuf) -> Result<Measurement, LoadError> {
    plan.check()?;
    let spec = Spec {
        name: "etcd's benchmark".into(),
        program: program.to_owned(),
        args: args(plan).into_iter().map(OsString::from).collect(),
        env: vec![],
        log,
    };
    let mut process = Process::new(spec);
    let cpu_before = total_cpu(&plan.pids)?;
    process.start()?;
    process.wait(TIMEOUT)?;
    let cpu = total_cpu(&plan.pids)?.saturating_sub(cpu_before);
    let report = fs::read(&process.spec().log).unwrap_or_default();
    let mut measure = parse(&String::from_utf8_lossy(&report)).ok_or_else(|| {
        LoadError::NoReport { program: program.display().to_string(), log: process.log_end() }
    })?;
    measure.cpu = cpu;
    Ok(measure)
}

fn args(plan: &Plan) -> Vec<String> {
    let mut args = vec![
        format!("--endpoints={}", plan.endpoints.join(",")),
        format!("--conns={CONNECTIONS}"),
        format!("--clients={}", plan.clients),
        "--precise".into(),
    ];
    match plan.operation {
        Operation::Put => args.extend([
            "put".into(),
            format!("--key-size={}", plan.key_size),
            format!("--val-size={}", plan.value_size),
            format!("--key-space-size={}", plan.keys),
        ]),
        Operation::Get { serializable } => {
            let key = key_of(0, Order::Sequential, plan.keys, plan.key_size);
            args.extend([
                "range".into(),
                String::from_utf8_lossy(&key).into_owned(),
                format!("--consistency={}", if serializable { "s" } else { "l" }),
            ]);
        }
    }
    args.push(format!("--total={CALLS}"));
    args
}

/// Parses the tool's report. It lists only some latency quantiles, so the others are interpolated.
fn parse(report: &str) -> Option<Measurement> {
    let number = |name: &str| {
        let rest = report.lines().find_map(|line| line.trim_start().strip_prefix(name))?;
        rest.split_whitespace().next()?.parse::<f64>().ok()
    };
    let mut measure = Measurement::new();
    measure.elapsed = Duration::try_from_secs_f64(number("Total:")?).ok()?;
    let (_, failures) = report.split_once("Error distribution:").unwrap_or_default();
    for line in failures.lines() {
        let Some((count, error)) = line.trim().split_once("]\t") else { continue };
        let count: u64 = count.strip_prefix('[')?.parse().ok()?;
        (0..count).for_each(|_| measure.add_failure(|| error.to_owned()));
    }
    let calls = CALLS.checked_sub(measure.errors)?;
    let latencies: Option<Vec<(f64, f64)>> =
        LATENCIES.iter().map(|(name, quantile)| Some((*quantile, number(name)?))).collect();
    let latencies = latencies?;
    for call in 1..=calls {
        let quantile = call as f64 / calls as f64;
        let interval = latencies.iter().skip(1).position(|(to, _)| quantile <= *to)?;
        let ((from, low), (to, high)) = (latencies[interval], latencies[interval + 1]);
        let seconds = low + (high - low) * (quantile - from) / (to - from);
        measure.add_success(Duration::try_from_secs_f64(seconds).ok()?);
    }
    Some(measure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{Client, Limit};

    const REPORT: &str = "
Summary:
  Total:\t4 secs.
  Slowest:\t0.5 secs.
  Fastest:\t0.001 secs.
  Average:\t0.0125 secs.
  Stddev:\t0.003 secs.
  Requests/sec:\t15000

Response time histogram:
  0.001 [1]\t|
  0.5 [59999]\t|∎∎∎∎∎∎∎∎

Latency distribution:
  10% in 0.002 secs.
  25% in 0.003 secs.
  50% in 0.004 secs.
  75% in 0.005 secs.
  90% in 0.006 secs.
  95% in 0.007 secs.
  99% in 0.01 secs.
  99.9% in 0.1 secs.
";

    fn plan(operation: Operation) -> Plan {
        Plan {
            operation,
            endpoints: vec!["a:1".into(), "b:2".into()],
            client: Client::Go,
            clients: 200,
            clients_per_connection: 20,
            limit: Limit::Calls(1),
            keys: 10_000,
            order: Order::Random,
            key_size: 8,
            value_size: 256,
            call_timeout: Duration::from_secs(1),
            pids: vec![],
        }
    }

    #[test]
    fn a_report_becomes_a_result() {
        let measure = parse(REPORT).expect("parse report");
        assert_eq!((measure.successes(), measure.errors), (CALLS, 0));
        assert_eq!(measure.throughput(), 15_000.0);
        for (quantile, ms) in [(0.5, 4.0), (0.99, 10.0), (1.0, 500.0)] {
            let found = measure.latency_ms(quantile);
            assert!((found / ms - 1.0).abs() < 0.01, "{quantile}: {found} instead of {ms}");
        }
    }

    #[test]
    fn failed_calls_in_a_report_are_counted() {
        let failures = "\nError distribution:\n  [20]\ttoo many requests\n  [3]\tother\n";
        let measure = parse(&format!("{REPORT}{failures}")).expect("parse report");
        assert_eq!((measure.successes(), measure.errors), (CALLS - 23, 23));
        assert_eq!(measure.first_error.as_deref(), Some("too many requests"));
    }

    #[test]
    fn the_tool_gets_the_plan() {
        assert_eq!(
            args(&plan(Operation::Put)).join(" "),
            "--endpoints=a:1,b:2 --conns=20 --clients=200 --precise put --key-size=8 \
             --val-size=256 --key-space-size=10000 --total=60000"
        );
        let get = args(&plan(Operation::Get { serializable: true })).join(" ");
        assert!(get.ends_with("range 00000000 --consistency=s --total=60000"), "{get}");
    }

    #[test]
    fn a_tool_without_a_report_is_named_in_the_error() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let log = directory.path().join("log");
        let error = run_benchmark(Path::new("/bin/echo"), &plan(Operation::Put), log)
            .expect_err("echo prints no report")
            .to_string();
        assert!(error.starts_with("/bin/echo printed no complete report"), "{error}");
        assert!(error.contains("--endpoints=a:1,b:2"), "the output is shown: {error}");
    }
}
