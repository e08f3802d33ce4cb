//! Commands, which contain the requests of clients.

use balsa_raft_core::{Index, NodeId, Term};
use bytes::Bytes;

use crate::types::alarm::AlarmRequest;
use crate::types::auth::AuthChange;
use crate::types::ids::{LeaseId, Revision};
use crate::types::standby::StandbyCommand;

pub use balsa_kv_types::{
    Compare, CompareOperand, CompareResult, DeleteRangeRequest, GrantLeaseRequest, KeyRange,
    PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};

/// The format version of the first release, and of a new store.
pub const FIRST_FORMAT: u32 = 1;

/// The newest format version that this release knows. A release that adds a command or a kind of
/// row raises it by one (docs/upgrades.md).
pub const FORMAT_VERSION: u32 = 1;

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Write one key.
    Put(PutRequest),
    /// Delete keys.
    DeleteRange(DeleteRangeRequest),
    /// A transaction.
    Txn(TxnRequest),
    /// Remove history.
    Compact(CompactRequest),
    /// Raise the revision and compact all history, so that clients drop their caches.
    ///
    /// This has no effect if the revision is already `to` or higher, so it is safe to repeat.
    /// Clients cannot request it.
    BumpRevision {
        /// The new revision.
        to: i64,
    },
    /// Set a member's attributes. Does not increment the revision.
    SetMemberAttributes {
        /// The member. It must be in the cluster when the entry is applied.
        member: NodeId,
        /// Its new attributes.
        attributes: MemberAttributes,
    },
    /// Raise or clear an alarm. Does not increment the revision.
    Alarm(AlarmRequest),
    /// Grant a lease. Does not increment the revision.
    GrantLease(GrantLeaseRequest),
    /// Delete a lease and its keys.
    RevokeLease {
        /// The lease.
        lease: LeaseId,
    },
    /// Restart a lease's TTL. Only long leases are renewed through the log; see `state/leases.rs`.
    /// Does not increment the revision.
    RenewLease {
        /// The lease.
        lease: LeaseId,
        /// The index of the entry that granted the lease.
        granted_at: Index,
    },
    /// A lease expiry, or a tick of the replicated lease clock. Only the leader proposes this,
    /// never a client.
    LeaseTime(LeaseTimeRequest),
    /// Change users, roles or permissions. Does not increment the revision.
    Auth(AuthChange),
    /// Announce the caller's new token to all members. Does not change the state.
    Login {
        /// The hash of the token.
        token_hash: Bytes,
    },
    /// Replay the history of another cluster, or stop doing so; see [`standby`](crate::standby).
    Standby(Box<StandbyCommand>),
}

impl Operation {
    /// Whether this is a client request that may delete keys. A lease expiry does not count.
    pub fn deletes(&self) -> bool {
        let deletes = |step: &RequestOp| u64::from(matches!(step, RequestOp::DeleteRange(_)));
        matches!(self, Operation::RevokeLease { .. } | Operation::DeleteRange(_))
            || matches!(self, Operation::Txn(txn) if txn.max_branch_cost(&deletes) > 0)
    }

    /// Whether this request may delete a range of keys or the keys of a lease, rather than only
    /// single keys.
    pub fn deletes_in_bulk(&self) -> bool {
        let ranges = |step: &RequestOp| {
            u64::from(matches!(step, RequestOp::DeleteRange(delete) if !delete.range.is_single()))
        };
        matches!(self, Operation::RevokeLease { .. })
            || matches!(self, Operation::DeleteRange(delete) if !delete.range.is_single())
            || matches!(self, Operation::Txn(txn) if txn.max_branch_cost(&ranges) > 0)
    }

    /// The number of steps in a transaction's longer branch, including the steps of nested
    /// transactions. Returns 1 for any other operation.
    pub fn steps(&self) -> u64 {
        match self {
            Operation::Txn(txn) => txn.max_branch_cost(&|_| 1),
            _ => 1,
        }
    }

    /// Whether a [standby](crate::standby) accepts this command. A standby rejects changes to keys,
    /// leases and users, because those must come from its source cluster.
    pub fn is_allowed_on_standby(&self) -> bool {
        matches!(
            self,
            Operation::Standby(_)
                | Operation::SetMemberAttributes { .. }
                | Operation::Alarm(_)
                | Operation::Login { .. }
                // A node does not start until its pending revision bump is applied, so a standby
                // must accept the bump. The standby then counts as diverged.
                | Operation::BumpRevision { .. }
        )
    }

    /// The format version that a member must support to apply this command (docs/upgrades.md).
    ///
    /// A node proposes the command only if all members support that version. Applying the command
    /// marks the store with that version, and older releases then refuse to open the store.
    pub fn format_version(&self) -> u32 {
        match self {
            Operation::Put(_)
            | Operation::DeleteRange(_)
            | Operation::Txn(_)
            | Operation::Compact(_)
            | Operation::SetMemberAttributes { .. }
            | Operation::Alarm(_)
            | Operation::GrantLease(_)
            | Operation::RevokeLease { .. }
            | Operation::RenewLease { .. }
            | Operation::LeaseTime(_)
            | Operation::Auth(_)
            | Operation::Login { .. }
            | Operation::BumpRevision { .. }
            | Operation::Standby(_) => FIRST_FORMAT,
        }
    }
}

/// A member's client-visible attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberAttributes {
    /// The name assigned by the operator.
    pub name: String,
    /// The client URLs.
    pub client_urls: Vec<String>,
}

/// A lease expiry or clock tick proposed by the leader. It takes effect only if its log entry
/// belongs to the term in which the leader measured the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTimeRequest {
    /// The term in which the time was measured.
    pub term: Term,
    /// What was measured.
    pub event: LeaseTimeEvent,
}

/// A lease timing event measured by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseTimeEvent {
    /// A lease's TTL has elapsed. The lease and its keys are deleted.
    Expired {
        /// The lease.
        lease: LeaseId,
        /// The index of the grant or renewal from which the TTL was measured. The event is ignored
        /// if a later entry has renewed the lease or granted its id again.
        renewed_at: Index,
    },
    /// A tick of the replicated clock, which measures long leases across leader changes.
    Ticked {
        /// The clock's new value: the total number of ticks, including this one.
        ticks: u64,
    },
}

/// Removes the history below a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactRequest {
    /// The lowest revision that stays readable.
    pub revision: Revision,
}
