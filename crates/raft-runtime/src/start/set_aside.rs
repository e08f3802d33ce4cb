//! Moves a node's data aside, so that the node can join again with an empty directory.
//!
//! | The node | `member` becomes |
//! |---|---|
//! | a read replica with entries that the voters have lost or replaced (docs/adr/0026-read-replicas.md) | `member.diverged-N` |
//! | a removed member that is [deployed anew](super::rejoin) | `member.removed-N` |
//!
//! The data is moved by a single rename, so a crash cannot leave the move half done. The node never
//! deletes the renamed directory, because it may hold the last copy of some writes.

use balsa_raft_driver::join::GONE_TIMEOUTS;
use balsa_raft_storage::StorageError;

use crate::damage::{has_room_for_copy, is_movable};
use crate::directory::{DIVERGED, DataDir, MEMBER, REMOVED};
use crate::error::StartError;
use crate::identity;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::space::DiskReserve;

/// Renames the member's directory, so that the start continues with an empty one.
///
/// If the data cannot be moved, this logs why, sleeps for a while and returns `Ok`. The node then
/// repeats its startup checks.
pub(super) async fn set_aside(
    runtime: &NodeRuntime,
    settings: &Settings,
) -> Result<(), StartError> {
    let data_dir = settings.data_dir.clone();
    let reserve = settings.storage.disk_reserve;
    if let Some(remedy) = runtime.blocking(move || find_obstacle(&data_dir, reserve)).await? {
        tracing::error!(
            remedy,
            "this node must join again, but cannot keep its old data next to a new copy"
        );
        let pause = settings.raft.election_timeout * GONE_TIMEOUTS;
        return settings.wait(&runtime.handle(), pause).await;
    }

    let data_dir = settings.data_dir.clone();
    let has_linked_log =
        data_dir.files().real_path("member/log").is_some_and(|log| log.is_symlink());
    let prefix = prefix(settings);
    runtime.blocking(move || rename(&data_dir, prefix)).await?;
    if has_linked_log { Err(StartError::SetAside) } else { Ok(()) }
}

/// Logs a warning for each directory of old data that this node has moved aside, to remind the
/// operator to delete it.
pub(super) fn report(settings: &Settings) {
    let data_dir = &settings.data_dir;
    let prefix = prefix(settings);
    for number in data_dir.set_aside_numbers(prefix).unwrap_or_default() {
        tracing::warn!(
            path = data_dir.files().describe(&format!("{prefix}{number}")),
            "this directory holds old data of this node, and may have writes that the cluster \
             lacks: delete it once you do not need it"
        );
    }
}

fn prefix(settings: &Settings) -> &'static str {
    if settings.cluster.read_replica { DIVERGED } else { REMOVED }
}

fn find_obstacle(
    data_dir: &DataDir,
    reserve: DiskReserve,
) -> Result<Option<&'static str>, StorageError> {
    let has_room = has_room_for_copy(data_dir.files(), reserve);
    Ok(if !has_room.map_err(data_dir.failed("measure", MEMBER))? {
        Some(
            "the disk has no room for both copies. Free some space, or save the old data elsewhere \
             and start the node with an empty directory",
        )
    } else if !is_movable(data_dir) {
        Some(
            "the directory `member` cannot be renamed, or has symlinks or mount points. Save the data \
             elsewhere, and start the node with an empty directory",
        )
    } else {
        None
    })
}

fn rename(data_dir: &DataDir, prefix: &str) -> Result<(), StorageError> {
    let _lock = data_dir.lock_member()?;
    if data_dir.is_in_use() {
        return Err(data_dir.rejected("another process is using it"));
    }

    let name = data_dir.next_set_aside_name(prefix)?;
    let why = if prefix == DIVERGED {
        // Clear the dismissal, so that an operator can still force a new cluster from the old data.
        identity::forget_dismissal(data_dir)?;
        "this read replica's data differs from the voters' data: moving it aside and joining again"
    } else {
        "this removed member has a new instance id: moving its data aside and joining again"
    };
    data_dir.files().rename(MEMBER, &name).map_err(data_dir.failed("rename", MEMBER))?;
    data_dir.sync("")?;
    tracing::warn!(path = data_dir.files().describe(&name), "{why}");
    Ok(())
}
