//! The handshake at the start of each connection.
//!
//! A frame that reaches the wrong process can do harm that the protocol cannot detect. Votes of
//! another cluster could count, and a member whose disk was wiped could vote twice in one term. So
//! both sides first identify themselves, and close the connection if the other side is not the
//! expected one.
//!
//! The [`Lineage`] separates most histories. But two restores of one backup have the same lineage
//! and the same member ids, and so have two bootstraps with the same settings. They differ only in
//! the storage ids that their leaders record, so a node also says what it knows of those.

use balsa_raft_core::{Incarnation, NodeId};

use crate::frame::Lane;
use crate::lineage::{Application, Epoch, Lineage};

/// The version of the messages between nodes. Two nodes connect if their versions are equal or
/// adjacent. A release raises it only when it stops understanding an older one's messages. It is
/// independent of the application's format versions.
pub const PROTOCOL_VERSION: u32 = 1;

/// The identity of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The history that its log belongs to.
    pub lineage: Lineage,
    /// The node.
    pub node: NodeId,
    /// The incarnation: the id of this run of its process.
    pub incarnation: Incarnation,
    /// The random id of its data directory.
    pub storage_id: u64,
    /// Whether it is a read replica.
    pub is_read_replica: bool,
}

/// The first message of the node that connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Its [`PROTOCOL_VERSION`].
    pub protocol_version: u32,
    /// The sender.
    pub sender: Identity,
    /// The node that it expects.
    pub receiver: NodeId,
    /// The lane that it opens: which kinds of frames it will send on this connection.
    pub lane: Lane,
    /// What its membership records about the two nodes.
    pub records: StorageRecords,
}

/// What the membership of a connecting node records about data directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageRecords {
    /// The receiver's [`Peer::storage_id`](crate::Peer::storage_id).
    pub receiver: Option<u64>,
    /// Whether there is one for the connecting node itself.
    pub has_sender: bool,
}

/// The response to [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeResponse {
    /// Its [`PROTOCOL_VERSION`].
    pub protocol_version: u32,
    /// The newest format version of the application that the cluster may use with it: that of its
    /// release, or an older one that its operator has set.
    pub format_version: u32,
    /// The leader hands over to the member with the highest priority.
    pub leader_priority: u32,
    /// The sender.
    pub sender: Identity,
}

/// Why a handshake is rejected, from this node's view: `expected` is this node's value, `found` the
/// other side's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The protocol versions differ by more than one.
    #[error(
        "the peer has protocol version {found}, this node {expected}: \
         upgrade all members by one release at a time"
    )]
    ProtocolVersion {
        /// This node's version.
        expected: u32,
        /// The peer's version.
        found: u32,
    },
    /// The two nodes replicate different state machines.
    #[error(
        "the peer runs the application {found:?}, this node {expected:?}: use the peer addresses \
         of this application's own cluster"
    )]
    Application {
        /// This node's application.
        expected: Application,
        /// The peer's application.
        found: Application,
    },
    /// The two nodes belong to different clusters.
    #[error(
        "the peer belongs to cluster {found:x}, this node to cluster {expected:x}: \
         look for a wrong peer address or cluster token, or a data directory of another cluster"
    )]
    Cluster {
        /// This node's cluster.
        expected: u64,
        /// The peer's cluster.
        found: u64,
    },
    /// A new cluster was forced on one side, or on both.
    #[error(
        "the peer is in epoch {found}, this node in epoch {expected}, because a new cluster was \
         forced: keep one side, and let the other join it with empty data directories"
    )]
    Epoch {
        /// This node's epoch.
        expected: Epoch,
        /// The peer's epoch.
        found: Epoch,
    },
    /// Another member has this address.
    #[error(
        "members {expected:x} and {found:x} are confused with each other: unless one has just \
         replaced the other, look for a wrong or swapped peer address"
    )]
    Receiver {
        /// The member that was reached, or that this node looked for.
        expected: u64,
        /// The member that the other side looked for, or that it is.
        found: u64,
    },
    /// The peer has another data directory than before. Its votes and entries are lost, so it
    /// must not take part (docs/rules.md, rule 13).
    #[error(
        "the peer has the data directory {found:016x}, but {expected:016x} is recorded for it: \
         put its old directory back, or remove the member and add it again. If the cluster was \
         restored without this node, empty this node's directory instead"
    )]
    Storage {
        /// The recorded storage id.
        expected: u64,
        /// The one it has now.
        found: u64,
    },
    /// The peer has recorded another data directory for this node.
    #[error(
        "this node has the data directory {found:016x}, but the peer has recorded {expected:016x} \
         for it: one of the two has lost its directory, or was left out of a restore"
    )]
    OwnStorage {
        /// The recorded storage id.
        expected: u64,
        /// The one that this node has now.
        found: u64,
    },
    /// The connecting node is not in the other one's membership, and has no record of its data
    /// directory. A node that was added later has that record once it has caught up.
    #[error(
        "neither node has recorded the other's data directory: unless one is catching up, they are \
         from two restores of one backup. Keep one side, and empty the directories of the other"
    )]
    UnrelatedLogs,
    /// One of the two nodes is a read replica, and they disagree about the epoch or the members. This
    /// replaces the reasons for which a node would stop.
    #[error("a read replica disagrees with a voter about the cluster, and must ask the leader")]
    ReplicaDisagrees,
    /// The removal of the member is committed. Its id is never used again.
    #[error(
        "member {member:x} was removed from the cluster permanently: stop it; to rejoin, add it \
         again with an empty data directory"
    )]
    Removed {
        /// The member.
        member: u64,
    },
}

impl HandshakeError {
    /// Whether the cause may be only that a node lacks entries. For example, a new member can have
    /// the address of a removed one, and some nodes may not know that yet.
    pub fn may_be_transient(&self) -> bool {
        matches!(
            self,
            HandshakeError::Receiver { .. }
                | HandshakeError::UnrelatedLogs
                | HandshakeError::ReplicaDisagrees
        )
    }

    /// The same reason, as the other side sees it.
    pub fn reversed(self) -> HandshakeError {
        use HandshakeError::{Application, Cluster, Epoch, OwnStorage, ProtocolVersion, Storage};
        match self {
            ProtocolVersion { expected, found } => {
                ProtocolVersion { expected: found, found: expected }
            }
            Application { expected, found } => Application { expected: found, found: expected },
            Cluster { expected, found } => Cluster { expected: found, found: expected },
            Epoch { expected, found } => Epoch { expected: found, found: expected },
            Storage { expected, found } => OwnStorage { expected, found },
            OwnStorage { expected, found } => Storage { expected, found },
            HandshakeError::Receiver { .. }
            | HandshakeError::UnrelatedLogs
            | HandshakeError::ReplicaDisagrees
            | HandshakeError::Removed { .. } => self,
        }
    }

    /// The reason that is reported if one of the two nodes is a read replica.
    pub(crate) fn for_read_replica(self) -> HandshakeError {
        match self {
            HandshakeError::Epoch { .. }
            | HandshakeError::Storage { .. }
            | HandshakeError::OwnStorage { .. }
            | HandshakeError::UnrelatedLogs
            | HandshakeError::Removed { .. } => HandshakeError::ReplicaDisagrees,
            other => other,
        }
    }

    /// Whether the peer's cluster was forced, and has left this node's history behind.
    pub fn is_superseded(&self) -> bool {
        matches!(self, HandshakeError::Epoch { expected, found } if found.supersedes(*expected))
    }
}

impl Identity {
    /// The first message on a lane to a peer.
    pub fn hello(&self, receiver: NodeId, lane: Lane, records: StorageRecords) -> Hello {
        Hello { protocol_version: PROTOCOL_VERSION, sender: *self, receiver, lane, records }
    }

    /// The response to a [`Hello`], for an application that has only its first format version.
    pub fn handshake(&self) -> HandshakeResponse {
        let protocol_version = PROTOCOL_VERSION;
        HandshakeResponse { protocol_version, format_version: 1, leader_priority: 0, sender: *self }
    }

    /// Checks a node that connects. `recorded` is its storage id in the membership, if there is
    /// one.
    ///
    /// # Errors
    ///
    /// The [`HandshakeError`] for the first reason to reject it.
    pub fn check_hello(&self, hello: &Hello, recorded: Option<u64>) -> Result<(), HandshakeError> {
        check_version(hello.protocol_version)?;
        self.lineage.check(&hello.sender.lineage)?;
        if hello.receiver != self.node {
            let expected = self.node.0;
            let found = hello.receiver.0;
            return Err(HandshakeError::Receiver { expected, found });
        }

        // The sender would notice this in the reply. But this node may have no other way to find
        // out: all the members that it knows may be gone.
        check_storage_id(hello.records.receiver, self.storage_id)
            .map_err(HandshakeError::reversed)?;
        check_storage_id(recorded, hello.sender.storage_id)
    }

    /// Checks the node that responded at the address of `peer`.
    ///
    /// # Errors
    ///
    /// The [`HandshakeError`] for the first reason to reject it.
    pub fn check_response(
        &self,
        handshake: &HandshakeResponse,
        peer: NodeId,
        recorded: Option<u64>,
    ) -> Result<(), HandshakeError> {
        check_version(handshake.protocol_version)?;
        self.lineage.check(&handshake.sender.lineage)?;
        if handshake.sender.node != peer {
            let expected = peer.0;
            let found = handshake.sender.node.0;
            return Err(HandshakeError::Receiver { expected, found });
        }
        check_storage_id(recorded, handshake.sender.storage_id)
    }
}

/// Checks the protocol version of another node.
pub(crate) fn check_version(found: u32) -> Result<(), HandshakeError> {
    if found.abs_diff(PROTOCOL_VERSION) > 1 {
        return Err(HandshakeError::ProtocolVersion { expected: PROTOCOL_VERSION, found });
    }
    Ok(())
}

fn check_storage_id(recorded: Option<u64>, found: u64) -> Result<(), HandshakeError> {
    match recorded {
        Some(expected) if expected != found => Err(HandshakeError::Storage { expected, found }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(node: u64) -> Identity {
        Identity {
            lineage: Lineage::new("test", 7),
            node: NodeId(node),
            incarnation: Incarnation(node + 100),
            storage_id: node + 200,
            is_read_replica: false,
        }
    }

    #[test]
    fn expected_nodes_are_accepted() {
        let one = identity(1);
        let two = identity(2);
        let hello = one.hello(
            NodeId(2),
            Lane::Bulk,
            StorageRecords { receiver: Some(202), has_sender: true },
        );
        assert_eq!(two.check_hello(&hello, None), Ok(()));
        assert_eq!(two.check_hello(&hello, Some(201)), Ok(()));
        assert_eq!(one.check_response(&two.handshake(), NodeId(2), None), Ok(()));
        assert_eq!(one.check_response(&two.handshake(), NodeId(2), Some(202)), Ok(()));
    }

    #[test]
    fn only_versions_that_follow_each_other_connect() {
        let accepted: Vec<u32> = (0..100).filter(|found| check_version(*found).is_ok()).collect();
        assert_eq!(accepted, [PROTOCOL_VERSION - 1, PROTOCOL_VERSION, PROTOCOL_VERSION + 1]);
    }

    #[test]
    fn other_nodes_are_rejected_with_the_reason() {
        let one = identity(1);
        let two = identity(2);
        let hello = one.hello(
            NodeId(2),
            Lane::Bulk,
            StorageRecords { receiver: Some(202), has_sender: true },
        );

        let newer = Hello { protocol_version: 99, ..hello };
        let rejected = two.check_hello(&newer, None).unwrap_err();
        assert_eq!(
            rejected,
            HandshakeError::ProtocolVersion { expected: PROTOCOL_VERSION, found: 99 }
        );
        assert!(
            rejected.to_string().contains(&format!("version 99, this node {PROTOCOL_VERSION}"))
        );

        let other = Identity { lineage: Lineage::new("test", 8), ..two };
        let rejected = other.check_hello(&hello, None).unwrap_err();
        assert_eq!(rejected, HandshakeError::Cluster { expected: 8, found: 7 });
        assert!(rejected.to_string().contains("cluster 7, this node to cluster 8"));

        let rejected = identity(3).check_hello(&hello, None).unwrap_err();
        assert_eq!(rejected, HandshakeError::Receiver { expected: 3, found: 2 });
        assert!(rejected.to_string().contains("members 3 and 2"));

        let rejected = two.check_hello(&hello, Some(0xbeef)).unwrap_err();
        assert_eq!(rejected, HandshakeError::Storage { expected: 0xbeef, found: 201 });
        assert!(rejected.to_string().contains("00000000000000c9"));
        assert!(rejected.to_string().contains("000000000000beef"));

        let wiped = Identity { storage_id: 0xbeef, ..two };
        let rejected = wiped.check_hello(&hello, None).unwrap_err();
        assert_eq!(rejected, HandshakeError::OwnStorage { expected: 202, found: 0xbeef });
        assert_eq!(rejected.reversed(), HandshakeError::Storage { expected: 202, found: 0xbeef });
    }

    #[test]
    fn the_responding_node_is_checked_too() {
        let one = identity(1);
        let two = identity(2);
        let newer = HandshakeResponse { protocol_version: 99, ..two.handshake() };
        assert_eq!(
            one.check_response(&newer, NodeId(2), None),
            Err(HandshakeError::ProtocolVersion { expected: PROTOCOL_VERSION, found: 99 })
        );
        let other = Identity { lineage: Lineage::new("test", 8), ..two };
        assert_eq!(
            one.check_response(&other.handshake(), NodeId(2), None),
            Err(HandshakeError::Cluster { expected: 7, found: 8 })
        );
        assert_eq!(
            one.check_response(&two.handshake(), NodeId(3), None),
            Err(HandshakeError::Receiver { expected: 3, found: 2 })
        );
        assert_eq!(
            one.check_response(&two.handshake(), NodeId(2), Some(1)),
            Err(HandshakeError::Storage { expected: 1, found: 202 })
        );
    }
}
