//! Compares Balsa with etcd under the loads of real clients.
//!
//! Every figure comes from a program that uses etcd's Go client: `kubebench`, in this crate's
//! directory, or etcd's `benchmark`. This module only starts clusters and collects the reports.
//! CPU time and memory are read from `/proc`, so a comparison needs Linux.
//!
//! ```text
//! round 1:  etcd, Balsa (8 KB pods)   etcd, Balsa (fixed rate)   ...   etcd, Balsa (small)
//! round 2:  Balsa, etcd (8 KB pods)   Balsa, etcd (fixed rate)   ...   Balsa, etcd (small)
//! ```
//!
//! The two servers run a load back to back, and swap places in each round, so that a machine whose
//! speed drifts affects both equally. The [`Results`] are the medians over all rounds.
//!
//! Each Kubernetes load gets a fresh cluster. Otherwise it would inherit the memory and the pending
//! background work of the previous load, in which the faster server wrote more. The small requests
//! share one cluster, and run the reads before the writes for the same reason.

mod chart;
mod generators;
mod loads;
mod results;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use balsa_testkit::process::{Cluster, Options, ProcessError};
use thiserror::Error;

use crate::load::{self, Limit, LoadError, Operation, Order, Plan};

pub use chart::{Chart, charts};
use generators::Target;
pub use loads::Selection;
use loads::{KEY_BYTES, KEYS, Load, VALUE_BYTES};
pub use results::Results;
use results::{BALSA, ETCD, Metric, Sample};

/// The timeout for starting a cluster and for finding its leader.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The storage quota. Between compactions, large pods can exceed the default of 2 GiB.
const QUOTA_BYTES: u64 = 8 << 30;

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
    /// The path of `kubebench`.
    pub kubebench: PathBuf,
    /// The path of etcd's `benchmark`.
    pub benchmark: PathBuf,
    /// The loads to run.
    pub loads: Vec<Selection>,
    /// The number of nodes per cluster.
    pub nodes: usize,
    /// The number of rounds. Each runs every load once per server.
    pub rounds: u8,
    /// The duration of each Kubernetes load, without its fill.
    pub duration: Duration,
    /// The number of 8 KB pods. Loads with other sizes store the same number of bytes.
    pub pods: u64,
    /// The number of requests in each load of small requests, at least 1,000.
    pub requests: u64,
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
    /// A load generator failed to run its load.
    #[error("{program} printed no complete report; its output ends with:\n{log}")]
    NoReport {
        /// The generator's path.
        program: String,
        /// The last lines of its output.
        log: String,
    },
    /// The keys for the small requests could not be written.
    #[error(transparent)]
    Load(#[from] LoadError),
}

/// Runs the comparison. `progress` is called with a line after each run of a load.
///
/// # Errors
///
/// [`CompareError`]. Failed requests and missed watch events are not errors: they are listed in
/// [`Results::failures`].
pub async fn run(
    comparison: &Comparison,
    mut progress: impl FnMut(&str),
) -> Result<Results, CompareError> {
    check_is_on_disk(&comparison.directory)?;
    let Comparison { balsa, etcd, rounds, .. } = comparison;
    let summary = match rounds {
        1 => "one round".to_owned(),
        _ => format!("median of {rounds} rounds"),
    };

    let mut results = Results::new(
        [
            format!("{} {}", balsa.name, version(balsa)?),
            format!("{} {}", etcd.name, version(etcd)?),
        ],
        format!("{}-member clusters, {summary}; {}", comparison.nodes, machine()),
    );

    for round in 1..=*rounds {
        let mut order = [(ETCD, etcd), (BALSA, balsa)];
        order.rotate_left(usize::from(round - 1) % 2);
        for loads in loads::by_cluster(&comparison.loads) {
            let fixed_rate = fixed_rate(&results);
            for (side, server) in order {
                let samples = run_on_fresh_cluster(comparison, server, &loads, fixed_rate).await?;
                for (load, sample) in loads.iter().zip(samples) {
                    progress(&format!(
                        "round {round} of {rounds}, {}, {load}: {sample}",
                        server.name
                    ));
                    results.add(*load, side, sample);
                }
            }
        }
    }

    Ok(results)
}

/// The writes per second of [`Load::FixedRate`]: a third of etcd's median maximum so far.
fn fixed_rate(results: &Results) -> u64 {
    let maximum = results.median(Load::TYPICAL, Metric::Rate, ETCD).unwrap_or_default();
    // A rate of 0 would select a closed loop.
    ((maximum / 3.0) as u64).max(1)
}

/// Runs the loads in order, and returns a sample for each. The cluster is then killed and deleted.
async fn run_on_fresh_cluster(
    comparison: &Comparison,
    server: &Server,
    loads: &[Load],
    fixed_rate: u64,
) -> Result<Vec<Sample>, CompareError> {
    let mut cluster = Cluster::new(&Options {
        program: server.path.clone(),
        nodes: comparison.nodes,
        directory: comparison.directory.clone(),
        args: vec![format!("--quota-backend-bytes={QUOTA_BYTES}")],
        env: vec![],
    })?;

    cluster.spawn()?;
    cluster.ready(START_TIMEOUT).await?;
    if loads.iter().any(|load| !load.is_kubernetes()) {
        load::run(&fill(cluster.endpoints())).await?;
    }

    let mut samples = Vec::new();
    for (number, load) in loads.iter().enumerate() {
        // A single connection goes to the first endpoint, and lists go to the last. With the leader
        // first, the results do not depend on which member won the election.
        let mut endpoints = cluster.endpoints();
        endpoints.swap(0, cluster.leader(START_TIMEOUT).await?);

        let log = cluster.directory().join(format!("load-{number}.log"));
        let target = Target { endpoints, pids: cluster.pids(), log };
        samples.push(match *load {
            Load::Kubernetes { pod_kb } => generators::kubebench(comparison, &target, pod_kb, 0)?,
            Load::FixedRate => {
                generators::kubebench(comparison, &target, loads::TYPICAL_POD_KB, fixed_rate)?
            }
            Load::Small { operation, connections } => {
                generators::benchmark(comparison, &target, operation, connections)?
            }
        });
    }

    Ok(samples)
}

/// An unmeasured load that writes each key once, so that reads hit. It also warms up the nodes.
fn fill(endpoints: Vec<String>) -> Plan {
    Plan {
        operation: Operation::Put,
        endpoints,
        clients: loads::CLIENTS,
        clients_per_connection: 20,
        limit: Limit::Calls(KEYS),
        keys: KEYS,
        order: Order::Sequential,
        key_size: KEY_BYTES,
        value_size: VALUE_BYTES,
        call_timeout: Duration::from_secs(10),
        pids: vec![],
    }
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

    // The type numbers of `statfs(2)` are specific to Linux.
    #[cfg(target_os = "linux")]
    {
        const TMPFS: rustix::fs::FsWord = 0x0102_1994;
        let found = rustix::fs::statfs(directory).map_err(|errno| no_dir(errno.to_string()))?;
        if found.f_type == TMPFS {
            return Err(CompareError::OnTmpfs(name()));
        }
    }
    Ok(())
}

/// Describes the machine, to put the results in context.
fn machine() -> String {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let system = rustix::system::uname();
    let name = system.sysname().to_string_lossy();
    let release = system.release().to_string_lossy();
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
        assert!(error("false").contains("exit status: 1"));
        assert!(error("echo").contains("no line begins with Balsa"));
    }

    // Only Linux has these file systems.
    #[cfg(target_os = "linux")]
    #[test]
    fn tmpfs_is_rejected() {
        let error = check_is_on_disk(Path::new("/dev/shm")).expect_err("/dev/shm is a tmpfs");
        assert!(error.to_string().contains("--data-dir"), "{error}");
        check_is_on_disk(Path::new("/proc")).expect("other file systems are accepted");
    }

    #[test]
    fn the_fill_is_a_valid_plan() {
        assert_eq!(fill(vec!["127.0.0.1:2379".to_owned()]).check(), Ok(()));
    }

    #[test]
    fn the_fixed_rate_is_a_third_of_etcds_maximum() {
        let mut results = Results::example();
        results.add(Load::TYPICAL, BALSA, Sample::example(9000.0, 1.0));
        results.add(Load::TYPICAL, ETCD, Sample::example(3000.0, 1.0));
        assert_eq!(fixed_rate(&results), 1000);
    }
}
