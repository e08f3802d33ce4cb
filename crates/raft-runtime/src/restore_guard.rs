//! Restores a backup file only once, unless an operator approves another restore.
//!
//! A backup may stay in a node's settings. An empty data directory then does not prove that a
//! restore is wanted: the volume may only be unmounted, and the restore would take the cluster back
//! by months. The data directory cannot remember the earlier restore, since it is what went missing.
//! So the member leaves a *marker* beside the file before it restores it.
//!
//! ```text
//!   FILE.restored-KEY          the marker, with the id of the attempt that has written it
//!   member/restore             this directory's attempt: its random id, and why it waits
//!   member/restore-approved    the operator's approval; only its existence counts
//! ```
//!
//! `KEY` is a hash of the file's contents, the member's name and the cluster token. So each initial
//! member has its own marker, and a new backup under an old name has none.
//!
//! | The marker | The member |
//! |---|---|
//! | is missing, and can be written | writes it, and restores the file |
//! | is from this directory's attempt, which a crash has interrupted | restores the file |
//! | is from another attempt, or cannot be read or written | waits for an approval |
//!
//! The attempt and its approval are deleted once the member runs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::OsFiles;
use serde::{Deserialize, Serialize};

use crate::directory::{APPROVAL, ATTEMPT, DataDir, read_value, unless_damaged, write_value};
use crate::environment::Environment;
use crate::error::StartError;
use crate::membership::short_hash;
use crate::settings::{SettingNames, Settings};
use crate::start::Availability;

/// How many bytes at the end of a backup include its checksum.
const TRAILER_BYTES: u64 = 32;

/// A restore that waits for [`DataDir::approve_restore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingRestore {
    /// The backup.
    pub file: PathBuf,
    /// Why the member does not restore it by itself, as a clause such as "it was restored before".
    pub why: String,
}

impl DataDir {
    /// Returns the restore for which a node with this directory waits, or has waited when it was
    /// stopped.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read.
    pub fn pending_restore(&self) -> Result<Option<PendingRestore>, StorageError> {
        if self.identify()?.is_some() {
            return Ok(None);
        }
        let attempt: Option<Attempt> = self.read_metadata(ATTEMPT)?;
        Ok(attempt.and_then(|Attempt { file, obstacle, .. }| {
            Some(PendingRestore { file: file.into(), why: obstacle? })
        }))
    }

    /// Lets the node with this directory restore the backup in its settings, although that backup
    /// may have been restored before. **Every write since the backup is lost.**
    ///
    /// The node may be waiting already, or start later. The approval ends when the node has data, or
    /// finds another backup in the file. Call this only when an operator asks for a restore, and not
    /// at every start.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the directory cannot be written.
    pub fn approve_restore(&self) -> Result<(), StorageError> {
        self.write_metadata(APPROVAL, &true)
    }
}

/// Decides whether a member may restore its backup file. The methods block.
#[derive(Clone)]
pub(crate) struct RestoreGuard {
    data_dir: DataDir,
    file: PathBuf,
    member: String,
    token: String,
    names: &'static SettingNames,
    environment: Environment,
}

/// Identifies the contents of a backup file, together with the member that restores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MarkerKey(u64);

/// The contents of [`ATTEMPT`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Attempt {
    id: u64,
    key: MarkerKey,
    file: String,
    /// Why the attempt needs an approval; `None` if it needs none.
    obstacle: Option<String>,
}

/// The contents of a marker.
#[derive(Serialize, Deserialize)]
struct Marker {
    /// The member's name, for an operator who reads the marker.
    member: String,
    /// `None` if the member has written the marker after its restore.
    attempt: Option<u64>,
}

impl RestoreGuard {
    /// Returns `None` if the settings name no backup file, or if the data directory is meant to be
    /// empty at each start of the program.
    pub(crate) fn new(settings: &Settings) -> Option<RestoreGuard> {
        if settings.data_dir.is_transient() {
            return None;
        }
        Some(RestoreGuard {
            data_dir: settings.data_dir.clone(),
            file: settings.initial_state.as_ref()?.file()?.to_owned(),
            member: settings.name.clone(),
            token: settings.cluster.token.clone(),
            names: settings.names,
            environment: settings.runtime.environment.clone(),
        })
    }

    /// Computes the key of the backup that the file holds now.
    pub(crate) fn key(&self) -> Result<MarkerKey, StartError> {
        let trailer = read_trailer(&self.file).map_err(|error| StartError::Backup {
            path: self.file.clone(),
            source: error.into(),
        })?;
        let parts = [self.member.as_bytes(), b"\n", self.token.as_bytes(), b"\n", &trailer];
        Ok(MarkerKey(short_hash(parts.into_iter())))
    }

    /// Returns whether the backup with this key may be restored now. If so, it counts as restored
    /// from here on. The call is safe to repeat.
    pub(crate) fn permit(&self, key: MarkerKey) -> Result<Availability, StartError> {
        let attempt = self.attempt(key)?;
        let obstacle = match self.mark(key, Some(attempt.id)) {
            Ok(marker) if marker.attempt == Some(attempt.id) => return Ok(Availability::Ready),
            Ok(_) => "it was restored before".to_owned(),
            Err(error) => format!(
                "it may have been restored before, since no marker can be kept beside it ({})",
                error.without_advice()
            ),
        };
        if self.data_dir.has(APPROVAL)? {
            return Ok(Availability::Ready);
        }

        let why = format!(
            "this member has no data and has found no cluster. It does not restore {} by itself, \
             because {obstacle}. If the volumes are only missing, mount them and restart. To \
             restore the file, and lose every write since that backup, {}",
            self.file.display(),
            (self.names.approve_restore)(&self.data_dir.display().to_string())
        );
        let waiting = Attempt { obstacle: Some(obstacle), ..attempt.clone() };
        if waiting != attempt {
            self.data_dir.write_metadata(ATTEMPT, &waiting)?;
        }
        Ok(Availability::Pending(why))
    }

    /// Ends the attempt of a member that now runs, so that its approval cannot be used again.
    pub(crate) fn end_attempt(&self) -> Result<(), StorageError> {
        self.data_dir.remove_metadata(APPROVAL)?;
        self.data_dir.remove_metadata(ATTEMPT)
    }

    /// Marks the file for a running member of a restored cluster. The marker is missing if release
    /// 0.1.0 or a separate command has restored the member, or if it got its data from a peer.
    pub(crate) fn mark_afterwards(&self) {
        // A file that is gone cannot be restored, and one that cannot be marked needs an approval
        // anyway.
        if let Ok(key) = self.key()
            && let Err(error) = self.mark(key, None)
        {
            tracing::debug!(%error, "cannot mark the backup as restored");
        }
    }

    /// Returns this directory's attempt to restore the backup with this key, and records a new one
    /// if there is none.
    fn attempt(&self, key: MarkerKey) -> Result<Attempt, StartError> {
        match unless_damaged(self.data_dir.read_metadata::<Attempt>(ATTEMPT))? {
            Some(attempt) if attempt.key == key => return Ok(attempt),
            // The operator has approved another backup.
            Some(_) => self.data_dir.remove_metadata(APPROVAL)?,
            None => {}
        }

        let id = self.environment.random();
        let id =
            id.map_err(|error| StartError::System { what: "cannot get a random id", error })?;
        let attempt = Attempt { id, key, file: self.file.display().to_string(), obstacle: None };
        self.data_dir.write_metadata(ATTEMPT, &attempt)?;
        Ok(attempt)
    }

    /// Durably writes a marker for `attempt`, unless there is a marker. Returns the one that exists
    /// afterwards.
    fn mark(&self, key: MarkerKey, attempt: Option<u64>) -> Result<Marker, StorageError> {
        let parent = self.file.parent().filter(|parent| *parent != Path::new(""));
        let directory = OsFiles::at(parent.unwrap_or(Path::new(".")));
        let file = self.file.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{file}.restored-{:016x}", key.0);

        if let Some(marker) = read_value(&directory, &name)? {
            return Ok(marker);
        }
        let marker = Marker { member: self.member.clone(), attempt };
        write_value(&directory, &name, &marker)?;
        Ok(marker)
    }
}

/// Reads the end of a backup. Its checksum is there, and stands for all its contents.
fn read_trailer(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TRAILER_BYTES);
    let mut trailer = vec![0; (length - start) as usize];
    file.read_exact_at(&mut trailer, start)?;
    Ok(trailer)
}
