//! A child process writes groups to a RocksDB log, and is killed repeatedly. Each time, the log
//! must hold everything that was acknowledged, and at most one more group.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use balsa_raft_core::{Entry, EntryKind, HardState, Index, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::rocksdb::{RocksLog, RocksLogConfig};
use balsa_raft_storage::{LogStore, LogWrite};
use bytes::Bytes;

use crate::support::Spawner;

const NAME: &str = "after_a_kill_the_log_holds_what_was_acknowledged";
/// The environment variable that passes the directory to the child process.
const DIRECTORY: &str = "BALSA_KILLED_LOG";

#[test]
fn after_a_kill_the_log_holds_what_was_acknowledged() {
    if let Ok(directory) = std::env::var(DIRECTORY) {
        write_until_killed(Path::new(&directory));
    }
    kill_repeatedly(12);
}

#[test]
#[ignore = "more kills; run by `make test-long`"]
fn after_a_kill_the_log_holds_what_was_acknowledged_long() {
    kill_repeatedly(50);
}

fn kill_repeatedly(times: u64) {
    let spawner = Spawner::acquire();
    let directory = tempfile::tempdir().expect("create temp dir");
    let mut acknowledged = 0;
    for kill in 0..times {
        acknowledged = write_and_kill(&spawner, directory.path(), kill, acknowledged);
        let log = open(directory.path());
        let found = log.recovered();
        let group = found.hard_state.term.0;
        let context = format!("kill {kill}: {group} found, {acknowledged} acknowledged");
        assert!(group == acknowledged || group == acknowledged + 1, "{context}");
        assert_eq!(found.log.last().index, Index(2 * group), "{context}");
        let mut next = found.log.first_index();
        let reader = log.reader();
        while next.0 <= 2 * group {
            let read = reader.read(next, Index(2 * group), u64::MAX).expect("read entries");
            for read in read {
                assert_eq!(read, entry(next.0), "{context}");
                next = next.next();
            }
        }
        acknowledged = group;
    }
    assert!(acknowledged > 100, "the children wrote only {acknowledged} groups");
}

/// Starts a writing child process and kills it some groups later. Returns the number of the last
/// group that it acknowledged.
fn write_and_kill(spawner: &Spawner, directory: &Path, kill: u64, before: u64) -> u64 {
    let mut child =
        spawner.rerun(module_path!(), NAME).env(DIRECTORY, directory).spawn().expect("spawn child");
    let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let mut child = Worker(child);
    let groups = lines.map(|line| line.expect("read the child's output"));
    let mut groups = groups.filter_map(|line| line.strip_prefix("group ")?.parse().ok());
    let awaited = usize::try_from(kill * 7 % 60).expect("the count fits in usize");
    let mut last = groups.by_ref().take(awaited).last().unwrap_or(before);
    // Kill it immediately, or during one of the next groups.
    std::thread::sleep(Duration::from_micros(kill * 97 % 1_500));
    child.0.kill().expect("kill child");
    child.0.wait().expect("wait for child");
    last = groups.last().unwrap_or(last);
    last
}

/// The child process, which is also killed if the test ends early.
struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        // The child has already exited, unless the test failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Group n raises the hard state to term n and appends the entries 2n - 1 and 2n.
fn write_until_killed(directory: &Path) -> ! {
    let mut log = open(directory);
    let mut summary = log.recovered().log.clone();
    for group in log.recovered().hard_state.term.0 + 1.. {
        let entries = vec![entry(2 * group - 1), entry(2 * group)];
        entries.iter().for_each(|entry| summary.append(entry).expect("entries are consecutive"));
        let hard_state = HardState { term: Term(group), vote: Some(NodeId(group)) };
        let mut writes = vec![LogWrite::HardState(hard_state), LogWrite::Append(entries)];
        if group % 40 == 0 {
            let kept = Index(2 * group - 30);
            writes
                .push(LogWrite::Purge(summary.meta_at(kept).expect("the log contains the index")));
            summary.purge(kept);
        }
        log.write(&writes).expect("write to log");
        if group % 9 == 0 {
            log.idle().expect("idle the log");
        }
        // Exit if the parent is gone.
        if writeln!(std::io::stdout(), "group {group}").is_err() {
            std::process::exit(1);
        }
    }
    unreachable!("the child is killed before the counter overflows")
}

fn open(directory: &Path) -> RocksLog {
    let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]));
    let mut config = RocksLogConfig::new(NodeId(1), 7, 42, bootstrap);
    // A small memtable, so that flushes are frequent.
    config.write_buffer_bytes = 64 * 1024;
    RocksLog::open(directory, config).expect("open store")
}

fn entry(index: u64) -> Entry {
    let payload = Bytes::from(vec![index as u8; (index * 31 % 900) as usize]);
    let term = Term(index.div_ceil(2));
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    Entry { term, index, kind, format: 1, payload, request: None }
}
