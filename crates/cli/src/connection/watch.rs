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

use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use super::{Servers, request_stream};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::Settings;

/// A watch of a key or a range.
pub(crate) struct Watcher {
    servers: Servers,
    request: WatchCreateRequest,
    /// The first revision that has not been delivered yet. 0 means that the watch starts with the
    /// first change after its creation.
    next_revision: i64,
    stream: Option<(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>)>,
}

impl Watcher {
    /// Prepares a watch. It is created on a server by the first call of [`Watcher::next`].
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub(crate) fn new(
        settings: &Settings,
        request: WatchCreateRequest,
    ) -> Result<Watcher, Failure> {
        let servers = Servers::with_leader(settings)?;
        Ok(Watcher { servers, next_revision: request.start_revision, request, stream: None })
    }

    /// Waits for the next events, progress notification or cancellation (a response with `canceled`
    /// set). Waits indefinitely for a server. This method is cancel safe.
    ///
    /// # Errors
    /// The request was rejected with an error that is not retryable.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Failure> {
        loop {
            match self.receive().await {
                Ok(response) => {
                    self.servers.is_reported = false;
                    if let Some(response) = self.advance(response) {
                        return Ok(response);
                    }
                }
                Err(failure) if failure.retry == RetryPolicy::Never => return Err(failure),
                Err(failure) => {
                    self.stream = None;
                    self.servers.back_off(&failure).await;
                }
            }
        }
    }

    /// Requests a progress notification. Does nothing while disconnected.
    pub(crate) async fn request_progress(&mut self) {
        if let Some((requests, _)) = &self.stream {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // If the connection has just broken, `next` notices it.
            let _ = requests.send(WatchRequest { request_union: Some(request) }).await;
        }
    }

    /// Receives one response, opening a stream first if needed.
    async fn receive(&mut self) -> Result<WatchResponse, Failure> {
        let (_, responses) = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let deadline = Instant::now() + self.servers.settings.command_timeout;
                let connection = self.servers.connect(deadline).await?;
                let limit = connection.max_response_bytes;
                let mut client = WatchClient::new(connection).max_decoding_message_size(limit);
                let create = WatchCreateRequest {
                    start_revision: self.next_revision,
                    ..self.request.clone()
                };

                let request_union = Some(RequestUnion::CreateRequest(create));
                let (requests, queued) = request_stream(WatchRequest { request_union });
                let opened = timeout_at(deadline, client.watch(queued)).await;
                let responses = opened.map_err(|_| Failure::deadline())??.into_inner();
                self.stream.insert((requests, responses))
            }
        };

        match responses.message().await? {
            Some(response) if self.servers.needs_login(&response.cancel_reason) => Err(Failure {
                retry: RetryPolicy::All,
                ..Failure::new(ExitKind::Error, &response.cancel_reason)
            }),
            Some(response) => Ok(response),
            None => {
                let failure = Failure::new(ExitKind::Error, "the server closed the watch stream");
                Err(Failure { retry: RetryPolicy::Reads, ..failure })
            }
        }
    }

    /// Updates `next_revision`. Returns the response, unless it only confirms the creation of the
    /// watch.
    fn advance(&mut self, response: WatchResponse) -> Option<WatchResponse> {
        if response.canceled {
            return Some(response);
        }

        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
            return None;
        }

        // The header carries the store's revision, which may be later than that of the last event.
        // A response without events confirms that there were none up to that revision. A watch that
        // starts at a future revision also gets such responses for earlier revisions, and they must
        // not move its start back.
        let last_change = response.events.last().and_then(|event| event.kv.as_ref());
        let last_revision = last_change.map_or(revision, |kv| kv.mod_revision);
        self.next_revision = self.next_revision.max(last_revision + 1);
        Some(response)
    }
}

/// Why the server canceled a watch.
pub(crate) fn cancel_reason(response: &WatchResponse) -> &str {
    match response {
        WatchResponse { compact_revision: 1.., .. } => COMPACTED,
        WatchResponse { cancel_reason, .. } if !cancel_reason.is_empty() => cancel_reason,
        _ => "etcdserver: mvcc: required revision is a future revision",
    }
}

/// etcd's error for a revision that was compacted.
pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[cfg(test)]
mod tests {
    use balsa_proto::etcdserverpb::ResponseHeader;
    use balsa_proto::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::args::GlobalFlags;

    fn watcher(start_revision: i64) -> Watcher {
        let settings =
            Settings::resolve(&GlobalFlags::default()).expect("resolve default settings");
        Watcher::new(&settings, WatchCreateRequest { start_revision, ..Default::default() })
            .expect("parse default endpoint")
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
        assert!(watcher.advance(created.clone()).is_none());
        assert_eq!(watcher.next_revision, 8);
        assert!(watcher.advance(response(12, &[9, 10])).is_some());
        assert_eq!(watcher.next_revision, 11, "11 and 12 were not returned yet");
        assert!(watcher.advance(created).is_none());
        assert_eq!(watcher.next_revision, 11, "the creation on another server changes nothing");
        assert!(watcher.advance(response(20, &[])).is_some());
        assert_eq!(watcher.next_revision, 21, "nothing has changed up to 20");
    }

    #[test]
    fn a_watch_at_a_future_revision_does_not_start_earlier() {
        let mut watcher = watcher(100);
        assert!(watcher.advance(response(20, &[])).is_some());
        assert_eq!(watcher.next_revision, 100);
    }
}
