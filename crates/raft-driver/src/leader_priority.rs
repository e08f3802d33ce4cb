//! Moves the leadership to the member with the highest priority.
//!
//! Elections ignore priorities, so they are as fast and as safe as without them. Afterwards the
//! leader hands over to a better member, once that member has been healthy and caught up for a
//! while. Each handover doubles that time, so a member that keeps losing the leadership gets it
//! less and less often.

use std::cmp::Reverse;

use balsa_raft_core::{Index, NodeId, PeerState, RoleName, Status};

/// For how many checks in a row a member must be fit before the first handover.
const FIT_CHECKS: u32 = 5;
/// The backoff is at most this many checks, and is forgotten after twice as many without a
/// handover.
const MAX_FIT_CHECKS: u32 = 320;

/// Decides when to hand over. Call [`LeaderPriority::check`] once per election timeout, whatever
/// the node's role.
#[derive(Debug)]
pub struct LeaderPriority {
    /// The best fit member at the last check, and for how many checks in a row it has been that.
    candidate: Option<(NodeId, u32)>,
    /// The commit index at the last check.
    commit: Index,
    required_checks: u32,
    checks_since_handover: u32,
}

impl Default for LeaderPriority {
    fn default() -> LeaderPriority {
        LeaderPriority {
            candidate: None,
            commit: Index::ZERO,
            required_checks: FIT_CHECKS,
            checks_since_handover: 0,
        }
    }
}

impl LeaderPriority {
    /// Returns the member to which the leadership should be transferred now. `priority` is `None`
    /// for a member that is not connected.
    pub fn check(
        &mut self,
        status: &Status,
        priority: impl Fn(NodeId) -> Option<u32>,
    ) -> Option<NodeId> {
        self.checks_since_handover = self.checks_since_handover.saturating_add(1);
        if self.checks_since_handover > 2 * MAX_FIT_CHECKS {
            self.required_checks = FIT_CHECKS;
        }

        let earlier_commit = std::mem::replace(&mut self.commit, status.commit);
        let previous = self.candidate.take();
        let fit = status.peers.iter().filter(|peer| {
            status.role == RoleName::Leader
                && status.membership.voters.contains(&peer.id)
                && (peer.silent_timeouts, peer.state) == (0, PeerState::Replicate)
                && peer.matched >= earlier_commit
                && priority(peer.id) > priority(status.id)
        });

        let best = fit.map(|peer| peer.id).max_by_key(|id| (priority(*id), Reverse(*id)))?;
        let checks = previous.filter(|(id, _)| *id == best).map_or(0, |(_, checks)| checks) + 1;
        if checks < self.required_checks {
            self.candidate = Some((best, checks));
            return None;
        }

        self.required_checks = (2 * self.required_checks).min(MAX_FIT_CHECKS);
        self.checks_since_handover = 0;
        Some(best)
    }
}
