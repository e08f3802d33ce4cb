//! Members of the cluster, and changes of the membership, as requested on the peer port.
//!
//! Only the leader makes a change, since only it knows the others' progress. Other members forward
//! a client's request to the leader as one call. The call is never retried once sent, since it may
//! have been executed.

use std::fmt;

use balsa_raft_core::{HistoryMark, Incarnation, Index, Membership, NodeId, Term};

use crate::lineage::{Application, Lineage};

/// A member of the cluster, as shown to clients and joining nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Its name; empty until its first start.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
    /// Its URLs for clients; empty until its first start.
    pub client_urls: Vec<String>,
    /// Whether it is a non-voting member. etcd's API has no other word for a read replica.
    pub is_learner: bool,
    /// Whether it is a read replica.
    pub is_read_replica: bool,
}

/// How a node describes itself to any caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeReport {
    /// It has no data, and is looking for its cluster.
    Empty(EmptyNode),
    /// It has data, and is checking whether it may start.
    Waiting(ClusterView),
    /// It runs as a voter or a learner.
    Running(ClusterView),
    /// It runs as a read replica. Its view may be of a history that the voters have left, so no voter
    /// may stop or wait because of it.
    ReadReplica(ClusterView),
}

/// A node with an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptyNode {
    /// What it replicates.
    pub application: Application,
    /// Its cluster token.
    pub token: String,
    /// The random member id that it will have. Even a node that replaces its former self takes a new
    /// one, since it has forgotten the votes and entries of the old one (docs/rules.md, rule 13).
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
    /// Whether it is to be a read replica, and so takes no part in a bootstrap.
    pub is_read_replica: bool,
}

/// What one member knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The history of its log.
    pub lineage: Lineage,
    /// The cluster token.
    pub token: String,
    /// The member itself.
    pub responder: NodeId,
    /// Its process, which distinguishes it from a copy.
    pub incarnation: Incarnation,
    /// Its commit index.
    pub commit: Index,
    /// The last membership in its log, committed or not: the change that adds a second voter commits
    /// only after that voter has joined.
    pub membership: Membership,
    /// The index of that membership; 0 for the initial one.
    pub membership_index: Index,
    /// The same members with their published names and URLs; empty if the state cannot be read.
    pub members: Vec<MemberStatus>,
    /// Whether the cluster has begun with a backup.
    pub is_restored: bool,
    /// Whether it knows a leader.
    pub has_leader: bool,
}

impl ClusterView {
    /// Whether the cluster has committed anything yet.
    pub fn has_committed(&self) -> bool {
        self.commit > Index::ZERO
    }
}

/// The member for log messages: its id as in the list of members, with its name if known.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
pub fn member_label(id: NodeId, name: &str) -> String {
    if name.is_empty() { format!("{id:x}") } else { format!("{id:x} ({name})") }
}

/// A change to one member. At most one vote changes, so it never needs joint consensus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member. The leader chooses its id.
    Add {
        /// Its URLs for peers.
        peer_urls: Vec<String>,
        /// Whether it starts without a vote.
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
        /// Its URLs for peers.
        peer_urls: Vec<String>,
    },
}

/// For log messages.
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

/// Why a membership change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRejection {
    /// A peer URL is invalid, or there is none.
    #[error("the peer URLs are invalid")]
    BadUrls,
    /// Another member has one of the URLs.
    #[error("another member has one of the peer URLs")]
    PeerUrlExists,
    /// A member or a removed member has the id. The id depends on the URLs and the time, so a retry
    /// a second later gets another one.
    #[error("the member id is taken")]
    MemberExists,
    /// There is no such member.
    #[error("no such member")]
    MemberNotFound,
    /// The member is a voter or a read replica.
    #[error("only a learner can be promoted")]
    NotLearner,
    /// The learner has less than 90% of the log.
    #[error("the learner has not caught up with the leader")]
    LearnerNotReady,
    /// There are already as many learners as allowed.
    #[error("the cluster has too many learners")]
    TooManyLearners,
    /// After the change, too few members would have started to form a quorum.
    #[error("too few members have started to form a quorum after the change")]
    NotEnoughStarted,
    /// No voter would be left.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// The leader can reach too few members for a safe change.
    #[error("too few members are connected for a safe change")]
    Unhealthy,
}

/// Why a leader did not make a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeFailure {
    /// It is invalid, or too dangerous now.
    #[error(transparent)]
    Rejected(#[from] ChangeRejection),
    /// It was certainly not made: this node is not the leader, or another change is in progress.
    #[error("the change was not made: send it again to the current leader")]
    NotMade,
    /// The change may have been made, or may be made later.
    #[error("the outcome is unknown: the change may have been made, or may still be")]
    Unknown,
}

/// The outcome of a change.
pub type ChangeOutcome = Result<CommittedChange, ChangeFailure>;

/// A node's request to be a member at its current address. `balsa_raft_driver::join` describes how the
/// leader decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The history that the node's data directory belongs to.
    pub lineage: Lineage,
    /// The node's cluster token. It guards against mistakes, and is no secret.
    pub token: String,
    /// The last index of its log; `None` while its replica is running, and the log may grow.
    pub log_end: Option<Index>,
    /// The member that the directory belongs to.
    pub member: NodeId,
    /// The id of the directory.
    pub storage_id: u64,
    /// The node's name.
    pub name: String,
    /// Its URLs for peers, sorted.
    pub peer_urls: Vec<String>,
    /// The node is configured as a read replica.
    pub is_read_replica: bool,
    /// The node has caught up, and asks to be promoted.
    pub wants_vote: bool,
    /// The operator has asserted that no copy of the directory runs at the member's old address.
    pub is_relocated: bool,
    /// The node is this damaged member, and asks to be replaced by `member`, which has no directory
    /// yet.
    pub replaces: Option<NodeId>,
    /// How far a read replica has come. Other nodes send the default.
    pub progress: ReplicaProgress,
}

/// What a read replica has received from its voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// Its last entry; see [`Membership::history_mark`].
    pub history: Option<HistoryMark>,
    /// Its term.
    pub term: Term,
    /// The application's version of its state, if it has one and the state is open.
    pub state_version: Option<i64>,
}

/// A member of some cluster that has called a node which is waiting to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Its cluster.
    pub cluster: u64,
    /// Its member id.
    pub member: NodeId,
    /// The name and the progress of a read replica; `None` for a voter or a learner.
    pub read_replica: Option<(String, ReplicaProgress)>,
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinStatus {
    /// The node is a voter at its address.
    Voter,
    /// The node is a learner at its address.
    Learner,
    /// The node is a read replica at its address.
    ReadReplica,
    /// The responder is not the leader.
    NotLeader,
    /// Another change is in progress, or the leader cannot commit.
    Busy,
    /// Other learners must catch up first.
    OtherLearners,
    /// A member with the node's name, id or URL is silent, but not for long enough.
    RecentlyInUse,
    /// Without the member that the node replaces, the responsive voters would be no quorum.
    NoQuorum,
    /// A member with the node's name, id or URL is responding to the leader.
    InUse,
    /// The member was removed.
    Removed,
    /// The leader has evicted the read replica. The node may discard its data and join again.
    Evicted,
    /// The read replica's data differs from the voters'. The node may set it aside and join again.
    Diverged,
    /// Of the node and the member with its name, id or URL, only one is a read replica.
    OtherRole,
    /// Another directory is recorded for the member.
    OtherDirectory,
    /// The name or a URL is invalid.
    Invalid,
    /// The cluster has another token.
    OtherToken,
    /// The node has log entries, but the cluster has never had its member.
    UnknownMember,
    /// The node's log lacks entries that its member has acknowledged.
    RolledBack,
}

/// For the log of the node that asks.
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
            JoinStatus::NotLeader => "no leader responds",
            JoinStatus::Busy => "the leader is busy with another change, or has no quorum",
            JoinStatus::OtherLearners => "another learner is catching up first",
            JoinStatus::RecentlyInUse => {
                "a member with this node's name, address or data directory was running recently"
            }
            JoinStatus::NoQuorum => "too few other members are running and intact to replace this one",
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
                 this one"
            }
            JoinStatus::Invalid => "the name or a peer URL is invalid",
            JoinStatus::OtherToken => {
                "the cluster has another cluster token; correct the token, or the addresses if \
                 this is the wrong cluster"
            }
            JoinStatus::UnknownMember => {
                "the data directory holds entries of a member that the leader has never had; \
                 unless the leader runs on an outdated copy, empty it to join as a new member"
            }
            JoinStatus::RolledBack => {
                "the data directory is an outdated copy, which lacks entries that its member has \
                 acknowledged; use the original, or empty this one to replace the member"
            }
        })
    }
}

/// What a member knows of another one. A node with an empty data directory asks for its own record
/// before it starts: if it had another directory, its votes and entries are lost, and it must not
/// start (docs/rules.md, rule 13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The id of the member's data directory; `None` if it has never started.
    pub storage_id: Option<u64>,
    /// Whether the member's removal is committed.
    pub is_removed: bool,
}
