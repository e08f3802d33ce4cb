//! The end of each fuzz run: after all faults have ended, the cluster must become stable.

use std::time::Duration;

use balsa_raft_core::{Change, Event, LeaveMode, Membership, NodeId, PeerState, RoleName, Status};

use super::FuzzRun;
use crate::cluster::Outcome;

/// The cluster is checked at this interval, and must be stable within [`MAX_CHECKS`] checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CHECKS: usize = 200;
/// After this long without faults, earlier events have no further effect, including false reports
/// of exited processes.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// After [`SETTLE_TIME`], no member may request votes for this long.
const QUIET_TIME: Duration = Duration::from_secs(6);

impl FuzzRun {
    /// Stops all faults, keeps sending requests, and waits until all members have the same log and
    /// every request has a response. The cluster must then stay stable.
    pub(super) fn become_stable(&mut self) -> Outcome {
        self.heal()?;
        let mut missing = String::new();
        for _ in 0..MAX_CHECKS {
            self.end_stopped()?;
            let end = self.cluster.now.after(CHECK_INTERVAL);
            self.cluster.elapse_until(end)?;
            self.record_output();
            let Some(leader) = self.leader() else {
                missing = "there is no leader".to_owned();
                continue;
            };
            if leader.membership.is_joint() && leader.membership.leave == LeaveMode::Explicit {
                let id = leader.id;
                let ticket = self.ticket(leader.id);
                let change = Change::LeaveJoint;
                self.cluster.step(id, Event::ChangeMembership { ticket, change })?;
                missing = format!("{id} leads in a joint phase");
                continue;
            }
            self.send_requests(&leader)?;
            self.record_output();
            missing = match self.missing_for_stability() {
                None => return self.stay_stable(&leader.membership),
                Some(what) => what,
            };
        }
        Err(format!("the cluster does not become stable: {missing}"))
    }

    /// Checks that no member requests votes any more. (A removed node may keep trying if it was
    /// down or partitioned during its removal.)
    fn stay_stable(&mut self, membership: &Membership) -> Outcome {
        let end = self.cluster.now.after(SETTLE_TIME);
        self.cluster.elapse_until(end)?;
        self.record_output();
        let end = self.cluster.now.after(QUIET_TIME);
        self.cluster.elapse_until(end)?;
        let text = self.cluster.take_output();
        let asks_for_votes = |line: &&str| {
            let is_request = line.contains(" PreVote ") || line.contains(" Vote ");
            let of_member = |id: &NodeId| line.starts_with(&format!("    Send {id}→"));
            is_request && membership.members.keys().any(of_member)
        };
        match text.lines().find(asks_for_votes) {
            Some(line) => Err(format!("the cluster does not stay stable: {line}\n{text}")),
            None => Ok(()),
        }
    }

    /// Sends a proposal to the leader and reads to all running members, and advances the time.
    fn send_requests(&mut self, leader: &Status) -> Outcome {
        self.propose(leader.id, 1)?;
        for id in leader.membership.members.keys() {
            if self.cluster.nodes[id].raft.is_some() {
                self.read(*id)?;
            }
        }
        let end = self.cluster.now.after(CHECK_INTERVAL);
        self.cluster.elapse_until(end)
    }

    /// The leader of the latest term.
    fn leader(&self) -> Option<Status> {
        let all = self.cluster.nodes.values().filter_map(|node| node.status());
        let leading = all.filter(|status| status.role == RoleName::Leader);
        leading.max_by_key(|status| status.hard_state.term)
    }

    /// Why the cluster is not stable yet; `None` if it is.
    fn missing_for_stability(&self) -> Option<String> {
        let Some(leader) = self.leader() else { return Some("there is no leader".to_owned()) };
        if leader.commit < leader.last.index || leader.applied < leader.commit {
            return Some(format!("{} has not committed or applied all: {leader:?}", leader.id));
        }
        let mut others = leader.membership.members.keys().filter(|id| **id != leader.id);
        if let Some(id) = others.find(|id| !self.has_caught_up(**id, &leader)) {
            let found = self.cluster.nodes[id].status();
            return Some(format!("{id} differs from its leader: {found:?}, {leader:?}"));
        }
        let pending = self.requests.iter().find(|(ticket, id, boots)| {
            let node = &self.cluster.nodes[id];
            let is_same_process = node.raft.is_some() && node.boots == *boots;
            is_same_process && !self.cluster.has_response(*ticket)
        });
        pending.map(|(ticket, id, _)| format!("{ticket} at {id} never got a response"))
    }

    /// Whether a member has the whole log and has applied it, and its leader knows that.
    fn has_caught_up(&self, id: NodeId, leader: &Status) -> bool {
        let leader_knows = leader.peers.iter().any(|peer| {
            peer.id == id && peer.matched == leader.last.index && peer.state == PeerState::Replicate
        });
        let status = self.cluster.nodes[&id].status();
        leader_knows
            && status.is_some_and(|status| {
                let state = (status.last, status.applied, status.leader);
                state == (leader.last, leader.applied, Some(leader.id))
            })
    }
}
