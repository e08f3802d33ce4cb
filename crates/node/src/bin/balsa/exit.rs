//! Why a server ends, what it logs then, and its exit code.

use std::io;
use std::process::ExitCode;

use balsa_node::NodeStartError;
use balsa_node::api::ServeError;
use balsa_node::config::{ClusterConfig, ListenAddress, TlsError};
use balsa_node::replica::{self, NodeError, Restart};
use balsa_raft_core::StopReason;
use balsa_raft_driver::FatalError;

use crate::flags::FLAGS;
use crate::{discovery, wal_dir};

/// The exit code if the node fails to start, or stops unexpectedly.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// The exit code for invalid flags. systemd does not restart the node after it.
pub(crate) const EXIT_USAGE: u8 = 2;
/// The exit code after a disk failure: `EX_IOERR`.
const EXIT_DISK: u8 = 74;
/// The exit code if the node must not be restarted before an operator has acted: `EX_CONFIG`.
const EXIT_NEEDS_OPERATOR: u8 = 78;

/// The advice that is logged for a damaged data directory. It covers clusters of any size, because
/// a damaged node may not know whether it has peers.
pub(crate) const REMEDY: &str = "if the other members have a quorum, remove this member from the cluster and \
    add it again with an empty directory. If they have no quorum but another member is intact, \
    even a learner, start that member with --force-new-cluster. If no other member is intact, \
    save this member's data with `balsa export`, move the directory `member` aside, and run \
    `balsa restore` \
    (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md#rescue-a-damaged-member)";

#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
    #[error("cannot listen for {whom} on {address}: {error}")]
    Listen { whom: &'static str, address: ListenAddress, error: io::Error },
    #[error("cannot install signal handlers: {0}")]
    Signals(io::Error),
    #[error("cannot write the file of --pid-path: {0}")]
    PidFile(io::Error),
    #[error("both {0} and {1} hold this member's data: choose one with --data-dir")]
    TwoDataDirs(String, String),
    #[error("{}", .0.explain(&FLAGS))]
    Adoption(#[from] balsa_node::backup::RestoreError),
    #[error(transparent)]
    Discovery(#[from] discovery::Error),
    #[error("{}", .0.explain(&FLAGS))]
    Start(#[from] NodeStartError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    WalDir(#[from] wal_dir::WalDirError),
    #[error(transparent)]
    Ended(NodeError),
}

impl RunError {
    fn start_error(&self) -> Option<&replica::StartError> {
        // A damaged directory can also cause an adoption error, because the check for etcd's data
        // reads the directory first.
        match self {
            RunError::Start(NodeStartError::Replica(error))
            | RunError::Adoption(balsa_node::backup::RestoreError::Node(error)) => Some(error),
            _ => None,
        }
    }

    /// Describes the damage, if the error was caused by a damaged data directory.
    pub(crate) fn damage(&self) -> Option<String> {
        match self {
            RunError::Ended(error) => error.damage(),
            error => error.start_error()?.damage(),
        }
    }

    pub(crate) fn restart(&self, cluster: &ClusterConfig) -> Option<Restart> {
        match self {
            RunError::Ended(error) => error.restart(cluster),
            error => error.start_error()?.restart(cluster),
        }
    }

    /// Logs the error, and returns the exit code.
    pub(crate) fn report(self) -> ExitCode {
        if let RunError::Ended(error) = &self {
            return failure_exit_code(error);
        }

        match self.damage() {
            Some(error) => tracing::error!(error, remedy = REMEDY, "the node failed to start"),
            None => tracing::error!(error = %self, "the node failed to start"),
        }
        match self {
            RunError::Start(NodeStartError::Replica(error)) => start_exit_code(&error),
            RunError::Tls(TlsError::Config(_)) => ExitCode::from(EXIT_USAGE),
            _ => ExitCode::from(EXIT_FAILURE),
        }
    }
}

fn start_exit_code(error: &replica::StartError) -> ExitCode {
    match error {
        replica::StartError::Dismissed { reason, .. } => {
            failure_exit_code(&NodeError::Dismissed(reason.clone()))
        }
        error if error.needs_operator() => ExitCode::from(EXIT_NEEDS_OPERATOR),
        _ => ExitCode::from(EXIT_FAILURE),
    }
}

pub(crate) fn exit_code(result: &Result<(), NodeError>) -> ExitCode {
    match result {
        Ok(()) => {
            tracing::info!("stopped");
            ExitCode::SUCCESS
        }
        Err(error) => failure_exit_code(error),
    }
}

pub(crate) fn failure_exit_code(error: &NodeError) -> ExitCode {
    if let Some(error) = error.damage() {
        tracing::error!(error, remedy = REMEDY, "the node is exiting: its data is damaged");
        return ExitCode::from(EXIT_DISK);
    }

    match error {
        NodeError::Failed(error) if !matches!(**error, FatalError::Outdated(_)) => {
            tracing::error!(%error, "the node is exiting: writes can no longer be made durable");
            ExitCode::from(EXIT_DISK)
        }
        // As in etcd, this is a success, because an operator asked for the removal.
        NodeError::Dismissed(StopReason::Removed) => {
            tracing::warn!(
                "the member has been permanently removed from the cluster; \
                 the data-dir used by this member must be removed"
            );
            ExitCode::SUCCESS
        }
        // A forced new cluster has left this member out. etcd treats that as a removal too.
        NodeError::Dismissed(reason @ StopReason::Superseded) => {
            tracing::error!(
                %reason,
                "the member has been permanently removed from the cluster; once you have checked \
                 the new cluster's data, let this node join it with an empty data directory"
            );
            ExitCode::SUCCESS
        }
        NodeError::Dismissed(reason @ StopReason::RolledBack) => {
            tracing::error!(
                %reason,
                "the node is exiting: put its current data directory back, or replace the member \
                 by starting it with an empty directory and --join"
            );
            ExitCode::from(EXIT_NEEDS_OPERATOR)
        }
        NodeError::Dismissed(reason @ StopReason::Forked) => {
            tracing::error!(
                %reason,
                "the node is exiting: it has writes that the cluster lacks, and lacks the cluster's \
                 latest writes. Save both sides, with `balsa export` and `kvctl snapshot save`. To \
                 keep this node's data, restore its export on all members. To keep the cluster's \
                 data instead, start this node with an empty directory and --join"
            );
            ExitCode::from(EXIT_NEEDS_OPERATOR)
        }
        NodeError::Conflict(error) => start_exit_code(error),
        _ => {
            tracing::error!(reason = %error, "the node is exiting");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}
