//! A remote watch. A task reads its stream into a short queue, or [lends](super::loan) it to the
//! program.
//!
//! [`Watcher`] knows the revision to resume from. That revision means nothing if the cluster has been
//! restored from a backup in the meantime: the watch would silently skip the changes that get the
//! old revisions again. So before it resumes, the task checks that the cluster still has the same
//! id, every revision that the watch has heard of, and the last event.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use balsa_kv_types::{Error, KvError, Revision, WatchRequest};
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::watch_create_request::FilterType;
use bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::errors::{Failure, from_cancel_reason};
use super::last_event::LastEvent;
use super::loan::{Lent, Loan};
use super::starting::{StartGuard, Turns};
use super::{Remote, read, responses};
use crate::grpc::{AttemptError as _, CallError, RECONNECT_BACKOFF, RetryPolicy, Servers, Watcher};
use crate::store::{Change, Changes, PROGRESS_INTERVAL, is_transient};

/// How many responses wait for the program.
const QUEUE_LENGTH: usize = 16;

/// If the program takes nothing from a full queue for this long, the stream is closed until it does.
/// An unread stream would hold memory here and on the member.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an idle watch asks for its progress, even if the program does not want to know. It could
/// not resume from a revision that has been compacted since its last event.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// How soon a request for progress is repeated. etcd ignores one while the watch is catching up.
const PROGRESS_RETRY: Duration = Duration::from_millis(200);

/// The program's end of a watch.
#[derive(Debug)]
pub(super) struct RemoteChanges {
    queue: mpsc::Receiver<Result<Item, Error>>,
    controls: Arc<Controls>,
    /// The number of the loan from which the next events come, instead of the queue.
    loan: Option<u64>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
enum Item {
    Change(Change),
    /// The changes after the earlier items are in the loan with this number.
    Loan(u64),
}

#[derive(Debug, Default)]
struct Controls {
    requires_leader: AtomicBool,
    progress_requested: Notify,
    loan: Loan,
}

struct WatchTask {
    servers: Arc<Servers>,
    watcher: Watcher,
    /// A key that the watch's user may read.
    first_key: Bytes,
    notifies_progress: bool,
    /// Whether the program waits for a report of progress.
    owes_progress: bool,
    /// Set until a watch from now on knows its first revision.
    starting: Option<StartGuard>,
    turns: Arc<Turns>,
    /// The id of the cluster, once it has responded.
    cluster: Option<u64>,
    /// The highest revision that the cluster is known to have had.
    known_revision: i64,
    last_event: LastEvent,
    /// How often the stream has been lent.
    loans: u64,
    queue: mpsc::Sender<Result<Item, Error>>,
    controls: Arc<Controls>,
}

/// Starts the task of a watch.
pub(super) fn start(remote: &Remote, request: WatchRequest) -> RemoteChanges {
    let WatchRequest { range, start_revision, no_put, no_delete, prev_kv, progress_notify } =
        request;
    let filters = [(no_put, FilterType::Noput), (no_delete, FilterType::Nodelete)];
    let first_key = if range.key.is_empty() { Bytes::from_static(b"\0") } else { range.key };
    let create = wire::WatchCreateRequest {
        key: first_key.clone(),
        range_end: range.range_end,
        start_revision: start_revision.0,
        filters: filters
            .iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, kind)| *kind as i32)
            .collect(),
        prev_kv,
        ..wire::WatchCreateRequest::default()
    };

    let (sender, queue) = mpsc::channel(QUEUE_LENGTH);
    let controls = Arc::<Controls>::default();
    let task = WatchTask {
        servers: Arc::clone(&remote.servers),
        watcher: Watcher::new(Arc::clone(&remote.servers), create),
        first_key,
        notifies_progress: progress_notify,
        owes_progress: false,
        starting: (start_revision == Revision::NONE).then(|| remote.starting.add()),
        turns: Arc::clone(&remote.turns),
        cluster: None,
        // A watch may start in the future. But if it continues a read, that read's revision existed.
        known_revision: start_revision
            .0
            .saturating_sub(1)
            .min(remote.last_read.load(Ordering::Relaxed)),
        last_event: LastEvent::default(),
        loans: 0,
        queue: sender,
        controls: Arc::clone(&controls),
    };
    let task = AbortOnDropHandle::new(remote.runtime.spawn(task.run()));
    RemoteChanges { queue, controls, loan: None, _task: task }
}

impl Changes for RemoteChanges {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Change, Error>> {
        loop {
            if let Some(number) = self.loan {
                match ready!(self.controls.loan.poll_events(number, context)) {
                    Some(events) => return Poll::Ready(Ok(Change::Events(events))),
                    None => self.loan = None,
                }
            }

            // Without an error, the task ends only when its runtime shuts down.
            match ready!(self.queue.poll_recv(context)).unwrap_or(Err(Error::Stopped))? {
                Item::Change(change) => return Poll::Ready(Ok(change)),
                Item::Loan(number) => self.loan = Some(number),
            }
        }
    }

    fn request_progress(&mut self) {
        self.controls.progress_requested.notify_one();
    }

    fn require_leader(&mut self) {
        self.controls.requires_leader.store(true, Ordering::Relaxed);
    }
}

impl WatchTask {
    async fn run(mut self) {
        let error = self.run_until_error().await;
        self.starting = None;
        self.watcher.disconnect();
        // An error means that the program has dropped the watch.
        let _ = self.queue.send(Err(error)).await;
    }

    async fn run_until_error(&mut self) -> Error {
        // A watch with a start revision has nothing to find out or to check at first.
        let mut needs_check = self.starting.is_some();
        loop {
            if needs_check && let Err(error) = Box::pin(self.check_until_done()).await {
                return error;
            }
            if let Err(error) = self.follow().await {
                return error;
            }
            needs_check = true;
        }
    }

    /// Opens a stream, and passes on its responses. Returns `Ok` if the watch can resume on another
    /// one.
    async fn follow(&mut self) -> Result<(), Error> {
        let turn = self.turns.permits.acquire().await;
        let created = self.watcher.try_next().await;
        drop(turn);
        let created = match created {
            Ok(created) => created,
            Err(error) => return interrupted(error).await,
        };

        // The member either lags, or belongs to a restored cluster.
        let revision = responses::revision(created.header);
        if !created.canceled && revision < self.known_revision {
            Box::pin(self.check_until_done()).await?;
        }
        if let Some(change) = self.accept(created)?
            && !self.deliver(change).await
        {
            return Ok(());
        }

        let interval =
            if self.notifies_progress { PROGRESS_INTERVAL } else { IDLE_PROGRESS_INTERVAL };
        let mut timer =
            std::pin::pin!(sleep(if self.owes_progress { PROGRESS_RETRY } else { interval }));
        let mut is_idle = true;

        loop {
            let response = tokio::select! {
                biased;
                () = self.controls.progress_requested.notified() => {
                    self.owes_progress = true;
                    self.watcher.request_progress();
                    timer.as_mut().reset(Instant::now() + PROGRESS_RETRY);
                    continue;
                }
                () = &mut timer => {
                    let is_due = std::mem::replace(&mut is_idle, true);
                    if self.owes_progress && !Box::pin(self.report_if_ahead()).await? {
                        return Ok(());
                    }
                    self.owes_progress |= is_due && self.notifies_progress;
                    if is_due || self.owes_progress {
                        self.watcher.request_progress();
                    }
                    let next = if self.owes_progress { PROGRESS_RETRY } else { interval };
                    timer.as_mut().reset(Instant::now() + next);
                    continue;
                }
                response = self.watcher.try_next() => response,
            };

            let response = match response {
                Ok(response) => response,
                Err(error) => return interrupted(error).await,
            };

            let has_events = !response.events.is_empty();
            let keeps_up = self.queue.capacity() == QUEUE_LENGTH;
            is_idle &= !has_events;
            if let Some(change) = self.accept(response)?
                && !self.deliver(change).await
            {
                return Ok(());
            }

            if has_events && keeps_up && !self.owes_progress {
                is_idle = Box::pin(self.lend()).await;
            }
        }
    }

    /// Lends the stream to the program, until the task has something to do. Returns whether that is
    /// because the program has not read anything for a while.
    async fn lend(&mut self) -> bool {
        let (Some(cluster), Ok(slot)) = (self.cluster, self.queue.try_reserve()) else {
            return false;
        };
        let Some(responses) = self.watcher.lend() else { return false };
        let Controls { loan, progress_requested, .. } = &*self.controls;
        self.loans += 1;
        loan.begin(self.loans, responses, cluster, std::mem::take(&mut self.last_event));
        slot.send(Ok(Item::Loan(self.loans)));

        let is_unused = loop {
            tokio::select! {
                () = loan.is_due.notified() => break false,
                () = self.watcher.wait_until_unresponsive() => break false,
                () = progress_requested.notified() => {
                    // Leave the request to the caller.
                    progress_requested.notify_one();
                    break false;
                }
                () = sleep(STALL_TIMEOUT) => if !loan.was_used() { break true },
            }
        };

        let Lent { responses, revision, last_event, .. } = loan.end().expect("the stream is lent");
        self.watcher.take_back(responses, last_event.revision().0);
        self.known_revision = self.known_revision.max(revision);
        self.last_event = last_event;
        is_unused
    }

    /// Takes note of a response, and returns what the program learns from it.
    fn accept(&mut self, response: wire::WatchResponse) -> Result<Option<Change>, Error> {
        if response.compact_revision != 0 {
            return Err(KvError::Compacted.into());
        }
        if response.canceled {
            return Err(from_cancel_reason(&response.cancel_reason));
        }

        let header = response.header.unwrap_or_default();
        if *self.cluster.get_or_insert(header.cluster_id) != header.cluster_id {
            return Err(Error::HistoryChanged);
        }
        self.known_revision = self.known_revision.max(header.revision);

        if !response.events.is_empty() {
            let events = self.last_event.convert(response.events);
            return Ok(Some(Change::Events(events)));
        }

        // A member that lags may report less than the watch has already delivered.
        let is_current = !response.created && header.revision + 1 >= self.watcher.next_revision();
        let is_wanted = is_current && std::mem::take(&mut self.owes_progress);
        Ok(is_wanted.then_some(Change::Progress(Revision(header.revision))))
    }

    /// Queues a change for the program. Returns false if the stream was closed meanwhile.
    async fn deliver(&mut self, change: Change) -> bool {
        let Err(TrySendError::Full(change)) = self.queue.try_send(Ok(Item::Change(change))) else {
            return true;
        };

        if let Ok(Ok(slot)) = timeout(STALL_TIMEOUT, self.queue.reserve()).await {
            slot.send(change);
            return true;
        }
        self.watcher.disconnect();
        // An error means that the program has dropped the watch.
        let _ = self.queue.send(change).await;
        false
    }

    /// Reports progress if the watch waits for a revision that does not exist yet, because members
    /// report none for such a watch. Returns what [`WatchTask::deliver`] returns.
    async fn report_if_ahead(&mut self) -> Result<bool, Error> {
        match self.latest().await {
            Ok(latest) if latest.revision < self.watcher.next_revision() => {
                self.owes_progress = false;
                Ok(self.deliver(Change::Progress(Revision(latest.revision))).await)
            }
            Err(Error::HistoryChanged) => Err(Error::HistoryChanged),
            // The stream fails too if the error matters.
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// Repeats [`WatchTask::check`] through an outage, unless the watch requires a leader.
    async fn check_until_done(&mut self) -> Result<(), Error> {
        let turns = Arc::clone(&self.turns);
        let controls = Arc::clone(&self.controls);
        let requires_leader = || controls.requires_leader.load(Ordering::Relaxed);

        let mut turn = std::pin::pin!(turns.permits.acquire());
        let _turn = loop {
            tokio::select! {
                biased;
                turn = &mut turn => break turn,
                () = turns.outage.notified() => if requires_leader() { return Err(Error::NoLeader) },
            }
        };

        loop {
            match self.check().await {
                Err(error) if is_transient(&error) => turns.outage.notify_waiters(),
                outcome => return outcome,
            }
            if requires_leader() {
                return Err(Error::NoLeader);
            }
            sleep(RECONNECT_BACKOFF).await;
        }
    }

    /// Checks that the cluster has the history that the watch has seen. A watch from now on gets its
    /// first revision here.
    async fn check(&mut self) -> Result<(), Error> {
        let latest = self.latest().await?;
        if self.starting.take().is_some() {
            self.watcher.start_at(latest.revision + 1);
        }

        if self.last_event.revision() == Revision::NONE {
            return Ok(());
        }
        let request = wire::RangeRequest {
            key: self.last_event.key(),
            revision: self.last_event.revision().0,
            ..wire::RangeRequest::default()
        };
        let found = match read(&self.servers, request).await {
            // Only the other checks are possible then.
            Err(Error::Request(KvError::Compacted)) => return Ok(()),
            response => response?.kvs.pop().map(responses::key_value),
        };

        if found == self.last_event.outcome() { Ok(()) } else { Err(Error::HistoryChanged) }
    }

    /// The header of a linearizable read, which cannot be behind any earlier header.
    async fn latest(&mut self) -> Result<wire::ResponseHeader, Error> {
        let key = self.first_key.clone();
        let request = wire::RangeRequest { key, count_only: true, ..wire::RangeRequest::default() };
        let latest = read(&self.servers, request).await?.header.unwrap_or_default();

        let cluster = *self.cluster.get_or_insert(latest.cluster_id);
        if latest.cluster_id != cluster || latest.revision < self.known_revision {
            return Err(Error::HistoryChanged);
        }
        self.known_revision = latest.revision;
        Ok(latest)
    }
}

/// Backs off after a stream has failed. Returns the error if another stream would fail too.
async fn interrupted(error: CallError) -> Result<(), Error> {
    let failure = Failure::from(error);
    if failure.retry_policy() == RetryPolicy::Never {
        return Err(failure.into());
    }
    sleep(RECONNECT_BACKOFF).await;
    Ok(())
}
