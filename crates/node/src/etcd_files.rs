//! Keeps Balsa and etcd from starting on each other's data.
//!
//! Both keep a member's data in `member`, under different names. Each would take the other's
//! directory for a new one, and serve an empty store.
//!
//! ```text
//!   etcd              Balsa                    Balsa, after an adoption
//!   member/           member/                  member/
//!     snap/db           snap     the guard       snap
//!     wal/              log/ …                   log/ …
//!                                                snap.adopted/db   etcd's files
//!                                                wal/
//! ```
//!
//! Balsa looks for etcd's files. etcd is stopped by the guard, a regular file where it needs a
//! directory. A script that copies `member/snap/db` as a backup fails on the guard too.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft_replica::directory::{self, member_dir};
use raft_storage::StorageError;

/// The database and the WAL in etcd's data directory.
pub(crate) const ETCD_DATABASE: &str = "member/snap/db";
pub(crate) const ETCD_WAL: &str = "member/wal";
/// Where an adoption leaves etcd's database.
pub(crate) const ADOPTED_DATABASE: &str = "member/snap.adopted/db";

const GUARD: &str = "snap";
const GUARD_TEXT: &str = "This directory holds the data of a Balsa member, which etcd cannot read.\n\
                          This file keeps etcd from starting here with an empty or outdated store.\n\
                          To go back to etcd, see docs/migration.md in Balsa's documentation.\n";

/// Durably creates the guard, unless it exists.
pub(crate) fn create_guard(data_dir: &Path) -> Result<(), StorageError> {
    let guard = member_dir(data_dir).join(GUARD);
    // Setup scripts create etcd's directories in advance. Only an empty one can be removed.
    let _ = fs::remove_dir(&guard);
    if exists(&guard)? {
        return Ok(());
    }
    directory::write_note(data_dir, GUARD, GUARD_TEXT)
}

/// Whether a data directory has a database or a WAL in the place where etcd keeps them.
pub(crate) fn has_etcd_data(data_dir: &Path) -> Result<bool, StorageError> {
    let wal_dir = data_dir.join(ETCD_WAL);
    let wal = wal_files(&wal_dir)
        .map_err(|error| StorageError::io("list", wal_dir.display().to_string(), error))?;
    Ok(!wal.is_empty() || exists(&data_dir.join(ETCD_DATABASE))?)
}

/// Rejects a directory in which only the operator can tell which data counts.
pub(crate) fn check_one_history(data_dir: &Path, has_own_data: bool) -> Result<(), StorageError> {
    let why = if has_own_data && exists(&data_dir.join(ETCD_DATABASE))? {
        "it holds the data of both Balsa and etcd, and each may have writes that the other lacks. \
         To go on with Balsa's data, move snap and wal out of it. To go on with etcd's, move \
         everything else out of it"
    } else if !has_own_data && exists(&data_dir.join(ADOPTED_DATABASE))? {
        "Balsa's log is missing, and etcd's data in snap.adopted was adopted before, so it lacks \
         the writes since then. To start without it, move this directory away"
    } else {
        return Ok(());
    };
    let directory = member_dir(data_dir).display().to_string();
    Err(StorageError::Rejected { directory, why: why.to_owned() })
}

/// The files of etcd's WAL, in order; none if the directory does not exist.
pub(crate) fn wal_files(wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(wal_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files.sort();
    Ok(files)
}

/// Whether a path exists. One that leads through the guard does not.
pub(crate) fn exists(path: &Path) -> Result<bool, StorageError> {
    match path.try_exists() {
        Ok(exists) => Ok(exists),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(false),
        Err(error) => Err(StorageError::io("look into", path.display().to_string(), error)),
    }
}
