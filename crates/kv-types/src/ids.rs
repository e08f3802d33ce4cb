//! Newtypes for revisions and lease ids. Both are `i64` in etcd's messages, so they are easy to mix
//! up.
//!
//! Requests and responses use these types. The codecs and the MVCC layer convert them to and from
//! plain numbers.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, Sub};

/// A point in the history of the store. A new store is at revision 1, and each transaction that
/// changes a key increments the revision.
///
/// ```
/// use balsa_kv_types::{KeyRange, Revision, WatchRequest};
///
/// // Resume a watch after the last change that was seen.
/// let seen = Revision(41);
/// let request = WatchRequest { start_revision: seen + 1, ..KeyRange::prefix("jobs/").into() };
/// assert_eq!(request.start_revision, 42);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub i64);

impl Revision {
    /// No revision. This is the default.
    ///
    /// In a read it means the latest revision, in a watch the next revision, and in a filter no
    /// bound. In a transaction's comparisons, it is the create and mod revision of a missing key.
    pub const NONE: Revision = Revision(0);
}

impl Add<i64> for Revision {
    type Output = Revision;

    fn add(self, revisions: i64) -> Revision {
        Revision(self.0 + revisions)
    }
}

impl Sub<i64> for Revision {
    type Output = Revision;

    fn sub(self, revisions: i64) -> Revision {
        Revision(self.0 - revisions)
    }
}

impl PartialEq<i64> for Revision {
    fn eq(&self, number: &i64) -> bool {
        self.0 == *number
    }
}

impl PartialOrd<i64> for Revision {
    fn partial_cmp(&self, number: &i64) -> Option<Ordering> {
        self.0.partial_cmp(number)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The id of a lease. etcd's tools show it in hexadecimal, as `{:x}` does.
///
/// Passing a revision where a lease id is expected does not compile:
///
/// ```compile_fail,E0308
/// use balsa_kv_types::{GrantLeaseResponse, PutRequest};
///
/// let granted = GrantLeaseResponse::default();
/// let put = PutRequest { lease: granted.revision, ..PutRequest::new("key", "value") };
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// No lease, which is the default. In a grant, this lets the node choose the id.
    pub const NONE: LeaseId = LeaseId(0);
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::LowerHex for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}
