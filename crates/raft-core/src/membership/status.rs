//! Members and rejected changes, as the layers above show them to their callers. The protocol
//! itself uses neither type.

use std::fmt;

use crate::types::NodeId;

/// A member of the cluster, as shown to clients and joining nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's id.
    pub id: NodeId,
    /// The member's name; empty until its first start.
    pub name: String,
    /// The member's URLs for peers.
    pub peer_urls: Vec<String>,
    /// The member's URLs for clients; empty until its first start.
    pub client_urls: Vec<String>,
    /// Whether the member has no vote. This is also set for a read replica, since etcd's API can
    /// describe a read replica only as a learner.
    pub is_learner: bool,
    /// Whether the member is a read replica.
    pub is_read_replica: bool,
}

/// Why a membership change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeRejection {
    /// A peer URL is invalid, or there is none.
    BadUrls,
    /// Another member has one of the URLs.
    PeerUrlExists,
    /// The id chosen for the new member belongs to a current or removed member. The id is derived
    /// from the URLs and the time, so a retry a second later gets a different id.
    MemberExists,
    /// There is no such member.
    MemberNotFound,
    /// The member is a voter or a read replica.
    NotLearner,
    /// The learner has less than 90% of the log.
    LearnerNotReady,
    /// There are already as many learners as allowed.
    TooManyLearners,
    /// The change would leave too few running members for a quorum. Members that were added but
    /// have never started do not count.
    NotEnoughStarted,
    /// No voter would be left.
    LastVoter,
    /// The leader can reach too few members for a safe change.
    Unhealthy,
}

impl fmt::Display for ChangeRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ChangeRejection::BadUrls => "the peer URLs are invalid",
            ChangeRejection::PeerUrlExists => "another member has one of the peer URLs",
            ChangeRejection::MemberExists => "the member id is taken",
            ChangeRejection::MemberNotFound => "no such member",
            ChangeRejection::NotLearner => "only a learner can be promoted",
            ChangeRejection::LearnerNotReady => "the learner has not caught up with the leader",
            ChangeRejection::TooManyLearners => "the cluster has too many learners",
            ChangeRejection::NotEnoughStarted => {
                "the change would leave too few started members for a quorum"
            }
            ChangeRejection::LastVoter => "the last voter cannot be removed",
            ChangeRejection::Unhealthy => "too few members are connected for a safe change",
        })
    }
}

impl std::error::Error for ChangeRejection {}
