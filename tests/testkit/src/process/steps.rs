//! The steps that most tests take with a cluster. A step that fails panics.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use super::{Cluster, Options, ProcessError, STEP_TIMEOUT};
use crate::binaries;

impl Cluster {
    /// Starts nodes of the binary under test with these extra flags, and waits until they are
    /// ready.
    pub async fn start(nodes: usize, args: &[&str]) -> Self {
        let mut cluster = Self::unstarted(nodes, args, &[]);
        cluster.start_all().await;
        cluster
    }

    /// Like [`start`](Self::start), with a different binary.
    pub async fn start_on(program: &Path, nodes: usize, args: &[&str]) -> Self {
        let mut cluster = Self::unstarted_on(program, nodes, args, &[]);
        cluster.start_all().await;
        cluster
    }

    /// Creates a cluster without starting its nodes. They also get the flags in the environment
    /// variable `PROCESS_TESTS_FLAGS`, which `args` override.
    pub fn unstarted(nodes: usize, args: &[&str], env: &[(&str, OsString)]) -> Self {
        let flags = std::env::var("PROCESS_TESTS_FLAGS").unwrap_or_default();
        let args: Vec<&str> = flags.split_whitespace().chain(args.iter().copied()).collect();
        Self::unstarted_on(&binaries::balsa(), nodes, &args, env)
    }

    /// Like [`unstarted`](Self::unstarted), with a different binary.
    pub fn unstarted_on(
        program: &Path,
        nodes: usize,
        args: &[&str],
        env: &[(&str, OsString)],
    ) -> Self {
        Cluster::new(&Options {
            program: program.to_owned(),
            nodes,
            directory: std::env::temp_dir(),
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            env: env.iter().map(|(name, value)| (name.into(), value.clone())).collect(),
        })
        .expect("create the cluster")
    }

    /// The log output of a node.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(self.directory().join(format!("n{}.log", node + 1)))
            .expect("read node log")
    }

    /// Waits for a line in a node's log that has all of these words.
    pub async fn wait_for_log(&mut self, node: usize, words: &[&str]) {
        self.wait_for_log_lines(node, words, 1).await;
    }

    /// Waits until there are `count` such lines.
    pub async fn wait_for_log_lines(&mut self, node: usize, words: &[&str], count: usize) {
        let has_all = |line: &&str| words.iter().all(|word| line.contains(word));
        self.until(&format!("a line of the log with {words:?}"), STEP_TIMEOUT, async |cluster| {
            Ok(cluster.log(node).lines().filter(has_all).nth(count - 1).map(drop))
        })
        .await
        .expect("line appears in the log");
    }

    /// Starts the stopped nodes and waits until all are ready.
    pub async fn start_all(&mut self) {
        self.try_start_all().await.expect("nodes start and become ready");
    }

    /// Like [`start_all`](Self::start_all), for nodes that may fail to start.
    pub async fn try_start_all(&mut self) -> Result<(), ProcessError> {
        self.spawn()?;
        self.ready(STEP_TIMEOUT).await
    }

    /// Starts a node unless it is already running, and waits until it is ready.
    pub async fn start_node(&mut self, node: usize) {
        self.process(node).start().expect("start node");
        self.ready_node(node, STEP_TIMEOUT).await.expect("node becomes ready");
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, node: usize) {
        self.process(node).kill().expect("kill node");
    }

    /// Waits until there is a leader, and returns it.
    pub async fn wait_leader(&mut self) -> usize {
        self.leader(STEP_TIMEOUT).await.expect("a leader is elected")
    }

    /// Waits until a node other than `than` is the leader, and returns it.
    pub async fn wait_other_leader(&mut self, than: usize) -> usize {
        let others = self.others(than);
        let what = format!("a leader other than node {}", than + 1);
        self.until(&what, STEP_TIMEOUT, async |cluster| {
            for node in &others {
                let status = cluster.status(*node).await?;
                let own_id = status.header.map(|header| header.member_id);
                if own_id == Some(status.leader) {
                    return Ok(Some(*node));
                }
            }
            Ok(None)
        })
        .await
        .expect("a new leader is elected")
    }

    /// The highest term of all running nodes.
    pub async fn term(&self) -> u64 {
        let mut highest = 0;
        for node in self.running() {
            let status = self.status(node).await.expect("get node status");
            highest = highest.max(status.raft_term);
        }
        highest
    }

    /// The latest revision that a node has applied.
    pub async fn revision(&self, node: usize) -> i64 {
        let status = self.status(node).await.expect("get node status");
        status.header.expect("response header").revision
    }

    /// The cluster's id, as this node reports it.
    pub async fn cluster_id(&self, node: usize) -> u64 {
        let status = self.status(node).await.expect("get node status");
        status.header.expect("response header").cluster_id
    }

    /// A node's id.
    pub async fn id(&self, node: usize) -> u64 {
        let status = self.status(node).await.expect("get node status");
        status.header.expect("response header").member_id
    }

    /// All nodes except this one.
    pub fn others(&self, node: usize) -> Vec<usize> {
        (0..self.size()).filter(|other| *other != node).collect()
    }
}
