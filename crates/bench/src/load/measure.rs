//! The measurements of a load.

use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;

/// The histogram's upper bound, in microseconds: one hour.
const MAX_MICROS: u64 = 3_600_000_000;

/// The histogram's precision, in significant decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The latency, throughput and CPU time of a load.
#[derive(Clone, Debug)]
pub struct Measurement {
    /// The latencies of successful calls, in microseconds.
    latency: Histogram<u64>,
    /// The time from the start of the first call to the end of the last.
    pub elapsed: Duration,
    /// The number of failed calls.
    pub errors: u64,
    /// The first failure.
    pub first_error: Option<String>,
    /// The CPU time that the measured processes used during the load.
    pub cpu: Duration,
}

impl Measurement {
    /// An empty measurement.
    pub fn new() -> Self {
        let latency = Histogram::new_with_bounds(1, MAX_MICROS, SIGNIFICANT_DIGITS)
            .expect("the bounds are constant and valid");
        Self { latency, elapsed: Duration::ZERO, errors: 0, first_error: None, cpu: Duration::ZERO }
    }

    /// Records a successful call.
    pub fn add_success(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latency.saturating_record(micros.clamp(1, MAX_MICROS));
    }

    /// Records a failed call.
    pub fn add_failure(&mut self, error: impl FnOnce() -> String) {
        self.errors += 1;
        self.first_error.get_or_insert_with(error);
    }

    /// Merges the results of a client that ran concurrently. The elapsed time does not change.
    pub fn add_concurrent(&mut self, other: &Measurement) {
        self.latency.add(&other.latency).expect("all histograms have the same bounds");
        self.errors += other.errors;
        if self.first_error.is_none() {
            self.first_error.clone_from(&other.first_error);
        }
    }

    /// Merges the results of a load that ran at another time, summing elapsed and CPU times.
    pub fn add_sequential(&mut self, later: &Measurement) {
        self.add_concurrent(later);
        self.elapsed += later.elapsed;
        self.cpu += later.cpu;
    }

    /// The number of successful calls.
    pub fn successes(&self) -> u64 {
        self.latency.len()
    }

    /// Successful calls per second.
    pub fn throughput(&self) -> f64 {
        ratio(self.successes() as f64, self.elapsed.as_secs_f64())
    }

    /// The latency at a quantile from 0 to 1, in milliseconds. 0.99 gives p99.
    pub fn latency_ms(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }

    /// The CPU time per successful call, in microseconds.
    pub fn cpu_micros(&self) -> f64 {
        ratio(self.cpu.as_secs_f64() * 1e6, self.successes() as f64)
    }
}

impl Default for Measurement {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "calls:      {}", self.successes())?;
        writeln!(formatter, "seconds:    {:.3}", self.elapsed.as_secs_f64())?;
        writeln!(formatter, "calls/s:    {:.1}", self.throughput())?;
        for (name, quantile) in [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)] {
            writeln!(formatter, "{:<11} {:.3} ms", format!("{name}:"), self.latency_ms(quantile))?;
        }

        writeln!(formatter, "max:        {:.3} ms", self.latency_ms(1.0))?;
        if !self.cpu.is_zero() {
            writeln!(formatter, "cpu/call:   {:.1} us", self.cpu_micros())?;
        }

        write!(formatter, "errors:     {}", self.errors)?;
        if let Some(error) = &self.first_error {
            write!(formatter, ", the first: {error}")?;
        }
        Ok(())
    }
}

/// The quotient, or 0 if the divisor is 0.
fn ratio(dividend: f64, divisor: f64) -> f64 {
    if divisor > 0.0 { dividend / divisor } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(millis: &[u64]) -> Measurement {
        let mut measure = Measurement::new();
        millis.iter().for_each(|ms| measure.add_success(Duration::from_millis(*ms)));
        measure.elapsed = Duration::from_secs(2);
        measure.cpu = Duration::from_millis(1);
        measure
    }

    #[test]
    fn results_of_concurrent_clients_keep_the_elapsed_time() {
        let mut all = calls(&[1, 1, 1]);
        all.add_concurrent(&calls(&[9]));
        assert_eq!(all.successes(), 4);
        assert_eq!(all.throughput(), 2.0);
        assert!((all.latency_ms(0.5) - 1.0).abs() < 0.01);
        assert!((all.latency_ms(1.0) - 9.0).abs() < 0.1);
        assert_eq!(all.cpu_micros(), 250.0);
    }

    #[test]
    fn elapsed_times_of_sequential_loads_are_summed() {
        let mut all = calls(&[1, 1, 1, 1]);
        all.add_sequential(&calls(&[1; 6]));
        assert_eq!(all.throughput(), 2.5);
        assert_eq!(all.cpu_micros(), 200.0);
    }

    #[test]
    fn failures_are_counted_and_the_first_is_kept() {
        let mut all = Measurement::new();
        all.add_failure(|| "first".into());
        let mut other = Measurement::new();
        other.add_failure(|| "second".into());
        all.add_concurrent(&other);
        assert_eq!((all.errors, all.first_error.as_deref()), (2, Some("first")));
        assert_eq!((all.throughput(), all.cpu_micros()), (0.0, 0.0));
        assert!(all.to_string().ends_with("errors:     2, the first: first"), "{all}");
    }

    #[test]
    fn a_latency_outside_the_bounds_is_still_counted() {
        let mut measure = Measurement::new();
        measure.add_success(Duration::ZERO);
        measure.add_success(Duration::from_secs(100_000));
        assert_eq!(measure.successes(), 2);
    }
}
