//! Leadership follows progress (docs/rules.md, rule 12; docs/adr/0008-degraded-members.md).
//!
//! Elections ignore health and priorities. Afterwards, the leader compares itself with the other
//! voters at each heartbeat, and leaves once one of them has been better for a while:
//!
//! ```text
//!   pending writes and applies, in heartbeat responses ─┐
//!   pings that queue behind the appends ────────────────┼─▶ decision ─▶ wait ─▶ transfer
//!   damage, space, reach, priority and speed ───────────┘                          │ times out,
//!                                                                   step down ◀────┘ no commits
//! ```
//!
//! The [`decision`] only compares. If all voters are equally slow, the leader stays.
//!
//! The wait doubles for two reasons. A transfer blocks proposals, so failed ones back off for their
//! target. And each new leader restarts the clients' leases, so a leadership that circulates would
//! keep the locks of dead clients forever: `TimeoutNow` passes the [`RecentTransfers`] on.

mod decision;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::effect::{Effect, Effects, IgnoreReason, StepDownReason};
use crate::leader::Leader;
use crate::message::{Body, StateStatus};
use crate::raft::Raft;
use crate::replication::{Progress, SendMode};
use crate::role::Role;
use crate::types::{Index, NodeId, Time};

use decision::{Voter, Voters};

/// For how long a voter must be better than a leader that makes progress. A stalled leader waits
/// for one election timeout instead.
const PREFERENCE_WAIT: Duration = Duration::from_secs(5);
/// How many times the wait doubles at most.
const MAX_DOUBLINGS: u32 = 6;
/// Earlier transfers are forgotten if the next reason to leave arises this much later, plus
/// [`QUIET_TIMEOUTS`]. Every lease that a new leader restarts has then had the time to expire
/// (docs/rules.md, rule 6).
const QUIET_PERIOD: Duration = Duration::from_secs(60);
/// The election timeouts that it takes to elect that leader, and to notice that it stalls too.
const QUIET_TIMEOUTS: u32 = 5;
/// A link that carries this many bytes per second is busy, not stalled, however many entries it has
/// queued. The default window then takes four seconds, which is less than a call may wait.
const SUFFICIENT_BANDWIDTH: u32 = 4 << 20;

/// What the caller knows about a voter, beyond its progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fitness {
    /// Whether it usually syncs much more slowly than the others. Its priority and its speed then
    /// do not count.
    pub has_slow_disk: bool,
    /// Whether it has found damage in its data.
    pub is_damaged: bool,
    /// Whether that damage may affect the snapshots that it sends.
    pub is_state_damaged: bool,
    /// Whether its disk will soon be full.
    pub is_low_on_disk: bool,
    /// With how many other voters it exchanges messages.
    pub reached_voters: u32,
    /// The priority that its operator has given it. Higher is better.
    pub priority: u32,
    /// How long it needs to hear from a majority; `None` if that is unknown.
    pub quorum_delay: Option<Duration>,
}

/// For how long a node's unfinished work has made no progress. Each time is zero if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PendingWork {
    /// The oldest write to the log that is not synced.
    pub sync: Duration,
    /// The oldest batch that the state machine has not applied.
    pub apply: Duration,
    /// On a leader, the oldest message that no quorum has received, in steps of half an election
    /// timeout, less the time that the queued entries need. This does not wait for any disk.
    pub delivery: Duration,
}

/// The numbers of automatic transfers since the last quiet period. Each kind delays only itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RecentTransfers {
    /// Because the leader's links stalled.
    pub links: u32,
    /// Because its disk, its state machine or its snapshot did not work.
    pub storage: u32,
    /// Because its disk was nearly full.
    pub space: u32,
    /// Because of reach, priority or speed.
    pub preferences: u32,
}

/// Whether a delay is over four times as long as another, and over 30 ms longer.
pub fn is_much_longer(delay: Duration, other: Duration) -> bool {
    delay > other.saturating_mul(4) && delay - other > Duration::from_millis(30)
}

/// The automatic transfers that delay the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TransferBackoff {
    recent: RecentTransfers,
    expires_at: Time,
}

/// What a leader keeps about a peer, to compare itself with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Standing {
    /// From its last heartbeat response.
    write_time: Duration,
    received: Index,
    /// The highest entry that was pipelined to it in this term.
    pub(crate) sent: Index,
    /// The numbers of the last ping, and of the last one that it has responded to.
    pinged: u64,
    ponged: u64,
    /// For how many ping intervals the open pings may have to queue behind entries.
    queueing_intervals: u64,
    /// Why it would be the better leader, and since when.
    advantage: Option<(StepDownReason, Time)>,
    failed_transfers: TransferBackoff,
}

/// Measuring.
impl Raft {
    /// The age of this node's unfinished work, as of the last event.
    pub fn pending_work(&self) -> PendingWork {
        let age = |since: Option<Time>| since.map_or(Duration::ZERO, |since| self.now.since(since));
        let mut delivery = Duration::ZERO;
        if let Role::Leader(leader) = &self.role {
            let delay = |id| leader.peers.get(&id).map_or(delivery, |peer| self.in_transit(peer));
            let membership = self.membership();
            let suffices = |limit: &Duration| membership.has_quorum(|id| delay(id) <= *limit);
            delivery =
                membership.all_voters().map(delay).filter(suffices).min().unwrap_or_default();
        }

        let sync = age(self.log.writes().oldest_issued_at());
        PendingWork { sync, apply: age(self.apply.busy_since()), delivery }
    }

    /// The status that this node reports to its leader. Its state machine counts as hung sooner than
    /// a leader's, so that the leadership does not move between two slow ones.
    pub(crate) fn state_status(&self) -> StateStatus {
        self.state_status_after(self.apply_timeout() / 2, true)
    }

    /// The time of a write that this node reports to its leader. A slow one counts for a while after
    /// its end, since an equally slow leader may finish the same entries one sync later.
    pub(crate) fn reported_write_time(&self) -> Duration {
        self.log.writes().recent_write_time(self.now, self.config.election_timeout * 4)
    }

    fn state_status_after(&self, apply_timeout: Duration, is_snapshot_needed: bool) -> StateStatus {
        let busy_since = self.apply.busy_since().unwrap_or(Time::NEVER);
        if self.is_apply_paused() && !self.is_installing() {
            StateStatus::AwaitsSnapshot
        } else if self.is_installing() || busy_since.after(apply_timeout) <= self.now {
            StateStatus::StateHangs
        } else if is_snapshot_needed && self.snapshots.are_unreadable() {
            StateStatus::SnapshotUnreadable
        } else {
            StateStatus::Healthy
        }
    }

    pub(crate) fn apply_timeout(&self) -> Duration {
        self.config.apply_timeout.max(self.config.election_timeout * 2)
    }

    /// Whether the disk has finished no write for so long that this node does not campaign.
    pub(crate) fn disk_hangs(&self) -> bool {
        self.pending_work().sync >= self.config.election_timeout * 2
    }

    /// Handles [`Event::Fitness`](crate::Event::Fitness).
    pub(crate) fn on_fitness(&mut self, fitness: BTreeMap<NodeId, Fitness>) {
        if let Role::Leader(leader) = &mut self.role {
            leader.fitness = fitness;
        }
    }

    pub(crate) fn ping_interval(&self) -> Duration {
        self.config.election_timeout / 2
    }

    /// Pings the voters, if that is due. Heartbeats say nothing about the path of the entries: they
    /// are small, and overtake them. Acknowledgements wait for a disk.
    ///
    /// If one link is late, either of its ends may be at fault, and the others may not have carried
    /// a large message yet. Padded pings then find out whether they can.
    pub(crate) fn ping_voters(&mut self, fx: &mut Effects) {
        let interval = self.ping_interval();
        let Role::Leader(leader) = &mut self.role else { return };
        if self.now < leader.ping_at {
            return;
        }
        leader.ping_at = self.now.after(interval);

        let Role::Leader(leader) = &self.role else { return };
        let is_in_doubt = self.voters(leader).has_late_link();
        let voters: Vec<NodeId> = self.membership().all_voters().collect();
        for id in voters {
            let Some((_, Progress { standing, mode, .. })) = self.peer(id) else { continue };
            let is_padded = is_in_doubt && standing.ponged == standing.pinged;
            standing.record_ping(queueing_intervals(mode, interval));
            let ping = Body::Ping { number: standing.pinged, sent: standing.sent, is_padded };
            self.send(id, ping, fx);
        }
    }

    /// Responds to a ping, unless the network has lost entries that were sent before it.
    pub(crate) fn on_ping(
        &mut self,
        from: NodeId,
        number: u64,
        sent: Index,
        is_padded: bool,
        fx: &mut Effects,
    ) {
        let has_all = self.follower().is_some_and(|follower| follower.verified >= sent);
        if has_all || self.is_backlogged() {
            self.send(from, Body::Pong { number, is_padded }, fx);
        }
    }

    /// Handles the response to a ping.
    pub(crate) fn on_pong(&mut self, from: NodeId, number: u64, fx: &mut Effects) {
        match self.peer(from) {
            Some((_, Progress { standing, .. })) if number <= standing.pinged => {
                standing.ponged = standing.ponged.max(number);
            }
            _ => self.ignore(from, IgnoreReason::Stale, fx),
        }
    }

    /// The age of the oldest ping without a response, less its time behind entries. Counting pings
    /// instead of reading the clock leaves out the time for which this process was paused.
    fn in_transit(&self, peer: &Progress) -> Duration {
        let later_pings = (peer.standing.pinged - peer.standing.ponged).saturating_sub(1);
        let intervals = later_pings.saturating_sub(peer.standing.queueing_intervals);
        self.ping_interval().saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX))
    }

    /// The figures of this leader, and of the voters that respond to it.
    fn voters(&self, leader: &Leader) -> Voters<'_> {
        let timeout = self.config.election_timeout;
        let first = self.log.summary().first_index();
        let membership = self.membership();

        let mut peers = Vec::new();
        for (&id, peer) in &leader.peers {
            let responds = membership.is_voter(id) && self.now < peer.contact.after(timeout);
            let Some(state_status) = peer.state_status.filter(|_| responds) else { continue };
            peers.push(Voter {
                id,
                in_transit: self.in_transit(peer),
                write_time: peer.standing.write_time,
                state_status,
                needs_snapshot: peer.needs_snapshot(first),
                received: peer.standing.received,
                applied: peer.applied,
                fitness: leader.fitness.get(&id).copied(),
            });
        }

        let needs_snapshot = |peer: &Progress| {
            peer.removal.is_none()
                && (peer.needs_snapshot(first) || peer.repair.needs_snapshot.is_some())
        };
        // The wait before the transfer is a part of the apply timeout.
        let apply_timeout = self.apply_timeout() - timeout;
        let own = Voter {
            id: self.config.id,
            in_transit: Duration::ZERO,
            write_time: self.log.writes().recent_write_time(self.now, Duration::ZERO),
            state_status: self
                .state_status_after(apply_timeout, leader.peers.values().any(needs_snapshot)),
            needs_snapshot: false,
            received: self.log.last_index(),
            applied: self.apply.busy_up_to(),
            fitness: leader.fitness.get(&self.config.id).copied(),
        };
        Voters { config: &self.config, membership, leader: own, peers }
    }
}

/// Leaving.
impl Raft {
    /// Starts a transfer to the best voter that has been better than this leader for long enough.
    pub(crate) fn transfer_if_due(&mut self, fx: &mut Effects) {
        let better = self.better_voters();
        let Role::Leader(leader) = &mut self.role else { return };
        for (id, peer) in &mut leader.peers {
            let reason = better.iter().find(|(other, _)| other == id).map(|(_, reason)| *reason);
            if peer.standing.advantage.map(|(earlier, _)| earlier) != reason {
                peer.standing.advantage = reason.map(|reason| (reason, self.now));
            }
        }

        if self.transfer.is_none()
            && let Some((to, reason, since)) = better.iter().find_map(|(id, _)| self.due(*id))
        {
            self.transfer_backoff.recent = self.transfer_backoff.recent_at(since);
            self.begin_transfer(None, to, reason, fx);
        }
    }

    /// Handles an automatic transfer that has timed out. If the commits are stalled too, the leader
    /// steps down. Its last entries are then replaced, and their clients can safely send them again.
    pub(crate) fn on_transfer_failed(
        &mut self,
        to: NodeId,
        reason: StepDownReason,
        fx: &mut Effects,
    ) {
        let now = self.now;
        let expires_at = self.end_of_quiet_period();
        let Some((_, Progress { standing, .. })) = self.peer(to) else { return };
        let since = standing.advantage.take().map_or(now, |(_, since)| since);
        let failed = standing.failed_transfers.recent_at(since).and_one_for(reason);
        standing.failed_transfers.record(failed, expires_at);
        fx.push(Effect::TransferFailed { to, reason });

        let stalls_commits = match reason {
            StepDownReason::LinksStalled => true,
            StepDownReason::DiskHangs => self.commit < self.log.last_index(),
            _ => false,
        };
        let successor = self.better_voters().into_iter().find(|(_, current)| *current == reason);
        if stalls_commits && let Some((successor, _)) = successor {
            self.send_timeout_now(successor, reason, fx);
            self.step_down(reason, fx);
            // The others go first. But this node may have the only log that can win.
            self.set_election_timer(self.config.election_timeout * 3);
        }
    }

    /// Tells a voter to campaign, and counts the transfer if it is automatic.
    pub(crate) fn send_timeout_now(
        &mut self,
        to: NodeId,
        reason: StepDownReason,
        fx: &mut Effects,
    ) {
        let recent = self.transfer_backoff.recent.and_one_for(reason);
        self.transfer_backoff.record(recent, self.end_of_quiet_period());
        self.send(to, Body::TimeoutNow { recent }, fx);
    }

    /// Until when a transfer that happens now delays the next one.
    pub(crate) fn end_of_quiet_period(&self) -> Time {
        self.now.after(QUIET_PERIOD + self.config.election_timeout * QUIET_TIMEOUTS)
    }

    fn better_voters(&self) -> Vec<(NodeId, StepDownReason)> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        self.voters(leader).better_than_leader()
    }

    /// The peer with its advantage and the time at which that arose, if the wait is over.
    fn due(&self, id: NodeId) -> Option<(NodeId, StepDownReason, Time)> {
        let Role::Leader(leader) = &self.role else { return None };
        let peer = leader.peers.get(&id)?;
        let (reason, since) = peer.standing.advantage?;

        let mut doublings = *self.transfer_backoff.recent_at(since).count_of(reason)?;
        // There are no commits that a failed transfer could hold up.
        if reason != StepDownReason::LinksStalled {
            let failed = *peer.standing.failed_transfers.recent_at(since).count_of(reason)?;
            doublings = doublings.saturating_add(failed);
        }

        let is_caught_up = matches!(peer.mode, SendMode::Replicate(_))
            && peer.next > self.log.last_index()
            && self.in_transit(peer) < self.config.election_timeout;
        let wait = if is_stall(reason) { self.config.election_timeout } else { PREFERENCE_WAIT };
        let is_over = since.after(wait * (1 << doublings.min(MAX_DOUBLINGS))) <= self.now;
        (is_over && (is_caught_up || is_stall(reason))).then_some((id, reason, since))
    }
}

impl Standing {
    /// Records the figures of a heartbeat response.
    pub(crate) fn update(&mut self, received: Index, write_time: Duration) {
        self.received = received;
        self.write_time = write_time;
    }

    /// The longest queue counts while any ping is open, since an old one has waited through it.
    fn record_ping(&mut self, queueing_intervals: u64) {
        if self.ponged == self.pinged {
            self.queueing_intervals = 0;
        }
        self.queueing_intervals = self.queueing_intervals.max(queueing_intervals);
        self.pinged += 1;
    }
}

impl TransferBackoff {
    /// Records the counts of a transfer. One that an operator requested has none.
    pub(crate) fn record(&mut self, recent: RecentTransfers, expires_at: Time) {
        if recent != RecentTransfers::default() {
            *self = TransferBackoff { recent, expires_at };
        }
    }

    /// The transfers that count for a reason which arose at this time.
    fn recent_at(&self, time: Time) -> RecentTransfers {
        if time < self.expires_at { self.recent } else { RecentTransfers::default() }
    }
}

impl RecentTransfers {
    /// The counts after one more transfer; none at all if it is not automatic.
    fn and_one_for(mut self, reason: StepDownReason) -> RecentTransfers {
        let Some(count) = self.count_of(reason) else { return RecentTransfers::default() };
        *count = count.saturating_add(1);
        self
    }

    /// `None` if this is no reason for an automatic transfer.
    fn count_of(&mut self, reason: StepDownReason) -> Option<&mut u32> {
        match reason {
            StepDownReason::LinksStalled => Some(&mut self.links),
            _ if is_stall(reason) => Some(&mut self.storage),
            StepDownReason::LowOnDisk => Some(&mut self.space),
            StepDownReason::ReachesFewer
            | StepDownReason::LowerPriority
            | StepDownReason::Slower => Some(&mut self.preferences),
            _ => None,
        }
    }
}

/// How many whole intervals the entries in flight take at [`SUFFICIENT_BANDWIDTH`].
fn queueing_intervals(mode: &SendMode, interval: Duration) -> u64 {
    let SendMode::Replicate(inflight) = mode else { return 0 };
    let time = Duration::from_secs(inflight.bytes) / SUFFICIENT_BANDWIDTH;
    time.div_duration_f64(interval) as u64
}

fn is_stall(reason: StepDownReason) -> bool {
    matches!(
        reason,
        StepDownReason::LinksStalled
            | StepDownReason::DiskHangs
            | StepDownReason::StateHangs
            | StepDownReason::SnapshotUnreadable
            | StepDownReason::Damaged
    )
}
