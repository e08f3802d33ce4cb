//! Writes the results as Markdown, and keeps the pages that show them up to date.
//!
//! A report is a directory, such as `docs`:
//!
//! ```text
//! performance.jsonl        the values of every round; one line for each load
//! performance.md           the page, with the summary
//! performance-tables.md    the appendix, with all tables and charts
//! images/*.svg             one chart for each group of loads
//! ```
//!
//! The charts, and the text between two markers in each page, are generated from the first file.
//! A comparison replaces only the lines of the loads that it ran, so groups can be measured
//! separately, and the list of the rows that etcd wins still covers all of them. Figures that the
//! machine limited appear only in the first file.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::loads::{BALSA_AND_ETCD, Group};
use super::results::{BALSA, Record, Results, Row};
use super::{CompareError, chart, overview};

const RECORDS_FILE: &str = "performance.jsonl";
const PAGE_FILE: &str = "performance.md";
pub(super) const APPENDIX_FILE: &str = "performance-tables.md";
const CHARTS_DIRECTORY: &str = "images";

const BEGIN_MARKER: &str = "<!-- Start of the results. `make bench` writes them. -->";
const END_MARKER: &str = "<!-- End of the results. -->";

/// A directory with the pages, their charts and the results that they show.
#[derive(Debug)]
pub(crate) struct Report {
    directory: PathBuf,
    results: Results,
}

/// Formats the results for a terminal: the Markdown tables, and the bounds that were missed.
pub fn summary(results: &Results) -> String {
    let mut blocks = Vec::new();
    for (group, records) in measured_groups(results) {
        blocks.extend(section(group, &records));
    }

    blocks.extend(missed_bounds(results));
    blocks.join("\n\n")
}

impl Report {
    /// Reads the stored results, and checks the pages' markers. The directory may be new.
    pub(crate) fn open(directory: &Path) -> Result<Self, CompareError> {
        let charts = directory.join(CHARTS_DIRECTORY);
        fs::create_dir_all(&charts).map_err(|error| CompareError::file(&charts, &error))?;

        let path = directory.join(RECORDS_FILE);
        let mut results = Results::default();
        for (index, line) in read(&path)?.unwrap_or_default().lines().enumerate() {
            let record = serde_json::from_str(line).map_err(|error| {
                let reason = format!("line {} is invalid ({error}); delete it", index + 1);
                CompareError::file(&path, &reason)
            })?;
            results.insert(record);
        }

        let report = Self { directory: directory.to_owned(), results };
        report.pages()?;
        Ok(report)
    }

    /// Replaces the stored results of the loads in `new`, and writes all files.
    pub(crate) fn update(&mut self, new: &Results) -> Result<(), CompareError> {
        for record in new.records() {
            self.results.insert(record.clone());
        }

        let line = |record: &Record| {
            serde_json::to_string(record).expect("a record has only strings and numbers") + "\n"
        };
        let lines: String = self.results.records().iter().map(line).collect();
        write(&self.directory.join(RECORDS_FILE), &lines)?;

        for (group, records) in measured_groups(&self.results) {
            let path = self.directory.join(CHARTS_DIRECTORY).join(group.chart_file());
            if let Some(chart) = chart::draw(group, &records) {
                write(&path, &chart)?;
            }
        }

        self.pages()?.iter().try_for_each(|(file, text)| write(&self.directory.join(file), text))
    }

    /// The name of each page, and its text with the current results.
    fn pages(&self) -> Result<[(&'static str, String); 2], CompareError> {
        Ok([
            (PAGE_FILE, self.page(PAGE_FILE, &overview::blocks(&self.results))?),
            (APPENDIX_FILE, self.page(APPENDIX_FILE, &appendix(&self.results))?),
        ])
    }

    /// A page as it is on disk, with these Markdown blocks between its markers.
    fn page(&self, file: &str, blocks: &[String]) -> Result<String, CompareError> {
        let path = self.directory.join(file);
        let page = read(&path)?.unwrap_or_else(|| format!("{BEGIN_MARKER}\n{END_MARKER}\n"));

        let no_markers = || {
            let reason = format!("it needs the lines {BEGIN_MARKER} and {END_MARKER}");
            CompareError::file(&path, &reason)
        };
        let (before, rest) = page.split_once(BEGIN_MARKER).ok_or_else(no_markers)?;
        let (_, after) = rest.split_once(END_MARKER).ok_or_else(no_markers)?;

        let generated = blocks.join("\n\n");
        Ok(format!("{before}{BEGIN_MARKER}\n\n{generated}\n\n{END_MARKER}{after}"))
    }
}

/// The sections of all groups with their charts, and then the rows that etcd wins.
fn appendix(results: &Results) -> Vec<String> {
    let mut blocks = Vec::new();
    for group in Group::ALL {
        let records = results.group(group);
        blocks.extend(section(group, &records));
        blocks.extend(overview::unmeasured(group.loads(), results));
        if chart::draw(group, &records).is_some() {
            blocks.push(format!("![{}]({CHARTS_DIRECTORY}/{})", group.title(), group.chart_file()));
        }
    }

    let records = results.records().iter();
    let records = records.filter(|record| record.sides() == BALSA_AND_ETCD);
    let rows = records.flat_map(Record::published_rows);
    let lost: Vec<&Row> = rows.filter(|row| row.is_won_by_baseline()).collect();
    blocks.push("## Where etcd wins".to_owned());
    blocks.push(if lost.is_empty() {
        "In none of these rows.".to_owned()
    } else {
        let scope = "These are all rows whose median ratio favours etcd, however small its lead. \
                     The tables above name their builds and machines.";
        format!("{scope}\n\n{}", table(BALSA_AND_ETCD, &lost))
    });

    blocks
}

fn missed_bounds(results: &Results) -> Vec<String> {
    let mut blocks = Vec::new();
    for (title, items) in
        [("Missed goals", results.missed_goals()), ("Regressions", results.failures())]
    {
        if !items.is_empty() {
            blocks.extend([format!("## {title}"), list(&items)]);
        }
    }
    blocks
}

fn measured_groups(results: &Results) -> impl Iterator<Item = (Group, Vec<&Record>)> {
    let groups = Group::ALL.into_iter().map(|group| (group, results.group(group)));
    groups.filter(|(_, records)| !records.is_empty())
}

/// The Markdown blocks of a group: its heading, setup, table and problems.
fn section(group: Group, records: &[&Record]) -> Vec<String> {
    let mut blocks = vec![format!("## {}", group.title())];
    let Some(first) = records.first() else { return blocks };

    blocks.push(list(&[
        format!("Build: {}", describe(records, build)),
        format!("Machine: {}", describe(records, |record| record.setup.machine.clone())),
        format!("Rounds: {}", describe(records, rounds)),
        format!("Cluster: {}", group.endpoints()),
    ]));

    let rows = records.iter().flat_map(|record| &record.rows);
    let (withheld, rows): (Vec<&Row>, Vec<&Row>) = rows.partition(|row| row.is_saturated);
    if !group.has_baseline() {
        blocks.push(table_of_balsa(&rows));
    } else if !rows.is_empty() {
        blocks.push(table(first.sides(), &rows));
    }

    if !withheld.is_empty() {
        let step = |rows: &[&Row]| {
            let metrics: Vec<&str> = rows.iter().map(|row| row.metric.name()).collect();
            format!("{}: {}", rows[0].name, metrics.join(", "))
        };
        let steps: Vec<String> = withheld.chunk_by(|a, b| a.name == b.name).map(step).collect();
        let note =
            "The machine was saturated in at least one round, so these figures are left out:";
        blocks.extend([note.to_owned(), list(&steps)]);
    }

    let problems: Vec<String> = records.iter().flat_map(|record| record.problems.clone()).collect();
    if !problems.is_empty() {
        blocks.extend(["The clients reported these problems:".to_owned(), list(&problems)]);
    }

    blocks
}

/// A property of the records. If loads were measured separately and differ in it, each is named.
fn describe(records: &[&Record], property: impl Fn(&Record) -> String) -> String {
    let first = property(records[0]);
    if records.iter().all(|record| property(record) == first) {
        return first;
    }

    let with_load = |record: &&Record| format!("{} for `{}`", property(record), record.load);
    records.iter().map(with_load).collect::<Vec<_>>().join("; ")
}

fn build(record: &Record) -> String {
    let [balsa, baseline] = &record.setup.servers;
    let balsa = format!("{balsa} ({})", record.setup.build);
    if record.load.group().has_baseline() { format!("{balsa} against {baseline}") } else { balsa }
}

fn rounds(record: &Record) -> String {
    if record.setup.scale == 1.0 {
        record.rounds.to_string()
    } else {
        format!("{}, **at {} times the stated sizes**", record.rounds, record.setup.scale)
    }
}

/// A Markdown table. The ratio is bold where the baseline wins.
fn table(sides: [&str; 2], rows: &[&Row]) -> String {
    let mut lines = vec![
        format!("| Load | Figure | {} | Ratio | Range |", sides.join(" | ")),
        "|---|---|--:|--:|--:|--:|".to_owned(),
    ];

    for (name, row) in with_names(rows) {
        let metric = row.metric.name();
        let [balsa, etcd] = row.values().map(|value| row.metric.format(value));
        let emphasis = if row.is_won_by_baseline() { "**" } else { "" };
        let ratio = match row.ratio() {
            Some(ratio) if row.rounds.len() == 1 => {
                format!("{emphasis}{:.2}{emphasis} | one round", ratio.median)
            }
            Some(ratio) => format!(
                "{emphasis}{:.2}{emphasis} | {:.2} to {:.2}",
                ratio.median, ratio.min, ratio.max
            ),
            None => "|".to_owned(),
        };

        lines.push(format!("| {name} | {metric} | {balsa} | {etcd} | {ratio} |"));
    }

    lines.join("\n")
}

/// A Markdown table for a load without a baseline.
fn table_of_balsa(rows: &[&Row]) -> String {
    let mut lines = vec!["| Load | Figure | Balsa |".to_owned(), "|---|---|--:|".to_owned()];
    for (name, row) in with_names(rows) {
        let value = row.metric.format(row.values()[BALSA]);
        lines.push(format!("| {name} | {} | {value} |", row.metric.name()));
    }
    lines.join("\n")
}

/// Each row with the name that a table shows for it. A name is not repeated.
fn with_names<'a>(rows: &'a [&'a Row]) -> impl Iterator<Item = (&'a str, &'a Row)> {
    let steps = rows.chunk_by(|a, b| a.name == b.name);
    let numbered = steps.flat_map(|step| step.iter().enumerate());
    numbered.map(|(index, row)| (if index == 0 { row.name.as_str() } else { "" }, *row))
}

fn list(items: &[String]) -> String {
    format!("- {}", items.join("\n- "))
}

/// A file's contents, or `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, CompareError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CompareError::file(path, &error)),
    }
}

/// Replaces a file by renaming, so that a disk that a load has filled cannot truncate it.
fn write(path: &Path, text: &str) -> Result<(), CompareError> {
    let temporary = path.with_extension("tmp");
    let written = fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, path));
    written.map_err(|error| CompareError::file(path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::loads::Load;
    use crate::compare::results::Metric;

    /// The results of a load with one step, which took these times.
    fn timed(load: Load, name: &str, rounds: &[[f64; 2]]) -> Results {
        let mut results = Results::default();
        results.insert(Record::example(load, vec![Row::example(name, Metric::Time, rounds)]));
        results
    }

    /// Updates the report as a new comparison would, and returns its appendix.
    fn update(directory: &Path, results: &Results) -> String {
        Report::open(directory).expect("open report").update(results).expect("update report");
        fs::read_to_string(directory.join(APPENDIX_FILE)).expect("read appendix")
    }

    #[test]
    fn a_section_has_the_setup_the_medians_and_the_range_of_the_ratio() {
        let rows = vec![
            Row::example("pods", Metric::Rate, &[[4000.0, 2000.0], [3000.0, 1000.0]]),
            Row::example("pods", Metric::PeakMemory, &[[300.0, 100.0], [300.0, 100.0]]),
            Row::example("pods", Metric::CancelledWatchers, &[[0.0, 1.0], [0.0, 0.0]]),
        ];
        let mut record = Record::example(Load::Pods8Kb, rows);
        record.problems.push("etcd, round 1: pods: a watcher ended".into());

        let expected = "\
## A Kubernetes workload

- Build: Balsa 1 (commit abc) against etcd 2
- Machine: 2 cores
- Rounds: 2
- Cluster: three members, with one simulated API server pinned to each

| Load | Figure | Balsa | etcd | Ratio | Range |
|---|---|--:|--:|--:|--:|
| pods | Requests/s | 3,500 | 1,500 | 2.50 | 2.00 to 3.00 |
|  | Peak memory (MB) | 300 | 100 | **3.00** | 3.00 to 3.00 |
|  | Cancelled watchers (total) | 0 | 1 | | |

The clients reported these problems:

- etcd, round 1: pods: a watcher ended";
        assert_eq!(section(Group::Kubernetes, &[&record]).join("\n\n"), expected);
    }

    #[test]
    fn a_comparison_replaces_only_the_loads_that_it_ran() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let directory = directory.path();
        let by_hand = format!("method\n{BEGIN_MARKER}\nstale\n{END_MARKER}\nnotes\n");
        fs::write(directory.join(APPENDIX_FILE), by_hand).expect("write page");

        update(directory, &timed(Load::Large, "first byte", &[[3.0, 1.0]]));
        let page = update(directory, &timed(Load::Gigabyte, "backup", &[[8.0, 4.0]]));
        let (_, lost) = page.split_once("## Where etcd wins").expect("find section");
        assert!(lost.contains("| backup |") && lost.contains("| first byte |"), "{page}");

        let page = update(directory, &timed(Load::Gigabyte, "backup", &[[2.0, 4.0]]));
        let (tables, lost) = page.split_once("## Where etcd wins").expect("find section");
        assert!(tables.contains("| backup | Time (s) | 2.00 | 4.00 | 0.50 |"), "{page}");
        assert!(tables.contains("| first byte | Time (s) | 3.00 | 1.00 | **3.00** |"), "{page}");
        assert!(!lost.contains("| backup |") && lost.contains("| first byte |"), "{page}");

        assert!(page.starts_with("method\n") && page.ends_with("\nnotes\n"), "{page}");
        assert!(!page.contains("stale") && !page.contains("8.00"), "{page}");
        assert!(directory.join("images/large-store.svg").exists());
        assert!(!directory.join("images/kubernetes.svg").exists());
    }

    #[test]
    fn the_page_has_only_the_summary_and_links_to_the_appendix() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let appendix = update(directory.path(), &timed(Load::Large, "first byte", &[[3.0, 1.0]]));
        let page = fs::read_to_string(directory.path().join(PAGE_FILE)).expect("read page");

        assert!(page.contains("## Summary") && !appendix.contains("## Summary"), "{page}");
        assert!(page.contains("(performance-tables.md#a-large-store)"), "{page}");
        assert!(appendix.contains("## A large store\n"), "{appendix}");
        assert!(!page.contains("| first byte |") && !page.contains(".svg"), "{page}");
    }

    #[test]
    fn a_saturated_figure_is_named_but_not_shown() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let row = Row { is_saturated: true, ..Row::example("put", Metric::P99, &[[77.0, 1.0]]) };
        let mut results = Results::default();
        results.insert(Record::example(Load::Large, vec![row]));

        let page = update(directory.path(), &results);
        assert!(page.contains("left out:\n\n- put: p99 latency (ms)\n"), "{page}");
        assert!(!page.contains("77") && !page.contains(".svg"), "{page}");
    }

    #[test]
    fn a_load_without_a_baseline_is_not_compared() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let page = update(directory.path(), &timed(Load::Huge, "fill", &[[2.0, 0.0]]));

        assert!(page.contains("| fill | Time (s) | 2.00 |\n"), "{page}");
        assert!(page.contains("In none of these rows."), "{page}");
        assert!(page.contains("## A large store\n\nNot measured yet: `large`."), "{page}");
    }

    #[test]
    fn the_published_pages_show_the_published_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        for (file, generated) in Report::open(&docs).expect("open report").pages().expect("pages") {
            let page = fs::read_to_string(docs.join(file)).expect("read page");
            assert!(page == generated, "{file}: run `cargo run --bin kvbench -- report docs`");
        }
    }

    #[test]
    fn another_baseline_is_not_called_etcd() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let page = update(directory.path(), &timed(Load::Readers, "pods", &[[2.0, 1.0]]));

        assert!(page.contains("| With replicas | Voters alone |"), "{page}");
        assert!(page.contains("In none of these rows."), "{page}");
    }

    #[test]
    fn loads_of_one_group_are_named_where_their_setups_differ() {
        let directory = tempfile::tempdir().expect("create temp dir");

        update(directory.path(), &timed(Load::ManyKeys, "delete", &[[1.0, 2.0]]));
        let page = update(directory.path(), &timed(Load::Gigabyte, "list", &[[1.0, 2.0]; 3]));

        assert!(page.contains("- Rounds: 3 for `1gb`; 1 for `many-keys`\n"), "{page}");
        assert!(page.contains("- Machine: 2 cores\n"), "{page}");
        assert!(page.contains("In none of these rows."), "{page}");
    }

    #[test]
    fn files_that_cannot_be_updated_are_rejected_at_the_start() {
        let error = |file: &str| {
            let directory = tempfile::tempdir().expect("create temp dir");
            fs::write(directory.path().join(file), "other text").expect("write file");
            Report::open(directory.path()).expect_err("the file is invalid").to_string()
        };

        assert!(error(PAGE_FILE).contains(BEGIN_MARKER));
        assert!(error(APPENDIX_FILE).contains(BEGIN_MARKER));
        assert!(error(RECORDS_FILE).contains("line 1 is invalid"));
    }
}
