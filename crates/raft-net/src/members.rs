//! Members of the cluster, and changes of the membership, as requested on the peer port.
//!
//! Only the leader makes a change, since only the leader knows how far the other members have
//! caught up. Other members forward a client's request to the leader as one call. The call is never
//! retried once sent, since it may have been executed.

use std::fmt;

use balsa_raft_core::{HistoryMark, Incarnation, Index, Membership, NodeId, Term};
use bytes::Bytes;

use crate::lineage::{Application, Lineage};

pub use balsa_raft_core::{ChangeRejection, MemberStatus};

/// How a node describes itself to any caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeReport {
    /// The node has no data, and is looking for its cluster.
    Empty(EmptyNode),
    /// The node has data, and is checking whether it may start.
    Waiting(ClusterView),
    /// The node runs as a voter or a learner.
    Running(ClusterView),
    /// The node runs as a read replica. Its view of the cluster may be obsolete, for example if the
    /// voters were restored from a backup. A voter must therefore never stop or delay its start
    /// because of this report.
    ReadReplica(ClusterView),
}

/// A node with an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptyNode {
    /// The application that the node runs.
    pub application: Application,
    /// The node's cluster token.
    pub token: String,
    /// The random member id that the node will have. Even a node that replaces an earlier member
    /// takes a new id, since it lacks that member's votes and entries (docs/rules.md, rule 13).
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's URLs for peers.
    pub peer_urls: Vec<String>,
    /// Whether the node will be a read replica, and so takes no part in a bootstrap.
    pub is_read_replica: bool,
}

/// What one member knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The history that the member's log belongs to.
    pub lineage: Lineage,
    /// The cluster token.
    pub token: String,
    /// The id of the member whose view this is.
    pub responder: NodeId,
    /// The id of the member's process. If a second process runs on a copy of the member's data
    /// directory, this id tells the two apart.
    pub incarnation: Incarnation,
    /// The member's commit index.
    pub commit: Index,
    /// The last membership in the member's log, committed or not. A joining node must be able to
    /// find itself in an uncommitted membership: when a second voter is added, the change cannot
    /// commit until that voter has joined.
    pub membership: Membership,
    /// The index of the entry that holds `membership`; 0 for the initial membership.
    pub membership_index: Index,
    /// The members in `membership`, with their published names and URLs; empty if the state cannot
    /// be read.
    pub members: Vec<MemberStatus>,
    /// Whether the cluster was restored from a backup.
    pub is_restored: bool,
    /// Whether the member knows a leader.
    pub has_leader: bool,
}

impl ClusterView {
    /// Whether the cluster has committed anything yet.
    pub fn has_committed(&self) -> bool {
        self.commit > Index::ZERO
    }
}

/// Formats a member for log messages: its id in hexadecimal, and its name if known.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
pub fn member_label(id: NodeId, name: &str) -> String {
    if name.is_empty() { format!("{id:x}") } else { format!("{id:x} ({name})") }
}

/// A change to one member. It adds or removes at most one voter, so it never needs joint consensus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member. The leader chooses its id.
    Add {
        /// The new member's URLs for peers.
        peer_urls: Vec<String>,
        /// Whether the new member starts without a vote.
        is_learner: bool,
    },
    /// Removes a member permanently.
    Remove(NodeId),
    /// Promotes a learner to a voter.
    Promote(NodeId),
    /// Changes the URLs of a member.
    Update {
        /// The member.
        id: NodeId,
        /// The member's new URLs for peers.
        peer_urls: Vec<String>,
    },
}

/// Describes the change for log messages.
impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberChange::Add { peer_urls, is_learner } => {
                let role = if *is_learner { "learner" } else { "voter" };
                write!(f, "add {} as {role}", peer_urls.join(","))
            }
            MemberChange::Remove(id) => write!(f, "remove {id:x}"),
            MemberChange::Promote(id) => write!(f, "promote {id:x}"),
            MemberChange::Update { id, peer_urls } => {
                write!(f, "update {id:x} to {}", peer_urls.join(","))
            }
        }
    }
}

/// A committed change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedChange {
    /// The changed member.
    pub member: NodeId,
    /// All members after the change.
    pub members: Vec<MemberStatus>,
}

/// Why a leader did not make a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeFailure {
    /// The change is invalid, or too dangerous at the moment.
    #[error(transparent)]
    Rejected(#[from] ChangeRejection),
    /// The change was certainly not made: this node is not the leader, or another change is in
    /// progress.
    #[error("the change was not made: send it again to the current leader")]
    NotMade,
    /// The change may have been made, or may be made later.
    #[error("the outcome is unknown: the change may have been made, or may still be made")]
    Unknown,
}

/// The outcome of a change.
pub type ChangeOutcome = Result<CommittedChange, ChangeFailure>;

/// A node's request to join the cluster, or to have its current address recorded if it is already a
/// member. `balsa_raft_runtime::joining` describes how the leader decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The lineage (application, cluster id and epoch) of the node's data directory.
    pub lineage: Lineage,
    /// The node's cluster token. It guards against mistakes, and is no secret.
    pub token: String,
    /// The last index of the node's log. `None` if the node is already running Raft, since its log
    /// may then grow at any time.
    pub log_end: Option<Index>,
    /// The member that the node's data directory belongs to.
    pub member: NodeId,
    /// The id of the node's data directory.
    pub storage_id: u64,
    /// The node's name.
    pub name: String,
    /// The node's URLs for peers, sorted.
    pub peer_urls: Vec<String>,
    /// The node is configured as a read replica.
    pub is_read_replica: bool,
    /// The node has caught up, and asks to be promoted.
    pub wants_vote: bool,
    /// Whether the operator has confirmed that the member was moved, and that no copy of it still
    /// runs at the old address.
    pub is_relocated: bool,
    /// The id of the damaged member that this node currently runs as, if the node asks for a
    /// repair. The leader then removes the damaged member and adds `member` in its place. The new
    /// member has no data directory yet.
    pub replaces: Option<NodeId>,
    /// What the node has received so far, if it is a read replica. Other nodes send
    /// `ReplicaProgress::default()`.
    pub progress: ReplicaProgress,
    /// The node's answer to [`JoinResponse::challenge`], which is empty if it has no answer yet.
    /// `None` if the node cannot answer challenges at all.
    pub proof: Option<Bytes>,
}

/// What a member responds to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResponse {
    /// The outcome.
    pub status: JoinStatus,
    /// The members that the responder knows. One of them may be the leader.
    pub members: Vec<MemberStatus>,
    /// With [`JoinStatus::NoCredential`], what the node needs to prove that it has the credential.
    pub challenge: Bytes,
}

/// What a read replica has received from its voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// Identifies the replica's last entry; see [`Membership::history_mark`].
    pub history: Option<HistoryMark>,
    /// The replica's term.
    pub term: Term,
    /// A number that grows with each write to the replica's state. `None` if the application has no
    /// such number, or the state is not open.
    pub state_version: Option<i64>,
}

/// A member that has tried to contact this node before this node has started. The member may belong
/// to any cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The id of the caller's cluster.
    pub cluster: u64,
    /// The caller's member id.
    pub member: NodeId,
    /// The name and the progress of a read replica; `None` for a voter or a learner.
    pub read_replica: Option<(String, ReplicaProgress)>,
}

/// The outcome of a [`JoinRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinStatus {
    /// The node is a voter, and the membership has its current address.
    Voter,
    /// The node is a learner, and the membership has its current address.
    Learner,
    /// The node is a read replica, and the membership has its current address.
    ReadReplica,
    /// The responder is not the leader.
    NotLeader,
    /// Another change is in progress, the leader cannot commit, or it has barred the name.
    Busy,
    /// The node cannot be added until other learners have caught up.
    OtherLearners,
    /// A member with the node's name, id or URL has stopped responding, but only recently. The
    /// leader waits longer before it lets the node take that member's place.
    RecentlyInUse,
    /// The node would replace a member, but the remaining voters that respond do not form a quorum.
    NoQuorum,
    /// A member with the node's name, id or URL is responding to the leader.
    InUse,
    /// The member was removed.
    Removed,
    /// The leader has evicted the read replica. The node may discard its data and join again.
    Evicted,
    /// The read replica's data differs from the voters'. The node may set its data aside and join
    /// again.
    Diverged,
    /// The node and the member with its name, id or URL have different roles: one is a read
    /// replica, and the other is not.
    OtherRole,
    /// The membership records a different data directory for this member.
    OtherDirectory,
    /// The name or a URL is invalid.
    Invalid,
    /// The cluster has another token.
    OtherToken,
    /// The node has log entries, but the leader knows its member id neither as a current member nor
    /// as a removed member.
    UnknownMember,
    /// The node's log lacks entries that this member has already acknowledged, so its data
    /// directory is an outdated copy.
    RolledBack,
    /// The cluster admits a new member only with a credential, and the node has not proved one.
    NoCredential,
}

/// Describes the status for the log of the joining node.
impl fmt::Display for JoinStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            JoinStatus::Voter => "this node is a voter",
            JoinStatus::Learner => "this node is a learner, and is promoted once it has caught up",
            JoinStatus::ReadReplica => "this node is a read replica",
            JoinStatus::Evicted => "the leader has evicted this read replica",
            JoinStatus::Diverged => "the voters have other data than this read replica",
            JoinStatus::OtherRole => {
                "the member with this node's name, address or data directory has another role, and \
                 a read replica never takes a voter's place; correct the settings, or remove that \
                 member first"
            }
            JoinStatus::NotLeader => "no leader responds; the other members may have no quorum",
            JoinStatus::Busy => {
                "the leader is busy with another change, has no quorum, or keeps this node out for \
                 ten minutes after a scale-down"
            }
            JoinStatus::OtherLearners => "another learner must catch up first",
            JoinStatus::RecentlyInUse => {
                "a member with this node's name, address or data directory was running recently"
            }
            JoinStatus::NoQuorum => {
                "this member cannot be replaced, because too few other members are running and \
                 intact"
            }
            JoinStatus::InUse => {
                "a member with this node's name, address or data directory is running; give this node \
                 its own name and address, and an empty directory instead of a copy"
            }
            JoinStatus::Removed => {
                "this member was removed from the cluster permanently; to join as a new member, \
                 empty its data directory"
            }
            JoinStatus::OtherDirectory => {
                "another data directory is recorded for this member; to replace the member, empty \
                 this node's data directory"
            }
            JoinStatus::NoCredential => {
                "the cluster has authentication enabled, and this node has no valid credential"
            }
            JoinStatus::Invalid => "the name or a peer URL is invalid",
            JoinStatus::OtherToken => {
                "the cluster has another cluster token; correct the token, or the addresses if \
                 this is the wrong cluster"
            }
            JoinStatus::UnknownMember => {
                "the data directory holds entries of a member that the leader does not know; \
                 check that the leader does not run on an outdated copy of its own directory, \
                 then empty this node's directory to join as a new member"
            }
            JoinStatus::RolledBack => {
                "the data directory is an outdated copy, which lacks entries that its member has \
                 acknowledged; use the original directory, or empty the copy to replace the member"
            }
        })
    }
}

/// What a node has recorded about another member.
///
/// Before a node with an empty data directory starts, it asks its peers what they have recorded
/// about it. If they have recorded a different directory, the node has lost its votes and entries,
/// and must not start (docs/rules.md, rule 13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The id of the member's data directory; `None` if it has never started.
    pub storage_id: Option<u64>,
    /// Whether the member's removal is committed.
    pub is_removed: bool,
}
