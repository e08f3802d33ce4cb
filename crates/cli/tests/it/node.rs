//! The node for the tests.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use tempfile::TempDir;
use testkit::process::{Process, Spec, loopback};
use testkit::{binaries, etcd};

/// The port of the API. Each test has its own address.
pub const CLIENT_PORT: u16 = 2379;

/// The port for peers.
const PEER_PORT: u16 = 2380;

/// The environment variable with the path of another server binary for the tests.
const OTHER_BINARY: &str = "KVCTL_TESTS_ON";

/// The time limit for starting a node.
const LIMIT: Duration = Duration::from_secs(60);

/// How often a starting node is polled for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running node, killed on drop.
pub struct Node {
    /// The process, which tests may pause.
    pub process: Process,
    /// The data directory, removed on drop.
    _directory: TempDir,
}

impl Node {
    /// Starts a new node, and waits until it serves a linearizable read.
    pub fn start(host: &str) -> Node {
        Node::start_with(host, &[])
    }

    /// Like [`Node::start`], with extra flags.
    pub fn start_with(host: &str, flags: &[String]) -> Node {
        let directory = TempDir::with_prefix("kvctl-test-").expect("create temp dir");
        let mut process = Process::new(spec(&server(), host, directory.path()));
        process.spec_mut().args.extend(flags.iter().map(Into::into));
        process.start().expect("start node");
        let mut node = Node { process, _directory: directory };
        let began = Instant::now();
        while !node.serves(host) {
            node.check();
            assert!(began.elapsed() < LIMIT, "the node is not ready: {}", node.process.log_end());
            thread::sleep(POLL_INTERVAL);
        }
        node
    }

    /// Fails the test if the node has exited.
    pub fn check(&mut self) {
        self.process.check().expect("node is running");
    }

    fn serves(&self, host: &str) -> bool {
        let endpoint = format!("{host}:{CLIENT_PORT}");
        // A refused connection is detected quickly, but a client would wait for seconds.
        TcpStream::connect(&endpoint).is_ok()
            && Command::new(env!("CARGO_BIN_EXE_kvctl"))
                .env_clear()
                .args(["--endpoints", &endpoint, "get", "ready"])
                .output()
                .is_ok_and(|output| output.status.success())
    }
}

/// A loopback address that no other test has.
pub fn address() -> String {
    loopback().to_string()
}

/// The server binary that the tests run against.
fn server() -> PathBuf {
    match env::var_os(OTHER_BINARY) {
        Some(other) => other.into(),
        None if cfg!(feature = "etcd-tests") => etcd::tools().join("etcd"),
        None => binaries::balsa(),
    }
}

/// A node with etcd's defaults except for its addresses. Its ids depend on the name and the peer
/// URL.
fn spec(program: &Path, host: &str, directory: &Path) -> Spec {
    let client_url = format!("http://{host}:{CLIENT_PORT}");
    let peer_url = format!("http://{host}:{PEER_PORT}");
    let data = directory.join("default").display().to_string();
    let flags = [
        ("--name", "default"),
        ("--data-dir", &data),
        ("--listen-client-urls", &client_url),
        ("--advertise-client-urls", &client_url),
        ("--listen-peer-urls", &peer_url),
        ("--initial-advertise-peer-urls", "http://localhost:2380"),
        ("--initial-cluster", "default=http://localhost:2380"),
    ];
    Spec {
        name: program.display().to_string(),
        program: program.to_owned(),
        args: flags.into_iter().flat_map(|(flag, value)| [flag.into(), value.into()]).collect(),
        env: vec![],
        log: directory.join("node.log"),
    }
}
