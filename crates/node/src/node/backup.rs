//! Takes backups of a running node, and makes data directories from them.
//!
//! ```text
//!   Client::backup ──▶ a file: etcd's database, then its SHA-256 ──▶ NodeBuilder::restore
//! ```
//!
//! A restore imports the file into a temporary store, and writes that as a snapshot of Raft, with
//! an empty log after it. A node reads its state from this snapshot at its first start.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use kv_statemachine::KvView;
use kv_statemachine::auth::Need;
use kv_statemachine::backup::{BackupError, Export, Imported, import, unapplied_entries};
use raft_core::{HardState, Membership, NodeId};
use raft_storage::{LogWrite, StateMachine, StorageError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::builder::{NodeBuilder, Settings, StartError};
use super::directory::{self, Owner};
use super::{Client, Error, InitialMember, launch, member};

/// How many backups a node sends at a time. Each has a thread for slow reads, and keeps the old
/// data of its state on the disk.
pub(super) const BACKUPS_AT_A_TIME: usize = 2;
/// A backup ends if its reader takes no chunk for this time.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a chunk, as in etcd.
const CHUNK_BYTES: usize = 32 * 1024;
/// How many chunks are prepared before they are read.
const QUEUE_LENGTH: usize = 8;
const HASH_BYTES: u64 = SHA256_OUTPUT_LEN as u64;

type Chunk = Result<Bytes, Error>;

/// A backup that is being read. Its chunks, one after the other, are a file in the format of
/// `etcdctl snapshot save`. Dropping it cancels the backup.
pub struct Backup {
    chunks: mpsc::Receiver<Chunk>,
    remaining_bytes: u64,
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
        let chunk = self.chunks.recv().await.ok_or(Error::Stopped)??;
        self.remaining_bytes -= chunk.len() as u64;
        Ok(Some(chunk))
    }

    /// The size of the chunks that are not read yet. The last 32 bytes are the SHA-256.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }
}

impl Client {
    /// Begins a backup of the keys with their history, the leases, the users and the roles. It
    /// returns when the backup is measured, which reads all data once. Reads and writes continue.
    ///
    /// The backup has all writes that were acknowledged before the call. But if this member reaches
    /// no leader, it has only what this member has applied, and there is no error.
    ///
    /// # Errors
    ///
    /// [`Error::TooManyRequests`] while two other backups are read from this node; see [`Error`].
    pub async fn backup(&self) -> Result<Backup, Error> {
        if self.has_leader()
            && let Err(error) = self.ready().await
        {
            tracing::warn!(%error, "the backup may lack the latest writes");
        }
        let view = self.inner.reader.view();
        self.authorize_on(&view, &[Need::Root])?;
        let permit = Arc::clone(&self.inner.backup_permits).try_acquire_owned();
        let permit = permit.map_err(|_| Error::TooManyRequests)?;

        let (measured, size) = oneshot::channel();
        let (written, mut unsent) = mpsc::channel(QUEUE_LENGTH);
        self.inner.read_threads.spawn_blocking(move || {
            write_backup(view, measured, &written);
            drop(permit);
        });
        // The thread has no timers. This task ends it by dropping `unsent`.
        let (sender, chunks) = mpsc::channel(2);
        let stopping = self.inner.stopping.clone();
        self.inner.runtime.spawn(async move {
            tokio::select! {
                () = forward(&mut unsent, &sender, READER_TIMEOUT) => {}
                () = sender.closed() => {}
                () = stopping.cancelled() => {}
            }
        });
        Ok(Backup { remaining_bytes: size.await.map_err(|_| Error::Stopped)??, chunks })
    }
}

/// Sends the size of a backup, and then its chunks, until they have no receiver.
fn write_backup(
    view: KvView,
    measured: oneshot::Sender<Result<u64, Error>>,
    chunks: &mpsc::Sender<Chunk>,
) {
    let failed = |error: BackupError| match error {
        _ if chunks.is_closed() => Error::Stopped,
        error => Error::Storage(error.to_string()),
    };
    let revision = view.revision();
    let export = match Export::measure(view, &|| chunks.is_closed()) {
        Ok(export) => export,
        Err(error) => return drop(measured.send(Err(failed(error)))),
    };
    let bytes = export.size_bytes() + HASH_BYTES;
    drop(measured.send(Ok(bytes)));
    let sender = ChunkSender { chunks, hash: digest::Context::new(&SHA256) };
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, sender);
    let written = export.write(&mut out).and_then(|()| Ok(out.flush()?));
    let hash = out.into_parts().0.hash.finish();
    let last = written.map(|()| Bytes::copy_from_slice(hash.as_ref())).map_err(failed);
    match (last.is_ok(), chunks.blocking_send(last)) {
        (true, Ok(())) => tracing::info!(revision, bytes, "backup sent"),
        _ => tracing::warn!(revision, bytes, "backup not completed"),
    }
}

/// Passes chunks on, until the reader is too slow.
async fn forward(from: &mut mpsc::Receiver<Chunk>, to: &mpsc::Sender<Chunk>, limit: Duration) {
    // The error needs its own room, since the queue is full at a timeout.
    let Ok(room_for_error) = to.reserve().await else { return };
    while let Some(chunk) = from.recv().await {
        if timeout(limit, to.send(chunk)).await.is_err() {
            return room_for_error.send(Err(Error::TimedOut));
        }
    }
}

/// Hashes what is written, and sends it in chunks.
struct ChunkSender<'a> {
    chunks: &'a mpsc::Sender<Chunk>,
    hash: digest::Context,
}

impl Write for ChunkSender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.hash.update(chunk);
        let sent = self.chunks.blocking_send(Ok(Bytes::copy_from_slice(chunk)));
        sent.map(|()| chunk.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What is restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreSource {
    /// A backup of Balsa, or a snapshot of etcd.
    File(PathBuf),
    /// The same, but its SHA-256 may be wrong or missing, as in a copy of etcd's `member/snap/db`.
    UncheckedFile(PathBuf),
    /// The data directory of an etcd that was stopped. It is only read.
    EtcdDataDir {
        /// etcd's `--data-dir`.
        data_dir: PathBuf,
        /// etcd's `--wal-dir`, if it had one.
        wal_dir: Option<PathBuf>,
    },
}

/// What a restored data directory contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The id of the new cluster. It depends on the members and on the data, so members that were
    /// restored from different data reject each other.
    pub cluster: u64,
    /// The id of this member.
    pub member: NodeId,
    /// The latest revision.
    pub revision: i64,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases. Each has its whole TTL again.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// How many keys named a lease that the backup does not have. They have no lease now.
    pub keys_of_missing_leases: u64,
}

/// Why a restore has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The source cannot be used.
    #[error("{}: {why}", path.display())]
    Source {
        /// The file.
        path: PathBuf,
        /// The reason, and what to do.
        why: String,
    },
    /// A setting is invalid, or the data directory cannot be used.
    #[error(transparent)]
    Node(#[from] StartError),
}

impl From<StorageError> for RestoreError {
    fn from(error: StorageError) -> RestoreError {
        RestoreError::Node(error.into())
    }
}

impl NodeBuilder {
    /// Makes the data directory of this member of a new cluster, with the data of a backup. Call it
    /// for each initial member, with the same source, and then start them. It blocks until it is done.
    ///
    /// If `revision_bump` is not 0, it is added to the revision, and all history is compacted. Use
    /// that if clients may have seen later revisions than the backup has.
    ///
    /// The data directory must be empty. If the restore fails or is interrupted after it has begun
    /// to write, no node starts with that directory until a restore has succeeded there.
    ///
    /// # Errors
    ///
    /// See [`RestoreError`].
    pub fn restore(
        self,
        source: &RestoreSource,
        revision_bump: u64,
    ) -> Result<Restored, RestoreError> {
        let NodeBuilder { common: mut settings, special } = self;
        let own = settings.find_own_initial_member()?;
        let founding = launch::bootstrap_owner(&settings, &own)?;
        let (data_dir, seed) = (&settings.data_dir, launch::random()?);
        let (path, file) = source.open()?;

        let restore = directory::Restore::begin(data_dir)?;
        let store = super::open_state(&restore.temporary(), &founding, seed, special.in_memory)?;
        store.keep_compactions_within(u64::MAX)?;
        let membership = founding.bootstrap.membership.clone();
        let Imported { mut machine, keys_of_missing_leases } =
            import(file, store, membership, revision_bump).map_err(|error| match error {
                BackupError::Storage(error) => error.into(),
                error => unusable(&path, error),
            })?;
        let mut sink = directory::open_snapshots(data_dir, settings.disk_reserve)?.create()?;
        let covered = machine.prepare_snapshot()?.run(sink.as_mut())?;
        sink.finish(covered.clone())?;

        let view = machine.reader().view();
        let cluster = member::restored_cluster_id(founding.cluster, view.state_hash()?);
        let (mut log, _) = directory::open_log(data_dir, &Owner { cluster, ..founding }, seed)?;
        let hard_state = HardState { term: covered.position.term, vote: None };
        log.write(&[LogWrite::HardState(hard_state), LogWrite::Reset(covered)])?;
        let restored = Restored {
            cluster,
            member: founding.node,
            revision: view.revision(),
            keys: view.key_count(),
            leases: view.lease_count(),
            users: view.auth().users().count() as u64,
            keys_of_missing_leases,
        };
        drop((view, machine, log));
        restore.finish()?;
        Ok(restored)
    }
}

/// Rejects the first start of a restored directory if the settings name other members than the
/// restore did. Later starts ignore these settings, since members change. Without this check,
/// three directories that were restored without `--initial-cluster` would run as three clusters.
pub(super) fn check_members(
    settings: &Settings,
    restored: &Membership,
    own: NodeId,
) -> Result<(), StartError> {
    let restored = member::members(restored);
    let given = member::members(&member::bootstrap(&settings.initial_members, "").membership);
    let is_same = given.len() == restored.len()
        && given
            .values()
            .all(|initial_member| restored.values().any(|other| other == initial_member))
        && restored.get(&own).is_some_and(|own| own.name == settings.name);
    // A single initial member is the default, for a start without a list of members.
    if given.len() == 1 || is_same {
        return Ok(());
    }
    let describe = |initial_member: &InitialMember| {
        format!("{}={}", initial_member.name, initial_member.peer_urls.join(","))
    };
    Err(StartError::Config(format!(
        "{} was restored for the member {} of {}, but --name and --initial-cluster say otherwise: \
         correct them, or delete the directory and restore it with these flags",
        settings.data_dir.display(),
        restored.get(&own).map_or("", |own| &own.name),
        restored.values().map(describe).collect::<Vec<_>>().join(",")
    )))
}

impl RestoreSource {
    /// Opens the database, and checks that it is complete.
    fn open(&self) -> Result<(PathBuf, File), RestoreError> {
        let path = match self {
            RestoreSource::File(path) | RestoreSource::UncheckedFile(path) => path.clone(),
            RestoreSource::EtcdDataDir { data_dir, .. } => data_dir.join("member/snap/db"),
        };
        if path.is_dir() {
            return Err(unusable(&path, "it is a directory; that of etcd needs --from-data-dir"));
        }
        if matches!(self, RestoreSource::EtcdDataDir { .. }) && !path.exists() {
            return Err(unusable(&path, "it is missing, so this is no data directory of etcd"));
        }
        let file = File::open(&path).map_err(|error| unusable(&path, error))?;
        // etcd holds a lock on its database while it runs.
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return Err(unusable(&path, "it is in use; stop etcd first"));
        }
        let problem = match self {
            RestoreSource::File(_) => check_hash(&file).map_err(BackupError::from),
            RestoreSource::UncheckedFile(_) => Ok(None),
            RestoreSource::EtcdDataDir { data_dir, wal_dir } => {
                check_wal(&file, wal_dir.as_ref().unwrap_or(&data_dir.join("member/wal")))
            }
        };
        match problem.map_err(|error| unusable(&path, error))? {
            Some(problem) => Err(unusable(&path, problem)),
            None => Ok((path, file)),
        }
    }
}

/// Says what is wrong with the SHA-256 at the end of a file.
fn check_hash(mut file: &File) -> io::Result<Option<String>> {
    let length = file.metadata()?.len();
    // A database consists of whole pages.
    if length % 512 != HASH_BYTES {
        let why = "it does not end with a SHA-256: it is incomplete, or no snapshot. A copy of \
                   etcd's member/snap/db needs --skip-hash-check";
        return Ok(Some(why.to_owned()));
    }
    let (mut hash, mut buffer) = (digest::Context::new(&SHA256), vec![0; CHUNK_BYTES]);
    let mut left = length - HASH_BYTES;
    while left > 0 {
        let chunk = &mut buffer[..left.min(CHUNK_BYTES as u64) as usize];
        file.read_exact(chunk)?;
        hash.update(chunk);
        left -= chunk.len() as u64;
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut expected)?;
    let why = "it is damaged: its SHA-256 does not match. Use another snapshot";
    Ok((hash.finish().as_ref() != expected).then(|| why.to_owned()))
}

/// Says which writes are only in etcd's write-ahead log.
fn check_wal(database: &File, directory: &Path) -> Result<Option<String>, BackupError> {
    let listed = fs::read_dir(directory).into_iter().flatten();
    let mut files = listed.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files.sort();
    let problem = if files.is_empty() {
        format!("it may lack writes, and {} has no log to compare it with", directory.display())
    } else {
        let files = files.iter().map(|path| File::open(path).map(BufReader::new));
        match unapplied_entries(database, files)? {
            0 => return Ok(None),
            count => format!("it may lack the last {count} entries of etcd's log"),
        }
    };
    Ok(Some(format!(
        "{problem}. Start etcd again, stop its clients, and take a snapshot. To go on without \
         such writes, restore this file with --skip-hash-check"
    )))
}

fn unusable(path: &Path, why: impl ToString) -> RestoreError {
    RestoreError::Source { path: path.to_owned(), why: why.to_string() }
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
        let mut backup = Backup { chunks, remaining_bytes: 3 };
        assert_eq!(backup.next().await, Ok(Some(Bytes::from("a"))));
        assert_eq!(backup.next().await, Err(Error::TimedOut));
    }
}
