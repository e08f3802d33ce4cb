//! Compares Balsa with etcd under the loads of real clients.
//!
//! Every figure comes from a program that uses etcd's Go client: `kubebench`, in this crate's
//! directory, or etcd's `benchmark` and `etcdctl`. Both servers get the same commands, except that
//! each restores a backup with its own tool. The group `tools` is the exception: it compares the
//! tools themselves. CPU time and memory are read from `/proc`, so a comparison needs Linux.
//!
//! ```text
//! round 1:  etcd, Balsa (8 KB pods)   etcd, Balsa (fixed rate)   ...   etcd, Balsa (8 GB)
//! round 2:  Balsa, etcd (8 KB pods)   Balsa, etcd (fixed rate)   ...   Balsa, etcd (8 GB)
//! ```
//!
//! The two servers run a load back to back, and swap places in each round, so that a machine whose
//! speed drifts affects both equally. For the same reason, ratios are computed within each round.
//!
//! Some loads have another baseline in etcd's place: Balsa without read replicas, or an earlier
//! build of Balsa.
//!
//! Each load gets a fresh cluster. Otherwise it would inherit the memory and the pending background
//! work of the previous load, in which the faster server wrote more.
//!
//! A run starts only on an idle machine. If a load with a fixed rate saturates the machine, the
//! figures that this distorts are recorded, but not published.
//!
//! `loads` names the loads. `steps`, `large`, `aged` and `tools` define what they do, and
//! `generators` runs the clients. `results` computes medians and ratios, which `report`, `overview`
//! and `chart` turn into a page.

mod aged;
mod chart;
mod generators;
mod large;
mod loads;
mod overview;
mod report;
mod results;
mod steps;
mod tools;

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use balsa_testkit::process::ProcessError;
use thiserror::Error;

pub use loads::Selection;
use loads::{Group, Load};
use report::Report;
pub use report::summary;
pub use results::Results;
use results::{BALSA, BASELINE, Sample, Setup};

/// The programs in [`Comparison::clients`].
const CLIENT_PROGRAMS: [&str; 4] = ["kubebench", "benchmark", "etcdctl", "etcdutl"];

/// The machine is idle if all its programs together keep less than this many cores busy for a second.
const MAX_IDLE_CORES: f64 = 0.15;
/// How long a run waits for that.
const IDLE_TIMEOUT_SECONDS: u32 = 60;

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The path of the server that must meet the bounds. `kvctl` is beside it.
    pub balsa: PathBuf,
    /// The path of etcd.
    pub etcd: PathBuf,
    /// The path of an earlier build of Balsa. It takes etcd's place, except in the groups `replicas` and `tools`.
    pub earlier: Option<PathBuf>,
    /// The path of `bare-server`, which shows what gRPC alone costs. `embedded-balsa` is beside it.
    pub bare_server: PathBuf,
    /// The directory with `kubebench`, `benchmark`, `etcdctl`, `etcdutl` and `embedded-etcd`.
    pub clients: PathBuf,
    /// The loads to run.
    pub loads: Vec<Selection>,
    /// The number of rounds. Each runs every load once per server.
    pub rounds: u8,
    /// A factor for the numbers of keys and requests, and for durations. The names of the rows
    /// describe a scale of 1. A smaller scale is a trial, which may run on a busy machine.
    pub scale: f64,
    /// How Balsa was built: its commit and profile, and where its RocksDB came from.
    pub build: String,
    /// The parent of the temporary data directories.
    pub directory: PathBuf,
    /// The directory whose `performance.md` and charts are updated after each load.
    pub report: Option<PathBuf>,
}

/// What a comparison measured, and what it could not.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The results of the loads that finished on both servers.
    pub results: Results,
    /// A message for each load that did not finish in a round, or whose results were not saved.
    pub errors: Vec<String>,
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
    /// The data would not fit on the disk.
    #[error(
        "the loads need {needed_gb:.1} GB in {directory}, but {free_gb:.1} GB are free; \
         use --data-dir, or leave out the loads `large`, `huge` and `12min`"
    )]
    NoSpace {
        /// The parent of the data directories.
        directory: String,
        /// The space that the largest selected load needs.
        needed_gb: f64,
        /// The available space.
        free_gb: f64,
    },
    /// Other programs would distort the results.
    #[error(
        "other programs keep {0:.2} cores busy, so nothing more is measured or written; \
         stop them, and run the remaining loads again"
    )]
    NotIdle(f64),
    /// A file is missing, malformed or not writable.
    #[error("cannot use {path}: {reason}")]
    File {
        /// The file's path.
        path: String,
        /// What is wrong.
        reason: String,
    },
    /// A node process failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A client failed, or printed no complete report.
    #[error("{program} failed; its output ends with:\n{log}")]
    ClientFailed {
        /// The client's path.
        program: String,
        /// The last lines of its output.
        log: String,
    },
}

/// Runs the comparison. `progress` is called with the figures after each run of a load.
///
/// # Errors
///
/// [`CompareError`], if the comparison cannot start. A load that fails later does not stop the
/// others, and is listed in [`Outcome::errors`]. So is a busy machine, which stops all loads. Failed
/// requests and missed watch events are listed in [`Results::failures`].
pub async fn run(
    comparison: &Comparison,
    mut progress: impl FnMut(&str),
) -> Result<Outcome, CompareError> {
    let loads = loads::selected(&comparison.loads);

    // Find out now what is missing, not after minutes of measuring.
    check_is_on_disk(&comparison.directory)?;
    let disk_gb = loads.iter().map(|load| load.disk_gb()).fold(0.0, f64::max);
    check_free_space(&comparison.directory, disk_gb * comparison.scale)?;
    for name in CLIENT_PROGRAMS {
        check_program(&comparison.clients.join(name))?;
    }
    if loads.contains(&Load::Small) {
        check_program(&comparison.bare_server)?;
    }
    if loads.iter().any(|load| load.group() == Group::Tools) {
        for (_, path) in [BALSA, BASELINE].into_iter().flat_map(|side| comparison.tools(side)) {
            check_program(&path)?;
        }
    }
    let setups = loads.iter().map(|load| comparison.setup(load.group()));
    let setups = setups.collect::<Result<Vec<_>, _>>()?;
    let mut report = comparison.report.as_deref().map(Report::open).transpose()?;

    let mut outcome = Outcome::default();
    for round in 1..=comparison.rounds {
        for (&load, setup) in loads.iter().zip(&setups) {
            if round > 1 && load.runs_once() {
                continue;
            }

            match run_on_both(comparison, load, setup, round, &mut progress).await {
                Ok(samples) => outcome.results.add_round(load, setup, samples),
                Err((run, error)) => {
                    let message = format!("{run}: {error}");
                    progress(&message);
                    outcome.errors.push(message);
                    if matches!(error, CompareError::NotIdle(_)) {
                        return Ok(outcome);
                    }
                    continue;
                }
            }

            if let Some(report) = &mut report
                && let Err(error) = report.update(&outcome.results)
            {
                outcome.errors.push(error.to_string());
            }
        }
    }

    Ok(outcome)
}

/// Writes the page and the charts in `directory` again, from the results that it has stored.
///
/// # Errors
///
/// [`CompareError::File`].
pub fn rewrite_report(directory: &Path) -> Result<(), CompareError> {
    Report::open(directory)?.update(&Results::default())
}

impl Comparison {
    /// The path of the server at index `side`.
    fn program(&self, group: Group, side: usize) -> &Path {
        match (side, group) {
            (BALSA, _) | (_, Group::Readers) => &self.balsa,
            _ => self.earlier_for(group).unwrap_or(&self.etcd),
        }
    }

    fn earlier_for(&self, group: Group) -> Option<&Path> {
        self.earlier.as_deref().filter(|_| {
            !matches!(group, Group::Huge | Group::Readers | Group::FanOut | Group::Tools)
        })
    }

    fn setup(&self, group: Group) -> Result<Setup, CompareError> {
        let program = self.program(group, BASELINE);
        let has_earlier_baseline = self.earlier_for(group).is_some();
        let baseline = match group {
            Group::Readers => "its voters alone".to_owned(),
            Group::Huge => "nothing".to_owned(),
            // Two builds may have the same version, so the file's name tells them apart.
            _ if has_earlier_baseline => {
                version("Balsa", program)?;
                program.file_name().unwrap_or_default().display().to_string()
            }
            _ => format!("etcd {}", version("etcd", program)?),
        };

        Ok(Setup {
            servers: [format!("Balsa {}", version("Balsa", &self.balsa)?), baseline],
            build: self.build.clone(),
            machine: machine(),
            scale: self.scale,
            has_earlier_baseline,
        })
    }
}

impl CompareError {
    fn file(path: &Path, reason: &dyn Display) -> Self {
        Self::File { path: path.display().to_string(), reason: reason.to_string() }
    }
}

/// Runs a load on both servers, in the order of this round. An error comes with the run's name.
async fn run_on_both(
    comparison: &Comparison,
    load: Load,
    setup: &Setup,
    round: u8,
    progress: &mut impl FnMut(&str),
) -> Result<[Sample; 2], (String, CompareError)> {
    let order = if round.is_multiple_of(2) { [BALSA, BASELINE] } else { [BASELINE, BALSA] };

    let mut samples = <[Sample; 2]>::default();
    for side in order.into_iter().filter(|side| *side == BALSA || load.group().has_baseline()) {
        let server = load.group().sides(setup)[side];
        let run = format!("round {round} of {}, {load}, {server}", comparison.rounds);
        if comparison.scale >= 1.0 {
            wait_until_idle().map_err(|error| (run.clone(), error))?;
        }
        let sample = steps::run(comparison, side, load).await;
        samples[side] = sample.map_err(|error| (run.clone(), error))?;
        progress(&format!("{run}:{}", samples[side]));
    }

    Ok(samples)
}

/// Waits until the machine is idle. The kernel may still be writing or deleting the previous run's
/// files.
fn wait_until_idle() -> Result<(), CompareError> {
    let path = Path::new("/proc/stat");
    let read = || {
        let text = fs::read_to_string(path).map_err(|error| CompareError::file(path, &error))?;
        busy_ticks(&text).ok_or_else(|| CompareError::file(path, &"it has no CPU times"))
    };

    rustix::fs::sync();
    let mut cores = 0.0;
    for _ in 0..IDLE_TIMEOUT_SECONDS {
        let before = read()?;
        thread::sleep(Duration::from_secs(1));
        cores = read()?.saturating_sub(before) as f64 * steps::CPU_TICK.as_secs_f64();
        if cores < MAX_IDLE_CORES {
            return Ok(());
        }
    }
    Err(CompareError::NotIdle(cores))
}

/// The time for which the cores were busy, or taken by a hypervisor; see `proc_stat(5)`.
fn busy_ticks(stat: &str) -> Option<u64> {
    let fields = stat.lines().next()?.split_whitespace().skip(1);
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [user, nice, system, _idle, _io_wait, irq, soft_irq, steal] = *ticks.first_chunk()?;
    Some(user + nice + system + irq + soft_irq + steal)
}

/// A server's version: the last word of the `--version` line that starts with the server's name.
/// Other lines may show other versions.
fn version(name: &str, program: &Path) -> Result<String, CompareError> {
    let failed =
        |reason: String| CompareError::NoVersion { server: program.display().to_string(), reason };

    let output = Command::new(program).arg("--version").output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }

    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().find(|line| line.starts_with(name));
    let word = line.and_then(|line| line.split_whitespace().last());
    word.map(str::to_owned).ok_or_else(|| failed(format!("no line begins with {name}")))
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

fn check_free_space(directory: &Path, needed_gb: f64) -> Result<(), CompareError> {
    let space = rustix::fs::statvfs(directory);
    let space = space.map_err(|errno| CompareError::file(directory, &errno))?;

    let free_gb = space.f_bavail as f64 * space.f_frsize as f64 / 1e9;
    if free_gb < needed_gb {
        let directory = directory.display().to_string();
        return Err(CompareError::NoSpace { directory, needed_gb, free_gb });
    }
    Ok(())
}

fn check_program(path: &Path) -> Result<(), CompareError> {
    if !path.is_file() {
        return Err(CompareError::file(path, &"it is missing; `make bench` builds it"));
    }
    Ok(())
}

/// Describes the machine, to put the results in context.
fn machine() -> String {
    let cores = thread::available_parallelism().map_or(0, usize::from);
    let model = proc_field("/proc/cpuinfo", "model name");
    let model = model.unwrap_or_else(|| std::env::consts::ARCH.to_owned());

    let kib = proc_kib("/proc/meminfo", "MemTotal").unwrap_or_default();
    let memory_gib = kib as f64 / f64::from(1 << 20);

    let system = rustix::system::uname();
    let name = system.sysname().to_string_lossy();
    let release = system.release().to_string_lossy();
    format!("{model}, {cores} cores, {memory_gib:.0} GiB of memory, {name} {release}")
}

/// The value of the first line of the form `name: value` in a file of `/proc`.
fn proc_field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
    Some(value.trim().to_owned())
}

/// The same for a value in KiB.
fn proc_kib(path: &str, name: &str) -> Option<u64> {
    proc_field(path, name)?.trim_end_matches(" kB").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_without_a_version_is_named_in_the_error() {
        let error = |path: &str| {
            version("Balsa", Path::new(path)).expect_err("the program has no version").to_string()
        };
        assert!(error("/nowhere/balsa").starts_with("/nowhere/balsa --version failed"));
        assert!(error("false").contains("exit status: 1"));
        assert!(error("echo").contains("no line begins with Balsa"));
    }

    #[test]
    fn waiting_for_a_disk_is_not_busy() {
        assert_eq!(busy_ticks("cpu  1 2 4 1000 2000 8 16 32 0 0\ncpu0 1 1"), Some(63));
        assert_eq!(busy_ticks("cpu  1 2"), None);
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
    fn a_disk_that_is_too_small_is_rejected() {
        check_free_space(Path::new("."), 0.0).expect("no space is needed");

        let error = check_free_space(Path::new("."), 1e12).expect_err("no disk is that large");
        assert!(error.to_string().contains("GB are free"), "{error}");
    }
}
