//! Checks of a node's identity.
//!
//! They detect a restore with the wrong members, a copy of a running member, and a member that has
//! lost its data directory. The check for a lost directory also keeps running after the node has
//! started.

use std::sync::Arc;

use balsa_raft_core::{NodeId, StopReason};
use balsa_raft_net::Peer;

use super::decision::{Phase, Verdict};
use super::open::Member;
use crate::directory::DataDir;
use crate::environment::{Executor, watch};
use crate::error::{AdmissionError, ConfigError, ForceError, NodeError, StartError};
use crate::replica::ReplicaHandle;
use crate::settings::Settings;
use crate::{identity, membership};

/// Stops this node if a peer reports that it knows this member with a different data directory.
///
/// The node makes a similar check at startup. That check is not enough, because it asks only the
/// initial members, and runs only if the directory is empty.
///
/// The node keeps running if its own log records the current directory, which means that its
/// cluster has accepted the directory. The objecting peer must then belong to a different history,
/// such as an earlier restore of the same backup.
pub(crate) async fn stop_if_directory_is_lost<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    mut other_directory: watch::Receiver<Option<(NodeId, u64)>>,
    data_dir: DataDir,
) {
    loop {
        let reported = *other_directory.borrow_and_update();
        if let Some((responder, recorded)) = reported
            && node.recorded_storage_id(node.member) != Some(node.links.own.sender.storage_id)
        {
            let member = node.member;
            let directory = data_dir.display().to_string();
            let error = StartError::DataDirectoryLost { member, recorded, directory, responder };
            return node.workers.stop_because(NodeError::Conflict(Arc::new(error)));
        }

        if other_directory.changed().await.is_err() {
            return;
        }
    }
}

/// Records that the member must not run again, and returns the error for this start.
pub(crate) fn dismiss(settings: &Settings, reason: StopReason) -> StartError {
    match identity::record_dismissal(&settings.data_dir, &reason) {
        Ok(()) => dismissed(settings, reason),
        Err(error) => error.into(),
    }
}

/// Builds the error that fails the start of a member that must not run again.
pub(crate) fn dismissed(settings: &Settings, reason: StopReason) -> StartError {
    let record = identity::dismissal_path(&settings.data_dir);
    if settings.cluster.force_new_cluster {
        return ForceError::Dismissed { reason, record }.into();
    }
    StartError::Dismissed { reason, record }
}

/// Checks that the settings and the log agree on whether the member is a read replica.
///
/// A read replica can become a voter only by forcing a new cluster. That is allowed because the
/// replica may have the last copy of the data.
pub(crate) fn check_role(settings: &Settings, member: &Member) -> Result<(), ConfigError> {
    let membership = member.recovered.log.membership();
    let is_listed = membership.members.contains_key(&member.owner.node);
    let holds_read_replica = membership.is_read_replica(member.owner.node)
        && !settings.cluster.force_new_cluster
        && member.phase != Phase::Forcing;
    if is_listed && holds_read_replica != settings.cluster.read_replica {
        let directory = settings.data_dir.display().to_string();
        return Err(ConfigError::OtherRole { directory, holds_read_replica });
    }
    Ok(())
}

/// Fails if another process is already running as this member. In that case this node's directory
/// must be a copy.
///
/// The check dials the member's own addresses. This node is not listening yet, so any response
/// comes from another process.
pub(crate) async fn check_is_no_copy(
    runtime: &Executor,
    settings: &Settings,
    member: &Member,
) -> Result<Verdict, StartError> {
    let identity = member.identity;
    let membership = member.recovered.log.membership();
    // Skip the check for a standalone node. Unrelated single nodes with default settings have the
    // same ids and would look like copies, but they never talk to each other.
    let is_alone = membership.members.len() < 2 && settings.cluster.join.is_empty();
    if is_alone {
        return Ok(Verdict::Passed);
    }

    let recorded = membership::members(membership).remove(&identity.node);
    let mut urls = recorded.map(|own| own.peer_urls).unwrap_or_default();
    urls.extend(settings.cluster.addresses.iter().cloned());
    urls.sort();
    urls.dedup();
    let addresses = urls.iter().filter_map(|url| url.parse().ok()).collect();
    let own = Peer { id: identity.node, name: String::new(), addresses, storage_id: None };

    let peers = settings.peer_client();
    let responds = runtime
        .spawn(async move { peers.inquire(&own, identity.lineage.cluster, own.id).await.is_ok() });
    if responds.await.unwrap_or(false) {
        let directory = settings.data_dir.display().to_string();
        return Err(AdmissionError::Copy { directory, member: identity.node }.into());
    }
    Ok(Verdict::Passed)
}

/// Rejects the first start of a restored directory if the initial members in the settings differ
/// from those that were given to the restore.
///
/// Without this check, three directories that were each restored without the list of initial
/// members would run as three separate clusters. Later starts skip the check, because the
/// membership may have changed.
///
/// The settings may list fewer members than the restore did, because kubeadm gives each member only
/// the members that joined before it.
pub(crate) fn check_restored_members(
    settings: &Settings,
    member: &Member,
) -> Result<Verdict, StartError> {
    let own = member.identity.node;
    let restored = membership::members(member.recovered.log.membership());
    let given = membership::members(
        &membership::bootstrap(&settings.cluster.initial_members, "").membership,
    );
    let has_own_name = restored.get(&own).is_some_and(|own| own.name == settings.name);
    let is_same = given.len() == restored.len()
        && given.values().all(|member| restored.values().any(|other| other == member));
    // Accept a list of one member. That is the default when the node is started without a name or a
    // list of members.
    if given.len() == 1 || has_own_name && (is_same || given.len() < restored.len()) {
        return Ok(Verdict::Passed);
    }

    let directory = settings.data_dir.display().to_string();
    let name = restored.get(&own).map(|own| own.name.clone()).unwrap_or_default();
    let members = restored.into_values().collect();
    Err(ConfigError::RestoredForOthers { directory, name, members }.into())
}
