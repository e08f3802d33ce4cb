//! Distinguishes a bad sector from a disk that is temporarily unavailable.
//!
//! A bad sector and an unavailable disk both fail a read with `EIO`, and so does a checksum
//! mismatch in btrfs or ZFS. A bad sector means that data is lost and the member needs a repair. A
//! network volume that is unreachable for a minute has lost nothing.
//!
//! The difference is that an unavailable disk fails writes too. So a failed read counts as damage
//! only if a write to the same disk then succeeds, and the read fails a second time.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::io::Errno;

/// The name of the file that tests whether the disk accepts writes. The file is unlinked before it
/// is written, so it leaves nothing behind.
const PROBE: &str = "disk-probe";

/// Wraps the I/O error of a read that has hit a confirmed bad sector.
#[derive(Debug, thiserror::Error)]
#[error("the disk cannot read it, although it accepts writes: {0}")]
struct BadSector(io::Error);

/// Whether an error was caused by a confirmed bad sector.
pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<BadSector>())
}

/// Reads a range of a file, and checks for a bad sector if the read fails. `directory` must be on
/// the same disk as the file; the test write goes there.
pub(super) fn read_at(
    file: &fs::File,
    directory: &Path,
    offset: u64,
    into: &mut [u8],
) -> io::Result<()> {
    confirm(|| file.read_exact_at(into, offset), || accepts_writes(directory))
}

/// Reads a whole file in search of a bad sector, and returns the error if it finds one. This is
/// used after another operation on the file has failed.
#[cfg(feature = "rocksdb")]
pub(crate) fn find_bad_sector(path: &Path) -> Option<io::Error> {
    let read = || io::copy(&mut fs::File::open(path)?, &mut io::sink()).map(drop);
    confirm(read, || path.parent().is_some_and(accepts_writes)).err().filter(is_bad_sector)
}

fn confirm(
    mut read: impl FnMut() -> io::Result<()>,
    accepts_writes: impl FnOnce() -> bool,
) -> io::Result<()> {
    let is_eio = |error: &io::Error| Errno::from_io_error(error) == Some(Errno::IO);
    match read() {
        Err(error) if is_eio(&error) && accepts_writes() => {}
        result => return result,
    }
    read().map_err(|error| if is_eio(&error) { io::Error::other(BadSector(error)) } else { error })
}

fn accepts_writes(directory: &Path) -> bool {
    let path = directory.join(PROBE);
    let written = fs::File::create(&path).and_then(|mut file| {
        // Another thread may have removed it already.
        let _ = fs::remove_file(&path);
        file.write_all(PROBE.as_bytes())?;
        file.sync_data()
    });
    written.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StorageError;

    #[test]
    fn only_a_lasting_read_error_on_a_working_disk_is_damage() {
        let is_damage = |code: Errno, failures: usize, accepts_writes: bool| {
            let mut errors = std::iter::repeat_n(code, failures);
            let read = confirm(
                || errors.next().map_or(Ok(()), |code| Err(code.into())),
                || accepts_writes,
            );
            read.is_err_and(|error| StorageError::io("read", "a file", error).is_damage())
        };

        assert!(is_damage(Errno::IO, 2, true));
        assert!(!is_damage(Errno::IO, 1, true));
        assert!(!is_damage(Errno::IO, 2, false));
        assert!(!is_damage(Errno::ACCESS, 2, true));
    }
}
