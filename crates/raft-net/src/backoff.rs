//! Exponential backoff between retries.

use std::time::Duration;

/// Capped exponential backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Delays that double from `initial` up to `max`.
    pub fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, next: first }
    }

    /// The delay after another failure.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.next.min(self.longest);
        self.next = pause.saturating_mul(2);
        pause
    }

    /// Jumps to the maximum delay, for a failure that is not transient.
    pub fn slow_down(&mut self) {
        self.next = self.longest;
    }

    /// Starts over with the initial delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(20), ms(100));
        let pauses = [(); 5].map(|()| backoff.next_pause());
        assert_eq!(pauses, [20, 40, 80, 100, 100].map(ms));
        backoff.reset();
        assert_eq!(backoff.next_pause(), ms(20));
        backoff.slow_down();
        assert_eq!([(); 2].map(|()| backoff.next_pause()), [ms(100); 2]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).next_pause(), Duration::MAX);
    }
}
