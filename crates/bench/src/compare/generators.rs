//! Runs the two load generators, `kubebench` and etcd's `benchmark`, and parses their reports.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use balsa_testkit::process::{Process, Spec};
use serde_json::Value;

use super::loads::{CLIENTS, KEY_BYTES, KEYS, TYPICAL_POD_KB, VALUE_BYTES};
use super::results::Sample;
use super::{CompareError, Comparison};
use crate::load::{Operation, total_cpu};

/// How long a generator may run in addition to the comparison's duration.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The number of `kubebench` writers. Each needs at least one pod.
const WRITERS: u64 = 96;

/// The cluster that a generator runs against.
#[derive(Debug)]
pub struct Target {
    /// The members, as `host:port`.
    pub endpoints: Vec<String>,
    /// The members' processes.
    pub pids: Vec<u32>,
    /// A new file for the generator's output.
    pub log: PathBuf,
}

/// Runs `kubebench` at `rate` writes per second, or in a closed loop if `rate` is 0. Blocks until
/// it exits.
pub fn kubebench(
    comparison: &Comparison,
    target: &Target,
    pod_kb: u64,
    rate: u64,
) -> Result<Sample, CompareError> {
    let pids: Vec<String> = target.pids.iter().map(u32::to_string).collect();
    let args = [
        format!("--pids={}", pids.join(",")),
        format!("--writers={WRITERS}"),
        format!("--pods={}", (comparison.pods * TYPICAL_POD_KB / pod_kb).max(WRITERS)),
        format!("--pod-bytes={}", pod_kb * 1024),
        format!("--rate={rate}"),
        format!("--duration={}ms", comparison.duration.as_millis()),
        // With the default of 10 s, a run would end before the first compaction.
        "--compact-interval=5s".into(),
        "--json".into(),
    ];
    run(&comparison.kubebench, &args, target, TIMEOUT + comparison.duration, parse_kubebench)
}

/// Runs etcd's `benchmark`, and blocks until it exits. Its gets all read the same key.
pub fn benchmark(
    comparison: &Comparison,
    target: &Target,
    operation: Operation,
    connections: usize,
) -> Result<Sample, CompareError> {
    let args = benchmark_args(operation, connections, comparison.requests);
    let cpu_before = total_cpu(&target.pids)?;
    let sample = run(&comparison.benchmark, &args, target, TIMEOUT, parse_benchmark)?;
    let cpu = total_cpu(&target.pids)?.saturating_sub(cpu_before);
    Ok(Sample { cpu_us: cpu.as_secs_f64() * 1e6 / comparison.requests as f64, ..sample })
}

/// Runs a generator and parses its output. The exit code is ignored, because a generator whose
/// requests failed still prints a report that lists them.
fn run(
    program: &Path,
    args: &[String],
    target: &Target,
    timeout: Duration,
    parse: fn(&str) -> Option<Sample>,
) -> Result<Sample, CompareError> {
    let name = program.display().to_string();
    let endpoints = format!("--endpoints={}", target.endpoints.join(","));
    let mut process = Process::new(Spec {
        name: name.clone(),
        program: program.to_owned(),
        args: [&endpoints].into_iter().chain(args).map(OsString::from).collect(),
        env: vec![],
        log: target.log.clone(),
    });
    process.start()?;
    process.wait(timeout)?;

    let output = fs::read(&target.log).unwrap_or_default();
    parse(&String::from_utf8_lossy(&output))
        .ok_or_else(|| CompareError::NoReport { program: name, log: process.log_end() })
}

fn benchmark_args(operation: Operation, connections: usize, requests: u64) -> Vec<String> {
    let mut args =
        vec![format!("--conns={connections}"), format!("--clients={CLIENTS}"), "--precise".into()];
    match operation {
        Operation::Put => args.extend([
            "put".into(),
            format!("--key-size={KEY_BYTES}"),
            format!("--val-size={VALUE_BYTES}"),
            format!("--key-space-size={KEYS}"),
        ]),
        Operation::Get { serializable } => args.extend([
            "range".into(),
            // The first key of the fill.
            "0".repeat(KEY_BYTES),
            format!("--consistency={}", if serializable { "s" } else { "l" }),
        ]),
    }

    args.push(format!("--total={requests}"));
    args
}

fn parse_kubebench(output: &str) -> Option<Sample> {
    // gRPC may log to stderr, which goes to the same file.
    let report: Value =
        serde_json::from_str(output.lines().rfind(|line| line.starts_with('{'))?).ok()?;
    let problems = report["problems"].as_array()?.iter().filter_map(Value::as_str);

    Some(Sample {
        rate: report["writes_per_second"].as_f64()?,
        // The field is omitted if it is 0.
        cpu_us: report["cpu_us_per_write"].as_f64().unwrap_or_default(),
        p99_ms: report["write"]["p99_ms"].as_f64()?,
        watch_lag_p99_ms: Some(report["watch_lag"]["p99_ms"].as_f64()?),
        peak_memory_mb: Some(report["peak_memory_mb"].as_f64()?),
        problems: problems.map(str::to_owned).collect(),
    })
}

/// Parses a report of `benchmark`, which does not include the CPU time.
fn parse_benchmark(output: &str) -> Option<Sample> {
    let number = |name: &str| {
        let rest = output.lines().find_map(|line| line.trim_start().strip_prefix(name))?;
        rest.split_whitespace().next()?.parse::<f64>().ok()
    };

    let (_, errors) = output.split_once("Error distribution:").unwrap_or_default();
    let errors = errors.lines().filter_map(|line| line.trim().strip_prefix('[')?.split_once("]\t"));

    Some(Sample {
        rate: number("Requests/sec:")?,
        cpu_us: 0.0,
        p99_ms: number("99% in")? * 1000.0,
        watch_lag_p99_ms: None,
        peak_memory_mb: None,
        problems: errors
            .map(|(count, error)| format!("{count} requests failed: {error}"))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn a_benchmark_report_becomes_a_sample() {
        let sample = parse_benchmark(REPORT).expect("parse report");
        assert_eq!((sample.rate, sample.p99_ms, sample.problems.len()), (15_000.0, 10.0, 0));

        let errors = "\nError distribution:\n  [20]\ttoo many requests\n";
        let sample = parse_benchmark(&format!("{REPORT}{errors}")).expect("parse report");
        assert_eq!(sample.problems, ["20 requests failed: too many requests"]);
    }

    #[test]
    fn a_kubebench_report_becomes_a_sample() {
        let output = concat!(
            "a log line\n",
            r#"{"writes_per_second":1,"cpu_us_per_write":2.5,"write":{"p99_ms":3},"#,
            r#""watch_lag":{"p99_ms":4},"peak_memory_mb":5,"problems":["missed revision 7"]}"#,
        );
        let expected = Sample {
            rate: 1.0,
            cpu_us: 2.5,
            p99_ms: 3.0,
            watch_lag_p99_ms: Some(4.0),
            peak_memory_mb: Some(5.0),
            problems: vec!["missed revision 7".into()],
        };
        assert_eq!(parse_kubebench(output), Some(expected));
        assert_eq!(parse_kubebench("{}"), None);
    }

    #[test]
    fn benchmark_gets_the_load_as_arguments() {
        assert_eq!(
            benchmark_args(Operation::Put, 20, 1000).join(" "),
            "--conns=20 --clients=200 --precise put --key-size=8 --val-size=256 \
             --key-space-size=10000 --total=1000"
        );
        let get = benchmark_args(Operation::Get { serializable: true }, 1, 1000).join(" ");
        assert!(get.ends_with("range 00000000 --consistency=s --total=1000"), "{get}");
    }

    #[test]
    fn a_generator_without_a_report_is_named_in_the_error() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let endpoints = vec!["a:1".into(), "b:2".into()];
        let target = Target { endpoints, pids: vec![], log: directory.path().join("log") };
        let error = run(Path::new("echo"), &[], &target, TIMEOUT, parse_benchmark)
            .expect_err("echo prints no report")
            .to_string();
        assert!(error.starts_with("echo printed no complete report"), "{error}");
        assert!(error.contains("--endpoints=a:1,b:2"), "the output is shown: {error}");
    }
}
