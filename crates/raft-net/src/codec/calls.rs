//! Converts the messages of the handshake and the requests about members to the generated types
//! and back.

use std::time::Duration;

use proto::balsa::raft::v1 as wire;
use raft_core::{Incarnation, Index, NodeId};
use wire::change_members_reply::{Done, Outcome, Refusal};
use wire::change_members_request::{Add, Change, Update};

use super::{DecodeError, node, required};
use crate::frame::Lane;
use crate::handshake::{HandshakeError, Hello, Identity, Welcome, check_version};
use crate::leases::{LeaseReply, LeaseRequest};
use crate::members::{
    ChangeFailure, ChangeOutcome, ChangeRefusal, Changed, MemberChange, MemberStatus,
};

pub(crate) fn hello_to_wire(hello: &Hello) -> wire::Hello {
    let lane = match hello.lane {
        Lane::Urgent => wire::Lane::Urgent,
        Lane::Bulk => wire::Lane::Bulk,
        Lane::Snapshot => wire::Lane::Snapshot,
    };
    wire::Hello {
        protocol_version: hello.protocol_version,
        cluster: hello.sender.cluster,
        sender: hello.sender.node.0,
        receiver: hello.receiver.0,
        incarnation: hello.sender.incarnation.0,
        storage_id: hello.sender.storage_id,
        lane: lane.into(),
        addresses: Vec::new(),
    }
}

/// Another protocol version may have other lanes. If the handshake will refuse that version, an
/// unknown lane is no error here.
pub(crate) fn hello_from_wire(hello: Option<wire::Hello>) -> Result<Hello, DecodeError> {
    let hello = required(hello, "the hello message")?;
    let lane = match hello.lane() {
        wire::Lane::Urgent => Lane::Urgent,
        wire::Lane::Bulk => Lane::Bulk,
        wire::Lane::Snapshot => Lane::Snapshot,
        wire::Lane::Unspecified if check_version(hello.protocol_version).is_err() => Lane::Bulk,
        wire::Lane::Unspecified => return Err(DecodeError::Missing("the connection's lane")),
    };
    Ok(Hello {
        protocol_version: hello.protocol_version,
        sender: Identity {
            cluster: hello.cluster,
            node: node(hello.sender)?,
            incarnation: Incarnation(hello.incarnation),
            storage_id: hello.storage_id,
        },
        receiver: node(hello.receiver)?,
        lane,
    })
}

pub(crate) fn welcome_to_wire(welcome: &Welcome) -> wire::Welcome {
    wire::Welcome {
        protocol_version: welcome.protocol_version,
        cluster: welcome.sender.cluster,
        sender: welcome.sender.node.0,
        incarnation: welcome.sender.incarnation.0,
        storage_id: welcome.sender.storage_id,
        format_version: welcome.format_version,
    }
}

pub(crate) fn welcome_from_wire(welcome: &wire::Welcome) -> Result<Welcome, DecodeError> {
    Ok(Welcome {
        protocol_version: welcome.protocol_version,
        format_version: match welcome.format_version {
            // Nodes of version 4 have only this one number.
            0 => welcome.protocol_version,
            version => version,
        },
        sender: Identity {
            cluster: welcome.cluster,
            node: node(welcome.sender)?,
            incarnation: Incarnation(welcome.incarnation),
            storage_id: welcome.storage_id,
        },
    })
}

pub(crate) fn refusal_to_wire(error: &HandshakeError) -> wire::Refusal {
    use wire::refusal::Reason;
    let (reason, expected, found) = match *error {
        HandshakeError::ProtocolVersion { expected, found } => {
            (Reason::ProtocolVersion, u64::from(expected), u64::from(found))
        }
        HandshakeError::Cluster { expected, found } => (Reason::Cluster, expected, found),
        HandshakeError::Receiver { expected, found } => (Reason::Receiver, expected, found),
        HandshakeError::Storage { expected, found } => (Reason::Storage, expected, found),
        HandshakeError::Removed { member } => (Reason::Removed, 0, member),
    };
    wire::Refusal { reason: reason.into(), expected, found }
}

/// The refusal from the view of the refused node: `expected` and `found` are exchanged where both
/// sides are compared.
pub(crate) fn refusal_from_wire(refusal: &wire::Refusal) -> Result<HandshakeError, DecodeError> {
    use wire::refusal::Reason;
    let (expected, found) = (refusal.expected, refusal.found);
    let version = |value: u64| {
        u32::try_from(value)
            .map_err(|_| DecodeError::OutOfRange { what: "a protocol version", value })
    };
    Ok(match refusal.reason() {
        Reason::Unspecified => return Err(DecodeError::Missing("the reason of a refusal")),
        Reason::ProtocolVersion => {
            HandshakeError::ProtocolVersion { expected: version(found)?, found: version(expected)? }
        }
        Reason::Cluster => HandshakeError::Cluster { expected: found, found: expected },
        Reason::Receiver => HandshakeError::Receiver { expected, found },
        Reason::Storage => HandshakeError::Storage { expected, found },
        Reason::Removed => HandshakeError::Removed { member: found },
    })
}

pub(crate) fn members_to_wire(members: Vec<MemberStatus>) -> Vec<wire::Member> {
    let member = |member: MemberStatus| wire::Member {
        id: member.id.0,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: member.is_learner,
    };
    members.into_iter().map(member).collect()
}

pub(crate) fn members_from_wire(
    members: Vec<wire::Member>,
) -> Result<Vec<MemberStatus>, DecodeError> {
    let member = |member: wire::Member| {
        Ok(MemberStatus {
            id: node(member.id)?,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.learner,
        })
    };
    members.into_iter().map(member).collect()
}

pub(crate) fn change_to_wire(change: MemberChange) -> Change {
    match change {
        MemberChange::Add { peer_urls, is_learner } => {
            Change::Add(Add { peer_urls, learner: is_learner })
        }
        MemberChange::Remove(id) => Change::Remove(id.0),
        MemberChange::Promote(id) => Change::Promote(id.0),
        MemberChange::Update { id, peer_urls } => {
            Change::Update(Update { member: id.0, peer_urls })
        }
    }
}

pub(crate) fn change_from_wire(change: Option<Change>) -> Result<MemberChange, DecodeError> {
    Ok(match required(change, "the change")? {
        Change::Add(Add { peer_urls, learner }) => {
            MemberChange::Add { peer_urls, is_learner: learner }
        }
        // Any number is valid here. The leader answers if there is no such member.
        Change::Remove(id) => MemberChange::Remove(NodeId(id)),
        Change::Promote(id) => MemberChange::Promote(NodeId(id)),
        Change::Update(Update { member, peer_urls }) => {
            MemberChange::Update { id: NodeId(member), peer_urls }
        }
    })
}

pub(crate) fn outcome_to_wire(outcome: ChangeOutcome) -> wire::ChangeMembersReply {
    let outcome = match outcome {
        Ok(Changed { member, members }) => {
            Outcome::Done(Done { member: member.0, members: members_to_wire(members) })
        }
        Err(failure) => Outcome::Refused(failure_to_wire(failure).into()),
    };
    wire::ChangeMembersReply { outcome: Some(outcome) }
}

pub(crate) fn outcome_from_wire(
    reply: wire::ChangeMembersReply,
) -> Result<ChangeOutcome, DecodeError> {
    match required(reply.outcome, "the outcome of a change")? {
        Outcome::Done(Done { member, members }) => {
            Ok(Ok(Changed { member: node(member)?, members: members_from_wire(members)? }))
        }
        Outcome::Refused(refusal) => {
            let refusal = Refusal::try_from(refusal).unwrap_or_default();
            failure_from_wire(refusal).map(Err)
        }
    }
}

pub(crate) fn lease_to_wire(request: &LeaseRequest) -> wire::leases_request::Lease {
    wire::leases_request::Lease { id: request.lease, renew: request.renews }
}

pub(crate) fn lease_from_wire(request: &wire::leases_request::Lease) -> LeaseRequest {
    LeaseRequest { lease: request.id, renews: request.renew }
}

pub(crate) fn lease_reply_to_wire(reply: &LeaseReply) -> wire::leases_reply::Lease {
    // Without a TTL, this reply means that there is no such lease.
    let answered = wire::leases_reply::Lease { answered: true, ..Default::default() };
    match *reply {
        LeaseReply::Remaining { ttl_seconds, remaining } => {
            let remaining_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
            wire::leases_reply::Lease { ttl: ttl_seconds, remaining_ms, ..answered }
        }
        LeaseReply::NotFound => answered,
        LeaseReply::RenewByLog { ttl_seconds, granted_at } => {
            wire::leases_reply::Lease { ttl: ttl_seconds, granted: granted_at.0, ..answered }
        }
        LeaseReply::Retry => wire::leases_reply::Lease::default(),
    }
}

pub(crate) fn lease_reply_from_wire(reply: &wire::leases_reply::Lease) -> LeaseReply {
    let wire::leases_reply::Lease { answered, ttl, remaining_ms, granted } = *reply;
    match (answered, ttl, granted) {
        (false, ..) => LeaseReply::Retry,
        (true, ..=0, _) => LeaseReply::NotFound,
        (true, ttl_seconds, 0) => {
            LeaseReply::Remaining { ttl_seconds, remaining: Duration::from_millis(remaining_ms) }
        }
        (true, ttl_seconds, granted) => {
            LeaseReply::RenewByLog { ttl_seconds, granted_at: Index(granted) }
        }
    }
}

fn failure_to_wire(failure: ChangeFailure) -> Refusal {
    match failure {
        ChangeFailure::NotMade => Refusal::NotMade,
        ChangeFailure::Unknown => Refusal::UnknownOutcome,
        ChangeFailure::Refused(refusal) => match refusal {
            ChangeRefusal::BadUrls => Refusal::BadUrls,
            ChangeRefusal::PeerUrlExists => Refusal::PeerUrlExists,
            ChangeRefusal::MemberExists => Refusal::MemberExists,
            ChangeRefusal::MemberNotFound => Refusal::MemberNotFound,
            ChangeRefusal::NotLearner => Refusal::NotLearner,
            ChangeRefusal::LearnerNotReady => Refusal::LearnerNotReady,
            ChangeRefusal::TooManyLearners => Refusal::TooManyLearners,
            ChangeRefusal::NotEnoughStarted => Refusal::NotEnoughStarted,
            ChangeRefusal::LastVoter => Refusal::LastVoter,
            ChangeRefusal::Unhealthy => Refusal::Unhealthy,
        },
    }
}

fn failure_from_wire(refusal: Refusal) -> Result<ChangeFailure, DecodeError> {
    Ok(match refusal {
        Refusal::Unspecified => return Err(DecodeError::Missing("the reason of a refusal")),
        Refusal::NotMade => ChangeFailure::NotMade,
        Refusal::UnknownOutcome => ChangeFailure::Unknown,
        Refusal::BadUrls => ChangeRefusal::BadUrls.into(),
        Refusal::PeerUrlExists => ChangeRefusal::PeerUrlExists.into(),
        Refusal::MemberExists => ChangeRefusal::MemberExists.into(),
        Refusal::MemberNotFound => ChangeRefusal::MemberNotFound.into(),
        Refusal::NotLearner => ChangeRefusal::NotLearner.into(),
        Refusal::LearnerNotReady => ChangeRefusal::LearnerNotReady.into(),
        Refusal::TooManyLearners => ChangeRefusal::TooManyLearners.into(),
        Refusal::NotEnoughStarted => ChangeRefusal::NotEnoughStarted.into(),
        Refusal::LastVoter => ChangeRefusal::LastVoter.into(),
        Refusal::Unhealthy => ChangeRefusal::Unhealthy.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_outcomes_survive_encoding() {
        let urls = vec!["http://a:1".to_owned()];
        let changes = [
            MemberChange::Add { peer_urls: urls.clone(), is_learner: true },
            MemberChange::Remove(NodeId(7)),
            MemberChange::Promote(NodeId(0)),
            MemberChange::Update { id: NodeId(8), peer_urls: urls.clone() },
        ];
        for change in changes {
            assert_eq!(change_from_wire(Some(change_to_wire(change.clone()))), Ok(change));
        }
        let member = MemberStatus {
            id: NodeId(7),
            name: "n".to_owned(),
            peer_urls: urls.clone(),
            client_urls: urls,
            is_learner: true,
        };
        let outcomes = [
            Ok(Changed { member: NodeId(7), members: vec![member] }),
            Err(ChangeFailure::NotMade),
            Err(ChangeFailure::Unknown),
            Err(ChangeRefusal::BadUrls.into()),
            Err(ChangeRefusal::PeerUrlExists.into()),
            Err(ChangeRefusal::MemberExists.into()),
            Err(ChangeRefusal::MemberNotFound.into()),
            Err(ChangeRefusal::NotLearner.into()),
            Err(ChangeRefusal::LearnerNotReady.into()),
            Err(ChangeRefusal::TooManyLearners.into()),
            Err(ChangeRefusal::NotEnoughStarted.into()),
            Err(ChangeRefusal::LastVoter.into()),
            Err(ChangeRefusal::Unhealthy.into()),
        ];
        for outcome in outcomes {
            assert_eq!(outcome_from_wire(outcome_to_wire(outcome.clone())), Ok(outcome));
        }
    }

    #[test]
    fn lease_requests_and_replies_survive_encoding() {
        for renews in [false, true] {
            let request = LeaseRequest { lease: -7, renews };
            assert_eq!(lease_from_wire(&lease_to_wire(&request)), request);
        }
        let remaining = Duration::from_millis(1500);
        for reply in [
            LeaseReply::Remaining { ttl_seconds: 5, remaining },
            LeaseReply::Remaining { ttl_seconds: 5, remaining: Duration::ZERO },
            LeaseReply::NotFound,
            LeaseReply::RenewByLog { ttl_seconds: 90, granted_at: Index(3) },
            LeaseReply::Retry,
        ] {
            assert_eq!(lease_reply_from_wire(&lease_reply_to_wire(&reply)), reply);
        }
    }

    #[test]
    fn a_welcome_without_a_format_version_is_of_version_4() {
        let mut welcome = wire::Welcome { protocol_version: 4, sender: 1, ..Default::default() };
        assert_eq!(welcome_from_wire(&welcome).map(|read| read.format_version), Ok(4));
        welcome.format_version = 5;
        assert_eq!(welcome_from_wire(&welcome).map(|read| read.format_version), Ok(5));
    }

    #[test]
    fn invalid_messages_are_refused() {
        assert!(change_from_wire(None).is_err());
        assert!(outcome_from_wire(wire::ChangeMembersReply { outcome: None }).is_err());
        let unknown = wire::ChangeMembersReply { outcome: Some(Outcome::Refused(99)) };
        assert!(outcome_from_wire(unknown).is_err());
        let without_id = vec![wire::Member::default()];
        assert!(members_from_wire(without_id).is_err(), "0 is no node id");
    }
}
