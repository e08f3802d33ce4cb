//! Bugs that tests plant on purpose, to show that the cluster tests find them. They exist only with
//! the feature `planted-bugs`, which no released binary has. Without it, `has_planted_bug!` is the
//! constant `false`.

#[cfg(feature = "planted-bugs")]
use raft_core::Entry;

#[cfg(feature = "planted-bugs")]
use crate::{
    auth::{Caller, needs_of_txn},
    lease,
    request::{LeaseTimeEvent, LeaseTimeRequest, Operation, RequestOp, TxnRequest},
    txn::Writer,
};

/// Whether this value has the planted bug.
#[cfg(feature = "planted-bugs")]
macro_rules! has_planted_bug {
    ($holder:expr, $bug:ident) => {
        $holder.planted == Some($crate::Bug::$bug)
    };
}

/// Always `false`.
#[cfg(not(feature = "planted-bugs"))]
macro_rules! has_planted_bug {
    ($holder:expr, $bug:ident) => {
        false
    };
}

pub(crate) use has_planted_bug;

/// A replica that applies a batch of at least this many entries counts as late.
#[cfg(feature = "planted-bugs")]
const LATE_BATCH: usize = 20;

/// A bug that a real replicated store had.
#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Each replica decides by its own clock, when it applies a put, whether the put has expired.
    ExpiresByOwnClock,
    /// A lease expires although a later leader has begun its TTL again.
    ObeysExpiryOfEarlierTerm,
    /// A lease expires because an earlier one with the same id has expired.
    ObeysExpiryOfEarlierGrant,
    /// A leader renews a lease without asking the other nodes whether it still leads.
    RenewsUnconfirmed,
    /// A leader renews a lease after it has proposed its expiry.
    RenewsExpiredLease,
    /// A watcher that has read a piece of the history gets only new changes from then on, although
    /// there are changes in between.
    JoinsTooEarly,
    /// Compacted changes are removed although watchers have yet to get them.
    RemovesUnreadHistory,
    /// A watcher that is still reading the history is notified of the progress of the others.
    ProgressBeforeEvents,
    /// A watcher that has read more of the history than the others have got is notified of their
    /// progress, and continues there when it connects again.
    ProgressGoesBack,
    /// Permissions are checked only before a command is proposed.
    ChecksOnlyBeforeProposing,
    /// When a transaction is applied, the permissions for its nested transactions are not checked.
    ChecksOnlyOuterTxn,
    /// A command is applied although its user has got a new password since the login.
    AcceptsOldAuthRevision,
}

#[cfg(feature = "planted-bugs")]
impl Bug {
    /// All bugs, in the order of the table in docs/known-failures.md.
    pub const ALL: &[Bug] = &[
        Bug::ExpiresByOwnClock,
        Bug::ObeysExpiryOfEarlierTerm,
        Bug::ObeysExpiryOfEarlierGrant,
        Bug::RenewsUnconfirmed,
        Bug::RenewsExpiredLease,
        Bug::JoinsTooEarly,
        Bug::RemovesUnreadHistory,
        Bug::ProgressBeforeEvents,
        Bug::ProgressGoesBack,
        Bug::ChecksOnlyBeforeProposing,
        Bug::ChecksOnlyOuterTxn,
        Bug::AcceptsOldAuthRevision,
    ];

    /// Its name on a command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ExpiresByOwnClock => "expires-by-own-clock",
            Bug::ObeysExpiryOfEarlierTerm => "obeys-expiry-of-earlier-term",
            Bug::ObeysExpiryOfEarlierGrant => "obeys-expiry-of-earlier-grant",
            Bug::RenewsUnconfirmed => "renews-unconfirmed",
            Bug::RenewsExpiredLease => "renews-expired-lease",
            Bug::JoinsTooEarly => "joins-too-early",
            Bug::RemovesUnreadHistory => "removes-unread-history",
            Bug::ProgressBeforeEvents => "progress-before-events",
            Bug::ProgressGoesBack => "progress-goes-back",
            Bug::ChecksOnlyBeforeProposing => "checks-only-before-proposing",
            Bug::ChecksOnlyOuterTxn => "checks-only-outer-txn",
            Bug::AcceptsOldAuthRevision => "accepts-old-auth-revision",
        }
    }

    /// Its row in the table in docs/known-failures.md.
    pub fn row(self) -> u8 {
        match self {
            Bug::ExpiresByOwnClock => 35,
            Bug::ObeysExpiryOfEarlierTerm => 47,
            Bug::ObeysExpiryOfEarlierGrant => 48,
            Bug::RenewsUnconfirmed => 49,
            Bug::RenewsExpiredLease => 50,
            Bug::JoinsTooEarly => 52,
            Bug::RemovesUnreadHistory => 53,
            Bug::ProgressBeforeEvents => 54,
            Bug::ProgressGoesBack => 55,
            Bug::ChecksOnlyBeforeProposing => 56,
            Bug::ChecksOnlyOuterTxn => 57,
            Bug::AcceptsOldAuthRevision => 58,
        }
    }

    /// The caller whose permissions this replica checks instead of the one in an entry.
    pub(crate) fn misread_caller(
        self,
        caller: Caller,
        operation: &Operation,
        writer: &Writer,
    ) -> Caller {
        match (self, caller, operation) {
            (Bug::ChecksOnlyBeforeProposing, ..) => Caller::Node,
            (Bug::ChecksOnlyOuterTxn, caller, Operation::Txn(txn)) => {
                let mut outer = txn.clone();
                for steps in [&mut outer.success, &mut outer.failure] {
                    steps.retain(|step| !matches!(step, RequestOp::Txn(_)));
                }
                let checked =
                    writer.auth.authorize(&writer.overlay, &caller, &needs_of_txn(&outer));
                checked.map_or(caller, |()| Caller::Node)
            }
            (Bug::AcceptsOldAuthRevision, Caller::User { name, .. }, _) => {
                Caller::User { name, auth_revision: None }
            }
            (_, caller, _) => caller,
        }
    }

    /// The operation that this replica applies instead of the one in an entry.
    pub(crate) fn misread(
        self,
        operation: Operation,
        batch_entries: usize,
        entry: &Entry,
        writer: &Writer,
    ) -> Operation {
        match (self, operation) {
            // A large batch means that the replica is late, so its own clock would say that the put
            // has expired. On other replicas it has not.
            (Bug::ExpiresByOwnClock, Operation::Put(_)) if batch_entries >= LATE_BATCH => {
                Operation::Txn(TxnRequest::default())
            }
            (Bug::ObeysExpiryOfEarlierTerm, Operation::LeaseTime(request)) => {
                Operation::LeaseTime(LeaseTimeRequest { term: entry.term, ..request })
            }
            (
                Bug::ObeysExpiryOfEarlierGrant,
                Operation::LeaseTime(LeaseTimeRequest {
                    term,
                    event: LeaseTimeEvent::Expired { lease, renewed_at },
                }),
            ) => {
                let found = lease::find(&writer.overlay, lease).ok().flatten();
                let renewed_at = found.map_or(renewed_at, |lease| lease.renewed_at);
                let event = LeaseTimeEvent::Expired { lease, renewed_at };
                Operation::LeaseTime(LeaseTimeRequest { term, event })
            }
            (_, operation) => operation,
        }
    }
}
