//! Creates a data directory from a backup, or from etcd's data directory.
//!
//! A restore imports the file into a temporary store, and writes that as a Raft snapshot, with an
//! empty log after it. A node reads its state from this snapshot at its first start.
//!
//! There are three kinds of restore. [`NodeBuilder::restore`] and the adoption of etcd's data run
//! before the node starts. An [`InitialBackup`] is restored during startup, once the node knows
//! that it bootstraps a cluster. All three run an [`Importer`] within a [`Restore`].

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;

use aws_lc_rs::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use balsa_kv_service::{MemoryLimit, RootPassword};
use balsa_kv_statemachine::backup::{
    BackupAuth, BackupError, EtcdMember, ImportedStore, import, import_standby,
};
use balsa_kv_statemachine::{AlarmKind, Revision};
use balsa_panics::lock;
use balsa_raft_core::{Membership, NodeId, SnapshotMeta};
use balsa_raft_net::Caller;
use balsa_raft_runtime::directory::{DataDir, Origin, Owner, Restore, member_dir};
use balsa_raft_runtime::membership::restored_cluster_id;
use balsa_raft_runtime::{Availability, InitialState, StartError};
use balsa_raft_storage::{RawStateMachine, SnapshotStore, StorageError};
use bytes::Bytes;

use super::encryption::{BackupKeys, BackupReader, EncryptedBackup, is_encrypted};
use crate::builder::{NodeBuilder, NodeSettingNames, StorePurpose, open_store};
use crate::etcd_files::{ETCD_DATABASE, ETCD_WAL, create_guard, wal_files};

/// What to restore from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreSource {
    /// A Balsa backup or an etcd snapshot. An encrypted one needs `NodeBuilder::backup_keys`.
    File(PathBuf),
    /// A backup or snapshot whose SHA-256 may be wrong or missing, such as a copy of etcd's
    /// `member/snap/db`.
    UncheckedFile(PathBuf),
    /// The contents of a backup or a snapshot, with its SHA-256. They must not be encrypted.
    Bytes(Bytes),
    /// The data directory of a stopped etcd. It is not modified.
    EtcdDataDir {
        /// etcd's `--data-dir`.
        data_dir: PathBuf,
        /// etcd's `--wal-dir`, if it had one.
        wal_dir: Option<PathBuf>,
    },
}

/// What a restored data directory contains.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The id of the new cluster. It depends on the members and on the data, so members that were
    /// restored from different data reject each other.
    pub cluster: u64,
    /// The id of this member.
    pub member: NodeId,
    /// The latest revision.
    pub revision: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases. Each restarts with its full TTL.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// How many keys referred to a lease that is not in the backup. They are restored without a
    /// lease.
    pub keys_of_missing_leases: u64,
    /// Whether the backup has the alarm `CORRUPT`. The cluster then rejects writes until that alarm
    /// is cleared.
    pub has_corruption_alarm: bool,
}

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    #[error("{}", .0.explain(&NodeSettingNames::LIBRARY.replica))]
    Node(StartError),
}

impl RestoreError {
    /// Formats the error, and uses `names` to refer to the settings that the operator must change.
    pub fn explain(&self, names: &NodeSettingNames) -> String {
        match self {
            RestoreError::Node(error) => error.explain(&names.replica),
            error => error.to_string(),
        }
    }
}

impl From<StartError> for RestoreError {
    fn from(error: StartError) -> RestoreError {
        RestoreError::Node(error)
    }
}

impl From<StorageError> for RestoreError {
    fn from(error: StorageError) -> RestoreError {
        RestoreError::Node(error.into())
    }
}

impl NodeBuilder {
    /// Creates this member's data directory for a new cluster, from a backup. Call it for each
    /// initial member with the same source, and then start them. This call blocks.
    ///
    /// If `revision_bump` is not 0, it is added to the revision, and all history is compacted. Use
    /// that if clients may have seen later revisions than the backup has.
    ///
    /// `progress` gets the fraction of the backup that has been read, from 0 to 1.
    ///
    /// The data directory's subdirectory `member` must be missing or empty. If the restore fails or
    /// is interrupted after it has started writing, no node starts on that directory until a restore
    /// has succeeded there.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Source`] if the backup is missing, damaged or in use, if its key is
    /// missing, or if the
    /// [root password](NodeBuilder::root_password) cannot protect it. [`RestoreError::Node`]
    /// if a setting is invalid, or the data directory is not empty or cannot be written.
    pub fn restore(
        self,
        source: &RestoreSource,
        revision_bump: u64,
        progress: &mut dyn FnMut(f64),
    ) -> Result<RestoreReport, RestoreError> {
        let backup = source.open(&self.backup_keys, self.names)?;
        self.restore_as(backup, ClusterRole::Primary { revision_bump }, progress)
    }

    /// Like [`NodeBuilder::restore`], but the new cluster is a [standby](crate::standby).
    ///
    /// # Errors
    ///
    /// The same as for [`NodeBuilder::restore`]. In addition, the source must have a SHA-256,
    /// because the standby uses it to find its snapshot in the archive.
    pub fn restore_standby(
        self,
        source: &RestoreSource,
        progress: &mut dyn FnMut(f64),
    ) -> Result<RestoreReport, RestoreError> {
        let backup = source.open(&self.backup_keys, self.names)?;
        let why = "a standby needs a snapshot with its SHA-256, from `kvctl backup download`";
        let checked = backup.checked.as_ref().ok_or_else(|| unusable(&backup.path, why))?;
        let (_, hash) = checked.trailer().map_err(|error| unusable(&backup.path, error))?;
        self.restore_as(
            backup,
            ClusterRole::Standby { origin: Bytes::copy_from_slice(&hash) },
            progress,
        )
    }

    fn restore_as(
        self,
        backup: OpenBackup,
        role: ClusterRole,
        progress: &mut dyn FnMut(f64),
    ) -> Result<RestoreReport, RestoreError> {
        let settings = &self.settings;
        let owner = settings.bootstrap_owner()?;
        let OpenBackup { path, mut file, checked } = backup;
        let importer = self.importer(role)?;
        importer.check(&mut file).map_err(|why| unusable(&path, why))?;
        let file = ProgressReader::new(file, progress).map_err(|error| unusable(&path, error))?;

        let data_dir = &settings.data_dir;
        let new_root = data_dir.path().filter(|root| is_missing(root));
        let new_member =
            data_dir.path().map(|root| member_dir(&root)).filter(|dir| is_missing(dir));
        let restore = Restore::begin(settings)?;

        // Checking the SHA-256 takes half as long as the import, so the two run in parallel.
        let (hash, imported) = thread::scope(|scope| {
            let hash = scope.spawn(|| checked.as_ref().map_or(Ok(()), HashedBytes::check));
            let imported = self.import(&restore, owner, &path, file, &importer);
            (hash.join().unwrap_or_else(|panic| resume_unwind(panic)), imported)
        });

        if let Err(error) = hash {
            drop(restore);
            // Remove what the restore has created. If that fails, the record of the unfinished
            // restore still keeps a node from starting.
            if let Some(member) = new_member {
                let _ = fs::remove_dir_all(member);
            }
            // Remove the data directory only if it is empty, since another program may have put
            // files there.
            if let Some(root) = new_root {
                let _ = fs::remove_dir(root);
            }
            return Err(unusable(&path, error));
        }

        imported?.finish(restore)
    }

    /// Imports the database in `file`, and writes it as the Raft snapshot of the new cluster.
    /// `path` is the file's location.
    pub(crate) fn import(
        &self,
        restore: &Restore,
        owner: Owner,
        path: &Path,
        file: impl Read + Seek,
        importer: &Importer,
    ) -> Result<Imported, RestoreError> {
        let membership = owner.bootstrap.membership.clone();

        restore.write_snapshot(|snapshots, temporary| {
            create_guard(&self.settings.data_dir)?;
            let written = importer.write(file, snapshots, membership, temporary);
            let (store, covered) = written.map_err(|error| match error {
                BackupError::Storage(error) => error.into(),
                error => unusable(path, error),
            })?;

            let cluster = restored_cluster_id(owner.cluster, store.state_hash.0);
            let view = store.machine.reader().view();
            let report = RestoreReport {
                cluster,
                member: owner.node,
                revision: Revision(view.revision()),
                keys: view.key_count(),
                leases: view.lease_count(),
                users: view.auth().users().count() as u64,
                keys_of_missing_leases: store.keys_of_missing_leases,
                has_corruption_alarm: view.alarms().is_raised(AlarmKind::CORRUPT),
            };
            Ok(Imported { covered, owner: Owner { cluster, ..owner }, seed: importer.seed, report })
        })
    }

    pub(crate) fn importer(&self, role: ClusterRole) -> Result<Importer, StartError> {
        Ok(Importer {
            role,
            root_password: self.kv.root_password.clone(),
            memory_limit: self.kv.memory_limit,
            in_memory: self.in_memory,
            seed: self.settings.random()?,
        })
    }
}

/// A restore that has written its snapshot.
pub(crate) struct Imported {
    covered: SnapshotMeta,
    owner: Owner,
    seed: u64,
    report: RestoreReport,
}

impl Imported {
    /// Creates the log, which completes the restore. A node can then start on the directory.
    pub(crate) fn finish(self, restore: Restore) -> Result<RestoreReport, RestoreError> {
        restore.finish(self.covered, &self.owner, self.seed)?;
        Ok(self.report)
    }
}

/// What a restored cluster is for.
pub(crate) enum ClusterRole {
    /// It serves clients.
    Primary { revision_bump: u64 },
    /// The cluster is a standby. `origin` is the SHA-256 of the restored backup, by which the
    /// standby finds the place in the archive where its replay begins.
    Standby { origin: Bytes },
}

/// Turns a database in etcd's format into a Raft snapshot.
pub(crate) struct Importer {
    role: ClusterRole,
    root_password: Option<RootPassword>,
    memory_limit: MemoryLimit,
    in_memory: bool,
    seed: u64,
}

impl Importer {
    /// Checks that the database may be restored: the root password, if there is one, must protect
    /// the restored cluster.
    pub(crate) fn check(&self, database: impl Read + Seek) -> Result<(), String> {
        let Some(password) = &self.root_password else { return Ok(()) };
        let auth = BackupAuth::read(database).map_err(|error| error.to_string())?;
        password.check_backup(&auth).map_err(|error| error.to_string())
    }

    /// Imports the database into a state store in the directory `temporary`, then writes the
    /// contents of that store to `snapshots` as a Raft snapshot.
    pub(crate) fn write(
        &self,
        database: impl Read + Seek,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
        temporary: &DataDir,
    ) -> Result<(ImportedStore, SnapshotMeta), BackupError> {
        // The ids are placeholders, because a snapshot does not record them.
        let owner = Owner { node: NodeId(1), cluster: 1, bootstrap: SnapshotMeta::default() };
        let Importer { seed, memory_limit, in_memory, .. } = *self;
        let store =
            open_store(temporary, &owner, seed, memory_limit, in_memory, StorePurpose::Temporary)?;

        let mut imported = match &self.role {
            ClusterRole::Primary { revision_bump } => {
                import(database, store, membership, *revision_bump)
            }
            ClusterRole::Standby { origin } => {
                import_standby(database, store, membership, origin.clone())
            }
        }?;

        if imported.machine.reader().alarms().is_raised(AlarmKind::CORRUPT) {
            tracing::warn!(
                "the restored data has the alarm CORRUPT, so the cluster rejects writes. If the \
                 data is right, run `kvctl alarm disarm`"
            );
        }

        let mut sink = snapshots.create()?;
        let covered = imported.machine.prepare_snapshot()?.run(sink.as_mut())?;
        sink.finish(covered.clone())?;
        Ok((imported, covered))
    }
}

/// The file of [`NodeBuilder::restore_from`], and the settings for importing it.
pub(crate) struct InitialBackup {
    pub path: PathBuf,
    /// Whether the node waits for a missing file, instead of failing.
    pub is_awaited: bool,
    pub revision_bump: u64,
    pub importer: Importer,
    pub keys: BackupKeys,
    pub names: &'static NodeSettingNames,
    /// The file that was verified last. It is kept open, because a newer backup could be renamed to
    /// the same path between the verification and the import.
    pub verified: Mutex<Option<HashedBytes>>,
}

impl InitialBackup {
    fn is_pending(&self) -> bool {
        self.is_awaited && is_missing(&self.path)
    }

    /// Opens the file that is at the path now.
    fn open(&self) -> Result<HashedBytes, StartError> {
        let file = open_unused(&self.path).map_err(|why| self.unusable(why))?;
        HashedBytes::open(file, &self.keys, self.names).map_err(|error| self.unusable(error))
    }

    /// Returns a reader of the file that was verified last.
    fn verified(&self) -> Result<Box<dyn BackupReader>, StartError> {
        let reader = lock(&self.verified).as_ref().map(HashedBytes::reader);
        let reader = reader.ok_or_else(|| self.unusable("it was deleted during the restore"))?;
        reader.map_err(|error| self.unusable(error))
    }

    fn unusable(&self, why: impl ToString) -> StartError {
        StartError::Backup { path: self.path.clone(), source: why.to_string().into() }
    }
}

impl InitialState for InitialBackup {
    fn origin(&self) -> Origin {
        Origin::Backup
    }

    fn file(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn fetch(&self, _: NodeId, _: &[Caller]) -> Result<Availability, StartError> {
        if self.is_pending() {
            // On a shared volume, the other members have refused uploads.
            #[cfg(feature = "server")]
            balsa_backup::Upload::to(&self.path).accept();
            let path = self.path.display();
            return Ok(Availability::Pending(format!(
                "{path} does not exist yet. `kvctl snapshot receive {path}` writes it from standard input"
            )));
        }
        self.open().map(|_| Availability::Ready)
    }

    fn verify(&self) -> Result<(), StartError> {
        // The file may be gone after a crash during the restore. The node then discards what it has
        // written, and waits for the file again.
        if self.is_pending() {
            return Ok(());
        }
        let file = self.open()?;
        let checked = file.check().and_then(|()| file.reader());
        let database = checked.map_err(|error| self.unusable(error))?;
        self.importer.check(database).map_err(|why| self.unusable(why))?;
        *lock(&self.verified) = Some(file);
        Ok(())
    }

    /// Returns a fingerprint of the initial data: the last 16 bytes of the backup's SHA-256,
    /// combined with the revision bump.
    fn digest(&self, _: &SnapshotMeta) -> Result<u128, StartError> {
        let mut file = self.verified()?;
        let mut hash = [0; 16];
        let read = file.seek(SeekFrom::End(-16)).and_then(|_| file.read_exact(&mut hash));
        read.map_err(|error| self.unusable(error))?;
        Ok(u128::from_be_bytes(hash) ^ u128::from(self.revision_bump))
    }

    fn write(
        &self,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
        temporary: &DataDir,
    ) -> Result<SnapshotMeta, StartError> {
        let written = self.importer.write(self.verified()?, snapshots, membership, temporary);
        let (_, covered) = written.map_err(|error| match error {
            BackupError::Storage(error) => error.into(),
            error => self.unusable(error),
        })?;
        Ok(covered)
    }
}

/// Whether there is nothing at a path, not even a link.
fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Reports progress by counting the bytes that are read from a database. The file position would be
/// misleading, since the pages are read in any order.
struct ProgressReader<'a> {
    file: Box<dyn BackupReader>,
    read_bytes: u64,
    total_bytes: u64,
    progress: &'a mut dyn FnMut(f64),
}

impl<'a> ProgressReader<'a> {
    fn new(mut file: Box<dyn BackupReader>, progress: &'a mut dyn FnMut(f64)) -> io::Result<Self> {
        let total_bytes = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        Ok(ProgressReader { file, read_bytes: 0, total_bytes, progress })
    }
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        self.read_bytes += bytes as u64;
        (self.progress)((self.read_bytes as f64 / self.total_bytes as f64).min(1.0));
        Ok(bytes)
    }
}

impl Seek for ProgressReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

struct OpenBackup {
    path: PathBuf,
    file: Box<dyn BackupReader>,
    /// A second handle to the backup, for checking its SHA-256. It is `None` if the check is
    /// skipped.
    checked: Option<HashedBytes>,
}

/// A database that is followed by its SHA-256.
pub(crate) enum HashedBytes {
    File(File),
    Memory(Bytes),
    Encrypted(Arc<dyn EncryptedBackup>),
}

impl HashedBytes {
    /// Checks that the file's key is at hand, if it needs one, and that the file is complete.
    fn open(file: File, keys: &BackupKeys, names: &NodeSettingNames) -> io::Result<HashedBytes> {
        let Some(encrypted) = keys.decrypt(&file)? else {
            check_length(&file, names)?;
            return Ok(HashedBytes::File(file));
        };
        if let Err(error) = check_length(encrypted.reader(), names) {
            // If the encrypted file is truncated, no setting helps.
            encrypted.authenticate()?;
            return Err(error);
        }
        Ok(HashedBytes::Encrypted(encrypted))
    }

    /// A reader at the start of the database. The readers of a plain file share their position.
    fn reader(&self) -> io::Result<Box<dyn BackupReader>> {
        Ok(match self {
            HashedBytes::File(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                Box::new(file)
            }
            HashedBytes::Memory(bytes) => Box::new(Cursor::new(bytes.clone())),
            HashedBytes::Encrypted(encrypted) => encrypted.reader(),
        })
    }

    /// Returns the length of the database, and the SHA-256 that is stored after the database.
    fn trailer(&self) -> io::Result<(u64, [u8; SHA256_OUTPUT_LEN])> {
        let length = match self {
            HashedBytes::File(file) => file.metadata()?.len(),
            HashedBytes::Memory(bytes) => bytes.len() as u64,
            HashedBytes::Encrypted(encrypted) => encrypted.reader().seek(SeekFrom::End(0))?,
        };
        let end =
            length.checked_sub(SHA256_OUTPUT_LEN as u64).ok_or(io::ErrorKind::UnexpectedEof)?;

        let mut hash = [0; SHA256_OUTPUT_LEN];
        self.read_at(end, &mut hash)?;
        Ok((end, hash))
    }

    /// Checks the database against its stored SHA-256. The file position is left unchanged, because
    /// the import reads from the same file.
    fn check(&self) -> io::Result<()> {
        if let HashedBytes::Encrypted(encrypted) = self {
            return encrypted.verify();
        }
        let (end, expected) = self.trailer()?;

        let mut hash = digest::Context::new(&SHA256);
        let mut buffer = vec![0; 128 << 10];
        for offset in (0..end).step_by(buffer.len()) {
            let bytes = (end - offset).min(buffer.len() as u64) as usize;
            self.read_at(offset, &mut buffer[..bytes])?;
            hash.update(&buffer[..bytes]);
        }

        if hash.finish().as_ref() != expected {
            let why = "it is damaged: its SHA-256 does not match. Use another snapshot";
            return Err(io::Error::other(why));
        }
        Ok(())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        match self {
            HashedBytes::File(file) => file.read_exact_at(into, offset),
            HashedBytes::Memory(bytes) => (&bytes[offset as usize..]).read_exact(into),
            HashedBytes::Encrypted(encrypted) => {
                let mut reader = encrypted.reader();
                reader.seek(SeekFrom::Start(offset))?;
                reader.read_exact(into)
            }
        }
    }
}

impl RestoreSource {
    /// Opens the database, and checks that it is complete. Its SHA-256 is not compared yet.
    fn open(
        &self,
        keys: &BackupKeys,
        names: &NodeSettingNames,
    ) -> Result<OpenBackup, RestoreError> {
        let path = match self {
            RestoreSource::Bytes(bytes) => {
                let path = PathBuf::from("the backup");
                if is_encrypted(bytes) {
                    return Err(unusable(&path, "it is encrypted: restore it from a file"));
                }
                let mut database = Cursor::new(bytes.clone());
                check_length(&mut database, names).map_err(|error| unusable(&path, error))?;
                let checked = Some(HashedBytes::Memory(bytes.clone()));
                return Ok(OpenBackup { path, file: Box::new(database), checked });
            }
            RestoreSource::File(path) | RestoreSource::UncheckedFile(path) => path.clone(),
            RestoreSource::EtcdDataDir { data_dir, .. } => data_dir.join(ETCD_DATABASE),
        };

        if path.is_dir() {
            let setting = names.from_etcd_data_dir;
            let why = format!("it is a directory; for etcd's data directory, use {setting}");
            return Err(unusable(&path, why));
        }
        if matches!(self, RestoreSource::EtcdDataDir { .. }) && !path.exists() {
            return Err(unusable(&path, "it is missing, so this is not an etcd data directory"));
        }

        let file = open_unused(&path).map_err(|why| unusable(&path, why))?;
        let unreadable = |error: io::Error| unusable(&path, error);
        let (file, checked): (Box<dyn BackupReader>, _) = match self {
            RestoreSource::File(_) | RestoreSource::Bytes(_) => {
                let checked = HashedBytes::open(file, keys, names).map_err(unreadable)?;
                (checked.reader().map_err(unreadable)?, Some(checked))
            }
            RestoreSource::UncheckedFile(_) => match keys.decrypt(&file).map_err(unreadable)? {
                Some(encrypted) => {
                    encrypted.authenticate().map_err(unreadable)?;
                    (encrypted.reader(), None)
                }
                None => (Box::new(file), None),
            },
            RestoreSource::EtcdDataDir { data_dir, wal_dir } => {
                let wal_dir = wal_dir.clone().unwrap_or_else(|| data_dir.join(ETCD_WAL));
                if let Err(why) = read_complete_member(&file, &wal_dir, names) {
                    let setting = names.unchecked_file;
                    let why = format!(
                        "{why}. To continue and lose any writes that are only in etcd's log, \
                         restore this file with {setting}"
                    );
                    return Err(unusable(&path, why));
                }
                (Box::new(file), None)
            }
        };
        Ok(OpenBackup { path, file, checked })
    }
}

/// Checks that the file's length is that of whole database pages followed by a SHA-256.
fn check_length(mut file: impl Seek, names: &NodeSettingNames) -> io::Result<()> {
    let length = file.seek(SeekFrom::End(0))?;
    file.rewind()?;

    // A database consists of whole pages.
    if length % 512 != SHA256_OUTPUT_LEN as u64 {
        return Err(io::Error::other(format!(
            "it does not end with a SHA-256: it is incomplete, or not a snapshot. A copy of etcd's \
             member/snap/db needs {}",
            names.unchecked_file
        )));
    }
    Ok(())
}

/// Opens an etcd database, and fails if etcd is running on it. The file stays locked while it is
/// open, so etcd cannot start meanwhile.
pub(crate) fn open_unused(path: &Path) -> Result<File, String> {
    let file = File::open(path).map_err(|error| error.to_string())?;
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => Err("it is in use; stop etcd first".to_owned()),
        // Ignore a failure to lock: etcd cannot be running on a file system without locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Reads the member's identity and membership from the database of a stopped etcd. Fails if the
/// write-ahead log may have writes that the database lacks.
pub(crate) fn read_complete_member(
    database: &File,
    wal_dir: &Path,
    names: &NodeSettingNames,
) -> Result<EtcdMember, String> {
    let files = wal_files(wal_dir).map_err(|error| format!("{}: {error}", wal_dir.display()))?;

    if files.is_empty() {
        return Err(format!(
            "it may lack writes, and {} has no log to compare it with. If etcd had a separate \
             WAL directory, name it with {}",
            wal_dir.display(),
            names.etcd_wal_dir
        ));
    }

    let files = files.iter().map(|path| File::open(path).map(BufReader::new));
    let member = EtcdMember::read(database, files).map_err(|error| error.to_string())?;
    match member.unapplied_entries() {
        0 => Ok(member),
        count => Err(format!(
            "it may lack the last {count} entries of etcd's log. Start etcd again, and stop \
             its clients. Then take a snapshot, or put a key and stop etcd with SIGTERM"
        )),
    }
}

fn unusable(path: &Path, why: impl ToString) -> RestoreError {
    RestoreError::Source { path: path.to_owned(), why: why.to_string() }
}
