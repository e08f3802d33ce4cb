//! Random sequences of all operations, checked against a model.
//!
//! The model is a plain list of the permits and requests that exist. It does not say who is served
//! next. It says what the pools must report, what they must grant, and what they must never exceed.

use std::sync::atomic::Ordering;

use balsa_memory_budget::{Account, Borrower, ClientIdentity, Limits, Meter, Permit, Pool};
use balsa_testkit::Random;

use crate::Request;

const POOLS: usize = 3;
const ACCOUNTS: usize = 3;
const STEPS: usize = 300;

#[test]
fn random_sequences_match_the_model() {
    (0..300).for_each(run);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn random_sequences_match_the_model_long() {
    (0..100_000).for_each(run);
}

fn run(seed: u64) {
    let result = std::panic::catch_unwind(|| {
        let mut model = Model::new(Random::new(seed));
        for _ in 0..STEPS {
            model.step();
            model.collect_permits();
            model.check_usage();
        }
        model.drain();
    });
    assert!(result.is_ok(), "seed {seed} fails");
}

struct Model {
    random: Random,
    shared: u64,
    limits: [Limits; POOLS],
    headrooms: [u64; POOLS],
    pools: [Pool; POOLS],
    /// Whether this run forces permits, and so may overdraw the pools.
    forces: bool,
    /// Whether this run has accounts that share an identity, and sets ceilings.
    has_identities: bool,
    /// The open accounts. Permits and requests may outlive them.
    accounts: Vec<(Owner, Account)>,
    opened: usize,
    permits: Vec<(Owner, Permit)>,
    /// The requests that wait, with their amounts.
    requests: Vec<(Owner, u64, Request)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Owner {
    pool: usize,
    account: usize,
}

impl Model {
    fn new(mut random: Random) -> Model {
        let shared = 100 * random.below(4);
        let limits = [(); POOLS].map(|()| Limits {
            common: 100,
            reserve: 64 * random.below(3),
            share: 1 + random.below(150),
            minimum: random.below(2) * random.below(8),
        });
        let borrowers = limits.map(|limits| Borrower { limits, headroom: 40 * random.below(2) });
        let mut model = Model {
            forces: random.one_in(2),
            has_identities: random.one_in(2),
            random,
            shared,
            limits,
            headrooms: borrowers.map(|borrower| borrower.headroom),
            pools: Pool::sharing(shared, borrowers),
            accounts: Vec::new(),
            opened: 0,
            permits: Vec::new(),
            requests: Vec::new(),
        };
        model.accounts = (0..POOLS * ACCOUNTS).map(|number| model.open(number % POOLS)).collect();
        model
    }

    fn open(&mut self, pool: usize) -> (Owner, Account) {
        self.opened += 1;
        let identity = ClientIdentity::Address([10, 0, 0, self.random.below(2) as u8].into());
        let is_named = self.has_identities && !self.random.one_in(4);
        let account = self.pools[pool].weighted_account(is_named.then_some(&identity), 1);
        (Owner { pool, account: self.opened }, account)
    }

    fn step(&mut self) {
        let slot = self.index_below(self.accounts.len());
        let (owner, account) = self.accounts[slot].clone();
        let bound = 1 + self.random.below(250);
        let amount = self.random.below(bound);

        match self.random.below(16) {
            0 => self.accounts[slot] = self.open(owner.pool),
            1..5 => self.requests.push((owner, amount, Request::new(&account, amount))),
            5..7 => self.try_acquire(owner, &account, amount),
            7 if self.has_identities && self.random.one_in(2) => {
                self.pools[owner.pool].set_ceiling(self.random.one_in(2).then_some(amount));
            }
            7 => self.cancel_request(),
            _ if self.permits.is_empty() => {}
            operation => {
                let index = self.index_below(self.permits.len());
                let (owner, permit) = self.permits.swap_remove(index);
                let permits = self.change_permit(operation, permit, amount);
                self.permits.extend(permits.into_iter().map(|permit| (owner, permit)));

                // The request may just have been served, without knowing it yet.
                if self.random.one_in(8) {
                    self.cancel_request();
                }
            }
        }
    }

    /// A newcomer gets whatever is free, borrowed memory included, unless others wait.
    fn try_acquire(&mut self, owner: Owner, account: &Account, amount: u64) {
        let usage = self.pools[owner.pool].usage();
        let is_newcomer = account.held() == 0;
        let is_due = is_newcomer && usage.waiting == 0 && usage.used + amount <= account.largest();
        let Limits { minimum, reserve, .. } = self.limits[owner.pool];
        let is_minimum = account.held() + amount <= minimum && usage.used + amount <= reserve;

        match account.try_acquire(amount) {
            Some(permit) => {
                assert_eq!(permit.amount(), amount);
                self.permits.push((owner, permit));
            }
            None if self.has_identities => {}
            None => assert!(!is_due && !is_minimum, "{amount} was refused at {usage:?}"),
        }
    }

    fn cancel_request(&mut self) {
        if !self.requests.is_empty() {
            let index = self.index_below(self.requests.len());
            self.requests.swap_remove(index);
        }
    }

    /// Returns what remains of the permit.
    fn change_permit(&mut self, operation: u64, mut permit: Permit, amount: u64) -> Vec<Permit> {
        let before = permit.amount();
        match operation {
            8 | 9 => {
                let is_resized = permit.try_resize(amount);
                assert!(is_resized || amount > before, "shrinking always succeeds");
                assert_eq!(permit.amount(), if is_resized { amount } else { before });
                vec![permit]
            }
            10 if self.forces => {
                permit.force_resize(amount);
                assert_eq!(permit.amount(), amount);
                vec![permit]
            }
            11 => {
                let part = permit.split(amount);
                assert_eq!(part.amount(), amount.min(before));
                assert_eq!(part.amount() + permit.amount(), before);
                vec![permit, part]
            }
            12 => {
                let mut meter = Meter::new(permit, 2);
                let is_covered = meter.add(amount);
                let part = meter.split(amount / 2);
                let rest = meter.finish();
                let total = part.amount() + rest.amount();
                assert_eq!(total, if is_covered { 2 * amount } else { before });
                vec![part, rest]
            }
            _ => Vec::new(),
        }
    }

    /// Runs the tasks that were woken. The others must have nothing to collect.
    fn collect_permits(&mut self) {
        for (owner, amount, mut request) in std::mem::take(&mut self.requests) {
            if !request.is_served() {
                request.woken.0.store(true, Ordering::Relaxed);
                assert!(!request.is_served(), "a request was served, but its task not woken");
            }

            let Some(permit) = request.permit.take() else {
                self.requests.push((owner, amount, request));
                continue;
            };
            let guaranteed = amount.min(self.limits[owner.pool].common);
            assert!((guaranteed..=amount).contains(&permit.amount()));
            self.permits.push((owner, permit));
        }
    }

    fn check_usage(&self) {
        for (owner, account) in &self.accounts {
            assert_eq!(account.held(), self.held(|other| other == *owner));
        }

        let mut borrowed = 0;
        for (index, pool) in self.pools.iter().enumerate() {
            let usage = pool.usage();
            let waiting = self.requests.iter().filter(|(owner, ..)| owner.pool == index).count();
            assert_eq!(usage.used, self.held(|owner| owner.pool == index));
            assert_eq!(usage.waiting, waiting as u64);
            assert!(usage.used > 0 || waiting == 0, "requests wait for an empty pool");

            let Limits { common, reserve, .. } = self.limits[index];
            borrowed += usage.used.saturating_sub(common + reserve);
        }
        assert!(self.forces || borrowed <= self.shared, "the pools have borrowed {borrowed}");

        // The model does not know which permits are from a reserve, so this is a lower bound.
        for (owner, account) in &self.accounts {
            let others = (0..POOLS).filter(|pool| *pool != owner.pool);
            let loan = |pool: usize| {
                self.held(|owner| owner.pool == pool).saturating_sub(self.limits[pool].common)
            };
            let left = self.shared.saturating_sub(others.map(loan).sum());
            let credit = left.saturating_sub(self.headrooms[owner.pool]);
            assert!(account.largest() >= self.limits[owner.pool].common + credit);
        }
    }

    /// Each pool serves all its requests, although the later pools return nothing meanwhile.
    fn drain(&mut self) {
        for pool in 0..POOLS {
            while let Some(index) = self.permits.iter().position(|(owner, _)| owner.pool == pool) {
                drop(self.permits.swap_remove(index));
                self.collect_permits();
                self.check_usage();
            }
            assert_eq!(self.pools[pool].usage().waiting, 0, "requests wait forever");
        }
    }

    fn held(&self, is_counted: impl Fn(Owner) -> bool) -> u64 {
        let permits = self.permits.iter().filter(|(owner, _)| is_counted(*owner));
        permits.map(|(_, permit)| permit.amount()).sum()
    }

    fn index_below(&mut self, length: usize) -> usize {
        self.random.below(length as u64) as usize
    }
}
