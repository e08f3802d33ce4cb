//! Converts handshake messages and membership requests to and from the generated types.

use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::{Incarnation, Index, LogId, Membership, NodeId, Term};
use wire::change_members_reply::{Done, Outcome, Rejection};
use wire::change_members_request::{Add, Change, Update};
use wire::members_reply::Report;

use super::{DecodeError, byte, mark_from_wire, mark_to_wire, membership, node, required};
use crate::frame::Lane;
use crate::handshake::{
    HandshakeError, HandshakeResponse, Hello, Identity, PROTOCOL_VERSION, StorageRecords,
    check_version,
};
use crate::lineage::{Application, Epoch, Lineage};
use crate::members::{
    ChangeFailure, ChangeOutcome, ChangeRejection, ClusterView, CommittedChange, EmptyNode,
    JoinRequest, MemberChange, MemberStatus, NodeReport, ReplicaProgress,
};

pub(crate) fn lineage_to_wire(lineage: &Lineage) -> wire::Lineage {
    wire::Lineage {
        application: lineage.application.to_string(),
        cluster: lineage.cluster,
        epoch: lineage.epoch.0,
    }
}

/// Converts a lineage from the generated type.
///
/// A missing lineage is not an error here, but becomes a value that matches no cluster. A peer with
/// another protocol version may omit the lineage, and the handshake should then report the version
/// mismatch.
pub(crate) fn lineage_from_wire(lineage: Option<&wire::Lineage>) -> Lineage {
    let Some(lineage) = lineage else { return Lineage::new("", 0) };
    Lineage { epoch: Epoch(lineage.epoch), ..Lineage::new(&lineage.application, lineage.cluster) }
}

pub(crate) fn hello_to_wire(hello: &Hello) -> wire::Hello {
    let lane = match hello.lane {
        Lane::Urgent => wire::Lane::Urgent,
        Lane::Bulk => wire::Lane::Bulk,
        Lane::Snapshot => wire::Lane::Snapshot,
    };

    wire::Hello {
        protocol_version: hello.protocol_version,
        lineage: Some(lineage_to_wire(&hello.sender.lineage)),
        sender: hello.sender.node.0,
        receiver: hello.receiver.0,
        incarnation: hello.sender.incarnation.0,
        storage_id: hello.sender.storage_id,
        lane: lane.into(),
        addresses: Vec::new(),
        receiver_storage_id: hello.records.receiver,
        is_sender_recorded: hello.records.has_sender,
        read_replica: hello.sender.is_read_replica,
    }
}

/// Converts a hello message from the generated type.
///
/// If the peer's protocol version is incompatible, an unknown lane is tolerated here. That version
/// may have different lanes, and the handshake should report the version mismatch rather than a
/// decoding error.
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
            lineage: lineage_from_wire(hello.lineage.as_ref()),
            node: node(hello.sender)?,
            incarnation: Incarnation(hello.incarnation),
            storage_id: hello.storage_id,
            is_read_replica: hello.read_replica,
        },
        receiver: node(hello.receiver)?,
        lane,
        records: StorageRecords {
            receiver: hello.receiver_storage_id,
            has_sender: hello.is_sender_recorded,
        },
    })
}

pub(crate) fn handshake_response_to_wire(handshake: &HandshakeResponse) -> wire::HandshakeResponse {
    wire::HandshakeResponse {
        protocol_version: handshake.protocol_version,
        lineage: Some(lineage_to_wire(&handshake.sender.lineage)),
        sender: handshake.sender.node.0,
        incarnation: handshake.sender.incarnation.0,
        storage_id: handshake.sender.storage_id,
        read_replica: handshake.sender.is_read_replica,
        format_version: handshake.format_version,
        leader_priority: handshake.leader_priority,
    }
}

pub(crate) fn handshake_response_from_wire(
    handshake: &wire::HandshakeResponse,
) -> Result<HandshakeResponse, DecodeError> {
    Ok(HandshakeResponse {
        protocol_version: handshake.protocol_version,
        format_version: handshake.format_version,
        leader_priority: handshake.leader_priority,
        sender: Identity {
            lineage: lineage_from_wire(handshake.lineage.as_ref()),
            node: node(handshake.sender)?,
            incarnation: Incarnation(handshake.incarnation),
            storage_id: handshake.storage_id,
            is_read_replica: handshake.read_replica,
        },
    })
}

pub(crate) fn rejection_to_wire(error: &HandshakeError) -> wire::Rejection {
    use wire::rejection::Reason;

    let (reason, expected, found) = match *error {
        HandshakeError::ProtocolVersion { expected, found } => {
            (Reason::ProtocolVersion, u64::from(expected), u64::from(found))
        }
        HandshakeError::Cluster { expected, found } => (Reason::Cluster, expected, found),
        HandshakeError::Epoch { expected, found } => (Reason::Epoch, expected.0, found.0),
        HandshakeError::Application { expected, found } => {
            return wire::Rejection {
                reason: Reason::Application.into(),
                expected_application: expected.to_string(),
                found_application: found.to_string(),
                ..wire::Rejection::default()
            };
        }
        HandshakeError::Receiver { expected, found } => (Reason::Receiver, expected, found),
        HandshakeError::Storage { expected, found } => (Reason::Storage, expected, found),
        HandshakeError::OwnStorage { expected, found } => (Reason::OwnStorage, expected, found),
        HandshakeError::UnrelatedLogs => (Reason::UnrelatedLogs, 0, 0),
        HandshakeError::ReplicaDisagrees => (Reason::ReplicaDisagrees, 0, 0),
        HandshakeError::Removed { member } => (Reason::Removed, 0, member),
    };

    wire::Rejection { reason: reason.into(), expected, found, ..wire::Rejection::default() }
}

/// Decodes the error with which a peer rejected this node's handshake.
///
/// The peer wrote the error from its own point of view. The result has the roles of the two nodes
/// swapped ([`HandshakeError::reversed`]), so that "this node" in its message means the local node.
pub(crate) fn rejection_from_wire(
    rejection: &wire::Rejection,
) -> Result<HandshakeError, DecodeError> {
    use wire::rejection::Reason;

    let expected = rejection.expected;
    let found = rejection.found;

    let version = |value: u64| {
        u32::try_from(value)
            .map_err(|_| DecodeError::OutOfRange { what: "a protocol version", value })
    };

    let error = match rejection.reason() {
        Reason::Unspecified => return Err(DecodeError::Missing("the reason of a rejection")),
        Reason::ProtocolVersion => {
            HandshakeError::ProtocolVersion { expected: version(expected)?, found: version(found)? }
        }
        Reason::Cluster => HandshakeError::Cluster { expected, found },
        Reason::Epoch => HandshakeError::Epoch { expected: Epoch(expected), found: Epoch(found) },
        Reason::Application => HandshakeError::Application {
            expected: Application::new(&rejection.expected_application),
            found: Application::new(&rejection.found_application),
        },
        Reason::Receiver => HandshakeError::Receiver { expected, found },
        Reason::Storage => HandshakeError::Storage { expected, found },
        Reason::OwnStorage => HandshakeError::OwnStorage { expected, found },
        Reason::UnrelatedLogs => HandshakeError::UnrelatedLogs,
        Reason::ReplicaDisagrees => HandshakeError::ReplicaDisagrees,
        Reason::Removed => HandshakeError::Removed { member: found },
    };
    Ok(error.reversed())
}

pub(crate) fn report_to_wire(report: NodeReport) -> wire::MembersReply {
    let report = match report {
        NodeReport::Empty(newcomer) => Report::Empty(wire::members_reply::Newcomer {
            application: newcomer.application.to_string(),
            token: newcomer.token,
            id: newcomer.id.0,
            name: newcomer.name,
            peer_urls: newcomer.peer_urls,
            read_replica: newcomer.is_read_replica,
        }),
        NodeReport::Waiting(view) => Report::Waiting(view_to_wire(view)),
        NodeReport::Running(view) => Report::Running(view_to_wire(view)),
        NodeReport::ReadReplica(view) => Report::ReadReplica(view_to_wire(view)),
    };

    wire::MembersReply { report: Some(report) }
}

pub(crate) fn report_from_wire(reply: wire::MembersReply) -> Result<NodeReport, DecodeError> {
    Ok(match required(reply.report, "the node's report")? {
        Report::Empty(newcomer) => NodeReport::Empty(EmptyNode {
            application: Application::new(&newcomer.application),
            token: newcomer.token,
            id: node(newcomer.id)?,
            name: newcomer.name,
            peer_urls: newcomer.peer_urls,
            is_read_replica: newcomer.read_replica,
        }),
        Report::Waiting(view) => NodeReport::Waiting(view_from_wire(view)?),
        Report::Running(view) => NodeReport::Running(view_from_wire(view)?),
        Report::ReadReplica(view) => NodeReport::ReadReplica(view_from_wire(view)?),
    })
}

fn view_to_wire(view: ClusterView) -> wire::members_reply::ClusterView {
    wire::members_reply::ClusterView {
        lineage: Some(lineage_to_wire(&view.lineage)),
        token: view.token,
        sender: view.responder.0,
        incarnation: view.incarnation.0,
        commit: view.commit.0,
        membership_index: view.membership_index.0,
        membership_format: Membership::FORMAT.into(),
        membership: view.membership.encode(),
        members: members_to_wire(view.members),
        restored: view.is_restored,
        has_leader: view.has_leader,
    }
}

fn view_from_wire(view: wire::members_reply::ClusterView) -> Result<ClusterView, DecodeError> {
    let at = LogId::new(0, view.membership_index);
    let format = byte(view.membership_format, "a membership's format")?;
    Ok(ClusterView {
        lineage: lineage_from_wire(view.lineage.as_ref()),
        token: view.token,
        responder: node(view.sender)?,
        incarnation: Incarnation(view.incarnation),
        commit: Index(view.commit),
        membership: membership(at, format, &view.membership)?,
        membership_index: at.index,
        members: members_from_wire(view.members)?,
        is_restored: view.restored,
        has_leader: view.has_leader,
    })
}

pub(crate) fn members_to_wire(members: Vec<MemberStatus>) -> Vec<wire::Member> {
    let member = |member: MemberStatus| wire::Member {
        id: member.id.0,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: member.is_learner,
        read_replica: member.is_read_replica,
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
            is_read_replica: member.read_replica,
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
        // Any id is valid here. The leader reports if there is no such member.
        Change::Remove(id) => MemberChange::Remove(NodeId(id)),
        Change::Promote(id) => MemberChange::Promote(NodeId(id)),
        Change::Update(Update { member, peer_urls }) => {
            MemberChange::Update { id: NodeId(member), peer_urls }
        }
    })
}

pub(crate) fn outcome_to_wire(outcome: ChangeOutcome) -> wire::ChangeMembersReply {
    let outcome = match outcome {
        Ok(CommittedChange { member, members }) => {
            Outcome::Done(Done { member: member.0, members: members_to_wire(members) })
        }
        Err(failure) => Outcome::Rejected(failure_to_wire(failure).into()),
    };
    wire::ChangeMembersReply { outcome: Some(outcome) }
}

pub(crate) fn outcome_from_wire(
    reply: wire::ChangeMembersReply,
) -> Result<ChangeOutcome, DecodeError> {
    match required(reply.outcome, "the outcome of a change")? {
        Outcome::Done(Done { member, members }) => {
            Ok(Ok(CommittedChange { member: node(member)?, members: members_from_wire(members)? }))
        }
        Outcome::Rejected(rejection) => {
            let rejection = Rejection::try_from(rejection).unwrap_or_default();
            failure_from_wire(rejection).map(Err)
        }
    }
}

#[warn(clippy::wildcard_enum_match_arm)]
fn failure_to_wire(failure: ChangeFailure) -> Rejection {
    match failure {
        ChangeFailure::NotMade => Rejection::NotMade,
        ChangeFailure::Unknown => Rejection::UnknownOutcome,
        ChangeFailure::Rejected(rejection) => match rejection {
            ChangeRejection::BadUrls => Rejection::BadUrls,
            ChangeRejection::PeerUrlExists => Rejection::PeerUrlExists,
            ChangeRejection::MemberExists => Rejection::MemberExists,
            ChangeRejection::MemberNotFound => Rejection::MemberNotFound,
            ChangeRejection::NotLearner => Rejection::NotLearner,
            ChangeRejection::LearnerNotReady => Rejection::LearnerNotReady,
            ChangeRejection::TooManyLearners => Rejection::TooManyLearners,
            ChangeRejection::NotEnoughStarted => Rejection::NotEnoughStarted,
            ChangeRejection::LastVoter => Rejection::LastVoter,
            ChangeRejection::Unhealthy => Rejection::Unhealthy,
            _ => Rejection::NotMade,
        },
    }
}

fn failure_from_wire(rejection: Rejection) -> Result<ChangeFailure, DecodeError> {
    Ok(match rejection {
        Rejection::Unspecified => return Err(DecodeError::Missing("the reason of a rejection")),
        Rejection::NotMade => ChangeFailure::NotMade,
        Rejection::UnknownOutcome => ChangeFailure::Unknown,
        Rejection::BadUrls => ChangeRejection::BadUrls.into(),
        Rejection::PeerUrlExists => ChangeRejection::PeerUrlExists.into(),
        Rejection::MemberExists => ChangeRejection::MemberExists.into(),
        Rejection::MemberNotFound => ChangeRejection::MemberNotFound.into(),
        Rejection::NotLearner => ChangeRejection::NotLearner.into(),
        Rejection::LearnerNotReady => ChangeRejection::LearnerNotReady.into(),
        Rejection::TooManyLearners => ChangeRejection::TooManyLearners.into(),
        Rejection::NotEnoughStarted => ChangeRejection::NotEnoughStarted.into(),
        Rejection::LastVoter => ChangeRejection::LastVoter.into(),
        Rejection::Unhealthy => ChangeRejection::Unhealthy.into(),
    })
}

pub(crate) fn join_to_wire(request: JoinRequest) -> wire::JoinRequest {
    wire::JoinRequest {
        protocol_version: PROTOCOL_VERSION,
        lineage: Some(lineage_to_wire(&request.lineage)),
        token: request.token,
        log_end: request.log_end.map(|index| index.0),
        member: request.member.0,
        storage_id: request.storage_id,
        name: request.name,
        peer_urls: request.peer_urls,
        wants_vote: request.wants_vote,
        relocated: request.is_relocated,
        read_replica: request.is_read_replica,
        replaces: request.replaces.map(|member| member.0),
        history: request.progress.history.map(mark_to_wire),
        term: request.progress.term.0,
        state_version: request.progress.state_version,
        proof: request.proof,
    }
}

pub(crate) fn join_from_wire(request: wire::JoinRequest) -> Result<JoinRequest, DecodeError> {
    Ok(JoinRequest {
        lineage: lineage_from_wire(request.lineage.as_ref()),
        token: request.token,
        log_end: request.log_end.map(Index),
        member: node(request.member)?,
        storage_id: request.storage_id,
        name: request.name,
        peer_urls: request.peer_urls,
        wants_vote: request.wants_vote,
        is_relocated: request.relocated,
        is_read_replica: request.read_replica,
        replaces: request.replaces.map(NodeId),
        progress: ReplicaProgress {
            history: request.history.map(mark_from_wire),
            term: Term(request.term),
            state_version: request.state_version,
        },
        proof: request.proof,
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
            is_read_replica: true,
        };
        let outcomes = [
            Ok(CommittedChange { member: NodeId(7), members: vec![member] }),
            Err(ChangeFailure::NotMade),
            Err(ChangeFailure::Unknown),
            Err(ChangeRejection::BadUrls.into()),
            Err(ChangeRejection::PeerUrlExists.into()),
            Err(ChangeRejection::MemberExists.into()),
            Err(ChangeRejection::MemberNotFound.into()),
            Err(ChangeRejection::NotLearner.into()),
            Err(ChangeRejection::LearnerNotReady.into()),
            Err(ChangeRejection::TooManyLearners.into()),
            Err(ChangeRejection::NotEnoughStarted.into()),
            Err(ChangeRejection::LastVoter.into()),
            Err(ChangeRejection::Unhealthy.into()),
        ];
        for outcome in outcomes {
            assert_eq!(outcome_from_wire(outcome_to_wire(outcome.clone())), Ok(outcome));
        }
    }

    #[test]
    fn invalid_messages_are_rejected() {
        assert!(change_from_wire(None).is_err());
        assert!(outcome_from_wire(wire::ChangeMembersReply { outcome: None }).is_err());
        let unknown = wire::ChangeMembersReply { outcome: Some(Outcome::Rejected(99)) };
        assert!(outcome_from_wire(unknown).is_err());
        let without_id = vec![wire::Member::default()];
        assert!(members_from_wire(without_id).is_err(), "0 is no node id");
    }
}
