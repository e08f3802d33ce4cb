//! Decides when a leader hands over by itself (docs/adr/0008-sick-members.md).
//!
//! Elections ignore priorities and health, so they are as fast and as safe as without them.
//! Afterwards the leader hands over to a voter that is caught up, has room and has no slow disk, once
//! one of the [reasons](Reason) has held for a while.
//!
//! Each new leader restarts the leases, so a leadership that circulates would keep the locks of dead
//! clients forever. Therefore each transfer doubles that while, on all members.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use balsa_raft_core::{Index, NodeId, PeerState, RoleName, Status};
use balsa_raft_net::{Health, RecentTransfers};

use crate::diagnosis::{is_much_longer, median};

/// The time between two calls of [`LeaderTransferPolicy::check`].
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For how many checks in a row a member must be better before the first transfer.
const FIRST_CHECKS: u32 = 5;
/// How many times that number doubles at most.
const MAX_DOUBLINGS: u32 = 6;
/// Earlier transfers are forgotten after this many checks without one.
const QUIET_CHECKS: u32 = 2 * (FIRST_CHECKS << MAX_DOUBLINGS);

/// A member that is connected, or this node.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The priority that its operator has given it.
    pub priority: u32,
    /// Its last report.
    pub health: Health,
}

/// Why another member should lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The leader is short of space, and will fail if the writes go on.
    Space,
    /// The member has a higher priority.
    Priority,
    /// The member has the same priority, and hears from a majority much sooner.
    Speed,
}

/// Decides when to hand over. Call [`LeaderTransferPolicy::check`] at each interval, whatever the node's role.
#[derive(Debug)]
pub struct LeaderTransferPolicy {
    /// Whether [`Reason::Speed`] counts.
    follows_speed: bool,
    /// For how many checks in a row each member has been better than this leader.
    streaks: BTreeMap<NodeId, u32>,
    /// The commit index at the last check.
    commit: Index,
    recent: RecentTransfers,
}

impl LeaderTransferPolicy {
    /// A node that knows of no transfer yet.
    pub fn new(follows_speed: bool) -> LeaderTransferPolicy {
        let recent = RecentTransfers::default();
        LeaderTransferPolicy {
            follows_speed,
            streaks: BTreeMap::new(),
            commit: Index::ZERO,
            recent,
        }
    }

    /// The transfers that this node knows of, for its own report.
    pub fn recent(&self) -> RecentTransfers {
        self.recent
    }

    /// Returns the member to which the leadership should be transferred now.
    pub fn check(
        &mut self,
        status: &Status,
        members: &BTreeMap<NodeId, Member>,
    ) -> Option<(NodeId, Reason)> {
        self.update_recent(members);
        let earlier_commit = std::mem::replace(&mut self.commit, status.commit);
        let earlier_streaks = std::mem::take(&mut self.streaks);
        let leader = members.get(&status.id).filter(|_| status.role == RoleName::Leader)?;

        let required = FIRST_CHECKS << self.recent.count.min(MAX_DOUBLINGS);
        let usual_sync = usual_sync_delay(status, members);
        let mut due = Vec::new();
        for peer in &status.peers {
            let Some(member) = members.get(&peer.id) else { continue };
            let is_fit = status.membership.voters.contains(&peer.id)
                && (peer.silent_timeouts, peer.state) == (0, PeerState::Replicate)
                && peer.matched >= earlier_commit
                && !member.health.is_low_on_disk
                && !is_much_longer(member.health.sync_delay, usual_sync);
            let Some(reason) = self.reason(leader, member).filter(|_| is_fit) else { continue };

            let streak = earlier_streaks.get(&peer.id).map_or(1, |streak| streak + 1);
            self.streaks.insert(peer.id, streak);
            if streak >= required {
                due.push((peer.id, member, reason));
            }
        }

        let (id, _, reason) = due.into_iter().max_by_key(|(id, member, _)| {
            (member.priority, Reverse(member.health.quorum_delay), Reverse(*id))
        })?;
        self.streaks.clear();
        self.recent =
            RecentTransfers { count: self.recent.count.saturating_add(1), age_seconds: 0 };
        Some((id, reason))
    }

    fn reason(&self, leader: &Member, member: &Member) -> Option<Reason> {
        // Equal disks fill up at slightly different times. Once the writes have stopped, the leader
        // is in no danger.
        if leader.health.is_low_on_disk && leader.health.disk_pressure.is_none() {
            return Some(Reason::Space);
        }
        if member.priority != leader.priority {
            return (member.priority > leader.priority).then_some(Reason::Priority);
        }
        let is_slow = is_much_longer(leader.health.quorum_delay, member.health.quorum_delay);
        (self.follows_speed && is_slow).then_some(Reason::Speed)
    }

    /// Learns of the transfers of earlier leaders, and forgets those before a quiet period.
    fn update_recent(&mut self, members: &BTreeMap<NodeId, Member>) {
        let reported = members.values().map(|member| member.health.transfers);
        // Of equal counts, this node's own comes last and wins. Otherwise two members could keep
        // adopting each other's earlier age.
        let known = reported.chain([self.recent]).map(|recent| RecentTransfers {
            age_seconds: recent.age_seconds.saturating_add(1),
            ..recent
        });
        let current = known.filter(|recent| recent.age_seconds <= QUIET_CHECKS);
        self.recent = current.max_by_key(|recent| recent.count).unwrap_or_default();
    }
}

/// The time within which a majority of the voters writes to its log.
fn usual_sync_delay(status: &Status, members: &BTreeMap<NodeId, Member>) -> Option<Duration> {
    let voters = status.membership.voters.iter();
    median(voters.filter_map(|id| members.get(id)?.health.sync_delay))
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Space => "this member's disk is nearly full",
            Reason::Priority => "the other member has a higher priority",
            Reason::Speed => "the other member hears from a majority much sooner",
        })
    }
}
