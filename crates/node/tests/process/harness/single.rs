//! A single node of etcd or Balsa, for comparisons.

use std::path::Path;
use std::time::{Duration, Instant};

use bench::client::Connection;
use bench::process::{Process, ProcessError, Spec};
use proto::etcdserverpb::RangeRequest;
use tempfile::TempDir;

use super::schedule::{Permit, run_shared};
use super::{CALL_TIMEOUT, STEP_TIMEOUT};

/// How often to poll whether a node has started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A fresh node with etcd's default settings, except for its addresses. The quota is set explicitly
/// because Balsa has no default quota. etcd and Balsa nodes get the same ids, because both derive
/// them from the name and the peer URL.
pub struct SingleNode {
    process: Process,
    _directory: TempDir,
    _permit: Permit,
}

impl SingleNode {
    /// Starts the node, and waits until it serves.
    pub async fn start(program: &Path, endpoint: &str) -> SingleNode {
        let permit = run_shared();
        let directory = TempDir::with_prefix("balsa-single-").expect("create temp dir");
        let mut process = process(program, endpoint, directory.path());
        process.start().expect("start node");
        let mut connection = Connection::new(endpoint);
        let began = Instant::now();
        let read = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
        while let Err(status) = connection.range(read.clone(), CALL_TIMEOUT).await {
            process.check().expect("node is still running");
            assert!(
                began.elapsed() < STEP_TIMEOUT,
                "{} did not become ready: {status}",
                program.display()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        SingleNode { process, _directory: directory, _permit: permit }
    }

    /// Checks that the node is still running.
    ///
    /// # Errors
    ///
    /// If the node has exited.
    pub fn check(&mut self) -> Result<(), ProcessError> {
        self.process.check()
    }
}

fn process(program: &Path, endpoint: &str, directory: &Path) -> Process {
    let (host, _) = endpoint.split_once(':').expect("endpoint is host:port");
    let client_url = format!("http://{endpoint}");
    let peer_url = format!("http://{host}:2380");
    let data = directory.join("default").display().to_string();
    let flags = [
        ("--name", "default"),
        ("--data-dir", &data),
        ("--listen-client-urls", &client_url),
        ("--advertise-client-urls", &client_url),
        ("--listen-peer-urls", &peer_url),
        ("--initial-advertise-peer-urls", "http://localhost:2380"),
        ("--initial-cluster", "default=http://localhost:2380"),
        ("--quota-backend-bytes", "2147483648"),
    ];
    Process::new(Spec {
        name: program.display().to_string(),
        program: program.to_owned(),
        args: flags.into_iter().flat_map(|(flag, value)| [flag.into(), value.into()]).collect(),
        env: vec![],
        log: directory.join("node.log"),
    })
}
