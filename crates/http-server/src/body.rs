//! Reads the body of a request within its time limits.

use std::error::Error as _;
use std::future::poll_fn;
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::Fuse;
use tokio::time::{Sleep, sleep};

use crate::call::{Call, CallError, StallDetector};
use crate::offload::let_others_run;

/// A call yields to other tasks after it has processed this many bytes of messages. Each message
/// counts as its length plus [`MESSAGE_COST_BYTES`].
const TURN_BYTES: usize = 32 << 10;
const MESSAGE_COST_BYTES: usize = 32;

/// Reads the body of a request, and fails if the client sends a message too slowly.
#[derive(Debug)]
pub struct BodyReader {
    /// The call that the request belongs to.
    pub call: Arc<Call>,
    body: Fuse<BodyDataStream>,
    timeout: Duration,
    received: u64,
    /// Whether the body comes from the client. A further reader of the same call reads a conversion
    /// of that body, which is no traffic.
    is_original: bool,
    /// The deadline and the stall detector for the current message. Both start when the reader
    /// first has to wait for that message.
    limits: Option<(Pin<Box<Sleep>>, StallDetector)>,
    has_restarted: bool,
    /// The bytes processed since the reader last yielded; see [`TURN_BYTES`].
    turn_bytes: usize,
}

impl BodyReader {
    /// Creates a reader. `timeout` is how long the client may take to send one message.
    pub fn new(body: Body, call: Arc<Call>, timeout: Duration) -> BodyReader {
        BodyReader {
            is_original: !call.has_reader.swap(true, Ordering::Relaxed),
            call,
            body: body.into_data_stream().fuse(),
            timeout,
            received: 0,
            limits: None,
            has_restarted: false,
            turn_bytes: 0,
        }
    }

    /// Restarts the time limits. Call this before reading the next message. Also call it after the
    /// server has made the client wait, so that the wait does not count against the client.
    ///
    /// A long-lived call, such as a stream, can restart its limits any number of times. Any other
    /// call has only one message, so it can restart them only once.
    pub fn restart(&mut self) {
        if self.call.is_long_lived() || !std::mem::replace(&mut self.has_restarted, true) {
            self.limits = None;
        }
    }

    /// Yields to other tasks if this call has processed enough bytes. Call it before processing
    /// each message.
    ///
    /// A client can fill its whole flow-control window with tiny messages. Without yielding, the
    /// task would process all of them before any other task runs.
    pub async fn take_turns(&mut self, message_bytes: usize) {
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            let_others_run().await;
        }
        self.turn_bytes += MESSAGE_COST_BYTES + message_bytes;
    }

    /// Returns the next bytes of the body, or `None` at its end.
    ///
    /// `has_begun` says whether a part of the current message has already arrived. A long-lived
    /// call may be idle between messages, so its time limits apply only if `has_begun` is true.
    ///
    /// # Errors
    ///
    /// If the client is too slow, or the body has failed.
    pub async fn next(&mut self, has_begun: bool) -> Result<Option<Bytes>, CallError> {
        poll_fn(|context| {
            let BodyReader { call, body, timeout, received, is_original, limits, .. } = self;
            if let Poll::Ready(data) = body.poll_next_unpin(context) {
                let data = data.transpose().map_err(body_error)?;
                let bytes = data.as_ref().map_or(0, Bytes::len) as u64;
                *received += bytes;
                if *is_original {
                    call.client().traffic.received_bytes.add(bytes);
                }
                return Poll::Ready(Ok(data));
            }

            if has_begun || !call.is_long_lived() {
                let new = || (Box::pin(sleep(*timeout)), StallDetector::default());
                let (deadline, stall) = limits.get_or_insert_with(new);
                let moved = [*received, call.connection.received.get()];
                let is_stalled = stall.poll(context, moved, || call.blocks_a_request());
                call.connection.clients.stalled.add(is_stalled.into());
                if is_stalled || deadline.as_mut().poll(context).is_ready() {
                    return Poll::Ready(Err(CallError::SentTooSlowly));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Converts a body's error to a [`CallError`]. If the error was caused by a `CallError`, returns
/// that cause.
fn body_error(error: axum::Error) -> CallError {
    // Each body that wraps another one also wraps its error.
    let mut causes = successors(error.source(), |cause| (*cause).source());
    let own = causes.find_map(|cause| cause.downcast_ref::<CallError>()).cloned();
    own.unwrap_or_else(|| CallError::Body(error.into_inner().into()))
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http::HeaderMap;

    use super::*;
    use crate::clients::ClientRegistry;

    #[tokio::test]
    async fn a_body_fails_with_the_error_of_its_connection() {
        let pools = crate::test_pools();
        let connection = Arc::new(ClientRegistry::default()).open(None, &pools, None);
        let call = Call::begin(&connection, &HeaderMap::new()).expect("there is room for a call");

        let body = Body::from_stream(stream::iter([Err::<Bytes, _>(CallError::TooMuchBuffered)]));
        let read = BodyReader::new(body, call, Duration::from_secs(1)).next(false).await;
        assert!(matches!(read, Err(CallError::TooMuchBuffered)), "{read:?}");
    }
}
