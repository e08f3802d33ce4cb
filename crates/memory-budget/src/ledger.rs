//! The bookkeeping of one pool: who holds how much, and whose turn it is.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use crate::{Limits, Usage};

/// The reserve is divided as if there were at least this many accounts. Otherwise the first
/// accounts could take all of it, and leave nothing for accounts that are opened later.
const MIN_ACCOUNTS: usize = 16;

/// Identifies a waiting request. Tickets increase, so they also order an account's queue.
pub(crate) type Ticket = u64;

/// The ledger's record of one permit: its size, and where it was granted from.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Allocation {
    pub amount: u64,
    pub is_from_reserve: bool,
    /// The [`QueueHead::id`] of the request that was waiting at the head of the queue when this
    /// permit was granted, or 0 if no request was waiting.
    pub overtook: Ticket,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    limits: Limits,
    /// How much the pool may borrow beyond [`Limits::common`], given what the other pools have
    /// borrowed.
    credit: u64,
    /// The tasks to wake once the lock is released.
    pub served: Vec<Waker>,
    total: Balance,
    /// The state of each account, indexed by account id.
    accounts: Vec<AccountState>,
    /// The ids of closed accounts, which new accounts reuse.
    vacant: Vec<usize>,
    /// The round-robin queue of accounts that wait for room in the common part. The account at the
    /// front is always blocked, because its next request does not fit yet.
    turns: VecDeque<usize>,
    /// The request that waits at the head of `turns`; `None` if `turns` is empty.
    first: Option<QueueHead>,
    last_ticket: Ticket,
    waiting: u64,
    /// The requests that have been granted, but whose tasks have not collected their permits yet.
    granted: BTreeMap<Ticket, Allocation>,
}

#[derive(Clone, Copy, Debug)]
struct QueueHead {
    /// A number that is assigned anew each time a request reaches the head of the queue.
    ///
    /// The same request can reach the head more than once, because it leaves the queue while its
    /// account holds its full share. Each time, `overtaken_by` restarts at zero. A released permit
    /// is subtracted from `overtaken_by` only if it was granted under the current id.
    id: Ticket,
    ticket: Ticket,
    amount: u64,
    /// The total size of the live permits that were granted while this request waited at the head.
    overtaken_by: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Balance {
    common: u64,
    reserve: u64,
}

#[derive(Debug, Default)]
struct AccountState {
    held: Balance,
    /// The waiting requests with their amounts, oldest first.
    queue: BTreeMap<Ticket, (u64, Waker)>,
    /// Whether the account is queued in [`Ledger::turns`]. An account that holds its full share is
    /// not queued, even if it has waiting requests.
    has_turn: bool,
    /// See [`Pool::weighted_account`](crate::Pool::weighted_account).
    weight: u64,
}

impl Balance {
    fn part(&mut self, allocation: Allocation) -> &mut u64 {
        if allocation.is_from_reserve { &mut self.reserve } else { &mut self.common }
    }
}

impl Ledger {
    pub(crate) fn new(limits: Limits) -> Ledger {
        Ledger {
            limits,
            credit: 0,
            served: Vec::new(),
            total: Balance::default(),
            accounts: Vec::new(),
            vacant: Vec::new(),
            turns: VecDeque::new(),
            first: None,
            last_ticket: 0,
            waiting: 0,
            granted: BTreeMap::new(),
        }
    }

    pub(crate) fn open(&mut self, weight: u64) -> usize {
        let id = self.vacant.pop().unwrap_or_else(|| {
            self.accounts.push(AccountState::default());
            self.accounts.len() - 1
        });
        self.accounts[id].weight = weight;
        id
    }

    /// Closes an account that has no permits and no waiting requests. If the account is still in
    /// `turns`, it is skipped when its turn comes.
    pub(crate) fn close(&mut self, id: usize) {
        self.vacant.push(id);
    }

    /// Returns the pool's usage. Its capacity includes `max_credit`, the most that it could borrow.
    pub(crate) fn usage(&self, max_credit: u64) -> Usage {
        let capacity = self.limits.common + self.limits.reserve + max_credit;
        Usage { capacity, used: self.total.common + self.total.reserve, waiting: self.waiting }
    }

    /// The current size of the common part, including what the pool may borrow.
    pub(crate) fn common(&self) -> u64 {
        self.limits.common + self.credit
    }

    /// The amount that the pool has borrowed: its use of the common part beyond [`Limits::common`].
    pub(crate) fn borrowed(&self) -> u64 {
        self.total.common.saturating_sub(self.limits.common)
    }

    /// Changes how much the pool may borrow, and grants the waiting requests that now fit.
    pub(crate) fn set_credit(&mut self, credit: u64) {
        self.credit = credit;
        self.serve_turns();
    }

    pub(crate) fn held_by(&self, id: usize) -> u64 {
        let Balance { common, reserve } = self.accounts[id].held;
        common + reserve
    }

    /// Whether releasing the permits of account `id` could help a waiting request. `is_loan_wanted`
    /// means that the shared part is running low, so this pool should repay what it has borrowed.
    pub(crate) fn blocks_a_request(&self, id: usize, is_loan_wanted: bool) -> bool {
        let account = &self.accounts[id];
        let has_waiters = !self.turns.is_empty() || !account.queue.is_empty();
        let must_repay = is_loan_wanted && self.borrowed() > 0;
        account.held.common > 0 && (has_waiters || must_repay)
    }

    /// Polls a request, and returns its allocation once it is granted. If the first poll cannot
    /// grant it, the request is queued and its place is stored in `ticket`.
    pub(crate) fn poll(
        &mut self,
        id: usize,
        amount: u64,
        ticket: &mut Option<Ticket>,
        waker: &Waker,
    ) -> Option<Allocation> {
        if ticket.is_none() {
            let mut allocation = Allocation::default();
            if self.try_resize(id, &mut allocation, amount.min(self.common())) {
                return Some(allocation);
            }

            let new = self.new_ticket();
            self.waiting += 1;
            self.accounts[id].queue.insert(new, (amount, waker.clone()));
            *ticket = Some(new);
            self.serve(id);
        }

        let ticket = (*ticket)?;

        if let Some((_, known)) = self.accounts[id].queue.get_mut(&ticket) {
            known.clone_from(waker);
        }
        self.granted.remove(&ticket)
    }

    /// Cancels a request. If it was already granted, its allocation is released.
    pub(crate) fn cancel(&mut self, id: usize, ticket: Ticket) {
        if self.accounts[id].queue.remove(&ticket).is_some() {
            self.waiting -= 1;
        } else if let Some(allocation) = self.granted.remove(&ticket) {
            self.subtract(id, allocation);
        }
        self.serve(id);
    }

    pub(crate) fn try_resize(
        &mut self,
        id: usize,
        allocation: &mut Allocation,
        amount: u64,
    ) -> bool {
        let old = *allocation;
        self.subtract(id, old);

        let is_from_reserve = match amount {
            _ if amount <= old.amount => Some(old.is_from_reserve),
            _ if self.fits_without_waiting(id, amount) => Some(false),
            _ => self.fits_in_reserve(id, amount).then_some(true),
        };
        if let Some(is_from_reserve) = is_from_reserve {
            let overtook = if amount <= old.amount { old.overtook } else { self.first_id() };
            *allocation = Allocation { amount, is_from_reserve, overtook };
        }

        self.add(id, *allocation);
        if self.waiting > 0 {
            self.serve(id);
        }

        is_from_reserve.is_some()
    }

    /// Resizes an allocation and charges it to the common part, even if that exceeds the limit.
    /// Returns whether the common part is still within its limit.
    pub(crate) fn force(&mut self, id: usize, allocation: &mut Allocation, amount: u64) -> bool {
        self.subtract(id, *allocation);
        *allocation = Allocation { amount, is_from_reserve: false, overtook: self.first_id() };
        self.add(id, *allocation);
        let has_room = self.total.common <= self.common();

        // If the permit has moved out of the reserve, a waiting request may now fit there.
        self.serve(id);
        has_room
    }

    fn new_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn free(&self) -> u64 {
        self.common().saturating_sub(self.total.common)
    }

    fn fits_without_waiting(&self, id: usize, amount: u64) -> bool {
        let account = &self.accounts[id];
        let is_next = account.queue.is_empty() && self.may_overtake();
        let threshold = self.limits.share.min(self.free().saturating_mul(account.weight));
        is_next && amount <= self.free() && account.held.common < threshold
    }

    fn first_id(&self) -> Ticket {
        self.first.map_or(0, |first| first.id)
    }

    /// Whether a later request may be granted ahead of the request at the head of the queue.
    ///
    /// Overtaking is allowed as long as it does not delay the head request. That is the case if the
    /// head request would not fit even after all permits that overtook it were released.
    ///
    /// For example, suppose that the head request needs 50, and overtaking permits hold 10. If 20
    /// are free, it must wait for older permits anyway, so overtaking continues. Once 40 are free,
    /// only the overtaking permits are in its way, so overtaking stops.
    fn may_overtake(&self) -> bool {
        self.first.is_none_or(|first| first.amount > self.free() + first.overtaken_by)
    }

    fn fits_in_reserve(&self, id: usize, amount: u64) -> bool {
        let accounts = (self.accounts.len() - self.vacant.len()).max(MIN_ACCOUNTS);
        let quota = self.limits.reserve / accounts as u64;
        let held = self.accounts[id].held.reserve.saturating_add(amount);
        held <= quota.max(self.limits.minimum) && self.total.reserve + amount <= self.limits.reserve
    }

    /// Grants all waiting requests that now fit. `changed` is the account whose permits or requests
    /// have just changed. Its requests may also be granted from the reserve.
    fn serve(&mut self, changed: usize) {
        while self.next_amount(changed).is_some_and(|amount| self.fits_in_reserve(changed, amount))
        {
            self.grant_next(changed, true);
        }
        self.give_turn(changed);
        self.serve_turns();
    }

    /// Serves the accounts in turn, until a request does not fit in the common part.
    fn serve_turns(&mut self) {
        while let Some(&id) = self.turns.front() {
            match self.next_request(id) {
                Some((ticket, amount)) if amount > self.free() && self.is_below_share(id) => {
                    self.set_first(ticket, amount);
                    return self.backfill();
                }
                _ => self.take_turn(0),
            }
        }
        self.first = None;
    }

    fn set_first(&mut self, ticket: Ticket, amount: u64) {
        self.first = Some(match self.first {
            Some(first) if first.ticket == ticket => QueueHead { amount, ..first },
            _ => QueueHead { id: self.new_ticket(), ticket, amount, overtaken_by: 0 },
        });
    }

    /// Lets later requests that fit overtake the head request, for as long as
    /// [`Ledger::may_overtake`] allows that. Stops once the free space is down to a sixteenth of
    /// the common part.
    fn backfill(&mut self) {
        let mut position = 1;
        while self.free() > self.common() / 16
            && self.may_overtake()
            && let Some(&id) = self.turns.get(position)
        {
            match self.next_amount(id) {
                Some(amount) if amount > self.free() => position += 1,
                _ => self.take_turn(position),
            }
        }
    }

    /// Grants the next request of the account at `position` in `turns`. If the account has more
    /// requests and is below its share, it moves to the back of the queue.
    fn take_turn(&mut self, position: usize) {
        let Some(id) = self.turns.remove(position) else { return };
        self.accounts[id].has_turn = false;
        if self.is_below_share(id) {
            self.grant_next(id, false);
            self.give_turn(id);
        }
    }

    fn give_turn(&mut self, id: usize) {
        if !self.accounts[id].has_turn && self.next_amount(id).is_some() && self.is_below_share(id)
        {
            self.accounts[id].has_turn = true;
            self.turns.push_back(id);
        }
    }

    fn is_below_share(&self, id: usize) -> bool {
        self.accounts[id].held.common < self.limits.share
    }

    /// Returns an account's oldest waiting request, and the amount that it would be granted now.
    ///
    /// The amount is capped at the current size of the common part. The request therefore fits as
    /// soon as this pool's permits are released, no matter what other pools have borrowed.
    fn next_request(&self, id: usize) -> Option<(Ticket, u64)> {
        let (ticket, (amount, _)) = self.accounts[id].queue.first_key_value()?;
        Some((*ticket, self.common().min(*amount)))
    }

    fn next_amount(&self, id: usize) -> Option<u64> {
        self.next_request(id).map(|(_, amount)| amount)
    }

    fn grant_next(&mut self, id: usize, is_from_reserve: bool) {
        let Some((ticket, (amount, waker))) = self.accounts[id].queue.pop_first() else { return };
        let amount = amount.min(self.common());
        let allocation = Allocation { amount, is_from_reserve, overtook: self.first_id() };
        self.add(id, allocation);
        self.granted.insert(ticket, allocation);
        self.served.push(waker);
        self.waiting -= 1;
    }

    fn add(&mut self, id: usize, allocation: Allocation) {
        *self.accounts[id].held.part(allocation) += allocation.amount;
        *self.total.part(allocation) += allocation.amount;
        if let Some(first) = self.overtaken(allocation) {
            first.overtaken_by += allocation.amount;
        }
    }

    fn subtract(&mut self, id: usize, allocation: Allocation) {
        *self.accounts[id].held.part(allocation) -= allocation.amount;
        *self.total.part(allocation) -= allocation.amount;
        if let Some(first) = self.overtaken(allocation) {
            first.overtaken_by -= allocation.amount;
        }
    }

    fn overtaken(&mut self, allocation: Allocation) -> Option<&mut QueueHead> {
        self.first
            .as_mut()
            .filter(|first| first.id == allocation.overtook && !allocation.is_from_reserve)
    }
}
