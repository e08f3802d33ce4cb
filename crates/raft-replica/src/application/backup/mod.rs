//! Backups of a [`ReplicatedNode`] (docs/adr/0044-backup.md).
//!
//! A backup is a copy of a snapshot that was taken after a linearizable read. So a slow destination
//! keeps only the snapshot's files alive, and no transaction of the state machine.

pub(super) mod format;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use balsa_raft_core::Index;
use balsa_raft_machine::StateMachine;
use balsa_raft_storage::StorageError;
use tempfile::NamedTempFile;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::{ReplicatedNode, ReplicationError};
use crate::builder::Builder;
use format::Encoder;

/// Why a backup failed. The node keeps running, and what was written cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// There is no quorum, the snapshot cannot be taken, or the node has stopped.
    #[error(transparent)]
    Node(#[from] ReplicationError),
    /// The node cannot read its snapshot.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The destination has failed.
    #[error("cannot write the backup: {0}")]
    Write(#[from] io::Error),
}

/// Backups.
impl<S: StateMachine> ReplicatedNode<S> {
    /// Writes a backup for [`Builder::restore`] to a stream, and flushes the stream. Returns the
    /// index of the last log entry in it.
    ///
    /// The backup includes every write that any node has acknowledged before this call, with the
    /// [idempotency keys](ReplicatedNode::write_with_key), and ends with a checksum. The node takes a
    /// snapshot and copies it a megabyte at a time, while writes continue. Only the wait for a quorum
    /// has a timeout.
    ///
    /// # Errors
    ///
    /// [`BackupError::Write`] if `out` fails. After the other variants, retry on another node.
    pub async fn backup(&self, mut out: impl AsyncWrite + Unpin) -> Result<Index, BackupError> {
        let (mut encoder, index) = self.begin_backup().await?;
        let copy = async {
            loop {
                let bytes;
                (encoder, bytes) = self
                    .run_blocking(move || encoder.next_bytes().map(|bytes| (encoder, bytes)))
                    .await??;
                let Some(bytes) = bytes else { break };
                out.write_all(&bytes).await?;
            }
            out.flush().await?;
            Ok(index)
        };
        self.while_running(copy).await
    }

    /// Like [`ReplicatedNode::backup`], into a file that only its owner may read. An existing file is
    /// replaced once the new one is complete and synced.
    ///
    /// # Errors
    ///
    /// [`BackupError::Write`] if the file cannot be written. After the other variants, retry on
    /// another node.
    pub async fn backup_to_file(&self, path: impl AsRef<Path>) -> Result<Index, BackupError> {
        let path = std::path::absolute(path)?;
        let (encoder, index) = self.begin_backup().await?;

        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let write = async {
            self.run_blocking(move || write_file(encoder, &path, &cancelled)).await??;
            Ok(index)
        };
        self.while_running(write).await
    }

    async fn begin_backup(&self) -> Result<(Encoder, Index), BackupError> {
        self.read(|_| ()).await?;
        // A regular backup must not purge the entries that a slow member still needs.
        self.wait_for_snapshot(|replica| replica.reclaim_space(false)).await?;

        let snapshots = self.0.snapshots.upgrade().ok_or(ReplicationError::Stopped)?;
        let source = self.run_blocking(move || snapshots.open_newest()).await??;
        let index = source.meta().position.index;
        Ok((Encoder::new(self.replica().lineage.application, source), index))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ReplicationError> {
        self.0
            .running
            .runtime
            .read_threads()
            .spawn_blocking(work)
            .await
            .map_err(|_| ReplicationError::Stopped)
    }

    /// An open snapshot locks a part of the data directory, which a stopped node must release.
    async fn while_running(
        &self,
        copy: impl Future<Output = Result<Index, BackupError>>,
    ) -> Result<Index, BackupError> {
        tokio::select! {
            biased;
            copied = copy => copied,
            _ = self.wait() => Err(ReplicationError::Stopped.into()),
        }
    }
}

/// Restoring a backup.
impl<S: StateMachine> Builder<S> {
    /// If this node bootstraps a cluster, that cluster begins with the state in this
    /// [backup](ReplicatedNode::backup). It has a new identity, so members of the old cluster cannot
    /// reach it. A node that has data, or that joins a cluster, ignores the setting.
    ///
    /// A node with an [address](Builder::address) must be told who else belongs to the new cluster,
    /// so that three restored nodes do not become three clusters. Use one of these:
    ///
    /// - [`Builder::bootstrap_member`]: only that node needs the file, and sends the state to the
    ///   others.
    /// - [`Builder::initial_members`] with this node alone. The others then [join](Builder::join).
    /// - [`Builder::initial_members`] with all nodes, each of which restores the same backup. They
    ///   derive the identity from the backup, the addresses and the
    ///   [token](Builder::cluster_token), so change the token to restore that backup once more.
    ///
    /// The start fails with [`StartError::Backup`](crate::StartError::Backup), before it writes any
    /// data, if the file is damaged, incomplete, of another application, or of a
    /// [version](StateMachine#versions) that this program cannot use. After a crash during the
    /// restore, the next start repeats it; without this setting, that start fails.
    pub fn restore(mut self, backup: impl Into<PathBuf>) -> Self {
        self.settings.backup = Some(backup.into());
        self
    }
}

/// Writes a backup to an absolute path. The temporary file is deleted if this ends early.
fn write_file(
    mut encoder: Encoder,
    path: &Path,
    cancelled: &CancellationToken,
) -> Result<(), BackupError> {
    let directory = path.parent().unwrap_or(path);
    let mut file = NamedTempFile::new_in(directory)?;
    while let Some(bytes) = encoder.next_bytes()? {
        if cancelled.is_cancelled() {
            return Err(ReplicationError::Stopped.into());
        }
        file.write_all(&bytes)?;
    }

    file.as_file().sync_all()?;
    file.persist(path).map_err(io::Error::from)?;
    Ok(File::open(directory)?.sync_all()?)
}
