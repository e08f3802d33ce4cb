//! Replaces a snapshot file with a newer one, unless that would lose the history in it.

use std::fs::{self, File};
use std::io;
use std::path::{self, Path};

use balsa_kv_statemachine::backup::{BackupError, find_break};

use crate::encryption::{KeyFile, SnapshotFile};
use crate::error::Error;

/// Renames the snapshot `new` to `old`, provided that it continues the history of that snapshot.
/// A damaged `old` is always replaced. This blocks.
///
/// # Errors
///
/// [`Error::Rejected`] if the histories differ, [`Error::Key`] if the key of either file is missing,
/// or [`Error::File`]. Both files are kept then.
pub fn replace_snapshot(old: &Path, new: &Path, keys: Option<&KeyFile>) -> Result<(), Error> {
    let open =
        |path| SnapshotFile::unverified(File::open(path).map_err(Error::file(path))?, path, keys);
    let later = open(new)?;
    let found = match open(old) {
        Ok(earlier) => find_break(earlier, later),
        Err(Error::Broken { .. }) => Ok(None),
        Err(error) => return Err(error),
    };

    match found {
        Ok(None) | Err(BackupError::Invalid(_)) => {}
        Ok(Some(_)) if !is_intact(&open(old)?)? => {}
        Ok(Some(why)) => {
            return Err(Error::Rejected(format!(
                "{} is kept, because the cluster has another history: {why}. The new snapshot is \
                 {}. If the cluster has lost its data, restore it. Otherwise move the old \
                 snapshots elsewhere",
                old.display(),
                new.display()
            )));
        }
        Err(error) => return Err(Error::file(old)(io::Error::other(error))),
    }

    let rename = || {
        fs::rename(new, old)?;
        File::open(path::absolute(old)?.with_file_name("."))?.sync_all()
    };
    rename().map_err(Error::file(old))
}

fn is_intact(snapshot: &SnapshotFile) -> Result<bool, Error> {
    match snapshot.verify() {
        Err(Error::Broken { .. }) => Ok(false),
        verified => verified.map(|()| true),
    }
}
