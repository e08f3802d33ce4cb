//! A lease never expires before the time promised to its client (Gray and Cheriton, "Leases",
//! 1989), and a revoked lease is never renewed.

use std::collections::BTreeMap;

use balsa_kv_statemachine::LeaseId;
use balsa_raft_core::{Index, Time};

use super::{Fact, Invariant, KnownState};

/// Tracks the promises made to clients, and the leases that have expired.
#[derive(Debug, Default)]
pub struct LeasePromises {
    /// By lease id: the entry that granted the lease, and the time until which it must exist.
    promised: BTreeMap<LeaseId, (Index, Time)>,
    /// By lease id: the last lease that expired.
    expired: BTreeMap<LeaseId, LeaseExpiry>,
    /// By lease id: the entry of the last revocation, and when it was first applied.
    revoked: BTreeMap<LeaseId, (Index, Time)>,
}

/// A lease that expired.
#[derive(Debug)]
struct LeaseExpiry {
    /// The entry that granted or renewed it.
    renewed_at: Index,
    /// The entry that expired it.
    index: Index,
    at: Time,
}

impl LeaseExpiry {
    /// Whether this expiry breaks the promise that the lease granted by entry `granted_at` exists
    /// until `until`. The promise does not cover another lease that reuses the id.
    fn breaks(&self, granted_at: Index, until: Time) -> bool {
        self.renewed_at <= granted_at && granted_at < self.index && self.at < until
    }
}

impl Invariant for LeasePromises {
    fn check(&mut self, _: &KnownState, fact: &Fact<'_>) -> Result<(), String> {
        match *fact {
            Fact::LeasePromised { lease, granted_at, until } => {
                if let Some(expired) = self.expired.get(&lease)
                    && expired.breaks(granted_at, until)
                {
                    let LeaseExpiry { index, at, .. } = expired;
                    return Err(format!(
                        "lease {lease} was renewed until {until}, but entry {index} expired it at \
                         {at}"
                    ));
                }
                let promise = self.promised.entry(lease).or_insert((granted_at, until));
                *promise = (*promise).max((granted_at, until));
            }
            Fact::LeaseExpired { lease, renewed_at, index, at } => {
                let expired = LeaseExpiry { renewed_at, index, at };
                if let Some((granted_at, until)) = self.promised.get(&lease)
                    && expired.breaks(*granted_at, *until)
                {
                    return Err(format!(
                        "entry {index} expired lease {lease} at {at}, though promised until {until}"
                    ));
                }
                self.expired.insert(lease, expired);
            }
            Fact::LeaseRevoked { lease, index, at } => {
                self.revoked.insert(lease, (index, at));
            }
            Fact::LeaseRenewed { lease, granted_at, sent } => {
                if let Some(&(index, at)) = self.revoked.get(&lease)
                    && granted_at < index
                    && at < sent
                {
                    return Err(format!(
                        "lease {lease} was renewed after {sent}, but entry {index} revoked it at \
                         {at}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::testing::History;

    fn promised(granted_at: u64, until: u64) -> Fact<'static> {
        Fact::LeasePromised { lease: LeaseId(1), granted_at: Index(granted_at), until: Time(until) }
    }

    /// The lease that the previous entry granted has expired.
    fn expired(index: u64, at: u64) -> Fact<'static> {
        let renewed_at = Index(index - 1);
        let index = Index(index);
        Fact::LeaseExpired { lease: LeaseId(1), renewed_at, index, at: Time(at) }
    }

    #[test]
    fn a_lease_must_not_end_before_the_promised_time() {
        let mut history = History::new(LeasePromises::default());
        history.accepts(&promised(1, 100));
        history.rejects(&expired(2, 99));
        history.accepts(&expired(2, 100));
        // A later lease with the same id.
        history.accepts(&promised(3, 200));
        history.rejects(&expired(4, 199));
    }

    /// The first lease was revoked, and its id was granted again.
    #[test]
    fn a_promise_does_not_apply_to_a_later_lease_with_the_same_id() {
        let mut history = History::new(LeasePromises::default());
        history.accepts(&promised(1, 100));
        history.accepts(&expired(5, 50));
    }

    #[test]
    fn a_revoked_lease_must_not_be_renewed() {
        let renewed = |granted_at, sent| Fact::LeaseRenewed {
            lease: LeaseId(1),
            granted_at: Index(granted_at),
            sent: Time(sent),
        };
        let mut history = History::new(LeasePromises::default());
        history.accepts(&Fact::LeaseRevoked { lease: LeaseId(1), index: Index(5), at: Time(100) });
        history.rejects(&renewed(4, 101));
        // A renewal that is concurrent with the revocation, and one of a later lease.
        history.accepts(&renewed(4, 99));
        history.accepts(&renewed(6, 101));
    }

    #[test]
    fn an_expired_lease_must_not_be_renewed() {
        let mut history = History::new(LeasePromises::default());
        history.accepts(&expired(5, 100));
        history.rejects(&promised(4, 101));
        history.accepts(&promised(6, 101));
    }
}
