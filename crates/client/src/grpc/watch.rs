//! A watch that outlives its connection.
//!
//! After each response, the watch knows the first revision that it has not yet delivered. When the
//! connection breaks or the server loses its leader, the watch resumes from that revision on
//! another server, so no event is lost or duplicated:
//!
//! ```text
//!   server 1   created at 7    8 9    10 ✗
//!   server 2                             from 11:  11 12 …
//! ```

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::servers::deadline_in;
use super::{
    CallError, Connection, RECONNECT_BACKOFF, RequestKind, RetryPolicy, Servers, is_login_error,
};

/// The capacity of a stream's queue of unsent requests.
const QUEUED_REQUESTS: usize = 100;

/// A watch of a key or a range, on a stream of its own.
pub struct Watcher {
    servers: Arc<Servers>,
    request: WatchCreateRequest,
    /// The first revision that has not been delivered yet. 0 means that the watch starts with the
    /// first change after its creation.
    next_revision: i64,
    stream: Option<OpenStream>,
}

struct OpenStream {
    connection: Connection,
    requests: mpsc::Sender<WatchRequest>,
    /// `None` while they are [lent](Watcher::lend).
    responses: Option<WatchResponses>,
    /// Ready once other requests have found the member unresponsive.
    unresponsive: BoxFuture<'static, ()>,
}

/// The receiving half of a watch's stream.
#[derive(Debug)]
pub(crate) struct WatchResponses {
    stream: Streaming<WatchResponse>,
    /// What [`WatchResponses::poll_events`] has read, but left for the [`Watcher`].
    left: Option<Box<Option<Result<WatchResponse, Status>>>>,
}

impl WatchResponses {
    /// The next response, if it has events of this cluster. Anything else is left in the stream.
    pub(crate) fn poll_events(
        &mut self,
        context: &mut Context<'_>,
        cluster: u64,
    ) -> Poll<Option<WatchResponse>> {
        if self.left.is_none() {
            match ready!(self.stream.poll_next_unpin(context)) {
                Some(Ok(response))
                    if !response.events.is_empty()
                        && !response.canceled
                        && response.header.is_some_and(|header| header.cluster_id == cluster) =>
                {
                    return Poll::Ready(Some(response));
                }
                other => self.left = Some(Box::new(other)),
            }
        }
        Poll::Ready(None)
    }

    async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        match self.left.take() {
            Some(left) => left.transpose(),
            None => self.stream.message().await,
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher")
            .field("request", &self.request)
            .field("next_revision", &self.next_revision)
            .finish_non_exhaustive()
    }
}

impl Watcher {
    /// Prepares a watch. It is created on a server by the first call of [`Watcher::next`].
    pub fn new(servers: Arc<Servers>, request: WatchCreateRequest) -> Watcher {
        let next_revision = request.start_revision;
        Watcher { servers, request, next_revision, stream: None }
    }

    /// Waits for the next events, progress notification or cancellation (a response with `canceled`
    /// set). Waits indefinitely for a server. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// The request was rejected with an error that is not retryable.
    pub async fn next(&mut self) -> Result<WatchResponse, CallError> {
        loop {
            match self.try_next().await {
                Ok(response) if response.created && !response.canceled => {}
                Err(error) if error.retry_policy() != RetryPolicy::Never => {
                    sleep(RECONNECT_BACKOFF).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Requests a progress notification. Does nothing while disconnected.
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // This fails if the connection has just broken, which `next` notices, or if many such
            // requests are queued already.
            let _ = stream.requests.try_send(WatchRequest { request_union: Some(request) });
        }
    }

    /// Receives one response, opening a stream first if needed. After an error, the next call opens
    /// another stream.
    pub(crate) async fn try_next(&mut self) -> Result<WatchResponse, CallError> {
        let outcome = self.receive().await;
        let outage =
            outcome.as_ref().err().filter(|error| error.retry_policy() != RetryPolicy::Never);
        self.servers.report(outage);
        outcome
    }

    async fn receive(&mut self) -> Result<WatchResponse, CallError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let stream = Box::pin(self.open()).await?;
                self.stream.insert(stream)
            }
        };

        let responses = stream.responses.as_mut().expect("a lent stream is taken back first");
        let response = tokio::select! {
            biased;
            response = responses.next() => response.map_err(CallError::from),
            () = &mut stream.unresponsive => Err(stream.connection.timed_out(RequestKind::Read)),
        };
        let error = match response {
            Ok(Some(response))
                if is_login_error(&response.cancel_reason)
                    && self.servers.log_out(&stream.connection) =>
            {
                Status::unavailable(response.cancel_reason).into()
            }
            Ok(Some(response)) => {
                self.advance(&response);
                return Ok(response);
            }
            Ok(None) => CallError::StreamClosed("watch"),
            Err(error) => error,
        };

        leave(&self.servers, &stream.connection, &error);
        self.disconnect();
        Err(error)
    }

    /// The first revision that has not been delivered yet; 0 if that is not known yet.
    pub(crate) fn next_revision(&self) -> i64 {
        self.next_revision
    }

    /// Makes the watch start at this revision.
    pub(crate) fn start_at(&mut self, revision: i64) {
        self.next_revision = revision;
    }

    /// Hands out the responses of the open stream, until [`Watcher::take_back`].
    pub(crate) fn lend(&mut self) -> Option<WatchResponses> {
        self.stream.as_mut()?.responses.take()
    }

    /// Resumes reading the lent responses. `last_event` is the revision of the last event that has
    /// been delivered.
    pub(crate) fn take_back(&mut self, responses: WatchResponses, last_event: i64) {
        if let Some(stream) = &mut self.stream {
            stream.responses = Some(responses);
        }
        self.next_revision = self.next_revision.max(last_event + 1);
    }

    /// Waits until other requests have found the stream's member unresponsive.
    pub(crate) async fn wait_until_unresponsive(&mut self) {
        if let Some(stream) = &mut self.stream {
            (&mut stream.unresponsive).await;
        }
    }

    /// Closes the stream, until the next response is asked for.
    pub(crate) fn disconnect(&mut self) {
        self.stream = None;
    }

    async fn open(&mut self) -> Result<OpenStream, CallError> {
        let deadline = deadline_in(self.servers.config().request_timeout);
        let connection = self.servers.connect(deadline).await?;

        // etcd sends its response headers only with the first response, and tonic's call does not
        // return before the headers arrive. A call with an empty queue would therefore hang.
        let (requests, queued) = mpsc::channel(QUEUED_REQUESTS);
        let create =
            WatchCreateRequest { start_revision: self.next_revision, ..self.request.clone() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(create).expect("a new queue has capacity");

        let mut client = connection.watch();
        let error = match timeout_at(deadline, client.watch(ReceiverStream::new(queued))).await {
            Ok(Ok(responses)) => {
                let unresponsive = connection.wait_until_unresponsive();
                let responses = Some(WatchResponses { stream: responses.into_inner(), left: None });
                return Ok(OpenStream { connection, requests, responses, unresponsive });
            }
            Ok(Err(status)) => status.into(),
            Err(_) => connection.timed_out(RequestKind::Read),
        };
        leave(&self.servers, &connection, &error);
        Err(error)
    }

    /// Updates `next_revision`.
    fn advance(&mut self, response: &WatchResponse) {
        if response.canceled {
            return;
        }

        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
            return;
        }

        // The header carries the store's revision, which may be later than that of the last event.
        // A response without events confirms that there were none up to that revision. A watch that
        // starts at a future revision also gets such responses for earlier revisions, and they must
        // not move its start back.
        let last_change = response.events.last().and_then(|event| event.kv.as_ref());
        let last_revision = last_change.map_or(revision, |kv| kv.mod_revision);
        self.next_revision = self.next_revision.max(last_revision + 1);
    }
}

/// Stops using the connection on which a stream has failed, if another one may do better.
fn leave(servers: &Servers, connection: &Connection, error: &CallError) {
    if error.is_login_error() {
        servers.log_out(connection);
    }
    if error.retry_policy() != RetryPolicy::Never {
        servers.abandon(connection);
    }
}

#[cfg(test)]
mod tests {
    use balsa_proto::etcdserverpb::ResponseHeader;
    use balsa_proto::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::grpc::Config;

    fn watcher(start_revision: i64) -> Watcher {
        let config = Config { endpoints: vec!["127.0.0.1:2379".to_owned()], ..Config::default() };
        let servers = Arc::new(Servers::new(config).expect("parse the endpoint"));
        Watcher::new(servers, WatchCreateRequest { start_revision, ..Default::default() })
    }

    fn response(revision: i64, changes: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue { mod_revision: *revision, ..KeyValue::default() }),
            ..Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            events: changes.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    #[test]
    fn a_watch_continues_after_the_last_change() {
        let mut watcher = watcher(0);
        let created = WatchResponse { created: true, ..response(7, &[]) };
        watcher.advance(&created);
        assert_eq!(watcher.next_revision, 8);
        watcher.advance(&response(12, &[9, 10]));
        assert_eq!(watcher.next_revision, 11, "11 and 12 were not returned yet");
        watcher.advance(&created);
        assert_eq!(watcher.next_revision, 11, "the creation on another server changes nothing");
        watcher.advance(&response(20, &[]));
        assert_eq!(watcher.next_revision, 21, "nothing has changed up to 20");
    }

    #[test]
    fn a_watch_at_a_future_revision_does_not_start_earlier() {
        let mut watcher = watcher(100);
        watcher.advance(&response(20, &[]));
        assert_eq!(watcher.next_revision, 100);
    }
}
