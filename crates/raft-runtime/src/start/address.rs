//! Handles an embedded node whose configured address differs from the one in the membership, when
//! neither `join` nor `relocate` is set. The other members would keep dialling the recorded
//! address.

use balsa_raft_core::{Membership, NodeId};

use super::open::Member;
use super::sole_voter::is_sole_voter;
use crate::config::DEFAULT_PEER_URL;
use crate::error::ConfigError;
use crate::membership::{self, rules};
use crate::replica::{RETRY_BACKOFF, ReplicaHandle};
use crate::settings::Settings;

/// Returns whether the node must record its new address in the membership.
///
/// Only a sole voter, or a member that forces a new cluster, may change its address without asking
/// other members. A sole voter typically does so when it gets a reachable address in order to grow
/// into a cluster.
///
/// Returns an error if the node cannot apply its address settings, so that they are not silently
/// ignored.
pub(crate) fn must_move(
    settings: &Settings,
    member: &Member,
    will_force: bool,
) -> Result<bool, ConfigError> {
    let membership = member.recovered.log.membership();
    let member = member.identity.node;
    let recorded = membership::members(membership).remove(&member);
    let Some(recorded) = recorded.filter(|_| settings.listens_at_own_urls) else {
        return Ok(false);
    };

    let has_no_address = membership.members.len() == 1 && recorded.peer_urls == [DEFAULT_PEER_URL];
    if has_no_address && settings.cluster.initial_members.len() > 1 {
        let directory = settings.data_dir.display().to_string();
        return Err(ConfigError::CannotGrow { directory });
    }
    if has_no_address
        && settings.cluster.addresses.is_empty()
        && settings.network.has_listen_addresses()
    {
        return Err(ConfigError::ListenWithoutAddress);
    }

    if !is_outdated(membership, member, &settings.cluster.addresses) {
        return Ok(false);
    }
    if will_force || is_sole_voter(membership, member) {
        return Ok(true);
    }
    // With several initial members, a different URL is not an error. The list may spell the same
    // address differently, for example with a host name.
    if settings.cluster.initial_members.len() > 1 {
        return Ok(false);
    }
    let advertised = settings.cluster.addresses.clone();
    Err(ConfigError::NewAddress { recorded: recorded.peer_urls, advertised })
}

/// Waits until a sole voter has recorded its new address in the membership, or has ended. A node
/// that joined before then would be given the old address.
pub(crate) async fn wait_until_address_is_recorded<R: Send + 'static>(
    node: &ReplicaHandle<R>,
    advertised: &[String],
) {
    while !node.has_ended() {
        let membership = node.status().membership;
        if !is_sole_voter(&membership, node.member)
            || !is_outdated(&membership, node.member, advertised)
        {
            return;
        }
        node.sleep(RETRY_BACKOFF).await;
    }
}

fn is_outdated(membership: &Membership, member: NodeId, advertised: &[String]) -> bool {
    let recorded = membership::members(membership).remove(&member);
    let advertised = rules::checked_urls(advertised).ok();
    recorded.zip(advertised).is_some_and(|(recorded, urls)| recorded.peer_urls != urls)
}
