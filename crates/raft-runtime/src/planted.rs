//! Deliberate bugs in a node's lifecycle, which tests switch on to prove that they detect them.
//! Compiled only with the feature `planted-bugs`; see [`balsa_raft_core::plant`].

use balsa_raft_core::NodeId;
use balsa_raft_net::{ClusterView, EmptyNode};

use crate::ReplicaHandle;

/// A bug that only the simulation of whole nodes can find; see `tests/known-failures.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node reports that it is ready as soon as it has started, without catching up first.
    ServesBeforeReady,
    /// Forcing a new cluster keeps the old cluster's epoch, instead of beginning a new one.
    ForceKeepsEpoch,
    /// The bootstrap member begins as the only voter, and the others join it later.
    BootstrapsAsOnlyVoter,
    /// A node sends messages through a peer's incoming connections, although a second process
    /// claims to be the same member.
    TunnelsToClone,
    /// A read replica serves linearizable reads from its local state, without asking the leader.
    ReplicaReadsLocally,
    /// A removed member mistakes every restart for a new deployment, and joins again.
    RejoinsAfterRestart,
    /// A repair never continues after its verification has failed with an error.
    GivesUpVerification,
    /// The only member starts although its log has lost its end, and its directory is no copy.
    ForgetsLostTail,
    /// A node joins without a credential, although authentication is enabled.
    AdmitsStrangers,
    /// The leader lets a damaged member replace itself, although the intact voters do not form a
    /// quorum.
    RepairsWithoutQuorum,
    /// A node with an empty directory reuses the id of an existing member with the same name.
    WipedKeepsId,
    /// A node with an empty directory bootstraps a new cluster although some of the other nodes
    /// have not responded.
    BootstrapsWhenAlone,
    /// Puts are rejected as soon as one voter is low on disk.
    OneFullDiskStopsPuts,
}

impl Bug {
    /// The name that selects the bug.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ServesBeforeReady => "serves-before-ready",
            Bug::ForceKeepsEpoch => "force-keeps-epoch",
            Bug::BootstrapsAsOnlyVoter => "bootstraps-as-only-voter",
            Bug::TunnelsToClone => "tunnels-to-clone",
            Bug::ReplicaReadsLocally => "replica-reads-locally",
            Bug::RejoinsAfterRestart => "rejoins-after-restart",
            Bug::GivesUpVerification => "gives-up-verification",
            Bug::ForgetsLostTail => "forgets-lost-tail",
            Bug::AdmitsStrangers => "admits-strangers",
            Bug::RepairsWithoutQuorum => "repairs-without-quorum",
            Bug::WipedKeepsId => "wiped-keeps-id",
            Bug::BootstrapsWhenAlone => "bootstraps-when-alone",
            Bug::OneFullDiskStopsPuts => "one-full-disk-stops-puts",
        }
    }

    /// The number of the bug's row in the table in `tests/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::ServesBeforeReady => 68,
            Bug::ForceKeepsEpoch => 72,
            Bug::BootstrapsAsOnlyVoter => 73,
            Bug::TunnelsToClone => 79,
            Bug::ReplicaReadsLocally => 81,
            Bug::RejoinsAfterRestart => 85,
            Bug::GivesUpVerification => 87,
            Bug::ForgetsLostTail => 89,
            Bug::AdmitsStrangers => 90,
            Bug::RepairsWithoutQuorum => 80,
            Bug::WipedKeepsId => 62,
            Bug::BootstrapsWhenAlone => 61,
            Bug::OneFullDiskStopsPuts => 44,
        }
    }
}

/// Implements [`Bug::BootstrapsAsOnlyVoter`]: reduces the initial voters to `node` alone.
pub(crate) fn only<'a>(node: NodeId, voters: &'a [&'a EmptyNode]) -> &'a [&'a EmptyNode] {
    voters.iter().find(|voter| voter.id == node).map_or(voters, std::slice::from_ref)
}

/// Implements [`Bug::ReplicaReadsLocally`]: returns whether the read skips the leader.
pub(crate) fn seems_current<R: Send + 'static>(node: &ReplicaHandle<R>) -> bool {
    node.is_read_replica() && node.check_ready().is_ok() && node.status().leader.is_some()
}

/// Implements [`Bug::WipedKeepsId`].
pub(crate) fn id_by_name(name: &str, views: &[&ClusterView]) -> Option<NodeId> {
    views.iter().find_map(|view| Some(view.members.iter().find(|member| member.name == name)?.id))
}
