//! Log retention for members that are catching up from a snapshot.
//!
//! A member that installs a snapshot needs the entries after that snapshot. During the
//! installation, clients keep writing, and the other nodes take newer snapshots. If they purged
//! their logs up to the newer snapshots, the member would need one snapshot after another. The
//! leader therefore retains the entries until the member has them:
//!
//! ```text
//!   log        ────────────────────────────────────────────────▶ last
//!   snapshots       │ being installed by n3      │ newest
//!   kept             ├───────────────────────────────────────▶
//! ```
//!
//! Heartbeats carry the first index that is needed. Followers retain the same entries, since any of
//! them may be the next leader. Retention has three limits:
//!
//! - At most [`Limits::catch_up_bytes`](crate::Limits::catch_up_bytes) are retained.
//! - Nothing is retained for a member that has been silent for a long time.
//! - For a read replica, only the leader retains entries, and only while it can spare the disk
//!   space.
//!
//! A member has caught up once it lags by no more than
//! [`Limits::trailing_bytes`](crate::Limits::trailing_bytes), the tail of the log that a purge
//! leaves anyway. Having the newest snapshot is not enough, because the log may be purged again
//! before the member has received the entries after that snapshot.

use std::time::Duration;

use crate::effect::{Effect, Effects};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId};

use super::{Progress, SendMode};

/// A peer that has been silent for this many election timeouts is considered away, and the log is
/// no longer retained for it. The limit is long enough for a restart.
const AWAY_TIMEOUTS: u32 = 30;

/// How long the leader retains log entries for a silent peer, if that peer has acknowledged entries
/// in this term. All other peers, and all read replicas, get the shorter [`AWAY_TIMEOUTS`].
///
/// The timeout is long because a peer may restart while it is installing a snapshot. It then stays
/// silent until it has finished the installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl Raft {
    /// The lowest index that must stay in the log for members that are catching up. A follower
    /// learns this index from the leader's heartbeats.
    pub(crate) fn keep_log_from(&self) -> Option<Index> {
        match self.role {
            Role::Leader(_) => self.catching_up().map(|(_, needed)| needed).min(),
            _ => self.snapshots.keep_log_from,
        }
    }

    /// Lets a new leader continue to retain entries for a member that is catching up. The previous
    /// leader's heartbeats said whether there is such a member, but not which one. So if there is
    /// one, all peers are marked as catching up at first.
    pub(crate) fn assume_catching_up(&mut self) {
        let was_any_catching_up = self.snapshots.keep_log_from.is_some();
        if let Role::Leader(leader) = &mut self.role {
            leader.peers.values_mut().for_each(|peer| peer.is_catching_up = was_any_catching_up);
        }
    }

    /// Stops retaining log entries for read replicas that are catching up. Retention resumes for a
    /// replica when it is sent another snapshot.
    pub(crate) fn on_no_space_for_replicas(&mut self, fx: &mut Effects) {
        let Role::Leader(leader) = &mut self.role else { return };
        for replica in leader.peers.values_mut().filter(|peer| peer.is_read_replica) {
            replica.is_catching_up = false;
        }
        self.purge_kept_entries(fx);
    }

    /// Stops retaining entries for a peer if its `applied` index shows that it has caught up.
    pub(crate) fn note_caught_up(&mut self, from: NodeId, applied: Index) {
        let summary = self.log.summary();
        let tail = self.config.limits.trailing_bytes;
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&from)
            && peer.is_catching_up
        {
            peer.is_catching_up = applied < summary.before_last_bytes(tail);
        }
    }

    /// Reports the members that will need another snapshot when the log is purged up to `end`.
    pub(crate) fn report_needed_snapshots(&self, end: Index, fx: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        // While the leader probes, the last matching entry is not known.
        let is_match_known = |id: &NodeId| !matches!(leader.peers[id].mode, SendMode::Probe { .. });
        let losing = self.catching_up().filter(|(id, needed)| *needed <= end && is_match_known(id));
        losing.for_each(|(id, _)| fx.push(Effect::NeedsAnotherSnapshot(id)));
    }

    /// The members that are catching up, each with the first entry that it may need. Members that
    /// have been silent for too long are left out.
    pub(super) fn catching_up(&self) -> impl Iterator<Item = (NodeId, Index)> {
        let retains = self.config.limits.catch_up_bytes > 0;
        planted!(KeepsNothingForSnapshots, let retains = false);

        let peers = match &self.role {
            Role::Leader(leader) if retains => Some(&leader.peers),
            _ => None,
        };

        let away = self.config.election_timeout * AWAY_TIMEOUTS;
        let is_not_away = move |peer: &Progress| {
            // A new leader retains the log for all peers. A peer that has not acknowledged anything
            // to this leader may have been down for days, so it gets the shorter timeout.
            let has_responded = peer.matched > Index::ZERO;
            let timeout = if has_responded && !peer.is_read_replica {
                away.max(INSTALL_TIMEOUT)
            } else {
                away
            };
            peer.removal.is_none() && peer.contact.after(timeout) > self.now
        };

        let first = self.log.summary().first_index();
        let catching_up = peers
            .into_iter()
            .flatten()
            .filter(move |(_, peer)| peer.is_catching_up && is_not_away(peer));
        catching_up.filter_map(move |(id, peer)| Some((*id, peer.needs_from(first)?)))
    }
}
