//! Reads worker runs from the nodes' logs.

use std::fs::File;
use std::io::Read as _;

use balsa_testkit::process::Cluster;
use serde_json::Value;

/// A run of a worker. Times are in Unix microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// 0 is the leader; 1 and 2 are the followers.
    pub node: usize,
    /// The worker's name.
    pub worker: String,
    /// When the run started.
    pub begin: u64,
    /// When the run ended.
    pub end: u64,
    /// The number of writes for the log worker in its output.
    pub writes: u64,
    /// The number of frames for peers in its output.
    pub frames: u64,
    /// The number of items for the apply worker in its output.
    pub apply: u64,
    /// The number of completions in its output.
    pub completions: u64,
    /// The number of client responses in its output.
    pub responses: u64,
}

/// Tails the logs of all nodes.
pub(crate) struct Trace {
    logs: Vec<Log>,
}

struct Log {
    file: File,
    /// The last line if it is incomplete.
    rest: String,
    runs: Vec<Run>,
}

impl Trace {
    /// Opens the logs of a cluster with three nodes.
    pub(crate) fn open(cluster: &Cluster, leader: usize) -> Trace {
        let nodes = [vec![leader], cluster.others(leader)].concat();
        let open = |node: usize| {
            let path = cluster.directory().join(format!("n{}.log", node + 1));
            let file = File::open(&path).expect("open node log");
            Log { file, rest: String::new(), runs: Vec::new() }
        };
        Trace { logs: nodes.into_iter().map(open).collect() }
    }

    /// All logged runs that started at or after this time, sorted by start time.
    pub(crate) fn runs_since(&mut self, moment: u64) -> Vec<Run> {
        let mut all = Vec::new();
        for (node, log) in self.logs.iter_mut().enumerate() {
            log.read_on(node);
            all.extend(log.runs.iter().filter(|run| run.begin >= moment).cloned());
        }
        all.sort_by_key(|run| run.begin);
        all
    }
}

impl Log {
    fn read_on(&mut self, node: usize) {
        self.file.read_to_string(&mut self.rest).expect("read node log");
        let whole = self.rest.rfind('\n').map_or(0, |end| end + 1);
        let lines: String = self.rest.drain(..whole).collect();
        self.runs.extend(lines.lines().filter_map(|line| parse_run(node, line)));
    }
}

/// The run that a line describes; `None` for other lines.
fn parse_run(node: usize, line: &str) -> Option<Run> {
    let event: Value = serde_json::from_str(line).expect("parse log line as JSON");
    // The log calls a run of a worker a turn.
    if event["msg"] != "run" {
        return None;
    }
    let number = |name: &str| event[name].as_u64().unwrap_or_else(|| panic!("{name} in {line}"));
    let end = number("at_us");
    Some(Run {
        node,
        worker: event["worker"].as_str().expect("a turn has a worker").to_owned(),
        begin: end - number("took_us"),
        end,
        writes: number("writes"),
        frames: number("frames"),
        apply: number("apply"),
        completions: number("completions"),
        responses: number("responses"),
    })
}
