//! The checks that keep a node from starting on a directory that only looks empty, or on the log of
//! another member.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use balsa_raft_storage::{DirectoryId, StorageError};

use crate::identity::ClusterRecord;
use crate::watermark;

use super::metadata::{read_value, write_value};
use super::{DataDir, LOG, MEMBER, STATE, member};

/// A file in [`LOG`] that exists if the log is reached through a symlink. It holds the path of the
/// `member` directory that owns the log.
const LINKED_FROM: &str = "linked-from";

impl DataDir {
    /// Fails if the path is the `member` subdirectory instead of the data directory above it.
    /// Without this check, the node would mistake it for a new, empty data directory.
    pub(crate) fn check_is_no_member_dir(&self) -> Result<(), StorageError> {
        if self.exists("log/identity").unwrap_or(false) && !self.has(LOG)? {
            return Err(self.rejected(
                "it holds a member's files, which belong in the subdirectory `member` of a data \
                 directory: if this is that subdirectory, use its parent; otherwise move them \
                 there",
            ));
        }
        Ok(())
    }

    /// Fails if `member/log` is a dangling symlink, as when the log's disk is not mounted. Without
    /// this check, the node would mistake itself for a new member.
    pub(crate) fn check_log_is_mounted(&self) -> Result<(), StorageError> {
        let target = self.files.real_path(&member(LOG)).and_then(|link| link.read_link().ok());
        match target {
            Some(target) if !self.has(LOG)? => Err(self.rejected(&format!(
                "its log, {}, is missing: mount its disk. If that is lost, replace the member",
                target.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if a directory that has no log still has a member's state or snapshots.
    ///
    /// The node must not create a new log there. That log would not match the old data, and an
    /// export would then reject the directory as a mix of two members' files.
    pub(crate) fn check_has_lost_no_log(&self) -> Result<(), StorageError> {
        let has_state = self.has(STATE)? && DirectoryId::read(&*self.part(STATE)?)?.is_some();
        // A state alone does not prove that a log was lost: a new member may start from an
        // application's existing data. It counts only if the member has run before.
        let has_run = ClusterRecord::read(self)?.is_some();
        // A state in memory leaves only the watermark behind.
        let has_data = has_state || self.has(watermark::FILE)?;
        if (has_data && has_run) || self.read_newest_snapshot()?.is_some() {
            let what = "the log or its identity is missing, although the member has data";
            return Err(StorageError::corrupt(self.files.describe(&member(LOG)), what));
        }
        Ok(())
    }

    /// If `member/log` is a symlink, writes this member's path to a file in the link's target, to
    /// mark the log as belonging to this data directory.
    pub(crate) fn claim_log(&self) -> Result<(), StorageError> {
        let Some(owner) = self.linking_member() else { return Ok(()) };
        let log = self.part(LOG)?;
        let owner = owner.to_string_lossy();
        if read_value(&*log, LINKED_FROM).is_ok_and(|found| found.as_ref() == Some(&owner)) {
            return Ok(());
        }
        write_value(&*log, LINKED_FROM, &owner)
    }

    /// Fails if this data directory is a copy, and its `member/log` symlink still points to the log
    /// of the original directory.
    ///
    /// A directory that was moved is accepted, because nothing at its old path links to the log.
    pub(crate) fn check_log_is_own(&self) -> Result<(), StorageError> {
        let Some(own) = self.linking_member() else { return Ok(()) };
        let Ok(Some(owner)) = self.read_metadata::<String>(&format!("{LOG}/{LINKED_FROM}")) else {
            return Ok(());
        };

        let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
        let original = Path::new(&owner);
        if inode(original) != inode(&own) && inode(&original.join(LOG)) == inode(&own.join(LOG)) {
            return Err(self.rejected(&format!(
                "it is a copy, and its member/log links to the log of the original, {owner}: \
                 make that link lead to a copy of the log"
            )));
        }
        Ok(())
    }

    /// Returns the canonical path of the `member` directory if its log is a symlink, and `None`
    /// otherwise.
    fn linking_member(&self) -> Option<PathBuf> {
        let member = self.files.real_path(MEMBER)?;
        member.join(LOG).is_symlink().then(|| member.canonicalize().ok())?
    }
}
