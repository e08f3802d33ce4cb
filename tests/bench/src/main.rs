//! `kvbench`, which runs the benchmarks.
//!
//! Exit codes: 0 if the load ran and no call failed; 1 if calls failed or a bound was missed; 2 if
//! the load could not run.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use balsa_bench::compare::{self, Comparison, Selection};
use balsa_bench::engine::{BoxError, Mode, balsa};
use clap::{Args, Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

/// Compares Balsa with etcd, or measures the Raft engine
#[derive(Debug, Parser)]
#[command(name = "kvbench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the same loads of real clients on Balsa and etcd in turn, and show the ratios
    Compare(CompareArgs),
    /// Write the summary, the tables and the charts again from performance.jsonl, without measuring
    Report {
        /// The directory with those files
        directory: PathBuf,
    },
    /// Measure the Raft engine alone: three nodes in this process, and commands of 16 bytes
    Engine(EngineArgs),
}

fn main() -> ExitCode {
    Cli::parse().run()
}

#[derive(Args, Debug)]
struct CompareArgs {
    /// The path of the balsa binary
    #[arg(long, value_name = "PATH")]
    balsa: PathBuf,
    /// The path of the etcd binary
    #[arg(long, value_name = "PATH")]
    etcd: PathBuf,
    /// Compare with this earlier balsa binary instead of etcd; no CPU time may be 15 % higher
    #[arg(long, value_name = "PATH", conflicts_with = "report")]
    earlier: Option<PathBuf>,
    /// The path of the bare-server binary, with which small requests are also compared
    #[arg(long, value_name = "PATH", default_value_os_t = beside_this_program("bare-server"))]
    bare_server: PathBuf,
    /// The directory with the clients: kubebench, benchmark, etcdctl and etcdutl
    #[arg(long, value_name = "DIR")]
    clients: PathBuf,
    /// The groups or single loads to run, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "kubernetes,100kb,small,everyday,large,aged,replicas,tools")]
    loads: Vec<Selection>,
    /// The number of rounds; each runs every load once on Balsa and once on etcd
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100))]
    rounds: u8,
    /// A factor from 0.01 to 10 for the numbers of keys and requests, and for durations
    #[arg(long, default_value_t = 1.0, value_parser = parse_scale)]
    scale: f64,
    /// How the balsa binary was built, for the report: its commit, profile and RocksDB
    #[arg(long, value_name = "TEXT", default_value = "unknown build")]
    build: String,
    /// Update performance.md, performance-tables.md, performance.jsonl and images/ in this
    /// directory; loads that do not run keep their results
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// The directory for the nodes' temporary data; must be on a disk, not on tmpfs
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_dir: PathBuf,
    /// Exit with code 1 after a regression: a missed bound, a failed request or a missed event
    #[arg(long)]
    check: bool,
}

#[derive(Args, Debug)]
struct EngineArgs {
    /// How the nodes store and exchange entries
    #[arg(long, value_enum, value_delimiter = ',', default_value = "memory,durable")]
    modes: Vec<Mode>,
    /// The numbers of concurrent clients, each with one write in flight
    #[arg(long, value_delimiter = ',', default_value = "1,64,256,4096")]
    clients: Vec<u32>,
    #[command(flatten)]
    options: balsa::Options,
    /// The duration of each measurement in seconds
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "3")]
    duration: Duration,
}

impl Cli {
    /// Runs the command and prints the result.
    fn run(self) -> ExitCode {
        let runtime = match runtime() {
            Ok(runtime) => runtime,
            Err(error) => return fail(&format!("cannot start the runtime: {error}")),
        };

        match self.command {
            Command::Compare(args) => runtime.block_on(args.run()),
            Command::Report { directory } => match compare::rewrite_report(&directory) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => fail(&error.to_string()),
            },
            Command::Engine(args) => match args.run() {
                Ok(table) => finish(&table, true),
                Err(error) => fail(&error.to_string()),
            },
        }
    }
}

impl EngineArgs {
    /// Returns a Markdown table. The clients run on all cores, as in a program with `tokio::main`.
    fn run(&self) -> Result<String, BoxError> {
        let runtime = Runtime::new()?;
        let mut table = "| mode | clients | writes/s |\n|---|---|---|".to_owned();
        for &mode in &self.modes {
            for &clients in &self.clients {
                let run = balsa::run(mode, self.options, clients, self.duration);
                let rate = runtime.block_on(run)?;
                table += &format!("\n| {mode:?} | {clients} | {rate:.0} |").to_lowercase();
            }
        }
        Ok(table)
    }
}

impl CompareArgs {
    async fn run(self) -> ExitCode {
        let comparison = Comparison {
            balsa: self.balsa,
            etcd: self.etcd,
            earlier: self.earlier,
            bare_server: self.bare_server,
            clients: self.clients,
            loads: self.loads,
            rounds: self.rounds,
            scale: self.scale,
            build: self.build,
            directory: self.data_dir,
            report: self.report,
        };

        let outcome = match compare::run(&comparison, |line| eprintln!("{line}")).await {
            Ok(outcome) => outcome,
            Err(error) => return fail(&error.to_string()),
        };

        let is_success = !self.check || outcome.results.failures().is_empty();
        let code = finish(&compare::summary(&outcome.results), is_success);
        if outcome.errors.is_empty() { code } else { fail(&outcome.errors.join("\n")) }
    }
}

/// A second thread would take CPU time from the nodes.
fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn beside_this_program(name: &str) -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name(name)
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|error| format!("{error}"))?;
    match Duration::try_from_secs_f64(number) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        Ok(_) => Err("must be greater than 0".into()),
        Err(error) => Err(error.to_string()),
    }
}

fn parse_scale(text: &str) -> Result<f64, String> {
    let scale: f64 = text.parse().map_err(|error| format!("{error}"))?;
    if (0.01..=10.0).contains(&scale) { Ok(scale) } else { Err("must be from 0.01 to 10".into()) }
}

/// Prints the result. The exit code is 0 on success and 1 otherwise.
fn finish(text: &str, is_success: bool) -> ExitCode {
    match writeln!(io::stdout().lock(), "{text}") {
        Ok(()) if is_success => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(1),
        Err(error) => fail(&format!("cannot write the output: {error}")),
    }
}

fn fail(message: &str) -> ExitCode {
    eprintln!("kvbench: {message}");
    ExitCode::from(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, String> {
        let words = std::iter::once("kvbench").chain(line.split_whitespace());
        Cli::try_parse_from(words).map_err(|error| error.to_string())
    }

    #[test]
    fn a_comparison_runs_all_loads_unless_some_are_selected() {
        let loads = |flags: &str| {
            let line = format!("compare --balsa a --etcd b --clients c {flags}");
            let Command::Compare(args) = parse(&line).expect("parse arguments").command else {
                panic!("expected a comparison")
            };
            args.loads
        };
        assert_eq!(
            loads(""),
            [
                Selection::Kubernetes,
                Selection::Pods100Kb,
                Selection::Small,
                Selection::Everyday,
                Selection::Large,
                Selection::Aged,
                Selection::Replicas,
                Selection::Tools
            ]
        );
        assert_eq!(loads("--loads 1gb,fixed-rate"), [Selection::Gigabyte, Selection::FixedRate]);
    }

    #[test]
    fn wrong_arguments_are_rejected() {
        assert!(parse("engine --duration 0").expect_err("zero duration").contains("than 0"));
        assert!(parse("engine --duration -1").is_err());
        assert!(parse("compare --balsa a").expect_err("no etcd").contains("--etcd"));
        assert!(parse("compare --scale NaN").expect_err("no number").contains("from 0.01 to 10"));
    }
}
