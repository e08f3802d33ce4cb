//! Random sequences of disasters. After each step:
//!
//! - A restore equals the source at that revision, or fails. No gap is silent.
//! - The latest state that can be restored descends from the one before, unless the operator has
//!   accepted another history. So the last copy of a history is never deleted without consent.
//! - A cutover that reports success has every acknowledged write that it could have known of.
//! - `verify` passes only if the latest recorded revision can be restored.
//! - A source that comes from the archive begins above the revisions of all earlier such sources.
//! - The recorder heals damage, keeps up with a slow bucket, and follows a rebuild without consent.
//!
//! At the end the recorder must catch up, and the standby must be promotable by force.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_backup::{Archive, Error, REVISION_BUMP, RestorePoint, Timestamp};
use balsa_kv_statemachine::{
    DeleteRangeRequest, GrantLeaseRequest, KeyRange, LeaseId, Operation, PutRequest,
};
use balsa_proto::balsa::standby::v1::Segment;
use balsa_proto::mvccpb::KeyValue;
use balsa_raft_core::Random;
use prost::Message;
use tokio::time::sleep;

use crate::encryption::{OLD, decrypt, key_file};
use crate::server::Revisions;
use crate::world::{DAY_MS, Process, World, restore, simulate};

const STEPS: u64 = 30;

/// From this seed on, the archive is encrypted.
const FIRST_ENCRYPTED_SEED: u64 = 1_000_000;

/// How long a slow bucket takes for each write.
const SLOW_WRITE: Duration = Duration::from_secs(2);

/// A cutover must notice a write that a running source has had for this long.
const NOTICE_TIME: Duration = Duration::from_millis(100);

#[test]
fn disasters_lose_nothing() {
    run_seeds(0..5);
}

#[test]
fn disasters_lose_nothing_in_an_encrypted_archive() {
    run_seeds(FIRST_ENCRYPTED_SEED..FIRST_ENCRYPTED_SEED + 3);
}

#[test]
#[ignore = "1,200 seeds take 6 minutes; run by `make test-long`"]
fn disasters_lose_nothing_long() {
    run_seeds(0..1000);
    run_seeds(FIRST_ENCRYPTED_SEED..FIRST_ENCRYPTED_SEED + 200);
}

fn run_seeds(seeds: std::ops::Range<u64>) {
    let chosen = std::env::var("SEED").ok().map(|seed| seed.parse().expect("SEED is a number"));
    for seed in chosen.map_or(seeds, |seed: u64| seed..seed + 1) {
        let run = AssertUnwindSafe(|| simulate(async { Run::new(seed).run().await }));
        let command = format!("SEED={seed} cargo test -p balsa-backup disasters");
        assert!(catch_unwind(run).is_ok(), "reproduce this with {command}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Write,
    Compact,
    ChangeUsers,
    KillSource,
    StartSource,
    BackUpSource,
    WipeSource,
    RestoreSource,
    RestoreSourceWithBump,
    KillRecorder,
    StartRecorder,
    Accept,
    MoveClock,
    NoteTime,
    FillArchive,
    GrowArchive,
    SlowDownArchive,
    SpeedUpArchive,
    WriteSteadily,
    ExpireMarker,
    SpoilObject,
    RestoreFromArchive,
    Rebuild,
    CreateStandby,
    KillFollower,
    StartFollower,
    Cutover,
    KillCutover,
    ClearFence,
}

/// Each seed draws its steps from some of these stories, and leaves out a step now and then. Single
/// random steps would rarely get that far.
const STORIES: &[&[Step]] = {
    use Step::*;
    &[
        &[Write, ChangeUsers, Write],
        &[KillRecorder, Write, Compact, StartRecorder, CreateStandby],
        &[KillSource, StartSource, Write, Compact],
        &[WipeSource, Write, Write, Cutover, Accept],
        &[KillRecorder, WipeSource, Write, Write, Compact, StartRecorder, Accept],
        &[BackUpSource, Write, RestoreSource, Write, Write, Accept],
        &[BackUpSource, Write, KillRecorder, RestoreSourceWithBump, Write, StartRecorder, Accept],
        &[NoteTime, MoveClock, Write, StartRecorder, MoveClock, Write, NoteTime],
        &[FillArchive, Write, StartRecorder, Write, GrowArchive],
        &[SlowDownArchive, WriteSteadily, ChangeUsers, StartRecorder, SpeedUpArchive],
        &[ExpireMarker, Write, SpoilObject, Write],
        &[RestoreFromArchive, Write, RestoreFromArchive, Write, Accept],
        &[Write, Rebuild, Write, KillRecorder, Rebuild, Write, StartRecorder],
        &[KillFollower, Write, StartFollower, StartRecorder],
        &[Cutover, KillCutover, Cutover],
        &[Cutover, ClearFence, Write, Cutover],
        &[Cutover, KillCutover, KillFollower, ClearFence, Write, KillSource, Cutover, StartSource],
    ]
};

struct Run {
    world: World,
    rng: Random,
    backup: Option<(Vec<u8>, Revisions)>,
    /// The source was restored, and the recorder may not have seen it. After a compaction, no fingerprint
    /// could be sure to tell.
    is_fork_unseen: bool,
    cutover: Option<Process<Result<i64, Error>>>,
    /// The last revision that the running cutover could have known of when it had stopped the source.
    known_revision: Rc<Cell<i64>>,
    /// The latest state that could be restored after the last step.
    latest: Option<(i64, Vec<KeyValue>)>,
    /// How many other histories the operator has accepted, and the archive has not shown yet.
    consents: u32,
    /// The first revision of the last source that came from the archive.
    restored_at: i64,
    /// Whether an object was damaged or deleted, so that older moments may be lost.
    is_spoiled: bool,
    /// Times at which the clock was right and the recorder had all, each with the source's revision.
    noted_times: Vec<(Timestamp, i64)>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut world = World::new();
        if seed >= FIRST_ENCRYPTED_SEED {
            world.keys = key_file(&[OLD]);
        }
        Run {
            world,
            rng: Random::new(seed),
            backup: None,
            is_fork_unseen: false,
            cutover: None,
            known_revision: Rc::default(),
            latest: None,
            consents: 0,
            restored_at: 0,
            is_spoiled: false,
            noted_times: Vec::new(),
        }
    }

    async fn run(mut self) {
        self.write_randomly();
        self.world.start_recorder();
        self.world.until_recorded().await;
        self.world.create_standby().await;

        for step in self.draw_steps() {
            self.world.journal.log(&format!("== {step:?}"));
            self.perform(step).await;
            let longest_ms = if self.rng.one_in(3) { 60 } else { 2500 };
            sleep(Duration::from_millis(self.rng.below(longest_ms))).await;

            self.check_archive().await;
            if self.has_cut_over().await {
                return;
            }
        }
        self.finish().await;
    }

    fn draw_steps(&mut self) -> Vec<Step> {
        let mut stories = STORIES.to_vec();
        self.rng.shuffle(&mut stories);
        stories.truncate(self.rng.between(1, 5) as usize);

        let mut steps = Vec::new();
        while steps.len() < STEPS as usize {
            let story = self.rng.pick(&stories).expect("there is a story");
            steps.extend(story.iter().filter(|_| !self.rng.one_in(8)));
        }
        steps
    }

    async fn perform(&mut self, step: Step) {
        let world = &mut self.world;
        match step {
            Step::Write => self.write_randomly(),
            Step::Compact if self.is_fork_unseen => {}
            Step::Compact => world.compact(),
            Step::ChangeUsers => world.add_role(&format!("role {}", self.rng.bits())),
            Step::KillSource => world.source.lock().kill(),
            Step::StartSource if self.cutover.is_some() => {}
            Step::StartSource => world.source.lock().start(),
            Step::BackUpSource => {
                let source = world.source.lock();
                self.backup = Some((source.snapshot(), source.history.clone()));
            }
            Step::WipeSource => world.wipe_source(),
            Step::RestoreSource | Step::RestoreSourceWithBump => {
                let Some(backup) = self.backup.take() else { return };
                let bump = if step == Step::RestoreSource { 0 } else { REVISION_BUMP };
                world.restore_source(&backup, bump);
                self.is_fork_unseen = true;
            }
            Step::KillRecorder => world.recorder = None,
            Step::StartRecorder => world.start_recorder(),
            Step::Accept => self.accept().await,
            Step::MoveClock => {
                let wrong = *self.rng.pick(&[-DAY_MS, 30 * DAY_MS]).expect("there is one");
                let is_right = world.journal.clock_error.load(Ordering::Relaxed) == 0;
                world
                    .journal
                    .clock_error
                    .store(if is_right { wrong } else { 0 }, Ordering::Relaxed);
            }
            Step::NoteTime => self.note_time().await,
            Step::FillArchive => world.objects.fill(),
            Step::GrowArchive => *world.objects.capacity.lock().unwrap() = None,
            Step::SlowDownArchive => *world.objects.write_delay.lock().unwrap() = SLOW_WRITE,
            Step::SpeedUpArchive => *world.objects.write_delay.lock().unwrap() = Duration::ZERO,
            Step::WriteSteadily => self.write_steadily().await,
            Step::ExpireMarker => drop(world.objects.all.lock().unwrap().remove("balsa-archive")),
            Step::SpoilObject => self.spoil_object().await,
            Step::RestoreFromArchive | Step::Rebuild if self.cutover.is_some() => {}
            Step::RestoreFromArchive => {
                let restored = world.restore_from_archive().await;
                if let Some(report) = restored.ok().filter(|report| report.unreserved.is_none()) {
                    self.check_is_unused(report.new_revision);
                }
            }
            Step::Rebuild => self.rebuild().await,
            Step::CreateStandby if self.cutover.is_some() => {}
            Step::CreateStandby => drop(world.create_standby().await),
            Step::KillFollower => world.follower = None,
            Step::StartFollower => world.start_follower(),
            Step::Cutover if self.cutover.is_some() => {}
            Step::Cutover => self.start_cutover(),
            Step::KillCutover => self.cutover = None,
            Step::ClearFence => world.source.lock().fences.clear(),
        }
    }

    fn write_randomly(&mut self) {
        for _ in 0..self.rng.between(1, 20) {
            let key = format!("key {}", self.rng.below(30));
            let lease = LeaseId(self.rng.below(3) as i64 + 1);
            self.world.write(&match self.rng.below(12) {
                0 | 1 => {
                    let range = KeyRange::prefix(key);
                    Operation::DeleteRange(DeleteRangeRequest { range, prev_kv: false })
                }
                2 => Operation::GrantLease(GrantLeaseRequest { lease, ttl_seconds: 100 }),
                3 => Operation::Put(PutRequest { lease, ..self.world.put_request(&key) }),
                _ => Operation::Put(self.world.put_request(&key)),
            });
        }
    }

    /// Whether the recorder has all that the source has, and nothing keeps it from going on.
    async fn is_recording(&self) -> bool {
        let before = self.last_segment().number;
        sleep(3 * SLOW_WRITE).await;
        let last = self.last_segment();
        last.number > before + 1
            && last.halt.is_none()
            && last.last_revision == self.world.revision()
            && self.has_recorder_and_room()
            && self.world.source.lock().is_up()
            && self.cutover.is_none()
    }

    fn has_recorder_and_room(&self) -> bool {
        self.world.recorder.is_some() && self.world.objects.capacity.lock().unwrap().is_none()
    }

    async fn write_steadily(&mut self) {
        if !self.is_recording().await {
            return;
        }
        for _ in 0..15 {
            self.world.put("key 0");
            sleep(Duration::from_secs(1)).await;
        }
        let lag_seconds = self.world.revision() - self.last_segment().last_revision;
        assert!(lag_seconds <= 6, "the archive is {lag_seconds} s behind");
    }

    async fn spoil_object(&mut self) {
        if !self.is_recording().await {
            return;
        }
        self.world.until_restorable().await;
        self.check_archive().await;
        let directory = self.rng.pick(&["segments", "snapshots", "parts"]).expect("there is one");
        self.world.objects.spoil_last(directory, self.rng.one_in(2));
        self.is_spoiled = true;

        // Only later objects show that a segment is missing, or that a part belongs to a snapshot.
        sleep(3 * SLOW_WRITE).await;
        self.world.until_restorable().await;
    }

    async fn rebuild(&mut self) {
        let rebuilt = self.world.rebuild_source().await;
        self.world.journal.log(&format!("{rebuilt:?}"));
        let Ok(revision) = rebuilt else { return };
        self.check_is_unused(revision);
        if self.has_recorder_and_room() {
            self.world.until_restorable().await;
        }
    }

    fn check_is_unused(&mut self, first_revision: i64) {
        let earlier = std::mem::replace(&mut self.restored_at, first_revision);
        assert!(first_revision >= earlier + REVISION_BUMP.cast_signed(), "revisions are reused");
    }

    async fn accept(&mut self) {
        let was_accepted = self.last_segment().halt.is_some_and(|halt| halt.is_accepted);
        if self.world.accept().await.is_ok() && !was_accepted {
            self.consents += 1;
        }
    }

    async fn note_time(&mut self) {
        sleep(Duration::from_secs(2)).await;
        let time = self.world.journal.true_time();
        sleep(Duration::from_secs(2)).await;

        let last = self.last_segment();
        let is_current = (time.0..time.0 + 2000).contains(&last.closed_ms) && last.halt.is_none();
        let is_before = |segment: &Segment| (time.0 - 1500..time.0).contains(&segment.closed_ms);
        let revision = self.world.revision();
        let had_all = self
            .segments()
            .iter()
            .any(|segment| is_before(segment) && segment.last_revision == revision);
        if is_current && had_all {
            self.noted_times.push((time, revision));
        }
    }

    /// The command that stops the source takes a while, and may fail.
    fn start_cutover(&mut self) {
        let delay = Duration::from_millis(self.rng.below(3000));
        let fails = self.rng.one_in(3) && self.world.source.lock().is_up();
        let source = self.world.source.clone();
        let writes = Rc::clone(&self.world.writes);
        let archive = self.world.archive();
        let known = Rc::clone(&self.known_revision);

        self.cutover = Some(self.world.cut_over(async move || {
            sleep(delay).await;
            if fails {
                return Err("it has failed".to_owned());
            }

            let was_up = source.lock().is_up();
            source.lock().kill();
            let is_noticeable =
                |(at, _): &&(tokio::time::Instant, i64)| at.elapsed() >= NOTICE_TIME;
            let shown = writes.borrow().iter().rfind(is_noticeable).map(|(_, revision)| *revision);
            let ranges = archive.list().await.expect("list the archive");
            let recorded = ranges.last().map(|range| range.to_revision);
            known.set(recorded.max(shown.filter(|_| was_up)).unwrap_or(0));
            Ok(())
        }));
    }

    /// Checks the outcome of a cutover that has ended. Returns whether that has succeeded.
    async fn has_cut_over(&mut self) -> bool {
        let Some(cutover) = self.cutover.take_if(|cutover| cutover.has_exited()) else {
            return self.cutover.is_none() && self.is_promoted();
        };
        let Ok(revision) = cutover.wait().await else { return self.is_promoted() };

        let state = self.world.standby_state();
        assert!(self.is_promoted() && state.0 == revision && self.world.has_had(&[&state]));
        let known = self.known_revision.get();
        assert!(revision >= known, "the cutover has lost the writes from {revision} to {known}");
        true
    }

    fn is_promoted(&self) -> bool {
        self.world.standby.as_ref().is_some_and(|standby| standby.lock().view().standby().is_none())
    }

    async fn check_archive(&mut self) {
        let archive = self.world.frozen_archive();
        let last = self.last_segment();
        let restored = restore(&archive, RestorePoint::Latest, None).await;
        let (report, latest) = restored.expect("an archive stays restorable");
        assert!(self.world.has_had(&[&latest]), "the source never had {latest:?}");

        let ranges = archive.list().await.expect("list the archive");
        let generation = last.generation.unwrap_or_default();
        let has_snapshot = ranges.last().is_some_and(|range| range.generation == generation.number);
        let is_complete =
            latest.0 == last.last_revision && (has_snapshot || generation.rebuilt_at > 0);
        assert!(is_complete || report.missing.is_some(), "a gap after {} is silent", latest.0);
        let verified = archive.verify().await.expect("verify the archive");
        assert!(is_complete || !verified.problems.is_empty(), "verify overlooks a gap");

        if let Some(before) = self.latest.replace(latest.clone())
            && (latest.0 < before.0 || !self.world.has_had(&[&before, &latest]))
        {
            let consents = self.consents.checked_sub(1);
            self.consents = consents.expect("another history has replaced the recorded one");
        }
        self.check_moments(&archive).await;
    }

    /// Restores a random revision, and a time that was noted.
    async fn check_moments(&mut self, archive: &Archive) {
        let ranges = archive.list().await.expect("list the archive");
        let range = self.rng.pick(&ranges).expect("there is a snapshot");
        let revision =
            self.rng.between(range.from_revision as u64, range.to_revision as u64) as i64;
        let restored =
            restore(archive, RestorePoint::Revision(revision), Some(range.snapshot)).await;
        if self.is_spoiled && matches!(restored, Err(Error::Broken { .. })) {
            return;
        }
        let (_, state) = restored.expect("a listed revision can be restored");
        assert!(state.0 == revision && self.world.has_had(&[&state]), "revision {revision}");

        if let Some(&(time, revision)) = self.rng.pick(&self.noted_times)
            && let Ok((_, state)) = restore(archive, RestorePoint::Time(time), None).await
        {
            assert!(state.0 == revision && self.world.has_had(&[&state]), "{time}: {}", state.0);
        }
    }

    /// Everything is repaired. The archive catches up, and then the source is lost.
    async fn finish(mut self) {
        self.world.journal.log("== repairs");
        self.cutover = None;
        if self.is_promoted() {
            return;
        }
        *self.world.objects.capacity.lock().unwrap() = None;
        *self.world.objects.write_delay.lock().unwrap() = Duration::ZERO;
        self.world.source.lock().start();
        self.world.start_recorder();
        self.world.start_follower();

        // Before the operator accepts anything, the archive has time to expire all that it would.
        sleep(2 * self.world.settings.retention).await;
        self.check_archive().await;
        self.accept().await;
        self.world.until_recorded().await;
        self.check_archive().await;
        let latest = self.latest.as_ref().expect("the archive was checked");
        assert_eq!(self.world.source.lock().history.get(&latest.0), Some(&latest.1));

        let revision = self.world.force_promotion(true).await.expect("promote by force");
        let (_, keys) = self.world.standby_state();
        assert!(self.world.has_had(&[&(revision, keys)]), "the standby has other keys");
    }

    fn segments(&self) -> Vec<Segment> {
        let objects = self.world.objects.in_directory("segments");
        objects
            .iter()
            .filter(|(_, sealed)| sealed != "damaged")
            .map(|(_, sealed)| unseal(sealed))
            .collect()
    }

    fn last_segment(&self) -> Segment {
        unseal(&self.world.objects.in_directory("segments").pop().expect("there is a segment").1)
    }
}

fn unseal(object: &[u8]) -> Segment {
    let sealed = decrypt(object, OLD).unwrap_or_else(|| object.to_vec());
    let encoded = zstd::decode_all(&sealed[..sealed.len() - 32]).expect("decompress a segment");
    Segment::decode(&encoded[..]).expect("decode a segment")
}
