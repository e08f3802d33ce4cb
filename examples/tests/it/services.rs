//! Runs the job queue and the SQLite database as processes, and kills, pauses, wipes, adds and
//! removes their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use balsa_testkit::ports;
use balsa_testkit::process::{Process, Spec, peak_memory};
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};
use tempfile::TempDir;

#[test]
fn the_job_queue_keeps_each_job_once_while_its_members_change() {
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_job_queue"));
    // A worker that never finishes its job.
    assert_eq!(cluster.ask("b", "push first abandoned"), "1 abandoned");
    assert_eq!(cluster.ask("c", "take 1"), "1 abandoned");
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
        let job = cluster.ask("d", "take 10");
        let (id, _) = job.split_once(' ').expect("an id and a job");
        assert_eq!(cluster.ask("c", &format!("finish {id}")), job);
        assert!(taken.insert(job), "a finished job was handed out again");
    }
    assert!(taken.contains("1 abandoned"), "{taken:?}");
    assert_eq!(
        cluster.ask("b", "count"),
        format!("0 waiting, 0 taken, {} done, 0 cancelled", pushed + 1)
    );
}

#[test]
fn a_database_survives_while_its_members_change() {
    change_members_of_database(2, None);
}

// The peak memory is read from /proc.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "takes half a minute; run by `make test-long`"]
fn a_database_larger_than_memory_survives_while_its_members_change() {
    change_members_of_database(120, Some(96));
}

/// Each blob has 1 MiB.
fn change_members_of_database(blobs: u64, memory_limit_mib: Option<u64>) {
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_sqlite"));
    cluster.ask("a", "create table blobs (id integer primary key, data blob)");
    for id in 0..blobs {
        cluster.ask("b", &format!("insert into blobs values ({id}, zeroblob(1 << 20))"));
    }
    cluster.ask("c", "create table visits (count integer check (count >= 0))");
    cluster.ask("c", "insert into visits values (0)");
    for invalid in
        ["update visits set count = -1", "insert into nowhere values (1)", "delete from raft_rows"]
    {
        let response = Client::new(cluster.address("a")).ask(invalid, STEP_TIMEOUT);
        assert!(response.is_some_and(|line| line.starts_with("error")), "{invalid}");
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
        if let Some(limit_mib) = memory_limit_mib {
            for pid in cluster.nodes.values().filter_map(|node| node.process.pid()) {
                let peak_mib = peak_memory(pid) >> 20;
                assert!(peak_mib < limit_mib, "a node has used {peak_mib} MiB");
            }
        }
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
fn an_existing_database_grows_to_three_nodes_and_is_restored_into_a_new_cluster() {
    const WITHDRAW: &str = "key first update accounts set balance = balance - 1";
    const TOTAL: &str = "select sum(balance) from accounts";
    let directory = TempDir::new().expect("create temp dir");
    let existing = directory.path().join("existing.db");
    let database = rusqlite::Connection::open(&existing).expect("create a database");
    let fill = "create table accounts (name text primary key, balance integer, photo blob);
                insert into accounts values ('ann', 600, x'00ff'), ('bob', 400, null)";
    database.execute_batch(fill).expect("fill the database");

    let program = env!("CARGO_BIN_EXE_sqlite");
    let old = Cluster::start_with(program, &format!("--import '{}'", existing.display()));
    assert_eq!(old.ask("c", TOTAL), "Integer(1000)");
    assert_eq!(old.ask("b", WITHDRAW), "2");
    old.ask("b", "compare");
    let backup = old.directory.path().join(old.ask("c", "backup"));
    old.ask("a", "delete from accounts");

    let mut new = Cluster::start_with(program, &format!("--restore '{}'", backup.display()));
    assert_eq!(new.ask("c", WITHDRAW), "2");
    assert_eq!(new.ask("b", TOTAL), "Integer(998)", "the key is restored too");

    // The first node restarts with its option.
    new.ask("a", "key second insert into accounts values ('cy', 2, null)");
    new.process("a").kill().expect("kill a");
    new.process("a").start().expect("restart a");
    assert_eq!(new.ask("a", TOTAL), "Integer(1000)");
    new.ask("a", "compare");

    let tampered =
        rusqlite::Connection::open(new.directory.path().join("b.sqlite/member/state/main.db"));
    let tamper = "update accounts set photo = x'00fe' where name = 'ann'";
    tampered.and_then(|database| database.execute(tamper, [])).expect("change b's database");
    until_blocking("the difference to be found", || {
        let response = Client::new(new.address("a")).ask("compare", STEP_TIMEOUT);
        response.is_some_and(|line| line.starts_with("error replicas differ"))
    });
}

#[test]
fn a_counter_is_exact_through_kills_and_pauses() {
    count_through_faults(200, 2, 8);
}

#[test]
#[ignore = "takes a minute; run by `make test-long`"]
fn a_counter_is_exact_after_100_000_increments() {
    count_through_faults(100_000, 20, 64);
}

/// Half of the clients send plain writes to the node `a`, once each: `a` is paused but never killed,
/// and retries by itself. The others use keys, and move to the next node after a timeout.
fn count_through_faults(min_increments: u64, faults: u64, clients: u64) {
    const INCREMENT: &str = "update counter set value = value + 1";
    let mut cluster = Cluster::start(env!("CARGO_BIN_EXE_sqlite"));
    cluster.ask("a", "create table counter (value integer)");
    cluster.ask("a", "insert into counter values (0)");
    let addresses = ["a", "b", "c"].map(|name| cluster.address(name));

    let next = AtomicU64::new(0);
    let repeated = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let increment = |uses_keys: bool| {
        let mut clients = addresses.map(Client::new);
        let mut node = 0;
        while !is_done.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if !uses_keys {
                assert_eq!(clients[0].ask(INCREMENT, STEP_TIMEOUT).as_deref(), Some("ok 1"));
                continue;
            }
            until_blocking("an increment", || {
                node = (node + 1) % clients.len();
                let response = clients[node]
                    .ask(&format!("key {number} {INCREMENT}"), Duration::from_millis(500));
                repeated.fetch_add(u64::from(response.is_none()), Ordering::Relaxed);
                response.as_deref() == Some("ok 1")
            });
        }
    };

    let inject_faults = || {
        for fault in 1..=faults {
            let due = next.load(Ordering::Relaxed) + min_increments / faults;
            until_blocking("more increments", || next.load(Ordering::Relaxed) >= due);

            let leader = cluster.ask("a", "leader");
            let other = if leader == "b" { "c" } else { "b" };
            let is_paused = leader == "a" || fault % 2 == 1;
            let before = repeated.load(Ordering::Relaxed);
            let process = cluster.process(&leader);
            if is_paused { process.pause() } else { process.kill() }.expect("stop the leader");
            until_blocking("a repeated request", || repeated.load(Ordering::Relaxed) > before);
            until_blocking("another leader", || cluster.ask(other, "leader") != leader);

            let process = cluster.process(&leader);
            if is_paused { process.resume() } else { process.start() }.expect("revive the node");
            println!("{leader} was {}", if is_paused { "paused" } else { "killed" });
        }
    };

    thread::scope(|scope| {
        for client in 0..clients {
            scope.spawn(move || increment(client % 2 == 0));
        }
        // The clients must also stop after a panic.
        let outcome = scope.spawn(inject_faults).join();
        is_done.store(true, Ordering::Relaxed);
        outcome.expect("inject the faults");
    });

    let increments = next.into_inner();
    println!("{increments} increments, {repeated:?} repeated requests");
    for name in ["a", "b", "c"] {
        assert_eq!(
            cluster.ask(name, "select value from counter"),
            format!("Integer({increments})")
        );
    }
}

/// The nodes of an example. They have neither etcd's flags nor its API, which testkit's cluster needs.
struct Cluster {
    nodes: BTreeMap<String, Node>,
    program: &'static str,
    directory: TempDir,
}

struct Node {
    client: SocketAddr,
    peer: SocketAddr,
    process: Process,
}

impl Cluster {
    /// Starts `a`, and lets `b` and `c` join it.
    fn start(program: &'static str) -> Cluster {
        Cluster::start_with(program, "")
    }

    /// Like [`Cluster::start`], with these options for `a`.
    fn start_with(program: &'static str, options: &str) -> Cluster {
        let directory = TempDir::new().expect("create temp dir");
        let mut cluster = Cluster { nodes: BTreeMap::new(), program, directory };
        cluster.launch_with("a", options);
        cluster.launch("b", "a");
        cluster.launch("c", "a");
        cluster.wait_for_voters("a", "a b c");
        cluster
    }

    /// Starts a node that joins another.
    fn launch(&mut self, name: &str, join: &str) {
        self.launch_with(name, &self.nodes[join].peer.to_string());
    }

    fn launch_with(&mut self, name: &str, last_args: &str) {
        let client = self.nodes.get(name).map_or_else(ports::address, |node| node.client);
        let peer = self.nodes.get(name).map_or_else(ports::address, |node| node.peer);
        let directory = self.directory.path();
        let script = format!(
            "cd '{}' && exec '{}' {name} {client} {peer} {last_args}",
            directory.display(),
            self.program
        );

        // The examples have no rpath to a prebuilt RocksDB.
        let library_path = std::env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH");
        let mut process = Process::new(Spec {
            name: name.to_owned(),
            program: "/bin/sh".into(),
            args: vec!["-c".into(), script.into()],
            env: library_path.collect(),
            log: directory.join(format!("{name}.log")),
        });
        process.start().expect("start a node");
        self.nodes.insert(name.to_owned(), Node { client, peer, process });
    }

    /// Kills all nodes, wipes `b`, adds `d` and removes `a`. After each step, calls `check` with the
    /// name of a node to ask.
    fn change_members(&mut self, mut check: impl FnMut(&Cluster, &str)) {
        check(self, "a");
        self.nodes.values_mut().for_each(|node| node.process.kill().expect("kill a node"));
        self.nodes.values_mut().for_each(|node| node.process.start().expect("restart a node"));
        check(self, "c");

        self.process("b").kill().expect("kill b");
        check(self, "a");
        for name in ["b.queue", "b.sqlite"].map(|name| self.directory.path().join(name)) {
            if name.exists() {
                std::fs::remove_dir_all(name).expect("wipe b");
            }
        }
        self.launch("b", "c");
        self.wait_for_voters("b", "a b c");
        check(self, "b");

        self.launch("d", "b");
        self.wait_for_voters("d", "a b c d");
        check(self, "d");

        until_blocking("the removal of a", || {
            Client::new(self.address("d")).ask("remove a", STEP_TIMEOUT);
            self.ask("d", "members") == "b c d"
        });
        self.process("a").wait(STEP_TIMEOUT).expect("a removed node exits");
        check(self, "c");
    }

    fn address(&self, name: &str) -> SocketAddr {
        self.nodes[name].client
    }

    fn process(&mut self, name: &str) -> &mut Process {
        &mut self.nodes.get_mut(name).expect("the node exists").process
    }

    /// Repeats a request until it succeeds, and returns the response without its `ok`.
    fn ask(&self, name: &str, request: &str) -> String {
        let mut client = Client::new(self.address(name));
        until_blocking(&format!("{name} to respond to {request:.80}"), || {
            let response = client.ask(request, STEP_TIMEOUT);
            match response.as_ref().and_then(|line| line.strip_prefix("ok ")) {
                Some(text) => Ok(text.to_owned()),
                None => Err((response, self.nodes[name].process.log_end())),
            }
        })
    }

    fn wait_for_voters(&self, name: &str, voters: &str) {
        until_blocking(voters, || self.ask(name, "members") == voters);
    }
}

/// A connection that is opened on demand.
struct Client(SocketAddr, Option<BufReader<TcpStream>>);

impl Client {
    fn new(address: SocketAddr) -> Client {
        Client(address, None)
    }

    /// The response; `None` if the connection fails or there is none in time.
    fn ask(&mut self, request: &str, timeout: Duration) -> Option<String> {
        let connect = || TcpStream::connect(self.0).ok().map(BufReader::new);
        let mut stream = self.1.take().or_else(connect)?;
        let mut line = String::new();
        stream.get_ref().set_read_timeout(Some(timeout)).ok()?;
        stream.get_mut().write_all(format!("{request}\n").as_bytes()).ok()?;
        stream.read_line(&mut line).ok()?;
        let response = line.strip_suffix('\n')?.to_owned();
        self.1 = Some(stream);
        Some(response)
    }
}
