//! The current values of metrics, and their text format.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use balsa_panics::lock;
use metrics::{Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Label};

/// The names and values of the labels of a series, in any order.
type Labels = [(&'static str, String)];

/// Registers metrics with the installed [`metrics`] recorder, and also stores their values so that
/// they can be read back.
///
/// A series is created on first use. Looking up a series takes a lock and allocates, so code on a
/// hot path should do that once and keep the handle. A registry created with `Default` does not
/// forward to the recorder.
#[derive(Debug, Default)]
pub struct Registry {
    member: Option<String>,
    families: Mutex<BTreeMap<&'static str, StoredFamily>>,
}

impl Registry {
    /// Creates a registry that adds the label `member` to every series that it forwards to the
    /// recorder.
    pub fn new(member: &str) -> Registry {
        Registry { member: Some(member.to_owned()), families: Mutex::default() }
    }

    /// The value of the label `member`.
    pub fn member(&self) -> Option<&str> {
        self.member.as_deref()
    }

    /// A counter with these labels.
    pub fn counter(&self, name: &'static str, help: &'static str, labels: &Labels) -> Counter {
        Counter::from_arc(self.series(Kind::Counter, name, help, labels, &[]))
    }

    /// A gauge with these labels.
    pub fn gauge(&self, name: &'static str, help: &'static str, labels: &Labels) -> Gauge {
        Gauge::from_arc(self.series(Kind::Gauge, name, help, labels, &[]))
    }

    /// A histogram of durations, whose buckets double from 1 ms to 8 s.
    pub fn seconds(&self, name: &'static str, help: &'static str, labels: &Labels) -> Histogram {
        self.histogram(name, help, labels, &doubling(0.001, 14))
    }

    /// A histogram whose buckets have these ascending upper bounds. The bounds apply only to
    /// [`Registry::gather`]; the installed recorder chooses its own buckets.
    pub fn histogram(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &Labels,
        bounds: &[f64],
    ) -> Histogram {
        let bounds = [bounds, &[f64::INFINITY]].concat();
        Histogram::from_arc(self.series(Kind::Histogram, name, help, labels, &bounds))
    }

    /// The current values of all metrics, sorted by name and then by labels.
    pub fn gather(&self) -> Vec<Family> {
        let families = lock(&self.families);
        families.iter().map(|(name, family)| family.read(name)).collect()
    }

    /// Removes every series whose value for `label` satisfies `is_obsolete`. The installed recorder
    /// keeps its copies, because the facade cannot delete a series.
    pub(crate) fn remove(&self, label: &str, is_obsolete: impl Fn(&str) -> bool) {
        for family in lock(&self.families).values_mut() {
            family.series.retain(|labels, _| {
                !labels.iter().any(|(name, value)| *name == label && is_obsolete(value))
            });
        }
    }

    fn series(
        &self,
        kind: Kind,
        name: &'static str,
        help: &'static str,
        labels: &Labels,
        bounds: &[f64],
    ) -> Arc<StoredSeries> {
        let mut labels = labels.to_vec();
        labels.sort_unstable();

        let mut families = lock(&self.families);
        let family = families.entry(name).or_insert(StoredFamily { kind, help, series: [].into() });
        assert_eq!(family.kind, kind, "all series of {name} are of one kind");

        let series = family.series.entry(labels).or_insert_with_key(|labels| {
            let mut series = StoredSeries::new(bounds);
            if let Some(member) = &self.member {
                let labels = labels.iter().map(|(name, value)| Label::new(*name, value.clone()));
                let member = Label::new("member", member.clone());
                series.register(kind, name, help, labels.chain([member]).collect());
            }
            Arc::new(series)
        });
        Arc::clone(series)
    }
}

/// Returns `count` histogram bucket bounds, starting at `first` and doubling each time.
pub fn doubling(first: f64, count: i32) -> Vec<f64> {
    (0..count).map(|power| first * f64::from(1 << power)).collect()
}

/// The kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A number that only increases.
    Counter,
    /// A number that may also decrease.
    Gauge,
    /// Counts values in buckets.
    Histogram,
}

/// A metric with all its series, at one moment. It is displayed in the Prometheus text format.
#[derive(Clone, Debug)]
pub struct Family {
    /// The name.
    pub name: String,
    /// The description, in one line.
    pub help: &'static str,
    /// The kind.
    pub kind: Kind,
    /// One series for each set of labels.
    pub series: Vec<Series>,
}

/// The values of a metric for one set of labels.
#[derive(Clone, Debug)]
pub struct Series {
    /// The labels, except for `member`. They are sorted by name, because scripts that match whole
    /// lines of the text format depend on the order.
    pub labels: Vec<(&'static str, String)>,
    /// The value; for a histogram, the sum of all values.
    pub value: f64,
    /// The upper bound and the count of each bucket of a histogram. The counts are not cumulative,
    /// and the last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Family { name, help, kind, series } = self;
        writeln!(f, "# HELP {name} {help}")?;
        writeln!(f, "# TYPE {name} {}", format!("{kind:?}").to_lowercase())?;

        for Series { labels, value, buckets } in series {
            let labels: Vec<String> =
                labels.iter().map(|(name, value)| format_label(name, value)).collect();
            let labels = labels.join(",");
            let braced = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
            if *kind != Kind::Histogram {
                writeln!(f, "{name}{braced} {value}")?;
                continue;
            }

            let comma = if labels.is_empty() { "" } else { "," };
            let mut total = 0;
            for (bound, count) in buckets {
                total += count;
                let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
                writeln!(f, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {total}")?;
            }
            writeln!(f, "{name}_sum{braced} {value}")?;
            writeln!(f, "{name}_count{braced} {total}")?;
        }
        Ok(())
    }
}

fn format_label(name: &str, value: &str) -> String {
    let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    format!("{name}=\"{value}\"")
}

#[derive(Debug)]
struct StoredFamily {
    kind: Kind,
    help: &'static str,
    series: BTreeMap<Vec<(&'static str, String)>, Arc<StoredSeries>>,
}

impl StoredFamily {
    fn read(&self, name: &'static str) -> Family {
        let StoredFamily { kind, help, .. } = *self;
        let series = self.series.iter().map(|(labels, series)| {
            let bits = series.value.load(Ordering::Relaxed);
            let value = if kind == Kind::Counter { bits as f64 } else { f64::from_bits(bits) };
            let buckets = series.buckets.iter();
            let buckets = buckets.map(|(bound, count)| (*bound, count.load(Ordering::Relaxed)));
            Series { labels: labels.clone(), value, buckets: buckets.collect() }
        });
        Family { name: name.to_owned(), help, kind, series: series.collect() }
    }
}

/// The storage behind a counter, gauge or histogram handle.
#[derive(Debug)]
struct StoredSeries {
    /// An integer for a counter, and otherwise the bits of a float.
    value: AtomicU64,
    buckets: Vec<(f64, AtomicU64)>,
    // The recorder's handles. Only the one for the kind of this series is used.
    counter: Counter,
    gauge: Gauge,
    histogram: Histogram,
}

impl StoredSeries {
    fn new(bounds: &[f64]) -> StoredSeries {
        StoredSeries {
            value: AtomicU64::new(0),
            buckets: bounds.iter().map(|bound| (*bound, AtomicU64::new(0))).collect(),
            counter: Counter::noop(),
            gauge: Gauge::noop(),
            histogram: Histogram::noop(),
        }
    }

    fn register(&mut self, kind: Kind, name: &'static str, help: &'static str, labels: Vec<Label>) {
        match kind {
            Kind::Counter => {
                metrics::describe_counter!(name, help);
                self.counter = metrics::counter!(name, labels);
            }
            Kind::Gauge => {
                metrics::describe_gauge!(name, help);
                self.gauge = metrics::gauge!(name, labels);
            }
            Kind::Histogram => {
                metrics::describe_histogram!(name, help);
                self.histogram = metrics::histogram!(name, labels);
            }
        }
    }
}

impl CounterFn for StoredSeries {
    fn increment(&self, amount: u64) {
        self.value.fetch_add(amount, Ordering::Relaxed);
        self.counter.increment(amount);
    }

    fn absolute(&self, total: u64) {
        self.value.fetch_max(total, Ordering::Relaxed);
        self.counter.absolute(total);
    }
}

impl GaugeFn for StoredSeries {
    fn increment(&self, amount: f64) {
        GaugeFn::increment(&self.value, amount);
        self.gauge.increment(amount);
    }

    fn decrement(&self, amount: f64) {
        GaugeFn::increment(self, -amount);
    }

    fn set(&self, value: f64) {
        self.value.set(value);
        self.gauge.set(value);
    }
}

impl HistogramFn for StoredSeries {
    fn record(&self, value: f64) {
        let bucket = self.buckets.partition_point(|(bound, _)| *bound < value);
        self.buckets[bucket].1.fetch_add(1, Ordering::Relaxed);
        GaugeFn::increment(&self.value, value);
        self.histogram.record(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::tests::render;

    #[test]
    fn metrics_series_and_labels_are_sorted_and_escaped() {
        let registry = Registry::new("a");
        let label = |name, value: &str| (name, value.to_owned());
        registry.gauge("z", "Last.", &[label("x", "\"\\\n")]).set(-1.5);
        registry.counter("a", "First.", &[label("y", "1"), label("x", "3")]).increment(1);
        registry.counter("a", "First.", &[label("y", "4"), label("x", "2")]).increment(2);
        registry.counter("a", "First.", &[label("x", "2"), label("y", "4")]).increment(3);

        let expected = [
            "# HELP a First.",
            "# TYPE a counter",
            r#"a{x="2",y="4"} 5"#,
            r#"a{x="3",y="1"} 1"#,
            "# HELP z Last.",
            "# TYPE z gauge",
            r#"z{x="\"\\\n"} -1.5"#,
        ];
        assert_eq!(render(&registry).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_bucket_includes_its_bound_and_the_buckets_below() {
        let registry = Registry::default();
        let sizes = registry.histogram("a", "Sizes.", &[("x", "1".to_owned())], &[1.0, 2.0]);
        for size in [0.5, 2.0, 7.0] {
            sizes.record(size);
        }

        let expected = [
            r#"a_bucket{x="1",le="1"} 1"#,
            r#"a_bucket{x="1",le="2"} 2"#,
            r#"a_bucket{x="1",le="+Inf"} 3"#,
            r#"a_sum{x="1"} 9.5"#,
            r#"a_count{x="1"} 3"#,
        ];
        assert_eq!(render(&registry).lines().skip(2).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_counter_follows_a_total_and_never_decreases() {
        let registry = Registry::default();
        let counter = registry.counter("a", "A total.", &[]);
        let values = [5, 5, 7, 6].map(|total| {
            counter.absolute(total);
            registry.gather()[0].series[0].value
        });
        assert_eq!(values, [5.0, 5.0, 7.0, 7.0]);
    }
}
