//! Tests that a stopped node leaks no threads, file descriptors or memory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use balsa_node::{Bytes, NodeBuilder};
use balsa_raft_core::NodeId;
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{
    EventSink, Frame, HandshakeResponse, Identity, ListenError, Peer, PeerAddress, PeerError,
    PeerService, Target, Transport,
};
use balsa_testkit::ports;
use balsa_testkit::wait::until;
use tempfile::TempDir;

use super::support::{node_in, url};

/// Set in the child process that runs a single test.
const SINGLE_TEST: &str = "BALSA_SINGLE_TEST";
/// The number of warm-up runs before the measurement. They trigger the process's one-time
/// allocations.
const WARM_UP_RUNS: usize = 2;
/// How many times a node is started and stopped during the measurement.
const RUNS: usize = 8;
/// The number of values that each measured run writes. They stay in the log's cache until the node
/// stops.
const VALUES: u8 = 12;
const VALUE_BYTES: usize = 256 * 1024;

/// The resources that a process uses.
#[derive(Clone, Copy, Debug)]
struct Resources {
    threads: usize,
    descriptors: usize,
    memory_bytes: usize,
}

impl Resources {
    fn now() -> Resources {
        let count = |directory| fs::read_dir(directory).expect("list directory in /proc").count();
        let status = fs::read_to_string("/proc/self/status").expect("read /proc/self/status");
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = resident.and_then(|rest| rest.trim().strip_suffix(" kB"));
        Resources {
            threads: count("/proc/self/task"),
            descriptors: count("/proc/self/fd"),
            memory_bytes: kib.and_then(|kib| kib.parse::<usize>().ok()).expect("parse memory size")
                * 1024,
        }
    }
}

/// A node that listens for peers.
fn builder(directory: &Path) -> NodeBuilder {
    let address = ports::address();
    node_in(directory)
        .name("a")
        .initial_members([("a", url(address))])
        .network(|network| network.listen(address))
}

/// Starts a node, writes values and stops it.
async fn run_node(builder: NodeBuilder, values: u8) {
    let node = builder.start().await.expect("start node");
    let client = node.client();
    for number in 0..values {
        client.put("k", vec![number; VALUE_BYTES]).await.expect("put");
    }
    drop(client);
    node.stop().await.expect("stop the node");
}

async fn run_node_in_memory() {
    let directory = TempDir::new().expect("create temp dir");
    run_node(builder(directory.path()).state_in_memory(), VALUES).await;
}

/// The files in a directory that this process has open.
fn open_files(directory: &Path) -> Vec<PathBuf> {
    let directory = directory.canonicalize().expect("canonicalize path");
    let descriptors = fs::read_dir("/proc/self/fd").expect("list directory in /proc");
    let files = descriptors.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    files.filter(|file| file.starts_with(&directory)).collect()
}

#[tokio::test]
async fn a_directory_is_free_as_soon_as_its_node_has_stopped() {
    let directory = TempDir::new().expect("create temp dir");
    for _ in 0..RUNS {
        run_node(builder(directory.path()), 1).await;
        assert_eq!(open_files(directory.path()), Vec::<PathBuf>::new());
    }
}

/// A transport that fails in the last step of a start, when all files are open.
struct CannotListen;

#[async_trait]
impl Transport for CannotListen {
    async fn bind(&self, _: &[PeerAddress]) -> Result<Vec<String>, ListenError> {
        Ok(vec!["somewhere".to_owned()])
    }

    async fn listen(&self, _: Arc<PeerService>) -> Result<(), ListenError> {
        Err(ListenError { address: "somewhere".to_owned(), error: io::ErrorKind::AddrInUse.into() })
    }

    async fn close(&self) {}

    async fn call(&self, _: Target<'_>, _: &str, _: Bytes) -> Result<Bytes, PeerError> {
        Err(PeerError::ConnectionRefused)
    }

    async fn connect(&self, _: Identity, _: EventSink) {}

    fn set_peers(&self, _: Vec<Peer>) {}

    fn send(&self, _: NodeId, _: Frame) {}

    fn handshake(&self, _: NodeId) -> Option<HandshakeResponse> {
        None
    }
}

#[tokio::test]
async fn a_directory_is_free_as_soon_as_a_start_has_failed() {
    let directory = TempDir::new().expect("create temp dir");
    for _ in 0..RUNS {
        let builder = node_in(directory.path());
        let started =
            builder.network(|network| network.transport = Some(Arc::new(CannotListen))).start();
        assert!(started.await.is_err());
        assert_eq!(open_files(directory.path()), Vec::<PathBuf>::new());
    }
}

/// A process that exits while RocksDB is closing a database aborts.
#[test]
fn a_thread_that_has_dropped_a_node_ends_after_the_files_are_closed() {
    let directory = TempDir::new().expect("create temp dir");
    for _ in 0..RUNS {
        let builder = node_in(directory.path());
        let start_and_drop = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            drop(runtime.expect("start a runtime").block_on(builder.start()).expect("start node"));
        };
        std::thread::spawn(start_and_drop).join().expect("the thread does not panic");
        assert_eq!(open_files(directory.path()), Vec::<PathBuf>::new());
    }
}

#[tokio::test]
async fn a_node_that_was_stopped_leaves_no_thread_no_descriptor_and_no_memory() {
    if std::env::var_os(SINGLE_TEST).is_none() {
        // Other tests also use threads and files, so this one runs in its own process.
        let name = "leaks::a_node_that_was_stopped_leaves_no_thread_no_descriptor_and_no_memory";
        let mut command = Command::new(std::env::current_exe().expect("find the test binary"));
        let command = command.args(["--exact", name, "--nocapture"]).env(SINGLE_TEST, "1");
        // By default, glibc retains an unpredictable amount of freed memory. This setting makes it
        // return each value to the OS.
        command.env("MALLOC_MMAP_THRESHOLD_", (VALUE_BYTES / 2).to_string());
        let ended = command.output().expect("run test in a child process");
        let output = String::from_utf8_lossy(&ended.stdout);
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success() && output.contains("1 passed"), "{output}{errors}");
        return;
    }
    for _ in 0..WARM_UP_RUNS {
        run_node_in_memory().await;
    }
    let before = Resources::now();
    for _ in 0..RUNS {
        run_node_in_memory().await;
    }
    until("threads and descriptors to be released", async || {
        let now = Resources::now();
        now.threads <= before.threads && now.descriptors <= before.descriptors
    })
    .await;
    let now = Resources::now();
    println!("before {RUNS} runs: {before:?}, after them: {now:?}");
    // A leak would retain the values of all runs.
    let of_three_runs = 3 * usize::from(VALUES) * VALUE_BYTES;
    assert!(now.memory_bytes < before.memory_bytes + of_three_runs, "{before:?}, then {now:?}");
}
