//! Writes a backup from the data directory of a stopped member.
//!
//! The state is [rebuilt](balsa_raft_runtime::offline) in a temporary store, which is then exported
//! like the store of a running member. The temporary store and the unfinished backup are kept in
//! the directory `FILE.part`, because the system's temporary directory is often in memory.
//!
//! [`export`] needs an intact data directory. [`rescue`] also works on a damaged one. It tries each
//! *history* that is left: a starting point, such as a snapshot, together with the log entries that
//! follow it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{self, Path, PathBuf};

use aws_lc_rs::digest::{self, SHA256};
use balsa_kv_service::MemoryLimit;
use balsa_kv_statemachine::backup::{BackupError, Exporter, LostKeys};
use balsa_kv_statemachine::{KvStateMachine, Revision};
use balsa_raft_core::{Index, NodeId};
use balsa_raft_net::Application;
use balsa_raft_runtime::directory::{DataDir, Owner, member_dir};
use balsa_raft_runtime::identity::ClusterRecord;
use balsa_raft_runtime::offline::{ReplayError, ReplaySource, Rescue, StoppedMember};
use balsa_raft_storage::{DirectoryId, SnapshotSource, StorageError};

use super::encryption::BackupKeys;
use crate::builder::{APPLICATION, APPLICATION_WITHOUT_ROCKSDB, StorePurpose, open_store};

/// The temporary store sizes its cache and its buffers for at most this much memory.
const MEMORY_BYTES: u64 = 512 * 1024 * 1024;

/// What [`export`] or [`rescue`] has written.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportReport {
    /// The last log entry that the backup includes.
    pub index: Index,
    /// How many of the included entries are above the member's commit index. They may or may not
    /// have been committed.
    pub unconfirmed_entries: u64,
    /// How many log entries after `index` are left out of the backup.
    pub omitted_entries: u64,
    /// The latest revision.
    pub revision: Revision,
    /// The number of keys.
    pub keys: u64,
    /// Whether the data directory is known to still have every write that the member had
    /// acknowledged. Writes that the directory has lost are not counted in `omitted_entries`.
    pub is_complete: bool,
    /// Describes each file or block that was damaged, missing or skipped. The backup may be
    /// complete nevertheless.
    pub damage: Vec<String>,
    /// The keys that are missing because their blocks were damaged and skipped. If this is set, the
    /// backup has only current versions of keys, and no older revisions.
    pub lost_keys: Option<Vec<LostKeys>>,
}

/// What [`rescue`] exports.
#[derive(Clone, Copy, Debug, Default)]
pub struct RescueOptions {
    /// The last entry to include; `None` for the whole log.
    pub last: Option<Index>,
    /// Whether to leave out the keys in damaged blocks of the state. Otherwise the export falls
    /// back to an earlier state, or fails. Users, roles and leases are never left out.
    pub skip_damaged: bool,
}

/// Why an export failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The state cannot be rebuilt at this index.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// The directory has no state that can be rebuilt.
    #[error("nothing can be rescued: {}. Use another member or a backup", damage.join("; "))]
    NoHistory {
        /// What is damaged or missing.
        damage: Vec<String>,
    },
    /// The directory may belong to an application other than the key-value store. The file that
    /// names its application is unreadable, and its log contains no write to a key.
    #[error(
        "member/record is damaged or missing, and no key was ever written, so the directory may \
         belong to another application. Use another member or a backup"
    )]
    UnknownApplication,
    /// The backup file cannot be written.
    #[error("cannot write {}: {error}", path.display())]
    Output {
        /// The path of the backup.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
}

impl From<StorageError> for ExportError {
    fn from(error: StorageError) -> ExportError {
        ExportError::Replay(error.into())
    }
}

/// Writes a backup of a stopped member to `file`, without changing the member's data. An existing
/// file is replaced once the backup is complete. This call blocks.
///
/// The backup includes the log up to the entry `last`. With `None` that is the whole log, because
/// any of its entries may have been acknowledged.
///
/// A temporary copy of the state is kept next to `file`. Without the feature `rocksdb`, the copy is
/// in memory. `progress` is called with the fraction of the file that has been written, from 0 to
/// 1.
///
/// # Errors
///
/// [`ExportError::Replay`] if the state cannot be rebuilt up to the entry `last`,
/// [`ExportError::UnknownApplication`] if the directory may belong to another application, or
/// [`ExportError::Output`] if the file cannot be written.
pub fn export(
    member: StoppedMember,
    file: &Path,
    last: Option<Index>,
    progress: &mut dyn FnMut(f64),
) -> Result<ExportReport, ExportError> {
    let is_store = check_application(member.data_dir(), member.cluster()?)?;
    let output = Output::new(member.data_dir(), file, BackupKeys::default(), is_store)?;
    let options = RescueOptions { last, skip_damaged: false };
    member.with_history(|history| output.write(history, options, progress))
}

/// Like [`export`], for a directory that may be damaged, or that was copied from a running member.
/// Exports the latest state that can be rebuilt from the intact snapshots, state and log.
///
/// # Errors
///
/// The same as for [`StoppedMember::open`] and [`export`]. Damage causes an error only if nothing
/// can be rescued, and that error is [`ExportError::NoHistory`].
pub fn rescue(
    data_dir: impl Into<DataDir>,
    file: &Path,
    options: RescueOptions,
    progress: &mut dyn FnMut(f64),
) -> Result<ExportReport, ExportError> {
    rescue_with(data_dir.into(), file, BackupKeys::default(), options, progress)
}

/// Like [`rescue`], but encrypts the file. The temporary copy of the state is not encrypted.
///
/// # Errors
///
/// The same as for [`rescue`]. [`ExportError::Output`] also stands for an unreadable key file.
#[cfg(feature = "server")]
pub fn rescue_encrypted(
    data_dir: impl Into<DataDir>,
    file: &Path,
    keys: balsa_backup::KeyFile,
    options: RescueOptions,
    progress: &mut dyn FnMut(f64),
) -> Result<ExportReport, ExportError> {
    rescue_with(data_dir.into(), file, BackupKeys(Some(keys)), options, progress)
}

fn rescue_with(
    data_dir: DataDir,
    file: &Path,
    keys: BackupKeys,
    options: RescueOptions,
    progress: &mut dyn FnMut(f64),
) -> Result<ExportReport, ExportError> {
    let mut rescue = Rescue::open(&data_dir)?;
    // The cluster record is not needed to rebuild the data, so damage to it is only reported.
    let (record, record_damage) = match ClusterRecord::read(&data_dir) {
        Ok(None) => (None, Some("member/record is missing".to_owned())),
        Ok(record) => (record, None),
        Err(error) => (None, Some(error.without_advice())),
    };
    let is_store = check_application(&data_dir, record)?;
    let output = Output::new(&data_dir, file, keys, is_store)?;

    let mut state_damage = None;
    match read_state(&data_dir, output.temporary.0.join("state")) {
        Ok(Some(OwnState { state, owner })) => rescue.add_state(state, owner)?,
        Ok(None) => {}
        Err(error) => state_damage = Some(error.without_advice()),
    }
    let mut damage = rescue.damage().to_vec();
    damage.extend(state_damage.into_iter().chain(record_damage));

    let mut out_of_range = None;
    // Remember where the longest undamaged history ends, and report against that. A low
    // `options.last` may be served from a shorter history, which does not mean that writes are
    // lost.
    let mut best = None;
    for history in rescue.take_histories() {
        let (end, is_complete) = *best.get_or_insert((history.last().index, history.is_complete()));
        match output.write(history, options, progress) {
            Ok(report) => {
                let omitted_entries = end.0.saturating_sub(report.index.0);
                return Ok(ExportReport { omitted_entries, is_complete, damage, ..report });
            }
            Err(ExportError::Replay(ReplayError::Storage(error))) if error.is_damage() => {
                damage.push(error.without_advice());
                best = None;
            }
            Err(error @ ExportError::Replay(ReplayError::NeedsDamagedData { .. }))
                if !options.skip_damaged =>
            {
                damage.push(error.to_string());
                best = None;
            }
            Err(error @ ExportError::Replay(ReplayError::OutOfRange { .. })) => {
                out_of_range.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    Err(out_of_range.unwrap_or(ExportError::NoHistory { damage }))
}

/// Where a backup is written.
struct Output<'a> {
    file: &'a Path,
    keys: BackupKeys,
    parent: PathBuf,
    temporary: TemporaryDir,
    /// Whether the data directory is known to belong to a key-value store, and not to another
    /// application.
    is_store: bool,
}

impl Output<'_> {
    fn new<'a>(
        data_dir: &DataDir,
        file: &'a Path,
        keys: BackupKeys,
        is_store: bool,
    ) -> Result<Output<'a>, ExportError> {
        let unwritable = |error| ExportError::Output { path: file.to_owned(), error };
        let parent = output_dir(data_dir, file).map_err(unwritable)?;
        let temporary = TemporaryDir::next_to(file).map_err(unwritable)?;
        Ok(Output { file, keys, parent, temporary, is_store })
    }

    /// Rebuilds the state by replaying the log entries of `history` up to the entry `last`, and
    /// writes that state as a backup. A failed attempt leaves no files behind.
    fn write(
        &self,
        history: ReplaySource,
        RescueOptions { last, skip_damaged }: RescueOptions,
        progress: &mut dyn FnMut(f64),
    ) -> Result<ExportReport, ExportError> {
        let index = last.unwrap_or(history.last().index);
        let unconfirmed_entries = index.0.saturating_sub(history.committed().0);
        let omitted_entries = history.last().index.0.saturating_sub(index.0);

        let unwritable = |error| ExportError::Output { path: self.file.to_owned(), error };
        let attempt =
            TemporaryDir::next_to(&self.temporary.0.join("attempt")).map_err(unwritable)?;

        let memory = MemoryLimit::from_bytes(MemoryLimit::default().bytes().min(MEMORY_BYTES));
        let machine = history.replay(index, |bootstrap| {
            // The ids are placeholders, because a backup does not record them.
            let owner = Owner { node: NodeId(1), cluster: 1, bootstrap };
            let directory = DataDir::from(&attempt.0);
            let purpose =
                if skip_damaged { StorePurpose::Salvage } else { StorePurpose::Temporary };
            let store = open_store(&directory, &owner, 0, memory, false, purpose)?;
            let mut machine = KvStateMachine::open(store, owner.bootstrap)?;
            if skip_damaged {
                machine.avoid_damage();
            }
            Ok(machine)
        })?;

        let view = machine.reader().view();
        // The first write to a key leads to revision 2.
        if !self.is_store && view.revision() <= 1 {
            return Err(ExportError::UnknownApplication);
        }

        let unfinished = attempt.0.join("backup");
        let mut write = |exporter| {
            write_backup(&exporter, &unfinished, &self.keys, progress).map(|()| exporter)
        };
        let written = match Exporter::measure(view.clone()).and_then(&mut write) {
            Err(BackupError::Storage(error)) if skip_damaged && error.is_damage() => {
                Exporter::salvage(view.clone()).and_then(write)
            }
            written => written,
        };
        let exporter = written.map_err(|error| match error {
            BackupError::Storage(error) => error.into(),
            error => unwritable(io::Error::other(error)),
        })?;

        fs::rename(unfinished, self.file).map_err(unwritable)?;
        File::open(&self.parent).and_then(|parent| parent.sync_all()).map_err(unwritable)?;

        Ok(ExportReport {
            index,
            unconfirmed_entries,
            omitted_entries,
            revision: Revision(view.revision()),
            keys: exporter.key_count(),
            lost_keys: exporter.lost_keys().map(Vec::from),
            is_complete: true,
            damage: Vec::new(),
        })
    }
}

/// The contents of `member/state`.
struct OwnState {
    state: Box<dyn SnapshotSource>,
    owner: DirectoryId,
}

/// Opens the member's state, if it keeps one on disk. `temporary` is the path for a scratch
/// directory.
#[cfg_attr(not(feature = "rocksdb"), expect(unused_variables, reason = "only RocksDB needs them"))]
fn read_state(data_dir: &DataDir, temporary: PathBuf) -> Result<Option<OwnState>, StorageError> {
    #[cfg(feature = "rocksdb")]
    if let Some(path) = data_dir.path() {
        use balsa_raft_runtime::directory::state_dir;
        use balsa_raft_storage::files::ReadOnlyFiles;
        use balsa_raft_storage::rocksdb::StoppedState;

        let snapshots = member_dir(&path).join("snapshots");
        let state = StoppedState::open(
            &state_dir(&path),
            &snapshots,
            &KvStateMachine::KEYSPACES,
            temporary,
        )?;
        let Some(state) = state else { return Ok(None) };
        let owner = DirectoryId::read(&ReadOnlyFiles::new(state_dir(&path)))?;
        let what = "the identity of the state".to_owned();
        let owner = owner.ok_or(StorageError::Missing { what })?;
        let applied = KvStateMachine::applied_in(&*state.view())?;
        return Ok(applied.map(|applied| OwnState { state: state.into_snapshot(applied), owner }));
    }
    Ok(None)
}

/// Fails if the directory belongs to an application other than the key-value store. Such a
/// directory would otherwise be exported as an empty store. Returns `false` if the directory does
/// not say which application it belongs to.
fn check_application(
    data_dir: &DataDir,
    record: Option<ClusterRecord>,
) -> Result<bool, StorageError> {
    let builds = [APPLICATION, APPLICATION_WITHOUT_ROCKSDB].map(Application::new);
    match record.map(|record| record.application) {
        Some(other) if !builds.contains(&other) => Err(StorageError::Rejected {
            directory: data_dir.display().to_string(),
            why: format!("it belongs to the application {other:?}; name a directory of the store"),
        }),
        application => Ok(application.is_some()),
    }
}

/// Checks that a backup may be written to `file`, and returns the file's parent directory.
fn output_dir(data_dir: &DataDir, file: &Path) -> io::Result<PathBuf> {
    // The final rename would replace a device or a symlink, such as /dev/stdout.
    if file.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::other("it is not a regular file; choose another name"));
    }

    let mut parent = path::absolute(file)?;
    parent.pop();
    if let Some(data_dir) = data_dir.path()
        && parent.canonicalize()?.starts_with(member_dir(&data_dir).canonicalize()?)
    {
        return Err(io::Error::other("it is among the member's files; choose another directory"));
    }
    Ok(parent)
}

/// Durably writes a database and its SHA-256 to a file that only its owner can read.
fn write_backup(
    exporter: &Exporter,
    path: &Path,
    keys: &BackupKeys,
    progress: &mut dyn FnMut(f64),
) -> Result<(), BackupError> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let mut written_bytes = 0;
    let on_write = &mut |bytes| {
        written_bytes += bytes;
        progress(written_bytes as f64 / exporter.size_bytes() as f64);
    };

    keys.write(&file, |file| {
        let mut out =
            BufWriter::new(HashedFile { file, hash: digest::Context::new(&SHA256), on_write });
        exporter.write(&mut out)?;

        let HashedFile { file, hash, .. } = out.into_inner().map_err(io::Error::from)?;
        Ok::<_, BackupError>(file.write_all(hash.finish().as_ref())?)
    })?;
    Ok(file.sync_all()?)
}

/// A file, and the hash of what was written to it.
struct HashedFile<'a> {
    file: &'a mut dyn Write,
    hash: digest::Context,
    /// Called with the length of each write.
    on_write: &'a mut dyn FnMut(usize),
}

impl Write for HashedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hash.update(&bytes[..written]);
        (self.on_write)(written);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A directory that is deleted on drop.
///
/// Its name is derived from the backup's name, and is not random. If an export is killed, the next
/// export to the same file reports the leftover directory, so copies of the state do not pile up.
struct TemporaryDir(PathBuf);

impl TemporaryDir {
    fn next_to(file: &Path) -> io::Result<TemporaryDir> {
        let mut path = file.to_owned();
        path.as_mut_os_string().push(".part");

        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(TemporaryDir(path)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let why = format!(
                    "{} exists; delete it unless another export is running",
                    path.display()
                );
                Err(io::Error::new(ErrorKind::AlreadyExists, why))
            }
            Err(error) => Err(error),
        }
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        // If this fails, the next export reports the leftover directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}
