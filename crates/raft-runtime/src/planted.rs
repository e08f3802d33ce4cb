//! Deliberate bugs in a node's lifecycle, which tests switch on to prove that they detect them.
//! Compiled only with the feature `planted-bugs`; see [`balsa_raft_core::plant`].

use balsa_raft_core::NodeId;
use balsa_raft_net::{ClusterView, EmptyNode};

use crate::ReplicaHandle;

balsa_raft_core::planted_bugs! {
    /// A bug that only the simulation of whole nodes can find; see `tests/known-failures.md`.
    pub enum Bug {
        /// A node reports that it is ready as soon as it has started, without catching up first.
        ServesBeforeReady = "serves-before-ready", row 68;
        /// Forcing a new cluster keeps the old cluster's epoch, instead of beginning a new one.
        ForceKeepsEpoch = "force-keeps-epoch", row 72;
        /// The bootstrap member begins as the only voter, and the others join it later.
        BootstrapsAsOnlyVoter = "bootstraps-as-only-voter", row 73;
        /// A node sends messages through a peer's incoming connections, although a second process
        /// claims to be the same member.
        TunnelsToClone = "tunnels-to-clone", row 79;
        /// A read replica serves linearizable reads from its local state, without asking the
        /// leader.
        ReplicaReadsLocally = "replica-reads-locally", row 81;
        /// A removed member mistakes every restart for a new deployment, and joins again.
        RejoinsAfterRestart = "rejoins-after-restart", row 85;
        /// A repair never continues after its verification has failed with an error.
        GivesUpVerification = "gives-up-verification", row 87;
        /// The only member starts although its log has lost its end, and its directory is no copy.
        ForgetsLostTail = "forgets-lost-tail", row 89;
        /// A node joins without a credential, although authentication is enabled.
        AdmitsStrangers = "admits-strangers", row 90;
        /// The leader lets a damaged member replace itself, although the intact voters do not form
        /// a quorum.
        RepairsWithoutQuorum = "repairs-without-quorum", row 80;
        /// A node with an empty directory reuses the id of an existing member with the same name.
        WipedKeepsId = "wiped-keeps-id", row 62;
        /// A node with an empty directory bootstraps a new cluster although some of the other nodes
        /// have not responded.
        BootstrapsWhenAlone = "bootstraps-when-alone", row 61;
        /// Puts are rejected as soon as one voter is low on disk.
        OneFullDiskStopsPuts = "one-full-disk-stops-puts", row 44;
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
