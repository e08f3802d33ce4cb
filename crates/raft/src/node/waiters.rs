//! Wakes the callers of [`wait_for`](super::ReplicatedNode::wait_for) when the state has changed.
//!
//! Any change may be the one that a caller waits for, so every caller must check again after each
//! change. With thousands of callers, that costs far more than the write itself. So the wakeups
//! come from a separate task, not from the apply worker, and that task delays them in proportion to
//! the number of callers: by 10 ms for 1,000 callers. One check then covers many writes, and
//! checking takes a bounded share of the CPU time.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::Index;
use tokio::time::sleep;

use balsa_raft_runtime::environment::{Executor, watch};

/// How much each waiter adds to the delay of a wakeup. This is about ten times the cost of waking a
/// task that does a small check.
const DELAY_PER_WAITER: Duration = Duration::from_micros(10);
/// If the computed delay is shorter than this, waiters are woken immediately, because timers are
/// not precise enough for it.
const MIN_DELAY: Duration = Duration::from_millis(1);

pub(crate) struct Waiters {
    count: Arc<watch::Sender<u32>>,
    wakeups: watch::Receiver<()>,
}

impl Waiters {
    /// Spawns the task, which runs until `applied` or the runtime closes.
    pub(crate) fn spawn(runtime: &Executor, mut applied: watch::Receiver<Index>) -> Waiters {
        let count = Arc::new(watch::Sender::new(0_u32));
        let (wake, wakeups) = watch::channel(());

        let mut counts = count.subscribe();
        runtime.spawn(async move {
            while counts.wait_for(|count| *count > 0).await.is_ok() {
                if applied.changed().await.is_err() {
                    return;
                }

                let delay = DELAY_PER_WAITER * *counts.borrow();
                if delay >= MIN_DELAY {
                    sleep(delay).await;
                    applied.mark_unchanged();
                }
                wake.send_replace(());
            }
        });
        Waiters { count, wakeups }
    }

    /// Registers a waiter, which sees all changes from now on.
    pub(crate) fn register(&self) -> Waiter<'_> {
        let mut wakeups = self.wakeups.clone();
        wakeups.mark_unchanged();
        self.count.send_if_modified(|count| {
            *count += 1;
            *count == 1
        });
        Waiter { count: &self.count, wakeups }
    }
}

pub(crate) struct Waiter<'a> {
    count: &'a watch::Sender<u32>,
    wakeups: watch::Receiver<()>,
}

impl Waiter<'_> {
    /// Waits until the state may have changed since the last call. Fails if the node has ended.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::Closed> {
        self.wakeups.changed().await
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.count.send_if_modified(|count| {
            *count -= 1;
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_many_waiters_are_woken_late() {
        let (applied, receiver) = watch::channel(Index(0));
        let waiters = Waiters::spawn(&Executor::from(Handle::current()), receiver);
        for (count, delay_ms) in [(1, 0), (10_000, 100), (1, 0)] {
            let mut registered: Vec<Waiter> = (0..count).map(|_| waiters.register()).collect();
            let start = Instant::now();
            applied.send_modify(|index| *index = index.next());

            for waiter in &mut registered {
                waiter.changed().await.expect("the task is running");
            }
            assert_eq!(start.elapsed().as_millis(), delay_ms, "{count} waiters");
        }

        drop(applied);
        assert!(waiters.register().changed().await.is_err());
    }
}
