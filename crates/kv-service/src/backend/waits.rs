//! Measures how long the requests of a server's call have waited, for the log of slow requests.
//!
//! The totals are part of the call's [`Backend`], so measuring takes no lock and allocates nothing.
//! The clock is read only if a step really has to wait.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;

use super::Backend;

/// How long requests have waited; see [`Backend::waits`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// The wait for memory, a thread, disk space or the client's turn.
    pub queue: Duration,
    /// The wait for a leader, for a quorum, and for this member to apply the earlier entries.
    pub quorum: Duration,
}

impl Backend {
    /// How long the requests made through this backend have waited, including those that have
    /// failed or were cancelled. A clone starts at zero.
    ///
    /// This is accurate only on a backend from [`Backend::with_accounts`], and only if its requests
    /// are made one after another.
    pub fn waits(&self) -> Waits {
        Waits { queue: self.waits.queue.get(), quorum: self.waits.quorum.get() }
    }

    /// Counts the time until `future` is ready or dropped as [`Waits::queue`].
    pub(super) fn in_queue<F>(&self, future: F) -> Timed<'_, F> {
        Timed { future, total: &self.waits.queue, is_on: self.is_timed, start: None }
    }

    /// Counts the time until `future` is ready or dropped as [`Waits::quorum`].
    pub(super) fn for_quorum<F>(&self, future: F) -> Timed<'_, F> {
        Timed { future, total: &self.waits.quorum, is_on: self.is_timed, start: None }
    }

    /// Subtracts the time for applying a write from the wait for its reply.
    pub(super) fn exclude_from_quorum(&self, applying: Duration) {
        if self.is_timed {
            self.waits.quorum.set(self.waits.quorum.get().saturating_sub(applying));
        }
    }
}

#[derive(Default)]
pub(super) struct WaitTotals {
    queue: Total,
    quorum: Total,
}

impl Clone for WaitTotals {
    fn clone(&self) -> WaitTotals {
        WaitTotals::default()
    }
}

/// A duration in nanoseconds.
#[derive(Default)]
struct Total(AtomicU64);

impl Total {
    fn get(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    fn set(&self, total: Duration) {
        self.0.store(u64::try_from(total.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// A future whose wait is added to a total when it is dropped.
pub(super) struct Timed<'a, F> {
    future: F,
    total: &'a Total,
    is_on: bool,
    /// When the wait began, and the total at that time. Adding to that earlier total keeps a wait
    /// inside another one from being counted twice.
    start: Option<(Instant, Duration)>,
}

impl<F> Timed<'_, F> {
    /// Measures the wait on any backend, for a caller that needs the result of [`Timed::finish`].
    pub(super) fn always_timed(mut self) -> Self {
        self.is_on = true;
        self
    }

    /// Adds the wait to the total, and returns it.
    pub(super) fn finish(&mut self) -> Duration {
        let Some((start, before)) = self.start.take() else { return Duration::ZERO };
        let waited = start.elapsed();
        self.total.set(before + waited);
        waited
    }
}

impl<F: Future + Unpin> Future for Timed<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let poll = Pin::new(&mut self.future).poll(context);
        if poll.is_pending() && self.is_on && self.start.is_none() {
            self.start = Some((Instant::now(), self.total.get()));
        }
        poll
    }
}

impl<F> Drop for Timed<'_, F> {
    fn drop(&mut self) {
        self.finish();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn timed<F>(total: &Total, future: F) -> Timed<'_, F> {
        Timed { future, total, is_on: true, start: None }
    }

    #[tokio::test(start_paused = true)]
    async fn nested_and_cancelled_waits_count_once() {
        let total = Total::default();
        timed(&total, pin!(async {})).await;
        assert_eq!(total.get(), Duration::ZERO);

        let inner = async {
            timed(&total, pin!(sleep(SECOND))).await;
            timed(&total, pin!(sleep(SECOND))).await;
        };
        timed(&total, pin!(inner)).await;
        assert_eq!(total.get(), 2 * SECOND);

        let cancelled = timeout(SECOND, timed(&total, pin!(sleep(10 * SECOND)))).await;
        assert!(cancelled.is_err());
        assert_eq!(total.get(), 3 * SECOND);
    }
}
