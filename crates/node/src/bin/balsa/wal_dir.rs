//! `--wal-dir`: keeps the log on another disk.
//!
//! ```text
//!   DATA_DIR/member/log ── symlink ──▶ WAL_DIR/balsa-log-ID
//! ```
//!
//! Because of the symlink, the offline tools find the log without the flag. The random id pairs the
//! two directories, and the node refuses to start if only one of them is present. Otherwise a
//! member whose disk is not mounted would look like a new member.
//!
//! A log that is still in the data directory, for example after a restore, is moved in the
//! following steps. After a crash in the first two steps, the next start repeats them. After a
//! later crash, it finishes the remaining steps.
//!
//! ```text
//!   link log.new ─▶ copy the log ─▶ rename log to log.old ─▶ rename log.new to log ─▶ delete log.old
//! ```

use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{self, Path, PathBuf};

use balsa_raft_runtime::directory::member_dir;
use balsa_raft_storage::files::{Files as _, OsFiles};

const PREFIX: &str = "balsa-log-";
const LOG: &str = "log";
const NEW_LINK: &str = "log.new";
const OLD_LOG: &str = "log.old";

/// Why the log cannot be kept in the WAL directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalDirError {
    #[error(
        "{0} holds a log that does not belong to this data directory: mount the data directory \
         that the log belongs to, or correct --data-dir. If that member's data was deleted or \
         restored on purpose, delete the log too"
    )]
    OtherLog(PathBuf),
    #[error(
        "the member's log is in {found}, and not in --wal-dir: correct the flag, or move (not \
         copy) that directory to {wanted}"
    )]
    Elsewhere { found: PathBuf, wanted: PathBuf },
    #[error(
        "the member's log is in {0}: mount its disk, and name its directory with --wal-dir. If this \
         data directory is a copy, it must not share the log with the original; restore a backup instead"
    )]
    NoFlag(PathBuf),
    #[error(
        "--wal-dir holds etcd's log {0}, but the data directory is empty: mount etcd's data \
         directory, or correct --data-dir. To start without that data, move etcd's log away"
    )]
    EtcdLog(PathBuf),
    #[error("--wal-dir must not be within member/log of the data directory")]
    WithinLog,
    #[error("cannot move the log to --wal-dir: another process is using the data directory")]
    InUse,
    #[error("cannot move the log to --wal-dir: {0}")]
    Io(#[from] io::Error),
}

/// Makes `member/log` a symlink into `wal_dir`, and moves an existing log there.
pub(crate) fn place_log(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), WalDirError> {
    let member = member_dir(data_dir);
    if member.join(OLD_LOG).exists()
        && [NEW_LINK, LOG].iter().any(|name| member.join(name).is_symlink())
    {
        let _lock = lock(&member, "")?;
        switch_to_new_link(&member)?;
    }

    let log = member.join(LOG);
    let name = linked_name(&log);
    let Some(wal_dir) = wal_dir else {
        let has_moved = name.is_some_and(|name| name.to_string_lossy().starts_with(PREFIX));
        return if has_moved { Err(WalDirError::NoFlag(log.read_link()?)) } else { Ok(()) };
    };

    let wal_dir = path::absolute(wal_dir)?;
    match name {
        Some(name) => follow_log(&member, &wal_dir.join(name)),
        None => move_log(data_dir, &wal_dir),
    }
}

/// The directory of etcd's log, if `member/wal` is a symlink or a mount point. It takes the place
/// of `--wal-dir`, so that the log stays on its disk after an adoption.
///
/// Returns `None` if Balsa's log is somewhere else already.
pub(crate) fn inherited(data_dir: &Path) -> Option<PathBuf> {
    let member = member_dir(data_dir);
    let (wal, log) = (member.join("wal"), member.join(LOG));
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    let target = wal.canonicalize().ok()?;

    let is_separate = wal.is_symlink() || device(&wal) != device(&member);
    // After a crash, a move of the log may be unfinished.
    let is_free = log.symlink_metadata().is_err() || member.join(NEW_LINK).is_symlink();
    let is_there = log.canonicalize().is_ok_and(|log| log.parent() == Some(&target));
    (is_separate && (is_free || is_there)).then_some(target)
}

/// Whether `member/log` is a symlink that Balsa did not create. [`place_log`] would not recreate
/// such a link in a new data directory.
pub(crate) fn has_foreign_link(data_dir: &Path) -> bool {
    let name = linked_name(&member_dir(data_dir).join(LOG));
    name.is_some_and(|name| !name.to_string_lossy().starts_with(PREFIX))
}

/// Updates the symlink `member/log` if the log's disk is now mounted at a different path.
fn follow_log(member: &Path, wanted: &Path) -> Result<(), WalDirError> {
    match (member.join(LOG).canonicalize().ok(), wanted.canonicalize().ok()) {
        (Some(found), there) if there.as_ref() != Some(&found) => {
            Err(WalDirError::Elsewhere { found, wanted: wanted.to_owned() })
        }
        (None, Some(_)) => {
            let _lock = lock(member, "")?;
            create_new_link(member, wanted)?;
            Ok(switch_to_new_link(member)?)
        }
        // The link is correct, or the log is missing. The node reports a missing log when it
        // starts.
        _ => Ok(()),
    }
}

fn move_log(data_dir: &Path, wal_dir: &Path) -> Result<(), WalDirError> {
    let member = &member_dir(data_dir);
    // Member directories that were set aside may still link to their logs in the WAL directory.
    // Those logs are not foreign.
    let set_aside = OsFiles::new(data_dir)?.list("")?.into_iter();
    let kept: Vec<_> =
        set_aside.filter_map(|name| linked_name(&data_dir.join(name).join(LOG))).collect();

    let random = || format!("{PREFIX}{:016x}", RandomState::new().hash_one(member)).into();
    let target = wal_dir.join(linked_name(&member.join(NEW_LINK)).unwrap_or_else(random));
    let is_empty = kept.is_empty() && !member.exists();
    for name in OsFiles::new(wal_dir)?.list("")? {
        let other = wal_dir.join(&name);
        if is_empty && name.ends_with(".wal") {
            return Err(WalDirError::EtcdLog(other));
        }
        let is_own = other == target || kept.iter().any(|kept| *kept == *name);
        if name.starts_with(PREFIX) && !is_own && other.join("identity").exists() {
            return Err(WalDirError::OtherLog(other));
        }
    }

    let log = member.join(LOG);
    OsFiles::new(&log)?;
    if wal_dir.canonicalize()?.starts_with(log.canonicalize()?) {
        return Err(WalDirError::WithinLog);
    }
    let _member_lock = lock(member, "")?;
    // Do not create a lock file in a new log directory. It must stay empty, or etcd's data would
    // not be adopted.
    let _log_lock = log.join("lock").exists().then(|| lock(&log, "lock")).transpose()?;
    if log.is_symlink() {
        return Err(WalDirError::InUse);
    }

    create_new_link(member, &target)?;
    remove(&target)?;
    copy_tree(&log, &target)?;

    fs::rename(&log, member.join(OLD_LOG))?;
    switch_to_new_link(member)?;
    tracing::info!(path = %target.display(), "the log is in the WAL directory from now on");
    Ok(())
}

fn create_new_link(member: &Path, target: &Path) -> io::Result<()> {
    let link = member.join(NEW_LINK);
    if fs::read_link(&link).ok().as_deref() != Some(target) {
        remove(&link)?;
        symlink(target, link)?;
    }
    sync(member)
}

fn switch_to_new_link(member: &Path) -> io::Result<()> {
    if member.join(NEW_LINK).is_symlink() {
        fs::rename(member.join(NEW_LINK), member.join(LOG))?;
    }
    sync(member)?;
    remove(&member.join(OLD_LOG))
}

/// Copies a directory durably.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    OsFiles::new(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), &copy)?;
            sync(&copy)?;
        }
    }
    sync(to)?;
    sync(&to.join(".."))
}

fn linked_name(link: &Path) -> Option<OsString> {
    Some(fs::read_link(link).ok()?.file_name()?.to_owned())
}

fn lock(directory: &Path, name: &str) -> Result<impl Sized + use<>, WalDirError> {
    OsFiles::at(directory).lock(name).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => WalDirError::InUse,
        _ => error.into(),
    })
}

/// Removes a directory or a symlink, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_that_is_interrupted_after_any_step_loses_nothing() {
        for (steps, has_flag) in (0..=5).flat_map(|steps| [(steps, true), (steps, false)]) {
            let root = tempfile::tempdir().unwrap();
            let member = member_dir(root.path());
            let log = member.join(LOG);
            let wal_dir = root.path().join("wal");
            let target = wal_dir.join(format!("{PREFIX}1"));
            let write = |directory: &Path, text| {
                fs::create_dir_all(directory)?;
                fs::write(directory.join("identity"), text)
            };
            write(&log, "whole").unwrap();

            let all: [&dyn Fn() -> io::Result<()>; 5] = [
                &|| create_new_link(&member, &target),
                &|| write(&target, "half"),
                &|| write(&target, "whole"),
                &|| fs::rename(&log, member.join(OLD_LOG)),
                &|| fs::rename(member.join(NEW_LINK), &log),
            ];
            all[..steps].iter().for_each(|step| step().unwrap());

            let placed = place_log(root.path(), has_flag.then_some(&wal_dir));
            assert_eq!(placed.is_ok(), has_flag || steps < 4, "{placed:?}");
            assert_eq!(fs::read_to_string(log.join("identity")).unwrap(), "whole", "{steps}");
            assert_eq!(log.is_symlink(), has_flag || steps >= 4);
            assert!(!member.join(OLD_LOG).exists());
        }
    }
}
