//! The summary at the top of the page: the headline ratios, and then where Balsa is worse than
//! etcd, the same and better.
//!
//! In the second table each load gets one line. A cell counts the figures with its verdict, and
//! names only one, so that a load with a hundred rows takes no more room than one with five.

use super::loads::{ADDED_ROW, BALSA_AND_ETCD, Group, Load};
use super::report::APPENDIX_FILE;
use super::results::{CLEAR_FACTOR, Metric, Record, Results, Row, Verdict, figure};

/// The step of the small requests that is among the headlines.
const SMALL_HEADLINE: &str = "put, at the leader";

/// The Markdown blocks of the summary.
pub(crate) fn blocks(results: &Results) -> Vec<String> {
    let mut blocks = vec!["## Summary".to_owned()];
    let records = results.records().iter().filter(|record| record.sides() == BALSA_AND_ETCD);

    let headlines: Vec<String> = records.clone().flat_map(headlines).collect();
    if !headlines.is_empty() {
        let header = "| Balsa divided by etcd | Rate | CPU time | Peak memory |\n|---|--:|--:|--:|";
        blocks.push(format!("{header}\n{}", headlines.join("\n")));
    }
    blocks.extend(origin(results.records()));

    blocks.push(format!(
        "The next table counts the figures of each load, and names the largest difference in each \
         direction. Balsa is worse or better if the servers differed by more than {:.0} %, in the \
         same direction, in every round. Derived figures are not counted.",
        (CLEAR_FACTOR - 1.0) * 100.0
    ));
    let header = "| Load | Balsa is worse | About the same | Balsa is better |\n|---|---|---|---|";
    blocks.push(records.map(line).fold(header.to_owned(), |table, line| table + "\n" + &line));
    blocks.extend(unmeasured(Group::ALL.into_iter().flat_map(Group::loads), results));
    blocks
}

/// A sentence that names those of the loads that have no results, if there are any.
pub(crate) fn unmeasured(loads: impl Iterator<Item = Load>, results: &Results) -> Option<String> {
    let missing = loads.filter(|load| results.records().iter().all(|record| record.load != *load));
    let names: Vec<String> = missing.map(|load| format!("`{load}`")).collect();
    (!names.is_empty()).then(|| format!("Not measured yet: {}.", names.join(", ")))
}

/// The lines of the first table: each Kubernetes load as a whole, and small puts at the leader. A
/// cell is empty if the step has no such figure, as for the rate of a load with a fixed rate.
fn headlines(record: &Record) -> Vec<String> {
    let rows: Vec<&Row> = record.published_rows().collect();
    let is_headline = |step: &&[&Row]| match record.load.group() {
        Group::Kubernetes => step.iter().any(|row| row.metric == Metric::PeakMemory),
        Group::Small => step[0].name == SMALL_HEADLINE,
        _ => false,
    };

    let line = |step: &[&Row]| {
        let cells = [Metric::Rate, Metric::CpuPerRequest, Metric::PeakMemory].map(|metric| {
            let ratio = step.iter().find(|row| row.metric == metric).and_then(|row| row.ratio());
            ratio.map(|ratio| format!("{:.2}", ratio.median)).unwrap_or_default()
        });
        let title = record.load.group().title();
        format!("| {title}: {}{} | {} |", step[0].name, caveats(record), cells.join(" | "))
    };
    rows.chunk_by(|a, b| a.name == b.name).filter(is_headline).map(line).collect()
}

/// What makes the results of a load less reliable than usual, as a suffix for its name.
fn caveats(record: &Record) -> String {
    let mut caveats = String::new();
    if record.rounds == 1 {
        caveats += ", one round only";
    }
    if record.setup.scale != 1.0 {
        caveats += &format!(", at {} times the stated sizes", record.setup.scale);
    }
    caveats
}

fn line(record: &Record) -> String {
    let is_derived = |row: &Row| row.metric.is_relative() || row.name == ADDED_ROW;
    let mut rows: Vec<&Row> = record.published_rows().filter(|row| !is_derived(row)).collect();
    let difference = |row: &Row| row.ratio().map_or(0.0, |ratio| ratio.median.ln().abs());
    rows.sort_by(|a, b| difference(b).total_cmp(&difference(a)));
    let has_one_step = rows.iter().all(|row| row.name == rows[0].name);

    let cell = |verdict| {
        let matching: Vec<_> = rows.iter().filter(|row| row.verdict() == verdict).collect();
        let count = format!("**{}**", matching.len());
        match matching.first() {
            Some(largest) if verdict != Verdict::Same => {
                format!("{count}<br>{}", describe(largest, has_one_step))
            }
            _ => count,
        }
    };

    let anchor = record.load.group().title().to_lowercase().replace(' ', "-");
    let cells = [Verdict::Worse, Verdict::Same, Verdict::Better].map(cell).join(" | ");
    format!("| [`{}`]({APPENDIX_FILE}#{anchor}){} | {cells} |", record.load, caveats(record))
}

/// A figure's name without its unit, and its ratio.
fn describe(row: &Row, is_only_step: bool) -> String {
    let step = if is_only_step { String::new() } else { format!("{}: ", row.name) };
    let metric = row.metric.name();
    let metric = metric.split_once(" (").map_or(metric, |(name, _unit)| name);
    let ratio =
        row.ratio().map(|ratio| format!(" ({}×)", figure(ratio.median))).unwrap_or_default();
    format!("{step}{metric}{ratio}")
}

/// Names the builds and the machines that the results come from.
fn origin(records: &[Record]) -> Option<String> {
    let builds = sources("build", records, |record| &record.setup.build)?;
    let machines = sources("machine", records, |record| &record.setup.machine)?;
    Some(format!("{builds} {machines}"))
}

/// A sentence that names each value of a property once. If there are several, each lists its loads.
fn sources(noun: &str, records: &[Record], property: fn(&Record) -> &String) -> Option<String> {
    let mut sources: Vec<(&String, Vec<String>)> = Vec::new();
    for record in records {
        let load = format!("`{}`", record.load);
        match sources.iter_mut().find(|(value, _)| *value == property(record)) {
            Some((_, loads)) => loads.push(load),
            None => sources.push((property(record), vec![load])),
        }
    }

    match sources.as_slice() {
        [] => None,
        [(value, _)] => Some(format!("All results come from one {noun} ({value}).")),
        _ => {
            let source =
                |(value, loads): &(_, Vec<String>)| format!("{} ({value})", loads.join(", "));
            let list = sources.iter().map(source).collect::<Vec<_>>().join("; ");
            Some(format!("**The results come from {} {noun}s:** {list}.", sources.len()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headlines_are_whole_kubernetes_loads_and_small_puts_at_the_leader() {
        let row = |name, metric| Row::example(name, metric, &[[1.0, 4.0], [3.0, 4.0]]);
        let rows = vec![
            row("pods", Metric::CpuPerRequest),
            row("pods", Metric::PeakMemory),
            row("during a compaction", Metric::P99),
            row(SMALL_HEADLINE, Metric::Rate),
        ];
        let mut record = Record::example(Load::FixedRate, rows);
        assert_eq!(headlines(&record), ["| A Kubernetes workload: pods |  | 0.50 | 0.50 |"]);

        record.load = Load::Small;
        record.setup.scale = 0.5;
        assert_eq!(
            headlines(&record),
            ["| Small requests: put, at the leader, at 0.5 times the stated sizes | 0.50 |  |  |"]
        );

        record.load = Load::Gigabyte;
        assert!(headlines(&record).is_empty());
    }

    #[test]
    fn a_line_counts_the_verdicts_and_names_the_largest_differences() {
        let rows = vec![
            Row::example("pods", Metric::Rate, &[[3.0, 2.0]]),
            Row::example("pods", Metric::P50, &[[1.0, 1.0]]),
            Row::example("pods", Metric::P99, &[[1.0, 4.0]]),
            Row::example("pods", Metric::PeakMemory, &[[2.0, 1.0]]),
            Row { is_saturated: true, ..Row::example("pods", Metric::WatchLag, &[[1.0, 9.0]]) },
        ];

        assert_eq!(
            line(&Record::example(Load::Pods8Kb, rows)),
            "| [`8kb`](performance-tables.md#a-kubernetes-workload), one round only \
             | **1**<br>Peak memory (2.00×) | **1** | **2**<br>p99 latency (0.25×) |"
        );
    }

    #[test]
    fn different_builds_are_named_once_with_their_loads() {
        let mut records = [Load::Pods8Kb, Load::Idle, Load::Large]
            .map(|load| Record::example(load, vec![Row::example("a", Metric::Time, &[[1.0; 2]])]));
        let machine = "All results come from one machine (2 cores).";
        let builds = "All results come from one build (commit abc).";
        assert_eq!(origin(&records), Some(format!("{builds} {machine}")));

        records[1].setup.build = "commit def".into();
        let builds =
            "**The results come from 2 builds:** `8kb`, `large` (commit abc); `idle` (commit def).";
        assert_eq!(origin(&records), Some(format!("{builds} {machine}")));
    }
}
