//! Watches on a node.
//!
//! One thread fans new changes out to all watchers. A second thread reads the history for watchers
//! that start in the past. A slow stream reads the history itself, on a read thread. See
//! [`balsa_kv_statemachine::watch`].

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use balsa_kv_statemachine::auth::{Access, AuthError, AuthStatus, RequiredPermission};
use balsa_kv_statemachine::watch::{
    HistoryReader, WatchConfig, WatchMemory, WatchRequest, WatchStream, WatchUpdate,
};
use balsa_kv_statemachine::{KvReader, storage_error};
use balsa_memory_budget::Permit;
use balsa_raft_runtime::environment::{Environment, Executor, Parker};
use tokio::sync::futures::OwnedNotified;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::AbortOnDropHandle;

use super::Backend;
use crate::error::Error;

/// The store counts as busy if at least this many new revisions are waiting when the watch thread
/// wakes up.
const BUSY_REVISIONS: u64 = 8;
/// How long the watch thread pauses between batches while the store is busy. The pause lets it
/// combine more events into one read and one message.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// See [`WatchConfig::inline_events`].
const INLINE_EVENTS: usize = 4;

impl Backend {
    /// Creates an empty watch stream.
    pub fn watch_stream(&self) -> NodeWatchStream {
        let watchers = self.accounts.watchers.clone();
        let events = self.accounts.events.clone();
        let memory = WatchMemory { watchers, events, copies: self.copies };

        NodeWatchStream {
            watchers: WatchStream::new(self.inner.reader.clone(), memory),
            reading: None,
            auth_changed: self.auth_changed(),
            checked: self.auth().status(),
            denied: Vec::new(),
            stopping: Box::pin(self.inner.stopping.clone().cancelled_owned()),
            backend: self.clone(),
        }
    }

    /// Waits until this node has had no leader for three election timeouts. A stream that requires
    /// a leader ends then, as in etcd. The future must run on a tokio runtime.
    pub fn wait_until_leaderless(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut leadership = self.inner.replica.leadership();
        let timeout = 3 * self.election_timeout();
        async move {
            // An error means that the node has stopped. The streams detect that themselves.
            while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
                let back = leadership.wait_for(|now| now.leader.is_some());
                if tokio::time::timeout(timeout, back).await.is_err() {
                    return;
                }
            }
            std::future::pending().await
        }
    }

    fn auth_changed(&self) -> Pin<Box<OwnedNotified>> {
        Box::pin(Arc::clone(&self.inner.auth.changed).notified_owned())
    }
}

/// Wraps a [`WatchStream`] for use on a node. It checks the watchers' permissions, and runs a
/// history reader whenever a watcher falls behind.
pub struct NodeWatchStream {
    /// The watchers. Add them through [`NodeWatchStream::add`], which checks permissions.
    pub watchers: WatchStream,
    /// The task that reads older changes, while there is one.
    reading: Option<AbortOnDropHandle<Result<(), Error>>>,
    /// Ready when the node stops.
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Ready when users or roles have changed.
    auth_changed: Pin<Box<OwnedNotified>>,
    /// The auth status at the time when the permissions of all watchers were last checked.
    checked: AuthStatus,
    /// The watchers that have lost their permission, and whose [`StreamItem::Denied`] has not been
    /// returned yet.
    denied: Vec<i64>,
    backend: Backend,
}

impl fmt::Debug for NodeWatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeWatchStream").field("watchers", &self.watchers).finish_non_exhaustive()
    }
}

/// What a [`NodeWatchStream`] returns.
#[derive(Debug)]
pub enum StreamItem {
    /// An update, with the memory permits to keep until the update is sent.
    Update(WatchUpdate, Vec<Permit>),
    /// The watcher has ended, because its user may no longer read its keys.
    Denied {
        /// The id of the watcher.
        watcher: i64,
    },
}

impl NodeWatchStream {
    /// Checks that the client may read the requested keys, and then adds a watcher as
    /// [`WatchStream::add`] does.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::watch`].
    pub fn add(&mut self, id: i64, request: WatchRequest) -> Result<i64, Error> {
        let needs = [RequiredPermission::Keys(Access::Read, request.range.clone())];
        self.backend.authorize_stream(&needs)?;
        self.backend.authorize_on(&self.backend.inner.reader.view(), &needs)?;
        Ok(self.watchers.add(id, request)?)
    }

    /// The next item.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`], an [`AuthError`] if the client must log in again, or if the disk fails.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<StreamItem, Error>> {
        loop {
            if let Some(watcher) = self.denied.pop() {
                return Poll::Ready(Ok(StreamItem::Denied { watcher }));
            }

            let update = self.poll_update(context)?;
            while update.is_pending() && self.auth_changed.as_mut().poll(context).is_ready() {
                self.auth_changed = self.backend.auth_changed();
            }

            // Check permissions after taking the update. The check then sees every revocation that
            // precedes the update's events in the log.
            self.end_denied_watchers()?;

            match update {
                Poll::Ready((
                    WatchUpdate::Events { watcher, .. }
                    | WatchUpdate::Progress { watcher: Some(watcher), .. },
                    _,
                )) if self.denied.contains(&watcher) => {}
                Poll::Pending if !self.denied.is_empty() => {}
                update => {
                    return update.map(|(update, memory)| Ok(StreamItem::Update(update, memory)));
                }
            }
        }
    }

    /// Rechecks the permissions of all watchers if users or roles have changed, and ends the
    /// watchers that have lost access.
    fn end_denied_watchers(&mut self) -> Result<(), Error> {
        if self.backend.auth().status() == self.checked {
            return Ok(());
        }

        let view = self.backend.inner.reader.view();
        for (watcher, range) in self.watchers.ranges() {
            let needs = [RequiredPermission::Keys(Access::Read, range.clone())];
            let Err(error) = view.authorize(&self.backend.identity.caller, &needs) else {
                continue;
            };
            match self.backend.recorded(&needs, "", Err(error.into())) {
                Err(error) if error.auth() == Some(AuthError::PermissionDenied) => {
                    self.denied.push(watcher)
                }
                ended => return ended,
            }
        }

        for watcher in &self.denied {
            self.watchers.remove(*watcher);
        }
        self.checked = view.auth().status();
        Ok(())
    }

    fn poll_update(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<(WatchUpdate, Vec<Permit>), Error>> {
        if self.stopping.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(Error::Stopped));
        }
        loop {
            let update = self.watchers.poll(context);

            // The next batch is read while this update is being sent.
            let has_read = self.poll_history(context)?.is_ready();
            if update.is_ready() || !has_read {
                return update.map(Ok);
            }
        }
    }

    /// Keeps a history reader running while any watcher needs it. Returns `Ready` if a reader has
    /// finished during this call.
    fn poll_history(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let mut result = Poll::Pending;
        loop {
            if self.reading.is_none()
                && let Some(history) = self.watchers.history()
            {
                let reading = read_history(self.backend.clone(), history);
                let reading = self.backend.inner.runtime.spawn(reading);
                self.reading = Some(AbortOnDropHandle::new(reading));
            }

            let Some(reading) = &mut self.reading else { return result };
            let Poll::Ready(read) = Pin::new(reading).poll(context) else { return result };
            self.reading = None;
            read.unwrap_or(Err(Error::Stopped))?;
            result = Poll::Ready(Ok(()));
        }
    }
}

async fn read_history(backend: Backend, mut history: HistoryReader) -> Result<(), Error> {
    let responses = &backend.accounts.responses;
    let memory = responses.acquire(history.memory_needed(responses.largest())).await;
    let thread = backend.accounts.history_reads.acquire(1).await;
    let read = move || {
        let _thread = thread;
        history.run(memory)
    };
    backend.on_read_thread(read).await?.map_err(storage_error)
}

/// Starts the thread that delivers new changes to a store's watchers. The store's watch hub wakes
/// the thread when there are new changes.
///
/// The thread runs until `stopping` is cancelled or the future `ended` completes. All watches then
/// end.
pub(crate) fn distribute_changes(
    reader: KvReader,
    stopping: CancellationToken,
    ended: impl Future<Output = ()> + Send + 'static,
    runtime: &Executor,
    threads: &Executor,
) {
    let config = WatchConfig { inline_events: INLINE_EVENTS, ..WatchConfig::default() };
    reader.watch_hub().configure(config);

    let end = WatchShutdownGuard { reader: reader.clone(), stopping: stopping.clone() };
    runtime.spawn(async move {
        // If the runtime shuts down first, this task is dropped, which also drops `end` and so ends
        // all watches.
        let end = end;
        let ended = pin!(ended);
        tokio::select! {
            biased;
            () = ended => {}
            () = end.stopping.cancelled() => {}
        }
    });

    let environment = threads.environment().clone();
    threads.spawn_loop(catch_up_watchers(reader.clone(), stopping.clone(), environment.clone()));
    threads.spawn_loop(async move {
        let parker = Parker::new(&environment);
        let own = parker.clone();
        let hub = reader.watch_hub();
        hub.set_wake(move || own.unpark());

        while !stopping.is_cancelled() {
            let view = reader.view();
            let is_busy = hub.backlog(&view) >= BUSY_REVISIONS;
            let has_more = hub.distribute(&view);

            // Drop the view before waiting, since it pins old data on disk.
            drop(view);
            if has_more {
                continue;
            }
            if is_busy {
                parker.sleep(BATCH_DELAY).await;
            } else {
                parker.park(None).await;
            }
        }
        hub.end();
    });
}

/// Reads the history for the watchers that are far behind, until the token is cancelled.
async fn catch_up_watchers(
    reader: KvReader,
    stopping: CancellationToken,
    environment: Environment,
) {
    let parker = Parker::new(&environment);
    let own = parker.clone();
    let hub = reader.watch_hub();
    hub.set_catch_up_wake(move || own.unpark());

    while !stopping.is_cancelled() {
        let has_more = hub.catch_up(&reader.view());
        if !has_more {
            parker.park(None).await;
        }
    }
}

/// A guard that, when dropped, ends all watches and stops the thread that serves them.
struct WatchShutdownGuard {
    reader: KvReader,
    stopping: CancellationToken,
}

impl Drop for WatchShutdownGuard {
    fn drop(&mut self) {
        self.stopping.cancel();
        self.reader.watch_hub().wake();
    }
}
