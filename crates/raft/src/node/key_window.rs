//! Measures which idempotency keys have outlived their window.
//!
//! A key is at least as old as the time since this process applied its entry. That needs only the
//! monotonic clock of one node, so a wrong time of day cannot expire a key early. Entries from
//! before the start count as applied at the start.

use std::collections::VecDeque;
use std::time::Duration;

use balsa_raft_core::Index;
use tokio::time::Instant;

/// The window is measured in this many steps. A key may outlive it by one step.
const STEPS: u32 = 64;

/// When this process applied its recent entries.
pub(crate) struct KeyWindow {
    window: Duration,
    /// For each step that had entries: when it began, and its last entry.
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

    /// The last entry that was applied more than a window ago.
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
