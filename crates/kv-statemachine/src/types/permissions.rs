//! Permissions, roles, and the permissions that each request requires.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::types::ids::LeaseId;
use crate::types::request::{
    DeleteRangeRequest, KeyRange, Operation, PutRequest, RequestOp, TxnRequest,
};

pub use balsa_kv_types::{Access, Permission};

/// A set of permissions that can be granted to users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    permissions: Vec<Permission>,
    /// The readable keys and the writable keys.
    pub(crate) keys: [KeySet; 2],
}

impl Role {
    pub(crate) fn new(mut permissions: Vec<Permission>) -> Role {
        permissions.sort_by(|one, other| one.range.key.cmp(&other.range.key));
        let keys = [Access::Read, Access::Write].map(|access| {
            let permitted =
                permissions.iter().filter(|permission| permission.access.parts().contains(&access));
            permitted.map(|permission| Interval::from(&permission.range)).collect()
        });
        Role { permissions, keys }
    }

    /// The permissions, ordered by start key.
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

/// A permission that a request requires, in addition to an authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequiredPermission {
    /// The `root` role.
    Root,
    /// Access to the whole range, whether or not its keys exist.
    Keys(Access, KeyRange),
    /// Access to all keys attached to this lease.
    LeaseKeys(Access, LeaseId),
    /// Read access to all keys attached to any lease. This is expensive to check.
    AllLeaseKeys,
}

/// Returns the permissions that an operation requires.
pub fn needs(operation: &Operation) -> Vec<RequiredPermission> {
    match operation {
        Operation::Put(put) => needs_of_put(put).collect(),
        Operation::DeleteRange(deletion) => vec![need_of_deletion(deletion)],
        Operation::Txn(txn) => needs_of_txn(txn),
        Operation::RevokeLease { lease } | Operation::RenewLease { lease, .. } => {
            vec![RequiredPermission::LeaseKeys(Access::Write, *lease)]
        }
        Operation::GrantLease(_) | Operation::Login { .. } => Vec::new(),
        Operation::Compact(_)
        | Operation::BumpRevision { .. }
        | Operation::SetMemberAttributes { .. }
        | Operation::Alarm(_)
        | Operation::LeaseTime(_)
        | Operation::Standby(_)
        | Operation::Auth(_) => vec![RequiredPermission::Root],
    }
}

/// Returns the permissions that a transaction requires. Comparisons count as reads because their
/// results reveal values. Both branches count, regardless of which one runs.
pub fn needs_of_txn(txn: &TxnRequest) -> Vec<RequiredPermission> {
    let mut needs = Vec::new();
    add_needs_of_txn(txn, &mut needs);
    needs
}

fn add_needs_of_txn(txn: &TxnRequest, needs: &mut Vec<RequiredPermission>) {
    let read = |range: &KeyRange| RequiredPermission::Keys(Access::Read, range.clone());
    needs.extend(txn.compare.iter().map(|compare| read(&compare.range)));
    for step in txn.success.iter().chain(&txn.failure) {
        match step {
            RequestOp::Range(request) => needs.push(read(&request.range)),
            RequestOp::Put(put) => needs.extend(needs_of_put(put)),
            RequestOp::DeleteRange(deletion) => needs.push(need_of_deletion(deletion)),
            RequestOp::Txn(nested) => add_needs_of_txn(nested, needs),
        }
    }
}

/// Returns the permissions that a put requires.
///
/// A put with a lease also requires access to the keys that are already attached to the lease.
/// Otherwise anyone could attach a key to another user's lease, and that user could no longer renew
/// or revoke the lease.
fn needs_of_put(put: &PutRequest) -> impl Iterator<Item = RequiredPermission> {
    let key =
        RequiredPermission::Keys(write_access(put.prev_kv), KeyRange::single(put.key.clone()));
    let lease = (put.lease != LeaseId::NONE)
        .then_some(RequiredPermission::LeaseKeys(Access::Write, put.lease));
    [key].into_iter().chain(lease)
}

fn need_of_deletion(deletion: &DeleteRangeRequest) -> RequiredPermission {
    RequiredPermission::Keys(write_access(deletion.prev_kv), deletion.range.clone())
}

fn write_access(returns_previous: bool) -> Access {
    if returns_previous { Access::ReadWrite } else { Access::Write }
}

/// The half-open key interval `[start, end)`. Never empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Interval {
    start: Bytes,
    end: End,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl From<&KeyRange> for Interval {
    /// Converts a key range. If the range ends before it starts, the interval contains only the
    /// start key.
    fn from(range: &KeyRange) -> Interval {
        let end = if range.is_single() || range.is_empty() {
            End::Before([&range.key[..], b"\0"].concat().into())
        } else {
            range.end().map_or(End::Unbounded, |_| End::Before(range.range_end.clone()))
        };
        Interval { start: range.key.clone(), end }
    }
}

impl Interval {
    pub(crate) fn to_range(&self) -> KeyRange {
        match &self.end {
            End::Before(end) => KeyRange::between(self.start.clone(), end.clone()),
            End::Unbounded => KeyRange::from_key(self.start.clone()),
        }
    }
}

/// A set of keys, as sorted intervals that neither overlap nor touch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeySet(pub Vec<Interval>);

impl KeySet {
    pub(crate) fn contains(&self, interval: &Interval) -> bool {
        let after = self.0.partition_point(|own| own.start <= interval.start);
        self.0[..after].last().is_some_and(|own| interval.end <= own.end)
    }

    /// Iterates over the start and end of each range that is not in the set.
    pub(crate) fn gaps(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let starts = self.0.iter().filter_map(|interval| match &interval.end {
            End::Before(key) => Some(&key[..]),
            End::Unbounded => None,
        });
        let ends = self.0.iter().map(|interval| Some(&interval.start[..]));
        [&b""[..]].into_iter().chain(starts).zip(ends.chain([None]))
    }
}

impl FromIterator<Interval> for KeySet {
    fn from_iter<I: IntoIterator<Item = Interval>>(intervals: I) -> KeySet {
        let mut merged: Vec<Interval> = Vec::new();
        for next in intervals.into_iter().collect::<BTreeSet<_>>() {
            match merged.last_mut() {
                Some(last) if End::Before(next.start.clone()) <= last.end => {
                    last.end = next.end.max(last.end.clone());
                }
                _ => merged.push(next),
            }
        }
        KeySet(merged)
    }
}
