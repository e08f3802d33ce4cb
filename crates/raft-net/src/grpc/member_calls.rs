//! Unary requests about the membership: whether this node has lost a data directory, who the
//! members are, and changes to them.

use std::time::Duration;

use proto::balsa::raft::v1 as wire;
use raft_core::{Incarnation, NodeId};
use tokio::time::timeout;

use super::Options;
use super::dial::{Call, DialError, connect, from_status};
use crate::address::PeerAddress;
use crate::codec;
use crate::handshake::{Identity, PROTOCOL_VERSION};
use crate::lineage::Lineage;
use crate::members::{
    ChangeFailure, ChangeOutcome, JoinRequest, JoinStatus, MemberChange, MemberStatus, NodeReport,
};

/// The caller waits this much longer for the outcome of a change than the leader.
const EXTRA_WAIT: Duration = Duration::from_millis(500);

/// What a peer knows about the data directory that this node had before its current, empty one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostDataDirectory {
    /// The incarnation of the peer.
    pub incarnation: Incarnation,
    /// The id of the directory that is lost; `None` if this node has never started.
    pub storage_id: Option<u64>,
    /// This node was removed from the cluster.
    pub is_removed: bool,
}

/// Asks a peer whether this node had a data directory before. A node with an empty directory calls
/// this before it starts. If it had another one, its votes and entries are lost, and it must not
/// start (docs/rules.md, rule 13).
///
/// # Errors
///
/// If the peer is unreachable, or a different node responds.
pub async fn check_lost_data_directory(
    identity: &Identity,
    options: &Options,
    peer: NodeId,
    addresses: &[PeerAddress],
) -> Result<LostDataDirectory, DialError> {
    let options = &options.clone().bounded();
    let call = Call { identity, options, peer, recorded_storage_id: None, addresses: Vec::new() };
    let reply = call.inquire(addresses, identity.node).await?;
    Ok(LostDataDirectory {
        incarnation: Incarnation(reply.incarnation),
        storage_id: reply.storage_id,
        is_removed: reply.removed,
    })
}

/// Asks the node at an address to describe itself. The caller needs no identity, since a joining
/// node does not know its cluster yet.
///
/// # Errors
///
/// If no node responds, or the response is invalid.
pub async fn fetch_report(
    options: &Options,
    address: &PeerAddress,
) -> Result<NodeReport, DialError> {
    let options = &options.clone().bounded();
    let request = async {
        let mut client = connect(address, options).await?;
        let request = wire::MembersRequest { protocol_version: PROTOCOL_VERSION };
        let reply = client.members(request).await.map_err(from_status)?.into_inner();
        Ok(codec::report_from_wire(reply)?)
    };
    let limit = options.handshake_timeout;
    timeout(limit, request).await.unwrap_or(Err(DialError::TimedOut(limit.as_millis())))
}

/// Sends a join request to the node at an address. Returns its response, with the members that it
/// knows.
///
/// # Errors
///
/// If no member of the request's cluster responds within `limit`, or the response is invalid.
pub async fn request_join(
    options: &Options,
    address: &PeerAddress,
    request: JoinRequest,
    limit: Duration,
) -> Result<(JoinStatus, Vec<MemberStatus>), DialError> {
    let options = &options.clone().bounded();
    let request = async {
        let mut client = connect(address, options).await?;
        let reply = client.join(codec::join_to_wire(request)).await.map_err(from_status)?;
        let reply = reply.into_inner();
        if let Some(rejection) = &reply.rejection {
            let error = codec::rejection_from_wire(rejection)?;
            return Err(DialError::Rejected { by_peer: true, error });
        }
        Ok((
            codec::join_status_from_wire(reply.status())?,
            codec::members_from_wire(reply.members)?,
        ))
    };
    timeout(limit, request).await.unwrap_or(Err(DialError::TimedOut(limit.as_millis())))
}

/// A request to the leader to change the membership.
#[derive(Clone, Debug)]
pub struct ChangeCall {
    /// The caller's lineage.
    pub lineage: Lineage,
    /// What to change.
    pub change: MemberChange,
    /// The timeout on the leader.
    pub timeout: Duration,
}

/// Sends a membership change to the leader. Tries the addresses in order until one connects. From
/// then on the change may have been executed, so it is never resent.
///
/// # Errors
///
/// See [`ChangeFailure`].
pub async fn request_change(
    options: &Options,
    addresses: &[PeerAddress],
    call: ChangeCall,
) -> ChangeOutcome {
    let options = &options.clone().bounded();
    let ChangeCall { lineage, change, timeout: limit } = call;
    for address in addresses {
        let Ok(Ok(mut client)) = timeout(limit, connect(address, options)).await else { continue };
        let request = wire::ChangeMembersRequest {
            protocol_version: PROTOCOL_VERSION,
            lineage: Some(codec::lineage_to_wire(&lineage)),
            timeout_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
            change: Some(codec::change_to_wire(change)),
        };
        let response =
            timeout(limit.saturating_add(EXTRA_WAIT), client.change_members(request)).await;
        return match response {
            Ok(Ok(reply)) => {
                codec::outcome_from_wire(reply.into_inner()).unwrap_or(Err(ChangeFailure::Unknown))
            }
            // The request was rejected before the change was tried: another version, another
            // cluster, or the node is starting.
            Ok(Err(status))
                if matches!(
                    status.code(),
                    tonic::Code::FailedPrecondition | tonic::Code::Unimplemented
                ) =>
            {
                tracing::warn!(%address, why = status.message(), "the leader rejected the change");
                Err(ChangeFailure::NotMade)
            }
            Ok(Err(_)) | Err(_) => Err(ChangeFailure::Unknown),
        };
    }
    Err(ChangeFailure::NotMade)
}
