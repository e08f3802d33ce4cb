//! The samples of a comparison, their medians and ratios, and the Markdown tables.

use std::fmt;

use super::loads::Load;

/// The index of Balsa in an array with one element per server.
pub const BALSA: usize = 0;
/// The index of etcd.
pub const ETCD: usize = 1;

/// The results of both servers under each load. `Display` prints them as Markdown.
#[derive(Debug)]
pub struct Results {
    /// The servers' names and versions.
    pub(super) servers: [String; 2],
    /// A description of the cluster and the machine.
    pub(super) setup: String,
    rows: Vec<Row>,
}

/// The result of running one load once on one server.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// Successful requests per second. Kubernetes loads count only their writes as requests.
    pub rate: f64,
    /// The CPU time of all members per request.
    pub cpu_us: f64,
    pub p99_ms: f64,
    pub watch_lag_p99_ms: Option<f64>,
    /// The peak anonymous memory of the largest member.
    pub peak_memory_mb: Option<f64>,
    /// Failed requests and missed watch events.
    pub problems: Vec<String>,
}

/// One of the figures in a [`Sample`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    Rate,
    Cpu,
    P99,
    WatchLag,
    Memory,
}

/// The loads of one generator, which share a table and a chart.
#[derive(Debug)]
pub struct Section {
    pub title: &'static str,
    pub chart_file: &'static str,
    pub metrics: &'static [Metric],
    pub loads: Vec<Load>,
}

/// Each server's samples for one load.
#[derive(Debug)]
struct Row {
    load: Load,
    samples: [Vec<Sample>; 2],
}

impl Results {
    /// Describes each missed bound, and each problem in a run of either server. A problem in any
    /// round counts, because it makes the figures unreliable.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for Row { load, samples } in &self.rows {
            for (metric, bound) in load.bounds() {
                let [balsa, etcd] = self.medians(*load, *metric);
                let name = metric.name();
                let ratio = balsa / etcd;
                if !bound.allows(ratio) {
                    failures
                        .push(format!("{load}: {name} ratio is {ratio:.3}, but must be {bound}"));
                }
            }

            for (server, samples) in self.servers.iter().zip(samples) {
                let problems = samples.iter().flat_map(|sample| &sample.problems);
                failures.extend(problems.map(|problem| format!("{load}: {server}: {problem}")));
            }
        }
        failures
    }

    pub(super) fn new(servers: [String; 2], setup: String) -> Self {
        Self { servers, setup, rows: Vec::new() }
    }

    /// Adds a sample for the server at index `side`.
    pub(super) fn add(&mut self, load: Load, side: usize, sample: Sample) {
        let index = self.rows.iter().position(|row| row.load == load).unwrap_or_else(|| {
            self.rows.push(Row { load, samples: Default::default() });
            self.rows.len() - 1
        });
        self.rows[index].samples[side].push(sample);
    }

    /// One server's median over all rounds, if the metric was measured.
    pub(super) fn median(&self, load: Load, metric: Metric, side: usize) -> Option<f64> {
        let samples = &self.rows.iter().find(|row| row.load == load)?.samples[side];
        let mut values: Vec<f64> =
            samples.iter().filter_map(|sample| metric.value(sample)).collect();
        values.sort_by(f64::total_cmp);
        let last = values.len().checked_sub(1)?;
        Some(values[last / 2].midpoint(values[last.div_ceil(2)]))
    }

    /// Both servers' medians. A missing one is NaN, which meets no bound.
    pub(super) fn medians(&self, load: Load, metric: Metric) -> [f64; 2] {
        [BALSA, ETCD].map(|side| self.median(load, metric, side).unwrap_or(f64::NAN))
    }

    /// The sections in which at least one load ran.
    pub(super) fn sections(&self) -> Vec<Section> {
        use Metric::{Cpu, Memory, P99, Rate, WatchLag};
        let loads = self.rows.iter().map(|row| row.load);
        let (kubernetes, small) = loads.partition(|load| load.is_kubernetes());
        let sections = [
            Section {
                title: "Kubernetes load",
                chart_file: "kubernetes.svg",
                metrics: &[Rate, Cpu, P99, WatchLag, Memory],
                loads: kubernetes,
            },
            Section {
                title: "Small requests (256 bytes, 200 clients)",
                chart_file: "small-requests.svg",
                metrics: &[Rate, Cpu, P99],
                loads: small,
            },
        ];
        sections.into_iter().filter(|section| !section.loads.is_empty()).collect()
    }
}

impl fmt::Display for Results {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [balsa, etcd] = &self.servers;
        writeln!(formatter, "Each cell shows {balsa} / {etcd} (ratio). {}.\n", self.setup)?;
        for Section { title, metrics, loads, .. } in self.sections() {
            write!(formatter, "| {title} |")?;
            for metric in metrics {
                write!(formatter, " {} |", metric.name())?;
            }

            writeln!(formatter, "\n|---|{}", "--:|".repeat(metrics.len()))?;
            for load in loads {
                write!(formatter, "| {load} |")?;
                for metric in metrics {
                    let [balsa, etcd] = self.medians(load, *metric);
                    let ratio = balsa / etcd;
                    write!(formatter, " {} / {} ({ratio:.2}×) |", figure(balsa), figure(etcd))?;
                }
                writeln!(formatter)?;
            }
            writeln!(formatter)?;
        }

        match self.failures().as_slice() {
            [] => write!(formatter, "All bounds are met."),
            failures => write!(formatter, "FAILED:\n\n- {}", failures.join("\n- ")),
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [rate, cpu, p99] = [self.rate, self.cpu_us, self.p99_ms].map(figure);
        write!(formatter, "{rate} requests/s, {cpu} µs of CPU each, p99 {p99} ms")?;
        self.problems.iter().try_for_each(|problem| write!(formatter, "; FAILED: {problem}"))
    }
}

impl Metric {
    /// The column heading, with the unit.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rate => "Requests/s",
            Self::Cpu => "CPU per request (µs)",
            Self::P99 => "p99 latency (ms)",
            Self::WatchLag => "p99 watch lag (ms)",
            Self::Memory => "Peak memory (MB)",
        }
    }

    fn value(self, sample: &Sample) -> Option<f64> {
        match self {
            Self::Rate => Some(sample.rate),
            Self::Cpu => Some(sample.cpu_us),
            Self::P99 => Some(sample.p99_ms),
            Self::WatchLag => sample.watch_lag_p99_ms,
            Self::Memory => sample.peak_memory_mb,
        }
    }
}

/// Formats a value with one decimal below 100, and with a thousands separator from 1,000.
pub fn figure(value: f64) -> String {
    match value.round() as u64 {
        0..100 => format!("{value:.1}"),
        whole @ 100..1000 => whole.to_string(),
        whole => format!("{},{:03}", whole / 1000, whole % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Results {
        pub(in crate::compare) fn example() -> Self {
            Self::new(["Balsa 1".into(), "etcd 2".into()], "2 CPUs".into())
        }
    }

    impl Sample {
        pub(in crate::compare) fn example(rate: f64, cpu_us: f64) -> Self {
            let watch_lag_p99_ms = Some(2.0);
            let peak_memory_mb = Some(300.0);
            Self { rate, cpu_us, p99_ms: 1.0, watch_lag_p99_ms, peak_memory_mb, problems: vec![] }
        }
    }

    #[test]
    fn the_table_shows_medians_and_their_ratio() {
        let mut results = Results::example();
        for rate in [90_000.0, 10.0, 4000.0] {
            results.add(Load::TYPICAL, BALSA, Sample::example(rate, 50.0));
        }
        for rate in [1000.0, 3000.0] {
            results.add(Load::TYPICAL, ETCD, Sample::example(rate, 200.0));
        }
        let text = results.to_string();
        let row = "| 8 KB pods, maximum rate | 4,000 / 2,000 (2.00×) | 50.0 / 200 (0.25×) |";
        assert!(text.contains(row) && text.ends_with("All bounds are met."), "{text}");
        assert!(!text.contains("Small requests"), "{text}");
    }

    #[test]
    fn missed_bounds_and_problems_are_failures() {
        let mut results = Results::example();
        let problems = vec!["missed revision 7".into()];
        results.add(Load::TYPICAL, BALSA, Sample { problems, ..Sample::example(160.0, 1.0) });
        results.add(Load::TYPICAL, ETCD, Sample::example(100.0, 2.0));
        let expected = [
            "8 KB pods, maximum rate: Requests/s ratio is 1.600, but must be at least 1.7",
            "8 KB pods, maximum rate: Balsa 1: missed revision 7",
        ];
        assert_eq!(results.failures(), expected);
        assert!(results.to_string().ends_with(expected[1]), "{results}");
    }

    #[test]
    fn a_missing_sample_meets_no_bound() {
        let mut results = Results::example();
        results.add(Load::TYPICAL, BALSA, Sample::example(100.0, 1.0));
        assert_eq!(results.failures().len(), 2, "{results}");
    }
}
