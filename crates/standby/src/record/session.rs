//! One connection's worth of recording: where to begin, from events to segments, and storing them.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use balsa_proto::balsa::standby::v1::{
    Generation, KeyChange, LeaseGrant, LeaseList, RevisionChanges, Segment,
};
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use balsa_proto::mvccpb::Event;
use balsa_proto::mvccpb::event::EventType;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::polls::{Observation, Polls};
use super::{Head, Recorder};
use crate::archive::seal;
use crate::cluster::{AuthStatus, Connection, FIRST_KEY, call, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::time::Timestamp;

/// A segment is closed after this time, or once it has this size.
pub(super) const SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
const SEGMENT_BYTES: usize = 8 << 20;

/// A revision must fit into one entry of a standby's log, which has up to 32 MiB.
const MAX_REVISION_BYTES: usize = 30 << 20;

/// The size of the segments that may wait for the archive.
const QUEUE_BYTES: usize = 64 << 20;
/// If the queue stays full this long, the watch is closed. etcd would otherwise keep rereading the
/// backlog for it.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// A watch that is behind and sends nothing for this long is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A recorder that has stored nothing for this many polls is taken for stopped.
const MISSED_POLLS: u32 = 3;

/// How many responses of the watch share one round of lookups for their leases.
const RESPONSES_PER_BATCH: usize = 256;

/// How Balsa cancels a watch whose next revision can never be sent.
const EXCEEDS_MEMORY: &str = "the events of one revision exceed";

/// Why the history cannot be continued.
pub(super) type Gap = String;

/// What decides whether a source continues an archive.
struct SourceFacts {
    header: ResponseHeader,
    auth: AuthStatus,
    compact_revision: i64,
    is_balsa: bool,
}

struct QueuedSegment {
    head: Head,
    sealed: Bytes,
    _space: OwnedSemaphorePermit,
}

impl Recorder<'_> {
    /// Records until the connection fails or the history has a gap, and stores all closed segments.
    /// `gap` is what an earlier session has found. It is taken once the new generation has begun.
    pub(super) async fn run_session(
        &self,
        gap: &mut Option<Gap>,
        retries: &mut Retries<'_>,
    ) -> Result<Gap, Error> {
        let (last, damage) = self.last_segment().await?;
        let connection = self.source.connect().await?;
        let facts = SourceFacts::read(&connection).await?;

        if facts.header.cluster_id != last.generation.source_cluster {
            self.check_abandoned(&last).await?;
        }

        let reason = gap.clone().or(damage).or_else(|| self.find_gap(&last, &facts));
        let is_new = reason.is_some();
        let head = match reason {
            Some(reason) => begin_generation(&last, &facts, reason),
            None => last,
        };

        // The last revision is requested again and compared, which detects a restored source. But
        // etcd may omit events of its compact revision.
        let compares = !head.digest.is_empty() && head.revision > facts.compact_revision;
        let watch = open_watch(&connection, head.revision + i64::from(!compares)).await?;
        retries.succeeded();
        if is_new {
            let Generation { number, reason, .. } = &head.generation;
            let cause =
                if reason.is_empty() { String::new() } else { format!(", because {reason}") };
            (self.log)(&format!("generation {number} begins at revision {}{cause}", head.revision));
            *gap = None;
        } else {
            (self.log)(&format!("resuming after revision {}", head.revision));
        }

        let (queue, queued) = mpsc::unbounded_channel();
        let polls = Polls::new(&connection, self.settings.poll_interval, facts.is_balsa);
        let (observe, observations) = mpsc::unbounded_channel();
        let session = Session::new(self, &polls, head, compares, queue);

        // If users changed faster than a snapshot is taken, no generation would ever get one.
        let ends_generation =
            |auth| auth != facts.auth && self.status().snapshot_at != Timestamp::default();
        let polling = polls.run(observe, &ends_generation, facts.compact_revision);

        // However the session ends, the segments in its queue are still stored.
        let read = async { Ok(session.run(watch, polling, observations, is_new).await) };
        let (ended, ()) = tokio::try_join!(read, self.store_segments(queued))?;
        ended
    }

    /// The head of the last readable segment, renumbered as the last one. Also returns why it cannot
    /// be continued, if that is so. For a new archive, the reason is empty.
    async fn last_segment(&self) -> Result<(Head, Option<Gap>), Error> {
        let newest = self.archive.snapshots().await?.complete.pop().unwrap_or_default();
        let numbers = self.archive.segment_numbers(newest.segment).await?;
        let number = numbers.last().copied().unwrap_or(newest.segment);

        let mut damage = None;
        for found in numbers.into_iter().rev() {
            match self.archive.read_segment(found).await {
                Ok(Some(segment)) => return Ok((Head { number, ..Head::from(&segment) }, damage)),
                Ok(None) => damage = Some(format!("segment {found} is missing")),
                Err(Error::Broken { problem, .. }) => damage = Some(problem),
                Err(error) => return Err(error),
            }
        }

        let missing = if number > 0 { "the last segments are missing" } else { "" };
        let segment = Segment { number, generation: newest.generation, ..Segment::default() };
        Ok((Head::from(&segment), damage.or_else(|| Some(missing.to_owned()))))
    }

    /// Fails if another recorder is still at work. This one would otherwise drive it out, and continue
    /// the archive with the wrong cluster.
    async fn check_abandoned(&self, last: &Head) -> Result<(), Error> {
        let silence = MISSED_POLLS * self.settings.poll_interval.max(SEGMENT_INTERVAL);
        let deadline = Instant::now() + silence.saturating_sub(last.time.elapsed());
        loop {
            if let Some(next) = self.archive.segment_numbers(last.number + 1).await?.first() {
                return Err(Error::SecondRecorder(format!("segment {next}, of another cluster")));
            }
            if Instant::now() >= deadline {
                return Ok(());
            }
            sleep(SEGMENT_INTERVAL).await;
        }
    }

    fn find_gap(&self, last: &Head, facts: &SourceFacts) -> Option<Gap> {
        let generation = &last.generation;
        let backlog = facts.header.revision - last.revision;

        if facts.header.cluster_id != generation.source_cluster {
            Some(format!("the source is another cluster, {:x}", facts.header.cluster_id))
        } else if backlog < 0 {
            Some(format!("the source has gone back from revision {}", last.revision))
        } else if facts.auth != (generation.is_auth_enabled, generation.auth_revision) {
            Some(super::polls::USERS_CHANGED.to_owned())
        } else if facts.compact_revision > last.revision {
            Some(format!("the source has compacted the revisions after {}", last.revision))
        } else if self.is_too_far(backlog, facts.is_balsa) {
            Some(format!("the backlog of {backlog} revisions after {} is too large", last.revision))
        } else {
            None
        }
    }

    fn is_too_far(&self, backlog: i64, is_balsa: bool) -> bool {
        !is_balsa && u64::try_from(backlog).is_ok_and(|backlog| backlog > self.settings.max_backlog)
    }

    /// Stores segments in order, however long that takes, until the queue is closed.
    async fn store_segments(
        &self,
        mut queue: mpsc::UnboundedReceiver<QueuedSegment>,
    ) -> Result<(), Error> {
        while let Some(segment) = queue.recv().await {
            let QueuedSegment { head, sealed, .. } = &segment;
            let mut retries = Retries::new(self.log, "store a segment", RETRY_BACKOFF);
            while let Err(error) = self.archive.write_segment(head.number, sealed.clone()).await {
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
            status.written_bytes += sealed.len() as u64;
            self.stored.send_replace(Some(head.clone()));
        }
        Ok(())
    }
}

impl SourceFacts {
    async fn read(connection: &Connection) -> Result<SourceFacts, Error> {
        let is_balsa = match connection.standby_status().await {
            Ok(status) if status.standby.is_some() => {
                return Err(Error::Unavailable("the member belongs to a standby".to_owned()));
            }
            Ok(_) => true,
            Err(Error::Call(status)) if status.code() == Code::Unimplemented => false,
            Err(error) => return Err(error),
        };

        let auth = connection.auth_status().await?;
        let header = connection.header().await?;
        let compact_revision = connection.compact_revision(1, header.revision).await?;
        Ok(SourceFacts { header, auth, compact_revision, is_balsa })
    }
}

/// The head that the first segment of a new generation continues.
fn begin_generation(last: &Head, facts: &SourceFacts, reason: Gap) -> Head {
    let (is_auth_enabled, auth_revision) = facts.auth;
    let generation = Generation {
        number: last.generation.number + 1,
        id: random_id(),
        previous_id: last.generation.id,
        first_segment: last.number + 1,
        reason,
        source_cluster: facts.header.cluster_id,
        is_auth_enabled,
        auth_revision,
    };
    let revision = facts.header.revision;
    Head { number: last.number, generation, revision, digest: Bytes::new(), time: Timestamp::now() }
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
    call(connection.watch().watch(stream::iter([request]).chain(stream::pending()))).await
}

/// Turns events and observations into segments.
struct Session<'a> {
    recorder: &'a Recorder<'a>,
    polls: &'a Polls<'a>,
    /// The last closed segment's number, with all that was received since.
    head: Head,
    /// Whether the watch begins with the last recorded revision, and that has not arrived yet.
    compares: bool,
    /// The contents of the next segment.
    open: Segment,
    open_bytes: usize,
    /// The leases that its revisions refer to.
    attached: BTreeSet<i64>,
    /// What the polls have seen at revisions that have not arrived yet.
    observations: VecDeque<Observation>,
    /// The last recorded list of leases, unless other leases have been recorded since.
    listed: Option<Vec<LeaseGrant>>,
    closed_at: Instant,
    /// When the watch last sent a revision, or was not behind.
    progressed_at: Instant,
    queue: mpsc::UnboundedSender<QueuedSegment>,
    queue_space: Arc<Semaphore>,
}

impl<'a> Session<'a> {
    fn new(
        recorder: &'a Recorder<'a>,
        polls: &'a Polls<'a>,
        head: Head,
        compares: bool,
        queue: mpsc::UnboundedSender<QueuedSegment>,
    ) -> Session<'a> {
        Session {
            recorder,
            polls,
            head,
            compares,
            open: Segment::default(),
            open_bytes: 0,
            attached: BTreeSet::new(),
            observations: VecDeque::new(),
            listed: None,
            closed_at: Instant::now(),
            progressed_at: Instant::now(),
            queue,
            queue_space: Arc::new(Semaphore::new(QUEUE_BYTES)),
        }
    }

    async fn run(
        mut self,
        watch: Streaming<WatchResponse>,
        polling: impl Future<Output = Result<Gap, Error>>,
        mut observations: mpsc::UnboundedReceiver<Observation>,
        is_new_generation: bool,
    ) -> Result<Gap, Error> {
        if is_new_generation {
            self.close_segment().await?;
        }

        let mut polling = pin!(polling);
        let mut responses = watch.ready_chunks(RESPONSES_PER_BATCH);
        let mut ticks = interval(SEGMENT_INTERVAL.min(self.recorder.settings.poll_interval));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let ended = loop {
            let step = tokio::select! {
                Some(observation) = observations.recv() => {
                    self.observations.push_back(observation);
                    Ok(None)
                }
                ended = &mut polling => ended.map(Some),
                _ = ticks.tick() => self.tick().await.map(|()| None),
                batch = responses.next() => self.receive(batch).await,
            };
            if let Some(ended) = step.transpose() {
                break ended;
            }
        };

        // The source may be gone for good, and then these are its last writes.
        drop(responses);
        if !self.open.revisions.is_empty() {
            self.close_segment().await?;
        }
        ended
    }

    /// Adds the revisions of some responses. `None` is the end of the watch.
    async fn receive(
        &mut self,
        batch: Option<Vec<Result<WatchResponse, Status>>>,
    ) -> Result<Option<Gap>, Error> {
        let batch = batch.ok_or_else(|| Error::Unavailable("the watch has ended".to_owned()))?;
        let time_ms = Timestamp::now().0;

        // A lease may end at any moment, so its TTL is looked up before the segment is closed.
        let events = batch.iter().flatten().flat_map(|response| &response.events);
        let leases = events.filter_map(|event| event.kv.as_ref()).map(|kv| kv.lease);
        let looked_up = self.polls.refresh_ttls(leases.filter(|id| *id != 0).collect()).await;

        for response in batch {
            let response = response?;
            if response.canceled {
                return cancellation(&response);
            }

            // Without fragments, a response has whole revisions.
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

        if std::mem::take(&mut self.compares) {
            let is_same = revision == last && digest(&changes) == self.head.digest;
            return (!is_same)
                .then(|| format!("the source has another revision {last} than before"));
        }
        if revision != last + 1 {
            return Some(format!("the watch has skipped from revision {last} to {revision}"));
        }
        let bytes = changes.encoded_len();
        if bytes > MAX_REVISION_BYTES {
            return Some(format!("revision {revision} is too large, with {bytes} bytes"));
        }

        let leases = changes.changes.iter().map(|change| change.lease);
        self.attached.extend(leases.filter(|id| *id != 0));
        self.head.revision = revision;
        self.open_bytes += bytes;
        self.open.revisions.push(changes);
        None
    }

    /// Closes the segment if it has any contents, or to show that the source is idle.
    async fn tick(&mut self) -> Result<(), Error> {
        self.take_observations();
        if self.observations.is_empty() && !self.compares {
            self.progressed_at = Instant::now();
        } else if self.progressed_at.elapsed() > STALL_TIMEOUT {
            return Err(Error::Unavailable("the watch has stalled".to_owned()));
        }

        // The next session begins a new generation.
        let latest = self.observations.back().map_or(0, |latest| latest.revision);
        if self.recorder.is_too_far(latest - self.head.revision, self.polls.is_balsa) {
            return Err(Error::Unavailable("the watch has fallen too far behind".to_owned()));
        }

        let is_due = self.open != Segment::default()
            || self.closed_at.elapsed() >= self.recorder.settings.poll_interval;
        if is_due && !self.compares {
            self.close_segment().await?;
        }
        Ok(())
    }

    /// Moves the observations whose revisions have arrived into the segment.
    fn take_observations(&mut self) {
        while self.observations.front().is_some_and(|first| first.revision <= self.head.revision) {
            let observation = self.observations.pop_front().expect("there is a first one");
            self.head.time = self.head.time.max(observation.time);
            self.open.compactions.extend(observation.compaction);

            if let Some(leases) = observation.leases
                && self.listed.as_ref() != Some(&leases)
            {
                self.listed = Some(leases.clone());
                self.open.all_leases = Some(LeaseList { leases });
            }
        }
    }

    /// Queues the segment. After an error, the session must end without another one.
    async fn close_segment(&mut self) -> Result<(), Error> {
        self.take_observations();
        let open = std::mem::take(&mut self.open);
        let attached = std::mem::take(&mut self.attached);
        self.open_bytes = 0;
        self.closed_at = Instant::now();

        // Only a list removes a lease from a standby, so the next one is needed even if it is equal.
        let is_listed = |list: &[LeaseGrant], id| list.binary_search_by_key(id, |it| it.id).is_ok();
        self.listed.take_if(|list| !attached.iter().all(|id| is_listed(list, id)));

        if let Some(last) = open.revisions.last() {
            self.head.digest = digest(last);
        }
        self.head.number += 1;
        let sealed = seal(&Segment {
            number: self.head.number,
            generation: Some(self.head.generation.clone()),
            recorder: self.recorder.id,
            last_revision: self.head.revision,
            last_digest: self.head.digest.clone(),
            time_ms: self.head.time.0,
            attached_leases: self.polls.known_ttls(attached),
            ..open
        });

        let bytes = sealed.len().min(QUEUE_BYTES) as u32;
        let space = timeout(QUEUE_TIMEOUT, Arc::clone(&self.queue_space).acquire_many_owned(bytes));
        let Ok(Ok(space)) = space.await else {
            return Err(Error::Unavailable("the archive does not keep up".to_owned()));
        };

        // If storing has failed, the session is being dropped.
        let _ = self.queue.send(QueuedSegment { head: self.head.clone(), sealed, _space: space });
        Ok(())
    }
}

/// What follows from a cancelled watch. The next session notices a compaction by itself.
fn cancellation(response: &WatchResponse) -> Result<Option<Gap>, Error> {
    let reason = &response.cancel_reason;
    if reason.contains(EXCEEDS_MEMORY) {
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

fn digest(revision: &RevisionChanges) -> Bytes {
    let mut context = Context::new(&SHA256);
    for change in &revision.changes {
        context.update(&change.encode_length_delimited_to_vec());
    }
    Bytes::copy_from_slice(context.finish().as_ref())
}
