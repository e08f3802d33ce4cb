//! Lets `kvctl snapshot receive` refuse an upload that no member would restore.
//!
//! With `--wait-for-backup`, only the bootstrap member reads the file, and only while no member has
//! data. Any other member leaves a marker beside the file, with the reason.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The place where a member may wait for a snapshot.
#[derive(Clone, Debug)]
pub struct Upload {
    marker: PathBuf,
}

impl Upload {
    /// The upload to the file at `path`.
    pub fn to(path: &Path) -> Upload {
        let mut marker = path.as_os_str().to_owned();
        marker.push(".refused");
        Upload { marker: marker.into() }
    }

    /// Makes further uploads fail with this reason.
    ///
    /// # Errors
    ///
    /// The directory is not writable.
    pub fn refuse(&self, why: &str) -> io::Result<()> {
        fs::write(&self.marker, why)
    }

    /// Allows uploads again.
    pub fn accept(&self) {
        // Usually there is no marker. If it stays, the refusal names it.
        let _ = fs::remove_file(&self.marker);
    }

    /// Why an upload would not be used, if a member has said so.
    pub fn refusal(&self) -> Option<String> {
        let why = balsa_input::read_text(&self.marker).ok()?;
        Some(format!("{why} (according to {})", self.marker.display()))
    }
}
