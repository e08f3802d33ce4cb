//! The resources for which the clients of a server compete.

use crate::{Account, ClientIdentity, Pool};

/// Requests and responses of up to this many bytes need no permit of their own, because the permit
/// that was taken for their call already covers them.
pub const SMALL_BYTES: u64 = 4 << 10;

/// The [weight](Pool::weighted_account) of a client's account for watchers. It lets one client's
/// watchers take four fifths of the memory that is not otherwise in use.
const WATCHER_WEIGHT: u64 = 4;

/// The resources that clients compete for. Each field holds the resource's [`Pool`], or one
/// client's [`Account`] with that pool.
#[derive(Clone, Debug)]
pub struct Resources<T> {
    /// Memory for connections, open calls and streams, and requests that have not been read yet.
    ///
    /// Clients may hold this memory indefinitely, so waiting for it would be pointless. A call for
    /// which there is no room is rejected instead.
    pub calls: T,
    /// Memory for watchers. A node uses the same pool as for `calls`, but a separate account, so
    /// that a client with too many watchers can still open streams.
    pub watchers: T,
    /// Bytes of the requests that are being received or served.
    pub requests: T,
    /// Bytes of responses, from before they are built until they are sent.
    pub responses: T,
    /// Bytes of the writes that are proposed and not applied yet.
    pub proposals: T,
    /// Bytes of the events in the queues of watch streams.
    pub events: T,
    /// Threads for the first attempt of a read, which is aborted if it turns out to be large.
    pub quick_reads: T,
    /// Threads for large reads.
    pub long_reads: T,
    /// Threads on which slow watch streams read past revisions. They have their own pool, so that a
    /// backlog of such streams cannot take the threads of large range reads.
    pub history_reads: T,
    /// Threads for parsing and validating expensive requests. A task that holds one of these
    /// permits must not wait for any pool.
    pub conversions: T,
}

/// The resources of one node.
pub type Pools = Resources<Pool>;

/// One client's accounts, one for each resource.
pub type Accounts = Resources<Account>;

impl Pools {
    /// Opens accounts that count as a separate identity.
    pub fn accounts(&self) -> Accounts {
        self.open(None)
    }

    /// Opens the accounts of one more connection of an identity.
    pub fn accounts_of(&self, identity: &ClientIdentity) -> Accounts {
        self.open(Some(identity))
    }

    fn open(&self, identity: Option<&ClientIdentity>) -> Accounts {
        let account = |pool: &Pool| pool.weighted_account(identity, 1);
        Accounts {
            calls: account(&self.calls),
            watchers: self.watchers.weighted_account(identity, WATCHER_WEIGHT),
            requests: account(&self.requests),
            responses: account(&self.responses),
            proposals: account(&self.proposals),
            events: account(&self.events),
            quick_reads: account(&self.quick_reads),
            long_reads: account(&self.long_reads),
            history_reads: account(&self.history_reads),
            conversions: account(&self.conversions),
        }
    }
}

impl<T> Resources<T> {
    /// Fills each field with the result of a separate call to `new`.
    pub fn from_fn(mut new: impl FnMut() -> T) -> Resources<T> {
        Resources {
            calls: new(),
            watchers: new(),
            requests: new(),
            responses: new(),
            proposals: new(),
            events: new(),
            quick_reads: new(),
            long_reads: new(),
            history_reads: new(),
            conversions: new(),
        }
    }

    /// Returns the memory resources with their names. `watchers` is left out, because it shares the
    /// pool of `calls`.
    pub fn memory(&self) -> [(&'static str, &T); 5] {
        let Resources { calls, requests, responses, proposals, events, .. } = self;
        [
            ("calls", calls),
            ("requests", requests),
            ("responses", responses),
            ("proposals", proposals),
            ("events", events),
        ]
    }
}
