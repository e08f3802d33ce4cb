//! Decides whether a cluster has room for more data (docs/adr/0008-degraded-members.md).
//!
//! A member whose disk fills up is no worse than a dead one, so writes go on for as long as a
//! majority has room. They stop before the next member fails, which would cost the quorum.

use balsa_raft_core::{Membership, NodeId, Status, planted};
use balsa_raft_net::{DiskPressure, HealthReport};

/// Returns the disk pressure that the leader with this status must announce, if there is one. `health`
/// is the last report of a member, and `None` for one that is not connected.
///
/// A voter that is down has no room, but silence alone is not disk pressure: some voter that is up must
/// report one. Learners never count.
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

/// How much the states of a majority may still write, in bytes; `u64::MAX` if there is no limit.
/// `spare_bytes` is that figure for each voter that reports. Without a quorum of those, the result is
/// `own`, since silence says nothing about space.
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
