//! `kvbench`, the load generator.
//!
//! Exit codes: 0 if the load ran and no call failed; 1 if calls failed or a bound was missed; 2 if
//! the load could not run.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bench::compare::{self, Comparison, Server};
use bench::load::{self, Client, Limit, LoadError, Measurement, Operation, Order, Plan};
use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use tokio::runtime::{Builder, Runtime};

/// Benchmarks an etcd-compatible cluster, or compares Balsa with etcd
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
    /// Start Balsa and etcd in turn, run the same loads on both, and show the ratios
    Compare(CompareArgs),
}

fn main() -> ExitCode {
    Cli::parse().run()
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("limit").required(true).args(["total", "duration"])))]
struct LoadArgs {
    /// The nodes, as host:port; clients are spread across them
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// The client library whose use of connections and packets to imitate
    #[arg(long, value_enum, default_value_t = Client::Go)]
    client: Client,
    /// The number of concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 1)]
    clients: usize,
    /// The number of clients per connection; has no effect with --client rust
    #[arg(long, default_value_t = 20)]
    clients_per_connection: usize,
    /// Stop after this many calls
    #[arg(long)]
    total: Option<u64>,
    /// Stop after this many seconds
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    duration: Option<Duration>,
    /// The number of distinct keys
    #[arg(long, default_value_t = 10_000)]
    key_space: u64,
    /// The order in which keys are used
    #[arg(long, value_enum, default_value_t = KeyOrder::Random)]
    order: KeyOrder,
    /// The key size in bytes
    #[arg(long, default_value_t = 8)]
    key_size: usize,
    /// The value size in bytes
    #[arg(long, default_value_t = 256)]
    val_size: usize,
    /// The timeout of each call, in seconds
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "10")]
    timeout: Duration,
    /// Report the CPU time per call of these processes
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

#[derive(Args, Debug)]
struct GetArgs {
    #[command(flatten)]
    load: LoadArgs,
    /// Linearizable (l) or serializable (s) reads, as in etcdctl
    #[arg(long, value_enum, default_value_t = Consistency::L)]
    consistency: Consistency,
}

#[derive(Args, Debug)]
struct CompareArgs {
    /// The path of the balsa binary
    #[arg(long, value_name = "PATH")]
    balsa: PathBuf,
    /// The path of the etcd binary
    #[arg(long, value_name = "PATH")]
    etcd: PathBuf,
    /// The path of etcd's benchmark tool, to add its loads to the table
    #[arg(long, value_name = "PATH")]
    benchmark: Option<PathBuf>,
    /// The number of nodes per cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// The number of rounds; each runs Balsa, etcd, etcd and Balsa, in that order
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=100))]
    rounds: u8,
    /// The duration of each load in seconds; the loads of benchmark make 60,000 calls instead
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, default_value = "5")]
    duration: Duration,
    /// The directory for the nodes' temporary data; must be on a disk, not on tmpfs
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
            Err(error) => return fail(&format!("cannot start the runtime: {error}")),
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
            balsa: Server { name: "Balsa", path: self.balsa },
            etcd: Server { name: "etcd", path: self.etcd },
            benchmark: self.benchmark,
            nodes: self.nodes.into(),
            rounds: self.rounds,
            duration: self.duration,
            directory: self.data_dir,
        }
    }
}

/// The load runs on a single thread. If the nodes are on the same machine, a second thread would
/// take CPU time from them.
fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let number: f64 = text.parse().map_err(|error| format!("{error}"))?;
    match Duration::try_from_secs_f64(number) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        Ok(_) => Err("must be greater than 0".into()),
        Err(error) => Err(error.to_string()),
    }
}

fn report(outcome: Result<Measurement, LoadError>) -> ExitCode {
    match outcome {
        Ok(measurement) => finish(&measurement.to_string(), measurement.errors == 0),
        Err(error) => fail(&error.to_string()),
    }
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
    fn the_arguments_of_a_put_become_a_plan() {
        let line = "put --endpoints http://a:1,b:2 --clients 3 --total 9 --val-size 4 --pids 7,8";
        let Command::Put(args) = parse(line).expect("parse arguments").command else {
            panic!("expected a put")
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
        let Command::Get(args) = parse(line).expect("parse arguments").command else {
            panic!("expected a get")
        };
        assert!(matches!(args.consistency, Consistency::S));
        let plan = args.load.plan(Operation::Get { serializable: true });
        assert_eq!(plan.limit, Limit::Time(Duration::from_millis(500)));
        assert_eq!(plan.client, Client::Rust);
    }

    #[test]
    fn wrong_arguments_are_rejected() {
        assert!(parse("put").expect_err("no limit").contains("required"));
        assert!(parse("put --total 1 --duration 1").is_err());
        assert!(parse("put --duration 0").expect_err("zero duration").contains("than 0"));
        assert!(parse("put --duration -1").is_err());
        assert!(parse("put --total 1 --client c").expect_err("no such client").contains("rust"));
        assert!(parse("compare --balsa a").expect_err("no etcd").contains("--etcd"));
    }
}
