//! Forces a single-member cluster after a loss of quorum. This module has the checks and log
//! messages; the [driver](raft_driver) changes the membership.
//!
//! Operators often leave the setting in a unit file or a manifest, where it would remove newly
//! added members on a later start. So a marker file in the data directory records that a new
//! cluster was forced, and the setting is ignored while the file exists. Only a start without the
//! setting deletes the file.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use raft_core::{Membership, NodeId, SnapshotMeta};
use raft_net::{Identity, member_label};
use raft_storage::StorageError;
use raft_storage::files::{Files as _, OsFiles};

use super::initial_members::query_peers;
use crate::error::StartError;
use crate::membership::{self, peers};
use crate::node::NodeHandle;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;

/// The marker file.
const MARKER: &str = "new-cluster-forced";

impl Settings {
    /// Whether [`Builder::force_new_cluster`](crate::Builder::force_new_cluster) is set, and has
    /// not taken effect at an earlier start.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be read.
    pub fn will_force_new_cluster(&self) -> Result<bool, StorageError> {
        let done = self.data_dir.join(MARKER);
        Ok(self.forces_new_cluster
            && !done.try_exists().map_err(|error| failed("look for", &done, error))?)
    }
}

/// Returns whether this start must force a new cluster, and logs which members will be removed.
/// Without the setting, deletes the marker file. `found` is the node's last log position, with the
/// membership at that position.
///
/// # Errors
///
/// If a quorum of the members is running, since then nothing is lost.
pub async fn begin(
    runtime: &NodeRuntime,
    settings: &Settings,
    identity: &Identity,
    found: &SnapshotMeta,
) -> Result<bool, StartError> {
    let (done, setting) = (settings.data_dir.join(MARKER), settings.names.force_new_cluster);
    if !settings.forces_new_cluster {
        remove(&done).map_err(|error| failed("remove", &done, error))?;
        return Ok(false);
    }
    if !settings.will_force_new_cluster()? {
        tracing::warn!(
            "a new cluster was already forced at an earlier start: remove {setting}. If quorum \
             was lost again, start once without it and then with it"
        );
        return Ok(false);
    }
    let SnapshotMeta { position, membership } = found;
    if !membership.members.contains_key(&identity.node) {
        // The driver rejects this with an error.
        return Ok(true);
    }
    let is_other = |id| id != identity.node;
    if !membership.members.keys().copied().any(is_other) {
        record_done(&settings.data_dir)?;
        return Ok(false);
    }
    let responders = match settings.transport {
        Some(_) => Vec::new(),
        None => query_peers(runtime, settings, identity, peers(membership)).await,
    };
    let responders: Vec<NodeId> = responders.into_iter().map(|(id, _)| id).collect();
    let runs = |id| !is_other(id) || responders.contains(&id);
    if !responders.is_empty() && membership.has_quorum(runs) {
        return Err(StartError::NotForced(format!(
            "a majority of the members is running ({} responded), so nothing is lost: start \
             without {setting}. To abandon them anyway, stop them first",
            list(membership, |id| responders.contains(&id))
        )));
    }
    tracing::warn!(
        removed = list(membership, is_other),
        last_entry = %position,
        "forcing a new cluster with only this member. The other members are removed permanently, \
         and can return only as new members with empty directories. Acknowledged writes that are \
         not in this member's log are lost; everything in its log is kept, acknowledged or not"
    );
    Ok(true)
}

/// Creates the marker file, and waits until the other members are removed. From then on they are
/// rejected if they return with their old data.
pub async fn finish<R: Send + 'static>(
    settings: &Settings,
    node: &NodeHandle<R>,
) -> Result<(), StartError> {
    record_done(&settings.data_dir)?;
    let ready = node.read_index().await;
    ready.map_err(|error| StartError::NotForced(error.to_string()))?;
    tracing::warn!(
        "the new cluster is ready: start without {} from now on",
        settings.names.force_new_cluster
    );
    Ok(())
}

fn record_done(data_dir: &Path) -> Result<(), StorageError> {
    let note = || {
        let files = OsFiles::new(data_dir)?;
        files.create(MARKER)?.sync()?;
        files.sync_dir("")
    };
    note().map_err(|error| failed("create", &data_dir.join(MARKER), error))
}

/// The names and ids of the members for which `is_listed` is true.
fn list(membership: &Membership, is_listed: impl Fn(NodeId) -> bool) -> String {
    let members = membership::members(membership).into_iter().filter(|(id, _)| is_listed(*id));
    let members = members.map(|(id, initial_member)| member_label(id, &initial_member.name));
    members.collect::<Vec<_>>().join(", ")
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn failed(operation: &'static str, file: &Path, error: io::Error) -> StorageError {
    StorageError::io(operation, file.display().to_string(), error)
}
