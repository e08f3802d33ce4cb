//! Exponential backoff between retries.

use std::time::Duration;

/// Capped exponential backoff.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Delays that double from `initial` up to `max`.
    pub fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff { initial, max, next: initial }
    }

    /// The delay after another failure.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next.min(self.max);
        self.next = delay.saturating_mul(2);
        delay
    }

    /// Jumps to the maximum delay, for a failure that is not transient.
    pub fn slow_down(&mut self) {
        self.next = self.max;
    }

    /// Starts over with the initial delay.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(20), ms(100));
        let delays = [(); 5].map(|()| backoff.next_delay());
        assert_eq!(delays, [20, 40, 80, 100, 100].map(ms));
        backoff.reset();
        assert_eq!(backoff.next_delay(), ms(20));
        backoff.slow_down();
        assert_eq!([(); 2].map(|()| backoff.next_delay()), [ms(100); 2]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).next_delay(), Duration::MAX);
    }
}
