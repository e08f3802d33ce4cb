//! The handshake at the start of each connection.
//!
//! A frame that reaches the wrong process can do harm that the protocol cannot detect. Votes of
//! another cluster could count, and a member whose disk was wiped could vote twice in one term. So
//! both sides first identify themselves, and close the connection if the other side is not the
//! expected one.
//!
//! Comparing the [`Lineage`] tells most unrelated clusters apart. But two clusters that were
//! restored from the same backup have the same lineage and the same member ids. So do two clusters
//! that were bootstrapped with the same settings. Such clusters differ only in their storage ids,
//! the random ids of the members' data directories. The handshake therefore also carries the
//! storage ids that the connecting node has on record.

use balsa_raft_core::{Incarnation, NodeId};

use crate::frame::Lane;
use crate::lineage::{Application, Epoch, Lineage};

/// The version of the protocol between nodes. Two nodes can connect if their versions differ by at
/// most one. A release raises the version only when it drops support for the messages of an older
/// release. The protocol version is independent of the application's format versions.
pub const PROTOCOL_VERSION: u32 = 1;

/// The identity of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The history that the node's log belongs to.
    pub lineage: Lineage,
    /// The node.
    pub node: NodeId,
    /// The incarnation: the id of this run of the node's process.
    pub incarnation: Incarnation,
    /// The random id of the node's data directory.
    pub storage_id: u64,
    /// Whether the node is a read replica.
    pub is_read_replica: bool,
}

/// The first message of the node that connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's [`PROTOCOL_VERSION`].
    pub protocol_version: u32,
    /// The sender.
    pub sender: Identity,
    /// The node that the sender expects to reach.
    pub receiver: NodeId,
    /// The lane that the sender opens: which kinds of frames it will send on this connection.
    pub lane: Lane,
    /// What the sender's membership records about the data directories of the two nodes.
    pub records: StorageRecords,
}

/// The storage ids (ids of data directories) that the connecting node has in its membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageRecords {
    /// The receiver's [`Peer::storage_id`](crate::Peer::storage_id).
    pub receiver: Option<u64>,
    /// Whether the membership has a storage id for the connecting node itself.
    pub has_sender: bool,
}

/// The response to [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeResponse {
    /// The responding node's [`PROTOCOL_VERSION`].
    pub protocol_version: u32,
    /// The newest format version of the application's data that the responding node allows the
    /// cluster to use. This is the newest version that the node's release supports, unless the
    /// operator has configured a lower limit.
    pub format_version: u32,
    /// The responding node's priority as a leader. The leader hands over to the member with the
    /// highest priority.
    pub leader_priority: u32,
    /// The sender.
    pub sender: Identity,
}

/// Why a handshake is rejected. Unless a variant says otherwise, `expected` is this node's value
/// and `found` is the peer's value.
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
         forced: choose which cluster to keep, and let the nodes of the other cluster join it \
         with empty data directories"
    )]
    Epoch {
        /// This node's epoch.
        expected: Epoch,
        /// The peer's epoch.
        found: Epoch,
    },
    /// The node at the dialled address is not the member that the connecting node was looking for.
    #[error(
        "a peer address leads to the wrong member (mix-up of members {expected:x} and {found:x}). \
         This is harmless if one of them has just taken over the address of the other. If it \
         persists, check the peer URLs of both members"
    )]
    Receiver {
        /// The id that the rejecting node expected: its own id if it accepted the connection, or
        /// the peer's id if it dialled.
        expected: u64,
        /// The id that the rejecting node found in the handshake instead.
        found: u64,
    },
    /// The peer's data directory is not the one that the membership records for it. The peer has
    /// lost its votes and entries, so it must not take part (docs/rules.md, rule 13).
    #[error(
        "the peer has the data directory {found:016x}, but {expected:016x} is recorded for it: \
         put its old directory back, or remove the member and add it again. If the cluster was \
         restored without this node, empty this node's directory instead"
    )]
    Storage {
        /// The recorded storage id.
        expected: u64,
        /// The storage id that the peer has now.
        found: u64,
    },
    /// This node's data directory is not the one that the peer's membership records for it.
    #[error(
        "this node has the data directory {found:016x}, but the peer has recorded {expected:016x} \
         for it: either this node or the peer has lost its original data directory, or was left \
         out when the cluster was restored"
    )]
    OwnStorage {
        /// The recorded storage id.
        expected: u64,
        /// The storage id that this node has now.
        found: u64,
    },
    /// The two nodes may come from different restores of one backup.
    ///
    /// Neither node knows the other: the connecting node is not in the accepting node's membership,
    /// and has no record of the accepting node's data directory. If the connecting node was only
    /// just added to the cluster, the error goes away once it has caught up.
    #[error(
        "neither node has recorded the other's data directory. This is harmless while a node is \
         catching up. If it persists, the nodes are from two restores of one backup: keep the \
         nodes of one restore, and empty the data directories of the others"
    )]
    UnrelatedLogs,
    /// One of the two nodes is a read replica, and they disagree about the epoch or the members.
    ///
    /// This error replaces a more specific error, such as [`HandshakeError::Removed`], that could
    /// make a node stop. No node should stop because of a read replica, whose view may be outdated.
    /// Only the leader can settle the disagreement.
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
    /// Whether the error may go away by itself once a lagging node has caught up. For example, a
    /// new member can have the address of a removed member, and some nodes may not know that yet.
    pub fn may_be_transient(&self) -> bool {
        matches!(
            self,
            HandshakeError::Receiver { .. }
                | HandshakeError::UnrelatedLogs
                | HandshakeError::ReplicaDisagrees
        )
    }

    /// The same error from the peer's point of view, with the roles of the two nodes swapped.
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

    /// Replaces an error that could make a node stop with [`HandshakeError::ReplicaDisagrees`].
    /// Call this if one of the two nodes is a read replica.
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

    /// Whether a new cluster was forced on the peer's side, which makes this node's cluster
    /// obsolete.
    pub fn is_superseded(&self) -> bool {
        matches!(self, HandshakeError::Epoch { expected, found } if found.supersedes(*expected))
    }
}

impl Identity {
    /// Builds the first message that this node sends when it opens a lane to `receiver`.
    pub fn hello(&self, receiver: NodeId, lane: Lane, records: StorageRecords) -> Hello {
        Hello { protocol_version: PROTOCOL_VERSION, sender: *self, receiver, lane, records }
    }

    /// The default response to a [`Hello`], with format version 1 and leader priority 0.
    pub fn handshake(&self) -> HandshakeResponse {
        let protocol_version = PROTOCOL_VERSION;
        HandshakeResponse { protocol_version, format_version: 1, leader_priority: 0, sender: *self }
    }

    /// Checks the hello message of a node that connects. If this node's membership has a storage id
    /// for the connecting node, pass it as `recorded`; the connecting node must then have that id.
    ///
    /// # Errors
    ///
    /// The [`HandshakeError`] of the first check that fails.
    pub fn check_hello(&self, hello: &Hello, recorded: Option<u64>) -> Result<(), HandshakeError> {
        check_version(hello.protocol_version)?;
        self.lineage.check(&hello.sender.lineage)?;
        if hello.receiver != self.node {
            let expected = self.node.0;
            let found = hello.receiver.0;
            return Err(HandshakeError::Receiver { expected, found });
        }

        // Check the storage id that the sender has recorded for this node. The sender would notice
        // a mismatch in the reply anyway. But this node may have no other way to learn of the
        // mismatch, since all the members that it knows may be gone.
        check_storage_id(hello.records.receiver, self.storage_id)
            .map_err(HandshakeError::reversed)?;
        check_storage_id(recorded, hello.sender.storage_id)
    }

    /// Checks that a handshake response comes from the member `peer` of this node's cluster. If
    /// this node's membership has a storage id for `peer`, pass it as `recorded`; the responding
    /// node must then have that id.
    ///
    /// # Errors
    ///
    /// The [`HandshakeError`] of the first check that fails.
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
