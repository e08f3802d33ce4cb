//! The bugs that can be planted in this crate. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use balsa_raft_core::Entry;

use crate::exec::writer::Writer;
use crate::state::leases;
use crate::types::auth::Caller;
use crate::types::permissions::needs_of_txn;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation, RequestOp, TxnRequest};

/// A replica that applies a batch of at least this many entries counts as late.
const LATE_BATCH: usize = 20;

/// A bug that a real replicated store had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Each replica decides by its own clock, when it applies a put, whether the put has expired.
    ExpiresByOwnClock,
    /// A lease expires although a later leader has restarted its TTL.
    ObeysExpiryOfEarlierTerm,
    /// A lease expires because an earlier one with the same id has expired.
    ObeysExpiryOfEarlierGrant,
    /// A leader renews a lease after it has proposed its expiry.
    RenewsExpiredLease,
    /// A watcher that has read a batch of the history gets only new changes from then on, although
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
    /// A leader confirms a renewal only once it has applied all committed entries.
    RenewalWaitsForApply,
    /// A leader confirms a renewal from its applied state alone, although the lease's expiry is
    /// committed.
    IgnoresUnappliedEntries,
    /// After a crash in the middle of an entry, the changes that it has committed so far are kept.
    KeepsInterruptedEntry,
    /// An entry that is applied ahead of the log goes to the store, which may flush it.
    StoresAheadOfLog,
}

impl Bug {
    /// All bugs, in the order of the table in docs/known-failures.md.
    pub const ALL: &[Bug] = &[
        Bug::ExpiresByOwnClock,
        Bug::ObeysExpiryOfEarlierTerm,
        Bug::ObeysExpiryOfEarlierGrant,
        Bug::RenewsExpiredLease,
        Bug::JoinsTooEarly,
        Bug::RemovesUnreadHistory,
        Bug::ProgressBeforeEvents,
        Bug::ProgressGoesBack,
        Bug::ChecksOnlyBeforeProposing,
        Bug::ChecksOnlyOuterTxn,
        Bug::AcceptsOldAuthRevision,
        Bug::RenewalWaitsForApply,
        Bug::IgnoresUnappliedEntries,
        Bug::KeepsInterruptedEntry,
        Bug::StoresAheadOfLog,
    ];

    /// Its name on a command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ExpiresByOwnClock => "expires-by-own-clock",
            Bug::ObeysExpiryOfEarlierTerm => "obeys-expiry-of-earlier-term",
            Bug::ObeysExpiryOfEarlierGrant => "obeys-expiry-of-earlier-grant",
            Bug::RenewsExpiredLease => "renews-expired-lease",
            Bug::JoinsTooEarly => "joins-too-early",
            Bug::RemovesUnreadHistory => "removes-unread-history",
            Bug::ProgressBeforeEvents => "progress-before-events",
            Bug::ProgressGoesBack => "progress-goes-back",
            Bug::ChecksOnlyBeforeProposing => "checks-only-before-proposing",
            Bug::ChecksOnlyOuterTxn => "checks-only-outer-txn",
            Bug::AcceptsOldAuthRevision => "accepts-old-auth-revision",
            Bug::RenewalWaitsForApply => "renewal-waits-for-apply",
            Bug::IgnoresUnappliedEntries => "ignores-unapplied-entries",
            Bug::KeepsInterruptedEntry => "keeps-interrupted-entry",
            Bug::StoresAheadOfLog => "stores-ahead-of-log",
        }
    }

    /// Its row in the table in docs/known-failures.md.
    pub fn row(self) -> u8 {
        match self {
            Bug::ExpiresByOwnClock => 35,
            Bug::ObeysExpiryOfEarlierTerm => 47,
            Bug::ObeysExpiryOfEarlierGrant => 48,
            Bug::RenewsExpiredLease => 50,
            Bug::JoinsTooEarly => 52,
            Bug::RemovesUnreadHistory => 53,
            Bug::ProgressBeforeEvents => 54,
            Bug::ProgressGoesBack => 55,
            Bug::ChecksOnlyBeforeProposing => 56,
            Bug::ChecksOnlyOuterTxn => 57,
            Bug::AcceptsOldAuthRevision => 58,
            Bug::RenewalWaitsForApply => 59,
            Bug::IgnoresUnappliedEntries => 60,
            Bug::KeepsInterruptedEntry => 71,
            Bug::StoresAheadOfLog => 76,
        }
    }
}

impl Caller {
    /// [`Bug::ChecksOnlyBeforeProposing`]: gives every caller all permissions.
    pub(crate) fn into_node(self) -> Caller {
        Caller::Node
    }

    /// [`Bug::AcceptsOldAuthRevision`]: forgets the auth revision at which the user logged in.
    pub(crate) fn without_revision(self) -> Caller {
        match self {
            Caller::User { name, .. } => Caller::User { name, auth_revision: None },
            other => other,
        }
    }
}

impl Operation {
    /// [`Bug::ExpiresByOwnClock`]: a large batch means that the replica is late, so by its own
    /// clock a put has expired. On other replicas it has not.
    pub(crate) fn expired_in(self, batch: &[Entry]) -> Operation {
        match self {
            Operation::Put(_) if batch.len() >= LATE_BATCH => Operation::Txn(TxnRequest::default()),
            other => other,
        }
    }

    /// [`Bug::ObeysExpiryOfEarlierTerm`]: treats an expiry as if decided in the entry's term.
    pub(crate) fn in_term_of(self, entry: &Entry) -> Operation {
        match self {
            Operation::LeaseTime(request) => {
                Operation::LeaseTime(LeaseTimeRequest { term: entry.term, ..request })
            }
            other => other,
        }
    }
}

impl Writer {
    /// [`Bug::ChecksOnlyOuterTxn`]: gives the caller all permissions if it may run the transaction
    /// without its nested transactions.
    pub(crate) fn trust(&self, caller: Caller, operation: &Operation) -> Caller {
        let Operation::Txn(txn) = operation else { return caller };
        let mut outer = txn.clone();
        for steps in [&mut outer.success, &mut outer.failure] {
            steps.retain(|step| !matches!(step, RequestOp::Txn(_)));
        }
        let checked = self.auth.authorize(&self.overlay, &caller, &needs_of_txn(&outer));
        checked.map_or(caller, |()| Caller::Node)
    }

    /// [`Bug::ObeysExpiryOfEarlierGrant`]: points an expiry at the current grant of its lease id.
    pub(crate) fn regrant(&self, operation: Operation) -> Operation {
        let Operation::LeaseTime(LeaseTimeRequest {
            term,
            event: LeaseTimeEvent::Expired { lease, renewed_at },
        }) = operation
        else {
            return operation;
        };

        let found = leases::find(&self.overlay, lease).ok().flatten();
        let renewed_at = found.map_or(renewed_at, |lease| lease.renewed_at);
        let event = LeaseTimeEvent::Expired { lease, renewed_at };
        Operation::LeaseTime(LeaseTimeRequest { term, event })
    }
}
