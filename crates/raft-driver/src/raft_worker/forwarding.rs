//! Writes that a follower forwards to the leader.
//!
//! A follower gives the write an id and forwards it to the leader, which stores the id in the
//! entry. The follower responds to the client when its own state machine applies that entry. The
//! client can therefore read its own write on the follower (docs/rules.md, rule 11).
//!
//! A write is forwarded only once, since the leader may have accepted a write that seems lost. The
//! write names a term, and only that term's leader accepts it. If an entry of a later term is
//! applied first, the write will never be applied, and the caller may safely retry.

use std::collections::{BTreeMap, VecDeque};

use balsa_raft_core::{
    IgnoreReason, Incarnation, NodeId, Proposal, Rejection, Reply, RequestId, Term, Ticket, Time,
};
use balsa_raft_net::{ForwardRejection, Frame, FrameBody};
use bytes::Bytes;

use crate::queues::{ApplyItem, Output, WaitTarget};
use crate::request::{RejectReason, RequestError, Waiter};

use super::{RaftWorker, ignore};

impl RaftWorker {
    /// Forwards a write to the leader. The write is never resent (docs/rules.md, rule 11). The
    /// client is registered with the apply worker before the write is sent, so the entry cannot be
    /// applied before the client waits for it.
    pub(super) fn forward<R>(
        &mut self,
        client: Waiter,
        format: u8,
        payload: Bytes,
        out: &mut Output<R>,
    ) {
        // While this node applies no entries, it would never learn the outcome of the write. So
        // reject the write, which lets the client retry safely.
        let Some(leader) = self.leader.filter(|_| !self.raft.is_apply_paused()) else {
            let error = RequestError::Rejected(RejectReason::NoLeader);
            self.requests.remove_deadline(client.ticket);
            out.outgoing.responses.push(client.respond(Err(error)));
            return;
        };
        let (node, incarnation) = self.own;
        let request = RequestId { node, incarnation, counter: client.ticket.0 };
        out.apply.push(ApplyItem::Await(client, WaitTarget::Forwarded(self.term)));
        let body = FrameBody::Forward { term: self.term, request, format, payload };
        out.outgoing.frames.push((leader, Frame::new(body)));
    }

    /// Handles the leader's rejection of a forwarded write. An acceptance needs no handling: the
    /// client gets its response when the entry is applied.
    pub(super) fn on_forward_rejected<R>(
        &mut self,
        from: NodeId,
        request: RequestId,
        reason: ForwardRejection,
        out: &mut Output<R>,
    ) {
        if (request.node, request.incarnation) != self.own {
            ignore(from, IgnoreReason::Stale, out);
            return;
        }
        let ticket = Ticket(request.counter);
        let reason = rejection_of(reason);
        out.apply.push(ApplyItem::ForwardRejected { ticket, reason });
    }

    /// Rejects the forwarded writes that this node must not propose, and returns the rest.
    ///
    /// A write is rejected if it was meant for the leader of another term, if its sender is a read
    /// replica whose log may have diverged, or if it cannot be decoded. Call this after handling
    /// all messages of a run, since they can change the term.
    pub(super) fn check_forwarded<R>(
        &mut self,
        now: Time,
        forwarded: Vec<(Term, Proposal)>,
        out: &mut Output<R>,
    ) -> Vec<Proposal> {
        let mut proposals = Vec::with_capacity(forwarded.len());
        for (term, proposal) in forwarded {
            let Proposal { format, payload, request, .. } = &proposal;
            let is_doubtful = request.is_some_and(|id| self.raft.doubts_history_of(id.node));
            let reason = if term != self.term || is_doubtful {
                Rejection::NotLeader
            } else if !self.validator.knows_format(*format)
                || !self.validator.can_decode(*format, payload)
            {
                Rejection::UnknownFormat
            } else {
                proposals.push(proposal);
                continue;
            };
            let reply = Reply::Rejected { reason, leader: self.leader };
            self.on_reply(now, proposal.ticket, reply, out);
        }
        proposals
    }
}

/// Tells a peer that its forwarded write was rejected. An accepted write needs no response, since
/// the peer applies the entry itself.
pub(super) fn respond_to_peer<R>(
    peer: NodeId,
    request: RequestId,
    reply: &Reply,
    out: &mut Output<R>,
) {
    let Reply::Rejected { reason, .. } = *reply else { return };
    let reason = ForwardRejection::from_rejection(reason)
        .expect("each rejection of a proposal can be sent to a peer");
    out.outgoing.frames.push((peer, Frame::new(FrameBody::ForwardRejected { request, reason })));
}

/// Converts the leader's rejection of a forwarded write into the reason that the client is given.
fn rejection_of(rejection: ForwardRejection) -> Rejection {
    match rejection {
        ForwardRejection::NotLeader => Rejection::NotLeader,
        ForwardRejection::LeadershipLost => Rejection::LeadershipLost,
        ForwardRejection::Transferring => Rejection::Transferring,
        ForwardRejection::Overloaded => Rejection::Overloaded,
        ForwardRejection::UnknownFormat => Rejection::UnknownFormat,
    }
}

/// How many past processes (incarnations) of each peer the leader keeps track of, to recognize
/// duplicates of forwarded writes.
const REMEMBERED_INCARNATIONS: usize = 16;

/// Deduplicates forwarded writes.
///
/// Each peer process numbers the writes that it forwards, and sends them in order. This type
/// remembers the last number received from each process. A write with that number or a lower one is
/// a duplicate, and accepting it would apply the write twice.
///
/// The number is kept even if the transport reports that the process has exited. The report may be
/// wrong, or may arrive before the last frames from that process.
#[derive(Debug, Default)]
pub(super) struct ReceivedForwards {
    /// For each peer, the newest incarnation comes first.
    pub(super) last: BTreeMap<NodeId, VecDeque<(Incarnation, u64)>>,
}

impl ReceivedForwards {
    /// Records the number of this write. Returns whether to accept the write.
    pub(super) fn accept(&mut self, from: NodeId, incarnation: Incarnation, id: RequestId) -> bool {
        if (id.node, id.incarnation) != (from, incarnation) {
            return false;
        }

        let known = self.last.entry(from).or_default();
        let position = known.iter().position(|(other, _)| *other == incarnation);
        if position.is_none() {
            known.push_front((incarnation, 0));
            known.truncate(REMEMBERED_INCARNATIONS);
        }

        let (_, last) = &mut known[position.unwrap_or(0)];
        let is_new = id.counter > *last;
        *last = id.counter.max(*last);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_write_is_accepted_once_and_only_from_the_node_in_its_id() {
        let mut forwards = ReceivedForwards::default();
        let node = NodeId(2);
        let incarnation = Incarnation(7);
        let id = |counter| RequestId { node, incarnation, counter };
        assert!(forwards.accept(node, incarnation, id(3)));
        assert!(!forwards.accept(node, incarnation, id(3)), "a repeat");
        assert!(!forwards.accept(node, incarnation, id(2)), "a late repeat");
        assert!(!forwards.accept(NodeId(3), incarnation, id(4)), "of another node");
        assert!(!forwards.accept(node, Incarnation(8), id(4)), "of another process");
        assert!(forwards.accept(node, incarnation, id(4)));
    }

    #[test]
    fn duplicates_are_recognized_for_a_bounded_number_of_restarts() {
        let mut forwards = ReceivedForwards::default();
        let node = NodeId(2);
        let mut accept = |number| {
            let incarnation = Incarnation(number);
            forwards.accept(node, incarnation, RequestId { node, incarnation, counter: 1 })
        };

        assert!((1..=100).all(&mut accept));
        assert!(!(90..=100).any(accept));
        assert_eq!(forwards.last[&node].len(), REMEMBERED_INCARNATIONS);
    }
}
