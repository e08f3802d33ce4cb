//! Replaces a snapshot file with a newer one, unless that would lose the history in it.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{self, Path};

use balsa_kv_statemachine::backup::{BackupError, find_break};

use crate::archive::SnapshotHash;
use crate::error::Error;

/// Renames the snapshot `new` to `old`, provided that it continues the history of that snapshot.
/// A damaged `old` is always replaced. This blocks.
///
/// # Errors
///
/// [`Error::Rejected`] if the histories differ, or [`Error::File`]. Both files are kept then.
pub fn replace_snapshot(old: &Path, new: &Path) -> Result<(), Error> {
    let open = |path| File::open(path).map_err(Error::file(path));
    match find_break(open(old)?, open(new)?) {
        Ok(None) | Err(BackupError::Invalid(_)) => {}
        Ok(Some(_)) if !is_intact(open(old)?).map_err(Error::file(old))? => {}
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

/// Whether a snapshot matches the SHA-256 at its end.
fn is_intact(file: File) -> io::Result<bool> {
    let mut file = BufReader::with_capacity(128 << 10, file);
    let mut hash = SnapshotHash::default();
    loop {
        let bytes = file.fill_buf()?.len();
        if bytes == 0 {
            return Ok(hash.finish().is_some());
        }
        hash.update(file.buffer());
        file.consume(bytes);
    }
}
