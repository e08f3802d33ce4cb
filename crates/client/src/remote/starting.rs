//! Coordinates the watches of one client while they start or resume.
//!
//! [`Client::watch`](crate::Client::watch) returns at once, but a remote watch learns its first
//! revision only a round trip later. A write that overtook that round trip would be missed, so writes
//! wait for the [`StartingWatches`].
//!
//! After a failover, all watches resume at the same moment. They take [`Turns`], so that lease
//! renewals and other calls do not queue behind thousands of their requests.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use balsa_kv_types::{Error, SharedError};
use tokio::sync::watch::Sender;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

/// How many watches send requests to start or resume at the same time.
const CONCURRENT_STARTS: usize = 64;

/// The turns of watches that start or resume.
#[derive(Debug)]
pub(super) struct Turns {
    pub permits: Semaphore,
    /// Tells the waiting watches that one with a turn has found no member with a leader.
    pub outage: Notify,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns { permits: Semaphore::new(CONCURRENT_STARTS), outage: Notify::new() }
    }
}

/// The watches that do not know their first revision yet.
#[derive(Debug, Default)]
pub(super) struct StartingWatches {
    numbers: Sender<BTreeSet<u64>>,
    next_number: AtomicU64,
}

/// Counts one watch as starting, until it is dropped.
#[derive(Debug)]
pub(super) struct StartGuard {
    numbers: Sender<BTreeSet<u64>>,
    number: u64,
}

impl StartingWatches {
    pub(super) fn add(&self) -> StartGuard {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        // Nobody waits for a watch to be added, so nobody is woken.
        self.numbers.send_if_modified(|numbers| !numbers.insert(number));
        StartGuard { numbers: self.numbers.clone(), number }
    }

    /// Waits for the watches that are starting now, but not for later ones.
    pub(super) async fn wait(&self, limit: Duration) -> Result<(), Error> {
        let Some(last) = self.numbers.borrow().last().copied() else { return Ok(()) };

        let mut numbers = self.numbers.subscribe();
        let started = numbers.wait_for(|numbers| numbers.first().is_none_or(|first| *first > last));
        timeout(limit, started).await.map(drop).map_err(|_| {
            let why = "no member with a leader has responded to a watch that was created earlier";
            Error::Unreachable(SharedError::new(io::Error::other(why)))
        })
    }
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        self.numbers.send_if_modified(|numbers| numbers.remove(&self.number));
    }
}
