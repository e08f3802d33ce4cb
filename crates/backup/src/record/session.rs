//! A session: the recording over one connection. It finds where to resume, turns watch events into
//! segments, and stores them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::watch::REVISION_TOO_LARGE;
use balsa_proto::balsa::standby::v1::{
    Generation, Halt, KeyChange, LeaseGrant, LeaseList, RevisionChanges, Segment,
};
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use balsa_proto::mvccpb::Event;
use balsa_proto::mvccpb::event::EventType;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::Recorder;
use super::decision::{self, Start};
use super::polls::{Observation, Polls};
use crate::archive::{End, Head, MAX_OBJECT_BYTES, MISSED_POLLS, NO_RECORDER};
use crate::cluster::{Connection, FIRST_KEY, call, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::history::{self, SAMPLED_KEYS, SourceHistory, advance, take_fingerprint};
use crate::time::Timestamp;

/// A segment is closed after this time, provided that all earlier segments are stored. It is closed
/// earlier if it reaches `SEGMENT_BYTES`.
pub(crate) const SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
const SEGMENT_BYTES: usize = 8 << 20;

/// The size limit of one revision. It must fit into one entry of a standby's log, which holds up to
/// 32 MiB.
const MAX_REVISION_BYTES: usize = 30 << 20;
const _: () =
    assert!(SEGMENT_BYTES + MAX_REVISION_BYTES < MAX_OBJECT_BYTES, "a segment can be read");

/// The capacity of the queue of segments that wait to be stored, in compressed bytes.
const QUEUE_BYTES: usize = 64 << 20;
/// If the queue of segments stays full for this long, the recorder closes its watch. While a watch
/// is not being read, etcd keeps rereading the undelivered events from its database.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// The session ends if the watch is behind the source and delivers nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of watch responses whose leases are looked up together.
const RESPONSES_PER_BATCH: usize = 256;

/// Why some revisions could not be recorded. After such a gap, a new generation begins.
pub(super) type Gap = String;

struct QueuedSegment {
    head: Head,
    sealed: Bytes,
    _space: OwnedSemaphorePermit,
}

impl Recorder<'_> {
    /// Records until the connection fails or revisions are missing, and then stores all closed
    /// segments.
    ///
    /// `gap` holds the reason for missing revisions, if an earlier session has found any. It is
    /// cleared once this session has begun a new generation. Returns the reason if this session
    /// finds revisions missing, or `None` if the recorder has halted.
    pub(super) async fn run_session(
        &self,
        gap: &mut Option<Gap>,
        retries: &mut Retries<'_>,
    ) -> Result<Option<Gap>, Error> {
        let connection = self.source.connect().await?;
        let is_balsa = is_balsa(&connection).await?;
        let users = connection.users_version().await?;
        // Read the archive after the source has responded. A rebuilt source writes its claim before
        // it serves, so the claim cannot be missed.
        let End { head: last, damage } = self.archive.end().await?;
        let source = self.read_source(&connection, last.as_ref()).await?;

        let is_known_halt = match last.as_ref().and_then(Head::halted_at) {
            Some(halted_at) => history::difference(&connection, &halted_at).await?.is_none(),
            None => false,
        };

        let halt_gap = last.as_ref().and_then(|last| Some(last.halt.as_ref()?.gap.clone()));
        let known_gap = gap.clone().or(damage).or(halt_gap.filter(|gap| !gap.is_empty()));
        let max_backlog = self.max_backlog(is_balsa);
        let start =
            decision::start(last.as_ref(), &source, is_known_halt, known_gap.clone(), max_backlog);
        let last = last.unwrap_or_default();
        let history = last.generation.history;
        let rebuilt_at = if let Start::AfterRebuild(revision) = start { revision } else { 0 };
        let next = match start {
            Start::Halt(reason) => {
                let halt = Halt {
                    id: random_id(),
                    reason,
                    is_accepted: false,
                    gap: known_gap.unwrap_or_default(),
                    source_cluster: source.cluster,
                    revision: source.revision,
                    fingerprint: Some(take_fingerprint(&connection, source.revision).await?),
                };
                self.halt(last, halt).await?;
                return Ok(None);
            }
            Start::StayHalted => {
                if !self.status().is_halted {
                    self.report_halt(&last);
                }
                sleep(self.settings.poll_interval).await;
                return Ok(None);
            }
            Start::Resume => None,
            Start::First => Some((1, String::new())),
            Start::AfterGap(reason) => Some((history, reason)),
            Start::AfterRebuild(_) => {
                Some((history, "the source was rebuilt from the archive".to_owned()))
            }
            Start::NewHistory(reason) => Some((history + 1, reason)),
        };

        // If the session begins a generation, or ends a halt or a lockout, store its first segment
        // at once.
        let is_due = next.is_some() || last.halt.is_some() || !last.lockout.is_empty();
        let session = random_id();
        let mut head = Head {
            recorder: self.id,
            session,
            users: Some(users),
            halt: None,
            lockout: String::new(),
            poll_interval: self.settings.poll_interval,
            ..last
        };
        head.spend_approval();
        let mut message = format!("resuming after revision {}", head.revision);
        if let Some((history, reason)) = next {
            let is_accepted = history != head.generation.history;
            head.claim.take_if(|claim| is_accepted || !claim.is_promotion);
            head.generation = next_generation(&head, history, reason, source.cluster);
            // Start a few revisions back, so that the watch fills the fingerprint's recent keys. Do
            // not go back after a gap that the watch has hit, because one of those revisions may
            // have caused it.
            let overlap = if gap.is_some() { 0 } else { SAMPLED_KEYS as i64 };
            head.revision = source.compact_revision.max(source.revision - overlap);
            if rebuilt_at > 0 {
                head.generation.rebuilt_at = rebuilt_at;
                head.revision = rebuilt_at;
            }
            head.time = (self.clock)();
            head.fingerprint = Some(take_fingerprint(&connection, head.revision).await?);
            message = describe_start(&head);
        }

        let watch = open_watch(&connection, head.revision + 1).await?;
        retries.succeeded();
        (self.log)(&message);
        *gap = None;
        self.status_mut().is_halted = false;

        let (queue, queued) = mpsc::unbounded_channel();
        let polls = Polls::new(self, &connection, is_balsa);
        let (observe, observations) = mpsc::unbounded_channel();
        let segmenter = Segmenter::new(self, &polls, head, queue);
        let polling = polls.run(observe, source.compact_revision);

        // However the session ends, the segments in its queue are still stored.
        let read = async { Ok(segmenter.run(watch, polling, observations, is_due).await) };
        let (ended, ()) = tokio::try_join!(read, self.store_segments(queued))?;
        ended.map(Some)
    }

    async fn read_source(
        &self,
        connection: &Connection,
        last: Option<&Head>,
    ) -> Result<SourceHistory, Error> {
        let mut source = SourceHistory::read(connection, last).await?;
        if let Some(last) = last.filter(|last| last.halt.is_none()) {
            match source.seek_proof(connection, &self.archive, last).await {
                Ok(()) => {}
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => {
                    (self.log)(&format!("cannot compare the source with the archive: {error}"))
                }
            }
        }
        Ok(source)
    }

    /// Records the halt in the archive, so that its readers learn of it, and waits for one poll
    /// interval.
    async fn halt(&self, last: Head, halt: Halt) -> Result<(), Error> {
        // After a promotion, the archive itself names the new source.
        let is_promoted = last
            .claim
            .is_some_and(|claim| claim.is_promotion && claim.cluster == halt.source_cluster);
        let is_expected = is_promoted && last.recorder == NO_RECORDER;
        if last.halt.is_none() && last.recorder != self.id && !is_expected {
            (self.log)(&format!("{}. Checking that no other recorder is running", halt.reason));
            self.check_abandoned(&last).await?;
        }

        let head = Head { number: last.number + 1, recorder: self.id, halt: Some(halt), ..last };
        self.store(&head, &self.archive.seal_segment(&head.to_segment())?).await?;
        self.report_halt(&head);
        sleep(self.settings.poll_interval).await;
        Ok(())
    }

    fn report_halt(&self, head: &Head) {
        self.status_mut().is_halted = true;
        (self.log)(&format!(
            "halted, because {}. The source is at {}, and the archive ends at {}. Nothing is \
             recorded, and nothing expires. If the source has lost its data, restore it from this \
             archive. To record it as it is now, run `kvctl backup accept {} --source {:x}`",
            head.halt.clone().unwrap_or_default().reason,
            head.halted_at().unwrap_or_default().describe(),
            head.describe(),
            self.archive.location(),
            head.halt.as_ref().map_or(0, |halt| halt.id)
        ));
    }

    /// Checks that no other recorder is active, before this recorder writes a halt into the
    /// archive. It waits for a few poll intervals, and fails if a segment is appended meanwhile.
    ///
    /// Without this check, a recorder that was started with the wrong source would append its halt.
    /// The correct recorder would then find a segment that it did not write, and exit.
    async fn check_abandoned(&self, last: &Head) -> Result<(), Error> {
        let silence = MISSED_POLLS * self.settings.poll_interval.max(SEGMENT_INTERVAL);
        let deadline = Instant::now() + silence;
        loop {
            if let Some(next) = self.archive.segment_numbers(last.number + 1).await?.first() {
                self.check_is_of_recorder(*next).await?;
                return Err(Error::SecondRecorder(format!(
                    "segment {next}, as a recording of another source"
                )));
            }
            if Instant::now() >= deadline {
                return Ok(());
            }
            sleep(SEGMENT_INTERVAL).await;
        }
    }

    /// Checks that the unexpected segment `number` was written by a recorder. If a rebuild or an
    /// operator's command wrote it, this returns a transient error, so that a new session starts
    /// from that segment.
    async fn check_is_of_recorder(&self, number: u64) -> Result<(), Error> {
        match self.archive.read_segment(number).await? {
            Some(segment) if segment.recorder == NO_RECORDER => Err(Error::Unavailable(format!(
                "a rebuild or a command has added segment {number}"
            ))),
            _ => Ok(()),
        }
    }

    fn max_backlog(&self, is_balsa: bool) -> u64 {
        if is_balsa { u64::MAX } else { self.settings.max_backlog }
    }

    /// Stores segments in order, until the queue is closed.
    async fn store_segments(
        &self,
        mut queue: mpsc::UnboundedReceiver<QueuedSegment>,
    ) -> Result<(), Error> {
        while let Some(segment) = queue.recv().await {
            self.store(&segment.head, &segment.sealed).await?;
        }
        Ok(())
    }

    /// Stores a segment, and retries transient errors indefinitely.
    async fn store(&self, head: &Head, sealed: &Bytes) -> Result<(), Error> {
        let mut retries = Retries::new(self.log, "store a segment", RETRY_BACKOFF);
        while let Err(error) = self.archive.write_segment(head.number, sealed.clone()).await {
            self.status_mut().is_recording = false;
            if matches!(error, Error::SecondRecorder(_)) {
                self.check_is_of_recorder(head.number).await?;
            }
            self.retry(&mut retries, error).await?;
        }
        retries.succeeded();

        let mut status = self.status_mut();
        if status.generation != head.generation.number {
            status.snapshot_at = Timestamp::default();
        }
        status.generation = head.generation.number;
        status.revision = head.revision;
        status.recorded_at = head.time;
        status.is_recording = head.halt.is_none();
        status.written_bytes += sealed.len() as u64;
        self.stored.send_replace(Some(head.clone()));
        Ok(())
    }
}

async fn is_balsa(connection: &Connection) -> Result<bool, Error> {
    match connection.standby_status().await {
        Ok(status) if status.standby.is_some() => Err(Error::Unavailable(
            "the member belongs to a standby, which cannot be recorded".to_owned(),
        )),
        Ok(_) => Ok(true),
        Err(Error::Call(status)) if status.code() == Code::Unimplemented => Ok(false),
        Err(error) => Err(error),
    }
}

/// The generation that begins with the segment after `last`.
fn next_generation(last: &Head, history: u64, reason: String, source_cluster: u64) -> Generation {
    Generation {
        number: last.generation.number + 1,
        id: random_id(),
        previous_id: last.generation.id,
        first_segment: last.number + 1,
        reason,
        source_cluster,
        history,
        rebuilt_at: 0,
    }
}

fn describe_start(head: &Head) -> String {
    let Generation { number, reason, .. } = &head.generation;
    let cause = if reason.is_empty() { String::new() } else { format!(", because {reason}") };
    format!("generation {number} begins at revision {}{cause}", head.revision)
}

async fn open_watch(
    connection: &Connection,
    start_revision: i64,
) -> Result<Streaming<WatchResponse>, Error> {
    let create = WatchCreateRequest {
        key: FIRST_KEY,
        range_end: FIRST_KEY,
        start_revision,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    call(connection.0.watch().watch(stream::iter([request]).chain(stream::pending()))).await
}

/// Turns watch events and poll results into segments.
struct Segmenter<'a> {
    recorder: &'a Recorder<'a>,
    polls: &'a Polls<'a>,
    /// The head as of the last received revision. Its `number` is still that of the last closed
    /// segment.
    head: Head,
    /// The contents of the next segment.
    open: Segment,
    open_bytes: usize,
    /// The leases that the revisions of the open segment refer to.
    attached: BTreeSet<i64>,
    /// The TTLs of the leases in `attached`. They are copied from the poller's cache, because the
    /// cache drops a lease when it ends, possibly before the segment is closed.
    ttls: BTreeMap<i64, LeaseGrant>,
    /// Poll results that are held back until the watch has delivered the revision at which they
    /// were taken.
    observations: VecDeque<Observation>,
    /// The last list of all leases that was put into a segment. A poll's list is stored only if it
    /// differs from this list. The field is reset to `None` when a segment refers to a lease that
    /// the list lacks, so that the next list is stored in any case.
    listed: Option<Vec<LeaseGrant>>,
    closed_at: Instant,
    /// Whether the users have changed since the last segment.
    has_new_users: bool,
    /// When the watch last delivered a revision, or was last known to be up to date.
    progressed_at: Instant,
    queue: mpsc::UnboundedSender<QueuedSegment>,
    queue_space: Arc<Semaphore>,
}

impl<'a> Segmenter<'a> {
    fn new(
        recorder: &'a Recorder<'a>,
        polls: &'a Polls<'a>,
        head: Head,
        queue: mpsc::UnboundedSender<QueuedSegment>,
    ) -> Segmenter<'a> {
        Segmenter {
            recorder,
            polls,
            head,
            open: Segment::default(),
            open_bytes: 0,
            attached: BTreeSet::new(),
            ttls: BTreeMap::new(),
            observations: VecDeque::new(),
            listed: None,
            closed_at: Instant::now(),
            has_new_users: false,
            progressed_at: Instant::now(),
            queue,
            queue_space: Arc::new(Semaphore::new(QUEUE_BYTES)),
        }
    }

    async fn run(
        mut self,
        watch: Streaming<WatchResponse>,
        polling: impl Future<Output = Result<Infallible, Error>>,
        mut observations: mpsc::UnboundedReceiver<Observation>,
        is_segment_due: bool,
    ) -> Result<Gap, Error> {
        if is_segment_due {
            self.close_segment().await?;
        }

        let mut polling = pin!(polling);
        let mut responses = watch.ready_chunks(RESPONSES_PER_BATCH);
        let mut ticks = interval(SEGMENT_INTERVAL.min(self.recorder.settings.poll_interval));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let ended = loop {
            let step = tokio::select! {
                biased;
                Some(observation) = observations.recv() => {
                    self.observe(observation);
                    Ok(None)
                }
                failed = &mut polling => failed.map(|never| match never {}),
                _ = ticks.tick() => self.tick().await.map(|()| None),
                batch = responses.next() => self.receive(batch).await,
            };
            if let Some(ended) = step.transpose() {
                break ended;
            }
        };

        // Store what was received. If the source is lost for good, these are its last writes.
        drop(responses);
        while let Ok(observation) = observations.try_recv() {
            self.observe(observation);
        }
        if !self.open.revisions.is_empty() || self.has_new_users {
            self.close_segment().await?;
        }
        ended
    }

    /// Adds the revisions in a batch of watch responses. A `batch` of `None` means that the watch
    /// has ended.
    async fn receive(
        &mut self,
        batch: Option<Vec<Result<WatchResponse, Status>>>,
    ) -> Result<Option<Gap>, Error> {
        let batch = batch.ok_or_else(|| Error::Unavailable("the watch has ended".to_owned()))?;
        let time_ms = (self.recorder.clock)().0;

        // A lease may end at any moment, so its TTL is looked up before the segment is closed.
        let events = batch.iter().flatten().flat_map(|response| &response.events);
        let leases = events.filter_map(|event| event.kv.as_ref()).map(|kv| kv.lease);
        let looked_up = self.polls.refresh_ttls(leases.filter(|id| *id != 0).collect()).await;

        for response in batch {
            let response = response?;
            if response.canceled {
                return cancellation(&response);
            }

            // The watch does not ask for fragments, so no revision is split across responses.
            let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for events in response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
                let revision = revision_of(&events[0]);
                let changes = events.iter().map(key_change).collect();
                if let Some(gap) = self.add(RevisionChanges { revision, changes, time_ms }) {
                    return Ok(Some(gap));
                }
                if self.open_bytes >= SEGMENT_BYTES {
                    self.close_segment().await?;
                }
            }
        }
        looked_up.map(|()| None)
    }

    fn add(&mut self, changes: RevisionChanges) -> Option<Gap> {
        self.progressed_at = Instant::now();
        let revision = changes.revision;
        let last = self.head.revision;

        if revision != last + 1 {
            return Some(format!("the watch has skipped from revision {last} to {revision}"));
        }
        let bytes = changes.encoded_len();
        if bytes > MAX_REVISION_BYTES {
            return Some(format!("revision {revision} is too large, with {bytes} bytes"));
        }

        let leases = changes.changes.iter().map(|change| change.lease);
        let leases: Vec<i64> = leases.filter(|id| *id != 0).collect();
        self.attached.extend(&leases);
        self.ttls.extend(self.polls.known_ttls(leases).into_iter().map(|grant| (grant.id, grant)));
        // The recorded source is alive, so drop the claim of a rebuild: that cluster no longer
        // continues this history. Keep the claim of a promotion, because the source must never be
        // rebuilt next to the promoted standby.
        self.head.claim.take_if(|claim| !claim.is_promotion);
        self.head.revision = revision;
        self.open_bytes += bytes;
        self.open.revisions.push(changes);
        None
    }

    /// Closes the segment if it has any contents. Once per poll interval, closes even an empty
    /// segment, to show that the source is alive.
    async fn tick(&mut self) -> Result<(), Error> {
        self.take_observations();
        if self.observations.is_empty() {
            self.progressed_at = Instant::now();
        } else if self.progressed_at.elapsed() > STALL_TIMEOUT {
            return Err(Error::Unavailable("the watch has stalled".to_owned()));
        }

        // If the backlog is too large, end the session. The next session begins a new generation.
        let latest = self.observations.back().map_or(0, |latest| latest.revision);
        let backlog = u64::try_from(latest - self.head.revision).unwrap_or(0);
        if backlog > self.recorder.max_backlog(self.polls.is_balsa) {
            return Err(Error::Unavailable("the watch has fallen too far behind".to_owned()));
        }

        let is_due = self.open != Segment::default()
            || self.has_new_users
            || self.closed_at.elapsed() >= self.recorder.settings.poll_interval;
        // Wait until the queue is empty, so that a slow archive gets fewer and larger segments. At
        // a fixed rate they would pile up.
        let is_queue_empty = self.queue_space.available_permits() == QUEUE_BYTES;
        if is_due && is_queue_empty {
            self.close_segment().await?;
        }
        Ok(())
    }

    /// Holds back the result of a poll until the watch has reached the poll's revision.
    ///
    /// A change to the users is the exception, and is recorded at once. Otherwise the archive could
    /// contain writes that were made under authentication, without showing that authentication is
    /// enabled.
    fn observe(&mut self, observation: Observation) {
        if observation.users.is_some() && observation.users != self.head.users {
            self.head.users = observation.users;
            self.has_new_users = true;
        }
        self.observations.push_back(observation);
    }

    /// Adds the held-back poll results to the open segment, once the watch has reached their
    /// revisions.
    fn take_observations(&mut self) {
        while self.observations.front().is_some_and(|first| first.revision <= self.head.revision) {
            let observation = self.observations.pop_front().expect("there is a first one");
            self.head.time = observation.time;
            self.open.compactions.extend(observation.compaction);

            if let Some(leases) = observation.leases
                && self.listed.as_ref() != Some(&leases)
            {
                self.listed = Some(leases.clone());
                self.open.all_leases = Some(LeaseList { leases });
            }
        }
    }

    /// Closes the open segment and queues it. After an error, the session must end without closing
    /// another segment.
    async fn close_segment(&mut self) -> Result<(), Error> {
        self.take_observations();
        let open = std::mem::take(&mut self.open);
        let attached = std::mem::take(&mut self.attached);
        self.open_bytes = 0;
        self.has_new_users = false;
        self.head.recorded += self.closed_at.elapsed();
        self.closed_at = Instant::now();

        // A standby removes a lease only when it gets a list without that lease. So if this segment
        // adds a lease that the last list lacks, the next list must be recorded even if it is
        // unchanged.
        let is_listed =
            |list: &[LeaseGrant], id| list.binary_search_by_key(id, |grant| grant.id).is_ok();
        self.listed.take_if(|list| !attached.iter().all(|id| is_listed(list, id)));

        advance(self.head.fingerprint.get_or_insert_default(), &open.revisions);
        self.head.number += 1;
        self.head.closed_at = (self.recorder.clock)();
        let sealed = self.recorder.archive.seal_segment(&Segment {
            revisions: open.revisions,
            attached_leases: std::mem::take(&mut self.ttls).into_values().collect(),
            all_leases: open.all_leases,
            compactions: open.compactions,
            ..self.head.to_segment()
        })?;

        let bytes = sealed.len().min(QUEUE_BYTES) as u32;
        let space = timeout(QUEUE_TIMEOUT, Arc::clone(&self.queue_space).acquire_many_owned(bytes));
        let Ok(Ok(space)) = space.await else {
            return Err(Error::Unavailable(
                "writing to the archive does not keep up with the source".to_owned(),
            ));
        };

        // Sending fails only if storing has failed, and then the session is ending anyway.
        let _ = self.queue.send(QueuedSegment { head: self.head.clone(), sealed, _space: space });
        Ok(())
    }
}

/// Handles a watch that the source has cancelled. Returns a gap if a revision is too large to be
/// sent, and a transient error otherwise. If the cause was a compaction, the next session detects
/// that.
fn cancellation(response: &WatchResponse) -> Result<Option<Gap>, Error> {
    let reason = &response.cancel_reason;
    if reason.contains(REVISION_TOO_LARGE) {
        return Ok(Some(format!("the source cannot send a revision: {reason}")));
    }
    let reason = if response.compact_revision > 0 { "its revision is compacted" } else { reason };
    Err(Error::Unavailable(format!("the source has cancelled the watch: {reason}")))
}

fn key_change(event: &Event) -> KeyChange {
    let kv = event.kv.clone().unwrap_or_default();
    if event.r#type() == EventType::Delete {
        return KeyChange { key: kv.key, ..KeyChange::default() };
    }
    KeyChange {
        key: kv.key,
        create_revision: kv.create_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}
