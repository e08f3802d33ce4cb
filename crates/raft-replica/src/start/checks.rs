//! The checks of an existing data directory, before its node asks a leader for anything. They catch
//! a member that was dismissed, a restore with the wrong members, and a copy of a running member.
//! A directory that has taken the place of another one may be found out only later.

use std::sync::Arc;

use balsa_raft_core::{Index, Membership, NodeId, StopReason};
use balsa_raft_net::{ClusterView, Identity, Peer};
use balsa_raft_storage::RecoveredLog;

use super::sole_voter::SoleVoterCheck;
use crate::directory::DataDir;
use crate::environment::{Executor, watch};
use crate::error::{NodeError, StartError};
use crate::identity::{self, ClusterRecord};
use crate::membership::{self, InitialMember};
use crate::replica::ReplicaHandle;
use crate::settings::Settings;

/// Runs all checks. The peer port must not be bound.
pub async fn check_directory(
    runtime: &Executor,
    settings: &Settings,
    identity: Identity,
    record: &ClusterRecord,
    recovered: &RecoveredLog,
) -> Result<(), StartError> {
    let membership = recovered.log.membership();
    let log_end = recovered.log.last().index;
    // A directory without entries may be cleared instead.
    if log_end > Index::ZERO {
        check_not_dismissed(settings)?;
    }

    let is_restored = settings.data_dir.is_just_restored()?;
    if is_restored {
        check_restored_members(settings, membership, identity.node)?;
    }

    // A force takes a new epoch, and has its own checks.
    if !record.will_force(settings) {
        check_is_no_copy(runtime, settings, identity, membership).await?;
        if let Some(check) = SoleVoterCheck::new(settings, record, membership, identity.node) {
            let own = ClusterView {
                lineage: identity.lineage,
                token: record.token.clone(),
                responder: identity.node,
                incarnation: identity.incarnation,
                commit: recovered.committed.min(log_end),
                membership: membership.clone(),
                membership_index: recovered.log.membership_index(),
                members: Vec::new(),
            };
            // This also holds for a directory that another program's restore has created.
            let has_never_led =
                recovered.hard_state.vote.is_none() && log_end == recovered.log.base().index;
            check.before_start(runtime, settings, own, log_end, has_never_led).await?;
        }
    }

    if is_restored {
        record.save(&settings.data_dir)?;
        settings.data_dir.use_restored()?;
    }
    Ok(())
}

/// Stops this node once a peer has recorded another data directory for its member. The start has
/// asked only the initial members, and only if the directory was empty.
///
/// A node whose own log records its directory keeps running. Its cluster has accepted it, so the
/// peer belongs to another history, such as an earlier restore of the same backup.
pub async fn stop_if_directory_is_lost<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    mut other_directory: watch::Receiver<Option<(NodeId, u64)>>,
    data_dir: DataDir,
) {
    loop {
        let reported = *other_directory.borrow_and_update();
        if let Some((responder, recorded)) = reported
            && node.recorded_storage_id(node.member) != Some(node.welcome.sender.storage_id)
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

/// Fails if an earlier run has learned that the member must not run again.
pub fn check_not_dismissed(settings: &Settings) -> Result<(), StartError> {
    if let Some(reason) = identity::dismissal(&settings.data_dir)? {
        return Err(dismissed(settings, reason));
    }
    Ok(())
}

/// Records that the member must not run again, and returns the error for this start.
pub fn dismiss(settings: &Settings, reason: StopReason) -> StartError {
    match identity::record_dismissal(&settings.data_dir, &reason) {
        Ok(()) => dismissed(settings, reason),
        Err(error) => error.into(),
    }
}

fn dismissed(settings: &Settings, reason: StopReason) -> StartError {
    let error =
        StartError::Dismissed { reason, record: identity::dismissal_path(&settings.data_dir) };
    if settings.forces_new_cluster {
        let setting = settings.names.force_new_cluster;
        return StartError::NotForced(format!(
            "{setting} would create a second cluster, since {error}"
        ));
    }
    error
}

/// This node does not listen yet, so whatever responds as its member is another process.
async fn check_is_no_copy(
    runtime: &Executor,
    settings: &Settings,
    identity: Identity,
    membership: &Membership,
) -> Result<(), StartError> {
    // Unrelated single nodes with the default settings have the same ids, and never meet.
    let is_alone = membership.members.len() < 2 && settings.join_urls().is_empty();
    if is_alone {
        return Ok(());
    }

    let recorded = membership::members(membership).remove(&identity.node);
    let mut urls = recorded.map(|own| own.peer_urls).unwrap_or_default();
    urls.extend(settings.advertised.iter().cloned());
    urls.sort();
    urls.dedup();
    let addresses = urls.iter().filter_map(|url| url.parse().ok()).collect();
    let own = Peer { id: identity.node, name: String::new(), addresses, storage_id: None };

    let peers = settings.peer_client();
    let responds = runtime
        .spawn(async move { peers.inquire(&own, identity.lineage.cluster, own.id).await.is_ok() });
    if responds.await.unwrap_or(false) {
        return Err(StartError::NotAdmitted(format!(
            "{} is a copy of the directory of member {:x}, which is running: start with an empty \
             directory to add a member, or restore a backup to make a second cluster",
            settings.data_dir.display(),
            identity.node
        )));
    }
    Ok(())
}

/// Rejects the first start of a restored directory if the settings list different members than the
/// restore did. Later starts ignore these settings, since members change. Without this check, three
/// directories restored without the initial members would run as three clusters.
///
/// A shorter list proves no mistake: kubeadm gives each member only those that joined before it.
fn check_restored_members(
    settings: &Settings,
    restored: &Membership,
    own: NodeId,
) -> Result<(), StartError> {
    let restored = membership::members(restored);
    let given =
        membership::members(&membership::bootstrap(&settings.initial_members, "").membership);
    let has_own_name = restored.get(&own).is_some_and(|own| own.name == settings.name);
    let is_same = given.len() == restored.len()
        && given.values().all(|member| restored.values().any(|other| other == member));
    // A single initial member is the default, for a start without a name or a list of members.
    if given.len() == 1 || has_own_name && (is_same || given.len() < restored.len()) {
        return Ok(());
    }

    let describe = |initial_member: &InitialMember| {
        format!("{}={}", initial_member.name, initial_member.peer_urls.join(","))
    };
    Err(StartError::Config(format!(
        "{} was restored for the member {} of {}, but {} and {} do not match: correct them, or \
         delete the directory and restore it with these settings",
        settings.data_dir.display(),
        restored.get(&own).map_or("", |own| &own.name),
        restored.values().map(describe).collect::<Vec<_>>().join(","),
        settings.names.name,
        settings.names.initial_members
    )))
}
