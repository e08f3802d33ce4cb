//! The client for the RPCs that a [`PeerService`](crate::PeerService) serves.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::NodeId;
use bytes::Bytes;
use prost::Message;

use crate::address::PeerAddress;
use crate::codec::{DecodeError, calls};
use crate::handshake::{HandshakeError, PROTOCOL_VERSION};
use crate::lineage::Lineage;
use crate::members::{
    ChangeFailure, ChangeOutcome, JoinRequest, JoinResponse, JoinStatus, MemberChange,
    MemberRecord, NodeReport,
};
use crate::service::{CHANGE_MEMBERS, INQUIRE, JOIN, MEMBERS};
use crate::transport::{Peer, PeerError, Target, Transport};

/// Extra time for the leader's response to a membership change to arrive. The caller waits for the
/// timeout that it gave the leader, plus this margin.
const EXTRA_WAIT: Duration = Duration::from_millis(500);

/// Calls other nodes through any transport. Its methods need a tokio runtime.
#[derive(Clone)]
pub struct PeerClient {
    transport: Arc<dyn Transport>,
}

/// A call to the [`ApplicationService`](crate::ApplicationService) of another member.
#[derive(Clone, Debug)]
pub struct ApplicationCall {
    /// The caller's lineage.
    pub lineage: Lineage,
    /// The calling member.
    pub sender: NodeId,
    /// The name of the method: letters and digits.
    pub method: &'static str,
    /// The request, in any encoding.
    pub request: Bytes,
    /// How long to wait for the response.
    pub timeout: Duration,
}

impl PeerClient {
    /// A client that uses this transport.
    pub fn new(transport: Arc<dyn Transport>) -> PeerClient {
        PeerClient { transport }
    }

    /// The transport.
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Asks the node at an address to describe itself. The caller needs no identity, since a joining
    /// node does not know its cluster yet.
    ///
    /// # Errors
    ///
    /// [`PeerError::ConnectionRefused`], [`PeerError::Unreachable`] or [`PeerError::TimedOut`] if
    /// no node responds, and [`PeerError::InvalidResponse`] if the response cannot be decoded.
    pub async fn report(
        &self,
        address: &PeerAddress,
        timeout: Duration,
    ) -> Result<NodeReport, PeerError> {
        let request = encode(&wire::MembersRequest { protocol_version: PROTOCOL_VERSION });
        let reply = self.send(Target::Address(address), MEMBERS, request, timeout).await?;
        Ok(calls::report_from_wire(decode(reply)?)?)
    }

    /// Asks a peer what it has recorded about `member`. The peer's addresses are tried in order.
    ///
    /// # Errors
    ///
    /// If the peer does not respond, or does not belong to `cluster`. The error is
    /// [`PeerError::Rejected`] if a different member responds at the peer's address.
    pub async fn inquire(
        &self,
        peer: &Peer,
        cluster: u64,
        member: NodeId,
    ) -> Result<MemberRecord, PeerError> {
        let request =
            wire::InquireRequest { protocol_version: PROTOCOL_VERSION, cluster, member: member.0 };
        let mut failure: Option<PeerError> = None;

        for address in &peer.addresses {
            let error = match self.inquire_at(address, peer.id, encode(&request)).await {
                Ok(record) => return Ok(record),
                Err(error) => error,
            };
            failure = Some(match failure {
                Some(earlier) => earlier.or(error),
                None => error,
            });
        }

        Err(failure.unwrap_or_else(no_address))
    }

    /// Sends a join request to a node. Returns that node's response and its list of members.
    ///
    /// # Errors
    ///
    /// [`PeerError::ConnectionRefused`], [`PeerError::Unreachable`] or [`PeerError::TimedOut`] if
    /// no node responds. [`PeerError::Rejected`] if it has another lineage.
    pub async fn join(
        &self,
        to: Target<'_>,
        request: JoinRequest,
        timeout: Duration,
    ) -> Result<JoinResponse, PeerError> {
        let request = encode(&calls::join_to_wire(request));
        let reply = self.send(to, JOIN, request, timeout).await?;
        let reply: wire::JoinReply = decode(reply)?;
        if let Some(rejection) = &reply.rejection {
            let error = calls::rejection_from_wire(rejection)?;
            return Err(PeerError::Rejected { by_peer: true, error });
        }

        let status = JoinStatus::try_from(reply.status())?;
        let members = calls::members_from_wire(reply.members)?;
        Ok(JoinResponse { status, members, challenge: reply.challenge })
    }

    /// Asks the leader to make a membership change within `timeout`.
    ///
    /// # Errors
    ///
    /// The [`ChangeFailure`] that the leader reports. If the leader does not respond, the error is
    /// [`ChangeFailure::NotMade`] if the request certainly did not reach it, and
    /// [`ChangeFailure::Unknown`] otherwise.
    pub async fn change(
        &self,
        leader: &Peer,
        lineage: Lineage,
        change: MemberChange,
        timeout: Duration,
    ) -> ChangeOutcome {
        let request = encode(&wire::ChangeMembersRequest {
            protocol_version: PROTOCOL_VERSION,
            lineage: Some(calls::lineage_to_wire(&lineage)),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            change: Some(calls::change_to_wire(change)),
        });
        let timeout = timeout.saturating_add(EXTRA_WAIT);

        match self.send_or_dial(leader, CHANGE_MEMBERS, request, timeout).await {
            Ok(reply) => {
                let outcome = decode(reply).and_then(calls::outcome_from_wire);
                outcome.unwrap_or(Err(ChangeFailure::Unknown))
            }
            Err(PeerError::ConnectionRefused | PeerError::Unreachable(_)) => {
                Err(ChangeFailure::NotMade)
            }
            Err(
                error @ (PeerError::NotStarted
                | PeerError::UnknownMethod
                | PeerError::InvalidRequest(_)),
            ) => {
                tracing::warn!(%error, "the leader rejected the change");
                Err(ChangeFailure::NotMade)
            }
            Err(_) => Err(ChangeFailure::Unknown),
        }
    }

    /// Calls a method of a peer's [`ApplicationService`](crate::ApplicationService), over the
    /// transport's existing connection to that peer.
    ///
    /// # Errors
    ///
    /// [`PeerError::Unreachable`] if there is no connection, so that nothing was sent. After
    /// [`PeerError::Failed`] or [`PeerError::TimedOut`], the call may have been executed.
    pub async fn call(&self, member: NodeId, call: ApplicationCall) -> Result<Bytes, PeerError> {
        self.send(Target::Member(member), call.method, call.encode(), call.timeout).await
    }

    /// Like [`PeerClient::call`], but dials the peer's addresses if there is no connection. It can
    /// therefore be used before this node has started.
    ///
    /// # Errors
    ///
    /// [`PeerError::ConnectionRefused`] or [`PeerError::Unreachable`] if the member cannot be
    /// reached, and [`PeerError::InvalidRequest`] if it belongs to another cluster. After
    /// [`PeerError::Failed`] or [`PeerError::TimedOut`], the call may have been executed.
    pub async fn call_or_dial(
        &self,
        peer: &Peer,
        call: ApplicationCall,
    ) -> Result<Bytes, PeerError> {
        self.send_or_dial(peer, call.method, call.encode(), call.timeout).await
    }

    async fn inquire_at(
        &self,
        address: &PeerAddress,
        peer: NodeId,
        request: Bytes,
    ) -> Result<MemberRecord, PeerError> {
        let timeout = self.transport.handshake_timeout();
        let reply = self.send(Target::Address(address), INQUIRE, request, timeout);
        let reply: wire::InquireReply = decode(reply.await?)?;
        if reply.sender != peer.0 {
            let error = HandshakeError::Receiver { expected: peer.0, found: reply.sender };
            return Err(PeerError::Rejected { by_peer: false, error });
        }
        Ok(MemberRecord { storage_id: reply.storage_id, is_removed: reply.removed })
    }

    /// Sends a request on the open connection to the peer, or else to each of its addresses in
    /// turn. Stops at the first attempt that may have delivered the request, since the request may
    /// then have been executed.
    async fn send_or_dial(
        &self,
        peer: &Peer,
        method: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        match self.send(Target::Member(peer.id), method, request.clone(), timeout).await {
            Err(PeerError::ConnectionRefused | PeerError::Unreachable(_)) => {}
            result => return result,
        }

        let mut failure = no_address();
        for address in &peer.addresses {
            match self.send(Target::Address(address), method, request.clone(), timeout).await {
                Err(error @ (PeerError::ConnectionRefused | PeerError::Unreachable(_))) => {
                    failure = error;
                }
                result => return result,
            }
        }
        Err(failure)
    }

    async fn send(
        &self,
        to: Target<'_>,
        method: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let response = tokio::time::timeout(timeout, self.transport.call(to, method, request));
        response.await.unwrap_or(Err(PeerError::TimedOut(timeout)))
    }
}

impl fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerClient").finish_non_exhaustive()
    }
}

impl ApplicationCall {
    fn encode(&self) -> Bytes {
        encode(&wire::ApplicationRequest {
            protocol_version: PROTOCOL_VERSION,
            lineage: Some(calls::lineage_to_wire(&self.lineage)),
            sender: self.sender.0,
            body: self.request.clone(),
        })
    }
}

pub(crate) fn no_address() -> PeerError {
    PeerError::Unreachable("no address is known".to_owned())
}

fn encode(request: &impl Message) -> Bytes {
    request.encode_to_vec().into()
}

fn decode<T: Message + Default>(response: Bytes) -> Result<T, DecodeError> {
    T::decode(response).map_err(DecodeError::Malformed)
}
