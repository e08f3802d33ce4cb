//! Compares two servers under the same load.
//!
//! Each run starts a fresh cluster of one server, writes all keys, and then runs every load. A
//! round runs the servers in the order A B B A, so that a machine that slows down over time affects
//! both equally. The results are summed per server, and their ratios are checked against the
//! required bounds.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fmt, fs};

use tempfile::TempDir;
use thiserror::Error;

use crate::load::{self, Client, Limit, LoadError, Measurement, Operation, Order, Plan};
use crate::process::{Cluster, Options, ProcessError};

/// The timeout for starting a cluster and for stopping a node.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The `statfs(2)` file system type of tmpfs.
const TMPFS: i64 = 0x0102_1994;

/// One of the servers to compare.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its name in the table.
    pub name: &'static str,
    /// The path of its binary.
    pub path: PathBuf,
}

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The server that must meet the bounds.
    pub balsa: Server,
    /// The baseline.
    pub etcd: Server,
    /// The path of etcd's `benchmark` tool, if its loads should be run too.
    pub benchmark: Option<PathBuf>,
    /// The number of nodes per cluster.
    pub nodes: usize,
    /// The number of rounds. Each has four runs, two per server.
    pub rounds: u8,
    /// The duration of each load.
    pub duration: Duration,
    /// The parent of the temporary data directories.
    pub directory: PathBuf,
}

/// Why a comparison failed.
#[derive(Debug, Error)]
pub enum CompareError {
    /// A server's version cannot be determined.
    #[error("{server} --version failed: {reason}; is it a server binary?")]
    NoVersion {
        /// The binary's path.
        server: String,
        /// What went wrong.
        reason: String,
    },
    /// The data directory is on tmpfs.
    #[error("{0} is on tmpfs, where fsync is free; use --data-dir to choose a directory on a disk")]
    OnTmpfs(String),
    /// A data directory cannot be created.
    #[error("cannot create a directory in {directory}: {reason}; choose another with --data-dir")]
    NoDirectory {
        /// The parent directory.
        directory: String,
        /// The OS error.
        reason: String,
    },
    /// A node process failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A load could not be run.
    #[error(transparent)]
    Load(#[from] LoadError),
}

/// Runs the comparison. `progress` is called with a line for each run and load.
///
/// # Errors
///
/// [`CompareError`]. Failed calls are not an error: they appear in the table and count as a missed
/// bound.
pub async fn run(
    comparison: &Comparison,
    mut progress: impl FnMut(&str),
) -> Result<Table, CompareError> {
    check_is_on_disk(&comparison.directory)?;
    let Comparison { balsa, etcd, rounds, .. } = comparison;
    let mut table = Table::new([
        format!("{} {}", balsa.name, version(balsa)?),
        format!("{} {}", etcd.name, version(etcd)?),
    ]);
    let runs = usize::from(*rounds) * 4;
    let order = [(0, balsa), (1, etcd), (1, etcd), (0, balsa)];
    for (run_number, (column, server)) in order.into_iter().cycle().take(runs).enumerate() {
        progress(&format!("run {} of {runs}: {}", run_number + 1, server.name));
        for (phase, measurement) in run_once(comparison, server).await? {
            let (calls, errors) = (measurement.throughput(), measurement.errors);
            progress(&format!("  {}: {calls:.0} calls/s, {errors} errors", phase.name));
            table.add(phase, column, &measurement);
        }
    }
    Ok(table)
}

/// Runs every load on a fresh cluster.
async fn run_once(
    comparison: &Comparison,
    server: &Server,
) -> Result<Vec<(&'static Phase, Measurement)>, CompareError> {
    let directory =
        TempDir::with_prefix_in("kvbench-", &comparison.directory).map_err(|error| {
            let directory = comparison.directory.display().to_string();
            CompareError::NoDirectory { directory, reason: error.to_string() }
        })?;
    let mut cluster = Cluster::new(&Options {
        program: server.path.clone(),
        nodes: comparison.nodes,
        directory: directory.path().to_owned(),
        args: vec![],
        env: vec![],
    });
    cluster.start()?;
    cluster.ready(START_STOP_TIMEOUT).await?;
    let pids = cluster.pids();
    load::run(&fill(cluster.endpoints())).await?;
    let mut measurements = Vec::new();
    for phase in PHASES {
        let endpoints = match phase.on_leader {
            true => {
                vec![cluster.endpoints().swap_remove(cluster.leader(START_STOP_TIMEOUT).await?)]
            }
            false => cluster.endpoints(),
        };
        let plan = Plan { pids: pids.clone(), ..phase.plan(endpoints, comparison.duration) };
        measurements.push((phase, load::run(&plan).await?));
    }
    if let Some(benchmark) = &comparison.benchmark {
        for phase in BENCHMARK_PHASES {
            let plan = phase.plan(cluster.endpoints(), comparison.duration);
            let plan = Plan { pids: pids.clone(), ..plan };
            let log = directory.path().join(phase.name);
            measurements.push((phase, load::run_benchmark(benchmark, &plan, log)?));
        }
    }
    for node in 0..cluster.size() {
        cluster.process(node).stop(START_STOP_TIMEOUT)?;
    }
    Ok(measurements)
}

/// A server's version: the last word of the `--version` line that starts with the server's name.
/// Other lines may show other versions.
fn version(server: &Server) -> Result<String, CompareError> {
    let failed = |reason: String| CompareError::NoVersion {
        server: server.path.display().to_string(),
        reason,
    };
    let output = Command::new(&server.path).arg("--version").output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().find(|line| line.starts_with(server.name));
    let word = line.and_then(|line| line.split_whitespace().last());
    word.map(str::to_owned).ok_or_else(|| failed(format!("no line begins with {}", server.name)))
}

fn check_is_on_disk(directory: &Path) -> Result<(), CompareError> {
    let name = || directory.display().to_string();
    let no_dir = |reason: String| CompareError::NoDirectory { directory: name(), reason };
    fs::create_dir_all(directory).map_err(|error| no_dir(error.to_string()))?;
    let file_system = rustix::fs::statfs(directory).map_err(|errno| no_dir(errno.to_string()))?;
    if file_system.f_type == TMPFS { Err(CompareError::OnTmpfs(name())) } else { Ok(()) }
}

/// The number of keys.
const KEYS: u64 = 10_000;

/// The number of clients in a high-concurrency load.
const MANY_CLIENTS: usize = 200;

/// One load within a run.
#[derive(Debug)]
struct Phase {
    /// Its name in the table.
    pub name: &'static str,
    /// Whether all clients connect to the leader. A single client must, or the result would depend
    /// on which node it happens to connect to.
    pub on_leader: bool,
    operation: Operation,
    client: Client,
    clients: usize,
    /// The required ratios.
    pub bounds: &'static [Bound],
}

/// A measured metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    /// Successful calls per second.
    Throughput,
    /// The p50 latency in milliseconds.
    P50,
    /// The p99 latency in milliseconds.
    P99,
    /// CPU time of all nodes per call, in microseconds.
    Cpu,
}

/// The required ratio of Balsa's value of a metric to etcd's.
#[derive(Clone, Copy, Debug)]
struct Bound {
    /// The metric.
    pub metric: Metric,
    /// The limit for the ratio.
    pub limit: RatioLimit,
}

/// A limit for a ratio.
#[derive(Clone, Copy, Debug)]
enum RatioLimit {
    /// The minimum.
    AtLeast(f64),
    /// The maximum.
    AtMost(f64),
}

/// The loads of `kvbench`'s own clients, in order. The "Go clients" are not Go programs: they
/// imitate how etcd's Go client uses connections and packets. The "Rust clients" imitate the
/// `etcd-client` crate.
const PHASES: &[Phase] = &[
    Phase {
        name: "put, 200 Go clients",
        on_leader: false,
        operation: Operation::Put,
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[
            Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.6) },
            Bound { metric: Metric::Cpu, limit: RatioLimit::AtMost(0.45) },
        ],
    },
    Phase {
        name: "put, 1 Go client",
        on_leader: true,
        operation: Operation::Put,
        client: Client::Go,
        clients: 1,
        bounds: &[Bound { metric: Metric::P50, limit: RatioLimit::AtMost(0.7) }],
    },
    Phase {
        name: "linearizable get, 200 Go clients",
        on_leader: false,
        operation: Operation::Get { serializable: false },
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[
            Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.4) },
            Bound { metric: Metric::Cpu, limit: RatioLimit::AtMost(0.55) },
        ],
    },
    Phase {
        name: "serializable get, 200 Go clients",
        on_leader: false,
        operation: Operation::Get { serializable: true },
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[
            Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.45) },
            Bound { metric: Metric::Cpu, limit: RatioLimit::AtMost(0.42) },
        ],
    },
    Phase {
        name: "put, 200 Rust clients",
        on_leader: false,
        operation: Operation::Put,
        client: Client::Rust,
        clients: MANY_CLIENTS,
        bounds: &[Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.0) }],
    },
    Phase {
        name: "linearizable get, 200 Rust clients",
        on_leader: false,
        operation: Operation::Get { serializable: false },
        client: Client::Rust,
        clients: MANY_CLIENTS,
        bounds: &[Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.0) }],
    },
    Phase {
        name: "serializable get, 200 Rust clients",
        on_leader: false,
        operation: Operation::Get { serializable: true },
        client: Client::Rust,
        clients: MANY_CLIENTS,
        bounds: &[Bound { metric: Metric::Throughput, limit: RatioLimit::AtLeast(1.0) }],
    },
];

/// The loads of etcd's `benchmark`, a Go program. They cross-check `kvbench`'s results.
const BENCHMARK_PHASES: &[Phase] = &[
    Phase {
        name: "put, 200 clients of etcd's benchmark",
        on_leader: false,
        operation: Operation::Put,
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[],
    },
    Phase {
        name: "linearizable get, 200 clients of etcd's benchmark",
        on_leader: false,
        operation: Operation::Get { serializable: false },
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[],
    },
    Phase {
        name: "serializable get, 200 clients of etcd's benchmark",
        on_leader: false,
        operation: Operation::Get { serializable: true },
        client: Client::Go,
        clients: MANY_CLIENTS,
        bounds: &[],
    },
];

/// All metrics, in table order.
const METRICS: [Metric; 4] = [Metric::Throughput, Metric::P50, Metric::P99, Metric::Cpu];

impl Phase {
    /// The plan for these endpoints, without any processes to measure.
    pub fn plan(&self, endpoints: Vec<String>, duration: Duration) -> Plan {
        Plan {
            operation: self.operation,
            endpoints,
            client: self.client,
            clients: self.clients,
            clients_per_connection: 20,
            limit: Limit::Time(duration),
            keys: KEYS,
            order: Order::Random,
            key_size: 8,
            value_size: 256,
            call_timeout: Duration::from_secs(10),
            pids: vec![],
        }
    }
}

/// An unmeasured load that writes each key once, so that every read hits. It also warms up the
/// nodes.
fn fill(endpoints: Vec<String>) -> Plan {
    let plan = PHASES[0].plan(endpoints, Duration::ZERO);
    Plan { limit: Limit::Calls(KEYS), order: Order::Sequential, ..plan }
}

impl Metric {
    /// Its name in the table, with its unit.
    pub fn name(self) -> &'static str {
        match self {
            Self::Throughput => "calls/s",
            Self::P50 => "p50 ms",
            Self::P99 => "p99 ms",
            Self::Cpu => "CPU us/call",
        }
    }

    /// Extracts the metric from a measurement.
    pub fn of(self, measurement: &Measurement) -> f64 {
        match self {
            Self::Throughput => measurement.throughput(),
            Self::P50 => measurement.latency_ms(0.5),
            Self::P99 => measurement.latency_ms(0.99),
            Self::Cpu => measurement.cpu_micros(),
        }
    }
}

impl RatioLimit {
    /// Whether a ratio is within the limit. An infinite or undefined ratio is not.
    pub fn allows(self, ratio: f64) -> bool {
        ratio.is_finite()
            && match self {
                Self::AtLeast(min) => ratio >= min,
                Self::AtMost(max) => ratio <= max,
            }
    }

    /// The limit as text.
    pub fn text(self) -> String {
        match self {
            Self::AtLeast(min) => format!(">= {min:.2}"),
            Self::AtMost(max) => format!("<= {max:.2}"),
        }
    }
}

/// The results of both servers in each phase. `Display` prints them with their ratios and a
/// description of the machine.
#[derive(Debug)]
pub struct Table {
    servers: [String; 2],
    sections: Vec<Section>,
}

/// Each server's totals for one phase.
#[derive(Debug)]
struct Section {
    phase: &'static Phase,
    sums: [Measurement; 2],
}

impl Table {
    /// An empty table for two servers.
    fn new(servers: [String; 2]) -> Self {
        Self { servers, sections: Vec::new() }
    }

    /// Adds the result of one run to column 0 or 1.
    fn add(&mut self, phase: &'static Phase, column: usize, measurement: &Measurement) {
        let known = self.sections.iter().position(|section| section.phase.name == phase.name);
        let at = known.unwrap_or_else(|| {
            self.sections.push(Section { phase, sums: [Measurement::new(), Measurement::new()] });
            self.sections.len() - 1
        });
        self.sections[at].sums[column].add_sequential(measurement);
    }

    /// The number of missed bounds. A phase with failed calls counts as one.
    pub fn failures(&self) -> usize {
        self.sections.iter().map(Section::failures).sum()
    }
}

impl Section {
    fn failures(&self) -> usize {
        let is_missed = |metric: &&Metric| self.meets_bound(**metric) == Some(false);
        METRICS.iter().filter(is_missed).count() + usize::from(self.has_errors())
    }

    fn has_errors(&self) -> bool {
        self.sums.iter().any(|sum| sum.errors > 0)
    }

    /// The ratio of the first server's value to the second's.
    fn ratio(&self, metric: Metric) -> f64 {
        let [first, second] = self.sums.each_ref().map(|sum| metric.of(sum));
        first / second
    }

    /// Whether the metric's bound is met, if it has one.
    fn meets_bound(&self, metric: Metric) -> Option<bool> {
        let bound = self.phase.bounds.iter().find(|bound| bound.metric == metric)?;
        Some(bound.limit.allows(self.ratio(metric)))
    }

    fn verdict(&self, metric: Metric) -> String {
        let bound = self.phase.bounds.iter().find(|bound| bound.metric == metric);
        bound.map_or(String::new(), |bound| {
            let is_met = bound.limit.allows(self.ratio(metric));
            format!("{} {}", bound.limit.text(), if is_met { "ok" } else { "MISSED" })
        })
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second] = &self.servers;
        writeln!(formatter, "{}", machine())?;
        writeln!(formatter, "{:<32} {first:>14} {second:>14} {:>7}  bound", "", "ratio")?;
        for section in &self.sections {
            writeln!(formatter, "{}", section.phase.name)?;
            for metric in METRICS {
                let [first, second] = section.sums.each_ref().map(|sum| metric.of(sum));
                let line = format!(
                    "  {:<30} {first:>14.2} {second:>14.2} {:>7.2}  {}",
                    metric.name(),
                    section.ratio(metric),
                    section.verdict(metric),
                );
                writeln!(formatter, "{}", line.trim_end())?;
            }
            for (server, sum) in self.servers.iter().zip(&section.sums) {
                if let Some(error) = &sum.first_error {
                    writeln!(formatter, "  {server}: {} calls FAILED: {error}", sum.errors)?;
                }
            }
        }
        match self.failures() {
            0 => write!(formatter, "all bounds are met"),
            1 => write!(formatter, "1 bound is NOT met"),
            failures => write!(formatter, "{failures} bounds are NOT met"),
        }
    }
}

/// Describes the machine, to put the results in context.
fn machine() -> String {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let system = rustix::system::uname();
    let (name, release) = (system.sysname().to_string_lossy(), system.release().to_string_lossy());
    format!("{cpus} CPUs, {name} {release}, {}", std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_without_a_version_is_named_in_the_error() {
        let error = |path: &str| {
            let server = Server { name: "Balsa", path: path.into() };
            version(&server).expect_err("the program has no version").to_string()
        };
        assert!(error("/nowhere/balsa").starts_with("/nowhere/balsa --version failed"));
        assert!(error("/bin/false").contains("exit status: 1"));
        assert!(error("/bin/echo").contains("no line begins with Balsa"));
    }

    #[test]
    fn tmpfs_is_rejected() {
        let error = check_is_on_disk(Path::new("/dev/shm")).expect_err("/dev/shm is a tmpfs");
        assert!(error.to_string().contains("--data-dir"), "{error}");
        let directory = tempfile::tempdir_in(".").expect("create temp dir");
        check_is_on_disk(directory.path()).expect("the sources are on a disk");
    }

    #[test]
    fn all_plans_are_valid() {
        let endpoints = || vec!["127.0.0.1:2379".to_owned()];
        for phase in PHASES.iter().chain(BENCHMARK_PHASES) {
            assert_eq!(phase.plan(endpoints(), Duration::from_secs(1)).check(), Ok(()));
        }
        assert_eq!(fill(endpoints()).check(), Ok(()));
    }

    #[test]
    fn a_limit_allows_only_ratios_within_it() {
        assert!(RatioLimit::AtLeast(1.5).allows(1.5));
        assert!(!RatioLimit::AtLeast(1.5).allows(1.49));
        assert!(RatioLimit::AtMost(0.6).allows(0.6));
        assert!(!RatioLimit::AtMost(0.6).allows(0.61));
        assert!(!RatioLimit::AtMost(0.6).allows(f64::NAN));
        assert!(!RatioLimit::AtLeast(0.6).allows(f64::INFINITY));
    }

    fn measurement(calls: u64, micros: u64, cpu_millis: u64) -> Measurement {
        let mut measurement = Measurement::new();
        (0..calls).for_each(|_| measurement.add_success(Duration::from_micros(micros)));
        measurement.elapsed = Duration::from_secs(1);
        measurement.cpu = Duration::from_millis(cpu_millis);
        measurement
    }

    fn table() -> Table {
        Table::new(["Balsa 1".into(), "etcd 2".into()])
    }

    #[test]
    fn ratios_are_of_the_sums_of_all_runs() {
        let mut table = table();
        table.add(&PHASES[0], 0, &measurement(200, 500, 10));
        table.add(&PHASES[0], 1, &measurement(100, 1000, 20));
        assert_eq!(table.failures(), 0, "{table}");
        table.add(&PHASES[0], 0, &measurement(0, 0, 0));
        let text = table.to_string();
        assert_eq!(table.failures(), 1, "100 calls a second are no more than etcd's: {text}");
        assert!(text.contains(">= 1.60 MISSED") && text.contains("<= 0.45 ok"), "{text}");
        assert!(text.ends_with("1 bound is NOT met"), "{text}");
    }

    #[test]
    fn failed_calls_count_as_a_missed_bound() {
        let mut table = table();
        let mut failed = measurement(200, 500, 10);
        failed.add_failure(|| "too many requests".into());
        table.add(&PHASES[0], 0, &failed);
        table.add(&PHASES[0], 1, &measurement(100, 1000, 20));
        assert_eq!(table.failures(), 1);
        let text = table.to_string();
        assert!(text.contains("Balsa 1: 1 calls FAILED: too many requests"), "{text}");
    }

    #[test]
    fn a_missing_measurement_meets_no_bound() {
        let mut table = table();
        table.add(&PHASES[0], 0, &measurement(10, 10, 1));
        assert_eq!(table.failures(), 2, "there is nothing to compare with: {table}");
    }
}
