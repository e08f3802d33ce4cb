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
//! added members on a later start. So after step 4 it is ignored, until a start without it.

use std::sync::Arc;

use raft_core::{Membership, NodeId, SnapshotMeta, StopReason};
use raft_driver::OpenError;
use raft_driver::join::GONE_TIMEOUTS;
use raft_net::{HandshakeError, Identity, NodeReport, member_label};
use raft_storage::StorageError;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::checks::dismiss;
use super::random;
use super::survey::Survey;
use crate::error::StartError;
use crate::identity::{ClusterRecord, Force};
use crate::membership;
use crate::node::NodeHandle;
use crate::replica::Ending;
use crate::settings::Settings;

impl ClusterRecord {
    /// Whether a start with these settings forces a new cluster.
    pub(super) fn will_force(&self, settings: &Settings) -> bool {
        match self.force {
            Force::Off => settings.forces_new_cluster,
            Force::Begun => true,
            Force::Done => false,
        }
    }
}

/// Takes steps 1 and 2 if this start forces a new cluster. `found` is the node's last log position,
/// with the membership at that position.
pub async fn begin(
    runtime: &Handle,
    settings: &Settings,
    identity: &Identity,
    found: &SnapshotMeta,
    record: &mut ClusterRecord,
) -> Result<(), StartError> {
    match record.force {
        Force::Off if settings.forces_new_cluster => {
            check_is_needed(runtime, settings, identity, &found.membership).await?;
            tracing::warn!(
                removed = list(&found.membership, |id| id != identity.node),
                last_entry = %found.position,
                "forcing a new cluster with only this member. The other members are removed \
                 permanently, and can return only as new members with empty directories. \
                 Acknowledged writes that are not in this member's log are lost; everything in its \
                 log is kept, acknowledged or not"
            );
            let epoch = record.epoch.next(random()?);
            *record = ClusterRecord { epoch, force: Force::Begun, ..ClusterRecord::new(settings) };
        }
        Force::Off => return Ok(()),
        Force::Begun => {
            tracing::warn!("completing the new cluster that an earlier start has forced")
        }
        Force::Done if settings.forces_new_cluster => tracing::warn!(
            "a new cluster was already forced at an earlier start: remove {}. If quorum was lost \
             again, start once without it and then with it",
            settings.names.force_new_cluster
        ),
        Force::Done => record.force = Force::Off,
    }
    Ok(record.save(&settings.data_dir)?)
}

/// Takes step 4, once the entry is durable.
pub fn finish(settings: &Settings, record: ClusterRecord) -> Result<(), StorageError> {
    if record.force != Force::Begun {
        return Ok(());
    }
    let record = ClusterRecord { force: Force::Done, ..record };
    record.save(&settings.data_dir)?;
    tracing::warn!(
        epoch = %record.epoch,
        "the new cluster is in place: start without {} from now on",
        settings.names.force_new_cluster
    );
    Ok(())
}

/// Stops this member once it is `superseded` by a forced cluster, so that it cannot revive the old
/// one when another member returns. A member that still has a quorum keeps serving: then the force
/// was the mistake.
pub async fn stop_if_left_behind<R: Send + 'static>(
    node: Arc<NodeHandle<R>>,
    superseded: CancellationToken,
) {
    let mut leadership = node.replica.leadership();
    let first_leader = leadership.wait_for(|leadership| leadership.leader.is_some());
    let has_had_leader = superseded.run_until_cancelled(first_leader).await.is_some();
    superseded.cancelled().await;

    if has_had_leader && has_quorum(&node).await {
        tracing::error!(
            "another member has forced a new cluster, but this one still has its quorum, so both \
             accept writes: stop that member and replace it, before you restart any other"
        );
    } else {
        node.replica.stop_because(Ending::Dismissed(StopReason::Superseded));
    }
}

/// Whether a leader confirms its quorum, allowing time for an election.
async fn has_quorum<R: Send + 'static>(node: &NodeHandle<R>) -> bool {
    let confirmed = async {
        // Unlike a read, this does not wait for the state machine.
        let last = node.replica.status().last.index;
        while node.replica.read_log(last, node.election_timeout).await.is_err() {
            node.wait_for_leader_change().await;
        }
    };
    tokio::time::timeout(node.election_timeout * GONE_TIMEOUTS, confirmed).await.is_ok()
}

async fn check_is_needed(
    runtime: &Handle,
    settings: &Settings,
    identity: &Identity,
    membership: &Membership,
) -> Result<(), StartError> {
    let mut others = membership::members(membership);
    if others.remove(&identity.node).is_none() {
        return Err(OpenError::NotAMember(identity.node).into());
    }
    if settings.transport.is_some() {
        return Ok(());
    }

    let mut urls = settings.other_join_urls();
    urls.extend(others.into_values().flat_map(|member| member.peer_urls));
    let survey = Survey::take(runtime, &settings.peer_options, &urls).await;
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

/// The names and ids of the members for which `is_listed` is true.
fn list(membership: &Membership, is_listed: impl Fn(NodeId) -> bool) -> String {
    let members = membership::members(membership).into_iter().filter(|(id, _)| is_listed(*id));
    let members = members.map(|(id, initial_member)| member_label(id, &initial_member.name));
    members.collect::<Vec<_>>().join(", ")
}
