//! The figures of a comparison, and their medians and ratios.
//!
//! One run of a load on one server yields a [`Sample`]. The two samples of a round add one pair of
//! values to each [`Row`] of the load's [`Record`]:
//!
//! ```text
//!                               round 1   round 2   round 3      reported
//! 1 GB, backup: time   Balsa      4.0       6.0       4.5        4.5
//!                      etcd       5.0       8.0       9.0        8.0
//!                      ratio      0.80      0.75      0.50       0.75, from 0.50 to 0.80
//! ```
//!
//! The median of the ratios differs from the ratio of the medians. It is the better figure, because
//! the machine's speed changes less within a round than between rounds.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::loads::{Bound, Group, Load};

/// The index of Balsa in an array with one element per server.
pub(crate) const BALSA: usize = 0;
/// The index of what Balsa is compared with, which is etcd for most loads.
pub(crate) const BASELINE: usize = 1;

/// The factor by which every round must favor one server for a clear verdict.
pub(crate) const CLEAR_FACTOR: f64 = 1.1;

/// The results of both servers under each load that ran.
#[derive(Debug, Default)]
pub struct Results {
    /// At most one for each load, in the order of the loads.
    records: Vec<Record>,
}

/// All rounds of one load in one comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub load: Load,
    pub setup: Setup,
    pub rounds: usize,
    pub rows: Vec<Row>,
    /// Failed requests and missed watch events, each with its server and round.
    pub problems: Vec<String>,
}

/// What was compared, and where.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The servers' names and versions.
    pub servers: [String; 2],
    /// Balsa's commit and profile, and where its RocksDB came from.
    pub build: String,
    pub machine: String,
    pub scale: f64,
    /// Whether an earlier build of Balsa took etcd's place.
    #[serde(default)]
    pub has_earlier_baseline: bool,
}

/// One metric of one step of a load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The step's name, such as `1 GB, backup`.
    pub name: String,
    pub metric: Metric,
    /// Both servers' values in each round. There is at least one round. A load without a baseline
    /// has 0 in the baseline's place.
    pub rounds: Vec<[f64; 2]>,
    /// Whether the machine limited this figure in any round, so that it must not be published.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_saturated: bool,
}

/// How Balsa compares with the baseline in a row, given the spread between the rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Worse,
    Same,
    Better,
}

/// The ratios of Balsa's value to etcd's, over the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

/// The result of running one load once on one server.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    figures: Vec<Figure>,
    problems: Vec<String>,
}

/// What a row measures. CPU time is that of all members unless the row names some, and memory that
/// of the largest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Metric {
    /// Successful requests per second. Kubernetes loads count only their writes as requests.
    Rate,
    CpuPerRequest,
    /// The CPU time per request, divided by that of the bare server for the same command.
    CpuOverBareServer,
    /// The CPU time per request, divided by that of the same server on a store without a past.
    CpuOverFreshStore,
    /// The CPU time of a request, divided by the number of values that it reads.
    CpuPerValue,
    P50,
    P99,
    WatchLag,
    CancelledWatchers,
    /// Anonymous memory, which excludes the page cache.
    PeakMemory,
    Time,
    CpuTime,
    IdleCpu,
    ResidentMemory,
    /// The size of the members' files.
    DiskSpace,
    /// The p99 during a compaction, divided by the p99 before it.
    Slowdown,
    /// The median latency while watchers catch up, divided by the median before.
    MedianSlowdown,
}

#[derive(Debug)]
struct Figure {
    name: String,
    metric: Metric,
    value: f64,
    is_saturated: bool,
}

impl Results {
    /// Describes each regression: a missed bound, or a problem of Balsa in any round.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = self.missed(|record, row| {
            if record.setup.has_earlier_baseline {
                Bound::against_earlier_build(row)
            } else {
                record.load.bound(row)
            }
        });
        for record in &self.records {
            let is_balsas = |problem: &&String| {
                record.load == Load::Readers || problem.starts_with(record.sides()[BALSA])
            };
            failures.extend(record.problems.iter().filter(is_balsas).cloned());
        }
        failures
    }

    pub(super) fn missed_goals(&self) -> Vec<String> {
        self.missed(|record, row| {
            record.load.goal(row).filter(|_| !record.setup.has_earlier_baseline)
        })
    }

    fn missed(&self, limit: impl Fn(&Record, &Row) -> Option<Bound>) -> Vec<String> {
        let mut missed = Vec::new();
        for record in &self.records {
            for row in &record.rows {
                if let Some(violation) = limit(record, row).and_then(|bound| bound.violation(row)) {
                    let note = if row.is_saturated { ", on a saturated machine" } else { "" };
                    missed.push(format!("{}: {} {violation}{note}", row.name, row.metric.name()));
                }
            }
        }
        missed
    }

    pub(super) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(super) fn group(&self, group: Group) -> Vec<&Record> {
        self.records.iter().filter(|record| record.load.group() == group).collect()
    }

    /// Adds a record, in place of an earlier one of the same load.
    pub(super) fn insert(&mut self, record: Record) {
        self.records.retain(|other| other.load != record.load);
        self.records.push(record);
        self.records.sort_by_key(|record| record.load);
    }

    /// Adds both servers' samples of a round. All samples of a load have the same figures, except
    /// that the sample of a missing baseline is empty.
    pub(super) fn add_round(&mut self, load: Load, setup: &Setup, samples: [Sample; 2]) {
        let earlier = self.records.iter().find(|record| record.load == load).cloned();
        let mut record = earlier.unwrap_or_else(|| Record::new(load, setup, &samples[BALSA]));
        record.rounds += 1;

        for (index, row) in record.rows.iter_mut().enumerate() {
            let figures = samples.each_ref().map(|sample| sample.figures.get(index));
            row.rounds.push(figures.map(|figure| figure.map_or(0.0, |figure| figure.value)));
            row.is_saturated |= figures.iter().flatten().any(|figure| figure.is_saturated);
        }

        let round = record.rounds;
        for (server, sample) in load.group().sides(setup).iter().zip(&samples) {
            let describe = |problem| format!("{server}, round {round}: {problem}");
            record.problems.extend(sample.problems.iter().map(describe));
        }

        self.insert(record);
    }
}

impl Record {
    pub(super) fn sides(&self) -> [&'static str; 2] {
        self.load.group().sides(&self.setup)
    }

    /// The rows that the machine did not limit.
    pub(super) fn published_rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(|row| !row.is_saturated)
    }

    /// A record without rounds, with a row for each figure of the sample.
    fn new(load: Load, setup: &Setup, sample: &Sample) -> Self {
        let row = |figure: &Figure| Row {
            name: figure.name.clone(),
            metric: figure.metric,
            rounds: Vec::new(),
            is_saturated: false,
        };

        let rows = sample.figures.iter().map(row).collect();
        Self { load, setup: setup.clone(), rounds: 0, rows, problems: Vec::new() }
    }
}

impl Row {
    /// Each server's median over the rounds. A count of failures is summed instead, because its
    /// median would hide the failures of a minority of the rounds.
    pub(crate) fn values(&self) -> [f64; 2] {
        [BALSA, BASELINE].map(|side| {
            let values = self.rounds.iter().map(|round| round[side]);
            if self.metric.is_count() { values.sum() } else { median(&sorted(values)) }
        })
    }

    /// The ratios of the rounds. A count has none, nor has a row in which etcd had a value of 0.
    pub(crate) fn ratio(&self) -> Option<Ratio> {
        if self.metric.is_count() || self.rounds.iter().any(|round| round[BASELINE] == 0.0) {
            return None;
        }

        let ratios = sorted(self.rounds.iter().map(|[balsa, etcd]| balsa / etcd));
        Some(Ratio { median: median(&ratios), min: *ratios.first()?, max: *ratios.last()? })
    }

    /// Whether the baseline is better, by the median ratio as the table rounds it, or else by value.
    pub(crate) fn is_won_by_baseline(&self) -> bool {
        let in_percent = |ratio: Ratio| [(ratio.median * 100.0).round(), 100.0];
        let [balsa, etcd] = self.ratio().map_or_else(|| self.values(), in_percent);
        if self.metric.is_higher_better() { balsa < etcd } else { balsa > etcd }
    }

    /// One side is better only if it leads by more than [`CLEAR_FACTOR`] in every round. For a
    /// count of failures, the totals decide.
    pub(crate) fn verdict(&self) -> Verdict {
        let totals = [self.values()];
        let rounds = if self.metric.is_count() { &totals[..] } else { &self.rounds };
        // CPU times are whole clock ticks, so a ratio can equal the factor. The stored values are
        // rounded, and that must not break such a tie.
        let is_clear = |ratio: f64| (ratio * 1e3).round() / 1e3 > CLEAR_FACTOR;
        let is_always_higher = |side: usize, other: usize| {
            rounds.iter().all(|round| is_clear(round[side] / round[other]))
        };

        let sides = (is_always_higher(BALSA, BASELINE), is_always_higher(BASELINE, BALSA));
        match (sides, self.metric.is_higher_better()) {
            ((true, _), true) | ((_, true), false) => Verdict::Better,
            ((true, _), false) | ((_, true), true) => Verdict::Worse,
            _ => Verdict::Same,
        }
    }
}

impl Sample {
    /// Adds the figures and the problems of one step.
    pub(crate) fn add(&mut self, name: &str, figures: &[(Metric, f64)], problems: &[String]) {
        for &(metric, value) in figures {
            // More digits would only be noise in the stored results.
            let value = (value * 1e4).round() / 1e4;
            self.figures.push(Figure { name: name.to_owned(), metric, value, is_saturated: false });
        }

        self.problems.extend(problems.iter().map(|problem| format!("{name}: {problem}")));
    }

    /// Marks figures so far as limited by the machine. `affected` gets a step's name and a metric.
    pub(crate) fn mark_saturated(&mut self, affected: impl Fn(&str, Metric) -> bool) {
        for figure in &mut self.figures {
            figure.is_saturated |= affected(&figure.name, figure.metric);
        }
    }
}

/// Prints each step and each problem on a new, indented line.
impl fmt::Display for Sample {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in self.figures.chunk_by(|a, b| a.name == b.name) {
            write!(formatter, "\n  {}", step[0].name)?;
            for Figure { metric, value, .. } in step {
                write!(formatter, "; {} {}", metric.name(), metric.format(*value))?;
            }
            if step.iter().any(|figure| figure.is_saturated) {
                write!(formatter, "; the machine was saturated")?;
            }
        }

        self.problems.iter().try_for_each(|problem| write!(formatter, "\n  FAILED: {problem}"))
    }
}

impl Metric {
    /// The heading, with the unit.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rate => "Requests/s",
            Self::CpuPerRequest => "CPU per request (µs)",
            Self::CpuOverBareServer => "CPU relative to a bare server",
            Self::CpuOverFreshStore => "CPU relative to a fresh store",
            Self::CpuPerValue => "CPU per value (µs)",
            Self::P50 => "Median latency (ms)",
            Self::P99 => "p99 latency (ms)",
            Self::WatchLag => "p99 watch lag (ms)",
            Self::CancelledWatchers => "Cancelled watchers (total)",
            Self::PeakMemory => "Peak memory (MB)",
            Self::Time => "Time (s)",
            Self::CpuTime => "CPU time (s)",
            Self::IdleCpu => "CPU per second (ms)",
            Self::ResidentMemory => "Resident memory (MB)",
            Self::DiskSpace => "Disk space (GB)",
            Self::Slowdown => "p99 relative to that before",
            Self::MedianSlowdown => "Median relative to that before",
        }
    }

    pub(crate) fn is_higher_better(self) -> bool {
        self == Self::Rate
    }

    pub(crate) fn is_latency(self) -> bool {
        matches!(self, Self::P50 | Self::P99 | Self::WatchLag)
    }

    /// Whether the metric only relates another figure to a reference.
    pub(crate) fn is_relative(self) -> bool {
        matches!(
            self,
            Self::CpuOverBareServer
                | Self::CpuOverFreshStore
                | Self::Slowdown
                | Self::MedianSlowdown
        )
    }

    pub(crate) fn format(self, value: f64) -> String {
        if self.is_count() { format!("{value:.0}") } else { figure(value) }
    }

    fn is_count(self) -> bool {
        self == Self::CancelledWatchers
    }
}

/// Formats a value with fewer decimals as it grows, and with thousands separators from 1,000.
pub(crate) fn figure(value: f64) -> String {
    match value.round() as u64 {
        0 if value < 0.1 => format!("{value:.3}"),
        0..10 => format!("{value:.2}"),
        10..100 => format!("{value:.1}"),
        whole @ 100..1000 => whole.to_string(),
        whole @ 1000..1_000_000 => format!("{},{:03}", whole / 1000, whole % 1000),
        whole => format!("{},{:03}", figure((whole / 1000) as f64), whole % 1000),
    }
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

/// The median of sorted values, or NaN if there are none.
fn median(sorted: &[f64]) -> f64 {
    let Some(last) = sorted.len().checked_sub(1) else { return f64::NAN };
    sorted[last / 2].midpoint(sorted[last.div_ceil(2)])
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Setup {
        fn example() -> Self {
            Self {
                servers: ["Balsa 1".into(), "etcd 2".into()],
                build: "commit abc".into(),
                machine: "2 cores".into(),
                scale: 1.0,
                has_earlier_baseline: false,
            }
        }
    }

    impl Record {
        pub(in crate::compare) fn example(load: Load, rows: Vec<Row>) -> Self {
            let rounds = rows[0].rounds.len();
            Self { load, setup: Setup::example(), rounds, rows, problems: vec![] }
        }
    }

    impl Row {
        pub(in crate::compare) fn example(name: &str, metric: Metric, rounds: &[[f64; 2]]) -> Self {
            Self { name: name.into(), metric, rounds: rounds.to_vec(), is_saturated: false }
        }
    }

    #[test]
    fn ratios_are_computed_within_each_round() {
        let row = Row::example("backup", Metric::Time, &[[4.0, 5.0], [6.0, 8.0], [4.5, 9.0]]);
        assert_eq!(row.values(), [4.5, 8.0]);
        assert_eq!(row.ratio(), Some(Ratio { median: 0.75, min: 0.5, max: 0.8 }));

        let row = Row::example("backup", Metric::Time, &[[1.0, 1.0], [4.0, 2.0]]);
        assert_eq!(row.ratio(), Some(Ratio { median: 1.5, min: 1.0, max: 2.0 }));
    }

    #[test]
    fn the_winner_depends_on_the_metric() {
        let etcd_wins = |metric, round| Row::example("put", metric, &[round]).is_won_by_baseline();

        assert!(etcd_wins(Metric::Time, [2.0, 1.0]) && !etcd_wins(Metric::Time, [1.0, 2.0]));
        assert!(etcd_wins(Metric::Rate, [1.0, 2.0]) && !etcd_wins(Metric::Rate, [2.0, 1.0]));
        assert!(!etcd_wins(Metric::Time, [1.004, 1.0]), "the table shows a ratio of 1.00");
        assert!(etcd_wins(Metric::CpuTime, [0.1, 0.0]), "a row without a ratio can be lost");
    }

    #[test]
    fn a_verdict_needs_a_clear_lead_in_every_round() {
        let verdict = |metric, rounds: &[[f64; 2]]| Row::example("put", metric, rounds).verdict();

        assert_eq!(verdict(Metric::Time, &[[1.0, 1.2], [1.0, 3.0]]), Verdict::Better);
        assert_eq!(verdict(Metric::Rate, &[[1.0, 1.2], [1.0, 3.0]]), Verdict::Worse);
        assert_eq!(verdict(Metric::Time, &[[1.0, 1.05], [1.0, 3.0]]), Verdict::Same);
        assert_eq!(verdict(Metric::IdleCpu, &[[19.9994, 21.9994]]), Verdict::Same);
        assert_eq!(verdict(Metric::CancelledWatchers, &[[0.0, 0.0]]), Verdict::Same);
        assert_eq!(verdict(Metric::CancelledWatchers, &[[0.0, 0.0], [1.0, 0.0]]), Verdict::Worse);
    }

    #[test]
    fn one_saturated_run_withholds_the_figures_that_it_affects() {
        let sample = |is_saturated: bool| {
            let mut sample = Sample::default();
            sample.add("put", &[(Metric::P99, 1.0), (Metric::PeakMemory, 1.0)], &[]);
            sample.mark_saturated(|_, metric| is_saturated && metric.is_latency());
            sample
        };

        let mut results = Results::default();
        results.add_round(Load::FixedRate, &Setup::example(), [sample(false), sample(true)]);
        results.add_round(Load::FixedRate, &Setup::example(), [sample(false), sample(false)]);
        let published: Vec<_> = results.records[0].published_rows().map(|row| row.metric).collect();
        assert_eq!(published, [Metric::PeakMemory]);
    }

    #[test]
    fn a_watcher_that_is_cancelled_in_one_round_counts() {
        let rounds = [[0.0, 0.0], [2.0, 0.0], [0.0, 0.0]];
        let row = Row::example("pods", Metric::CancelledWatchers, &rounds);

        assert_eq!((row.values(), row.ratio()), ([2.0, 0.0], None));
        assert!(row.is_won_by_baseline());
    }

    #[test]
    fn only_regressions_are_failures() {
        let sample = |rate: f64, problems: &[String]| {
            let mut sample = Sample::default();
            sample.add(
                "put",
                &[(Metric::Rate, rate), (Metric::CpuPerRequest, 100.0 / rate)],
                problems,
            );
            sample.add(super::super::loads::PACED_ROW, &[(Metric::P99, 1.0)], &[]);
            sample
        };

        let mut results = Results::default();
        let setup = Setup::example();
        let problems = ["2 requests failed".to_owned()];
        results.add_round(Load::FixedRate, &setup, [sample(200.0, &[]), sample(100.0, &problems)]);
        assert_eq!(results.failures(), Vec::<String>::new());
        assert_eq!(results.missed_goals().len(), 1);

        results.add_round(Load::Readers, &setup, [sample(1.0, &[]), sample(1.0, &problems)]);
        results.add_round(Load::Pods100Kb, &setup, [sample(120.0, &problems), sample(100.0, &[])]);
        let earlier = Setup { has_earlier_baseline: true, ..setup };
        results.add_round(Load::Pods8Kb, &earlier, [sample(80.0, &[]), sample(100.0, &[])]);
        let expected = [
            "put: CPU per request (µs) ratio is 1.250, instead of at most 1.15",
            "put: Requests/s ratio is 1.200, instead of at least 1.4",
            "put: CPU per request (µs) ratio is 0.833, instead of at most 0.7",
            "Balsa, round 1: put: 2 requests failed",
            "Voters alone, round 1: put: 2 requests failed",
        ];
        assert_eq!(results.failures(), expected);
    }

    #[test]
    fn small_figures_have_more_decimals() {
        let figures = [0.0123, 0.28, 9.1, 21.24, 761.4, 12_034.0, 5_006_007.0].map(figure);
        assert_eq!(figures, ["0.012", "0.28", "9.10", "21.2", "761", "12,034", "5,006,007"]);
    }
}
