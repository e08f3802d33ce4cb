//! The service `etcdserverpb.Watch`.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use balsa_kv_service::Error;
use balsa_kv_service::server::{NodeWatchStream, StreamItem};
use balsa_kv_statemachine::Revision;
use balsa_kv_statemachine::auth::AuthError;
use balsa_kv_statemachine::codec::requests;
use balsa_kv_statemachine::watch::WatchUpdate;
use balsa_memory_budget::Permit;
use balsa_proto::etcdserverpb::{self as wire, watch_server::Watch};
use prost::Message;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};
use wire::watch_request::RequestUnion;

use super::{CallContext, Context, LearnerPolicy, StreamEnd};
use crate::chunks::Chunks;
use crate::messages::stream_response;
use crate::{convert, status};

/// The watch id of a response that does not belong to any particular watcher.
const NO_WATCHER: i64 = -1;

/// Streams changes to keys.
pub(crate) struct WatchHandler {
    context: Arc<Context>,
}

impl WatchHandler {
    pub(crate) fn new(context: Arc<Context>) -> WatchHandler {
        WatchHandler { context }
    }
}

#[tonic::async_trait]
impl Watch for WatchHandler {
    type WatchStream = BoxStream<wire::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<wire::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;

        let interval = with_jitter(context.watch_progress_interval);
        let mut progress = interval_at(Instant::now() + interval, interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let call = Arc::clone(&context.call);
        let responses = WatchResponseStream {
            end: context.end_of_stream(request.metadata()),
            watches: context.backend.watch_stream(),
            fragmented: BTreeSet::new(),
            progress,
            responses: VecDeque::new(),
            requests: Some(request.into_inner()),
            memory: Vec::new(),
            counted: 0,
            context,
        };
        Ok(stream_response(call, responses, Chunks::put_watch_response))
    }
}

/// Lengthens an interval by up to 10 %, so that clients that connected together are not all
/// notified together.
fn with_jitter(interval: Duration) -> Duration {
    // Without random numbers there is no jitter.
    let part = getrandom::u32().unwrap_or(0);
    interval + interval.mul_f64(f64::from(part) / f64::from(u32::MAX) / 10.0)
}

/// The response side of one watch stream. Polling this stream also reads the client's requests.
struct WatchResponseStream {
    context: CallContext,
    /// The client's requests, or `None` once the client has closed its sending side. Existing
    /// watchers keep running after that.
    requests: Option<Streaming<wire::WatchRequest>>,
    watches: NodeWatchStream,
    /// The watchers whose responses may come in fragments.
    fragmented: BTreeSet<i64>,
    /// The timer for progress notifications.
    progress: Interval,
    /// Responses that are not sent yet.
    responses: VecDeque<wire::WatchResponse>,
    /// The memory permits for the unsent responses.
    memory: Vec<Permit>,
    /// How many watchers this stream has added to its connection's count of watches. They are
    /// subtracted from that count when the stream is dropped.
    counted: u64,
    end: StreamEnd,
}

impl Drop for WatchResponseStream {
    fn drop(&mut self) {
        self.context.call.client().watches.subtract(self.counted);
    }
}

impl Stream for WatchResponseStream {
    type Item = Result<wire::WatchResponse, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        let this = &mut *self;

        loop {
            if let Some(response) = this.take_response() {
                return Poll::Ready(Some(Ok(response)));
            }

            if let Poll::Ready(status) = this.end.as_mut().poll(context) {
                return Poll::Ready(Some(Err(status)));
            }

            let request =
                this.requests.as_mut().map(|requests| Pin::new(requests).poll_next(context));
            match request {
                Some(Poll::Ready(Some(request))) => {
                    this.handle(request?);
                    continue;
                }
                Some(Poll::Ready(None)) => this.requests = None,
                Some(Poll::Pending) | None => {}
            }

            if let Poll::Ready(update) = this.watches.poll(context) {
                match update {
                    Ok(StreamItem::Update(update, memory)) => {
                        this.memory = memory;
                        this.on_update(update);
                    }
                    Ok(StreamItem::Denied { watcher }) => {
                        this.end_watcher(watcher, AuthError::PermissionDenied.into())
                    }
                    // Return `Unavailable`, which makes clients log in again and resume their
                    // watches on a new stream.
                    Err(error) if error.auth().is_some() => {
                        return Poll::Ready(Some(Err(Status::unavailable(error.message()))));
                    }
                    Err(error) => return Poll::Ready(Some(Err(status::from_error(error)))),
                }
            } else if this.progress.poll_tick(context).is_ready() {
                this.watches.watchers.notify_progress();
            } else {
                return Poll::Pending;
            }
        }
    }
}

impl WatchResponseStream {
    /// Dequeues the next response. The memory reserved for the response is handed to the call,
    /// which releases it after the response has been sent.
    fn take_response(&mut self) -> Option<wire::WatchResponse> {
        let response = self.responses.pop_front()?;

        let call = &self.context.call;
        match self.memory.first_mut() {
            Some(all) if response.fragment => call.hold(all.split(response.encoded_len() as u64)),
            _ => self.memory.drain(..).for_each(|permit| call.hold(permit)),
        }

        if response.created || response.canceled {
            let watchers = self.watches.watchers.ranges().len() as u64;
            call.client().watches.add(watchers);
            call.client().watches.subtract(std::mem::replace(&mut self.counted, watchers));
        }
        Some(response)
    }

    fn handle(&mut self, request: wire::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.watches.watchers.request_progress(),
            None => {}
        }
    }

    fn cancel(&mut self, id: i64) {
        // As in etcd, there is no response if there is no such watcher.
        if self.watches.watchers.remove(id) {
            self.fragmented.remove(&id);
            self.responses.push_back(wire::WatchResponse { canceled: true, ..self.at_latest(id) });
        }
    }

    fn end_watcher(&mut self, id: i64, error: Error) {
        self.fragmented.remove(&id);
        let cancel_reason = cancel_reason(&error);
        self.responses.push_back(wire::WatchResponse {
            canceled: true,
            cancel_reason,
            ..self.at_latest(id)
        });
    }

    fn create(&mut self, request: wire::WatchCreateRequest) {
        let id = request.watch_id;
        let is_fragmented = request.fragment;
        let starts_now = request.start_revision == 0;
        let latest = self.context.backend.revision();

        let response = match self.watches.add(id, requests::watch(request)) {
            Ok(id) => {
                // A client that reconnects resumes after this revision.
                let start = self.watches.watchers.start_revision(id).filter(|_| starts_now);
                let revision = start.map_or(latest, |start| Revision(start - 1));
                if is_fragmented {
                    self.fragmented.insert(id);
                }
                wire::WatchResponse { created: true, ..self.at(id, revision) }
            }
            Err(error) => wire::WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: cancel_reason(&error),
                ..self.at_latest(NO_WATCHER)
            },
        };
        self.responses.push_back(response);
    }

    /// Builds an empty response whose header has the latest revision.
    fn at_latest(&self, watch_id: i64) -> wire::WatchResponse {
        self.at(watch_id, self.context.backend.revision())
    }

    fn at(&self, watch_id: i64, revision: Revision) -> wire::WatchResponse {
        let header = Some(self.context.header(revision));
        wire::WatchResponse { header, watch_id, ..Default::default() }
    }

    fn on_update(&mut self, update: WatchUpdate) {
        match update {
            WatchUpdate::Events { watcher, revision, events } => {
                let events = events.into_iter().map(convert::event).collect();
                let response =
                    wire::WatchResponse { events, ..self.at(watcher, Revision(revision)) };
                if self.fragmented.contains(&watcher) {
                    self.responses.extend(fragments(response, self.context.message_bytes))
                } else {
                    self.responses.push_back(response)
                }
            }
            WatchUpdate::Progress { watcher, revision } => {
                self.responses
                    .push_back(self.at(watcher.unwrap_or(NO_WATCHER), Revision(revision)));
            }
            WatchUpdate::TooLarge { watcher } => self.end_watcher(watcher, Error::EventsTooLarge),
            WatchUpdate::Compacted { watcher, compact_revision } => {
                self.fragmented.remove(&watcher);
                // As in etcd, the header has no revision.
                let response = self.at(watcher, Revision::NONE);
                self.responses.push_back(wire::WatchResponse {
                    canceled: true,
                    compact_revision,
                    ..response
                });
            }
        }
    }
}

/// Formats the reason for which a watcher is cancelled. As in etcd, an auth error is formatted like
/// a Go gRPC status, because clients compare the text.
fn cancel_reason(error: &Error) -> String {
    let message = error.message();
    match error.auth() {
        Some(_) => format!("rpc error: code = {:?} desc = {message}", status::code(error)),
        None => message,
    }
}

/// Splits a response into fragments smaller than `max_bytes`. An event is never split, so a
/// fragment with one large event may exceed that size.
fn fragments(mut response: wire::WatchResponse, max_bytes: usize) -> Vec<wire::WatchResponse> {
    if response.encoded_len() < max_bytes {
        return vec![response];
    }

    let events = std::mem::take(&mut response.events);
    response.fragment = true;
    let empty_bytes = response.encoded_len();

    let mut fragments = vec![response.clone()];
    let mut bytes = empty_bytes;

    for event in events {
        let event_bytes = event.encoded_len();
        // Each event has a tag of one byte and its length.
        let added = 1 + prost::length_delimiter_len(event_bytes) + event_bytes;
        if bytes > empty_bytes && bytes + added >= max_bytes {
            fragments.push(response.clone());
            bytes = empty_bytes;
        }
        fragments.last_mut().expect("there is at least one fragment").events.push(event);
        bytes += added;
    }

    fragments.last_mut().expect("there is at least one fragment").fragment = false;
    fragments
}

#[cfg(test)]
mod tests {
    use balsa_proto::mvccpb;

    use super::*;

    fn response(value_bytes: &[usize]) -> wire::WatchResponse {
        let event = |bytes: &usize| {
            let kv = mvccpb::KeyValue { value: vec![0; *bytes].into(), ..Default::default() };
            mvccpb::Event { kv: Some(kv), ..Default::default() }
        };
        let events = value_bytes.iter().map(event).collect();
        wire::WatchResponse { watch_id: 7, events, ..Default::default() }
    }

    #[test]
    fn a_large_response_is_split_between_events() {
        let parts = fragments(response(&[100, 100, 500, 10, 10]), 300);
        let counts: Vec<usize> = parts.iter().map(|part| part.events.len()).collect();
        assert_eq!(counts, [2, 1, 2], "a large event has a fragment of its own");
        let marks: Vec<bool> = parts.iter().map(|part| part.fragment).collect();
        assert_eq!(marks, [true, true, false], "the last one has no mark");
        assert!(parts.iter().all(|part| part.watch_id == 7));
        assert!(parts[0].encoded_len() < 300);
    }

    #[test]
    fn a_small_response_is_not_split() {
        assert_eq!(fragments(response(&[100, 100]), 300), [response(&[100, 100])]);
        assert_eq!(fragments(response(&[500]), 300), [response(&[500])], "it has a single event");
    }
}
