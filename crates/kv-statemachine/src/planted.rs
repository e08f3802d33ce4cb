//! The bugs that can be planted in this crate. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use balsa_raft_core::Entry;

use crate::exec::writer::Writer;
use crate::state::leases;
use crate::types::auth::Caller;
use crate::types::permissions::needs_of_txn;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation, RequestOp, TxnRequest};

/// [`Bug::ExpiresByOwnClock`] treats a replica as lagging if it applies at least this many entries
/// in one batch.
const LATE_BATCH: usize = 20;

balsa_raft_core::planted_bugs! {
    /// A bug that tests can switch on. Each is modelled on a bug in a real replicated store.
    pub enum Bug {
        /// Each replica decides by its own clock, when it applies a put, whether the put has
        /// expired.
        ExpiresByOwnClock = "expires-by-own-clock", row 35;
        /// An expiry that an earlier leader decided is applied, although a later leader has
        /// restarted the lease's TTL.
        ObeysExpiryOfEarlierTerm = "obeys-expiry-of-earlier-term", row 47;
        /// The expiry of an old lease deletes a new lease that has the same id.
        ObeysExpiryOfEarlierGrant = "obeys-expiry-of-earlier-grant", row 48;
        /// A leader renews a lease whose expiry it has already proposed.
        RenewsExpiredLease = "renews-expired-lease", row 50;
        /// A watcher that is catching up switches to live changes after one batch of history, and
        /// misses the changes in between.
        JoinsTooEarly = "joins-too-early", row 52;
        /// Compacted changes are removed before watchers have received them.
        RemovesUnreadHistory = "removes-unread-history", row 53;
        /// A watcher that is still catching up gets a progress notification for revisions whose
        /// events it has not received yet.
        ProgressBeforeEvents = "progress-before-events", row 54;
        /// A progress notification goes backwards. A watcher that has read further than the watch
        /// hub receives the hub's older revision, and resumes from that revision after reconnecting.
        ProgressGoesBack = "progress-goes-back", row 55;
        /// Permissions are checked only before a command is proposed.
        ChecksOnlyBeforeProposing = "checks-only-before-proposing", row 56;
        /// When a transaction is applied, the permissions for its nested transactions are not
        /// checked.
        ChecksOnlyOuterTxn = "checks-only-outer-txn", row 57;
        /// A command is applied although its user's password has changed since the login.
        AcceptsOldAuthRevision = "accepts-old-auth-revision", row 58;
        /// A leader confirms a renewal only once it has applied all committed entries.
        RenewalWaitsForApply = "renewal-waits-for-apply", row 59;
        /// A leader ignores committed entries that it has not applied yet. It therefore confirms
        /// the renewal of a lease whose expiry is already committed.
        IgnoresUnappliedEntries = "ignores-unapplied-entries", row 60;
        /// After a crash in the middle of applying an entry, the entry's partial changes are not
        /// rolled back.
        KeepsInterruptedEntry = "keeps-interrupted-entry", row 71;
        /// An entry's changes are written to the store before the entry is fsynced to the log.
        /// After a crash, the state can be ahead of the log.
        StoresAheadOfLog = "stores-ahead-of-log", row 76;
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
    /// [`Bug::ExpiresByOwnClock`]: drops a put as expired if this replica is lagging, which a large
    /// batch indicates. Replicas that are not lagging apply the put.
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
    /// [`Bug::ChecksOnlyOuterTxn`]: checks permissions for the outermost transaction only. If that
    /// check passes, the caller gets all permissions.
    pub(crate) fn trust(&self, caller: Caller, operation: &Operation) -> Caller {
        let Operation::Txn(txn) = operation else { return caller };
        let mut outer = txn.clone();
        for steps in [&mut outer.success, &mut outer.failure] {
            steps.retain(|step| !matches!(step, RequestOp::Txn(_)));
        }
        let checked = self.auth.authorize(&self.overlay, &caller, &needs_of_txn(&outer));
        checked.map_or(caller, |()| Caller::Node)
    }

    /// [`Bug::ObeysExpiryOfEarlierGrant`]: rewrites an expiry so that it matches whichever lease
    /// has its id now.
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
