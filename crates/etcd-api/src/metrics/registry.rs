//! The registry, which creates each series when it is first asked for.
//!
//! It is the source of both `/metrics` and the [pushed metrics](super::push). As in etcd, metrics
//! are sorted by name, and so are the labels of a series: scripts match whole lines.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use balsa_panics::recover;
use prometheus::core::{MetricVec, MetricVecBuilder};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts, TextEncoder};

/// The bucket bounds for durations, in seconds: doubling from 1 ms to 8 s.
const SECONDS: [f64; 14] = [
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// The names and values of the labels of a series, in any order.
type Labels = [(&'static str, String)];

/// Metrics of one type, by name.
type Families<F> = Mutex<HashMap<&'static str, F>>;

/// The metrics of one node. All series of a metric must have the same label names.
#[derive(Default)]
pub struct Registry {
    registry: prometheus::Registry,
    counters: Families<IntCounterVec>,
    gauges: Families<GaugeVec>,
    histograms: Families<HistogramVec>,
}

impl Registry {
    pub fn new() -> Registry {
        Registry::default()
    }

    /// A counter with these labels.
    pub fn counter(&self, name: &'static str, help: &'static str, labels: &Labels) -> Counter {
        let create = |names: &[&str]| IntCounterVec::new(Opts::new(name, help), names);
        Counter(self.series(&self.counters, name, labels, create))
    }

    /// A gauge with these labels.
    pub fn gauge(&self, name: &'static str, help: &'static str, labels: &Labels) -> Gauge {
        let create = |names: &[&str]| GaugeVec::new(Opts::new(name, help), names);
        Gauge(self.series(&self.gauges, name, labels, create))
    }

    /// A duration histogram with these labels. The name must end in `_seconds`.
    pub fn seconds(&self, name: &'static str, help: &'static str, labels: &Labels) -> Histogram {
        self.histogram(name, help, labels, &SECONDS)
    }

    /// A histogram with these labels, and these ascending upper bounds of its buckets.
    pub fn histogram(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &Labels,
        bounds: &[f64],
    ) -> Histogram {
        let create = |names: &[&str]| {
            HistogramVec::new(HistogramOpts::new(name, help).buckets(bounds.to_vec()), names)
        };
        Histogram(self.series(&self.histograms, name, labels, create))
    }

    /// The current values of all metrics.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }

    /// The same in the Prometheus text format.
    pub fn render(&self) -> String {
        let text = TextEncoder::new().encode_to_string(&self.gather());
        text.expect("each gathered metric has a name and a series")
    }

    fn series<B: MetricVecBuilder + 'static>(
        &self,
        families: &Families<MetricVec<B>>,
        name: &'static str,
        labels: &Labels,
        create: impl FnOnce(&[&str]) -> prometheus::Result<MetricVec<B>>,
    ) -> B::M {
        let mut labels: Vec<_> = labels.iter().map(|(name, value)| (*name, &**value)).collect();
        labels.sort_unstable();
        let (names, values): (Vec<&str>, Vec<&str>) = labels.into_iter().unzip();

        let mut families = families.lock().unwrap_or_else(recover);
        let family = families.entry(name).or_insert_with(|| {
            let family = create(&names).expect("the metric has valid names and a description");
            let registered = self.registry.register(Box::new(family.clone()));
            registered.expect("no metric of another type has this name");
            family
        });
        family.with_label_values(&values)
    }
}

/// A number that only increases.
#[derive(Clone, Debug)]
pub struct Counter(prometheus::IntCounter);

impl Counter {
    pub fn increment(&self, amount: u64) {
        self.0.inc_by(amount);
    }

    /// Catches up with a total that is counted elsewhere.
    pub fn absolute(&self, total: u64) {
        // Otherwise a scrape and a push could both add the same difference.
        static CATCHING_UP: Mutex<()> = Mutex::new(());
        let _guard = CATCHING_UP.lock().unwrap_or_else(recover);
        self.0.inc_by(total.saturating_sub(self.0.get()));
    }
}

/// A number that may also decrease.
#[derive(Clone, Debug)]
pub struct Gauge(prometheus::Gauge);

impl Gauge {
    pub fn set(&self, value: impl Into<f64>) {
        self.0.set(value.into());
    }
}

/// Counts values in buckets.
#[derive(Clone, Debug)]
pub struct Histogram(prometheus::Histogram);

impl Histogram {
    /// Records a duration, in seconds.
    pub fn record(&self, duration: Duration) {
        self.observe(duration.as_secs_f64());
    }

    /// Records a value in the histogram's own unit.
    pub fn observe(&self, value: f64) {
        self.0.observe(value);
    }
}

/// Bucket bounds that double.
pub fn doubling(first: f64, count: i32) -> Vec<f64> {
    (0..count).map(|power| first * f64::from(1 << power)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_series_and_labels_are_sorted() {
        let registry = Registry::new();
        let label = |name, value: &str| (name, value.to_owned());
        registry.gauge("z", "Last.", &[]).set(1);
        registry.counter("a", "First.", &[label("y", "1"), label("x", "3")]).increment(1);
        registry.counter("a", "First.", &[label("y", "4"), label("x", "2")]).increment(2);
        registry.counter("a", "First.", &[label("x", "2"), label("y", "4")]).increment(3);

        let text = registry.render();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(samples, [r#"a{x="2",y="4"} 5"#, r#"a{x="3",y="1"} 1"#, "z 1"]);
    }

    #[test]
    fn a_counter_follows_a_total_and_never_decreases() {
        let counter = Registry::new().counter("a", "A total.", &[]);
        let values = [5, 5, 7, 6].map(|total| {
            counter.absolute(total);
            counter.0.get()
        });
        assert_eq!(values, [5, 5, 7, 7]);
    }
}
