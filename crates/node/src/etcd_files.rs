//! Keeps Balsa and etcd from starting on each other's data.
//!
//! Both keep a member's data in the directory `member`, but under different file names. Without a
//! check, each would treat the other's directory as new, and serve an empty store.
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
//! Balsa checks for etcd's files before it starts. To stop etcd, Balsa creates the *guard*: a
//! regular file named `snap`, where etcd needs a directory. The guard also makes a backup script
//! fail if it still copies `member/snap/db`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use balsa_raft_runtime::directory::DataDir;
use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::{Files, OsFiles, replace_file};

/// The paths of etcd's database and WAL, relative to its data directory.
pub(crate) const ETCD_DATABASE: &str = "member/snap/db";
pub(crate) const ETCD_WAL: &str = "member/wal";
/// Where an adoption leaves etcd's database.
pub(crate) const ADOPTED_DATABASE: &str = "member/snap.adopted/db";

const GUARD: &str = "snap";
const GUARD_TEXT: &str = "This directory holds the data of a Balsa member, which etcd cannot read.\n\
                          This file keeps etcd from starting here with an empty or outdated store.\n\
                          To go back to etcd, see docs/migration.md in Balsa's documentation.\n";

/// Durably creates the guard, unless it exists.
pub(crate) fn create_guard(data_dir: &DataDir) -> Result<(), StorageError> {
    let guard = format!("member/{GUARD}");
    // Setup scripts may have created etcd's `snap` directory in advance. This call removes it only
    // if it is empty.
    let _ = data_dir.files().remove_dir(&guard);
    if exists(data_dir, &guard)? {
        return Ok(());
    }
    replace_file(&*data_dir.member_files()?, GUARD, "snap.part", GUARD_TEXT.as_bytes())
}

/// Whether a data directory has a database or a WAL in the place where etcd keeps them.
pub(crate) fn has_etcd_data(data_dir: &DataDir) -> Result<bool, StorageError> {
    let files = data_dir.files();
    let wal = wal_names(files, ETCD_WAL)
        .map_err(|error| StorageError::io("list", files.describe(ETCD_WAL), error))?;
    Ok(!wal.is_empty() || exists(data_dir, ETCD_DATABASE)?)
}

/// Rejects a data directory in two cases: if it has data of both Balsa and etcd, or if etcd's data
/// was adopted earlier and Balsa's log is now missing. The operator must decide which data to use.
pub(crate) fn check_one_history(
    data_dir: &DataDir,
    has_own_data: bool,
) -> Result<(), StorageError> {
    let why = if has_own_data && exists(data_dir, ETCD_DATABASE)? {
        "it holds the data of both Balsa and etcd, and each may have writes that the other lacks. \
         To go on with Balsa's data, move snap and wal out of it. To go on with etcd's, move \
         everything else out of it"
    } else if !has_own_data && exists(data_dir, ADOPTED_DATABASE)? {
        "Balsa's log is missing. etcd's data in snap.adopted was adopted before, and lacks all \
         writes since then. To start without any data, move this directory away"
    } else {
        return Ok(());
    };

    let directory = data_dir.files().describe("member");
    Err(StorageError::Rejected { directory, why: why.to_owned() })
}

/// The files of etcd's WAL, in order. The list is empty if the directory does not exist.
pub(crate) fn wal_files(wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let names = wal_names(&OsFiles::at(wal_dir), "")?;
    Ok(names.iter().map(|name| wal_dir.join(name)).collect())
}

fn wal_names(files: &dyn Files, wal_dir: &str) -> io::Result<Vec<String>> {
    let mut names = match files.list(wal_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    names.retain(|name| name.ends_with(".wal"));
    Ok(names)
}

/// Whether a path exists. A path below the guard file, such as `member/snap/db`, counts as missing.
pub(crate) fn exists(data_dir: &DataDir, path: &str) -> Result<bool, StorageError> {
    match data_dir.files().exists(path) {
        Ok(exists) => Ok(exists),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(false),
        Err(error) => Err(StorageError::io("look into", data_dir.files().describe(path), error)),
    }
}
