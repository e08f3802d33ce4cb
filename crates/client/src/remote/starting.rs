//! Makes a client's writes wait for the watches that it has created before them.
//!
//! [`Client::watch`](crate::Client::watch) returns at once, but a remote watch learns its first
//! revision only a round trip later. A write that overtook that round trip would be missed.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use balsa_kv_types::{Error, SharedError};
use tokio::sync::watch::Sender;
use tokio::time::timeout;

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
