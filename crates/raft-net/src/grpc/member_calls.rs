//! Single requests to a member: about a data directory that this node may have lost, about the
//! members, to change them, to renew leases, for a hash of its data, and about its status.

use std::time::Duration;

use bytes::Bytes;
use proto::balsa::raft::v1 as wire;
use proto::balsa::raft::v1::peer_client::PeerClient;
use raft_core::{Incarnation, Index, NodeId};
use tokio::time::timeout;
use tonic::transport::Channel;

use super::Options;
use super::dial::{Call, DialError, connect, from_status, no_address};
use crate::address::PeerAddress;
use crate::codec;
use crate::handshake::{HandshakeError, Identity, PROTOCOL_VERSION};
use crate::leases::{LeaseReply, LeaseRequest};
use crate::members::{
    ChangeFailure, ChangeOutcome, DataHash, HashRequest, MemberChange, MemberStatus,
};
use crate::transport::Peer;

/// The caller waits this much longer for the outcome of a change than the leader.
const EXTRA_WAIT: Duration = Duration::from_millis(500);

/// What a peer knows about the data directory that this node had before its present, empty one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostDataDirectory {
    /// The incarnation of the peer.
    pub incarnation: Incarnation,
    /// The id of the directory that is lost; `None` if this node has never started.
    pub storage_id: Option<u64>,
    /// This node was removed from the cluster.
    pub is_removed: bool,
}

/// Asks a peer whether this node had a data directory before. A node whose directory is empty asks this
/// before it starts. If it had another directory, the votes and entries in that are lost, and the node
/// must not start (docs/rules.md, rule 13).
///
/// # Errors
///
/// If the peer cannot be reached, or another node answers.
pub async fn ask_about_lost_data_directory(
    identity: &Identity,
    options: &Options,
    peer: NodeId,
    addresses: &[PeerAddress],
) -> Result<LostDataDirectory, DialError> {
    let options = &options.clone().bounded();
    let call = Call { identity, options, peer, recorded_storage_id: None, addresses: Vec::new() };
    let reply = call.ask_about_member(addresses, identity.node).await?;
    Ok(LostDataDirectory {
        incarnation: Incarnation(reply.incarnation),
        storage_id: reply.storage_id,
        is_removed: reply.removed,
    })
}

/// The members of a cluster, as one member reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMembers {
    /// The cluster.
    pub cluster: u64,
    /// The member that answered.
    pub responder: NodeId,
    /// Whether the cluster has committed anything yet.
    pub has_committed: bool,
    /// The members.
    pub members: Vec<MemberStatus>,
}

/// Asks the node at an address for the members of its cluster. A node that wants to join knows
/// neither the cluster's id nor its own.
///
/// # Errors
///
/// If no node answers, or the answer is invalid.
pub async fn ask_members(
    options: &Options,
    address: &PeerAddress,
) -> Result<ClusterMembers, DialError> {
    let options = &options.clone().bounded();
    let request = async {
        let mut client = connect(address, options).await?;
        let request = wire::MembersRequest { protocol_version: PROTOCOL_VERSION };
        let reply = client.members(request).await.map_err(from_status)?.into_inner();
        let responder = codec::required(
            Some(reply.sender).filter(|id| *id != 0),
            "the id of the answering member",
        )?;
        let members = codec::members_from_wire(reply.members)?;
        let (cluster, has_committed) = (reply.cluster, reply.has_committed);
        Ok(ClusterMembers { cluster, responder: NodeId(responder), has_committed, members })
    };
    let limit = options.handshake_timeout;
    timeout(limit, request).await.unwrap_or(Err(DialError::TimedOut(limit.as_millis())))
}

/// Sends requests about leases to the leader, all in one message, on an open connection. If this
/// fails, returns [`LeaseReply::Retry`] for each of them.
pub(super) async fn ask_leases(
    mut client: PeerClient<Channel>,
    cluster: u64,
    requests: &[LeaseRequest],
    limit: Duration,
) -> Vec<LeaseReply> {
    let request = wire::LeasesRequest {
        protocol_version: PROTOCOL_VERSION,
        cluster,
        leases: requests.iter().map(codec::lease_to_wire).collect(),
    };
    let replies = match timeout(limit, client.leases(request)).await {
        Ok(Ok(reply)) => reply.into_inner().leases,
        Ok(Err(_)) | Err(_) => Vec::new(),
    };
    let mut replies: Vec<_> = replies.iter().map(codec::lease_reply_from_wire).collect();
    replies.resize(requests.len(), LeaseReply::Retry);
    replies
}

/// Asks a member for its status, on an open connection.
pub(super) async fn ask_status(
    mut client: PeerClient<Channel>,
    cluster: u64,
    limit: Duration,
) -> Result<Bytes, DialError> {
    let request = wire::StatusRequest { protocol_version: PROTOCOL_VERSION, cluster };
    match timeout(limit, client.status(request)).await {
        Ok(reply) => Ok(reply.map_err(from_status)?.into_inner().status),
        Err(_) => Err(DialError::TimedOut(limit.as_millis())),
    }
}

/// A request to the leader to change the membership.
#[derive(Clone, Debug)]
pub struct ChangeCall {
    /// The expected cluster.
    pub cluster: u64,
    /// What to change.
    pub change: MemberChange,
    /// The time limit for the leader.
    pub timeout: Duration,
}

/// Asks the leader to change the membership. Tries the addresses in order until a connection is
/// open. After that the change may be executed, so it is never sent again.
pub async fn ask_change(
    options: &Options,
    addresses: &[PeerAddress],
    call: ChangeCall,
) -> ChangeOutcome {
    let options = &options.clone().bounded();
    let ChangeCall { cluster, change, timeout: limit } = call;
    for address in addresses {
        let Ok(Ok(mut client)) = timeout(limit, connect(address, options)).await else { continue };
        let request = wire::ChangeMembersRequest {
            protocol_version: PROTOCOL_VERSION,
            cluster,
            timeout_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
            change: Some(codec::change_to_wire(change)),
        };
        let answer = timeout(limit + EXTRA_WAIT, client.change_members(request)).await;
        return match answer {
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

/// Asks a member to hash its data. Tries the addresses in order until a connection is open.
///
/// # Errors
///
/// If the member cannot be reached, another one answers, or there is no hash within the limit.
pub async fn ask_hash(
    options: &Options,
    peer: &Peer,
    cluster: u64,
    request: HashRequest,
    limit: Duration,
) -> Result<DataHash, DialError> {
    let options = &options.clone().bounded();
    let mut connected = Err(no_address());
    for address in &peer.addresses {
        connected = connect(address, options).await;
        if connected.is_ok() {
            break;
        }
    }
    let HashRequest { revision, applied: Index(applied) } = request;
    let protocol_version = PROTOCOL_VERSION;
    let request = wire::HashRequest { protocol_version, cluster, revision, applied };
    let reply = timeout(limit, connected?.hash(request)).await;
    let reply = reply.map_err(|_| DialError::TimedOut(limit.as_millis()))?;
    let wire::HashReply { sender, hash, compact_revision } =
        reply.map_err(from_status)?.into_inner();
    if sender != peer.id.0 {
        let error = HandshakeError::Receiver { expected: peer.id.0, found: sender };
        return Err(DialError::Rejected { by_peer: false, error });
    }
    Ok(DataHash { hash, compact_revision })
}
