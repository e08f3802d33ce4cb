//! Decides whether a cluster has room for more data (docs/adr/0030-disk-space.md).
//!
//! Raft tolerates a member with a full disk just as it tolerates a dead member. Writes therefore
//! continue as long as a majority of the voters has free space. Once fewer than a majority have
//! free space, writes are rejected, because the cluster would lose its quorum if their disks filled
//! up completely.

use balsa_raft_core::{Membership, NodeId, Status, planted};
use balsa_raft_net::{DiskPressure, HealthReport};

/// Decides whether the leader must reject writes because too few voters have free disk space. If
/// so, returns the voters that are low on disk.
///
/// `status` is the leader's status. `health` returns a member's last report, or `None` if the
/// member is not connected.
///
/// A voter that is down counts as having no free space. However, writes are rejected only if at
/// least one running voter reports that it is low on disk. Learners are ignored.
pub fn find_disk_pressure<'a>(
    status: &Status,
    health: impl Fn(NodeId) -> Option<&'a HealthReport>,
) -> Option<DiskPressure> {
    let is_silent = |id| status.peers.iter().any(|peer| peer.id == id && peer.silent_timeouts > 0);
    let live = |id| health(id).filter(|_| !is_silent(id));

    let membership = &status.membership;
    let has_room =
        membership.has_quorum(|id| live(id).is_some_and(|health| !health.is_low_on_disk));
    planted!(OneFullDiskStopsPuts, let has_room = false);
    if has_room {
        return None;
    }

    let is_low_on_disk = |id: &NodeId| live(*id).is_some_and(|health| health.is_low_on_disk);
    let voters: Vec<_> =
        membership.voters.union(&membership.outgoing).copied().filter(is_low_on_disk).collect();
    (!voters.is_empty()).then_some(DiskPressure { voters })
}

/// How many bytes the state can grow while it still fits on the disks of a majority of the voters;
/// `u64::MAX` if there is no limit.
///
/// `spare_bytes` returns how much one voter's state can grow, or `None` if the voter has not
/// reported that. `own` is the same figure for this node. It is used as the result if fewer than a
/// quorum of the voters have reported.
pub fn spare_bytes_of_majority(
    membership: &Membership,
    own: u64,
    spare_bytes: impl Fn(NodeId) -> Option<u64>,
) -> u64 {
    if !membership.has_quorum(|id| spare_bytes(id).is_some()) {
        return own;
    }
    membership.reached(|id| spare_bytes(id).unwrap_or(0))
}
