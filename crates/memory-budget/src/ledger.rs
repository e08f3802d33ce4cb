//! The bookkeeping of one pool: who holds how much, and whose turn it is.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use crate::{ClientIdentity, Limits, Usage};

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
    /// The state of each identity, indexed by its id. The ids in `vacant_identities` are unused.
    identities: Vec<IdentityState>,
    vacant_identities: Vec<usize>,
    /// The ids of the identities that have a name.
    named: BTreeMap<ClientIdentity, usize>,
    /// See [`Pool::set_ceiling`](crate::Pool::set_ceiling).
    ceiling: u64,
    /// The round-robin queue of identities that wait for room in the common part. The first account
    /// of the identity at the front is always blocked, because its next request does not fit yet.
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
    identity: usize,
    held: Balance,
    /// The waiting requests with their amounts, oldest first.
    queue: BTreeMap<Ticket, (u64, Waker)>,
    /// Whether the account is queued in [`IdentityState::turns`]. An account that holds its full
    /// share is not queued, even if it has waiting requests.
    has_turn: bool,
    /// See [`Pool::weighted_account`](crate::Pool::weighted_account).
    weight: u64,
}

#[derive(Debug, Default)]
struct IdentityState {
    name: Option<ClientIdentity>,
    /// The number of its open accounts.
    accounts: usize,
    /// The sum over its accounts.
    held: Balance,
    /// The round-robin queue of its accounts that wait.
    turns: VecDeque<usize>,
    /// Whether the identity is queued in [`Ledger::turns`]. An identity at the ceiling is not.
    has_turn: bool,
}

/// The place of a waiting account: the position of its identity in [`Ledger::turns`], and its own in
/// [`IdentityState::turns`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    identity: usize,
    account: usize,
}

impl Place {
    const HEAD: Place = Place { identity: 0, account: 0 };
}

impl IdentityState {
    /// Whether its accounts wait until it holds less than the ceiling.
    fn is_paused(&self) -> bool {
        !self.has_turn && !self.turns.is_empty()
    }
}

impl Balance {
    fn sum(self) -> u64 {
        self.common + self.reserve
    }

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
            identities: Vec::new(),
            vacant_identities: Vec::new(),
            named: BTreeMap::new(),
            ceiling: u64::MAX,
            turns: VecDeque::new(),
            first: None,
            last_ticket: 0,
            waiting: 0,
            granted: BTreeMap::new(),
        }
    }

    /// Opens an account. Without a name, it counts as a separate identity.
    pub(crate) fn open(&mut self, name: Option<&ClientIdentity>, weight: u64) -> usize {
        let known = name.and_then(|name| self.named.get(name).copied());
        let identity = known.unwrap_or_else(|| {
            let state = IdentityState { name: name.cloned(), ..IdentityState::default() };
            let new = insert(&mut self.identities, &mut self.vacant_identities, state);
            self.named.extend(name.map(|name| (name.clone(), new)));
            new
        });
        self.identities[identity].accounts += 1;

        let state = AccountState { identity, weight, ..AccountState::default() };
        insert(&mut self.accounts, &mut self.vacant, state)
    }

    /// Closes an account that has no permits and no waiting requests.
    pub(crate) fn close(&mut self, id: usize) {
        let AccountState { identity, has_turn, .. } = self.accounts[id];
        let state = &mut self.identities[identity];
        self.vacant.push(id);

        // An account stays queued after its last request is cancelled, until its turn comes.
        if has_turn {
            state.turns.retain(|queued| *queued != id);
            if state.turns.is_empty() && std::mem::take(&mut state.has_turn) {
                self.turns.retain(|queued| *queued != identity);
            }
        }

        state.accounts -= 1;
        if state.accounts == 0 {
            self.vacant_identities.push(identity);
            if let Some(name) = state.name.take() {
                self.named.remove(&name);
            }
        }
    }

    /// Changes how much an identity may hold, and grants the waiting requests that this allows.
    pub(crate) fn set_ceiling(&mut self, ceiling: u64) {
        let is_higher = ceiling > self.ceiling;
        self.ceiling = ceiling;
        if is_higher {
            (0..self.identities.len()).for_each(|identity| self.queue_identity(identity));
        }
        self.serve_turns();
    }

    /// Returns the pool's usage. Its capacity includes `max_credit`, the most that it could borrow.
    pub(crate) fn usage(&self, max_credit: u64) -> Usage {
        let capacity = self.limits.common + self.limits.reserve + max_credit;
        Usage { capacity, used: self.total.sum(), waiting: self.waiting }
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
        self.accounts[id].held.sum()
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
        if self.waiting > 0 || self.identity_of(id).is_paused() {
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
        let is_next = account.queue.is_empty() && self.may_overtake() && self.may_skip_queue(id);
        let threshold = self.limits.share.min(self.free().saturating_mul(account.weight));
        is_next && amount <= self.free() && account.held.common < threshold
    }

    /// Whether the ceiling lets an account get a permit outside of its turn. When an identity drops
    /// below the ceiling, the accounts that have waited for that go first.
    fn may_skip_queue(&self, id: usize) -> bool {
        self.is_below_ceiling(self.accounts[id].identity) && !self.identity_of(id).is_paused()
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

    /// The reserve is divided between the identities, and one more that may still arrive. Each
    /// identity's part is divided between its accounts.
    fn fits_in_reserve(&self, id: usize, amount: u64) -> bool {
        let Limits { reserve, minimum, .. } = self.limits;
        let identity = self.identity_of(id);
        let parts = self.identities.len() - self.vacant_identities.len() + 1;
        let part = reserve / parts as u64;
        let quota = reserve / (parts * identity.accounts).max(MIN_ACCOUNTS) as u64;

        let fits = |held: Balance, limit: u64| held.reserve.saturating_add(amount) <= limit;
        fits(self.accounts[id].held, quota.max(minimum))
            && fits(identity.held, part.max(minimum))
            && fits(self.total, reserve)
            && self.may_skip_queue(id)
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

    /// Serves the identities in turn, until a request does not fit in the common part.
    fn serve_turns(&mut self) {
        while let Some(&identity) = self.turns.front() {
            let id = self.identities[identity].turns[0];
            let is_eligible = self.is_below_share(id) && self.is_below_ceiling(identity);
            match self.next_request(id) {
                Some((ticket, amount)) if amount > self.free() && is_eligible => {
                    self.set_first(ticket, amount);
                    return self.backfill();
                }
                _ => self.take_turn(Place::HEAD),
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
        while self.free() > self.common() / 16
            && self.may_overtake()
            && let Some(place) = self.next_to_overtake()
        {
            self.take_turn(place);
        }
    }

    /// The first waiting account that is not blocked by a request that is too large. The accounts of
    /// the head request's identity come last.
    fn next_to_overtake(&self) -> Option<Place> {
        let own = self.is_below_ceiling(self.turns[0]).then_some(0);
        (1..self.turns.len()).chain(own).find_map(|identity| {
            let fits = |id: &usize| self.next_amount(*id).is_none_or(|next| next <= self.free());
            let account = self.identities[self.turns[identity]].turns.iter().position(fits)?;
            Some(Place { identity, account }).filter(|place| *place != Place::HEAD)
        })
    }

    /// Grants the next request of a waiting account. If they have more requests, the account and its
    /// identity move to the back of their queues.
    fn take_turn(&mut self, place: Place) {
        let identity = self.turns[place.identity];
        // The head request keeps its place while another account of its identity overtakes it.
        if place.identity > 0 || place == Place::HEAD {
            self.turns.remove(place.identity);
            self.identities[identity].has_turn = false;
        }

        if self.is_below_ceiling(identity)
            && let Some(id) = self.identities[identity].turns.remove(place.account)
        {
            self.accounts[id].has_turn = false;
            if self.is_below_share(id) {
                self.grant_next(id, false);
            }
            self.give_turn(id);
        }
    }

    /// Queues an account and its identity, unless they are queued already or may not be served.
    fn give_turn(&mut self, id: usize) {
        let AccountState { identity, has_turn, .. } = self.accounts[id];
        if !has_turn && self.next_amount(id).is_some() && self.is_below_share(id) {
            self.accounts[id].has_turn = true;
            self.identities[identity].turns.push_back(id);
        }
        self.queue_identity(identity);
    }

    fn queue_identity(&mut self, identity: usize) {
        if self.identities[identity].is_paused() && self.is_below_ceiling(identity) {
            self.identities[identity].has_turn = true;
            self.turns.push_back(identity);
        }
    }

    fn identity_of(&self, id: usize) -> &IdentityState {
        &self.identities[self.accounts[id].identity]
    }

    fn is_below_share(&self, id: usize) -> bool {
        self.accounts[id].held.common < self.limits.share
    }

    fn is_below_ceiling(&self, identity: usize) -> bool {
        let IdentityState { name, held, .. } = &self.identities[identity];
        name.is_none() || held.sum() < self.ceiling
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
        *self.identities[self.accounts[id].identity].held.part(allocation) += allocation.amount;
        *self.total.part(allocation) += allocation.amount;
        if let Some(first) = self.overtaken(allocation) {
            first.overtaken_by += allocation.amount;
        }
    }

    fn subtract(&mut self, id: usize, allocation: Allocation) {
        *self.accounts[id].held.part(allocation) -= allocation.amount;
        *self.identities[self.accounts[id].identity].held.part(allocation) -= allocation.amount;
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

/// Stores `state` at a vacant index, or else at the end. Returns the index.
fn insert<T>(states: &mut Vec<T>, vacant: &mut Vec<usize>, state: T) -> usize {
    let Some(index) = vacant.pop() else {
        states.push(state);
        return states.len() - 1;
    };
    states[index] = state;
    index
}
