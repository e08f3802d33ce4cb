//! Draws the worker runs of several nodes on a common time axis.

use std::fmt;

use super::trace::Run;

/// The width of the time axis in columns.
const COLUMNS: u64 = 48;

const NODES: [&str; 3] = ["leader", "follower 1", "follower 2"];

/// One write, from the client's request until all nodes have applied it.
pub(crate) struct Picture<'a> {
    /// When the client sent the write, in Unix microseconds.
    pub sent: u64,
    /// When the client received the response.
    pub responded: u64,
    /// The worker runs, sorted by start time.
    pub runs: &'a [Run],
}

impl fmt::Display for Picture<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.runs.iter().map(|run| run.end).fold(self.responded, u64::max);
        writeln!(f, "    begin   takes  hand-off  (µs)")?;
        for run in self.runs {
            let begin = run.begin - self.sent;
            let takes = run.end - run.begin;
            // The delay between the run that caused this one and this run's start.
            let hand_off = match self.cause(run) {
                Some(cause) => (run.begin - cause).to_string(),
                None => String::new(),
            };
            let who = format!("{} {}", NODES[run.node], run.worker);
            let bar = bar(run.begin - self.sent, run.end - self.sent, end - self.sent);
            writeln!(f, "{begin:9}{takes:8}{hand_off:>10}  {who:17} {bar}  {}", output_of(run))?;
        }
        let responded = self.responded - self.sent;
        let bar = bar(0, responded, end - self.sent);
        writeln!(f, "{:9}{responded:8}{:10}  {:17} {bar}", 0, "", "client's call")
    }
}

impl Picture<'_> {
    /// The end of the run that caused this one: the last earlier run with output for this
    /// worker. `None` if the run was caused by a timer.
    fn cause(&self, run: &Run) -> Option<u64> {
        let has_output_for_it = |from: &&Run| {
            let is_own = from.node == run.node;
            from.end <= run.begin
                && match run.worker.as_str() {
                    "Log" => is_own && from.worker == "Raft" && from.writes > 0,
                    "Apply" => is_own && from.worker == "Raft" && from.apply > 0,
                    _ => (is_own && from.completions > 0) || (!is_own && from.frames > 0),
                }
        };
        let last = self.runs.iter().filter(has_output_for_it).map(|from| from.end).max();
        // The first run of the leader was caused by the client.
        last.or((run.node == 0 && run.worker == "Raft").then_some(self.sent))
    }
}

fn bar(begin: u64, end: u64, whole: u64) -> String {
    let column = |moment: u64| moment * COLUMNS / whole.max(1);
    let first = column(begin).min(COLUMNS - 1);
    let last = column(end).min(COLUMNS - 1);
    let sign = |at| if (first..=last).contains(&at) { '█' } else { '·' };
    (0..COLUMNS).map(sign).collect()
}

fn output_of(run: &Run) -> String {
    let plural = |count: u64| if count == 1 { "" } else { "s" };
    let outputs = [
        (run.writes, "write"),
        (run.frames, "frame"),
        (run.apply, "item"),
        (run.responses, "response"),
    ];
    let mut words: Vec<String> = outputs
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}{}", plural(count)))
        .collect();
    if run.worker == "Log" && run.completions > 0 {
        words.push("sync".to_owned());
    }
    words.join(", ")
}
