//! Connects code that writes a stream with code that reads it, in bounded memory.
//!
//! Both sides block, so one of them needs its own thread. Simulations stay deterministic despite
//! that thread, because it uses neither a clock nor a simulated disk, and the caller waits for its
//! output.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "see above")]

use std::io::{self, Read, Write};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use balsa_raft_core::SnapshotMeta;
use balsa_raft_runtime::environment::STACK_BYTES;
use balsa_raft_storage::{SnapshotJob, SnapshotSink, StorageError};
use bytes::{Buf, Bytes};

/// A pipe holds this many chunks, each of at most [`CHUNK_BYTES`].
const CHUNKS: usize = 16;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// Calls `write` with a stream that goes to `out`, while `read` consumes a copy of the same bytes
/// on another thread.
///
/// # Errors
///
/// Fails if `out` fails. In that case `write` gets an error too, and `read` sees the end of the
/// stream.
pub(crate) fn tee(
    out: &mut dyn Write,
    write: &mut dyn FnMut(&mut dyn Write),
    read: &mut (dyn FnMut(&mut dyn Read) + Send),
) -> io::Result<()> {
    thread::scope(|scope| {
        let (sender, receiver) = sync_channel(CHUNKS);
        let span = tracing::Span::current();
        let read =
            move || span.in_scope(|| read(&mut PipeReader { receiver, chunk: Bytes::new() }));
        let reader = builder().spawn_scoped(scope, read)?;

        let mut error = None;
        write(&mut writer(|bytes| {
            for chunk in bytes.chunks(CHUNK_BYTES) {
                out.write_all(chunk).map_err(|failure| error.get_or_insert(failure).kind())?;
                // If the reader has stopped early, it reports its own error.
                let _ = sender.send(Bytes::copy_from_slice(chunk));
            }
            Ok(())
        }));
        drop(sender);
        reader.join().unwrap_or_else(|panic| resume_unwind(panic));
        error.map_or(Ok(()), Err)
    })
}

/// A stream that passes all of its bytes to a function.
pub(crate) fn writer(write: impl FnMut(&[u8]) -> io::Result<()>) -> impl Write {
    Writer(write)
}

fn builder() -> thread::Builder {
    thread::Builder::new().name("balsa-snapshot".to_owned()).stack_size(STACK_BYTES)
}

struct Writer<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for Writer<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct PipeReader {
    receiver: Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for PipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Ok(chunk) = self.receiver.recv() else { break };
            self.chunk = chunk;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

/// A piece of a snapshot.
pub(crate) struct Piece {
    /// If this piece starts a new file, the name of that file.
    pub(crate) file: Option<String>,
    pub(crate) bytes: Bytes,
}

/// Streams a snapshot from the job that writes it to a reader, without storing it. Dropping the
/// pipe ends the job.
pub(crate) struct SnapshotPipe {
    receiver: Receiver<Piece>,
    job: Option<JoinHandle<Result<SnapshotMeta, StorageError>>>,
}

impl SnapshotPipe {
    pub(crate) fn spawn(job: Box<dyn SnapshotJob>) -> Result<SnapshotPipe, StorageError> {
        let (sender, receiver) = sync_channel(CHUNKS);
        let job = builder().spawn(move || job.run(&mut PipeSink(sender))).map_err(failed)?;
        Ok(SnapshotPipe { receiver, job: Some(job) })
    }

    /// The next piece, or `None` once the job has succeeded. This call blocks.
    pub(crate) fn next_piece(&mut self) -> Result<Option<Piece>, StorageError> {
        if let Ok(piece) = self.receiver.recv() {
            return Ok(Some(piece));
        }
        if let Some(job) = self.job.take() {
            job.join()
                .map_err(|_| failed(io::Error::other("the state machine has panicked")))??;
        }
        Ok(None)
    }
}

struct PipeSink(SyncSender<Piece>);

impl PipeSink {
    fn send(&self, file: Option<String>, bytes: &[u8]) -> Result<(), StorageError> {
        let piece = Piece { file, bytes: Bytes::copy_from_slice(bytes) };
        self.0.send(piece).map_err(|_| failed(io::ErrorKind::BrokenPipe.into()))
    }
}

impl SnapshotSink for PipeSink {
    fn begin_file(&mut self, name: &str) -> Result<(), StorageError> {
        self.send(Some(name.to_owned()), &[])
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        bytes.chunks(CHUNK_BYTES).try_for_each(|chunk| self.send(None, chunk))
    }

    fn directory(&self) -> Option<PathBuf> {
        None
    }

    fn finish(self: Box<Self>, _: SnapshotMeta) -> Result<(), StorageError> {
        Ok(())
    }
}

fn failed(error: io::Error) -> StorageError {
    StorageError::io("stream", "a snapshot", error)
}
