//! Forces a single-member cluster after a loss of quorum, and stops the members that it leaves behind.
//!
//! ```text
//!   1. ask the other nodes      a quorum is running, or another member was forced: fail
//!   2. record a new epoch       from here on, any start completes the force
//!   3. remove the others        the driver appends the entry
//!   4. record that it is done
//! ```
//!
//! The epoch comes first, so that the entry can never reach a log of the old history. A sole member
//! takes a new epoch too, since its directory may be a copy from before the cluster grew.
//!
//! Operators often leave the setting in a unit file or a manifest, where it would remove newly
//! added members on a later start. So after step 4 it is ignored, until a start without it. A
//! setting that names the current epoch cannot have been left over, and always takes effect.

use std::sync::Arc;

use balsa_raft_core::{Membership, NodeId, SnapshotMeta, StopReason};
use balsa_raft_driver::OpenError;
use balsa_raft_driver::join::GONE_TIMEOUTS;
use balsa_raft_net::{Epoch, HandshakeError, Identity, NodeReport, member_label};
use balsa_raft_storage::StorageError;

use super::checks::dismiss;
use super::survey::Survey;
use crate::directory::DataDir;
use crate::environment::{Executor, watch};
use crate::error::NodeError;
use crate::error::StartError;
use crate::identity::{ClusterRecord, Force};
use crate::membership;
use crate::replica::ReplicaHandle;
use crate::settings::{SettingNames, Settings};

/// How many election timeouts pass between two warnings about an ignored setting.
const WARNING_TIMEOUTS: u32 = 10;

/// What a start does about forcing a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// It is not asked to.
    Nothing,
    Begin,
    /// A crash has interrupted an earlier start.
    Complete,
    /// The setting may be left over from the last force.
    Ignore,
    /// The setting names another epoch, and is not left over.
    Reject,
}

/// `is_current` tells whether the epoch in the settings is the member's; `None` if they name none.
fn decide(force: Force, is_asked: bool, is_current: Option<bool>) -> Action {
    match (force, is_asked, is_current) {
        (Force::Begun, _, _) => Action::Complete,
        (_, false, _) => Action::Nothing,
        (Force::Off, true, None) | (_, true, Some(true)) => Action::Begin,
        (Force::Off, true, Some(false)) => Action::Reject,
        (Force::Done, true, None | Some(false)) => Action::Ignore,
    }
}

impl ClusterRecord {
    /// Whether a start with these settings forces a new cluster.
    pub(super) fn will_force(&self, settings: &Settings) -> bool {
        matches!(self.action(settings), Action::Begin | Action::Complete)
    }

    /// What to tell the operator, if the settings ask for a force that does not happen.
    pub(super) fn ignored_force(&self, settings: &Settings) -> Option<String> {
        let SettingNames { force_new_cluster, force_from_epoch, .. } = settings.names;
        let given = settings.force_from_epoch.map_or(force_new_cluster, |_| force_from_epoch);
        (self.action(settings) == Action::Ignore).then(|| {
            format!(
                "ignoring {given}, since a new cluster was already forced at an earlier start. If \
                 the quorum is lost again, restart with {force_from_epoch} {}",
                self.epoch
            )
        })
    }

    fn action(&self, settings: &Settings) -> Action {
        let is_current = settings.force_from_epoch.map(|epoch| epoch == self.epoch);
        decide(self.force, settings.forces_new_cluster, is_current)
    }
}

/// Takes steps 1 and 2 if this start forces a new cluster. `found` is the node's last log position,
/// with the membership at that position.
pub async fn begin(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
    found: &SnapshotMeta,
    record: &mut ClusterRecord,
) -> Result<(), StartError> {
    match record.action(settings) {
        Action::Begin => {
            check_is_needed(runtime, settings, identity, &found.membership).await?;
            tracing::warn!(
                removed = list(&found.membership, |id| id != identity.node),
                last_entry = %found.position,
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
            record.abandoned_urls = other_urls(&found.membership, identity.node);
        }
        Action::Complete => {
            tracing::warn!("completing the new cluster that an earlier start has forced")
        }
        Action::Reject => {
            return Err(StartError::NotForced(format!(
                "this member is in epoch {}: correct {}, or start without it",
                record.epoch, settings.names.force_from_epoch
            )));
        }
        Action::Nothing if record.force == Force::Done => record.force = Force::Off,
        Action::Nothing | Action::Ignore => return Ok(()),
    }
    Ok(record.save(&settings.data_dir)?)
}

/// Logs the warning about an ignored setting, and repeats it until the node has found a leader.
pub async fn warn_while_waiting<R: Send + 'static>(node: Arc<ReplicaHandle<R>>, warning: String) {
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

/// Takes step 4, once the entry is durable.
pub fn finish(settings: &Settings, record: &ClusterRecord) -> Result<(), StorageError> {
    if record.force != Force::Begun {
        return Ok(());
    }
    let record = ClusterRecord { force: Force::Done, ..record.clone() };
    record.save(&settings.data_dir)?;
    tracing::warn!(
        epoch = %record.epoch,
        "the new cluster is in place: start without {} from now on",
        settings.names.force_new_cluster
    );
    Ok(())
}

/// Stops this member once a peer is in a later epoch, so that it cannot revive the old cluster when
/// another member returns.
///
/// A member that still has a quorum keeps serving: then the force was the mistake. It remembers
/// that it has `outlived` that epoch, since after a restart it has no quorum at first.
pub async fn stop_if_left_behind<R: Send + 'static>(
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
            tracing::warn!(%error, "cannot record that this member has outlived a forced cluster");
        }
        tracing::error!(
            %epoch,
            "another member has forced a new cluster, but this one still has its quorum, so both \
             accept writes: stop that member and replace it"
        );
    }
}

fn record_outlived(data_dir: &DataDir, outlived: Epoch) -> Result<(), StorageError> {
    match ClusterRecord::read(data_dir)? {
        Some(record) => ClusterRecord { outlived, ..record }.save(data_dir),
        None => Ok(()),
    }
}

/// Whether a leader confirms its quorum, allowing time for an election.
async fn has_quorum<R: Send + 'static>(node: &ReplicaHandle<R>) -> bool {
    let confirmed = async {
        // Unlike a read, this does not wait for the state machine.
        let last = node.workers.status().last.index;
        while node.workers.read_log(last, node.election_timeout).await.is_err() {
            node.wait_for_leader_change().await;
        }
    };
    tokio::time::timeout(node.election_timeout * GONE_TIMEOUTS, confirmed).await.is_ok()
}

async fn check_is_needed(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
    membership: &Membership,
) -> Result<(), StartError> {
    if !membership.members.contains_key(&identity.node) {
        return Err(OpenError::NotAMember(identity.node).into());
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
                return Err(dismiss(settings, StopReason::Superseded));
            }
            Err(_) => {}
        }
    }

    // The members may have changed since this node last heard of them.
    let responds = |id| running.iter().any(|view| view.responder == id);
    let newest = running.iter().max_by_key(|view| view.membership_index);
    let Some(newest) = newest.map(|view| &view.membership) else { return Ok(()) };
    for membership in [membership, newest] {
        let responders = list(membership, |id| responds(id) && membership.voters.contains(&id));
        if !responders.is_empty() && membership.has_quorum(|id| id == identity.node || responds(id))
        {
            return Err(StartError::NotForced(format!(
                "a majority of the members is running ({responders} responded), so nothing is \
                 lost: start without {}. To abandon them anyway, stop them first",
                settings.names.force_new_cluster
            )));
        }
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::Action::{Begin, Complete, Ignore, Nothing, Reject};
    use super::*;

    #[test]
    fn only_a_setting_that_cannot_be_left_over_begins_a_force() {
        // No setting, one without an epoch, with the member's epoch, and with another one.
        let settings = [(false, None), (true, None), (true, Some(true)), (true, Some(false))];
        for (force, expected) in [
            (Force::Off, [Nothing, Begin, Begin, Reject]),
            (Force::Begun, [Complete; 4]),
            (Force::Done, [Nothing, Ignore, Begin, Ignore]),
        ] {
            let decided =
                settings.map(|(is_asked, is_current)| decide(force, is_asked, is_current));
            assert_eq!(decided, expected, "{force:?}");
        }
    }
}
