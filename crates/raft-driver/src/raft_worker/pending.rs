//! The requests that wait for the core, and their deadlines.

use std::collections::{BTreeMap, BTreeSet};

use balsa_raft_core::{Index, NodeId, RequestId, Ticket, Time};

use crate::request::{Timeout, Waiter};

/// The requests awaiting the core's reply, and the deadlines of all client requests, including
/// those that wait at the apply worker.
///
/// A ticket is never reused while the process runs. The ticket of a forwarded write can therefore
/// also serve as the write's id in the log entry ([`RequestId::counter`]).
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    last_ticket: u64,
    pending: BTreeMap<Ticket, PendingRequest>,
    deadlines: BTreeMap<Ticket, (Time, Timeout)>,
    by_deadline: BTreeSet<(Time, Ticket)>,
}

/// A request that waits for the core's reply. The variant says who made the request and why.
#[derive(Debug)]
pub(super) enum PendingRequest {
    /// A client's write or membership change, which waits to be appended to the log.
    Entry(Waiter),
    /// A client's read, which waits for its read index.
    Read(Waiter),
    /// A client's [`RequestBody::ReadLog`](crate::request::RequestBody::ReadLog), which asks for the
    /// committed entries that follow the given index.
    ReadLog(Waiter, Index),
    /// A client's batch of commands, which is answered as soon as it is committed.
    Commit(Waiter),
    /// A client's leadership transfer.
    Transfer(Waiter),
    /// A write that a peer forwarded.
    Forwarded(NodeId, RequestId),
    /// This worker's membership change that records storage ids.
    StorageIds,
}

impl PendingRequests {
    /// A new ticket.
    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Adds a request, before it is passed to the core.
    pub(super) fn add(&mut self, ticket: Ticket, request: PendingRequest) {
        let before = self.pending.insert(ticket, request);
        assert!(before.is_none(), "request {ticket} was already made");
    }

    /// Removes a completed request; `None` if it has already expired.
    pub(super) fn take(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        self.pending.remove(&ticket)
    }

    /// Sets the deadline of a client's request.
    pub(super) fn set_deadline(&mut self, ticket: Ticket, deadline: Time, timeout: Timeout) {
        self.deadlines.insert(ticket, (deadline, timeout));
        self.by_deadline.insert((deadline, ticket));
    }

    /// Removes the deadline of a completed request.
    pub(super) fn remove_deadline(&mut self, ticket: Ticket) {
        if let Some((deadline, _)) = self.deadlines.remove(&ticket) {
            self.by_deadline.remove(&(deadline, ticket));
        }
    }

    /// The earliest deadline.
    pub(super) fn next_deadline(&self) -> Time {
        self.by_deadline.first().map_or(Time::NEVER, |(deadline, _)| *deadline)
    }

    /// Removes an expired deadline, and returns its request's ticket.
    pub(super) fn take_expired(&mut self, now: Time) -> Option<(Ticket, Timeout)> {
        let (deadline, ticket) = *self.by_deadline.first()?;
        if deadline > now {
            return None;
        }
        let (_, timeout) = self.deadlines[&ticket];
        self.remove_deadline(ticket);
        Some((ticket, timeout))
    }

    /// Removes all requests.
    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        self.deadlines.clear();
        self.by_deadline.clear();
        std::mem::take(&mut self.pending).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{RejectReason, RequestError};

    #[test]
    fn requests_expire_in_deadline_order_unless_completed() {
        let mut requests = PendingRequests::default();
        let first = requests.next_ticket();
        let second = requests.next_ticket();
        let third = requests.next_ticket();
        let error = RequestError::Rejected(RejectReason::TimedOut);
        let timeout = Timeout { call: crate::request::CallId(1), error };
        requests.set_deadline(first, Time(30), timeout);
        requests.set_deadline(second, Time(10), timeout);
        requests.set_deadline(third, Time(20), timeout);
        assert_eq!(requests.next_deadline(), Time(10));
        assert_eq!(requests.take_expired(Time(9)), None);
        requests.remove_deadline(third);
        assert_eq!(requests.take_expired(Time(30)), Some((second, timeout)));
        assert_eq!(requests.take_expired(Time(30)), Some((first, timeout)));
        assert_eq!(requests.take_expired(Time(30)), None);
        assert_eq!(requests.next_deadline(), Time::NEVER);
    }
}
