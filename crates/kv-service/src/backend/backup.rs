//! Streams a backup of a running node: a file in etcd's database format, followed by its SHA-256.

use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_kv_statemachine::backup::{BackupError, Exporter};
use balsa_kv_statemachine::{KvView, storage_error};
use bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::Maintenance;
use crate::error::Error;

/// The maximum number of concurrent backups. Each backup occupies a read thread, and pins old data
/// on disk.
pub(crate) const MAX_CONCURRENT_BACKUPS: usize = 2;
/// A backup is aborted if its reader takes no chunk for this long.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a chunk. It is four times etcd's, which saves CPU time in the client.
const CHUNK_BYTES: usize = 128 * 1024;
/// How many bytes the thread that writes the backup passes on at once. Chunks are batched because
/// each handover wakes two threads.
const BATCH_BYTES: usize = 4 * CHUNK_BYTES;
/// How many batches are buffered ahead of the reader.
const QUEUE_LENGTH: usize = 4;
const HASH_BYTES: u64 = SHA256_OUTPUT_LEN as u64;

type Chunk = Result<Bytes, Error>;

/// A backup stream. Its chunks, concatenated, are a file in the format of `etcdctl snapshot save`.
/// Dropping it cancels the backup.
pub struct Backup {
    chunks: mpsc::Receiver<Chunk>,
    /// The unread part of the most recently received batch.
    batch: Bytes,
    remaining_bytes: u64,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup")
            .field("remaining_bytes", &self.remaining_bytes)
            .finish_non_exhaustive()
    }
}

impl Backup {
    /// The next chunk; `None` after the last one.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`], [`Error::Stopped`], or [`Error::TimedOut`] if no chunk was taken for a
    /// minute. The file is incomplete then.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        if self.batch.is_empty() {
            self.batch = self.chunks.recv().await.ok_or(Error::Stopped)??;
        }
        let chunk = self.batch.split_to(self.batch.len().min(CHUNK_BYTES));
        let remaining_bytes = self.remaining_bytes.checked_sub(chunk.len() as u64);
        let too_long = || Error::internal(io::Error::other("the backup is longer than measured"));
        self.remaining_bytes = remaining_bytes.ok_or_else(too_long)?;
        Ok(Some(chunk))
    }

    /// The number of bytes that remain to be read. This includes the 32-byte SHA-256 at the end of
    /// the backup.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }
}

impl Maintenance<'_> {
    /// Starts a backup of the keys with their history, the leases, the users and the roles. Returns
    /// once the backup's size is known, which takes one scan of the changes. Reads and writes
    /// continue.
    ///
    /// The backup includes all writes that were acknowledged before the call. If this member cannot
    /// reach a leader, the backup includes only what it has applied, and there is no error.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`] while this node is sending two other backups, [`Error::Storage`]
    /// or [`Error::Stopped`].
    pub async fn backup(self) -> Result<Backup, Error> {
        if self.backend.has_leader()
            && let Err(error) = self.backend.read_barrier().await
        {
            tracing::warn!(%error, "the backup may lack the latest writes");
        }

        let view = self.backend.inner.reader.view();
        self.backend.authorize_on(&view, &[RequiredPermission::Root])?;

        let permit = Arc::clone(&self.backend.inner.backups).try_acquire_owned();
        let permit = permit.map_err(|_| Error::TooManyRequests)?;

        let (measured, size) = oneshot::channel();
        // In a simulation the writer cannot wait for the reader, so the whole backup is queued.
        let is_simulated = self.backend.inner.environment().is_simulated();
        let queue_length = if is_simulated { Semaphore::MAX_PERMITS } else { QUEUE_LENGTH };
        let (written, mut unsent) = mpsc::channel(queue_length);

        let view = self.backend.inner.yielding(view);
        self.backend.inner.read_threads.spawn_blocking(move || {
            write_backup(view, measured, &written);
            drop(permit);
        });

        // The writing thread cannot time out on its own. This task enforces the timeout, and stops
        // the thread by dropping `unsent`.
        let (sender, chunks) = mpsc::channel(2);
        let stopping = self.backend.inner.stopping.clone();
        self.backend.inner.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = stopping.cancelled() => {}
                () = sender.closed() => {}
                () = forward(&mut unsent, &sender, READER_TIMEOUT) => {}
            }
        });

        let remaining_bytes = size.await.map_err(|_| Error::Stopped)??;
        Ok(Backup { chunks, batch: Bytes::new(), remaining_bytes })
    }
}

/// Writes a backup of `view`. Sends its size to `measured`, and then its content to `chunks`. Stops
/// early if the receiver of `chunks` is dropped.
fn write_backup(
    view: KvView,
    measured: oneshot::Sender<Result<u64, Error>>,
    chunks: &mpsc::Sender<Chunk>,
) {
    let failed = |error: BackupError| match error {
        _ if chunks.is_closed() => Error::Stopped,
        BackupError::Storage(error) => storage_error(error),
        error => Error::internal(error),
    };

    let revision = view.revision();
    let reader = chunks.clone();
    let export = match Exporter::measure(view.cancellable(move || reader.is_closed())) {
        Ok(export) => export,
        Err(error) => {
            let _ = measured.send(Err(failed(error)));
            return;
        }
    };

    let bytes = export.size_bytes() + HASH_BYTES;
    // Ignore the error: if the caller is gone, sending the first chunk fails too, which ends the
    // backup.
    let _ = measured.send(Ok(bytes));

    let batch = Vec::with_capacity(BATCH_BYTES);
    let mut out = ChunkSender { chunks, batch, hash: digest::Context::new(&SHA256) };
    let written = export.write(&mut out).and_then(|()| Ok(out.flush()?));
    let hash = out.hash.finish();
    let last = written.map(|()| Bytes::copy_from_slice(hash.as_ref())).map_err(failed);

    match (last.is_ok(), send(chunks, last)) {
        (true, Ok(())) => tracing::info!(revision, bytes, "backup sent"),
        _ => tracing::warn!(revision, bytes, "backup not completed"),
    }
}

/// Sends a chunk, and blocks only if the queue is full.
#[expect(clippy::disallowed_methods, reason = "a simulation's queue is never full")]
fn send(chunks: &mpsc::Sender<Chunk>, chunk: Chunk) -> io::Result<()> {
    let is_sent = match chunks.try_send(chunk) {
        Err(TrySendError::Full(chunk)) => chunks.blocking_send(chunk).is_ok(),
        sent => sent.is_ok(),
    };
    if is_sent { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
}

/// Forwards chunks to the reader. Ends with a timeout error if the reader takes no chunk within
/// `limit`.
async fn forward(from: &mut mpsc::Receiver<Chunk>, to: &mpsc::Sender<Chunk>, limit: Duration) {
    // Reserve a slot for the error, since the queue is full at a timeout.
    let Ok(room_for_error) = to.reserve().await else { return };
    while let Some(chunk) = from.recv().await {
        if timeout(limit, to.send(chunk)).await.is_err() {
            return room_for_error.send(Err(Error::TimedOut));
        }
    }
}

/// Hashes what is written, and sends it in batches.
struct ChunkSender<'a> {
    chunks: &'a mpsc::Sender<Chunk>,
    batch: Vec<u8>,
    hash: digest::Context,
}

impl Write for ChunkSender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(BATCH_BYTES - self.batch.len());
        self.hash.update(&bytes[..taken]);
        self.batch.extend_from_slice(&bytes[..taken]);

        if self.batch.len() == BATCH_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let batch = std::mem::replace(&mut self.batch, Vec::with_capacity(BATCH_BYTES));
        send(self.chunks, Ok(batch.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reader_that_waits_too_long_gets_an_error() {
        let (written, mut unsent) = mpsc::channel(QUEUE_LENGTH);
        let (sender, chunks) = mpsc::channel(2);
        (0..3).for_each(|_| written.try_send(Ok(Bytes::from("a"))).unwrap());
        forward(&mut unsent, &sender, Duration::from_millis(1)).await;
        let mut backup = Backup { chunks, batch: Bytes::new(), remaining_bytes: 3 };
        assert_eq!(backup.next().await, Ok(Some(Bytes::from("a"))));
        assert_eq!(backup.next().await, Err(Error::TimedOut));
    }
}
