//! Read replicas that are catching up take turns reading from the leader's disk. Other members never
//! wait for a turn.

use crate::leader::Leader;
use crate::raft::Raft;

use super::{Progress, SendAction, SendMode};

/// Limits the load that read replicas put on the leader's disk. A replica gets no snapshot while
/// this many snapshots are being sent, and no entries from disk while this many fetches are in
/// flight.
const MAX_TURNS: usize = 2;

impl Raft {
    /// Whether the leader may perform `action` for a read replica now. At most [`MAX_TURNS`]
    /// snapshot transfers, and as many reads from disk, may be in progress.
    ///
    /// Snapshot transfers to unresponsive peers are not counted, so that a paused peer does not
    /// block the replicas.
    pub(crate) fn has_turn(
        &self,
        leader: &Leader,
        replica: &Progress,
        action: &SendAction,
    ) -> bool {
        let responds =
            |peer: &Progress| self.now < peer.contact.after(self.config.election_timeout);
        let gets_snapshot = |peer: &&Progress| {
            let is_catching_up = matches!(peer.mode, SendMode::Snapshot { delivered_at: None, .. });
            (is_catching_up || peer.repair.transfer.is_some()) && responds(peer)
        };

        let peers = leader.peers.values();
        match action {
            SendAction::Snapshot => {
                responds(replica) && peers.filter(gets_snapshot).count() < MAX_TURNS
            }
            SendAction::Fetch(_) => peers.filter(|peer| peer.fetch.is_some()).count() < MAX_TURNS,
            SendAction::Nothing | SendAction::Entries(_) | SendAction::Empty => true,
        }
    }
}
