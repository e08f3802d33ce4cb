//! Watches.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::vec;

use balsa_kv_types::{Error, Event, Revision, WatchRequest};
use futures_util::Stream;

use crate::Client;
use crate::store::{Change, Changes};

/// The changes of some keys, as a [`Stream`] of [`Event`]s. [`Client::watch`] returns it.
///
/// A watch yields each change once, in order. A remote watch moves to another member by itself. A
/// watch ends with an error:
///
/// - if changes that it has not yielded yet are compacted;
/// - if its user may not read the keys, or loses that permission;
/// - if it belongs to an embedded node, and the node stops;
/// - if it is remote, and finds that the cluster [was restored](Error::HistoryChanged).
///
/// A slow consumer delays nobody else. Its watch falls behind, and later reads the missed changes
/// from the store.
///
/// One revision can have several events. To resume with another watch later, remember the revision
/// of [`Watch::next_update`], and start at the one after it.
#[derive(Debug)]
pub struct Watch {
    /// `None` after an error.
    changes: Option<Box<dyn Changes>>,
    events: vec::IntoIter<Event>,
}

/// What [`Watch::next_update`] returns: all changes up to `revision` have been yielded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The revision of the events.
    pub revision: Revision,
    /// All events of the revision. There are none if this only reports progress.
    pub events: Vec<Event>,
}

impl Client {
    /// Watches keys: returns their changes from now on, or from
    /// [`WatchRequest::start_revision`] on. To read the keys first, use [`Client::list_and_watch`].
    ///
    /// A watch from now on sees every later write of this client and its clones.
    ///
    /// - On an embedded node, it starts at once, after the node's revision. That revision may be
    ///   behind the cluster's, especially just after a restart. Call [`Client::read_barrier`] first
    ///   to skip all earlier writes.
    /// - A remote watch starts a round trip later, after the cluster's revision. Call
    ///   [`Client::read_barrier`] afterwards to wait for that, before you let other clients write.
    ///
    /// ```no_run
    /// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
    /// let mut watch = client.watch(balsa_client::kv::KeyRange::prefix("jobs/"))?;
    /// while let Some(event) = watch.next().await {
    ///     println!("{:?}", event?.kv);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If the range is empty or not permitted, the revision is negative, or there are too many
    /// watches. A remote watch yields these errors as its first item instead.
    pub fn watch(&self, request: impl Into<WatchRequest>) -> Result<Watch, Error> {
        let _span = tracing::info_span!(target: "balsa_client", "balsa.watch", member = self.store.member()).entered();
        Ok(Watch::new(self.store.watch(request.into())?))
    }
}

impl Watch {
    pub(crate) fn new(changes: Box<dyn Changes>) -> Watch {
        Watch { changes: Some(changes), events: vec::IntoIter::default() }
    }

    /// The next event; `None` after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// The events of the next revision, or a report of progress; `None` after an error. This method
    /// is cancel safe.
    ///
    /// Progress is reported after [`Watch::request_progress`]. With
    /// [`WatchRequest::progress_notify`], it is also reported about every five seconds while there
    /// are no events.
    pub async fn next_update(&mut self) -> Option<Result<Update, Error>> {
        loop {
            if let Some(first) = self.events.as_slice().first() {
                let revision = first.kv.mod_revision;
                let is_same = |event: &&Event| event.kv.mod_revision == revision;
                let count = self.events.as_slice().iter().take_while(is_same).count();
                let events = self.events.by_ref().take(count).collect();
                self.release_if_drained();
                return Some(Ok(Update { revision, events }));
            }

            match poll_fn(|context| self.poll_change(context)).await? {
                Ok(Change::Events(events)) => self.events = events.into_iter(),
                Ok(Change::Progress(revision)) => {
                    return Some(Ok(Update { revision, events: Vec::new() }));
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Asks for one report of progress, which [`Watch::next_update`] returns once the watch has
    /// caught up with its member.
    pub fn request_progress(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.request_progress();
        }
    }

    /// Makes the watch fail with [`Error::NoLeader`] instead of staying silent while it is cut off
    /// from the cluster.
    ///
    /// An embedded watch fails once its node has had no leader for three election timeouts. A remote
    /// watch then looks for another member, and fails if it finds none with a leader within the
    /// timeout of a request.
    #[must_use]
    pub fn require_leader(mut self) -> Watch {
        if let Some(changes) = &mut self.changes {
            changes.require_leader();
        }
        self
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Change, Error>>> {
        let Some(changes) = &mut self.changes else { return Poll::Ready(None) };
        let change = ready!(changes.poll_next(context));
        if change.is_err() {
            self.changes = None;
        }
        Poll::Ready(Some(change))
    }

    fn release_if_drained(&mut self) {
        if let (0, Some(changes)) = (self.events.len(), &mut self.changes) {
            self.events = vec::IntoIter::default();
            changes.release_memory();
        }
    }
}

impl Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.events.next() {
                self.release_if_drained();
                return Poll::Ready(Some(Ok(event)));
            }

            match ready!(self.poll_change(context)?) {
                Some(Change::Events(events)) => self.events = events.into_iter(),
                Some(Change::Progress(_)) => {}
                None => return Poll::Ready(None),
            }
        }
    }
}
