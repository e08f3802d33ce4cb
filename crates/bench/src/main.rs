//! `kvbench`, the load generator.
//!
//! Exit codes: 0, the load ran and no call failed; 1, calls failed or a bound is not met; 2, the
//! load could not run.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bench::compare::{self, Comparison, Program};
use bench::load::{self, Client, Limit, LoadError, Measure, Operation, Order, Plan};
use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use tokio::runtime::{Builder, Runtime};

/// Puts load on an etcd-compatible cluster, and compares two of them
#[derive(Debug, Parser)]
#[command(name = "kvbench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write keys
    Put(LoadArgs),
    /// Read keys
    Get(GetArgs),
    /// Start Balsa and etcd in turn, put the same load on both, and show the ratios
    Compare(CompareArgs),
}

fn main() -> ExitCode {
    Cli::parse().run()
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("limit").required(true).args(["total", "duration"])))]
struct LoadArgs {
    /// The nodes, as host:port; the clients are distributed among them
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Whose use of connections and packets the clients have
    #[arg(long, value_enum, default_value_t = Client::Go)]
    client: Client,
    /// How many clients; each sends its next request after the answer to the last one
    #[arg(long, default_value_t = 1)]
    clients: usize,
    /// How many clients share a connection; has no effect with --client rust
    #[arg(long, default_value_t = 20)]
    clients_per_connection: usize,
    /// End after this many calls
    #[arg(long)]
    total: Option<u64>,
    /// End after this many seconds
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    duration: Option<Duration>,
    /// How many different keys
    #[arg(long, default_value_t = 10_000)]
    key_space: u64,
    /// In which order the keys are used
    #[arg(long, value_enum, default_value_t = KeyOrder::Random)]
    order: KeyOrder,
    /// The length of a key in bytes
    #[arg(long, default_value_t = 8)]
    key_size: usize,
    /// The length of a value in bytes
    #[arg(long, default_value_t = 256)]
    val_size: usize,
    /// How many seconds a call may take
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "10")]
    timeout: Duration,
    /// Processes whose CPU time per call is shown
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

#[derive(Args, Debug)]
struct GetArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Linearizable reads (l) or serializable ones (s), as etcdctl calls them
    #[arg(long, value_enum, default_value_t = Consistency::L)]
    consistency: Consistency,
}

#[derive(Args, Debug)]
struct CompareArgs {
    /// The path of the program balsa
    #[arg(long, value_name = "PATH")]
    balsa: PathBuf,
    /// The path of the program etcd
    #[arg(long, value_name = "PATH")]
    etcd: PathBuf,
    /// The path of etcd's own load tool, benchmark; its loads are then added to the table
    #[arg(long, value_name = "PATH")]
    benchmark: Option<PathBuf>,
    /// How many nodes each has
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// How many rounds; each measures Balsa, etcd, etcd and Balsa, in this order
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100))]
    rounds: u8,
    /// How many seconds each load lasts, except those of benchmark, which has 60,000 calls
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "5")]
    duration: Duration,
    /// The directory for the nodes' temporary data; must be on a disk, not in memory
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    data_dir: PathBuf,
    /// Exit with code 1 if a bound is not met
    #[arg(long)]
    check: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyOrder {
    Sequential,
    Random,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Consistency {
    L,
    S,
}

impl Cli {
    /// Runs the command and prints the result.
    fn run(self) -> ExitCode {
        let runtime = match runtime() {
            Ok(runtime) => runtime,
            Err(error) => return fail(&format!("the threads cannot be started: {error}")),
        };
        match self.command {
            Command::Put(args) => report(runtime.block_on(load::run(&args.plan(Operation::Put)))),
            Command::Get(args) => {
                let serializable = matches!(args.consistency, Consistency::S);
                let plan = args.load.plan(Operation::Get { serializable });
                report(runtime.block_on(load::run(&plan)))
            }
            Command::Compare(args) => {
                let check = args.check;
                let comparison = args.comparison();
                let progress = |line: &str| eprintln!("{line}");
                match runtime.block_on(compare::run(&comparison, progress)) {
                    Ok(table) => {
                        let meets_bounds = table.failures() == 0;
                        finish(&table.to_string(), meets_bounds || !check)
                    }
                    Err(error) => fail(&error.to_string()),
                }
            }
        }
    }
}

impl LoadArgs {
    fn plan(&self, operation: Operation) -> Plan {
        let limit = match (self.total, self.duration) {
            (Some(total), _) => Limit::Calls(total),
            (None, duration) => Limit::Time(duration.unwrap_or_default()),
        };
        let without_scheme = |endpoint: &String| endpoint.trim_start_matches("http://").to_owned();
        Plan {
            operation,
            endpoints: self.endpoints.iter().map(without_scheme).collect(),
            client: self.client,
            clients: self.clients,
            clients_per_connection: self.clients_per_connection,
            limit,
            keys: self.key_space,
            order: match self.order {
                KeyOrder::Sequential => Order::Sequential,
                KeyOrder::Random => Order::Random,
            },
            key_size: self.key_size,
            value_size: self.val_size,
            call_timeout: self.timeout,
            pids: self.pids.clone(),
        }
    }
}

impl CompareArgs {
    fn comparison(self) -> Comparison {
        Comparison {
            balsa: Program { name: "Balsa", path: self.balsa },
            etcd: Program { name: "etcd", path: self.etcd },
            benchmark: self.benchmark,
            nodes: self.nodes.into(),
            rounds: self.rounds,
            duration: self.duration,
            directory: self.data_dir,
        }
    }
}

/// One thread runs the whole load. On a machine that also runs the nodes, a second thread would
/// take CPU time from them.
fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|error| format!("{error}"))?;
    match Duration::try_from_secs_f64(number) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        Ok(_) => Err("must be more than 0".into()),
        Err(error) => Err(error.to_string()),
    }
}

fn report(outcome: Result<Measure, LoadError>) -> ExitCode {
    match outcome {
        Ok(measure) => finish(&measure.to_string(), measure.errors == 0),
        Err(error) => fail(&error.to_string()),
    }
}

/// Prints the result. The exit code is 0 on success and 1 otherwise.
fn finish(text: &str, is_success: bool) -> ExitCode {
    match writeln!(io::stdout().lock(), "{text}") {
        Ok(()) if is_success => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(1),
        Err(error) => fail(&format!("the output cannot be written: {error}")),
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
    fn the_arguments_of_a_put_become_a_plan() {
        let line = "put --endpoints http://a:1,b:2 --clients 3 --total 9 --val-size 4 --pids 7,8";
        let Command::Put(args) = parse(line).expect("is understood").command else {
            panic!("is a put")
        };
        let plan = args.plan(Operation::Put);
        assert_eq!(plan.endpoints, ["a:1", "b:2"]);
        assert_eq!((plan.clients, plan.limit, plan.value_size), (3, Limit::Calls(9), 4));
        assert_eq!((plan.key_size, plan.pids), (8, vec![7, 8]));
        assert_eq!(plan.client, Client::Go);
    }

    #[test]
    fn a_get_takes_a_duration_a_consistency_and_a_client() {
        let line = "get --duration 0.5 --consistency s --client rust";
        let Command::Get(args) = parse(line).expect("is understood").command else {
            panic!("is a get")
        };
        assert!(matches!(args.consistency, Consistency::S));
        let plan = args.load.plan(Operation::Get { serializable: true });
        assert_eq!(plan.limit, Limit::Time(Duration::from_millis(500)));
        assert_eq!(plan.client, Client::Rust);
    }

    #[test]
    fn wrong_arguments_are_rejected() {
        assert!(parse("put").expect_err("has no end").contains("required"));
        assert!(parse("put --total 1 --duration 1").is_err());
        assert!(parse("put --duration 0").expect_err("no time").contains("more than 0"));
        assert!(parse("put --duration -1").is_err());
        assert!(parse("put --total 1 --client c").expect_err("no such client").contains("rust"));
        assert!(parse("compare --balsa a").expect_err("no etcd").contains("--etcd"));
    }
}
