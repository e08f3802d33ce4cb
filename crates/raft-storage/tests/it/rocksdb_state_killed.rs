//! A child process commits, flushes, and writes and installs checkpoints, and is killed at many
//! random points. Each time, a hash of all rows must show that the state on disk is the state after
//! some commit. It must include everything that was reported as durable.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout};
use std::time::Duration;

use balsa_raft_core::{LogId, Membership, NodeId, Random, SnapshotMeta};
use balsa_raft_storage::files::OsFiles;
use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::{
    Keyspace, Mutation, Order, SnapshotStore, StateStore, StateView, StorageError,
};
use bytes::Bytes;

use crate::support::Spawner;

const NAME: &str = "after_a_kill_the_state_equals_a_replay";
/// The environment variables that pass the directory and the seed to the child process.
const DIRECTORY: &str = "BALSA_KILLED_DIR";
const SEED: &str = "BALSA_KILLED_SEED";

const ACTIVITIES: [&str; 5] =
    ["committing", "flushing", "writing a checkpoint", "installing", "starting"];
const MAX_KILLS: u64 = 500;
const KEYSPACES: [&str; 3] = ["one", "two", "three"];
const COUNTER: &[u8] = b"counter";

#[test]
fn after_a_kill_the_state_equals_a_replay() {
    if let Ok(directory) = std::env::var(DIRECTORY) {
        let seed = std::env::var(SEED).expect("the seed is set with the directory");
        run_worker(Path::new(&directory), seed.parse().expect("parse the seed"));
    }
    kill_repeatedly(10);
}

#[test]
#[ignore = "more kills; run by `make test-long`"]
fn after_a_kill_the_state_equals_a_replay_long() {
    kill_repeatedly(200);
}

/// Kills a child at least `times` times. Where a kill lands depends on the scheduler, so this
/// continues until each activity has been interrupted.
fn kill_repeatedly(times: u64) {
    let spawner = Spawner::acquire();
    let temporary = tempfile::tempdir().expect("create temp dir");
    let directory = temporary.path().join("victim");
    let mut replay = Replay::new();
    let mut kills = BTreeMap::<&str, u64>::new();
    let mut last = Report::default();
    for seed in 1..=MAX_KILLS {
        last = kill(&spawner, &directory, seed, last);
        *kills.entry(last.activity).or_default() += 1;
        let store = open(&directory).expect("reopen the store after a kill");
        let view = store.view();
        let found = counter(&*view);
        let context = format!("seed {seed}, killed {} after {}", last.activity, last.committed);
        assert!(
            found >= last.least_durable(),
            "{context}: {found} found, {} was durable",
            last.durable
        );
        assert!(found <= last.committed + 1, "{context}: {found} found");
        assert_eq!(digest(&*view), replay.digest(found), "{context}: the state at {found}");
        let durable = store.durable_get(Keyspace(0), COUNTER).expect("read state");
        assert_eq!(number(durable), found, "{context}: the recovered state is durable");
        drop((view, store));
        if seed % 5 == 0 {
            check_newest_snapshot(&directory, temporary.path(), &mut replay, &context);
        }
        last.durable = found;
        last.committed = found;

        if seed >= times && ACTIVITIES.iter().all(|activity| kills.contains_key(activity)) {
            return;
        }
    }
    panic!("some of {ACTIVITIES:?} were never interrupted: {kills:?}");
}

/// What the child reported before it was killed.
#[derive(Clone, Copy, Default)]
struct Report {
    committed: u64,
    /// The last commit that is known to be durable.
    durable: u64,
    /// The index of the snapshot that is being installed.
    installing: Option<u64>,
    activity: &'static str,
}

impl Report {
    /// The oldest commit that may be recovered. An interrupted install may have replaced the state
    /// with an older snapshot.
    fn least_durable(&self) -> u64 {
        self.installing.map_or(self.durable, |index| index.min(self.durable))
    }

    fn record(&mut self, line: &str) {
        let Some((word, number)) = line.split_once(' ') else { return };
        let Ok(number) = number.parse() else { return };
        match word {
            "committed" => self.committed = number,
            "durable" => self.durable = self.durable.max(number),
            "installing" => self.installing = Some(number),
            "installed" => {
                *self = Report { committed: number, durable: number, ..Report::default() };
            }
            _ => {}
        }
        self.activity = match word {
            "flushing" => "flushing",
            "checkpointing" => "writing a checkpoint",
            "installing" => "installing",
            _ => "committing",
        };
    }
}

/// Starts a process on the directory, and kills it at a point that depends on the seed.
fn kill(spawner: &Spawner, directory: &Path, seed: u64, before: Report) -> Report {
    let mut last = Report { activity: "starting", installing: None, ..before };
    let (mut worker, mut lines) = Worker::start(spawner, directory, seed);
    // The kinds of report that trigger the kill, and the most of each to wait for. With no report,
    // the child is killed soon after it starts.
    let points =
        [("", 1), ("committed", 200), ("flushing", 4), ("checkpointing", 3), ("installing", 2)];
    let (event, most) = points[seed as usize % points.len()];
    let mut seen_events = 0;
    let mut line = String::new();
    while !event.is_empty() && seen_events <= draw(seed, 2, most) {
        line.clear();
        let length = lines.read_line(&mut line).expect("read the child's output");
        assert!(length > 0, "seed {seed}: the child exited unexpectedly");
        last.record(line.trim_end());
        seen_events += usize::from(line.starts_with(event));
    }
    // Kill it immediately, or during its current activity.
    let most_us = if event.is_empty() { 30_000 } else { 4_000 };
    std::thread::sleep(Duration::from_micros(draw(seed, 3, most_us) as u64));
    worker.0.kill().expect("kill child");
    worker.0.wait().expect("wait for child");
    for line in lines.lines() {
        last.record(&line.expect("read the child's output"));
    }
    last
}

/// The child process, which is also killed if the test ends early.
struct Worker(Child);

impl Worker {
    fn start(spawner: &Spawner, directory: &Path, seed: u64) -> (Worker, BufReader<ChildStdout>) {
        let mut child = spawner
            .rerun(module_path!(), NAME)
            .env(DIRECTORY, directory)
            .env(SEED, seed.to_string())
            .spawn()
            .expect("spawn child");
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped"));
        (Worker(child), lines)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The child has already exited, unless the test failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run_worker(directory: &Path, seed: u64) -> ! {
    let store = open(directory).expect("open store");
    let snapshots = snapshots(directory);
    if store.install_unfinished() {
        store.finish_install().expect("finish install");
    }
    let mut number = counter(&*store.view());
    for step in 0.. {
        number += 1;
        store.commit(batch(number)).expect("commit batch");
        report("committed", number);
        match draw(seed, 100 + step, 120) {
            0..5 => {
                report("flushing", number);
                store.flush().expect("flush state");
                report("durable", number);
            }
            5..9 => {
                let checkpoint = store.checkpoint().expect("prepare checkpoint");
                let pinned = number;
                for _ in 0..draw(seed, 10_000_000 + step, 60) {
                    number += 1;
                    store.commit(batch(number)).expect("commit batch");
                    report("committed", number);
                }
                report("checkpointing", pinned);
                let mut sink = snapshots.create().expect("create snapshot");
                let view = checkpoint.write(&mut *sink).expect("write checkpoint");
                assert_eq!(counter(&*view), pinned, "a checkpoint holds the pinned state");
                sink.finish(meta(pinned)).expect("finish snapshot");
                report("durable", pinned);
            }
            9..11 if snapshots.newest().is_some() => {
                let mut source = snapshots.open_newest().expect("open newest snapshot");
                let index = source.meta().position.index.0;
                report("installing", index);
                store.install(&mut *source).expect("install snapshot");
                number = counter(&*store.view());
                assert_eq!(number, index, "the installed state is the snapshot's");
                store.finish_install().expect("finish install");
                report("installed", number);
            }
            _ => {}
        }
    }
    unreachable!("the child is killed before the counter overflows")
}

/// Reports to the parent, and exits if the parent is gone.
fn report(word: &str, number: u64) {
    if writeln!(std::io::stdout(), "{word} {number}").is_err() {
        std::process::exit(1);
    }
}

fn check_newest_snapshot(directory: &Path, temporary: &Path, replay: &mut Replay, context: &str) {
    let snapshots = snapshots(directory);
    let Some(newest) = snapshots.newest() else { return };
    let index = newest.position.index.0;
    let elsewhere = tempfile::tempdir_in(temporary).expect("create temp dir");
    let store = open(elsewhere.path()).expect("open store");
    store
        .install(&mut *snapshots.open_newest().expect("open newest snapshot"))
        .expect("install snapshot");
    let view = store.view();
    assert_eq!(counter(&*view), index, "{context}: the snapshot at {index}");
    assert_eq!(digest(&*view), replay.digest(index), "{context}: the snapshot at {index}");
}

fn open(directory: &Path) -> Result<RocksState, StorageError> {
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.block_cache_bytes = 1024 * 1024;
    config.options.write_buffer_bytes = 64 * 1024;
    RocksState::open(&state_dir(directory), &KEYSPACES, config)
}

fn state_dir(directory: &Path) -> PathBuf {
    directory.join("state")
}

fn snapshots(directory: &Path) -> FileSnapshots {
    let files = OsFiles::new(directory.join("snapshots")).expect("create directory");
    FileSnapshots::open(std::sync::Arc::new(files)).expect("open store")
}

fn meta(index: u64) -> SnapshotMeta {
    let membership = Membership::from_voters([NodeId(1)]);
    SnapshotMeta { position: LogId::new(1, index), membership }
}

/// The deterministic batch for a commit number. Keys repeat, and some rows are deleted.
fn batch(number: u64) -> Vec<Mutation> {
    let count = Bytes::copy_from_slice(&number.to_be_bytes());
    let mut batch = vec![Mutation::Put(Keyspace(0), Bytes::from_static(COUNTER), count)];
    for at in 0..draw(number, 20, 12) as u64 {
        let keyspace = Keyspace(draw(number, 40 + at, 3) as u8);
        let key = Bytes::from(format!("key {}", draw(number, 60 + at, 400)));
        batch.push(if draw(number, 80 + at, 4) == 0 {
            Mutation::Delete(keyspace, key)
        } else {
            let value = vec![number as u8; draw(number, 100 + at, 300)];
            Mutation::Put(keyspace, key, Bytes::from(value))
        });
    }
    batch
}

/// The digest after each number of batches, computed lazily.
struct Replay {
    rows: BTreeMap<(Keyspace, Bytes), Bytes>,
    digests: Vec<u64>,
}

impl Replay {
    fn new() -> Replay {
        Replay { rows: BTreeMap::new(), digests: vec![0] }
    }

    fn digest(&mut self, at: u64) -> u64 {
        while self.digests.len() as u64 <= at {
            let number = self.digests.len() as u64;
            let mut digest = self.digests[self.digests.len() - 1];
            for mutation in batch(number) {
                let (keyspace, key, value) = match mutation {
                    Mutation::Put(keyspace, key, value) => (keyspace, key, Some(value)),
                    Mutation::Delete(keyspace, key) => (keyspace, key, None),
                };
                let old = match &value {
                    Some(value) => self.rows.insert((keyspace, key.clone()), value.clone()),
                    None => self.rows.remove(&(keyspace, key.clone())),
                };
                if let Some(value) = old {
                    digest = digest.wrapping_sub(row(keyspace, &key, &value));
                }
                if let Some(value) = value {
                    digest = digest.wrapping_add(row(keyspace, &key, &value));
                }
            }
            self.digests.push(digest);
        }
        self.digests[at as usize]
    }
}

fn digest(view: &dyn StateView) -> u64 {
    let mut digest = 0_u64;
    for keyspace in (0..KEYSPACES.len()).map(|keyspace| Keyspace(keyspace as u8)) {
        for found in view.scan(keyspace, b"", None, Order::Ascending) {
            let (key, value) = found.expect("read state");
            digest = digest.wrapping_add(row(keyspace, &key, &value));
        }
    }
    digest
}

fn row(keyspace: Keyspace, key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (keyspace, key, value).hash(&mut hasher);
    hasher.finish()
}

fn counter(view: &dyn StateView) -> u64 {
    number(view.get(Keyspace(0), COUNTER).expect("read state"))
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| {
        u64::from_be_bytes(value[..].try_into().expect("the counter is 8 bytes"))
    })
}

/// A number below `bound` that depends only on `seed` and `purpose`. Each caller passes a different
/// `purpose`, so that the numbers are independent.
fn draw(seed: u64, purpose: u64, bound: usize) -> usize {
    Random::new(seed).fork_number(purpose).below(bound as u64) as usize
}
