//! Requests that members send to the leader, to renew a lease or to get its remaining TTL.
//!
//! Only the leader measures the time of leases. Other members pass the requests of their clients on
//! to it, many in one message.

use std::pin::Pin;
use std::time::Duration;

use raft_core::Index;

/// A request to renew a lease, or to get its remaining TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The lease.
    pub lease: i64,
    /// Whether to renew it. Otherwise only the time that it has left is returned.
    pub renews: bool,
}

/// The answer to a [`LeaseRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseReply {
    /// The lease exists, and was renewed if that was requested.
    Remaining {
        /// The granted TTL, in seconds.
        ttl_seconds: i64,
        /// How long it has left.
        remaining: Duration,
    },
    /// There is no such lease.
    NotFound,
    /// The lease has a long TTL, so it is renewed by a log entry. This has not happened yet: the
    /// member that asked must propose the entry.
    RenewByLog {
        /// The granted TTL, in seconds.
        ttl_seconds: i64,
        /// The index of the entry that granted it.
        granted_at: Index,
    },
    /// Nothing was done: the node does not lead, was too slow, or the lease is about to expire. Ask
    /// again.
    Retry,
}

/// The answers to several requests, in their order.
pub type LeaseFuture = Pin<Box<dyn Future<Output = Vec<LeaseReply>> + Send>>;

/// The maximum number of requests in one message.
pub const MAX_LEASE_REQUESTS: usize = 1000;
