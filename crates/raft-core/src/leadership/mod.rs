//! Automatic leadership transfer: a stalled or degraded leader hands over to a better voter
//! (docs/rules.md, rule 12; docs/adr/0008-degraded-members.md).
//!
//! Elections ignore health and priorities. Instead, the elected leader compares itself with the
//! other voters at each heartbeat. It transfers leadership once one of them has been better for a
//! while:
//!
//! ```text
//!   pending writes and applies, in heartbeat responses ─┐
//!   pings that queue behind the appends ────────────────┼─▶ decision ─▶ wait ─▶ transfer
//!   damage, space, reach, priority and speed ───────────┘                          │ times out,
//!                                                                   step down ◀────┘ no commits
//! ```
//!
//! The [`decision`] compares the voters with each other, not with a fixed limit. If all voters are
//! equally slow, the leader stays.
//!
//! The wait before a transfer is one election timeout if the leader is stalled or damaged, and 5 s
//! otherwise. A leader that reaches fewer voters waits for the longer of the two. The wait doubles,
//! up to six times, in two cases:
//!
//! - A transfer to the same voter has timed out. Proposals are blocked during a transfer, so failed
//!   attempts must back off.
//! - Leadership has recently moved for the same kind of reason. Each new leader restarts the
//!   clients' leases, so if leadership kept moving, the locks of dead clients would never expire.
//!   `TimeoutNow` passes the number of [`RecentTransfers`] on to the next leader.
//!
//! For example, if every new leader turns out to have a much higher latency than another voter, the
//! first leader waits for 5 s, the second for 10 s, and the third for 20 s.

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

/// How long a voter must be better than the leader before leadership is transferred to it. The
/// module's documentation lists the cases in which the wait depends on the election timeout.
const PREFERENCE_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of times that the wait before a transfer doubles.
const MAX_DOUBLINGS: u32 = 6;
/// How long the cluster must go without needing an automatic transfer before the backoff between
/// transfers is reset. [`QUIET_TIMEOUTS`] election timeouts are added to this period.
///
/// A new leader restarts the TTL of every client lease. The period gives the leases of dead clients
/// time to expire before the next transfer (docs/rules.md, rule 6).
const QUIET_PERIOD: Duration = Duration::from_secs(60);
/// How many election timeouts are added to [`QUIET_PERIOD`]. They allow time to elect a new leader,
/// and to notice if the new leader stalls too.
const QUIET_TIMEOUTS: u32 = 5;
/// The minimum bandwidth of a healthy link, in bytes per second. A slower link counts as stalled.
///
/// A ping queues behind the entries in flight, so it is slow on a busy link too. The leader
/// therefore discounts the time that those entries need at this bandwidth. For example, behind a
/// full default window of 16 MiB, a ping may take four extra seconds. That is still less than the
/// five seconds after which a client's call times out.
const SUFFICIENT_BANDWIDTH: u32 = 4 << 20;

/// The health, priority and latency of a voter, as reported by the caller. A leader uses them to
/// decide whether another voter would lead better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fitness {
    /// Whether the voter's disk usually syncs much more slowly than those of the other voters. Such
    /// a voter is not made the leader merely because it has a higher priority or a lower latency.
    pub has_slow_disk: bool,
    /// Whether the voter has found damage in its data.
    pub is_damaged: bool,
    /// Whether the voter has found damage that may affect the snapshots that it sends.
    pub is_state_damaged: bool,
    /// Whether the voter's disk will soon be full.
    pub is_low_on_disk: bool,
    /// The number of other voters with which this voter exchanges messages.
    pub reached_voters: u32,
    /// The priority that the operator has given the voter. A higher priority is preferred as the
    /// leader.
    pub priority: u32,
    /// How long it takes the voter to get responses from a majority; `None` if unknown.
    pub quorum_delay: Option<Duration>,
}

/// How long a node has been waiting for its disk, its state machine and the network. A field is
/// zero if the node is not waiting for that component.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PendingWork {
    /// How long the disk has been busy with the oldest write to the log that is not synced yet.
    pub sync: Duration,
    /// How long the state machine has been busy with the oldest batch that is not applied yet.
    pub apply: Duration,
    /// On a leader, how long the oldest ping has gone without responses from a quorum.
    ///
    /// This measures only the network, since a ping waits for no disk. The value grows in steps of
    /// half an election timeout. It excludes the time that the ping is expected to queue behind
    /// entries.
    pub delivery: Duration,
}

/// The number of recent automatic leadership transfers, grouped by their cause.
///
/// Each transfer doubles the wait before the next transfer in the same group. The counts are reset
/// once no transfer has been needed for about a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RecentTransfers {
    /// Transfers because the leader's links stalled.
    pub links: u32,
    /// Transfers because the leader's disk or state machine hung, or its data was damaged or
    /// unreadable.
    pub storage: u32,
    /// Transfers because the leader's disk was nearly full.
    pub space: u32,
    /// Transfers to a voter that reached more voters, had a higher priority, or had a lower
    /// latency.
    pub preferences: u32,
}

/// Whether `delay` is more than four times `other`, and also exceeds `other` by more than 30 ms.
pub fn is_much_longer(delay: Duration, other: Duration) -> bool {
    delay > other.saturating_mul(4) && delay - other > Duration::from_millis(30)
}

/// The backoff between automatic leadership transfers: the number of recent transfers, and the time
/// at which that number is reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TransferBackoff {
    recent: RecentTransfers,
    expires_at: Time,
}

/// What a leader tracks about a peer to decide whether the peer would lead better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Standing {
    /// How long a write to the peer's log takes, according to its last heartbeat response.
    write_time: Duration,
    received: Index,
    /// The highest entry that was pipelined to the peer in this term.
    pub(crate) sent: Index,
    /// The sequence number of the last ping that was sent to the peer. `ponged` is the sequence
    /// number of the last ping that the peer has answered.
    pinged: u64,
    ponged: u64,
    /// How long the unanswered pings are expected to be queued behind entries, in ping intervals.
    queueing_intervals: u64,
    /// Why the peer would be the better leader, and since when.
    advantage: Option<(StepDownReason, Time)>,
    failed_transfers: TransferBackoff,
}

/// Measuring the progress of this node and its peers.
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

    /// The status of the state machine that this node reports to its leader.
    ///
    /// A follower reports its state machine as hung after only half the apply timeout. If the
    /// leader and a follower are equally slow, the follower has thus already reported a hang when
    /// the leader notices its own, and leadership does not move.
    pub(crate) fn state_status(&self) -> StateStatus {
        self.state_status_after(self.apply_timeout() / 2, true)
    }

    /// The duration of a log write that this node reports to its leader.
    ///
    /// A slow write is still reported for four election timeouts after it has finished. Suppose
    /// that the leader's disk is equally slow, and is still syncing the same entries. If this node
    /// reported zero as soon as it was idle, the leader would wrongly conclude that this node is
    /// faster.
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

    /// Whether the disk appears to hang, because no write has finished for a long time. A node with
    /// a hung disk does not campaign.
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

    /// Pings the voters if pings are due.
    ///
    /// Pings measure the delay of the connection that carries the entries. Heartbeats are not
    /// suitable for this, because they overtake the entries. Append acknowledgements are not
    /// suitable either, because their delay includes the follower's fsync.
    ///
    /// If the link to one voter is stalled, the fault may be at either end. The links to the other
    /// voters may look healthy only because they have not carried a large message yet. The leader
    /// then pads its pings, to find out whether those links can carry large messages.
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

    /// Responds to a ping if this node has received all entries that the leader sent before the
    /// ping.
    ///
    /// A backlogged node responds even if entries are missing. It drops appends on purpose, so the
    /// missing entries do not mean that the link is stalled.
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

    /// How long the oldest unanswered ping to the peer has been outstanding. The time that the ping
    /// is expected to spend queued behind entries is subtracted.
    ///
    /// The time is computed by counting the pings that were sent since, not by reading the clock. A
    /// pause of this process therefore does not make the link look slow.
    fn in_transit(&self, peer: &Progress) -> Duration {
        let later_pings = (peer.standing.pinged - peer.standing.ponged).saturating_sub(1);
        let intervals = later_pings.saturating_sub(peer.standing.queueing_intervals);
        self.ping_interval().saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX))
    }

    /// Collects the input of the [`decision`]: the measurements of this leader, and of the voters
    /// that respond to it.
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
        // The leader waits for one election timeout between noticing a hang and starting the
        // transfer. Subtract that wait, so that the transfer starts after the apply timeout.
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

/// Transferring leadership to a better voter.
impl Raft {
    /// Starts a leadership transfer if some voter has been fitter to lead than this node for long
    /// enough. If several voters qualify, the best one is chosen.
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

    /// Handles an automatic transfer that has timed out.
    ///
    /// If the leader is also unable to commit entries, it tells the best voter to campaign and
    /// steps down without waiting. The next leader then overwrites the entries that this node never
    /// replicated. The clients that proposed those entries learn that they failed, and can safely
    /// retry.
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
            // Give the other voters time to campaign first. This node must still campaign
            // eventually, since its log may be the only one that can win an election.
            self.set_election_timer(self.config.election_timeout * 3);
        }
    }

    /// Tells a voter to campaign. An automatic transfer is also added to the count of recent
    /// transfers.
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

    /// When the backoff between transfers would be reset if a transfer happened now.
    pub(crate) fn end_of_quiet_period(&self) -> Time {
        self.now.after(QUIET_PERIOD + self.config.election_timeout * QUIET_TIMEOUTS)
    }

    fn better_voters(&self) -> Vec<(NodeId, StepDownReason)> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        self.voters(leader).better_than_leader()
    }

    /// Checks whether the peer has been fitter to lead than this node for long enough to start a
    /// transfer. If so, returns the peer, the reason, and the time at which the peer became fitter.
    fn due(&self, id: NodeId) -> Option<(NodeId, StepDownReason, Time)> {
        let Role::Leader(leader) = &self.role else { return None };
        let peer = leader.peers.get(&id)?;
        let (reason, since) = peer.standing.advantage?;

        let mut doublings = *self.transfer_backoff.recent_at(since).count_of(reason)?;
        // Failed transfers lengthen the wait because each attempt blocks proposals. With stalled
        // links nothing commits anyway, so another attempt costs nothing.
        if reason != StepDownReason::LinksStalled {
            let failed = *peer.standing.failed_transfers.recent_at(since).count_of(reason)?;
            doublings = doublings.saturating_add(failed);
        }

        let is_caught_up = matches!(peer.mode, SendMode::Replicate(_))
            && peer.next > self.log.last_index()
            && self.in_transit(peer) < self.config.election_timeout;
        let wait = match reason {
            _ if is_stall(reason) => self.config.election_timeout,
            // A voter that is not reached may only be pausing, and the election timeout says how
            // long a pause is tolerated.
            StepDownReason::ReachesFewer => PREFERENCE_WAIT.max(self.config.election_timeout),
            _ => PREFERENCE_WAIT,
        };
        let is_over = since.after(wait * (1 << doublings.min(MAX_DOUBLINGS))) <= self.now;
        (is_over && (is_caught_up || is_stall(reason))).then_some((id, reason, since))
    }
}

impl Standing {
    /// Records the progress and the write time that the peer reported in a heartbeat response.
    pub(crate) fn update(&mut self, received: Index, write_time: Duration) {
        self.received = received;
        self.write_time = write_time;
    }

    /// Records a new ping, which is expected to queue behind entries for `queueing_intervals`.
    ///
    /// The longest such estimate is kept until all pings are answered, since an older ping may have
    /// been delayed by a longer queue than the current one.
    fn record_ping(&mut self, queueing_intervals: u64) {
        if self.ponged == self.pinged {
            self.queueing_intervals = 0;
        }
        self.queueing_intervals = self.queueing_intervals.max(queueing_intervals);
        self.pinged += 1;
    }
}

impl TransferBackoff {
    /// Stores the counts of recent automatic transfers, and the time at which they are reset. Does
    /// nothing if all counts in `recent` are zero, as they are for a transfer that an operator
    /// requested.
    pub(crate) fn record(&mut self, recent: RecentTransfers, expires_at: Time) {
        if recent != RecentTransfers::default() {
            *self = TransferBackoff { recent, expires_at };
        }
    }

    /// The counts of recent transfers as of `time`. All counts are zero if the backoff had expired
    /// by then.
    fn recent_at(&self, time: Time) -> RecentTransfers {
        if time < self.expires_at { self.recent } else { RecentTransfers::default() }
    }
}

impl RecentTransfers {
    /// Returns the counts with one more transfer for `reason` added. If `reason` does not belong to
    /// an automatic transfer, returns all zeros instead.
    fn and_one_for(mut self, reason: StepDownReason) -> RecentTransfers {
        let Some(count) = self.count_of(reason) else { return RecentTransfers::default() };
        *count = count.saturating_add(1);
        self
    }

    /// The counter for transfers with this reason; `None` if the reason never causes an automatic
    /// transfer.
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

/// How many whole ping intervals it takes to send the entries in flight at
/// [`SUFFICIENT_BANDWIDTH`].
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
