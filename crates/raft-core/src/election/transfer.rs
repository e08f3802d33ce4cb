//! Leadership transfer (thesis, section 3.10; docs/rules.md, rule 15).
//!
//! A transfer blocks proposals, waits until the target has the whole log, and then sends it
//! `TimeoutNow`. The target campaigns immediately, and voters do not reject it in favour of the
//! current leader. If the target does not take over within an election timeout, the leader resumes.
//!
//! An operator can request a transfer, and [`leadership`](crate::leadership) starts automatic ones.

use crate::effect::{Effect, Effects, IgnoreReason, Rejection, Reply, StepDownReason};
use crate::leadership::RecentTransfers;
use crate::message::StateStatus;
use crate::raft::Raft;
use crate::replication::Progress;
use crate::role::Role;
use crate::types::{NodeId, Ticket, Time};

/// A leadership transfer in progress. This record is kept even after the leader has stepped down,
/// because the request gets its response only when the next leader is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    /// The request to respond to; `None` for an automatic transfer.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) to: NodeId,
    /// Why leadership is being transferred. This reason is reported when the leader steps down.
    pub(crate) reason: StepDownReason,
    pub(crate) deadline: Time,
    /// Whether `TimeoutNow` was sent to the target.
    pub(crate) timeout_now_sent: bool,
}

impl Raft {
    /// Handles a leadership transfer request.
    pub(crate) fn on_transfer(&mut self, ticket: Ticket, to: Option<NodeId>, fx: &mut Effects) {
        if let (Role::Leader(_), Some(transfer)) = (&self.role, &mut self.transfer)
            && transfer.ticket.is_none()
            && to.is_none_or(|to| to == transfer.to)
        {
            // The leader has already started this transfer automatically.
            transfer.ticket = Some(ticket);
            return;
        }

        let target = to.or_else(|| self.best_successor(Progress::can_lead));
        let rejection = match (&self.role, target) {
            (Role::Leader(_), _) if self.transfer.is_some() => Some(Rejection::Transferring),
            (Role::Leader(_), Some(id)) if self.is_transfer_target(id) => None,
            (Role::Leader(_), _) => Some(Rejection::BadTransferTarget),
            _ => Some(Rejection::NotLeader),
        };

        match (rejection, target) {
            (None, Some(to)) => {
                self.begin_transfer(Some(ticket), to, StepDownReason::HandedOver, fx);
            }
            (reason, _) => {
                self.reject(ticket, reason.unwrap_or(Rejection::BadTransferTarget), fx);
            }
        }
    }

    /// Starts a transfer. Proposals are rejected until it ends.
    pub(crate) fn begin_transfer(
        &mut self,
        ticket: Option<Ticket>,
        to: NodeId,
        reason: StepDownReason,
        fx: &mut Effects,
    ) {
        let deadline = self.now.after(self.config.election_timeout);
        self.transfer = Some(Transfer { ticket, to, reason, deadline, timeout_now_sent: false });
        self.advance_transfer(fx);
    }

    /// Sends `TimeoutNow` to the target once it has the whole log.
    pub(crate) fn advance_transfer(&mut self, fx: &mut Effects) {
        let last = self.log.last_index();
        let Some(transfer) = self.transfer.as_ref().filter(|transfer| !transfer.timeout_now_sent)
        else {
            return;
        };

        let Transfer { to, reason, .. } = *transfer;
        if self.peer_matched(to) == Some(last) {
            self.send_timeout_now(to, reason, fx);
            if let Some(transfer) = &mut self.transfer {
                transfer.timeout_now_sent = true;
            }
        }
    }

    /// Responds to the transfer request, now that the next leader is known.
    pub(crate) fn finish_transfer(&mut self, leader: NodeId, fx: &mut Effects) {
        let Some(Transfer { ticket: Some(ticket), to, .. }) = self.transfer.take() else { return };
        if leader == to {
            fx.push(Effect::Respond { ticket, reply: Reply::Transferred(leader) });
        } else {
            self.reject(ticket, Rejection::LeadershipLost, fx);
        }
    }

    /// Aborts a transfer that timed out.
    pub(crate) fn expire_transfer(&mut self, fx: &mut Effects) {
        let expired = self.transfer.take_if(|transfer| transfer.deadline <= self.now);
        let Some(Transfer { ticket, to, reason, .. }) = expired else { return };
        if let Some(ticket) = ticket {
            self.reject(ticket, Rejection::TransferTimedOut, fx);
        }
        if reason != StepDownReason::HandedOver {
            self.on_transfer_failed(to, reason, fx);
        }
    }

    /// Handles `TimeoutNow`: campaigns immediately.
    pub(crate) fn on_timeout_now(
        &mut self,
        from: NodeId,
        recent: RecentTransfers,
        fx: &mut Effects,
    ) {
        let is_from_leader = self.known_leader() == Some(from);
        let can_lead = !self.disk_hangs() && self.state_status() < StateStatus::StateHangs;
        if !is_from_leader || !self.can_campaign() || !can_lead {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        }

        self.transfer_backoff.record(recent, self.end_of_quiet_period());
        // There is no pre-vote, since the leader itself requested the election.
        self.campaign(true, fx);
    }

    /// Chooses the target of a leadership transfer: among the voters that satisfy `is_fit`, the
    /// voter with the highest applied index.
    ///
    /// Voters that responded to the latest heartbeats are preferred. A voter that has been silent
    /// for an election timeout is never chosen.
    pub(crate) fn best_successor(&self, is_fit: impl Fn(&Progress) -> bool) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let alive = leader.peers.iter().filter(|(id, peer)| {
            self.is_transfer_target(**id)
                && is_fit(peer)
                && peer.contact.after(self.config.election_timeout) > self.now
        });

        // A voter that missed the latest heartbeats may be down. A voter that lacks entries
        // receives them before the transfer.
        let two_heartbeats = self.config.heartbeat_interval.saturating_mul(2);
        let rank = |(id, peer): &(&NodeId, &Progress)| {
            let acks_heartbeats = peer.contact.after(two_heartbeats) > self.now;
            (acks_heartbeats, peer.applied, peer.matched, std::cmp::Reverse(**id))
        };
        alive.max_by_key(rank).map(|(id, _)| *id)
    }

    fn is_transfer_target(&self, id: NodeId) -> bool {
        id != self.config.id && self.log.summary().membership().voters.contains(&id)
    }
}
