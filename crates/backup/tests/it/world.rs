//! A source, its archive and its standby, with the processes between them.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::io::{Read, Seek};
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_backup::{
    Archive, Cutover, Error, KeyFile, REVISION_BUMP, Rebuild, RebuildConfig, RebuildState,
    Recorder, RecorderConfig, RestorePoint, RestoreReport, RestoreRequest, Standby, Timestamp,
};
use balsa_kv_statemachine::auth::AuthChange;
use balsa_kv_statemachine::{CompactRequest, Operation, PutRequest, Revision};
use balsa_proto::mvccpb::KeyValue;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use crate::encryption::read_snapshot;
use crate::server::{Revisions, Server, all_keys, empty_machine, restored_machine};
use crate::storage::Objects;

pub(crate) const DAY_MS: i64 = 86_400_000;

/// The timeout of the standby's commands.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How long [`World::until`] waits. It is simulated time.
const PATIENCE: Duration = Duration::from_secs(120);

/// Runs a test on one thread, with a clock that advances only while all tasks wait.
pub(crate) fn simulate<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("build a runtime");
    LocalSet::new().block_on(&runtime, test)
}

/// A task that is killed when this is dropped.
pub(crate) struct Process<T>(JoinHandle<T>);

impl<T: 'static> Process<T> {
    pub(crate) fn spawn(run: impl Future<Output = T> + 'static) -> Process<T> {
        Process(spawn_local(run))
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.0.is_finished()
    }

    pub(crate) async fn wait(mut self) -> T {
        (&mut self.0).await.expect("the process has not panicked")
    }
}

impl<T> Drop for Process<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The recorder's wall clock, and the lines of all processes. Clones share them.
#[derive(Clone)]
pub(crate) struct Journal {
    start: Instant,
    /// By how much the clock is wrong, in milliseconds.
    pub clock_error: Arc<AtomicI64>,
    pub lines: Arc<Mutex<Vec<String>>>,
}

impl Journal {
    pub(crate) fn true_time(&self) -> Timestamp {
        Timestamp(20_000 * DAY_MS.cast_unsigned() + self.start.elapsed().as_millis() as u64)
    }

    fn clock(&self) -> Timestamp {
        let error = self.clock_error.load(Ordering::Relaxed);
        Timestamp(self.true_time().0.saturating_add_signed(error))
    }

    /// The test's output shows this if it fails.
    pub(crate) fn log(&self, line: &str) {
        let line = format!("{:7.3} {line}", self.start.elapsed().as_secs_f64());
        self.lines.lock().unwrap().push(line);
    }

    pub(crate) fn has_logged(&self, text: &str) -> bool {
        self.lines.lock().unwrap().iter().any(|line| line.contains(text))
    }
}

pub(crate) struct World {
    pub source: Server,
    /// The histories that the source had before its present one.
    pub earlier: Vec<Revisions>,
    pub objects: Arc<Objects>,
    /// The keys of the processes that start from now on.
    pub keys: Option<KeyFile>,
    pub standby: Option<Server>,
    pub recorder: Option<Process<Error>>,
    pub follower: Option<Process<Result<(), Error>>>,
    pub settings: RecorderConfig,
    pub journal: Journal,
    /// The time and the revision of each write in the source's present history.
    pub writes: Rc<RefCell<Vec<(Instant, i64)>>>,
    /// Makes each value unique.
    values: Cell<u64>,
}

impl World {
    /// An empty source, and nothing else.
    pub(crate) fn new() -> World {
        World {
            source: Server::source(),
            earlier: Vec::new(),
            objects: Arc::new(Objects { delay: Duration::from_millis(5), ..Objects::default() }),
            keys: None,
            standby: None,
            recorder: None,
            follower: None,
            settings: RecorderConfig {
                snapshot_interval: Duration::from_secs(5),
                retention: Duration::from_secs(8),
                max_backlog: 30,
                poll_interval: Duration::from_secs(1),
            },
            journal: Journal {
                start: Instant::now(),
                clock_error: Arc::default(),
                lines: Arc::default(),
            },
            writes: Rc::default(),
            values: Cell::new(0),
        }
    }

    /// A source with some keys, which is being recorded and followed.
    pub(crate) async fn with_standby() -> World {
        let mut world = World::new();
        (0..20).for_each(|number| world.put(&format!("key {number}")));
        world.start_recorder();
        world.until_recorded().await;
        assert!(world.create_standby().await);
        world.until_followed().await;
        world
    }

    pub(crate) fn archive(&self) -> Archive {
        Archive::new(self.objects.clone()).with_keys(self.keys.clone())
    }

    /// The archive as it is now.
    pub(crate) fn frozen_archive(&self) -> Archive {
        Archive::new(Arc::new(self.objects.frozen())).with_keys(self.keys.clone())
    }

    pub(crate) fn revision(&self) -> i64 {
        self.source.lock().revision()
    }

    /// Writes to the source, unless it is down or fenced. An invalid operation has no effect.
    pub(crate) fn write(&self, operation: &Operation) {
        let mut source = self.source.lock();
        if source.is_up() && source.fences.is_empty() && source.execute(operation).is_ok() {
            self.writes.borrow_mut().push((Instant::now(), source.revision()));
        }
    }

    pub(crate) fn put_request(&self, key: &str) -> PutRequest {
        self.values.set(self.values.get() + 1);
        PutRequest::new(key.to_owned(), format!("value {}", self.values.get()))
    }

    pub(crate) fn put(&self, key: &str) {
        self.write(&Operation::Put(self.put_request(key)));
    }

    pub(crate) fn compact(&self) {
        self.write(&Operation::Compact(CompactRequest { revision: Revision(self.revision()) }));
    }

    pub(crate) fn add_role(&self, role: &str) {
        self.write(&Operation::Auth(AuthChange::AddRole { role: role.to_owned() }));
    }

    /// The source loses its disk, and starts again.
    pub(crate) fn wipe_source(&mut self) {
        self.replace_source(empty_machine(), Revisions::new());
    }

    /// `backup` is a snapshot file, and the history up to it.
    pub(crate) fn restore_source(&mut self, backup: &(Vec<u8>, Revisions), revision_bump: u64) {
        self.replace_source(restored_machine(&backup.0, revision_bump), backup.1.clone());
    }

    /// Replaces the source by a manual restore of the archive.
    pub(crate) async fn restore_from_archive(&mut self) -> Result<RestoreReport, Error> {
        self.source.lock().kill();
        let file = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
        let request = RestoreRequest {
            point: RestorePoint::Latest,
            snapshot: None,
            revision_bump: REVISION_BUMP,
        };
        let report = self.archive().restore(&request, &file, &mut |_| {}).await?;
        self.restore_source(&(read_snapshot(&file), Revisions::new()), 0);
        Ok(report)
    }

    /// Approves a rebuild, and polls it until it has restored the archive.
    pub(crate) async fn prepare_rebuild(&self) -> Result<Rebuild, Error> {
        let archive = self.archive();
        let mut rebuild = Rebuild::new(self.archive(), RebuildConfig::default());
        let journal = &self.journal;
        let log = |line: &str| journal.log(&format!("rebuild: {line}"));
        let start = Instant::now();
        while let RebuildState::Waiting(why) =
            rebuild.poll(1, &[], &std::env::temp_dir(), &log).await?
        {
            if why.contains("--approve") {
                archive.approve_rebuild(&archive.plan_rebuild().await?, 1).await?;
            }
            if start.elapsed() > PATIENCE / 6 {
                return Err(Error::Unavailable(why));
            }
            sleep(Duration::from_millis(500)).await;
        }
        Ok(rebuild)
    }

    /// The source loses its disk, and comes back from the archive. Returns its first revision.
    pub(crate) async fn rebuild_source(&mut self) -> Result<i64, Error> {
        self.source.lock().kill();
        let mut rebuild = self.prepare_rebuild().await?;
        let mut database = rebuild.database().expect("the rebuild has a database");
        let mut file = Vec::new();
        database.rewind().and_then(|()| database.read_to_end(&mut file)).expect("read the file");
        // In place of the SHA-256.
        file.extend([0; 32]);

        let (_, archived) = restore(&self.frozen_archive(), RestorePoint::Latest, None).await?;
        let cluster = 100 + self.earlier.len() as u64;
        if !rebuild.claim(cluster).await? {
            return Err(Error::Unavailable("the archive has gone on".to_owned()));
        }

        // The new source continues the history that was archived.
        let machine = restored_machine(&file, 0);
        assert_eq!(all_keys(&machine.reader().view()), archived.1, "an archived write is lost");
        let present = self.source.lock().history.clone();
        let mut histories = self.earlier.iter().chain(std::iter::once(&present));
        let history = histories.rfind(|history| history.get(&archived.0) == Some(&archived.1));
        let mut history = history.expect("the source has had the archived state").clone();
        history.retain(|revision, _| *revision <= archived.0);

        self.replace_source(machine, history);
        self.source.lock().cluster = cluster;
        Ok(self.revision())
    }

    /// The id of the source at which the recorder has halted, as the operator gets to see it.
    pub(crate) async fn halted_source(&self) -> Option<String> {
        let report = self.archive().accept_history(None).await.expect_err("it needs an id");
        report.to_string().split_once("--source ").map(|(_, id)| id.to_owned())
    }

    pub(crate) async fn accept(&self) -> Result<String, Error> {
        self.archive().accept_history(self.halted_source().await.as_deref()).await
    }

    fn replace_source(
        &mut self,
        machine: balsa_kv_statemachine::KvStateMachine,
        history: Revisions,
    ) {
        let mut source = self.source.lock();
        self.earlier.push(source.history.clone());
        source.replace(machine, history);
        source.start();
        self.writes.borrow_mut().clear();
    }

    /// Whether the source has gone through all these states, each with its revision, in one history.
    pub(crate) fn has_had(&self, states: &[&(i64, Vec<KeyValue>)]) -> bool {
        let has_all = |history: &Revisions| {
            states.iter().all(|(revision, keys)| history.get(revision) == Some(keys))
        };
        has_all(&self.source.lock().history) || self.earlier.iter().any(has_all)
    }

    /// Kills the recorder, if there is one, and starts another.
    pub(crate) fn start_recorder(&mut self) {
        let source = self.source.clone();
        let archive = self.archive();
        let settings = self.settings;
        let journal = self.journal.clone();
        self.recorder = Some(Process::spawn(async move {
            let log = |line: &str| journal.log(&format!("record: {line}"));
            let clock = || journal.clock();
            let Err(error) =
                Recorder::new(&source, archive, settings, &log).with_clock(&clock).run().await;
            log(&error.to_string());
            error
        }));
    }

    /// Restores a new standby, and follows it. Returns false if the archive has no snapshot.
    pub(crate) async fn create_standby(&mut self) -> bool {
        let file = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
        if self.frozen_archive().download(&file, &mut |_| {}).await.is_err() {
            return false;
        }
        self.standby = Some(Server::standby(&read_snapshot(&file)));
        self.start_follower();
        true
    }

    /// Kills the follower, if there is one, and starts another.
    pub(crate) fn start_follower(&mut self) {
        let Some(standby) = self.standby.clone() else { return };
        let archive = self.archive();
        let journal = self.journal.clone();
        self.follower = Some(Process::spawn(async move {
            let log = |line: &str| journal.log(&format!("follow: {line}"));
            let outcome = Standby::new(&standby, &log).follow(&archive).await;
            log(&format!("{outcome:?}"));
            outcome
        }));
    }

    /// The standby's revision and keys.
    pub(crate) fn standby_state(&self) -> (i64, Vec<KeyValue>) {
        let view = self.standby.as_ref().expect("there is a standby").lock().view();
        (view.revision(), all_keys(&view))
    }

    /// Compares the hashes, whatever comes of it, and then runs a cutover.
    pub(crate) fn cut_over(
        &self,
        stop_source: impl AsyncFnOnce() -> Result<(), String> + 'static,
    ) -> Process<Result<i64, Error>> {
        let standby = self.standby.clone().expect("there is a standby");
        let source = self.source.clone();
        let archive = self.archive();
        let journal = self.journal.clone();
        Process::spawn(async move {
            let log = |line: &str| journal.log(&format!("cutover: {line}"));
            let standby = Standby::new(&standby, &log);
            log(&format!("verified: {:?}", standby.verify(&source, &archive, TIMEOUT).await));

            let cutover = Cutover::new(&source, standby, TIMEOUT);
            let outcome = cutover.run(&archive, stop_source, pending()).await;
            log(&format!("{outcome:?}"));
            outcome
        })
    }

    /// Kills the source, and promotes the standby by force once it has replayed what it can.
    pub(crate) async fn force_promotion(&self, ignores_archive: bool) -> Result<i64, Error> {
        self.source.lock().kill();
        sleep(TIMEOUT).await;
        let standby = self.standby.as_ref().expect("there is a standby");
        Cutover::new(&self.source, Standby::new(standby, &|_| {}), TIMEOUT)
            .force(Some(&self.archive()), ignores_archive)
            .await
    }

    /// Waits until the archive has all that the source has, and passes its verification.
    pub(crate) async fn until_recorded(&self) {
        self.until("the source's revision in the archive", async || {
            let report = self.frozen_archive().verify().await;
            report.is_ok_and(|report| {
                report.problems.is_empty() && report.last_revision == Some(self.revision())
            })
        })
        .await;
    }

    /// Like [`World::until_recorded`], but older objects may be damaged.
    pub(crate) async fn until_restorable(&self) {
        self.until("a restore of the source's revision", async || {
            let restored = restore(&self.frozen_archive(), RestorePoint::Latest, None).await;
            restored.is_ok_and(|(report, _)| {
                report.missing.is_none() && report.revision == self.revision()
            })
        })
        .await;
    }

    pub(crate) async fn until_followed(&self) {
        let standby = self.standby.as_ref().expect("there is a standby");
        self.until("the standby", async || {
            let view = standby.lock().view();
            let has_position = view.standby().is_some_and(|state| state.position.is_some());
            has_position && view.revision() == self.revision()
        })
        .await;
    }

    pub(crate) async fn until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let start = Instant::now();
        while !condition().await {
            assert!(start.elapsed() < PATIENCE, "timed out waiting for {what}");
            sleep(Duration::from_millis(500)).await;
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.journal.lines.lock().unwrap().join("\n"));
        }
    }
}

/// Restores a moment. Returns the report, and the revision and the keys of the file.
pub(crate) async fn restore(
    archive: &Archive,
    point: RestorePoint,
    snapshot: Option<u64>,
) -> Result<(RestoreReport, (i64, Vec<KeyValue>)), Error> {
    let file = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
    let request = RestoreRequest { point, snapshot, revision_bump: 0 };
    let report = archive.restore(&request, &file, &mut |_| {}).await?;

    let machine = restored_machine(&read_snapshot(&file), 0);
    let view = machine.reader().view();
    assert_eq!(view.revision(), report.revision);
    Ok((report, (view.revision(), all_keys(&view))))
}
