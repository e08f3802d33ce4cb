//! The watch of an embedded client.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use balsa_client::store::{Change, Changes, PROGRESS_INTERVAL};
use balsa_kv_statemachine::auth::AuthError;
use balsa_kv_statemachine::watch::{WatchRequest, WatchUpdate};
use balsa_kv_statemachine::{KvError, Revision};
use balsa_memory_budget::Permit;
use tokio_util::task::AbortOnDropHandle;

use super::{Backend, NodeWatchStream, StreamItem};
use crate::error::Error;

/// A stream with a single watcher.
pub(super) struct LocalChanges {
    backend: Backend,
    stream: NodeWatchStream,
    start_revision: Revision,
    /// The memory permits for the events that the program has not taken yet.
    memory: Vec<Permit>,
    /// A report of progress that is ready to be returned.
    progress: Option<Revision>,
    /// The timer for periodic progress, if the request asks for that.
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// Whether there was no event since the timer was started.
    is_idle: bool,
    /// A task that ends once the node has lost its leader, if the watch requires one.
    leaderless: Option<AbortOnDropHandle<()>>,
}

impl fmt::Debug for LocalChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalChanges").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl LocalChanges {
    pub(super) fn new(backend: &Backend, request: WatchRequest) -> Result<LocalChanges, Error> {
        let WatchRequest { start_revision, progress_notify, .. } = request;
        let mut stream = backend.watch_stream();
        stream.add(0, request)?;

        let mut changes = LocalChanges {
            backend: backend.clone(),
            stream,
            start_revision,
            memory: Vec::new(),
            progress: None,
            timer: None,
            is_idle: true,
            leaderless: None,
        };
        if progress_notify {
            changes.start_timer();
        }
        Ok(changes)
    }

    fn start_timer(&mut self) {
        self.timer = Some(Box::pin(self.backend.inner.runtime.sleep(PROGRESS_INTERVAL)));
        self.is_idle = true;
    }
}

impl Changes for LocalChanges {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Change, Error>> {
        while self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_ready()) {
            if self.is_idle {
                self.request_progress();
            }
            self.start_timer();
        }

        let Poll::Ready(item) = self.stream.poll(context)? else {
            if let Some(revision) = self.progress.take() {
                return Poll::Ready(Ok(Change::Progress(revision)));
            }
            let Some(leaderless) = &mut self.leaderless else { return Poll::Pending };
            let ended = ready!(Pin::new(leaderless).poll(context));
            return Poll::Ready(Err(ended.map_or(Error::Stopped, |()| Error::NoLeader)));
        };

        // Whatever the stream returns is newer.
        let is_progress_owed = self.progress.take().is_some();
        Poll::Ready(match item {
            StreamItem::Update(WatchUpdate::Events { events, .. }, memory) => {
                self.memory = memory;
                self.is_idle = false;
                if is_progress_owed {
                    self.request_progress();
                }
                Ok(Change::Events(events))
            }
            StreamItem::Update(WatchUpdate::Progress { revision, .. }, _) => {
                Ok(Change::Progress(Revision(revision)))
            }
            StreamItem::Update(WatchUpdate::Compacted { .. }, _) => Err(KvError::Compacted.into()),
            StreamItem::Update(WatchUpdate::TooLarge { .. }, _) => Err(Error::EventsTooLarge),
            StreamItem::Denied { .. } => Err(AuthError::PermissionDenied.into()),
        })
    }

    fn release_memory(&mut self) {
        self.memory = Vec::new();
    }

    fn request_progress(&mut self) {
        // As in etcd, the stream reports no progress while its watcher starts in the future.
        let latest = self.backend.revision();
        if latest < self.start_revision {
            self.progress = Some(latest);
        } else {
            self.stream.watchers.request_progress();
        }
    }

    fn require_leader(&mut self) {
        let task = self.backend.inner.runtime.spawn(self.backend.wait_until_leaderless());
        self.leaderless = Some(AbortOnDropHandle::new(task));
    }
}
