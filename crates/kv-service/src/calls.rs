//! The calls between the members of the store, and their encoding.
//!
//! | Method | Sent to | Purpose |
//! |---|---|---|
//! | `Leases` | the leader | forwards renewals in batches, since only the leader tracks deadlines |
//! | `Hash` | all other members | detects corruption |
//! | `Status` | all other members | lets a monitor see the whole cluster through one member |
//! | `Timeline` | all other members | shares the recent load and events, so that they outlive a member |
//! | `Writers` | all other voters | lets a flooded member learn that it delays the clients of others |
//! | `Transfer` | the leader | lets an operator move the leadership through any member |
//!
//! They travel over the peer port as [application calls](ApplicationCall), which the transport does
//! not interpret. `peer_service.rs` serves them.

use std::time::Duration;

use balsa_kv_statemachine::LeaseId;
use balsa_memory_budget::ClientIdentity;
use balsa_proto::balsa::kv::v1 as wire;
use balsa_raft_core::{Index, NodeId};
use balsa_raft_net::{ApplicationCall, HandshakeError, Lineage, Peer, PeerClient, PeerError};
use bytes::Bytes;
use prost::Message;

use crate::pacer::REPORTED_WRITERS;

const LEASES: &str = "Leases";
const HASH: &str = "Hash";
const STATUS: &str = "Status";
const TIMELINE: &str = "Timeline";
const WRITERS: &str = "Writers";
const TRANSFER: &str = "Transfer";

/// A request from another member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeerRequest {
    Leases(Vec<LeaseRequest>),
    Hash(HashRequest),
    Status,
    Timeline(Bytes),
    Writers,
    Transfer { to: NodeId },
}

/// The response to a [`PeerRequest`].
pub(crate) enum PeerResponse {
    /// One reply for each lease request, in the same order.
    Leases(Vec<LeaseReply>),
    Hash {
        sender: NodeId,
        hash: DataHash,
    },
    Status(Bytes),
    Timeline(Bytes),
    /// The identities, each with its demand in bytes per second.
    Writers(Vec<(ClientIdentity, u64)>),
    Transferred,
}

/// A request to renew a lease, or to get its remaining TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseRequest {
    /// The lease.
    pub lease: LeaseId,
    /// Whether to renew the lease, or only return its remaining TTL.
    pub renews: bool,
}

/// The reply to a [`LeaseRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseReply {
    /// The lease exists, and was renewed if that was requested.
    Remaining {
        /// The granted TTL, in seconds.
        ttl_seconds: i64,
        /// The remaining TTL.
        remaining: Duration,
    },
    /// There is no such lease.
    NotFound,
    /// The request was not served and must be retried: the node is not the leader or was too slow,
    /// or the lease is about to end.
    Retry,
}

/// The maximum number of requests in one message.
pub(crate) const MAX_LEASE_REQUESTS: usize = 1000;

/// A request for a hash of a member's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashRequest {
    /// The changes up to this revision are hashed.
    pub revision: i64,
    /// The member must first apply the entry with this index, so that the revision exists.
    pub applied: Index,
}

/// A hash of a member's data up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DataHash {
    /// The hash.
    pub hash: u32,
    /// The revision of the last compaction. Two hashes are comparable only if their compact
    /// revisions are equal.
    pub compact_revision: i64,
}

/// Makes the store's calls to the other members of its cluster.
#[derive(Clone, Debug)]
pub(crate) struct PeerCaller {
    pub client: PeerClient,
    pub lineage: Lineage,
    /// This member.
    pub member: NodeId,
}

impl PeerCaller {
    /// Sends a batch of lease requests to the leader, and returns one reply per request, in order.
    ///
    /// If there is no connection or the call times out, every reply is [`LeaseReply::Retry`].
    pub(crate) async fn forward_leases(
        &self,
        leader: NodeId,
        requests: &[LeaseRequest],
        timeout: Duration,
    ) -> Vec<LeaseReply> {
        let request = wire::LeasesRequest { leases: requests.iter().map(lease_to_wire).collect() };
        let response = self.client.call(leader, self.prepare(LEASES, &request, timeout)).await;
        let response: wire::LeasesReply = response.and_then(decode).unwrap_or_default();
        let mut replies: Vec<_> = response.leases.iter().map(lease_reply_from_wire).collect();
        replies.resize(requests.len(), LeaseReply::Retry);
        replies
    }

    /// Fetches a hash of another member's data. This dials the member if necessary, so it also
    /// works while this node is still starting.
    ///
    /// # Errors
    ///
    /// If the member cannot be reached, a different member responds, or the call times out.
    pub(crate) async fn fetch_hash(
        &self,
        peer: &Peer,
        request: HashRequest,
        timeout: Duration,
    ) -> Result<DataHash, PeerError> {
        let request = wire::HashRequest { revision: request.revision, applied: request.applied.0 };
        let call = self.prepare(HASH, &request, timeout);
        hash_from(peer.id, self.client.call_or_dial(peer, call).await?)
    }

    /// Fetches a member's encoded status.
    ///
    /// # Errors
    ///
    /// If there is no connection, or the call times out.
    pub(crate) async fn fetch_status(
        &self,
        member: NodeId,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let response = self.client.call(member, self.prepare(STATUS, &(), timeout)).await?;
        let wire::StatusReply { status } = decode(response)?;
        Ok(status)
    }

    /// Sends a member an encoded report of this node's recent load and events (its *timeline*), and
    /// returns the reply.
    ///
    /// # Errors
    ///
    /// If there is no connection, the member rejects the report, or the call times out.
    pub(crate) async fn report_timeline(
        &self,
        member: NodeId,
        report: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let call = ApplicationCall { request: report, ..self.prepare(TIMELINE, &(), timeout) };
        self.client.call(member, call).await
    }

    /// Fetches a member's [most modest writers](crate::pacer::Pacer::modest_writers).
    ///
    /// # Errors
    ///
    /// If there is no connection, or the call times out.
    pub(crate) async fn fetch_writers(
        &self,
        member: NodeId,
        timeout: Duration,
    ) -> Result<Vec<(ClientIdentity, u64)>, PeerError> {
        let response = self.client.call(member, self.prepare(WRITERS, &(), timeout)).await?;
        let wire::WritersReply { writers } = decode(response)?;
        Ok(writers.into_iter().take(REPORTED_WRITERS).map(writer_from_wire).collect())
    }

    /// Asks the leader to transfer its leadership, and waits until it has.
    ///
    /// # Errors
    ///
    /// If there is no connection, the transfer fails, or the call times out.
    pub(crate) async fn forward_transfer(
        &self,
        leader: NodeId,
        to: NodeId,
        timeout: Duration,
    ) -> Result<(), PeerError> {
        let call = self.prepare(TRANSFER, &wire::TransferRequest { to: to.0 }, timeout);
        self.client.call(leader, call).await.map(drop)
    }

    fn prepare(
        &self,
        method: &'static str,
        request: &impl Message,
        timeout: Duration,
    ) -> ApplicationCall {
        ApplicationCall {
            lineage: self.lineage,
            sender: self.member,
            method,
            request: encode(request),
            timeout,
        }
    }
}

impl PeerRequest {
    /// Decodes a peer's request. `method` is the name of the call.
    pub(crate) fn decode(method: &str, request: Bytes) -> Result<PeerRequest, PeerError> {
        let invalid = |error: prost::DecodeError| PeerError::InvalidRequest(error.to_string());

        match method {
            LEASES => {
                let wire::LeasesRequest { leases } = Message::decode(request).map_err(invalid)?;
                if leases.len() > MAX_LEASE_REQUESTS {
                    let why = "too many leases in one request";
                    return Err(PeerError::InvalidRequest(why.to_owned()));
                }
                Ok(PeerRequest::Leases(leases.iter().map(lease_from_wire).collect()))
            }
            HASH => {
                let wire::HashRequest { revision, applied } =
                    Message::decode(request).map_err(invalid)?;
                Ok(PeerRequest::Hash(HashRequest { revision, applied: Index(applied) }))
            }
            STATUS => Ok(PeerRequest::Status),
            TIMELINE => Ok(PeerRequest::Timeline(request)),
            WRITERS => Ok(PeerRequest::Writers),
            TRANSFER => {
                let wire::TransferRequest { to } = Message::decode(request).map_err(invalid)?;
                Ok(PeerRequest::Transfer { to: NodeId(to) })
            }
            _ => Err(PeerError::UnknownMethod),
        }
    }
}

impl PeerResponse {
    pub(crate) fn encode(self) -> Bytes {
        match self {
            PeerResponse::Leases(replies) => encode(&wire::LeasesReply {
                leases: replies.iter().map(lease_reply_to_wire).collect(),
            }),
            PeerResponse::Hash { sender, hash: DataHash { hash, compact_revision } } => {
                encode(&wire::HashReply { sender: sender.0, hash, compact_revision })
            }
            PeerResponse::Status(status) => encode(&wire::StatusReply { status }),
            PeerResponse::Timeline(reply) => reply,
            PeerResponse::Writers(writers) => encode(&wire::WritersReply {
                writers: writers.into_iter().map(writer_to_wire).collect(),
            }),
            PeerResponse::Transferred => Bytes::new(),
        }
    }
}

/// Decodes the response to a hash request, and checks that the member `expected` sent it.
fn hash_from(expected: NodeId, response: Bytes) -> Result<DataHash, PeerError> {
    let wire::HashReply { sender, hash, compact_revision } = decode(response)?;
    if sender != expected.0 {
        let error = HandshakeError::Receiver { expected: expected.0, found: sender };
        return Err(PeerError::Rejected { by_peer: false, error });
    }
    Ok(DataHash { hash, compact_revision })
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<T: Message + Default>(response: Bytes) -> Result<T, PeerError> {
    T::decode(response).map_err(|error| PeerError::Failed(format!("invalid response: {error}")))
}

fn lease_to_wire(request: &LeaseRequest) -> wire::leases_request::Lease {
    wire::leases_request::Lease { id: request.lease.0, renew: request.renews }
}

fn lease_from_wire(request: &wire::leases_request::Lease) -> LeaseRequest {
    LeaseRequest { lease: LeaseId(request.id), renews: request.renew }
}

fn lease_reply_to_wire(reply: &LeaseReply) -> wire::leases_reply::Lease {
    // Without a TTL, this reply means that there is no such lease.
    let handled = wire::leases_reply::Lease { handled: true, ..Default::default() };
    match *reply {
        LeaseReply::Remaining { ttl_seconds, remaining } => {
            let remaining_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
            wire::leases_reply::Lease { ttl: ttl_seconds, remaining_ms, ..handled }
        }
        LeaseReply::NotFound => handled,
        LeaseReply::Retry => wire::leases_reply::Lease::default(),
    }
}

fn lease_reply_from_wire(reply: &wire::leases_reply::Lease) -> LeaseReply {
    let wire::leases_reply::Lease { handled, ttl, remaining_ms } = *reply;
    match (handled, ttl) {
        (false, _) => LeaseReply::Retry,
        (true, ..=0) => LeaseReply::NotFound,
        (true, ttl_seconds) => {
            LeaseReply::Remaining { ttl_seconds, remaining: Duration::from_millis(remaining_ms) }
        }
    }
}

fn writer_to_wire(
    (identity, bytes_per_second): (ClientIdentity, u64),
) -> wire::writers_reply::Writer {
    let writer = wire::writers_reply::Writer { bytes_per_second, ..Default::default() };
    match identity {
        ClientIdentity::User(name) => {
            wire::writers_reply::Writer { user: name.to_string(), ..writer }
        }
        ClientIdentity::Address(address) => {
            wire::writers_reply::Writer { address: address.to_string(), ..writer }
        }
        ClientIdentity::UnixSocket => writer,
        ClientIdentity::Embedded => wire::writers_reply::Writer { is_embedded: true, ..writer },
    }
}

fn writer_from_wire(writer: wire::writers_reply::Writer) -> (ClientIdentity, u64) {
    let identity = if writer.is_embedded {
        ClientIdentity::Embedded
    } else if writer.user.is_empty() {
        writer.address.parse().map_or(ClientIdentity::UnixSocket, ClientIdentity::Address)
    } else {
        ClientIdentity::User(writer.user.into())
    };
    (identity, writer.bytes_per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_survive_encoding() {
        for identity in [
            ClientIdentity::User("10.0.0.1".into()),
            ClientIdentity::Address([10, 0, 0, 1].into()),
            ClientIdentity::UnixSocket,
            ClientIdentity::Embedded,
        ] {
            assert_eq!(writer_from_wire(writer_to_wire((identity.clone(), 7))), (identity, 7));
        }
    }

    #[test]
    fn lease_requests_and_replies_survive_encoding() {
        for renews in [false, true] {
            let request = LeaseRequest { lease: LeaseId(-7), renews };
            assert_eq!(lease_from_wire(&lease_to_wire(&request)), request);
        }
        let remaining = Duration::from_millis(1500);
        for reply in [
            LeaseReply::Remaining { ttl_seconds: 5, remaining },
            LeaseReply::Remaining { ttl_seconds: 5, remaining: Duration::ZERO },
            LeaseReply::NotFound,
            LeaseReply::Retry,
        ] {
            assert_eq!(lease_reply_from_wire(&lease_reply_to_wire(&reply)), reply);
        }
    }

    #[test]
    fn a_batch_of_leases_is_limited() {
        let decode = |count| {
            let leases = vec![wire::leases_request::Lease::default(); count];
            PeerRequest::decode(LEASES, encode(&wire::LeasesRequest { leases }))
        };
        assert!(decode(MAX_LEASE_REQUESTS).is_ok());
        assert!(matches!(decode(MAX_LEASE_REQUESTS + 1), Err(PeerError::InvalidRequest(_))));
    }

    #[test]
    fn a_hash_from_another_member_is_rejected() {
        let hash = DataHash { hash: 7, compact_revision: -1 };
        let response = PeerResponse::Hash { sender: NodeId(1), hash }.encode();
        assert_eq!(hash_from(NodeId(1), response.clone()), Ok(hash));
        let error = hash_from(NodeId(3), response).expect_err("the sender differs");
        assert!(error.to_string().contains("leads to the wrong member"), "{error}");
    }
}
