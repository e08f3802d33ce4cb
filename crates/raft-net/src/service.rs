//! The receiving side of a node: whom it accepts, and how it responds to calls.
//!
//! | Method | Purpose | The caller must have |
//! |---|---|---|
//! | `Members` | describes the node, even while it waits to start | |
//! | `Inquire` | returns a [`MemberRecord`] | the cluster id |
//! | `Join` | makes the caller a member at its address | the [`Lineage`](crate::Lineage) |
//! | `ChangeMembers` | forwards a membership change to the leader | the lineage |
//! | any other | belongs to the [`ApplicationService`] | the lineage |
//!
//! Every caller needs a compatible protocol version. Requests and responses are the protobuf
//! messages of `balsa.raft.v1.Peer`. The application chooses its own encoding: its request is the
//! body of an `ApplicationRequest`, and its response is passed on as it is.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::NodeId;
use bytes::Bytes;
use prost::Message;

use crate::codec::calls;
use crate::handshake::{HandshakeError, HandshakeResponse, Hello, check_version};
use crate::members::{
    Caller, ChangeOutcome, ClusterView, JoinRequest, JoinStatus, MemberChange, MemberRecord,
    NodeReport,
};
use crate::transport::PeerError;

pub(crate) const MEMBERS: &str = "Members";
pub(crate) const INQUIRE: &str = "Inquire";
pub(crate) const JOIN: &str = "Join";
pub(crate) const CHANGE_MEMBERS: &str = "ChangeMembers";

/// The maximum timeout of a membership change.
const MAX_CHANGE_TIMEOUT: Duration = Duration::from_secs(600);

/// The remedy for a node that cannot answer a challenge. It is sent as an error, which any node logs.
const ADD_FIRST: &str = "upgrade this node and give it the root password, or let root add it as a \
    learner with `member add` first";

/// Handles the handshakes and calls that a node's [`Transport`](crate::Transport) receives.
pub struct PeerService(State);

enum State {
    Waiting(Box<NodeReport>, Box<dyn Fn(Caller) + Send + Sync>),
    Running(RunningNode),
}

struct RunningNode {
    handshake: HandshakeResponse,
    members: Arc<dyn MemberService>,
    application: Option<Arc<dyn ApplicationService>>,
}

/// Gives the [`PeerService`] access to a running node's membership, to read it and to request
/// changes.
#[async_trait]
pub trait MemberService: Send + Sync {
    /// What this node knows of its cluster; `None` once it has shut down.
    fn view(&self) -> Option<ClusterView>;

    /// What this node knows of a member, or of a former one.
    fn record(&self, member: NodeId) -> MemberRecord;

    /// Whether `node`, if it is a member at all, must have been added after this node's storage id
    /// was recorded in the membership.
    ///
    /// That is the case if this node's membership is committed, has this node's storage id, and
    /// does not list `node`. A real member that was added later learns this node's storage id from
    /// the log. If `node` does not know the id, it is either still catching up, or belongs to
    /// another cluster.
    fn is_newer_than_own_record(&self, node: NodeId) -> bool;

    /// Makes a change within the timeout, if this node is the leader.
    async fn change(&self, change: MemberChange, timeout: Duration) -> ChangeOutcome;

    /// Handles a node's join request. Only the leader makes the membership changes that the request
    /// needs.
    async fn join(&self, request: JoinRequest) -> JoinStatus;

    /// The challenge for a node whose join request gets [`JoinStatus::NoCredential`].
    fn challenge(&self) -> Bytes {
        Bytes::new()
    }
}

/// The application's own RPCs between members, which bypass the Raft log. For example, a follower
/// may ask the leader for information that only the leader has.
#[async_trait]
pub trait ApplicationService: Send + Sync {
    /// Handles a call from a node of this cluster, and returns the encoded response. The `sender`
    /// may be missing from this node's membership, since that membership may be out of date.
    ///
    /// # Errors
    ///
    /// [`PeerError::UnknownMethod`], [`PeerError::InvalidRequest`] or [`PeerError::Failed`], which
    /// the caller gets.
    async fn call(&self, sender: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError>;

    /// The HTTP page at this path of the peer port, if the transport speaks HTTP.
    ///
    /// This method must not block. Anyone who can connect may request a page: neither the cluster
    /// nor the protocol version is checked.
    fn page(&self, _path: &str) -> Option<Page> {
        None
    }
}

/// The response to an HTTP `GET` on the peer port, with its status and headers.
pub type Page = http::Response<String>;

impl PeerService {
    /// The service of a node that is waiting to start.
    ///
    /// This service answers only requests for a description of the node. Nodes that start together
    /// use these descriptions to find out whether they are all empty, and whether their data
    /// conflicts.
    ///
    /// `on_call` is called for each member that contacts this address to open a connection or to
    /// join. It must not block.
    pub fn waiting(
        report: NodeReport,
        on_call: impl Fn(Caller) + Send + Sync + 'static,
    ) -> PeerService {
        PeerService(State::Waiting(Box::new(report), Box::new(on_call)))
    }

    /// The service of a running node, which replies to handshakes with `handshake`.
    pub fn running(
        handshake: HandshakeResponse,
        members: Arc<dyn MemberService>,
        application: Option<Arc<dyn ApplicationService>>,
    ) -> PeerService {
        PeerService(State::Running(RunningNode { handshake, members, application }))
    }

    /// Decides whether a process may send frames to this node.
    ///
    /// # Errors
    ///
    /// [`PeerError::NotStarted`], or [`PeerError::Rejected`] with the reason from this node's point
    /// of view. The rejected node converts the reason with [`HandshakeError::reversed`].
    pub fn accept(&self, hello: &Hello) -> Result<HandshakeResponse, PeerError> {
        let sender = hello.sender.node;
        let node = match &self.0 {
            State::Running(node) => node,
            State::Waiting(_, on_call) => {
                // Do not report a read replica here. It is reported when it asks to join, since
                // that request has more details.
                if !hello.sender.is_read_replica {
                    let cluster = hello.sender.lineage.cluster;
                    on_call(Caller { cluster, member: sender, read_replica: None });
                }
                return Err(PeerError::NotStarted);
            }
        };

        let has_read_replica = hello.sender.is_read_replica || node.is_read_replica();
        let rejected = |error: HandshakeError| {
            let error = if has_read_replica { error.for_read_replica() } else { error };
            PeerError::Rejected { by_peer: false, error }
        };

        let record = node.members.record(sender);
        node.handshake.sender.check_hello(hello, record.storage_id).map_err(rejected)?;

        // Suppose that a backup was restored twice, and this node is left over from the first
        // restore. Members that exist in both restores have different storage ids, so the check
        // above rejects them. But this node has no record of a member that was added after the
        // second restore. If that member became the leader, this node would mistake its own entries
        // for that leader's wherever index and term agree. So an unknown sender must know this
        // node's storage id.
        let knows_this_node = hello.records.receiver.is_some();
        if record.is_removed {
            // The sender may belong to the second restore, where its id was never removed. In that
            // case do not tell it that it was removed, since that would make it stop.
            let may_be_unrelated = !knows_this_node && hello.records.has_sender;
            return Err(rejected(if may_be_unrelated {
                HandshakeError::UnrelatedLogs
            } else {
                HandshakeError::Removed { member: sender.0 }
            }));
        }
        if !knows_this_node && node.members.is_newer_than_own_record(sender) {
            return Err(rejected(HandshakeError::UnrelatedLogs));
        }
        Ok(node.handshake)
    }

    /// Handles a call from any sender, and returns the response.
    ///
    /// # Errors
    ///
    /// [`PeerError::NotStarted`], [`PeerError::UnknownMethod`], [`PeerError::InvalidRequest`] or
    /// [`PeerError::Failed`], for the caller.
    pub async fn call(&self, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        // Check the protocol version before decoding the rest, since a request of another version
        // may not decode. Every request has the version as its first field.
        let wire::MembersRequest { protocol_version } = decode(request.clone())?;
        check_version(protocol_version).map_err(invalid)?;

        let node = match &self.0 {
            State::Running(node) => node,
            State::Waiting(report, _) if method == MEMBERS => {
                return Ok(encode(&calls::report_to_wire(NodeReport::clone(report))));
            }
            State::Waiting(_, on_call) if method == JOIN => {
                let JoinRequest { lineage, member, name, is_read_replica, progress, .. } =
                    calls::join_from_wire(decode(request)?).map_err(invalid)?;
                let read_replica = is_read_replica.then_some((name, progress));
                on_call(Caller { cluster: lineage.cluster, member, read_replica });
                return Err(PeerError::NotStarted);
            }
            State::Waiting(..) => return Err(PeerError::NotStarted),
        };

        match method {
            MEMBERS => Ok(encode(&node.describe()?)),
            INQUIRE => Ok(encode(&node.inquire(decode(request)?)?)),
            JOIN => Ok(encode(&node.join(decode(request)?).await?)),
            CHANGE_MEMBERS => Ok(encode(&node.change(decode(request)?).await?)),
            _ => node.call_application(method, request).await,
        }
    }

    /// The application's [page](ApplicationService::page) at this path.
    pub fn page(&self, path: &str) -> Option<Page> {
        let State::Running(node) = &self.0 else { return None };
        node.application.as_ref()?.page(path)
    }
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            State::Waiting(report, _) => f.debug_tuple("Waiting").field(report).finish(),
            State::Running(node) => f.debug_tuple("Running").field(&node.handshake).finish(),
        }
    }
}

impl RunningNode {
    fn is_read_replica(&self) -> bool {
        self.handshake.sender.is_read_replica
    }

    fn describe(&self) -> Result<wire::MembersReply, PeerError> {
        let view = self.members.view();
        let view = view.ok_or_else(|| PeerError::Failed("the node has shut down".to_owned()))?;
        let report =
            if self.is_read_replica() { NodeReport::ReadReplica } else { NodeReport::Running };
        Ok(calls::report_to_wire(report(view)))
    }

    fn inquire(&self, request: wire::InquireRequest) -> Result<wire::InquireReply, PeerError> {
        let own = self.handshake.sender;
        // The epoch is not compared, since a node that has lost its directory does not know it.
        let expected = own.lineage.cluster;
        if request.cluster != expected {
            return Err(invalid(HandshakeError::Cluster { expected, found: request.cluster }));
        }

        let record = if self.is_read_replica() {
            MemberRecord { storage_id: None, is_removed: false }
        } else {
            self.members.record(NodeId(request.member))
        };
        Ok(wire::InquireReply {
            sender: own.node.0,
            incarnation: own.incarnation.0,
            storage_id: record.storage_id,
            removed: record.is_removed,
        })
    }

    async fn join(&self, request: wire::JoinRequest) -> Result<wire::JoinReply, PeerError> {
        let request = calls::join_from_wire(request).map_err(invalid)?;
        // Send the exact reason in the reply. If this node is in a later epoch, the caller must
        // stop.
        if let Err(error) = self.handshake.sender.lineage.check(&request.lineage) {
            let error = if self.is_read_replica() { error.for_read_replica() } else { error };
            let rejection = Some(calls::rejection_to_wire(&error));
            return Ok(wire::JoinReply { rejection, ..wire::JoinReply::default() });
        }

        let answers_challenges = request.proof.is_some();
        let status = self.members.join(request).await;
        let challenge = match status {
            JoinStatus::NoCredential if answers_challenges => self.members.challenge(),
            JoinStatus::NoCredential => return Err(invalid(format!("{status}: {ADD_FIRST}"))),
            _ => Bytes::new(),
        };
        let members = self.members.view().map(|view| view.members).unwrap_or_default();
        Ok(wire::JoinReply {
            status: wire::join_reply::Status::from(status).into(),
            members: calls::members_to_wire(members),
            rejection: None,
            challenge,
        })
    }

    async fn change(
        &self,
        request: wire::ChangeMembersRequest,
    ) -> Result<wire::ChangeMembersReply, PeerError> {
        self.check_lineage(request.lineage.as_ref())?;
        let change = calls::change_from_wire(request.change).map_err(invalid)?;
        let timeout = Duration::from_millis(request.timeout_ms).min(MAX_CHANGE_TIMEOUT);
        Ok(calls::outcome_to_wire(self.members.change(change, timeout).await))
    }

    async fn call_application(&self, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        let application = self.application.as_ref().ok_or(PeerError::UnknownMethod)?;
        let request: wire::ApplicationRequest = decode(request)?;
        self.check_lineage(request.lineage.as_ref())?;
        application.call(NodeId(request.sender), method, request.body).await
    }

    fn check_lineage(&self, caller: Option<&wire::Lineage>) -> Result<(), PeerError> {
        self.handshake.sender.lineage.check(&calls::lineage_from_wire(caller)).map_err(invalid)
    }
}

fn encode(response: &impl Message) -> Bytes {
    response.encode_to_vec().into()
}

fn decode<T: Message + Default>(request: Bytes) -> Result<T, PeerError> {
    T::decode(request).map_err(|error| invalid(format!("not a peer's message: {error}")))
}

fn invalid(why: impl ToString) -> PeerError {
    PeerError::InvalidRequest(why.to_string())
}
