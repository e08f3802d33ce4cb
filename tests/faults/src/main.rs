//! The fault matrix: runs Balsa and etcd through the same faults of disks, links and CPUs, and
//! through routine operations. It compares what their clients notice (docs/faults.md). It needs
//! Linux and root.
//!
//! ```text
//!                ┌─ host: a network and a mount namespace ─┐
//!   kubebench ───┼─ veth ──▶ member ── tun ────────────────┼──▶ router ──▶ the other hosts
//!                │             └────── ext4 ── loop ───────┼──▶ volume
//!                └─────────────────────────────────────────┘
//! ```
//!
//! `rows` lists the faults. For each row and server, this program starts a copy of itself in new
//! namespaces, so that the kernel removes everything when the copy ends. The copy performs a `run`,
//! and prints its `outcome`. Only one cluster runs at a time. `verdict` checks Balsa's outcome
//! against the `bounds` and compares it with etcd's, and `report` writes the page. `checks`
//! compares the health checks with what the clients saw.

mod bounds;
mod checks;
mod dns;
mod host;
mod machine;
mod operator;
mod outcome;
mod quota;
mod report;
mod router;
mod rows;
mod run;
mod verdict;
mod volume;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs};

use clap::Parser;

use checks::Comparison;
use outcome::Outcome;
use report::Record;
use rows::Row;

/// Errors are only printed.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A run that takes longer than this is killed.
const RUN_TIMEOUT: &str = "600s";
/// The load needs a small part of two cores. If the machine is busier than this, a lack of CPU time
/// may have delayed the calls, so the row is not published.
const MAX_BUSY_PERCENT: u64 = 50;

/// Runs Balsa and etcd through the same faults, and fails if Balsa exceeds a bound
#[derive(Debug, Parser)]
struct Cli {
    /// The rows to run, such as mtu-leader or seed-7; all fixed rows by default
    #[arg(value_parser = Row::by_name)]
    rows: Vec<Row>,
    /// The path of the balsa binary, with kvctl beside it
    #[arg(long, value_name = "PATH")]
    balsa: PathBuf,
    /// The directory with etcd and kubebench
    #[arg(long, value_name = "DIR")]
    tools: PathBuf,
    /// Keep the logs of the members, and the calls of the clients, below this directory
    #[arg(long, value_name = "DIR")]
    logs: PathBuf,
    /// Record the results of the fixed rows, and write them to this page
    #[arg(long, value_name = "PATH", requires = "build")]
    page: Option<PathBuf>,
    /// How the page describes the build of Balsa
    #[arg(long, value_name = "TEXT")]
    build: Option<String>,
    /// Only check Balsa's bounds, which takes half as long
    #[arg(long, conflicts_with = "page")]
    without_etcd: bool,
    /// Makes this process the copy that runs the first row on this server.
    #[arg(long, hide = true)]
    run_on: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match &cli.run_on {
        Some(server) => cli.run_here(server),
        None => cli.compare_all(),
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

impl Cli {
    fn compare_all(&self) -> Result<ExitCode> {
        shell("unshare --mount --net true; test -w /dev/fuse -a -w /dev/net/tun").map_err(
            |error| format!("the fault matrix needs root, FUSE and tun devices: {error}"),
        )?;

        let rows = if self.rows.is_empty() { rows::fixed() } else { self.rows.clone() };
        let mut failures = Vec::new();
        for row in &rows {
            let found = self.compare(row).unwrap_or_else(|error| vec![error.to_string()]);
            failures.extend(found.iter().map(|what| format!("{}: {what}", row.name)));
        }

        failures.iter().for_each(|failure| println!("FAILED {failure}"));
        println!("The logs are in {}.", self.logs.display());
        Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Runs a row on one server after the other, and publishes it. Returns why it has failed.
    fn compare(&self, row: &Row) -> Result<Vec<String>> {
        let Row { name, members, faults, kill, value_bytes, .. } = row;
        match row.bound() {
            Some(_) => println!("{name}"),
            None => println!("{name}: {members} voters, {faults:?}, {kill:?}, {value_bytes} bytes"),
        }
        let run = |name, server: &Path| {
            let outcome = self.run_in_namespaces(row, name, server);
            outcome.inspect(|outcome| println!("  {name:5}  {}", report::describe(outcome)))
        };
        let balsa = run("balsa", &self.balsa)?;
        let Comparison { had_to_fail, had_to_pass, .. } = balsa.checks;
        println!("  checks {had_to_fail} had to fail, {had_to_pass} had to pass");
        let etcd =
            (!self.without_etcd).then(|| run("etcd", &self.tools.join("etcd"))).transpose()?;

        let mut failures = verdict::failures(row, &balsa, etcd.as_ref());
        if let (Some(page), Some(build), Some(etcd)) = (&self.page, &self.build, etcd) {
            if balsa.busy_percent.max(etcd.busy_percent) > MAX_BUSY_PERCENT {
                failures.push("the machine was too busy, so the row is not published".to_owned());
            } else {
                let conditions = self.conditions(build)?;
                report::publish(Record { row: name.clone(), conditions, balsa, etcd }, page)?;
            }
        }
        failures.iter().for_each(|failure| println!("  failed: {failure}"));
        Ok(failures)
    }

    fn conditions(&self, build: &str) -> Result<String> {
        let output = stdout_of(Command::new(self.tools.join("etcd")).arg("--version"))?;
        let output = String::from_utf8(output)?;
        let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
        let version = version.ok_or("etcd does not print its version")?;
        Ok(format!("Balsa at {build}; etcd {version}; {}", machine::description()?))
    }

    fn run_in_namespaces(&self, row: &Row, name: &str, server: &Path) -> Result<Outcome> {
        let logs = self.logs.join(&row.name).join(name);
        if logs.exists() {
            fs::remove_dir_all(&logs)?;
        }
        let scratch = tempfile::tempdir()?;

        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", RUN_TIMEOUT, "unshare", "--mount", "--net", "--pid"]);
        command.args(["--kill-child", "--mount-proc"]).arg(env::current_exe()?).arg(&row.name);
        command.arg("--balsa").arg(&self.balsa).arg("--tools").arg(&self.tools);
        command.arg("--logs").arg(&logs).arg("--run-on").arg(server).env("TMPDIR", scratch.path());
        let output = stdout_of(&mut command).map_err(|error| format!("{name}: {error}"))?;
        Ok(serde_json::from_slice(&output)?)
    }

    #[tokio::main(worker_threads = 1)]
    async fn run_here(&self, server: &Path) -> Result<ExitCode> {
        let row = self.rows.first().ok_or("no row is named")?;
        let kvctl = self.balsa.with_file_name("kvctl");
        let outcome =
            run::run(row, server, &kvctl, &self.tools.join("kubebench"), &self.logs).await?;
        println!("{}", serde_json::to_string(&outcome)?);
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs a script, which ends at its first failed command.
fn shell(script: &str) -> Result<()> {
    stdout_of(Command::new("sh").args(["-ec", script]))
        .map_err(|error| format!("`{script}`: {error}"))?;
    Ok(())
}

fn stdout_of(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output()?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{} ({})", errors.trim(), output.status).into());
    }
    Ok(output.stdout)
}
