//! The scrub continuously reads and verifies all of a member's data, at a low rate. It finds damage
//! before a client does, so that the member can be repaired while the other members are still
//! intact.
//!
//! ```text
//!   rest ──▶ the log's files ──▶ metadata ──▶ each checksummed file ──▶ the whole log ──▶ rest
//! ```
//!
//! One pass may take longer than the process runs, so the scrub periodically saves which file it
//! has reached, and resumes there after a restart. It does not save its position in the log,
//! because every start verifies the whole log anyway.
//!
//! Files are read in the order of their checksums, not of their names. A file keeps its checksum
//! when it moves into a new snapshot, so the saved position stays valid. And new files land
//! anywhere in that order instead of always at the end, so the pass eventually finishes.
//!
//! A repair cannot wait for a slow pass, so it requests an urgent one. An urgent pass has no
//! pauses, and runs even if the scrub is turned off.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::Index;
use balsa_raft_driver::queues::Notice;
use balsa_raft_storage::files::ChecksummedFile;
use balsa_raft_storage::{DirectoryId, LogReader, LogVerifier, SnapshotStore, StorageError};
use serde::{Deserialize, Serialize};

use super::{DamageMonitor, Findings, Part, ScrubStatus, unix_time, unless_damaged};
use crate::directory::LOG;
use crate::environment::Executor;
use crate::identity::ClusterRecord;
use crate::offline::missing_snapshot;
use crate::replica::NodeObserver;
use crate::settings::Settings;
use crate::workers::{Observer, WorkerHandle};

/// How many bytes the scrub reads in one step. On a slow volume, a step of this size delays an
/// fsync of the log by about 10 ms.
const STEP_BYTES: u64 = 128 << 10;
/// The scrub saves its position each time that it has read this many bytes.
///
/// It also pauses between two passes for as long as reading this many bytes would take, so that a
/// small store is not read constantly.
const SAVE_INTERVAL_BYTES: u64 = 64 << 20;

/// The name of the file in which the scrub saves its [`Position`].
const POSITION: &str = "scrub";

/// A callback that verifies a store's metadata, and lists the store's files.
pub(crate) type FileLister = Box<dyn Fn() -> Result<Vec<ChecksummedFile>, StorageError> + Send>;

type Verifier =
    Box<dyn FnMut(&ChecksummedFile, Range<u64>, u32) -> Result<Option<u32>, StorageError> + Send>;

/// The scrub of a running node. Its methods block.
pub(crate) struct Scrub {
    monitor: Arc<DamageMonitor>,
    bytes_per_second: u64,
    log: Arc<dyn LogReader>,
    listers: [(Part, FileLister); 3],
    verify: Verifier,
    /// What is left of the current pass.
    tasks: VecDeque<Task>,
    /// Whether the current pass has covered all data so far. This is false if the pass was resumed
    /// from a saved position, or if a read has failed for a reason other than damage.
    is_complete: bool,
    /// The value of [`Findings::scrub_generation`] when the current pass began. If that counter has
    /// changed since, the results of this pass are ignored.
    generation: u64,
    unsaved_bytes: u64,
}

enum Task {
    LogFiles,
    Metadata,
    File(Part, ChecksummedFile, Position),
    ForgetPosition,
    /// Verifies the whole log with the store's own verifier. Stores without one use `Entries`.
    Log(LogVerifier),
    Entries(Range<Index>),
}

/// How far a pass has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    /// The checksum and the length of the current file.
    file: (u32, u64),
    offset: u64,
    /// The running checksum of the current file, up to `offset`.
    checksum: u32,
}

impl Scrub {
    /// Creates the scrub. `log_base` is the index just before the log's first entry.
    pub(crate) fn new(
        settings: &Settings,
        monitor: Arc<DamageMonitor>,
        log: Arc<dyn LogReader>,
        snapshots: Arc<dyn SnapshotStore>,
        state: FileLister,
        log_base: Index,
    ) -> Scrub {
        let data_dir = settings.data_dir.clone();
        let log_store = settings.storage.log_store.clone();
        let verify_identity = move || {
            ClusterRecord::verify(&data_dir)?;
            if data_dir.has(LOG)? {
                let log = data_dir.part(LOG)?;
                DirectoryId::verify(&*log)?;
                data_dir.log_factory(&*log, log_store.clone())?;
            }
            Ok(Vec::new())
        };
        let list_snapshot = move || {
            let files = snapshots.checksummed_files()?;
            if snapshots.newest().unwrap_or_default().position.index < log_base {
                return Err(missing_snapshot(log_base));
            }
            Ok(files)
        };

        let generation = monitor.findings.borrow().scrub_generation;
        Scrub {
            monitor,
            bytes_per_second: settings.storage.scrub_bytes_per_second,
            log,
            // The state is listed before the snapshot, so damage to a file that both share is
            // attributed to the state.
            listers: [
                (Part::Identity, Box::new(verify_identity)),
                (Part::State, state),
                (Part::Snapshot, Box::new(list_snapshot)),
            ],
            verify: Box::new(ChecksummedFile::verify),
            tasks: VecDeque::new(),
            is_complete: false,
            generation,
            unsaved_bytes: 0,
        }
    }

    /// Runs the scrub until `scrub` is set to `None`, which the node's observer does when the node
    /// ends.
    pub(crate) async fn run<R: Send + 'static>(
        scrub: Arc<Mutex<Option<Scrub>>>,
        workers: WorkerHandle<R>,
        runtime: Executor,
        observer: Arc<NodeObserver>,
    ) {
        let mut findings = observer.damage.findings.subscribe();
        let mut pause = lock(&scrub).as_ref().map(|scrub| scrub.time_for(SAVE_INTERVAL_BYTES));
        while let Some(time) = pause {
            tokio::select! {
                biased;
                _ = findings.wait_for(|found| found.scrub == ScrubStatus::Urgent) => {}
                () = async { runtime.sleep(time).await }, if time < Duration::MAX => {}
            }
            let status = workers.status();
            let entries = status.base.index.next()..status.durable.next();
            let observer = Arc::clone(&observer);
            let scrub = Arc::clone(&scrub);
            let step = move || Some(lock(&scrub).as_mut()?.step(entries, &*observer));
            pause = runtime.spawn_blocking(step).await.ok().flatten();
        }
    }

    /// Performs one step of the scrub, and returns how long to pause before the next. `entries` is
    /// the range that the log currently holds.
    fn step(&mut self, entries: Range<Index>, observer: &dyn Observer) -> Duration {
        let generation = self.monitor.findings.borrow().scrub_generation;
        let is_outdated = std::mem::replace(&mut self.generation, generation) != generation;
        let Some(task) = self.tasks.pop_front().filter(|_| !is_outdated) else {
            self.update(|findings| findings.confirmed.clear());
            self.is_complete = true;
            let log = self.log.verify_contents().map_or(Task::Entries(entries), Task::Log);
            self.tasks = [Task::LogFiles, Task::Metadata, log].into();
            if is_outdated {
                self.tasks.push_front(Task::ForgetPosition);
            }
            return Duration::ZERO;
        };

        let (part, read_bytes) = match task {
            Task::LogFiles => (Part::LogFiles, self.log.verify_files().map(|()| 0)),
            Task::Metadata => (Part::Unknown, self.plan_files(observer).map(|()| 0)),
            Task::File(part, file, position) => (part, self.read_file(part, file, position)),
            Task::ForgetPosition => (Part::Unknown, self.forget_position().map(|()| 0)),
            Task::Log(verifier) => (Part::LogEntries, self.verify_log(verifier)),
            Task::Entries(left) => {
                (Part::LogEntries, self.read_entries(left.start.max(entries.start)..left.end))
            }
        };
        let read_bytes = read_bytes.unwrap_or_else(|error| {
            self.on_error(part, error, observer);
            0
        });
        if !self.tasks.is_empty() {
            return self.time_for(read_bytes.max(STEP_BYTES));
        }

        if self.is_complete {
            self.update(Findings::on_scrub_complete);
        } else {
            self.update(Findings::on_scrub_failed);
        }
        tracing::info!(is_damaged = self.monitor.is_damaged(), "scrub finished");
        self.time_for(SAVE_INTERVAL_BYTES)
    }

    fn on_error(&mut self, part: Part, error: StorageError, observer: &dyn Observer) {
        if let Some(what) = error.damage() {
            let now = unix_time(&self.monitor.environment);
            self.update(|findings| findings.add(part, &what, now));
        } else {
            self.is_complete = false;
            observer.notice(&Notice::Failed { what: "scrub the data", error });
        }
    }

    /// Applies `change` to the recorded damage, unless the scrub was restarted during this pass. In
    /// that case the pass is outdated: it may have read files that a repair has since replaced.
    fn update(&self, change: impl FnOnce(&mut Findings)) {
        self.monitor.findings.send_modify(|findings| {
            if findings.scrub_generation == self.generation {
                change(findings);
            }
        });
    }

    /// Lists the files to verify, and queues those that this pass has not read yet.
    fn plan_files(&mut self, observer: &dyn Observer) -> Result<(), StorageError> {
        // Retry a failed listing once: the store may have replaced its metadata during the read.
        let lists = self.listers.each_ref().map(|(part, list)| (*part, list().or_else(|_| list())));
        let mut files = Vec::new();
        for (part, list) in lists {
            match list {
                Ok(list) => files.extend(list.into_iter().map(|file| (part, file))),
                Err(error) => self.on_error(part, error, observer),
            }
        }
        files.sort_by_key(|(_, file)| (file.checksum, file.length));
        files.dedup_by(|(_, file), (_, earlier)| file.is_same_file(earlier));

        let saved = unless_damaged(self.monitor.data_dir.read_metadata(POSITION))?;
        let saved: Position = saved.unwrap_or_default();
        self.is_complete &= saved == Position::default();

        self.tasks.push_front(Task::ForgetPosition);
        for (part, file) in files.into_iter().rev() {
            let start = Position { file: (file.checksum, file.length), ..Position::default() };
            if start.file >= saved.file {
                let position = if start.file == saved.file { saved } else { start };
                self.tasks.push_front(Task::File(part, file, position));
            }
        }
        Ok(())
    }

    fn read_file(
        &mut self,
        part: Part,
        file: ChecksummedFile,
        from: Position,
    ) -> Result<u64, StorageError> {
        let offset = file.length.min(from.offset + STEP_BYTES);
        let Some(checksum) = (self.verify)(&file, from.offset..offset, from.checksum)? else {
            return Ok(0);
        };
        let position = Position { offset, checksum, ..from };
        if offset < file.length {
            self.tasks.push_front(Task::File(part, file, position));
        }

        self.unsaved_bytes += STEP_BYTES;
        if self.unsaved_bytes >= SAVE_INTERVAL_BYTES {
            self.unsaved_bytes = 0;
            self.monitor.data_dir.write_metadata(POSITION, &position)?;
        }
        Ok(offset - from.offset)
    }

    fn forget_position(&mut self) -> Result<(), StorageError> {
        self.unsaved_bytes = 0;
        self.monitor.data_dir.remove_metadata(POSITION)
    }

    fn verify_log(&mut self, mut verifier: LogVerifier) -> Result<u64, StorageError> {
        let Some(read_bytes) = verifier.next().transpose()? else { return Ok(0) };
        self.tasks.push_front(Task::Log(verifier));
        Ok(read_bytes)
    }

    fn read_entries(&mut self, left: Range<Index>) -> Result<u64, StorageError> {
        if left.is_empty() {
            return Ok(0);
        }
        let entries = match self.log.read(left.start, left.end.prev(), STEP_BYTES) {
            // The entries were purged or truncated after the pass began.
            Err(StorageError::Missing { .. }) => Vec::new(),
            entries => entries?,
        };
        if let Some(last) = entries.last() {
            self.tasks.push_front(Task::Entries(last.index.next()..left.end));
        }
        Ok(entries.iter().map(|entry| entry.size()).sum())
    }

    /// How long reading `bytes` takes at the configured rate; [`Duration::MAX`] if the scrub is
    /// off.
    fn time_for(&self, bytes: u64) -> Duration {
        Duration::try_from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
            .unwrap_or(Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use balsa_raft_core::Random;
    use balsa_raft_storage::memory::MemoryFiles;

    use super::*;
    use crate::directory::DataDir;
    use crate::space::DiskReserve;
    use crate::workers::NoopObserver;

    const DAY: Duration = Duration::from_secs(24 * 3600);
    /// What a step takes on a slow volume, on top of its pause.
    const READ_TIME: Duration = Duration::from_millis(50);

    /// The scrub of a new process, whose state has files of these lengths.
    fn start(settings: &Settings, lengths: &[u64]) -> Scrub {
        let data_dir = &settings.data_dir;
        let (log, _) = data_dir.open_log(None, &settings.bootstrap_owner().unwrap(), 1).unwrap();
        let snapshots = data_dir.open_snapshots(DiskReserve::Auto).unwrap();
        ClusterRecord::new(settings).save(data_dir).unwrap();

        let mut random = Random::new(1);
        let file = |(number, length): (usize, &u64)| ChecksummedFile {
            files: Arc::new(MemoryFiles::new()),
            name: number.to_string(),
            length: *length,
            checksum: random.bits() as u32,
        };
        let files: Vec<_> = lengths.iter().enumerate().map(file).collect();

        let monitor = Arc::new(DamageMonitor::open(settings).unwrap());
        let list = Box::new(move || Ok(files.clone()));
        Scrub::new(settings, monitor, log.reader(), snapshots, list, Index::ZERO)
    }

    /// Runs the default scrub on files of these lengths, with a restart after each `uptime`. Returns
    /// how many it has read from start to end after a week.
    fn verified_in_a_week(lengths: &[u64], uptime: Duration) -> usize {
        let settings = Settings::new(DataDir::in_memory());
        let verified = Arc::new(Mutex::new(BTreeSet::new()));
        for _ in 0..7 * DAY.as_secs() / uptime.as_secs() {
            let mut scrub = start(&settings, lengths);

            // The checksum stands for the number of steps, so none can be left out.
            let verified = Arc::clone(&verified);
            scrub.verify = Box::new(move |file, range, steps| {
                assert_eq!(range.start.div_ceil(STEP_BYTES), u64::from(steps));
                if range.end == file.length {
                    lock(&verified).insert(file.name.clone());
                }
                Ok(Some(range.end.div_ceil(STEP_BYTES) as u32))
            });

            let mut now = scrub.time_for(SAVE_INTERVAL_BYTES);
            while now < uptime {
                now += READ_TIME + scrub.step(Index(1)..Index(1), &NoopObserver);
            }
        }
        lock(&verified).len()
    }

    #[test]
    fn the_default_covers_30_gb_in_a_week_also_with_daily_restarts() {
        let tables = [60_000_000; 500];
        assert_eq!(verified_in_a_week(&tables, DAY * 7), tables.len());
        assert_eq!(verified_in_a_week(&tables, DAY), tables.len());
        assert_eq!(verified_in_a_week(&[30_000_000_000], DAY), 1);
        assert_eq!(verified_in_a_week(&[45_000_000_000], DAY * 7), 0, "it keeps to its rate");
    }
}
