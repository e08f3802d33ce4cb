//! Divides the process's file descriptors between the node and its clients.
//!
//! A node that cannot open a file must stop, so clients get only what it leaves. That depends on the
//! size of its state. If the limit is low, the node's files are therefore counted, and it keeps
//! room for as many again.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use balsa_http_server::ConnectionTable;
use balsa_kv_service::server::Backend;
use balsa_raft_net::Lane;
use balsa_raft_runtime::raft_storage::STATE_OPEN_FILES;
use balsa_sockets::listener::{max_peer_handshakes, open_files_limit};

/// The most files that a node needs: those of the state, as many for a state that replaces it, and as
/// many for the log and the snapshots.
const MAX_NODE_FILES: usize = 3 * STATE_OPEN_FILES;
/// How many more files even a small node can open between two counts.
const MIN_GROWTH: usize = 48;
/// For listeners, and for the connections between voters.
const NODE_SOCKETS: usize = 32;
/// For each read replica: its lanes in both directions.
const REPLICA_SOCKETS: usize = 2 * Lane::ALL.len();
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The limit of open files, and its shares.
#[derive(Clone, Copy)]
pub(crate) struct FileLimit(usize);

impl FileLimit {
    pub(crate) fn of_process() -> FileLimit {
        FileLimit(open_files_limit())
    }

    /// How many client connections may wait for room.
    pub(crate) fn backlog(self) -> usize {
        (self.0 / 64).min(1024)
    }

    /// How many connections the metrics port serves, and how many more may wait.
    pub(crate) fn metrics_connections(self) -> usize {
        (self.0 / 128).clamp(4, 64)
    }

    /// How many HTTP/1 connections may have a second descriptor. They also work without.
    pub(crate) fn duplicated_sockets(self) -> usize {
        self.0.saturating_sub(MAX_NODE_FILES) / 8
    }

    /// How many client connections fit if the node's files are not counted.
    pub(crate) fn connections(self) -> usize {
        self.connections_beside(MAX_NODE_FILES.min(self.0 / 2))
    }

    /// Keeps the limit of a table in line with the node's files. Returns if that is not worth the
    /// time, which grows with the number of connections.
    pub(crate) async fn follow_node(self, backend: Backend, table: Arc<ConnectionTable>) {
        if self.0 > 8 * MAX_NODE_FILES {
            return;
        }
        loop {
            if let Ok(Some(files)) = tokio::task::spawn_blocking(count_files).await {
                let growth = files.max(MIN_GROWTH);
                let replicas = backend.cluster().replica().status().membership.read_replicas.len();
                let files = files + replicas * REPLICA_SOCKETS;
                table.set_max_connections(self.connections_beside(files + growth));
                table.shrink_to(self.connections_beside(files + growth / 2));
            }
            tokio::time::sleep(COUNT_INTERVAL).await;
        }
    }

    /// The clients keep a quarter in any case: a node that serves nobody is of no use either.
    fn connections_beside(self, node_files: usize) -> usize {
        // A backlog holds up to twice as many sockets as may wait.
        let waiting = 2 * (self.backlog() + self.metrics_connections() + max_peer_handshakes());
        let sockets = NODE_SOCKETS + self.metrics_connections() + self.duplicated_sockets();
        self.0.saturating_sub(node_files + sockets + waiting).max(self.0 / 4)
    }
}

/// The descriptors that are not sockets, so that no flood adds to them. `None` without `/proc`.
fn count_files() -> Option<usize> {
    let descriptors = fs::read_dir("/proc/self/fd").ok()?;
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    Some(targets.filter(|target| !target.to_string_lossy().starts_with("socket:")).count())
}
