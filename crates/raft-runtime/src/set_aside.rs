//! Moves a member's data aside, so that its node begins again with an empty directory and joins as
//! a new member.
//!
//! | [`Reason`] | `member` becomes | That directory is deleted |
//! |---|---|---|
//! | the member's log or identity is damaged, and the leader has [replaced](crate::damage) it | `member.damaged` | once the new member is a voter |
//! | a read replica has entries that the voters have lost (docs/adr/0026-read-replicas.md) | `member.diverged-N` | by the operator |
//! | a removed member is deployed anew (docs/adr/0028-chart.md) | `member.removed-N` | by the operator |
//!
//! The data is moved by a single rename, so a crash cannot leave the move half done. It is not
//! deleted right away, because it may be the last copy of some writes.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;

use balsa_raft_net::{JoinRequest, Lineage};
use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::Files;

use crate::directory::{DAMAGED, DIVERGED, DataDir, LOG, MEMBER, REMOVED, SET_ASIDE};
use crate::identity::{self, Record};
use crate::settings::Settings;
use crate::space::DiskReserve;

/// The name to which the damaged member's directory is renamed just before it is deleted.
pub(crate) const DELETED: &str = "member.deleted";
/// A file in [`SET_ASIDE`] that records the cluster id and the epoch in which the member was
/// replaced.
pub(crate) const REPLACED_IN: &str = "replaced-in";
/// A file in [`SET_ASIDE`] that holds the URLs of the other members, for the successor to join.
pub(crate) const PEERS: &str = "peers";

/// Why a node begins again.
pub(crate) enum Reason {
    Damaged {
        /// The request that the leader has granted. It has the new member's id and name.
        request: Box<JoinRequest>,
        /// Where the new member looks for the cluster.
        urls: Vec<String>,
    },
    Diverged,
    Removed,
}

/// Why a member's data cannot be set aside, and what the operator can do instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Immovable {
    #[error(
        "the disk has no room for a second copy of the data. Free some space, or save the old data \
         elsewhere and start the node with an empty directory"
    )]
    NoRoom,
    #[error(
        "the directory {MEMBER} cannot be renamed, or has symlinks or mount points. Save the data \
         elsewhere, and start the node with an empty directory"
    )]
    NoRename,
}

/// Returns what prevents setting the data aside, if anything. This blocks.
pub(crate) fn find_obstacle(
    data_dir: &DataDir,
    reserve: DiskReserve,
) -> Result<Option<Immovable>, StorageError> {
    let has_room = has_room_for_copy(data_dir.files(), reserve);
    Ok(if !has_room.map_err(data_dir.failed("measure", MEMBER))? {
        Some(Immovable::NoRoom)
    } else if !is_movable(data_dir) {
        Some(Immovable::NoRename)
    } else {
        None
    })
}

/// Durably renames the directory `member`, which no node may be using. This blocks.
pub(crate) fn set_aside(data_dir: &DataDir, reason: Reason) -> Result<(), StorageError> {
    let lock = data_dir.lock_member()?;
    if data_dir.is_in_use() {
        return Err(data_dir.rejected("another process is using it"));
    }

    let (name, why) = match &reason {
        Reason::Damaged { request, urls } => {
            // Another process with the same settings may already have replaced the member. Do not
            // move the successor's data aside.
            if !data_dir.has(DAMAGED)? && data_dir.has(LOG)? {
                let why = "another process has changed it during the repair: start the node again";
                return Err(data_dir.rejected(why));
            }
            data_dir.write_metadata(REPLACED_IN, &history(request.lineage))?;
            data_dir.write_metadata(PEERS, urls)?;
            let why = "the damaged member is removed and its data is set aside; this node joins as \
                       a new member";
            (SET_ASIDE.to_owned(), why)
        }
        Reason::Diverged => {
            // Clear the dismissal, so that an operator can still force a new cluster from the old
            // data.
            identity::forget_dismissal(data_dir)?;
            let why = "this read replica's data differs from the voters' data: moving it aside and \
                       joining again";
            (data_dir.next_set_aside_name(DIVERGED)?, why)
        }
        Reason::Removed => {
            let why = "this removed member has a new instance id: moving its data aside and \
                       joining again";
            (data_dir.next_set_aside_name(REMOVED)?, why)
        }
    };

    data_dir.files().rename(MEMBER, &name).map_err(data_dir.failed("rename", MEMBER))?;
    data_dir.sync("")?;
    drop(lock);
    tracing::warn!(path = data_dir.files().describe(&name), "{why}");

    match reason {
        Reason::Damaged { request, .. } => {
            let announced = Some((request.member.0, request.name));
            Record { announced, ..Record::default() }.write(data_dir)
        }
        Reason::Diverged | Reason::Removed => Ok(()),
    }
}

/// Logs a warning for each directory of old data that the operator must delete.
pub(crate) fn report(settings: &Settings) {
    let data_dir = &settings.data_dir;
    let prefix = if settings.cluster.read_replica { DIVERGED } else { REMOVED };
    for number in data_dir.set_aside_numbers(prefix).unwrap_or_default() {
        tracing::warn!(
            path = data_dir.files().describe(&format!("{prefix}{number}")),
            "this directory holds old data of this node, and may have writes that the cluster \
             lacks: delete it once you do not need it"
        );
    }
}

/// The contents of [`REPLACED_IN`].
pub(crate) fn history(lineage: Lineage) -> (u64, u64) {
    (lineage.cluster, lineage.epoch.0)
}

/// Whether renaming the directory `member` is possible, and would move all of the member's data.
///
/// A rename leaves behind any data that is reached through a symlink or a mount point. A symlink at
/// `member/log` is allowed nevertheless, because the application creates a new link for the next
/// member.
fn is_movable(data_dir: &DataDir) -> bool {
    let Some(root) = data_dir.path() else { return true };
    let device = root.metadata().map(|root| root.dev()).ok();
    let is_plain = |name: &str| match root.join(name).symlink_metadata() {
        Ok(found) if found.is_symlink() => name == "member/log",
        Ok(found) => Some(found.dev()) == device,
        Err(error) => error.kind() == ErrorKind::NotFound,
    };

    // The only reliable test of whether the parent directory is writable is to write to it.
    let files = data_dir.files();
    [MEMBER, "member/log", "member/snapshots", "member/state"].into_iter().all(is_plain)
        && files.create_dir(DELETED).and_then(|()| files.remove_all(DELETED)).is_ok()
}

/// Whether the disks have room for a second copy of the log, the snapshots and the state.
fn has_room_for_copy(files: &dyn Files, reserve: DiskReserve) -> io::Result<bool> {
    let log_bytes = size_bytes(files, &["member/log"])?;
    let mut member_bytes = size_bytes(files, &["member/snapshots", "member/state"])?;
    if !files.real_path("member/log").is_some_and(|log| log.is_symlink()) {
        member_bytes += log_bytes;
    }
    Ok(fits(files, reserve, "member/log", log_bytes)?
        && fits(files, reserve, MEMBER, member_bytes)?)
}

fn fits(files: &dyn Files, reserve: DiskReserve, directory: &str, bytes: u64) -> io::Result<bool> {
    let disk = if files.exists(directory)? { files.disk_space(directory)? } else { None };
    Ok(disk.is_none_or(|disk| {
        bytes.saturating_add(reserve.bytes(disk.total_bytes)) <= disk.free_bytes
    }))
}

/// The total size of the files below `directories`. Hard links to the same file are counted once if
/// they have the same file name.
fn size_bytes(files: &dyn Files, directories: &[&str]) -> io::Result<u64> {
    let mut pending: Vec<String> = directories.iter().map(|name| (*name).to_owned()).collect();
    let mut paths_by_name = BTreeMap::new();
    let mut bytes = 0;
    while let Some(path) = pending.pop() {
        match files.list(&path) {
            Ok(names) => pending.extend(names.iter().map(|name| format!("{path}/{name}"))),
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                let name = path.rsplit('/').next().unwrap_or_default().to_owned();
                // Avoid opening real files. Closing any handle to RocksDB's lock file would release
                // this process's POSIX lock on it.
                let length = match files.real_path(&path) {
                    Some(real) => real.metadata().map(|file| file.len()),
                    None => files.open(&path).and_then(|file| file.length()),
                };
                let namesake = paths_by_name.insert(name, path.clone());
                if !namesake.is_some_and(|other| files.is_same_file(&other, &path).unwrap_or(false))
                {
                    bytes += length.unwrap_or(0);
                }
            }
            // The running node may have deleted the file since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_on_another_disk_is_not_moved() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(root.path());
        data_dir.part(LOG).unwrap();
        assert!(is_movable(&data_dir));

        std::os::unix::fs::symlink(root.path(), root.path().join("member/state")).unwrap();
        assert!(!is_movable(&data_dir));
    }
}
