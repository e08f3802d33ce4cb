//! A file with a node's process id. The file must be removed when the process exits, because
//! another process may get the same id.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

/// The pid file of this process. Dropping it removes the file.
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    pub(crate) fn create(path: &Path) -> io::Result<PidFile> {
        // Remove a leftover file instead of overwriting it, since it may be a link to another file.
        if path.is_file() {
            fs::remove_file(path)?;
        }
        writeln!(File::create_new(path)?, "{}", std::process::id())?;
        Ok(PidFile(path.to_owned()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Removes the pid file if its process is no longer running. A process that is killed cannot remove
/// its own file.
pub(crate) fn remove_if_stale(path: &Path) {
    let text = fs::read_to_string(path).unwrap_or_default();
    let process = text.trim().parse().ok().filter(|id| *id > 0).and_then(Pid::from_raw);
    if process.is_some_and(|process| test_kill_process(process) == Err(Errno::SRCH)) {
        let _ = fs::remove_file(path);
    }
}
