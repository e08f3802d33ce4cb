//! Pools of a limited resource, usually bytes of memory, that many clients share fairly.
//!
//! Each client has an [`Account`] with a [`Pool`]. It takes a [`Permit`] before it allocates, and
//! keeps the permit for as long as the allocation lives. A client with several connections has an
//! account for each, all with the same [`ClientIdentity`]. A pool is shared between the identities
//! first, and each identity's part between its accounts.
//!
//! ```text
//!   ├── reserve ──────┤├── common part ───────────────┬╌╌ borrowed ╌╌┤
//!    an equal part for  waiting identities take turns,
//!    every identity     and so do the accounts of each
//! ```
//!
//! A pool has a small *reserve*, in which every account has a quota, and a *common part*, for which
//! the accounts compete:
//!
//! - **Turns.** When the common part is exhausted, requests wait. Each account's requests are
//!   granted in order. The identities are served round-robin, and so are the accounts of each.
//! - **Backfilling.** Small requests may overtake a large request that is waiting, but only while
//!   the large request has to wait for older permits anyway. A large request therefore neither
//!   starves nor blocks the pool.
//! - **Shares.** An account that already holds its *share* of the common part must wait, even if
//!   the pool has room. This keeps one client from taking everything with many requests. A single
//!   request may still be as large as the whole common part.
//! - **The ceiling.** [`Pool::set_ceiling`] limits what all accounts of an identity hold together.
//! - **The reserve.** A request that the common part cannot grant now is granted from the reserve,
//!   if it fits in the account's quota. A client that needs little thus does not wait for clients
//!   that need much.
//! - **Borrowing.** Pools created by [`Pool::sharing`] can extend their common parts by borrowing
//!   from one *shared part*, so a pool's own size is a guarantee and not a cap. A request never
//!   waits for another pool to repay, because that could deadlock. Instead, a request that is
//!   larger than its pool can currently become gets a smaller permit than it asked for.
//!
//! To avoid deadlocks, never wait for a pool while holding one of its permits. For an allocation
//! that grows, use a [`Meter`], which fails instead of waiting. If the meter fails, release
//! everything, wait for a permit of the larger amount, and start again.
//!
//! This crate uses no threads and no clocks, so it works with any async runtime and in a simulator.
//!
//! ```
//! let limits = balsa_memory_budget::Limits { common: 100, reserve: 0, share: 100, minimum: 0 };
//! let pool = balsa_memory_budget::Pool::new(limits);
//! let alice = pool.account();
//! let bob = pool.account();
//! let permit = alice.try_acquire(80).expect("the pool is empty");
//! assert!(bob.try_acquire(30).is_none());
//! drop(permit);
//! assert!(bob.try_acquire(30).is_some());
//! ```

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod group;
mod identity;
mod ledger;
mod resources;

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use balsa_panics::lock;
use group::Group;
use ledger::{Allocation, Ledger, Ticket};

pub use identity::ClientIdentity;
pub use resources::{Accounts, Pools, Resources, SMALL_BYTES};

/// The size of a [`Pool`], in the unit of its permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The size of the common part, for which accounts compete. It excludes what the pool borrows.
    pub common: u64,
    /// The size of the reserve, which is divided equally among the identities, and within each among
    /// its accounts. An account gets at most a sixteenth.
    pub reserve: u64,
    /// The soft limit for one account: while it holds this much of the common part, it gets no
    /// further permit from that part.
    pub share: u64,
    /// The smallest quota that an account has in the reserve, no matter how many accounts there
    /// are. The quota is not guaranteed, because other accounts may already have used up the
    /// reserve.
    pub minimum: u64,
}

/// The configuration of one pool in [`Pool::sharing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Borrower {
    /// The pool's own size, which it has without borrowing.
    pub limits: Limits,
    /// How much of the shared part this pool must leave free when it borrows.
    ///
    /// A larger headroom means a lower priority: pools with less headroom can still borrow after
    /// this one has had to stop.
    pub headroom: u64,
}

/// A limited amount of a resource, which is handed out in permits. Clones refer to the same pool.
#[derive(Clone, Debug)]
pub struct Pool {
    group: Arc<Mutex<Group>>,
    /// The index of this pool in `group`.
    index: usize,
}

/// How much of a [`Pool`] is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The most that the pool can hand out. This is the sum of its common part, its reserve, and
    /// the amount that it could borrow if no other pool had borrowed anything.
    pub capacity: u64,
    /// The sum of all permits.
    pub used: u64,
    /// The number of requests that wait for a permit.
    pub waiting: u64,
}

impl Pool {
    /// Creates a pool that cannot borrow.
    pub fn new(limits: Limits) -> Pool {
        let [pool] = Pool::sharing(0, [Borrower { limits, headroom: 0 }]);
        pool
    }

    /// Creates pools that together may borrow up to `shared` beyond their own limits.
    pub fn sharing<const N: usize>(shared: u64, pools: [Borrower; N]) -> [Pool; N] {
        let group = Arc::new(Mutex::new(Group::new(shared, &pools)));
        std::array::from_fn(|index| Pool { group: Arc::clone(&group), index })
    }

    /// A pool that is never exhausted.
    pub fn unlimited() -> Pool {
        Pool::new(Limits { common: u64::MAX / 2, reserve: 0, share: u64::MAX, minimum: 0 })
    }

    /// Opens an account that counts as a separate identity. The account is closed once all its
    /// clones and all its permits are dropped.
    pub fn account(&self) -> Account {
        self.weighted_account(None, 1)
    }

    /// Opens one more account of an identity.
    pub fn account_of(&self, identity: &ClientIdentity) -> Account {
        self.weighted_account(Some(identity), 1)
    }

    /// Opens an account that may take a larger fraction of the pool without waiting.
    ///
    /// An ordinary account can take permits without waiting until it holds as much as is still
    /// free. In an otherwise unused pool, it can thus take half.
    ///
    /// A weighted account can continue until it holds `weight` times as much as is still free. With
    /// a weight of 4, it can take four fifths of the pool. See [`Permit::try_resize`].
    pub fn weighted_account(&self, identity: Option<&ClientIdentity>, weight: u64) -> Account {
        let id = self.with(|ledger| ledger.open(identity, weight));
        Account(Arc::new(OpenAccount { id, pool: self.clone(), identity: identity.cloned() }))
    }

    /// Sets the soft limit for one identity: while its accounts together hold this much, they get no
    /// further permit, even if the pool has room. `None` lifts the limit.
    ///
    /// An identity that holds nothing can always get a permit. Accounts that were opened without an
    /// identity have no ceiling.
    pub fn set_ceiling(&self, ceiling: Option<u64>) {
        self.with(|ledger| ledger.set_ceiling(ceiling.unwrap_or(u64::MAX).max(1)));
    }

    /// The current usage.
    pub fn usage(&self) -> Usage {
        self.lock().usage(self.index)
    }

    /// Runs `change` on the pool's ledger, and then wakes the tasks whose requests were granted as
    /// a result.
    fn with<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let (result, served) = self.lock().change(self.index, change);
        served.into_iter().for_each(Waker::wake);
        result
    }

    fn lock(&self) -> MutexGuard<'_, Group> {
        lock(&self.group)
    }
}

/// One client's account with a [`Pool`], through which it acquires permits. Clones refer to the
/// same account.
#[derive(Clone, Debug)]
pub struct Account(Arc<OpenAccount>);

#[derive(Debug)]
struct OpenAccount {
    pool: Pool,
    id: usize,
    identity: Option<ClientIdentity>,
}

impl Account {
    /// The identity that the account was opened for, if any.
    pub fn identity(&self) -> Option<&ClientIdentity> {
        self.0.identity.as_ref()
    }

    /// Waits for a permit of size `amount`. If `amount` exceeds [`Account::largest`] when the
    /// request is granted, the permit is reduced to that size.
    ///
    /// Dropping the future gives up its place in the queue.
    pub fn acquire(&self, amount: u64) -> Acquire {
        Acquire { account: Some(self.clone()), amount, ticket: None }
    }

    /// Returns a permit if one is available without waiting; see [`Permit::try_resize`].
    pub fn try_acquire(&self, amount: u64) -> Option<Permit> {
        let mut permit = self.empty_permit();
        permit.try_resize(amount).then_some(permit)
    }

    /// Returns a permit of size zero, which can be resized later.
    pub fn empty_permit(&self) -> Permit {
        Permit { account: Some(self.clone()), allocation: Allocation::default() }
    }

    /// The size of the largest permit that the pool can grant: its common part plus what it could
    /// borrow now.
    pub fn largest(&self) -> u64 {
        self.with(|ledger, _| ledger.common())
    }

    /// The sum of this account's permits.
    pub fn held(&self) -> u64 {
        self.with(|ledger, id| ledger.held_by(id))
    }

    /// Whether this account holds permits that a waiting request may need.
    ///
    /// This is true if the account holds some of the common part while a request waits in the same
    /// pool.
    ///
    /// Requests in other pools may need the permits too. So this is also true if the account's pool
    /// has borrowed, and less than a quarter of the shared part is left.
    pub fn blocks_a_request(&self) -> bool {
        let OpenAccount { pool, id, .. } = &*self.0;
        pool.lock().blocks_a_request(pool.index, *id)
    }

    fn with<T>(&self, change: impl FnOnce(&mut Ledger, usize) -> T) -> T {
        self.0.pool.with(|ledger| change(ledger, self.0.id))
    }
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        self.pool.with(|ledger| ledger.close(self.id));
    }
}

/// The future that [`Account::acquire`] returns.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct Acquire {
    /// The account that makes the request; `None` once the future has completed.
    account: Option<Account>,
    amount: u64,
    /// The place in the queue.
    ticket: Option<Ticket>,
}

impl Future for Acquire {
    type Output = Permit;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Permit> {
        let Acquire { account, amount, ticket } = &mut *self;
        let open = account.as_ref().expect("a completed future is not polled");
        match open.with(|ledger, id| ledger.poll(id, *amount, ticket, context.waker())) {
            Some(allocation) => Poll::Ready(Permit { account: account.take(), allocation }),
            None => Poll::Pending,
        }
    }
}

impl Drop for Acquire {
    fn drop(&mut self) {
        if let (Some(account), Some(ticket)) = (&self.account, self.ticket) {
            account.with(|ledger, id| ledger.cancel(id, ticket));
        }
    }
}

/// The right to use some amount of a pool. Dropping the permit releases that amount.
///
/// The default permit belongs to no pool, and can be resized without limit.
#[derive(Debug, Default)]
#[must_use = "the permit is returned when it is dropped"]
pub struct Permit {
    account: Option<Account>,
    allocation: Allocation,
}

impl Permit {
    /// The size of this permit.
    pub fn amount(&self) -> u64 {
        self.allocation.amount
    }

    /// Resizes the permit if that is possible without waiting, and returns whether it succeeded.
    /// Shrinking always succeeds.
    ///
    /// The permit cannot grow in the common part if that would delay a waiting request, or if the
    /// account's other permits already hold as much as is still free. In both cases, it can still
    /// grow if it fits in the account's quota of the reserve.
    ///
    /// Limiting an account by the free space keeps room for newcomers (dynamic thresholds:
    /// Choudhury and Hahne, 1998). For example, a single client stops at about half of the pool, so
    /// the other half stays available even if that client never releases its permits.
    pub fn try_resize(&mut self, amount: u64) -> bool {
        let Permit { account, allocation } = self;
        match account {
            Some(account) if amount != allocation.amount => {
                account.with(|ledger, id| ledger.try_resize(id, allocation, amount))
            }
            _ => {
                allocation.amount = amount;
                true
            }
        }
    }

    /// Resizes the permit even if that overdraws the pool. Returns whether the pool had room.
    ///
    /// Use this to account for an allocation that already exists. Other requests then wait until
    /// the excess is released.
    pub fn force_resize(&mut self, amount: u64) -> bool {
        if self.try_resize(amount) {
            return true;
        }
        let Permit { account, allocation } = self;
        account
            .as_ref()
            .is_none_or(|account| account.with(|ledger, id| ledger.force(id, allocation, amount)))
    }

    /// Takes up to `amount` away from this permit, and returns it as a new permit.
    pub fn split(&mut self, amount: u64) -> Permit {
        let amount = amount.min(self.allocation.amount);
        self.allocation.amount -= amount;
        Permit {
            account: self.account.clone(),
            allocation: Allocation { amount, ..self.allocation },
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.try_resize(0);
    }
}

/// Tracks the size of a growing allocation, such as a response that is being built, and grows a
/// permit to cover it.
#[derive(Debug)]
pub struct Meter {
    permit: Permit,
    weight: u64,
    free: u64,
    needed: u64,
}

impl Meter {
    /// Creates a meter with a total of zero, which grows `permit` as needed. Each added unit counts
    /// `weight` times, for example 2 for data that will be copied once.
    pub fn new(permit: Permit, weight: u64) -> Meter {
        Meter { permit, weight, free: 0, needed: 0 }
    }

    /// A meter that never fails.
    pub fn unlimited() -> Meter {
        Meter::new(Permit::default(), 1)
    }

    /// Lets the total grow up to `free` before a permit is needed. The caller must have accounted
    /// for that amount elsewhere.
    pub fn with_free(self, free: u64) -> Meter {
        Meter { free, ..self }
    }

    /// Adds `units` to the total, and tries to grow the permit to match. Returns whether the permit
    /// now covers the total. The units are added to the total even if the permit cannot grow.
    pub fn add(&mut self, units: u64) -> bool {
        self.needed = self.needed.saturating_add(units.saturating_mul(self.weight));
        // Ask for an eighth more than is needed, because every resize takes the pool's lock.
        self.is_covered()
            || self.permit.try_resize(self.needed.saturating_add(self.needed / 8))
            || self.permit.try_resize(self.needed)
    }

    /// Subtracts units from the total. The permit keeps its size.
    pub fn remove(&mut self, units: u64) {
        self.needed -= units * self.weight;
    }

    /// The total of the added units, multiplied by the weight.
    pub fn needed(&self) -> u64 {
        self.needed
    }

    /// Whether the total fits in the permit, or in the allowance of [`Meter::with_free`].
    pub fn is_covered(&self) -> bool {
        self.needed <= self.free.max(self.permit.amount())
    }

    /// Subtracts units from the total, and returns a separate permit that covers them.
    pub fn split(&mut self, units: u64) -> Permit {
        self.remove(units);
        self.permit.split(units * self.weight)
    }

    /// Consumes the meter and returns its permit, shrunk to the total if it was larger.
    pub fn finish(mut self) -> Permit {
        self.permit.try_resize(self.needed.min(self.permit.amount()));
        self.permit
    }
}
