//! The bugs that can be planted in the life of a node. Compiled only with the feature
//! `planted-bugs`; see [`balsa_raft_core::plant`].

use balsa_raft_core::NodeId;
use balsa_raft_net::EmptyNode;

use crate::ReplicaHandle;

/// A bug that only the simulation of whole nodes can find; see `docs/known-failures.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node is ready as soon as it has started.
    ServesBeforeReady,
    /// A forced cluster keeps the epoch of the one that it leaves behind.
    ForceKeepsEpoch,
    /// The bootstrap member begins as the only voter, and the others join it later.
    BootstrapsAsOnlyVoter,
    /// A node uses the connections of a process although its member has a second one.
    TunnelsToClone,
    /// A read replica that knows a leader serves linearizable reads without asking it.
    ReplicaReadsLocally,
    /// A removed member takes every restart for a new deployment.
    RejoinsAfterRestart,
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
        }
    }

    /// Its row in the table in `docs/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::ServesBeforeReady => 68,
            Bug::ForceKeepsEpoch => 72,
            Bug::BootstrapsAsOnlyVoter => 73,
            Bug::TunnelsToClone => 79,
            Bug::ReplicaReadsLocally => 81,
            Bug::RejoinsAfterRestart => 85,
        }
    }
}

/// [`Bug::BootstrapsAsOnlyVoter`].
pub(crate) fn only<'a>(node: NodeId, voters: &'a [&'a EmptyNode]) -> &'a [&'a EmptyNode] {
    voters.iter().find(|voter| voter.id == node).map_or(voters, std::slice::from_ref)
}

/// [`Bug::ReplicaReadsLocally`].
pub(crate) fn seems_current<R: Send + 'static>(node: &ReplicaHandle<R>) -> bool {
    node.is_read_replica() && node.check_ready().is_ok() && node.status().leader.is_some()
}
