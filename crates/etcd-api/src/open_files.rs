//! Divides the process's file descriptors between the node and its clients.
//!
//! A node must stop if it cannot open a file, so client connections get only the descriptors that
//! the node does not need. The node's need grows with the size of its state. If the process's
//! descriptor limit is low, this module periodically counts the node's open files. It sets aside
//! twice that number, so that the node has room to grow.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use balsa_http_server::ConnectionTable;
use balsa_kv_service::server::Backend;
use balsa_raft_net::Lane;
use balsa_raft_runtime::raft_storage::STATE_OPEN_FILES;
use balsa_sockets::listener::{max_peer_handshakes, open_files_limit};

/// The maximum number of files that a node keeps open. One third is for the current state, one
/// third for a second state while it is being installed, and one third for the log and the
/// snapshots.
const MAX_NODE_FILES: usize = 3 * STATE_OPEN_FILES;
/// The minimum number of spare descriptors that are set aside for the node. Even a node with little
/// data may open this many files between two counts of its open files.
const MIN_GROWTH: usize = 48;
/// The descriptors set aside for listeners and for the connections between voters.
const NODE_SOCKETS: usize = 32;
/// The descriptors set aside for each read replica. Two nodes have one connection per [`Lane`] in
/// each direction.
const REPLICA_SOCKETS: usize = 2 * Lane::ALL.len();
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The process's limit on open files, from which the limits on connections are derived.
#[derive(Clone, Copy)]
pub(crate) struct FileLimit(usize);

impl FileLimit {
    pub(crate) fn of_process() -> FileLimit {
        FileLimit(open_files_limit())
    }

    /// How many accepted client connections may wait to be admitted.
    pub(crate) fn backlog(self) -> usize {
        (self.0 / 64).min(1024)
    }

    /// The maximum number of connections on the metrics port. The same number may also wait in the
    /// port's backlog.
    pub(crate) fn metrics_connections(self) -> usize {
        (self.0 / 128).clamp(4, 64)
    }

    /// The number of descriptors set aside for duplicates of HTTP/1 sockets. The server polls such
    /// a duplicate to detect that the client has hung up.
    pub(crate) fn duplicated_sockets(self) -> usize {
        self.0.saturating_sub(MAX_NODE_FILES) / 8
    }

    /// The default limit on client connections. If the descriptor limit is low,
    /// [`FileLimit::follow_node`] replaces it with a limit based on the node's actual open files.
    pub(crate) fn connections(self) -> usize {
        self.connections_beside(MAX_NODE_FILES.min(self.0 / 2))
    }

    /// Periodically counts the node's open files, and adjusts the table's connection limit to
    /// match.
    ///
    /// Returns immediately if the process's descriptor limit is high. Counting would then gain few
    /// connections, and it would be slow because it visits every open descriptor.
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

    /// How many client connections fit if the node needs `node_files` descriptors.
    ///
    /// Clients always get at least a quarter of the limit, because a node that serves nobody is
    /// useless.
    fn connections_beside(self, node_files: usize) -> usize {
        // A backlog holds up to twice as many sockets as may wait.
        let waiting = 2 * (self.backlog() + self.metrics_connections() + max_peer_handshakes());
        let sockets = NODE_SOCKETS + self.metrics_connections() + self.duplicated_sockets();
        self.0.saturating_sub(node_files + sockets + waiting).max(self.0 / 4)
    }
}

/// Counts the open descriptors that are not sockets, so that a flood of connections does not affect
/// the result. Returns `None` if `/proc` is not available.
fn count_files() -> Option<usize> {
    let descriptors = fs::read_dir("/proc/self/fd").ok()?;
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    Some(targets.filter(|target| !target.to_string_lossy().starts_with("socket:")).count())
}
