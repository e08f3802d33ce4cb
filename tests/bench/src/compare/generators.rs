//! Runs the client programs against a cluster, and parses their reports.
//!
//! Every function blocks until its program exits.

use balsa_testkit::process::{ProcessError, cpu_time};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use balsa_testkit::process::{Process, Spec};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::CompareError;

/// How long a program may run. `kubebench` gives up on an operation a little earlier.
const TIMEOUT: Duration = Duration::from_secs(3900);

/// The cluster that programs run against.
#[derive(Debug)]
pub(crate) struct Target {
    /// The members that the clients connect to, as `host:port`.
    pub endpoints: Vec<String>,
    /// The processes of all members.
    pub pids: Vec<u32>,
    /// The directory with the client programs.
    pub clients: PathBuf,
    /// A temporary directory for their output and for backups.
    pub directory: PathBuf,
}

/// What a program reported, and what its run cost.
#[derive(Debug)]
pub(crate) struct Run<T> {
    pub report: T,
    /// The time from the program's start to its exit.
    pub elapsed: Duration,
    /// The CPU time that all members used meanwhile.
    pub cpu: Duration,
}

/// The report of `kubebench` on the Kubernetes load.
#[derive(Debug, Deserialize)]
pub(crate) struct KubernetesReport {
    pub writes_per_second: f64,
    /// `kubebench` omits the field if it is 0.
    #[serde(default)]
    pub cpu_us_per_write: f64,
    /// The same for each process, in the order of [`Target::pids`].
    #[serde(default)]
    pub process_cpu_us_per_write: Vec<f64>,
    #[serde(default)]
    pub list_page: Latency,
    pub write: Latency,
    pub watch_lag: Latency,
    pub peak_memory_mb: f64,
    pub cancelled_watchers: u32,
    /// The share of all cores' time that was not idle, from 0 to 1.
    #[serde(default)]
    pub machine_busy: f64,
    /// With `--history`, the writes right before its compaction.
    pub before_compaction: Option<Box<Self>>,
    /// The writes during that compaction.
    pub during_compaction: Option<Box<Self>>,
    pub problems: Vec<String>,
}

/// The report of `kubebench` on a single operation.
#[derive(Debug, Deserialize)]
pub(crate) struct OperationReport {
    pub seconds: f64,
    /// The number of calls of an operation that `--repeat-for` repeats.
    #[serde(default)]
    pub repetitions: f64,
    /// The CPU time of `--pids` for those calls, or for the watchers of `resume-watchers`.
    #[serde(default)]
    pub cpu_seconds: f64,
    /// Another client's lists before those watchers resume.
    #[serde(default)]
    pub list_before: Latency,
    /// Its lists while they catch up.
    #[serde(default)]
    pub list_during: Latency,
    /// The writes before the compaction of `compact-under-load`.
    #[serde(default)]
    pub write_before: Latency,
    /// The writes during that compaction.
    #[serde(default)]
    pub write_during: Latency,
    /// The writes after it.
    #[serde(default)]
    pub write_after: Latency,
    /// The share of all cores' time that was not idle before it, from 0 to 1.
    #[serde(default)]
    pub machine_busy: f64,
    /// The reads of `get-pods`.
    #[serde(default)]
    pub read: Latency,
    /// The most anonymous memory that one of `--pids` had.
    #[serde(default)]
    pub peak_memory_mb: f64,
    pub problems: Vec<String>,
}

/// The latency of a kind of request, in a report of `kubebench`.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Latency {
    #[serde(default)]
    pub count: f64,
    #[serde(default)]
    pub p50_ms: f64,
    pub p99_ms: f64,
}

/// The report of etcd's `benchmark`.
#[derive(Debug)]
pub(crate) struct BenchmarkReport {
    pub requests_per_second: f64,
    pub p99_ms: f64,
    pub problems: Vec<String>,
}

impl Target {
    /// Runs the Kubernetes load of `kubebench`. Spaces separate the flags.
    pub(crate) fn kubernetes(&self, flags: &str) -> Result<KubernetesReport, CompareError> {
        let flags = format!("--json {} {flags}", self.pids_flag());
        Ok(self.run_generator("kubebench", &flags, parse_kubebench)?.report)
    }

    /// Runs a single operation of `kubebench`. Spaces separate the flags.
    pub(crate) fn operation(
        &self,
        name: &str,
        flags: &str,
    ) -> Result<Run<OperationReport>, CompareError> {
        let flags = format!("--json --operation={name} {flags}");
        self.run_generator("kubebench", &flags, parse_kubebench)
    }

    /// Runs a read without measuring it. Only the first read of etcd's memory-mapped file pays for
    /// the page faults, and only the first large response grows a server's heap.
    pub(crate) fn warm_up(&self, operation: &str, flags: &str) -> Result<(), CompareError> {
        self.operation(operation, flags).map(drop)
    }

    /// Runs etcd's `benchmark`. Spaces separate the arguments.
    pub(crate) fn benchmark(&self, args: &str) -> Result<Run<BenchmarkReport>, CompareError> {
        self.run_generator("benchmark", &format!("--precise {args}"), parse_benchmark)
    }

    /// Runs a program that must succeed. Its report is its output.
    pub(crate) fn command(
        &self,
        program: &Path,
        args: Vec<OsString>,
    ) -> Result<Run<String>, CompareError> {
        self.run(program, args, |output, is_success| is_success.then(|| output.to_owned()))
    }

    /// The flag with which every client finds the members.
    pub(crate) fn endpoints_flag(&self) -> OsString {
        format!("--endpoints={}", self.endpoints.join(",")).into()
    }

    /// The flag with which `kubebench` measures the members' CPU time.
    pub(crate) fn pids_flag(&self) -> String {
        let pids: Vec<String> = self.pids.iter().map(u32::to_string).collect();
        format!("--pids={}", pids.join(","))
    }

    /// The exit code is ignored, because a generator whose requests failed still prints a report
    /// that lists them.
    fn run_generator<T>(
        &self,
        name: &str,
        args: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Run<T>, CompareError> {
        let mut all_args = vec![self.endpoints_flag()];
        all_args.extend(args.split_whitespace().map(OsString::from));
        self.run(&self.clients.join(name), all_args, |output, _| parse(output))
    }

    /// `parse` gets the program's output, and whether its exit code was 0.
    fn run<T>(
        &self,
        program: &Path,
        args: Vec<OsString>,
        parse: impl FnOnce(&str, bool) -> Option<T>,
    ) -> Result<Run<T>, CompareError> {
        let name = program.display().to_string();
        let log = self.directory.join("client.log");
        // A process appends to its log, which still has the report of the previous program.
        fs::write(&log, "").map_err(|error| CompareError::file(&log, &error))?;
        let mut process = Process::new(Spec {
            name: name.clone(),
            program: program.to_owned(),
            args,
            env: vec![],
            log: log.clone(),
        });

        let cpu_before = total_cpu(&self.pids)?;
        let start = Instant::now();
        process.start()?;
        let status = process.wait(TIMEOUT)?;
        let elapsed = start.elapsed();
        let cpu = total_cpu(&self.pids)?.saturating_sub(cpu_before);

        let output = fs::read(&log).map_err(|error| CompareError::file(&log, &error))?;
        match parse(&String::from_utf8_lossy(&output), status.success()) {
            Some(report) => Ok(Run { report, elapsed, cpu }),
            None => Err(CompareError::ClientFailed { program: name, log: process.log_end() }),
        }
    }
}

fn parse_kubebench<T: DeserializeOwned>(output: &str) -> Option<T> {
    // gRPC may log to stderr, which goes to the same file.
    serde_json::from_str(output.lines().rfind(|line| line.starts_with('{'))?).ok()
}

fn parse_benchmark(output: &str) -> Option<BenchmarkReport> {
    let number = |name: &str| {
        let rest = output.lines().find_map(|line| line.trim_start().strip_prefix(name))?;
        rest.split_whitespace().next()?.parse::<f64>().ok()
    };

    let (_, errors) = output.split_once("Error distribution:").unwrap_or_default();
    let errors = errors.lines().filter_map(|line| line.trim().strip_prefix('[')?.split_once("]\t"));

    Some(BenchmarkReport {
        requests_per_second: number("Requests/sec:")?,
        // With too few requests for a p99, the slowest one stands in.
        p99_ms: number("99% in").or_else(|| number("Slowest:"))? * 1000.0,
        problems: errors
            .map(|(count, error)| format!("{count} requests failed: {error}"))
            .collect(),
    })
}

/// The sum of the processes' CPU times.
pub(crate) fn total_cpu(pids: &[u32]) -> Result<Duration, ProcessError> {
    pids.iter().map(|pid| cpu_time(*pid)).sum()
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
    fn a_benchmark_report_is_parsed() {
        let report = parse_benchmark(REPORT).expect("parse report");
        assert_eq!((report.requests_per_second, report.p99_ms), (15_000.0, 10.0));
        assert!(report.problems.is_empty());

        let errors = "\nError distribution:\n  [20]\ttoo many requests\n";
        let report = parse_benchmark(&format!("{REPORT}{errors}")).expect("parse report");
        assert_eq!(report.problems, ["20 requests failed: too many requests"]);
    }

    #[test]
    fn a_kubebench_report_is_parsed() {
        let output = concat!(
            "a log line\n",
            r#"{"writes_per_second":1,"cpu_us_per_write":2.5,"write":{"p99_ms":3},"#,
            r#""watch_lag":{"p99_ms":4},"peak_memory_mb":5,"cancelled_watchers":6,"#,
            r#""problems":["missed revision 7"]}"#,
        );
        let report: KubernetesReport = parse_kubebench(output).expect("parse report");
        assert_eq!((report.write.p99_ms, report.watch_lag.p99_ms), (3.0, 4.0));
        assert_eq!((report.cpu_us_per_write, report.cancelled_watchers), (2.5, 6));
        assert_eq!(report.problems, ["missed revision 7"]);

        assert!(parse_kubebench::<KubernetesReport>("{}").is_none());
    }

    #[test]
    fn a_client_that_fails_is_named_in_the_error() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let target = Target {
            endpoints: vec!["a:1".into(), "b:2".into()],
            pids: vec![],
            clients: PathBuf::new(),
            directory: directory.path().to_owned(),
        };

        // Its report must not count for the next program.
        target.command(Path::new("echo"), vec![REPORT.into()]).expect("run echo");

        let error = target.run_generator("echo", "", parse_benchmark).expect_err("no report");
        let error = error.to_string();
        assert!(error.starts_with("echo failed"), "{error}");
        assert!(error.contains("--endpoints=a:1,b:2"), "the output is shown: {error}");

        target.command(Path::new("false"), vec![]).expect_err("the exit code is 1");
    }
}
