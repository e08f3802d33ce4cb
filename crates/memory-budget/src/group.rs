//! A group of pools that can exceed their own sizes by borrowing from a shared budget.

use std::task::Waker;

use crate::ledger::Ledger;
use crate::{Borrower, Usage};

/// The ledgers of all pools that borrow from the same shared budget.
///
/// A pool's credit is the amount that it may borrow. It is updated whenever another pool borrows or
/// repays, so the pools together never borrow more than `shared`. Only a forced resize of a permit
/// can exceed that limit.
#[derive(Debug)]
pub(crate) struct Group {
    shared: u64,
    ledgers: Vec<Ledger>,
    /// The [`Borrower::headroom`] of each pool.
    headrooms: Vec<u64>,
}

impl Group {
    pub(crate) fn new(shared: u64, pools: &[Borrower]) -> Group {
        let ledgers = pools.iter().map(|pool| Ledger::new(pool.limits)).collect();
        let headrooms = pools.iter().map(|pool| pool.headroom).collect();
        let mut group = Group { shared, ledgers, headrooms };
        group.update_credits();
        group
    }

    /// Runs `change` on the ledger of a pool. Returns its result, and the wakers of all requests in
    /// the group that were granted as a consequence.
    pub(crate) fn change<T>(
        &mut self,
        pool: usize,
        change: impl FnOnce(&mut Ledger) -> T,
    ) -> (T, Vec<Waker>) {
        let borrowed = self.ledgers[pool].borrowed();
        let result = change(&mut self.ledgers[pool]);

        if self.ledgers[pool].borrowed() != borrowed {
            self.update_credits();
        }

        let mut served = Vec::new();
        for ledger in &mut self.ledgers {
            served.append(&mut ledger.served);
        }
        (result, served)
    }

    pub(crate) fn usage(&self, pool: usize) -> Usage {
        self.ledgers[pool].usage(self.credit(pool, 0))
    }

    pub(crate) fn blocks_a_request(&self, pool: usize, account: usize) -> bool {
        let is_nearly_exhausted = self.borrowed() > self.shared - self.shared / 4;
        self.ledgers[pool].blocks_a_request(account, is_nearly_exhausted)
    }

    fn borrowed(&self) -> u64 {
        self.ledgers.iter().map(Ledger::borrowed).sum()
    }

    /// The amount that a pool may borrow, given that the other pools have borrowed `others` in
    /// total.
    fn credit(&self, pool: usize, others: u64) -> u64 {
        self.shared.saturating_sub(others).saturating_sub(self.headrooms[pool])
    }

    /// Recomputes how much each pool may borrow.
    ///
    /// A larger credit may let a pool grant waiting requests. The pool then borrows more, which
    /// lowers the credits of the other pools. The loop therefore repeats until the borrowed total
    /// is stable.
    fn update_credits(&mut self) {
        loop {
            let before = self.borrowed();
            for pool in 0..self.ledgers.len() {
                let others = self.borrowed() - self.ledgers[pool].borrowed();
                let credit = self.credit(pool, others);
                self.ledgers[pool].set_credit(credit);
            }
            if self.borrowed() == before {
                return;
            }
        }
    }
}
