//! The summary at the top of the page: where Balsa is worse than etcd, the same and better.
//!
//! Each load gets one line. A cell counts the figures with its verdict, and names the first few, so
//! that a load with a hundred rows takes no more room than one with five.

use std::collections::BTreeSet;

use super::loads::{ADDED_ROW, BALSA_AND_ETCD, Group, Load};
use super::results::{CLEAR_FACTOR, Record, Results, Row, Verdict, figure};

/// The number of figures that a cell names.
const NAMED_FIGURES: usize = 3;

/// The Markdown blocks of the summary.
pub(crate) fn blocks(results: &Results) -> Vec<String> {
    let mut lines = vec![
        "| Load | Balsa is worse | About the same | Balsa is better |".to_owned(),
        "|---|---|---|---|".to_owned(),
    ];
    let records = results.records().iter();
    lines.extend(records.filter(|record| record.sides() == BALSA_AND_ETCD).map(line));

    let rule = format!(
        "Balsa counts as worse or better in a figure if the two servers differed by more than \
         {:.0} %, in the same direction, in every round. Each cell counts the figures, and names \
         those with the largest differences, with Balsa's value divided by etcd's. Figures that are \
         derived from other figures are not counted.",
        (CLEAR_FACTOR - 1.0) * 100.0
    );

    let mut blocks = vec!["## Summary".to_owned(), lines.join("\n"), rule];
    blocks.extend(origin(results.records()));
    blocks.extend(unmeasured(Group::ALL.into_iter().flat_map(Group::loads), results));
    blocks
}

/// A sentence that names those of the loads that have no results, if there are any.
pub(crate) fn unmeasured(loads: impl Iterator<Item = Load>, results: &Results) -> Option<String> {
    let missing = loads.filter(|load| results.records().iter().all(|record| record.load != *load));
    let names: Vec<String> = missing.map(|load| format!("`{load}`")).collect();
    (!names.is_empty()).then(|| format!("Not measured yet: {}.", names.join(", ")))
}

fn line(record: &Record) -> String {
    let is_derived = |row: &Row| row.metric.is_relative() || row.name == ADDED_ROW;
    let mut rows: Vec<&Row> = record.published_rows().filter(|row| !is_derived(row)).collect();
    let difference = |row: &Row| row.ratio().map_or(0.0, |ratio| ratio.median.ln().abs());
    rows.sort_by(|a, b| difference(b).total_cmp(&difference(a)));
    let has_one_step = rows.iter().all(|row| row.name == rows[0].name);

    let cell = |verdict| {
        let matching: Vec<_> = rows.iter().filter(|row| row.verdict() == verdict).collect();
        let count = format!("**{} of {}**", matching.len(), rows.len());
        let named = if verdict == Verdict::Same { 0 } else { NAMED_FIGURES };
        let names = matching.iter().take(named).map(|row| describe(row, has_one_step));
        [count].into_iter().chain(names).collect::<Vec<_>>().join("<br>")
    };

    let title = record.load.group().title();
    let anchor = title.to_lowercase().replace(' ', "-");
    let note = if record.rounds == 1 { ", one round only" } else { "" };
    let cells = [Verdict::Worse, Verdict::Same, Verdict::Better].map(cell).join(" | ");
    format!("| [{title}](#{anchor}): `{}`{note} | {cells} |", record.load)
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

/// Says whether all results come from one build and one machine.
fn origin(records: &[Record]) -> Option<String> {
    let builds: BTreeSet<_> = records.iter().map(|record| &record.setup.build).collect();
    let machines: BTreeSet<_> = records.iter().map(|record| &record.setup.machine).collect();
    let (build, machine) = (builds.first()?, machines.first()?);

    let counted = |count: usize, noun: &str| match count {
        1 => format!("one {noun}"),
        _ => format!("{count} different {noun}s"),
    };
    Some(match (builds.len(), machines.len()) {
        (1, 1) => format!("All results come from one build ({build}) and one machine ({machine})."),
        (builds, machines) => format!(
            "**The results come from {} of Balsa and {}.** Each table names its own.",
            counted(builds, "build"),
            counted(machines, "machine"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::results::Metric;

    #[test]
    fn a_line_counts_the_verdicts_and_names_the_largest_differences_first() {
        let rows = vec![
            Row::example("pods", Metric::Rate, &[[3.0, 2.0]]),
            Row::example("pods", Metric::P50, &[[1.0, 1.0]]),
            Row::example("pods", Metric::P99, &[[1.0, 4.0]]),
            Row::example("pods", Metric::PeakMemory, &[[2.0, 1.0]]),
            Row { is_saturated: true, ..Row::example("pods", Metric::WatchLag, &[[1.0, 9.0]]) },
        ];

        assert_eq!(
            line(&Record::example(Load::Pods8Kb, rows)),
            "| [A Kubernetes workload](#a-kubernetes-workload): `8kb`, one round only \
             | **1 of 4**<br>Peak memory (2.00×) | **1 of 4** \
             | **2 of 4**<br>p99 latency (0.25×)<br>Requests/s (1.50×) |"
        );
    }

    #[test]
    fn different_builds_are_pointed_out() {
        let record =
            Record::example(Load::Idle, vec![Row::example("a", Metric::Time, &[[1.0; 2]])]);
        let mut records = [record.clone(), record];
        assert!(origin(&records).is_some_and(|text| text.starts_with("All results")));

        records[1].setup.build = "commit def".into();
        let expected = "2 different builds of Balsa and one machine";
        assert!(origin(&records).is_some_and(|text| text.contains(expected)));
    }
}
