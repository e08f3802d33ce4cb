//! Runs the job queue and the SQLite database as processes, and kills, pauses, wipes, adds and
//! removes their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use testkit::process::{Process, Spec, loopback};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The limit of each process's heap and stacks.
const MEMORY_LIMIT_MIB: u64 = 96;

#[test]
fn the_examples_are_short() {
    let lines = |text: &str| text.lines().count();
    assert!(lines(include_str!("../../job_queue/replication.rs")) < 30);
    assert!(lines(include_str!("../../sqlite/main.rs")) < 200);
}

#[test]
fn the_job_queue_keeps_each_job_once_while_its_members_change() {
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_job_queue"));
    // A worker that never finishes its job.
    assert_eq!(cluster.ask("b", "push first abandoned"), "1 abandoned");
    assert_eq!(cluster.ask("c", "take"), "1 abandoned");
    let mut pushed = 0;
    cluster.change_members(|cluster, name| {
        pushed += 1;
        // Pushing all earlier jobs again has no effect.
        for job in 1..=pushed {
            assert_eq!(
                cluster.ask(name, &format!("push key{job} job")),
                format!("{} job", job + 1)
            );
        }
    });
    let mut taken = BTreeSet::new();
    for _ in 0..=pushed {
        let job = cluster.ask("d", "take");
        let (id, _) = job.split_once(' ').expect("an id and a job");
        assert_eq!(cluster.ask("c", &format!("finish {id}")), job);
        assert!(taken.insert(job), "a finished job was handed out again");
    }
    assert!(taken.contains("1 abandoned"), "{taken:?}");
    assert_eq!(cluster.ask("b", "count"), format!("0 waiting, 0 taken, {} done", pushed + 1));
}

#[test]
fn a_database_larger_than_memory_survives_while_its_members_change() {
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_sqlite"));
    cluster.ask("a", "create table blobs (id integer primary key, data blob)");
    let blobs = MEMORY_LIMIT_MIB * 5 / 4;
    for id in 0..blobs {
        cluster.ask("b", &format!("insert into blobs values ({id}, zeroblob(1 << 20))"));
    }
    cluster.ask("c", "create table visits (count integer check (count >= 0))");
    cluster.ask("c", "insert into visits values (0)");
    for invalid in
        ["update visits set count = -1", "insert into nowhere values (1)", "delete from raft_rows"]
    {
        let response = Client::new(cluster.address("a")).ask(invalid, TIMEOUT);
        assert!(response.is_some_and(|it| it.starts_with("error")), "{invalid}");
    }
    let mut visits = 0;
    let mut visit = |cluster: &Cluster, name: &str| {
        visits += 1;
        for visit in 1..=visits {
            cluster.ask(name, &format!("key {visit} update visits set count = count + 1"));
        }
        assert_eq!(cluster.ask(name, "select count from visits"), format!("Integer({visits})"));
        let size = cluster.ask(name, "select sum(length(data)) >> 20 from blobs");
        assert_eq!(size, format!("Integer({blobs})"));
    };
    visit(&cluster, "a");
    // Only the last 4 MiB of the log are kept, so new members need the snapshot.
    for _ in 0..20 {
        cluster.ask("a", &format!("delete from visits where '{}' = ''", "x".repeat(250_000)));
    }
    for name in ["a", "b", "c"] {
        cluster.ask(name, "members");
        cluster.ask(name, "snapshot");
    }
    cluster.change_members(visit);
    let snapshots = cluster.directory.path().join("d.sqlite/member/snapshots").read_dir();
    let mut snapshots = snapshots.expect("list snapshots").flatten();
    assert!(snapshots.any(|entry| entry.path().is_dir()), "d has received a snapshot");
}

#[test]
fn a_counter_is_exact_through_kills_and_pauses() {
    count_through_faults(10_000, 4);
}

#[test]
#[ignore = "takes a minute; run by `make test-long`"]
fn a_counter_is_exact_after_100_000_increments() {
    count_through_faults(100_000, 20);
}

/// Half of the clients send plain writes to the node `a`, once each: `a` is paused but never killed,
/// and retries by itself. The others use keys, and move to the next node after a timeout.
fn count_through_faults(increments: u64, faults: u64) {
    const INCREMENT: &str = "update counter set value = value + 1";
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_sqlite"));
    cluster.ask("a", "create table counter (value integer)");
    cluster.ask("a", "insert into counter values (0)");
    let addresses = ["a", "b", "c"].map(|name| cluster.address(name));
    // `allowed` spreads the increments over the faults.
    let [next, allowed, repeated] = [0; 3].map(AtomicU64::new);
    let increment = |uses_keys: bool| {
        let (mut clients, mut node) = (addresses.map(Client::new), 0);
        while let number = next.fetch_add(1, Ordering::Relaxed)
            && number < increments
        {
            until("more increments are allowed", || number < allowed.load(Ordering::Relaxed));
            if !uses_keys {
                assert_eq!(clients[0].ask(INCREMENT, TIMEOUT).as_deref(), Some("ok 1"));
                continue;
            }
            until("an increment succeeds", || {
                node = (node + 1) % clients.len();
                let response = clients[node]
                    .ask(&format!("key {number} {INCREMENT}"), Duration::from_millis(500));
                repeated.fetch_add(u64::from(response.is_none()), Ordering::Relaxed);
                response.as_deref() == Some("ok 1")
            });
        }
    };
    thread::scope(|scope| {
        for client in 0..64 {
            scope.spawn(move || increment(client % 2 == 0));
        }
        let share = increments / faults;
        for fault in 1..=faults {
            let leader = cluster.ask("a", "leader");
            allowed.store(fault * share, Ordering::Relaxed);
            until("the load runs", || next.load(Ordering::Relaxed) > fault * share - share / 2);
            let other = if leader == "b" { "c" } else { "b" };
            let is_paused = leader == "a" || fault % 2 == 0;
            let process = cluster.process(&leader);
            if is_paused { process.pause() } else { process.kill() }.expect("stop the leader");
            until("another node leads", || cluster.ask(other, "leader") != leader);
            let process = cluster.process(&leader);
            if is_paused { process.resume() } else { process.start() }.expect("bring it back");
            println!("{leader} was {}", if is_paused { "paused" } else { "killed" });
        }
    });
    println!("{repeated:?} requests were repeated");
    assert!(repeated.into_inner() > 0, "no fault has hit a request");
    for name in ["a", "b", "c"] {
        assert_eq!(
            cluster.ask(name, "select value from counter"),
            format!("Integer({increments})")
        );
    }
}

struct Cluster {
    nodes: BTreeMap<String, (Ipv4Addr, Process)>,
    program: &'static str,
    directory: TempDir,
}

impl Cluster {
    /// Starts `a`, and lets `b` and `c` join it.
    fn start(program: &'static str) -> Cluster {
        let directory = TempDir::new().expect("create temp dir");
        let mut cluster = Cluster { nodes: BTreeMap::new(), program, directory };
        cluster.launch("a", None);
        cluster.launch("b", Some("a"));
        cluster.launch("c", Some("a"));
        cluster.wait_for_voters("a", "a b c");
        cluster
    }

    fn launch(&mut self, name: &str, join: Option<&str>) {
        let address = self.nodes.get(name).map_or_else(loopback, |(address, _)| *address);
        let join = join.map(|other| format!("{}:2380", self.address(other))).unwrap_or_default();
        let (directory, program) = (self.directory.path(), self.program);
        let script = format!(
            "cd '{}' && ulimit -d {} && exec '{program}' {name} {address}:2379 {address}:2380 {join}",
            directory.display(),
            MEMORY_LIMIT_MIB * 1024,
        );
        let mut process = Process::new(Spec {
            name: name.to_owned(),
            program: "/bin/sh".into(),
            args: vec!["-c".into(), script.into()],
            // Stacks count toward the limit, and the number of threads follows that of the cores.
            env: vec![("TOKIO_WORKER_THREADS".into(), "2".into())],
            log: directory.join(format!("{name}.log")),
        });
        process.start().expect("start a node");
        self.nodes.insert(name.to_owned(), (address, process));
    }

    /// Kills all nodes, wipes `b`, adds `d` and removes `a`. After each step, calls `check` with the
    /// name of a node to ask.
    fn change_members(&mut self, mut check: impl FnMut(&Cluster, &str)) {
        check(self, "a");
        self.nodes.values_mut().for_each(|(_, process)| process.kill().expect("kill a node"));
        self.nodes.values_mut().for_each(|(_, process)| process.start().expect("restart a node"));
        check(self, "c");

        self.process("b").kill().expect("kill b");
        check(self, "a");
        for name in ["b.queue", "b.sqlite"].map(|name| self.directory.path().join(name)) {
            if name.exists() {
                std::fs::remove_dir_all(name).expect("wipe b");
            }
        }
        self.launch("b", Some("c"));
        self.wait_for_voters("b", "a b c");
        check(self, "b");

        self.launch("d", Some("b"));
        self.wait_for_voters("d", "a b c d");
        check(self, "d");

        until("a is removed", || {
            Client::new(self.address("d")).ask("remove a", TIMEOUT);
            self.ask("d", "members") == "b c d"
        });
        self.process("a").wait(TIMEOUT).expect("a removed node exits");
        check(self, "c");
    }

    fn address(&self, name: &str) -> Ipv4Addr {
        self.nodes[name].0
    }

    fn process(&mut self, name: &str) -> &mut Process {
        &mut self.nodes.get_mut(name).expect("the node exists").1
    }

    /// Repeats a request until it succeeds, and returns the response without its `ok`.
    fn ask(&self, name: &str, request: &str) -> String {
        let (mut client, began) = (Client::new(self.address(name)), Instant::now());
        loop {
            let response = client.ask(request, TIMEOUT);
            if let Some(text) = response.as_ref().and_then(|it| it.strip_prefix("ok ")) {
                return text.to_owned();
            }
            let log = self.nodes[name].1.log_end();
            assert!(began.elapsed() < TIMEOUT, "{name}: {request}: {response:?}\n{log}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn wait_for_voters(&self, name: &str, voters: &str) {
        until(voters, || self.ask(name, "members") == voters);
    }
}

/// A connection that is opened on demand.
struct Client(Ipv4Addr, Option<BufReader<TcpStream>>);

impl Client {
    fn new(address: Ipv4Addr) -> Client {
        Client(address, None)
    }

    /// The response; `None` if the connection fails or there is none in time.
    fn ask(&mut self, request: &str, timeout: Duration) -> Option<String> {
        let connect = || TcpStream::connect((self.0, 2379)).ok().map(BufReader::new);
        let (mut stream, mut line) = (self.1.take().or_else(connect)?, String::new());
        stream.get_ref().set_read_timeout(Some(timeout)).ok()?;
        stream.get_mut().write_all(format!("{request}\n").as_bytes()).ok()?;
        stream.read_line(&mut line).ok()?;
        let response = line.strip_suffix('\n')?.to_owned();
        self.1 = Some(stream);
        Some(response)
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_true() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(POLL_INTERVAL);
    }
}
