//! The scrub continuously reads and verifies all of a member's data, at a low rate. It finds damage
//! before a client does, so that the member can be repaired while the other members are still
//! intact.
//!
//! ```text
//!   rest ──▶ metadata ──▶ each checksummed file ──▶ the whole log ──▶ rest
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
//! A repair cannot wait for a slow pass, so it requests a *verification*. That is a separate pass,
//! which has no pauses, begins with the files that the findings name, and runs even if the scrub is
//! turned off. Only a verification can end a finding.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::Index;
use balsa_raft_driver::queues::Notice;
use balsa_raft_storage::files::ChecksummedFile;
use balsa_raft_storage::{LogReader, LogVerifier, SnapshotStore, StorageError};
use serde::{Deserialize, Serialize};

use super::file_check::{self, FileLister, MemberFiles};
use super::machine::Event;
use super::{DamageMonitor, Part};
use crate::directory::unless_damaged;
use crate::environment::Executor;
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

type Verifier =
    Box<dyn FnMut(&ChecksummedFile, Range<u64>, u32) -> Result<Option<u32>, StorageError> + Send>;

/// The scrub of a running node. Its methods block.
pub(crate) struct Scrub {
    monitor: Arc<DamageMonitor>,
    bytes_per_second: u64,
    pub(super) files: MemberFiles,
    verify: Verifier,
    /// The pass at the configured rate; `None` between two passes.
    background: Option<Pass>,
    verification: Option<Pass>,
    unsaved_bytes: u64,
}

/// One pass over all data.
struct Pass {
    kind: PassKind,
    /// What is left to do.
    tasks: VecDeque<Task>,
    /// Whether a read has failed for a reason other than damage.
    has_failed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PassKind {
    Background,
    /// The verification with this number.
    Verification(u64),
}

enum Task {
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
        Scrub {
            monitor,
            bytes_per_second: settings.storage.scrub_bytes_per_second,
            files: MemberFiles::new(settings, log, snapshots, state, log_base),
            verify: Box::new(ChecksummedFile::verify),
            background: None,
            verification: None,
            unsaved_bytes: 0,
        }
    }

    /// Runs the scrub and the [file check](file_check) until `scrub` is set to `None`, which the
    /// node's observer does when the node ends.
    pub(crate) async fn run<R: Send + 'static>(
        scrub: Arc<Mutex<Option<Scrub>>>,
        workers: WorkerHandle<R>,
        runtime: Executor,
        observer: Arc<NodeObserver>,
    ) {
        tokio::select! {
            biased;
            () = file_check::run(&scrub, &workers, &runtime, &observer) => {}
            _ = Scrub::run_passes(&scrub, &workers, &runtime, &observer) => {}
        }
    }

    async fn run_passes<R: Send + 'static>(
        scrub: &Arc<Mutex<Option<Scrub>>>,
        workers: &WorkerHandle<R>,
        runtime: &Executor,
        observer: &Arc<NodeObserver>,
    ) -> Option<()> {
        let now = || runtime.environment().now();
        let mut state = observer.damage.state.subscribe();
        let first_pause = lock(scrub).as_ref()?.time_for(SAVE_INTERVAL_BYTES);
        let mut due = now().checked_add(first_pause);
        loop {
            let pause = due.map(|due| due.saturating_duration_since(now()));
            let kind = tokio::select! {
                biased;
                Ok(state) = state.wait_for(|state| state.verification().is_some()) => {
                    PassKind::Verification(state.verification()?)
                }
                () = runtime.sleep(pause.unwrap_or_default()), if pause.is_some() => {
                    PassKind::Background
                }
            };

            let status = workers.status();
            let entries = status.base.index.next()..status.durable.next();
            let observer = Arc::clone(observer);
            let scrub = Arc::clone(scrub);
            let step = move || Some(lock(&scrub).as_mut()?.step(kind, entries, &*observer));
            let pause = runtime.spawn_blocking(step).await.ok()??;
            if kind == PassKind::Background {
                due = now().checked_add(pause);
            }
        }
    }

    /// Performs one step of a pass, and returns how long the configured rate demands to pause.
    /// `entries` is the range that the log currently holds.
    fn step(&mut self, kind: PassKind, entries: Range<Index>, observer: &dyn Observer) -> Duration {
        let begun = self.pass_of(kind).take().filter(|pass| pass.kind == kind);
        let mut pass = begun.unwrap_or_else(|| {
            let log = self.files.log.verify_contents();
            let log = log.map_or(Task::Entries(entries.clone()), Task::Log);
            Pass { kind, tasks: [Task::Metadata, log].into(), has_failed: false }
        });

        let (part, read_bytes) = match pass.tasks.pop_front().expect("an empty pass is dropped") {
            Task::Metadata => (Part::Unknown, self.plan_files(&mut pass, observer).map(|()| 0)),
            Task::File(part, file, from) => (part, self.read_file(&mut pass, part, file, from)),
            Task::ForgetPosition => (Part::Unknown, self.forget_position().map(|()| 0)),
            Task::Log(verifier) => (Part::LogEntries, pass.verify_log(verifier)),
            Task::Entries(left) => {
                let left = left.start.max(entries.start)..left.end;
                (Part::LogEntries, pass.read_entries(&*self.files.log, left))
            }
        };
        let read_bytes = read_bytes.unwrap_or_else(|error| {
            self.on_error(&mut pass, part, error, observer);
            0
        });
        if !pass.tasks.is_empty() {
            *self.pass_of(kind) = Some(pass);
            return self.time_for(read_bytes.max(STEP_BYTES));
        }

        match kind {
            PassKind::Verification(number) if pass.has_failed => {
                self.monitor.handle(Event::VerificationFailed(number));
            }
            PassKind::Verification(number) => self.monitor.handle(Event::Verified(number)),
            PassKind::Background => {}
        }
        tracing::info!(is_damaged = self.monitor.is_damaged(), "scrub finished");
        self.time_for(SAVE_INTERVAL_BYTES)
    }

    fn pass_of(&mut self, kind: PassKind) -> &mut Option<Pass> {
        match kind {
            PassKind::Background => &mut self.background,
            PassKind::Verification(_) => &mut self.verification,
        }
    }

    fn on_error(&self, pass: &mut Pass, part: Part, error: StorageError, observer: &dyn Observer) {
        if let Some(what) = error.damage() {
            self.monitor.report(part, &what);
        } else {
            pass.has_failed = true;
            observer.notice(&Notice::Failed { what: "scrub the data", error });
        }
    }

    /// Lists the files to verify, and queues those that this pass has not read yet.
    fn plan_files(&self, pass: &mut Pass, observer: &dyn Observer) -> Result<(), StorageError> {
        let mut files = Vec::new();
        for (part, list) in self.files.list() {
            match list {
                Ok(list) => files.extend(list.into_iter().map(|file| (part, file))),
                Err(error) => self.on_error(pass, part, error, observer),
            }
        }
        files.sort_by_key(|(_, file)| (file.checksum, file.length));
        files.dedup_by(|(_, file), (_, earlier)| file.is_same_file(earlier));

        let saved = if pass.kind == PassKind::Background {
            let saved = unless_damaged(self.monitor.data_dir.read_metadata(POSITION))?;
            pass.tasks.push_front(Task::ForgetPosition);
            saved.unwrap_or_default()
        } else {
            let state = self.monitor.state.borrow();
            files.sort_by_key(|(_, file)| !state.findings().any(|what| what.contains(&file.name)));
            Position::default()
        };

        for (part, file) in files.into_iter().rev() {
            let start = Position { file: (file.checksum, file.length), ..Position::default() };
            if start.file >= saved.file {
                let position = if start.file == saved.file { saved } else { start };
                pass.tasks.push_front(Task::File(part, file, position));
            }
        }
        Ok(())
    }

    fn read_file(
        &mut self,
        pass: &mut Pass,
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
            pass.tasks.push_front(Task::File(part, file, position));
        }

        if pass.kind == PassKind::Background {
            self.unsaved_bytes += STEP_BYTES;
            if self.unsaved_bytes >= SAVE_INTERVAL_BYTES {
                self.unsaved_bytes = 0;
                self.monitor.directory.write_metadata(POSITION, &position)?;
            }
        }
        Ok(offset - from.offset)
    }

    fn forget_position(&mut self) -> Result<(), StorageError> {
        self.unsaved_bytes = 0;
        self.monitor.data_dir.remove_metadata(POSITION)
    }

    /// How long reading `bytes` takes at the configured rate; [`Duration::MAX`] if the scrub is
    /// off.
    fn time_for(&self, bytes: u64) -> Duration {
        Duration::try_from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
            .unwrap_or(Duration::MAX)
    }
}

impl Pass {
    fn verify_log(&mut self, mut verifier: LogVerifier) -> Result<u64, StorageError> {
        let Some(read_bytes) = verifier.next().transpose()? else { return Ok(0) };
        self.tasks.push_front(Task::Log(verifier));
        Ok(read_bytes)
    }

    fn read_entries(
        &mut self,
        log: &dyn LogReader,
        left: Range<Index>,
    ) -> Result<u64, StorageError> {
        if left.is_empty() {
            return Ok(0);
        }
        let entries = match log.read(left.start, left.end.prev(), STEP_BYTES) {
            // The entries were purged or truncated after the pass began.
            Err(StorageError::Missing { .. }) => Vec::new(),
            entries => entries?,
        };
        if let Some(last) = entries.last() {
            self.tasks.push_front(Task::Entries(last.index.next()..left.end));
        }
        Ok(entries.iter().map(|entry| entry.size()).sum())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use balsa_raft_core::Random;
    use balsa_raft_storage::memory::MemoryFiles;

    use super::*;
    use crate::directory::DataDir;
    use crate::identity::ClusterRecord;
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
                now +=
                    READ_TIME + scrub.step(PassKind::Background, Index(1)..Index(1), &NoopObserver);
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
