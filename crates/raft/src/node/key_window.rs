//! Tracks which idempotency keys have expired, that is, are older than the configured key window.
//!
//! The age of a key is measured from the time at which this process applied the key's log entry.
//! Entries from before the process started count as applied at its start. The measured age is thus
//! never greater than the real age. Only the local monotonic clock is used, so a wrong wall clock
//! cannot expire a key early.

use std::collections::VecDeque;
use std::time::Duration;

use balsa_raft_core::Index;
use tokio::time::Instant;

/// The window is divided into this many time steps. A key may be kept for one step longer than the
/// window.
const STEPS: u32 = 64;

/// Records the times at which this process applied its recent log entries.
pub(crate) struct KeyWindow {
    window: Duration,
    /// The start time and the last applied index of each time step in which entries were applied.
    steps: VecDeque<(Instant, Index)>,
    expired_through: Index,
}

impl KeyWindow {
    pub(crate) fn new(window: Duration) -> KeyWindow {
        KeyWindow { window, steps: VecDeque::new(), expired_through: Index::ZERO }
    }

    /// Records that the entries up to `index` are applied.
    pub(crate) fn record(&mut self, index: Index, now: Instant) {
        match self.steps.back_mut() {
            Some((start, last)) if now - *start < self.window / STEPS => *last = index,
            _ => {
                self.steps.push_back((now, index));
                self.expired_through(now);
            }
        }
    }

    /// The index of the last entry whose idempotency key has expired, because the entry was applied
    /// longer ago than the key window.
    pub(crate) fn expired_through(&mut self, now: Instant) -> Index {
        let min_age = self.window.saturating_add(self.window / STEPS);
        while let Some(&(start, last)) = self.steps.front()
            && now - start >= min_age
        {
            self.expired_through = last;
            self.steps.pop_front();
        }
        self.expired_through
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_expires_after_the_window_and_within_one_more_step() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut window = KeyWindow::new(Duration::from_secs(64));
        window.record(Index(1), at(0));
        window.record(Index(2), at(999));
        window.record(Index(3), at(5000));

        assert_eq!(window.expired_through(at(64_999)), Index::ZERO);
        assert_eq!(window.expired_through(at(65_000)), Index(2));
        assert_eq!(window.expired_through(at(70_000)), Index(3));
    }

    #[test]
    fn the_history_is_bounded() {
        let start = Instant::now();
        let mut window = KeyWindow::new(Duration::from_secs(1));
        for index in 0..10_000 {
            window.record(Index(index), start + Duration::from_millis(index));
        }
        assert!(window.steps.len() <= STEPS as usize + 2);
    }
}
