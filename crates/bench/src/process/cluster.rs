//! A cluster of node processes.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use proto::etcdserverpb::{RangeRequest, StatusResponse};
use tonic::Status;

use super::child::{Process, Spec};
use super::{ProcessError, loopback};
use crate::client::Connection;

/// The interval for polling a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The timeout of one call to a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The server binary: `balsa`, `etcd`, or any other that accepts etcd's flags.
    pub program: PathBuf,
    /// The number of nodes, at least one.
    pub nodes: usize,
    /// The directory for the nodes' data (in `n1`, `n2` and so on) and logs.
    pub directory: PathBuf,
    /// Additional flags for each node.
    pub args: Vec<String>,
    /// Additional environment variables for each node.
    pub env: Vec<(OsString, OsString)>,
}

/// A cluster whose nodes share a loopback address that no other cluster uses. Node `i`, counted
/// from 0, serves clients on port `2379 + 10 * i` and peers on the next port.
///
/// Methods panic if a node's number is out of range.
#[derive(Debug)]
pub struct Cluster {
    options: Options,
    ip: Ipv4Addr,
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    process: Process,
    endpoint: String,
    connection: Connection,
}

impl Cluster {
    /// Creates a cluster without starting its nodes.
    ///
    /// # Panics
    ///
    /// If called outside a tokio runtime, which the connections need.
    pub fn new(options: &Options) -> Self {
        let ip = loopback();
        let members: Vec<String> = (0..options.nodes)
            .map(|node| format!("{}={}", name(node), peer_url(ip, node)))
            .collect();
        let members = members.join(",");
        let initial_node = |node| Node::new(options, ip, node, &members, "new");
        let nodes = (0..options.nodes).map(initial_node).collect();
        Self { options: options.clone(), ip, nodes }
    }

    /// Adds a node that will join `members` when it is started, and returns its number. This only
    /// sets up the process; the member must first be added through the API.
    pub fn join(&mut self, members: &[usize]) -> usize {
        let node = self.nodes.len();
        let joined = self.joining_node(node, members);
        self.nodes.push(joined);
        node
    }

    /// Reconfigures a stopped node to join `members` at its next start, with the same addresses.
    pub fn rejoin(&mut self, node: usize, members: &[usize]) {
        self.nodes[node] = self.joining_node(node, members);
    }

    /// A node's peer URL.
    pub fn peer_url(&self, node: usize) -> String {
        peer_url(self.ip, node)
    }

    /// The nodes that were started and are not known to have exited.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_started()).collect()
    }

    fn joining_node(&self, node: usize, members: &[usize]) -> Node {
        let all = members.iter().copied().filter(|member| *member != node).chain([node]);
        let all = all.map(|member| format!("{}={}", name(member), self.peer_url(member)));
        let all = all.collect::<Vec<_>>().join(",");
        Node::new(&self.options, self.ip, node, &all, "existing")
    }

    /// The number of nodes, running or not.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// The nodes' client addresses, as `host:port`.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.endpoint.clone()).collect()
    }

    /// The process of a node.
    pub fn process(&mut self, node: usize) -> &mut Process {
        &mut self.nodes[node].process
    }

    /// The client connection to a node.
    pub fn connection(&self, node: usize) -> Connection {
        self.nodes[node].connection.clone()
    }

    /// The ids of the running processes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.process.pid()).collect()
    }

    /// Starts all nodes that are not running.
    ///
    /// # Errors
    ///
    /// See [`Process::start`].
    pub fn start(&mut self) -> Result<(), ProcessError> {
        self.nodes.iter_mut().try_for_each(|node| node.process.start())
    }

    /// Kills all running nodes in quick succession.
    ///
    /// # Errors
    ///
    /// See [`Process::kill`].
    pub fn kill(&mut self) -> Result<(), ProcessError> {
        self.nodes.iter_mut().try_for_each(|node| node.process.kill())
    }

    /// Waits until every started node serves a linearizable read.
    ///
    /// # Errors
    ///
    /// [`ProcessError::Exited`] if a node exited unexpectedly, or [`ProcessError::TimedOut`].
    pub async fn ready(&mut self, timeout: Duration) -> Result<(), ProcessError> {
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_started() {
                self.ready_node(node, timeout).await?;
            }
        }
        Ok(())
    }

    /// Waits until one node serves a linearizable read.
    ///
    /// # Errors
    ///
    /// See [`ready`](Self::ready).
    pub async fn ready_node(&mut self, node: usize, timeout: Duration) -> Result<(), ProcessError> {
        let mut connection = self.connection(node);
        let what = format!("a linearizable read on {}", name(node));
        self.until(&what, timeout, async |_| {
            let request = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
            connection.range(request, CALL_TIMEOUT).await.map(Some)
        })
        .await
        .map(drop)
    }

    /// Waits until a running node reports that it is the leader, and returns its number.
    ///
    /// # Errors
    ///
    /// See [`ready`](Self::ready).
    pub async fn leader(&mut self, timeout: Duration) -> Result<usize, ProcessError> {
        self.until("a leader", timeout, async |cluster| Ok(cluster.leader_now().await)).await
    }

    /// Polls `check` until it returns a value, retrying after `None` and after errors. On timeout,
    /// the last error is reported.
    ///
    /// # Errors
    ///
    /// [`ProcessError::Exited`] if a node exited unexpectedly, or [`ProcessError::TimedOut`].
    pub async fn until<T>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut check: impl AsyncFnMut(&Self) -> Result<Option<T>, Status>,
    ) -> Result<T, ProcessError> {
        let started = Instant::now();
        loop {
            let last = match check(self).await {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => "the nodes respond, but the condition does not hold".to_owned(),
                Err(status) => format!("{}: {}", status.code(), status.message()),
            };
            self.nodes.iter_mut().try_for_each(|node| node.process.check())?;
            if started.elapsed() >= timeout {
                let (what, log) = (what.to_owned(), self.log_ends());
                return Err(ProcessError::TimedOut { what, timeout, last, log });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of a node.
    ///
    /// # Errors
    ///
    /// The node's error, or a timeout after two seconds.
    pub async fn status(&self, node: usize) -> Result<StatusResponse, Status> {
        self.connection(node).status(CALL_TIMEOUT).await
    }

    /// The last lines of all nodes' logs.
    pub fn log_ends(&self) -> String {
        let end = |node: &Node| {
            let spec = node.process.spec();
            format!("--- {} ({})\n{}\n", spec.name, spec.log.display(), node.process.log_end())
        };
        self.nodes.iter().map(end).collect()
    }

    /// The node that claims to be the leader. If several do, the one with the highest term.
    async fn leader_now(&self) -> Option<usize> {
        let mut found: Option<(u64, usize)> = None;
        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_started()) {
            let Ok(status) = self.status(node).await else { continue };
            let own_id = status.header.map_or(0, |header| header.member_id);
            if own_id != 0 && status.leader == own_id {
                found = found.max(Some((status.raft_term, node)));
            }
        }
        found.map(|(_, node)| node)
    }
}

impl Node {
    fn new(options: &Options, ip: Ipv4Addr, node: usize, members: &str, state: &str) -> Self {
        let endpoint = format!("{ip}:{}", client_port(node));
        let client_url = format!("http://{endpoint}");
        let peer_url = peer_url(ip, node);
        let data = options.directory.join(name(node));
        let flags = [
            ("--name", OsString::from(name(node))),
            ("--data-dir", data.into_os_string()),
            ("--listen-client-urls", client_url.clone().into()),
            ("--advertise-client-urls", client_url.into()),
            ("--listen-peer-urls", peer_url.clone().into()),
            ("--initial-advertise-peer-urls", peer_url.into()),
            ("--initial-cluster", members.into()),
            ("--initial-cluster-state", state.into()),
            ("--initial-cluster-token", format!("cluster-{ip}").into()),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.into(), value]);
        let spec = Spec {
            name: name(node),
            program: options.program.clone(),
            args: flags.chain(options.args.iter().map(OsString::from)).collect(),
            env: options.env.clone(),
            log: options.directory.join(format!("{}.log", name(node))),
        };
        let connection = Connection::new(&endpoint);
        Self { process: Process::new(spec), endpoint, connection }
    }
}

fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn client_port(node: usize) -> usize {
    2379 + 10 * node
}

fn peer_url(ip: Ipv4Addr, node: usize) -> String {
    format!("http://{ip}:{}", client_port(node) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(300);

    fn options(program: &str, directory: PathBuf) -> Options {
        Options { program: program.into(), nodes: 2, directory, args: vec![], env: vec![] }
    }

    #[tokio::test]
    async fn a_node_knows_all_members() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let mut cluster = Cluster::new(&options("/bin/true", directory.path().into()));
        let endpoints = cluster.endpoints();
        assert!(endpoints[0].ends_with(":2379") && endpoints[1].ends_with(":2389"));
        let ip = endpoints[0].split(':').next().expect("host:port").to_owned();
        let args = &cluster.process(1).spec().args;
        let members = OsString::from(format!("n1=http://{ip}:2380,n2=http://{ip}:2390"));
        assert!(args.contains(&members), "{args:?}");
    }

    #[tokio::test]
    async fn waiting_stops_when_a_node_has_exited() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let mut cluster = Cluster::new(&options("/bin/false", directory.path().into()));
        cluster.start().expect("start process");
        let error =
            cluster.ready(Duration::from_secs(30)).await.expect_err("the nodes have exited");
        assert!(matches!(error, ProcessError::Exited { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_timeout_is_reported() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let mut cluster = Cluster::new(&options("/bin/false", directory.path().into()));
        let error = cluster.leader(TIMEOUT).await.expect_err("no node runs");
        let text = error.to_string();
        assert!(text.contains("after 300ms waiting for a leader"), "{text}");
    }
}
