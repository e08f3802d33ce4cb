//! A watch that outlives its connection.
//!
//! After each response, the watch knows the first revision whose changes it has not returned. When
//! the connection breaks, or the server has lost its leader, it begins there on another server. So
//! no change is lost and none comes twice:
//!
//! ```text
//!   server 1   created at 7    8 9    10 ✗
//!   server 2                             from 11:  11 12 …
//! ```

use etcd_client::proto::PbWatchResponse;
use etcd_client::{WatchOptions, WatchStream};
use tokio::time::{Instant, timeout_at};

use super::Servers;
use crate::failure::{Exit, Failure, Retry};
use crate::settings::Settings;

/// A watch of a key or a range.
pub struct Watcher {
    servers: Servers,
    key: Vec<u8>,
    options: WatchOptions,
    /// The first revision whose changes were not returned yet. 0 means the one after the creation
    /// of the watch.
    next_revision: i64,
    stream: Option<WatchStream>,
}

impl Watcher {
    /// Prepares a watch that begins with the changes of `revision`, or with those after its
    /// creation if that is 0. `options` must not have a revision.
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub fn new(
        settings: &Settings,
        key: Vec<u8>,
        options: WatchOptions,
        revision: i64,
    ) -> Result<Watcher, Failure> {
        let servers = Servers::with_leader(settings)?;
        Ok(Watcher { servers, key, options, next_revision: revision, stream: None })
    }

    /// Waits for the next changes, for a notification about the progress, or for the end of the
    /// watch, which is the response with `canceled`. Waits for a server as long as necessary.
    /// Nothing is lost if this future is dropped.
    ///
    /// # Errors
    /// A server rejects the request, and another one would reject it too.
    pub async fn next(&mut self) -> Result<PbWatchResponse, Failure> {
        loop {
            match self.receive().await {
                Ok(response) => {
                    self.servers.is_reported = false;
                    if let Some(response) = self.advance(response) {
                        return Ok(response);
                    }
                }
                Err(failure) if failure.retry == Retry::Never => return Err(failure),
                Err(failure) => {
                    self.stream = None;
                    self.servers.wait(&failure).await;
                }
            }
        }
    }

    /// Asks the server for a notification about the progress. Does nothing without a connection.
    pub async fn request_progress(&mut self) {
        if let Some(stream) = &mut self.stream {
            // If the connection has just broken, `next` notices it.
            let _ = stream.request_progress().await;
        }
    }

    /// Receives one response, from a new stream if there is none.
    async fn receive(&mut self) -> Result<PbWatchResponse, Failure> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let deadline = Instant::now() + self.servers.settings.command_timeout;
                let connection = self.servers.connect(deadline).await?;
                let options = self.options.clone().with_start_revision(self.next_revision);
                let mut client = connection
                    .client
                    .watch_client()
                    .max_decoding_message_size(connection.limits.response);
                let created = timeout_at(deadline, client.watch(self.key.clone(), Some(options)));
                let created = created.await.map_err(|_| Failure::deadline())?;
                self.stream.insert(created?)
            }
        };
        match stream.message().await? {
            Some(response) if self.servers.needs_login(response.cancel_reason()) => Err(Failure {
                retry: Retry::All,
                ..Failure::new(Exit::Error, response.cancel_reason())
            }),
            Some(response) => Ok(response.0),
            None => {
                let failure = Failure::new(Exit::Error, "the server has ended the watch");
                Err(Failure { retry: Retry::Reads, ..failure })
            }
        }
    }

    /// Updates `next_revision`. Returns the response, unless it only confirms the creation of the
    /// watch.
    fn advance(&mut self, response: PbWatchResponse) -> Option<PbWatchResponse> {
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
        // The header has the revision of the store, which may be later than that of the last
        // change. Without changes, it says that there was none up to this revision. A watch that
        // begins in the future gets such responses for earlier revisions too. They must not make it
        // begin earlier.
        let last_change = response.events.last().and_then(|event| event.kv.as_ref());
        let last_revision = last_change.map_or(revision, |kv| kv.mod_revision);
        self.next_revision = self.next_revision.max(last_revision + 1);
        Some(response)
    }
}

/// Why the server has ended a watch.
pub fn cancel_reason(response: &PbWatchResponse) -> &str {
    match response {
        PbWatchResponse { compact_revision: 1.., .. } => COMPACTED,
        PbWatchResponse { cancel_reason, .. } if !cancel_reason.is_empty() => cancel_reason,
        _ => "etcdserver: mvcc: required revision is a future revision",
    }
}

/// etcd's error for a revision that was compacted.
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[cfg(test)]
mod tests {
    use etcd_client::proto::{PbEvent, PbKeyValue, PbResponseHeader};

    use super::*;
    use crate::args::Globals;

    fn watcher(revision: i64) -> Watcher {
        let settings = Settings::resolve(&Globals::default()).expect("the defaults");
        Watcher::new(&settings, b"key".to_vec(), WatchOptions::new(), revision)
            .expect("the endpoint is an address")
    }

    fn response(revision: i64, changes: &[i64]) -> PbWatchResponse {
        let event = |revision: &i64| PbEvent {
            kv: Some(PbKeyValue { mod_revision: *revision, ..PbKeyValue::default() }),
            ..PbEvent::default()
        };
        PbWatchResponse {
            header: Some(PbResponseHeader { revision, ..PbResponseHeader::default() }),
            events: changes.iter().map(event).collect(),
            ..PbWatchResponse::default()
        }
    }

    #[test]
    fn a_watch_continues_after_the_last_change() {
        let mut watcher = watcher(0);
        let created = PbWatchResponse { created: true, ..response(7, &[]) };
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
    fn a_watch_of_the_future_does_not_begin_earlier() {
        let mut watcher = watcher(100);
        assert!(watcher.advance(response(20, &[])).is_some());
        assert_eq!(watcher.next_revision, 100);
    }
}
