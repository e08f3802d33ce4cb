//! Runs the example `rocksdb_store` in real processes. Build it first, or in the same command, with
//! `--example rocksdb_store`.

#![cfg(target_os = "linux")]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

use balsa_raft::raft_core::Random;
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};

const VALUE_BYTES: u64 = 250_000;

#[test]
fn a_snapshot_of_50_mb_writes_little_and_a_killed_member_joins() {
    // So short a transfer may end before the kill. The member must join in either case.
    snapshot_and_join(50_000_000);
}

#[test]
#[ignore = "takes 2 minutes and 4 GB of disk space; run by `make test-long`"]
fn a_snapshot_of_1_gb_writes_little_and_a_member_joins_after_a_kill_in_the_middle() {
    let was_interrupted = snapshot_and_join(1_000_000_000);
    assert!(was_interrupted, "the transfer ended before the kill");
}

/// Returns whether the kill has interrupted the transfer of the snapshot.
fn snapshot_and_join(state_bytes: u64) -> bool {
    // A temporary directory of the system may be in memory, where nothing counts as written.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create a directory");
    let first = Member::new(directory.path(), "a");
    let second = Member::new(directory.path(), "b");
    let leader = first.start(None);
    let mut client = first.connect();

    // The measured snapshot has to flush the last fiftieth of the state.
    let keys = state_bytes / VALUE_BYTES;
    let start = Instant::now();
    (0..keys - keys / 50).for_each(|key| client.put(key));
    client.call("snapshot", &[]);
    (keys - keys / 50..keys).for_each(|key| client.put(key));
    println!("stored {state_bytes} bytes in {:.1?}", start.elapsed());

    let before = leader.written_bytes();
    let start = Instant::now();
    client.call("snapshot", &[]);
    let written = leader.written_bytes() - before;
    let snapshot_bytes = first.snapshot_bytes("own-");
    println!("a snapshot of {snapshot_bytes} bytes wrote {written} in {:.1?}", start.elapsed());
    assert!(before >= state_bytes, "the process's writes are counted");
    assert!(snapshot_bytes >= state_bytes, "the values are incompressible");
    assert!(written < state_bytes / 10);

    let joiner = second.start(Some(&first));
    until_blocking("a third of the transfer", || {
        second.snapshot_bytes("new-") + second.snapshot_bytes("own-") >= snapshot_bytes / 3
    });
    drop(joiner);
    let received = second.snapshot_bytes("new-") + second.snapshot_bytes("own-");
    println!("killed the new member after it had received {received} bytes");

    client.put(keys);
    let start = Instant::now();
    let joiner = second.start(Some(&first));
    let mut client = second.connect();
    client.call("wait", &[]);
    let written = joiner.written_bytes();
    println!("it was a voter {:.1?} after its restart, and wrote {written} bytes", start.elapsed());
    assert!(written < snapshot_bytes / 2 * 3, "it links the files that it has received");
    assert_eq!(second.snapshot_bytes("new-"), 0, "the interrupted transfer is deleted");

    client.put(keys + 1);
    for key in 0..keys + 2 {
        assert!(client.call(&format!("get {key:08}"), &[]) == value(key), "key {key} differs");
    }
    // The members also compare themselves after a start, and then may be busy.
    until_blocking("equal replicas", || client.try_call("compare", &[]));
    received < snapshot_bytes
}

fn value(key: u64) -> Vec<u8> {
    let mut random = Random::new(key);
    let mut value = Vec::new();
    for _ in 0..VALUE_BYTES / 8 {
        value.extend_from_slice(&random.bits().to_le_bytes());
    }
    value
}

struct Member {
    directory: PathBuf,
    name: &'static str,
    client_address: SocketAddr,
    peer_address: SocketAddr,
}

impl Member {
    fn new(directory: &Path, name: &'static str) -> Member {
        let directory = directory.to_owned();
        Member { directory, name, client_address: ports::address(), peer_address: ports::address() }
    }

    fn start(&self, join: Option<&Member>) -> Process {
        let test = std::env::current_exe().expect("find the test");
        let example = test.with_file_name("../examples/rocksdb_store");
        let child = Command::new(&example)
            .current_dir(&self.directory)
            .args([self.name, &self.client_address.to_string(), &self.peer_address.to_string()])
            .args(join.map(|member| member.peer_address.to_string()))
            .spawn();
        Process(child.unwrap_or_else(|error| panic!("start {}: {error}", example.display())))
    }

    fn connect(&self) -> Client {
        let stream = until_blocking("the client port", || TcpStream::connect(self.client_address));
        stream.set_read_timeout(Some(STEP_TIMEOUT)).expect("set a timeout");
        Client(BufReader::new(stream))
    }

    /// The size of the files in the snapshot directories with this prefix.
    fn snapshot_bytes(&self, prefix: &str) -> u64 {
        let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
        list(self.directory.join(format!("{}.rocksdb/member/snapshots", self.name)))
            .filter(|snapshot| snapshot.file_name().to_string_lossy().starts_with(prefix))
            .flat_map(|snapshot| list(snapshot.path()))
            .filter_map(|file| Some(file.metadata().ok()?.len()))
            .sum()
    }
}

/// A process that gets SIGKILL when this value is dropped.
struct Process(Child);

impl Process {
    /// The bytes that the process has passed to write calls, or the bytes that it has caused to be
    /// written to the disk, whichever is more.
    fn written_bytes(&self) -> u64 {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.0.id())).expect("read /proc");
        let counters = counters.lines().filter_map(|line| line.split_once(": "));
        let written = counters.filter(|(name, _)| ["wchar", "write_bytes"].contains(name));
        written.map(|(_, bytes)| bytes.parse().expect("a number")).max().expect("a counter")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("kill the process");
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn put(&mut self, key: u64) {
        self.call(&format!("put {key:08} {VALUE_BYTES}"), &value(key));
    }

    fn call(&mut self, request: &str, value: &[u8]) -> Vec<u8> {
        self.try_call(request, value).unwrap_or_else(|error| panic!("{request}: {error}"))
    }

    fn try_call(&mut self, request: &str, value: &[u8]) -> Result<Vec<u8>, String> {
        self.0.get_mut().write_all(&[request.as_bytes(), b"\n", value].concat()).expect("send");

        let mut line = String::new();
        self.0.read_line(&mut line).expect("receive");
        let (status, length) = line.trim_end().split_once(' ').expect("a response");
        let mut body = vec![0; length.parse().expect("a length")];
        self.0.read_exact(&mut body).expect("receive");
        if status == "ok" { Ok(body) } else { Err(String::from_utf8_lossy(&body).into_owned()) }
    }
}
