//! Measures the CPU time that `balsa-client` and `etcd-client` take for the same calls.
//!
//! Both run in this process, one after the other, against one `balsa` on loopback. The writes that
//! cause watch events come from another process, so they do not count.

use std::error::Error;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use balsa_client::kv::{KeyRange, Watch};
use balsa_testkit::ports;
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};
use tokio::process::Command;
use tokio::task::JoinSet;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const WATCHED_KEY: &str = "watched";

#[derive(Parser)]
struct Args {
    /// The server.
    #[arg(long, required_unless_present = "write_to")]
    balsa: Option<PathBuf>,
    /// How often each load runs. The table has the medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Runs only the loads whose name contains this.
    #[arg(long, default_value = "")]
    loads: String,
    /// Only writes the watched key at this endpoint, `--puts` times.
    #[arg(long, hide = true)]
    write_to: Option<String>,
    #[arg(long, hide = true, default_value_t = 0)]
    puts: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Call {
    Put,
    Get,
    Event,
}

struct Load {
    name: &'static str,
    call: Call,
    /// The number of concurrent callers, or of watches.
    tasks: usize,
    calls_per_task: usize,
    value_bytes: usize,
}

const fn load(name: &'static str, call: Call, tasks: usize, calls: usize, bytes: usize) -> Load {
    Load { name, call, tasks, calls_per_task: calls / tasks, value_bytes: bytes }
}

const LOADS: [Load; 8] = [
    load("puts, 1 caller", Call::Put, 1, 5_000, 256),
    load("puts, 64 callers", Call::Put, 64, 64_000, 256),
    load("puts of 100 KB, 8 callers", Call::Put, 8, 1_600, 100_000),
    load("gets, 1 caller", Call::Get, 1, 20_000, 256),
    load("gets, 64 callers", Call::Get, 64, 64_000, 256),
    load("gets of 100 KB, 8 callers", Call::Get, 8, 8_000, 100_000),
    load("events, 1 watch", Call::Event, 1, 5_000, 256),
    load("events, 100 watches", Call::Event, 100, 200_000, 256),
];

#[derive(Clone)]
enum Client {
    Balsa(balsa_client::Client),
    Etcd(Box<etcd_client::Client>),
}

enum Events {
    Balsa(Watch),
    Etcd(Box<etcd_client::WatchStream>),
}

impl Client {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Outcome {
        match self {
            Client::Balsa(client) => drop(client.put(key, value).await?),
            Client::Etcd(client) => drop(client.put(key, value, None).await?),
        }
        Ok(())
    }

    /// Returns the length of the value.
    async fn get(&mut self, key: String) -> Outcome<Option<usize>> {
        Ok(match self {
            Client::Balsa(client) => client.get(key).await?.map(|kv| kv.value.len()),
            Client::Etcd(client) => {
                client.get(key, None).await?.kvs().first().map(|kv| kv.value().len())
            }
        })
    }

    /// Returns once the watch has started.
    async fn watch(&mut self) -> Outcome<Events> {
        match self {
            Client::Balsa(client) => {
                let watch = client.watch(KeyRange::single(WATCHED_KEY))?;
                client.read_barrier().await?;
                Ok(Events::Balsa(watch))
            }
            Client::Etcd(client) => {
                let mut stream = client.watch(WATCHED_KEY, None).await?;
                stream.message().await?.filter(|first| first.created()).ok_or("no watch")?;
                Ok(Events::Etcd(Box::new(stream)))
            }
        }
    }
}

impl Events {
    async fn receive(mut self, count: usize) -> Outcome {
        let mut received = 0;
        while received < count {
            received += match &mut self {
                Events::Balsa(watch) => {
                    watch.next().await.ok_or("the watch has ended")?.map(|_| 1)?
                }
                Events::Etcd(stream) => {
                    stream.message().await?.ok_or("the watch has ended")?.events().len()
                }
            };
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Outcome {
    let args = Args::parse();
    if let Some(endpoint) = args.write_to {
        let client = balsa_client::Client::connect([endpoint]).await?;
        for _ in 0..args.puts {
            client.put(WATCHED_KEY, vec![b'v'; 256]).await?;
        }
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let [endpoint, peer] = [(); 2].map(|()| format!("http://{}", ports::address()));
    let mut server = Command::new(args.balsa.ok_or("--balsa is missing")?)
        .args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint])
        .args(["--listen-peer-urls", &peer])
        .current_dir(directory.path())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let clients = [
        Client::Balsa(balsa_client::Client::connect([&endpoint]).await?),
        Client::Etcd(Box::new(etcd_client::Client::connect([&endpoint], None).await?)),
    ];

    println!("| Load | `balsa-client` | `etcd-client` | Ratio |\n|---|--:|--:|--:|");
    for load in LOADS.iter().filter(|load| load.name.contains(&args.loads)) {
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..usize::from(args.rounds) {
            // Each client goes first in every second round.
            for which in [round % 2, 1 - round % 2] {
                times[which].push(measure(clients[which].clone(), load, &endpoint).await?);
            }
        }

        let [balsa, etcd] = times.map(|mut times| {
            times.sort();
            times[times.len() / 2].as_secs_f64() * 1e6 / (load.tasks * load.calls_per_task) as f64
        });
        println!("| {} | {balsa:.1} µs | {etcd:.1} µs | {:.2} |", load.name, balsa / etcd);
    }
    Ok(server.kill().await?)
}

/// Runs a load, and returns the CPU time of this process for it.
async fn measure(mut client: Client, load: &'static Load, endpoint: &str) -> Outcome<Duration> {
    let value = || vec![b'v'; load.value_bytes];
    let mut watches = Vec::new();
    for task in 0..load.tasks {
        match load.call {
            Call::Event => watches.push(client.watch().await?),
            Call::Put | Call::Get => client.put(format!("key/{task}"), value()).await?,
        }
    }

    let before = cpu_time();
    let mut tasks = JoinSet::new();
    if load.call == Call::Event {
        for watch in watches {
            tasks.spawn(watch.receive(load.calls_per_task));
        }
        let puts = load.calls_per_task.to_string();
        let mut writer = Command::new(std::env::current_exe()?);
        if !writer.args(["--write-to", endpoint, "--puts", &puts]).status().await?.success() {
            return Err("the writer has failed".into());
        }
    } else {
        for task in 0..load.tasks {
            let mut client = client.clone();
            tasks.spawn(async move {
                for _ in 0..load.calls_per_task {
                    let key = format!("key/{task}");
                    if load.call == Call::Put {
                        client.put(key, value()).await?;
                    } else if client.get(key).await? != Some(load.value_bytes) {
                        return Err("a get has returned another value".into());
                    }
                }
                Ok(())
            });
        }
    }

    tasks.join_all().await.into_iter().collect::<Outcome>()?;
    Ok(cpu_time() - before)
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(time).expect("CPU time is not negative")
}
