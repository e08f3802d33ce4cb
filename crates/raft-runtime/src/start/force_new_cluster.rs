//! Forces a single-member cluster after a loss of quorum, and stops the members that it leaves behind.
//!
//! ```text
//!   1. ask the other nodes      a quorum is running, or another member was forced: fail
//!   2. record a new epoch       from here on, any start completes the force
//!   3. remove the others        the driver appends the entry
//!   4. record that it is done
//! ```
//!
//! The new epoch is recorded before the entry that removes the other members. Nodes of different
//! epochs do not connect, so that entry can never reach a member of the old cluster. Even a sole
//! member takes a new epoch, because its directory may be a copy from before the cluster grew.
//!
//! Operators often leave the setting in a unit file or a manifest, where it would remove newly
//! added members at the next restart. So after step 4 the setting is ignored, until the node has
//! been started once without it. The exception is a setting that names the current epoch: it cannot
//! be a leftover, so it always takes effect.

use std::sync::Arc;

use balsa_raft_core::{Membership, NodeId, SnapshotMeta, StopReason};
use balsa_raft_driver::recovery::must_be_reset;
use balsa_raft_net::{Epoch, HandshakeError, Identity, NodeReport, member_label};
use balsa_raft_storage::{RecoveredLog, StorageError};

use super::checks::dismiss;
use super::decision::{ForceAction, Verdict};
use crate::directory::DataDir;
use crate::environment::{Executor, watch};
use crate::error::{ForceError, NodeError, StartError};
use crate::identity::{ClusterRecord, Force};
use crate::joining::GONE_TIMEOUTS;
use crate::joining::survey::Survey;
use crate::membership;
use crate::replica::ReplicaHandle;
use crate::settings::{SettingNames, Settings};

/// The interval at which the warning about an ignored `force_new_cluster` is repeated, in election
/// timeouts.
const WARNING_TIMEOUTS: u32 = 10;

/// Checks that no majority is running and that no other member has forced a new cluster (step 1).
///
/// This asks the nodes at the `join` addresses, and the members in `last`, which is the result of
/// [`last_known`].
pub(crate) async fn check_quorum_is_lost(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
    last: &SnapshotMeta,
) -> Result<Verdict, StartError> {
    let membership = &last.membership;
    if !membership.members.contains_key(&identity.node) {
        return Err(ForceError::NotAMember { member: identity.node }.into());
    }

    let mut urls = settings.other_join_urls();
    urls.extend(other_urls(membership, identity.node));
    let survey = Survey::take(runtime, &settings.peer_client(), &urls).await;
    let mut running = Vec::new();
    for report in survey.reports() {
        let NodeReport::Running(view) = report else { continue };
        match identity.lineage.check(&view.lineage) {
            Ok(()) => running.push(view),
            Err(HandshakeError::Epoch { expected, found }) if !expected.supersedes(found) => {
                return Ok(Verdict::Dismissed(StopReason::Superseded));
            }
            Err(_) => {}
        }
    }

    // The membership may have changed while this node was down, so look for a quorum both in its
    // own membership and in the newest one that a running member reports.
    let responds = |id| running.iter().any(|view| view.responder == id);
    let newest = running.iter().max_by_key(|view| view.membership_index);
    let Some(newest) = newest.map(|view| &view.membership) else { return Ok(Verdict::Passed) };
    for membership in [membership, newest] {
        let responders = list(membership, |id| responds(id) && membership.voters.contains(&id));
        if !responders.is_empty() && membership.has_quorum(|id| id == identity.node || responds(id))
        {
            return Err(ForceError::MajorityRunning { responders }.into());
        }
    }
    Ok(Verdict::Passed)
}

/// Returns a member's last log position and its membership at that position.
///
/// Both normally come from the log. If a crash has interrupted the installation of a snapshot, both
/// come from that snapshot, which is about to replace the log.
pub(crate) fn last_known(
    recovered: &RecoveredLog,
    newest_snapshot: Option<SnapshotMeta>,
) -> SnapshotMeta {
    let log = &recovered.log;
    match newest_snapshot {
        Some(snapshot) if must_be_reset(log, snapshot.position) => snapshot,
        _ => SnapshotMeta { position: log.last(), membership: log.membership().clone() },
    }
}

/// Records a new epoch if this start forces a new cluster (step 2).
///
/// `last` is the result of [`last_known`]. Its membership lists the members that will be removed.
pub(crate) async fn begin(
    runtime: &Executor,
    action: ForceAction,
    settings: &Settings,
    identity: &Identity,
    last: &SnapshotMeta,
    record: &mut ClusterRecord,
) -> Result<(), StartError> {
    let own = identity.node;
    match action {
        ForceAction::Begin => {
            // Check again. Opening the state may have taken minutes, and the other members may have
            // come back in that time.
            let verdict = check_quorum_is_lost(runtime, settings, identity, last).await?;
            if let Verdict::Dismissed(reason) = verdict {
                return Err(dismiss(settings, reason));
            }

            tracing::warn!(
                removed = list(&last.membership, |id| id != own),
                last_entry = %last.position,
                "forcing a new cluster with only this member. The other members are removed \
                 permanently, and can return only as new members with empty directories. \
                 Acknowledged writes that are not in this member's log are lost; everything in its \
                 log is kept, acknowledged or not"
            );

            let epoch = record.epoch.next(settings.random()?);
            balsa_raft_core::planted!(ForceKeepsEpoch, let epoch = record.epoch);
            record.epoch = epoch;
            record.force = Force::Begun;
            record.token = record.presented_token(settings);
            record.abandoned_urls = other_urls(&last.membership, own);
        }
        ForceAction::Complete => {
            tracing::warn!("completing the new cluster that an earlier start has forced")
        }
        ForceAction::None => record.force = Force::Off,
        ForceAction::Ignore => {}
    }
    Ok(record.save(&settings.data_dir)?)
}

/// The warning to log if `force_new_cluster` is ignored because it has already taken effect.
pub(crate) fn ignored_warning(settings: &Settings, epoch: Epoch) -> String {
    let given = given_setting(settings);
    let force_from_epoch = settings.names.force_from_epoch;
    format!(
        "ignoring {given}, since a new cluster was already forced at an earlier start. If the \
         quorum is lost again, restart with {force_from_epoch} {epoch}"
    )
}

/// Logs the warning about an ignored setting, and repeats it until the node has found a leader.
pub(crate) async fn warn_while_waiting<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    warning: String,
) {
    let mut leadership = node.workers.leadership();
    while !node.workers.has_ended() {
        tracing::warn!("{warning}");
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.leader.is_some()) => return,
            () = node.sleep(node.election_timeout * WARNING_TIMEOUTS) => {}
        }
    }
}

/// Records that forcing the new cluster is complete (step 4). Call this once the entry that removes
/// the other members is durable.
pub(crate) fn finish(settings: &Settings, record: &ClusterRecord) -> Result<(), StorageError> {
    if record.force != Force::Begun {
        return Ok(());
    }
    let record = ClusterRecord { force: Force::Done, ..record.clone() };
    record.save(&settings.data_dir)?;
    tracing::warn!(
        epoch = %record.epoch,
        "the new cluster is in place: start without {} from now on",
        given_setting(settings)
    );
    Ok(())
}

/// Stops this member when a peer reports a later epoch, which means that a new cluster was forced.
/// Otherwise this member could revive the old cluster when another old member returns.
///
/// If this member's cluster still has a quorum, forcing the new cluster was a mistake, and this
/// member keeps serving. It then records the later epoch as `outlived`. Without that record, the
/// epoch would stop the member at its next restart, while it briefly has no quorum.
pub(crate) async fn stop_if_left_behind<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    mut later_epoch: watch::Receiver<Epoch>,
    mut outlived: Epoch,
    data_dir: DataDir,
) {
    let mut leadership = node.workers.leadership();
    let mut has_had_leader = false;
    loop {
        let epoch = tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.leader.is_some()), if !has_had_leader => {
                has_had_leader = true;
                continue;
            }
            found = later_epoch.wait_for(|epoch| ![Epoch::FIRST, outlived].contains(epoch)) => {
                let Ok(epoch) = found else { return };
                *epoch
            }
        };

        if !has_had_leader || !has_quorum(&node).await {
            return node.workers.stop_because(NodeError::Dismissed(StopReason::Superseded));
        }

        outlived = epoch;
        let data_dir = data_dir.clone();
        let recorded = node.runtime.spawn_blocking(move || record_outlived(&data_dir, epoch));
        if let Ok(Err(error)) = recorded.await {
            tracing::warn!(%error, "cannot record the epoch of the forced cluster");
        }
        tracing::error!(
            %epoch,
            "another member has forced a new cluster, but the old cluster still has its quorum, so \
             both accept writes: stop that member and replace it"
        );
    }
}

fn record_outlived(data_dir: &DataDir, outlived: Epoch) -> Result<(), StorageError> {
    match ClusterRecord::read(data_dir)? {
        Some(record) => ClusterRecord { outlived, ..record }.save(data_dir),
        None => Ok(()),
    }
}

/// Whether this member's cluster has a leader that can still reach a quorum. This waits long enough
/// for an election to finish.
async fn has_quorum<R: Send + 'static>(node: &ReplicaHandle<R>) -> bool {
    let confirmed = async {
        // Use `read_log` instead of `read_index`, so that a slow state machine cannot fail the
        // check.
        let last = node.workers.status().last.index;
        while node.workers.read_log(last, node.election_timeout).await.is_err() {
            node.wait_for_leader_change().await;
        }
    };
    tokio::time::timeout(node.election_timeout * GONE_TIMEOUTS, confirmed).await.is_ok()
}

/// The name of the setting with which the operator has asked to force a new cluster.
fn given_setting(settings: &Settings) -> &'static str {
    let SettingNames { force_new_cluster, force_from_epoch, .. } = settings.names;
    settings.cluster.force_from_epoch.map_or(force_new_cluster, |_| force_from_epoch)
}

/// The peer URLs of all members but `own`.
fn other_urls(membership: &Membership, own: NodeId) -> Vec<String> {
    let others = membership::members(membership).into_iter().filter(|(id, _)| *id != own);
    others.flat_map(|(_, member)| member.peer_urls).collect()
}

/// The names and ids of the members for which `is_listed` is true.
fn list(membership: &Membership, is_listed: impl Fn(NodeId) -> bool) -> String {
    let members = membership::members(membership).into_iter().filter(|(id, _)| is_listed(*id));
    let members = members.map(|(id, initial_member)| member_label(id, &initial_member.name));
    members.collect::<Vec<_>>().join(", ")
}
