//! The pools that borrow from one shared part.

use std::task::Waker;

use crate::ledger::Ledger;
use crate::{Limits, Usage};

/// The ledgers of some pools. Each one's credit always reflects what the others have borrowed, so
/// together they never borrow more than `shared`, unless a permit is forced.
#[derive(Debug)]
pub struct Group {
    shared: u64,
    ledgers: Vec<Ledger>,
}

impl Group {
    pub fn new(shared: u64, limits: &[Limits]) -> Group {
        let ledgers = limits.iter().copied().map(Ledger::new).collect();
        let mut group = Group { shared, ledgers };
        group.update_credits();
        group
    }

    /// Changes the ledger of a pool. Also returns the tasks whose requests were served, in any pool.
    pub fn change<T>(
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

    pub fn usage(&self, pool: usize) -> Usage {
        self.ledgers[pool].usage(credit(self.shared))
    }

    pub fn blocks_a_request(&self, pool: usize, account: usize) -> bool {
        let is_nearly_exhausted = self.borrowed() > self.shared - self.shared / 4;
        self.ledgers[pool].blocks_a_request(account, is_nearly_exhausted)
    }

    fn borrowed(&self) -> u64 {
        self.ledgers.iter().map(Ledger::borrowed).sum()
    }

    /// A new credit may serve requests, which lowers the credits of the other pools. So this repeats
    /// until nothing more is borrowed.
    fn update_credits(&mut self) {
        loop {
            let before = self.borrowed();
            for pool in 0..self.ledgers.len() {
                let others = self.borrowed() - self.ledgers[pool].borrowed();
                self.ledgers[pool].set_credit(credit(self.shared.saturating_sub(others)));
            }
            if self.borrowed() == before {
                return;
            }
        }
    }
}

/// How much a pool may borrow of what the others have left. The rest keeps room for them to grow.
fn credit(left: u64) -> u64 {
    left - left / 8
}
