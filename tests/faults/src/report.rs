//! Keeps the results of the fixed rows, and writes their page's summary and its appendix.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::outcome::{Figures, Outcome};
use crate::rows::{self, Row};
use crate::run::RECOVERY;
use crate::verdict::{clearly_behind, failures, without_wait_for_tcp};

/// The appendix with the tables, which is beside the page.
const APPENDIX_FILE: &str = "faults-tables.md";

/// The result of one row: a line of the file `faults.jsonl` beside the page.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Record {
    pub row: String,
    /// The build of Balsa, the version of etcd, and the machine.
    pub conditions: String,
    pub balsa: Outcome,
    pub etcd: Outcome,
}

/// The records of the fixed rows, in the order of their names.
struct Matrix(Vec<(Row, Record)>);

/// Replaces the recorded result of a row, and writes the page again. Ignores a random row.
pub(crate) fn publish(record: Record, page: &Path) -> Result<()> {
    let file = page.with_extension("jsonl");
    let earlier = if file.exists() { fs::read_to_string(&file)? } else { String::new() };
    let matrix = Matrix::new(&earlier, Some(record))?;

    let mut lines = String::new();
    for (_, record) in &matrix.0 {
        lines += &(serde_json::to_string(record)? + "\n");
    }
    fs::write(file, lines)?;
    matrix.fill_in(page, |path, text| Ok(fs::write(path, text)?))
}

/// The figures of one run, for the terminal.
pub(crate) fn describe(outcome: &Outcome) -> String {
    let clients = |figures: &Figures| {
        let [failed, late_events, outage, p99] = cells(figures);
        format!("{failed:>4} failed, {late_events:>4} late, outage {outage:>4} s, p99 {p99:>4} ms")
    };
    format!(
        "all endpoints: {}; pinned: {}; {} elections, recovery {} s, machine {} % busy",
        clients(&outcome.balanced),
        outcome.healthy.as_ref().map_or("none".to_owned(), clients),
        outcome.elections,
        recovery(outcome),
        outcome.busy_percent
    )
}

impl Matrix {
    fn new(lines: &str, newest: Option<Record>) -> Result<Matrix> {
        let mut records = BTreeMap::new();
        for record in lines.lines().map(serde_json::from_str).chain(newest.map(Ok)) {
            let record: Record = record?;
            records.insert(record.row.clone(), record);
        }
        let rows = rows::fixed().into_iter();
        Ok(Matrix(
            rows.filter_map(|row| records.remove(&row.name).map(|record| (row, record))).collect(),
        ))
    }

    /// Passes the page and its appendix to `write`, with new text in their generated sections.
    fn fill_in(&self, page: &Path, write: impl Fn(&Path, String) -> Result<()>) -> Result<()> {
        let appendix = page.with_file_name(APPENDIX_FILE);
        let summary = (page, "summary", self.summary());
        let results = (appendix.as_path(), "results", self.results());
        for (path, name, text) in [summary, results] {
            let mut page = fs::read_to_string(path)?;
            let start = format!("<!-- Start of the {name}, which `make faults` writes. -->\n");
            let end = format!("<!-- End of the {name}. -->");
            let (from, to) = (page.find(&start).zip(page.find(&end)))
                .ok_or_else(|| format!("the page lacks the marks around its {name}"))?;
            page.replace_range(from + start.len()..to, &format!("\n{text}\n"));
            write(path, page)?;
        }
        Ok(())
    }

    fn summary(&self) -> String {
        let [mut worse, mut mixed, mut same, mut faster, mut better] = [const { Vec::new() }; 5];
        for (row, Record { balsa, etcd, .. }) in &self.0 {
            let name = &row.name;
            let losses = clearly_behind(row, balsa, etcd).join(", ");
            let wins = clearly_behind(row, &without_wait_for_tcp(row, etcd, balsa), balsa);
            match (losses.is_empty(), wins.is_empty()) {
                (false, true) => worse.push(format!("`{name}` ({losses})")),
                (false, false) => mixed.push(format!("`{name}` (worse in: {losses})")),
                (true, true) => same.push(format!("`{name}`")),
                (true, false) if wins.contains(&"failures") => better.push(format!("`{name}`")),
                (true, false) => faster.push(format!("`{name}` ({})", wins.join(", "))),
            }
        }
        let unmeasured = rows::fixed().into_iter().map(|row| row.name);
        let unmeasured = unmeasured.filter(|name| self.0.iter().all(|(row, _)| row.name != *name));

        let mut text = "| Balsa is | Rows | Which |\n|---|--:|---|\n".to_owned();
        for (verdict, rows) in [
            ("worse than etcd", worse),
            ("partly worse and partly better", mixed),
            ("about the same", same),
            ("better, but with about as many failures", faster),
            ("better, with fewer failures", better),
            ("not measured yet", unmeasured.map(|name| format!("`{name}`")).collect()),
        ] {
            if !rows.is_empty() {
                text += &format!("| {verdict} | {} | {} |\n", rows.len(), rows.join(", "));
            }
        }
        text
    }

    fn results(&self) -> String {
        let mut balanced = "### A client that knows all endpoints\n\n\
            | Balsa/etcd | Failed calls | Outage (s) | p99 (ms) | Elections | Recovery (s) | Balsa's bound |\n\
            |---|--:|--:|--:|--:|--:|--:|\n".to_owned();
        let mut pinned = "### Clients that are pinned to the healthy members\n\n\
            | Balsa/etcd | Failed calls | Late events | Outage (s) | p99 (ms) | Balsa's bound |\n\
            |---|--:|--:|--:|--:|--:|\n"
            .to_owned();
        let mut notes = String::new();

        for (row, Record { balsa, etcd, .. }) in &self.0 {
            let name = &row.name;
            let bound = row.bound().expect("a fixed row has a bound");
            let limits = |failures: usize| format!("{failures}, {} s", bound.outage_ms / 1000);

            let [failed, _, outage, p99] = side_by_side(row, &balsa.balanced, &etcd.balanced);
            balanced += &format!(
                "| `{name}` | {failed} | {outage} | {p99} | {}/{} | {}/{} | {} |\n",
                balsa.elections,
                etcd.elections,
                recovery(balsa),
                recovery(etcd),
                limits(bound.balanced_failures)
            );
            if let (Some(balsa), Some(etcd)) = (&balsa.healthy, &etcd.healthy) {
                let cells = side_by_side(row, balsa, etcd).join(" | ");
                pinned += &format!("| `{name}` | {cells} | {} |\n", limits(bound.pinned_failures));
            }

            for failure in failures(row, balsa, Some(etcd)) {
                notes += &format!("- **Balsa fails `{name}`:** {failure}.\n");
            }
            for problem in &etcd.problems {
                notes += &format!("- etcd did not pass the final check of `{name}`: {problem}.\n");
            }
        }
        format!("{}{notes}\n{balanced}\n{pinned}", self.conditions())
    }

    /// A list of the conditions under which the rows were measured. It names the rows, except for
    /// those of the most common conditions.
    fn conditions(&self) -> String {
        let mut groups = BTreeMap::<&str, Vec<String>>::new();
        for (row, record) in &self.0 {
            groups.entry(&record.conditions).or_default().push(format!("`{}`", row.name));
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, rows)| std::cmp::Reverse(rows.len()));

        let mut text = String::new();
        for (position, (conditions, rows)) in groups.into_iter().enumerate() {
            let rows = if position == 0 { format!("{} rows", rows.len()) } else { rows.join(", ") };
            text += &format!("- {rows}: {conditions}.\n");
        }
        text
    }
}

fn side_by_side(row: &Row, balsa: &Figures, etcd: &Figures) -> [String; 4] {
    let (balsa, etcd) = (cells(balsa), cells(etcd));
    let [failed, late_events, outage, p99] =
        std::array::from_fn(|column| format!("{}/{}", balsa[column], etcd[column]));
    [failed, late_events, outage, if row.has_steady_state() { p99 } else { "–".to_owned() }]
}

fn cells(figures: &Figures) -> [String; 4] {
    let Figures { failed, late_events, outage_ms, p99_ms, .. } = figures;
    [failed.to_string(), late_events.to_string(), seconds(*outage_ms), p99_ms.to_string()]
}

fn recovery(outcome: &Outcome) -> String {
    let measurable = RECOVERY.as_secs() as i64 - 1;
    if outcome.recovery_ms > measurable * 1000 {
        format!(">{measurable}")
    } else {
        seconds(outcome.recovery_ms)
    }
}

fn seconds(ms: i64) -> String {
    format!("{:.1}", ms as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(row: &str, balsa: usize, etcd: usize) -> Record {
        let with_failed = |failed| Outcome {
            balanced: Figures { failed, ..Figures::default() },
            ..Outcome::default()
        };
        let (balsa, etcd) = (with_failed(balsa), with_failed(etcd));
        Record { row: row.to_owned(), conditions: String::new(), balsa, etcd }
    }

    #[test]
    fn a_new_result_replaces_only_that_of_its_own_row() {
        let earlier = [record("kill", 0, 90), record("move", 0, 90)];
        let earlier = earlier.map(|record| serde_json::to_string(&record).unwrap()).join("\n");

        let summary = Matrix::new(&earlier, Some(record("kill", 90, 0))).unwrap().summary();
        assert!(summary.contains("| worse than etcd | 1 | `kill` (failures) |"), "{summary}");
        assert!(summary.contains("| better, with fewer failures | 1 | `move` |"), "{summary}");
        assert_eq!(Matrix::new(&earlier, Some(record("seed-1", 0, 0))).unwrap().0.len(), 2);
    }

    #[test]
    fn the_page_shows_the_recorded_results() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/faults.md");
        let records = fs::read_to_string(page.with_extension("jsonl")).unwrap();
        let compare = |path: &Path, text: String| -> Result<()> {
            assert_eq!(text, fs::read_to_string(path)?);
            Ok(())
        };
        Matrix::new(&records, None).unwrap().fill_in(&page, compare).unwrap();
    }
}
