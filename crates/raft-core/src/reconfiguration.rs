//! How a leader changes the membership: one change at a time, through a joint phase where needed
//! (Raft paper, section 6; docs/rules.md, rule 8). [`Membership::changed`] computes the result of
//! a change.

use crate::effect::{Effect, Effects, Rejection, Reply, StepDownReason, StopReason};
use crate::entry::EntryKind;
use crate::membership::{Change, InvalidChange, LeaveMode, Membership};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{LogId, Ticket};

impl Raft {
    /// Handles a membership change request.
    pub(crate) fn on_change_membership(
        &mut self,
        ticket: Ticket,
        change: &Change,
        fx: &mut Effects,
    ) {
        match self.next_membership(change) {
            Ok(next) => {
                let position = self.append_membership(&next, fx);
                fx.push(Effect::Respond { ticket, reply: Reply::Accepted(position) });
            }
            Err(reason) => self.reject(ticket, reason, fx),
        }
    }

    /// Returns the membership that results from `change`, or a rejection if the change is not
    /// allowed now.
    ///
    /// Only one change may be in progress, and the leader must have committed an entry of its own
    /// term. Otherwise two leaders could each add a voter to a different uncommitted membership,
    /// and the results could have disjoint majorities (raft-dev mailing list, 2015).
    fn next_membership(&self, change: &Change) -> Result<Membership, Rejection> {
        if !matches!(self.role, Role::Leader(_)) {
            return Err(Rejection::NotLeader);
        }
        if self.transfer.is_some() {
            return Err(Rejection::Transferring);
        }

        let current = self.log.summary().membership();
        if current.is_joint() && *change != Change::LeaveJoint {
            return Err(Rejection::InvalidChange(InvalidChange::Joint));
        }

        let is_committed = self.commit >= self.log.summary().membership_index();
        let may_change = is_committed && self.has_committed_in_term();
        planted!(ChangesBeforeOwnTerm, let may_change = is_committed);
        planted!(LeavesUncommittedJoint if *change == Change::LeaveJoint, let may_change = true);
        if !may_change {
            return Err(Rejection::ChangeInProgress);
        }

        let next = current.changed(change).map_err(Rejection::InvalidChange)?;
        planted!(NoJointPhase if next.is_joint(), return planted::skip_joint_phase(&next));
        Ok(next)
    }

    /// Ends the joint phase once the joint membership is committed. Any leader does this, because
    /// the leader that began the joint phase may be down.
    fn leave_joint(&mut self, fx: &mut Effects) {
        let membership = self.log.summary().membership();
        planted!(OnlyBeginnerLeavesJoint if !self.has_appended_membership(), return);
        if membership.is_joint()
            && membership.leave == LeaveMode::Auto
            && let Ok(next) = self.next_membership(&Change::LeaveJoint)
        {
            self.append_membership(&next, fx);
        }
    }

    /// Acts on a committed membership: leaves a joint phase, steps down if this leader is no longer
    /// a voter, and stops this node if it was removed.
    pub(crate) fn act_on_committed_membership(&mut self, fx: &mut Effects) {
        planted!(LeavesUncommittedJoint, self.leave_joint(fx));
        if self.commit < self.log.summary().membership_index() {
            return;
        }

        self.leave_joint(fx);

        let own = self.config.id;
        let membership = self.log.summary().membership();
        // The end of the joint phase may just have been appended, and is then not committed yet.
        if self.commit < self.log.summary().membership_index() {
            return;
        }

        let is_voter = membership.is_voter(own);
        let is_removed = membership.removed.contains(&own);
        planted!(RemovedLeaderStays, let is_voter = true);

        if !is_voter && matches!(self.role, Role::Leader(_)) {
            self.transfer_at_once(fx);
            self.step_down(StepDownReason::NotVoter, fx);
        }

        if is_removed && !self.stopping {
            self.stopping = true;
            fx.push(Effect::Stop(StopReason::Removed));
        }
    }

    /// Appends a membership, which takes effect immediately.
    pub(crate) fn append_membership(&mut self, next: &Membership, fx: &mut Effects) -> LogId {
        let payload = self.with_term_start(next.clone()).encode();
        let index = self.append_entry(EntryKind::MEMBERSHIP, Membership::FORMAT, payload, fx);
        LogId { term: self.hard_state.term, index }
    }
}
