//! Backups of a [`ReplicatedNode`] (docs/adr/0015-initial-snapshot.md).
//!
//! To make a backup, the node performs a linearizable read, writes a snapshot to its own disk, and
//! copies that snapshot to the destination. A slow destination therefore only delays the removal of
//! the snapshot's files; it does not keep a transaction of the state machine open. If the disk has
//! no room for the snapshot, the state machine writes straight to the destination instead.

pub(super) mod format;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::machine::{Applier, SnapshotPurpose, StateMachine};
use balsa_raft_core::{Index, LogId};
use balsa_raft_storage::files::PartialFile;
use balsa_raft_storage::{RawStateMachine, StorageError};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::{Inner, ReplicatedNode, ReplicationError};
use crate::pipe::SnapshotPipe;
use format::{Encoder, Source};

/// Why a backup failed. The node keeps running, and the partial backup cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// There is no quorum, or the node has stopped.
    #[error(transparent)]
    Node(#[from] ReplicationError),
    /// The node cannot read its snapshot, or the state machine cannot write one.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Writing to the destination has failed.
    #[error("cannot write the backup: {0}")]
    Write(io::Error),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> BackupError {
        BackupError::Write(error)
    }
}

/// Methods that write backups.
impl<S: StateMachine> ReplicatedNode<S> {
    /// Writes a backup for [`Builder::restore_from`](crate::Builder::restore_from) to a stream, and
    /// flushes the stream. Returns the index of the last log entry in it.
    ///
    /// The backup includes every write that was acknowledged anywhere in the cluster before this
    /// call. It also holds the [idempotency keys](ReplicatedNode::write_with_key), and ends with a
    /// checksum.
    ///
    /// The node takes a snapshot and copies it to `out` a megabyte at a time, while writes
    /// continue. If the disk is too full to store the snapshot, the node writes it directly to
    /// `out`. The call times out if there is no quorum, but the copying has no timeout.
    ///
    /// # Errors
    ///
    /// [`BackupError::Write`] if `out` fails. After any other error, retry on another node.
    pub async fn backup(&self, out: impl AsyncWrite + Unpin) -> Result<Index, BackupError> {
        self.inner.backup(out).await
    }

    /// Like [`ReplicatedNode::backup`], but writes a file that only its owner can read.
    ///
    /// The backup is written to `PATH.part`, synced, and then renamed to `PATH`, replacing any
    /// existing file.
    ///
    /// # Errors
    ///
    /// [`BackupError::Write`] if the file cannot be written, or another backup is writing it. After
    /// any other error, retry on another node.
    pub async fn backup_to_file(&self, path: impl AsRef<Path>) -> Result<Index, BackupError> {
        self.inner.backup_to_file(std::path::absolute(path)?).await
    }
}

impl Inner {
    async fn backup(&self, mut out: impl AsyncWrite + Unpin) -> Result<Index, BackupError> {
        let mut encoder = self.begin_backup().await?;
        let index = encoder.position.index;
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

    async fn backup_to_file(&self, path: PathBuf) -> Result<Index, BackupError> {
        let encoder = self.begin_backup().await?;
        let index = encoder.position.index;

        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let write = async {
            self.run_blocking(move || write_file(encoder, &path, &cancelled)).await??;
            Ok(index)
        };
        self.while_running(write).await
    }

    async fn begin_backup(&self) -> Result<Encoder, BackupError> {
        self.catch_up().await?;

        // Pass `false`, so that frequent backups do not purge log entries that a lagging member
        // still needs.
        let (position, source) = match self.wait_for_snapshot(false).await {
            Ok(_) => self.open_snapshot().await?,
            Err(ReplicationError::Snapshot(_)) => self.stream_snapshot().await?,
            Err(error) => return Err(error.into()),
        };
        Ok(Encoder::new(self.running.handle.lineage.application, position, source))
    }

    async fn open_snapshot(&self) -> Result<(LogId, Source), BackupError> {
        let snapshots = self.snapshots.upgrade().ok_or(ReplicationError::Stopped)?;
        let snapshot = self.run_blocking(move || snapshots.open_newest()).await??;
        Ok((snapshot.meta().position, Source::Stored(snapshot)))
    }

    async fn stream_snapshot(&self) -> Result<(LogId, Source), BackupError> {
        let state = Arc::clone(&self.state);
        let capture = |applier: &Applier| {
            (applier.applied().position, applier.snapshot(SnapshotPurpose::Backup))
        };
        let captured = self.run_blocking(move || state.read_blocking(capture)).await?;
        let (position, job) = captured.ok_or(ReplicationError::Stopped)?;
        Ok((position, Source::Streamed(SnapshotPipe::spawn(job?)?)))
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ReplicationError> {
        self.running
            .runtime
            .read_threads()
            .spawn_blocking(work)
            .await
            .map_err(|_| ReplicationError::Stopped)
    }

    /// Runs `copy`, and cancels it if the node stops. The open snapshot holds a lock in the data
    /// directory, which a stopped node must release.
    async fn while_running(
        &self,
        copy: impl Future<Output = Result<Index, BackupError>>,
    ) -> Result<Index, BackupError> {
        tokio::select! {
            biased;
            copied = copy => copied,
            _ = self.running.wait() => Err(ReplicationError::Stopped.into()),
        }
    }
}

/// Writes a backup to an absolute path. The temporary file is deleted if this ends early.
fn write_file(
    mut encoder: Encoder,
    path: &Path,
    cancelled: &CancellationToken,
) -> Result<(), BackupError> {
    let file = PartialFile::create(path)?;
    while let Some(bytes) = encoder.next_bytes()? {
        if cancelled.is_cancelled() {
            return Err(ReplicationError::Stopped.into());
        }
        file.as_file().write_all(&bytes)?;
    }

    Ok(file.persist()?)
}
