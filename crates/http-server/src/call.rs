//! One call of a client, over gRPC or HTTP, and the memory that it holds.
//!
//! ```text
//!   head arrives ──── request ────▶ served ──── response ────▶ written to the socket
//!        ├──────────────────────── pool `calls` ─────────────────────────┤
//!             ├─── pool `requests` ────┤
//!                                 ├────────── pool `responses` ──────────┤
//! ```
//!
//! The connection creates the [`Call`] and puts it into the request's extensions. The service that
//! builds a response leaves its permit with the call, and the connection attaches the permit to the
//! bytes that it sends ([`Chunk`]). So a permit lives exactly as long as those bytes.
//!
//! A client could hold these permits forever by not sending or not reading. So a call that makes no
//! progress while others wait is ended; see [`StallDetector`].

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Context;
use std::time::{Duration, Instant};

use balsa_memory_budget::{Permit, SMALL_BYTES};
use balsa_panics::lock;
use bytes::{Buf, Bytes};
use futures_util::task::AtomicWaker;
use http::{Extensions, HeaderMap, Uri};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Sleep, sleep};

use crate::clients::{AtomicCount, ClientConnection};
use crate::quote::MAX_QUOTED_BYTES;

/// The memory of a call apart from its headers, in bytes: its task, and a small request or
/// response.
pub(crate) const CALL_BYTES: u64 = (8 << 10) + SMALL_BYTES;
/// The same for a call that stays open.
const LONG_LIVED_BYTES: u64 = CALL_BYTES + (2 << 10);

/// Converting more than this many bytes must not block the other clients of a thread.
pub const BLOCKING_BYTES: u64 = 256 << 10;

/// Roughly how many bytes are encoded as protobuf in the time that one takes as JSON.
const PROTOBUF_SPEEDUP: u64 = 8;

/// Runs a conversion of a response of this many bytes. For a large one, other tasks first move to
/// another thread, if the runtime can do that.
pub fn convert<T>(bytes: u64, conversion: impl FnOnce() -> T) -> T {
    if bytes > BLOCKING_BYTES && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(conversion)
    } else {
        conversion()
    }
}

/// Like [`convert`], for encoding a message of this many bytes as protobuf. That is much faster
/// than JSON, so a part of a list or a batch of events needs no thread switch.
pub fn encode_protobuf<T>(bytes: usize, encoding: impl FnOnce() -> T) -> T {
    convert(bytes as u64 / PROTOBUF_SPEEDUP, encoding)
}

/// Why a call cannot go on. The service turns it into a response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The budget has no room at the moment.
    #[error("there is no memory for the call")]
    NoMemory,
    /// The decoded request would be larger than its whole pool.
    #[error("the request does not fit in the memory for requests")]
    NeverFits,
    /// More than [`Call::max_buffered`] bytes have arrived before they were read.
    #[error("the request is larger than this client may send")]
    TooMuchBuffered,
    /// The client has not sent a message in time, or has stalled while others waited.
    #[error("timed out receiving the request")]
    SentTooSlowly,
    /// The client has reset the stream.
    #[error("the client has reset the stream")]
    Reset,
    /// The body has failed for another reason, such as a broken HTTP/1 connection.
    #[error(transparent)]
    Body(Arc<dyn std::error::Error + Send + Sync>),
    /// Offloaded work has panicked, with this message.
    #[error("{0}")]
    Panicked(String),
    /// The server stops.
    #[error("the server stops")]
    Stopped,
}

/// What is known about a call, for a log of slow ones.
#[derive(Debug, Default)]
pub struct CallSummary {
    /// The name of the caller, if it has one.
    pub user: String,
    /// What the request is about, as the start and the end of a range.
    pub subject: Option<[Bytes; 2]>,
    /// The size of the request's messages.
    pub request_bytes: u64,
    /// The size of the response's body.
    pub response_bytes: u64,
    /// How long the service has worked on the request, without the time in queues.
    pub work: Duration,
}

impl CallSummary {
    /// Records the subject, without keeping a large request in memory.
    pub fn set_subject(&mut self, range: [&Bytes; 2]) {
        let is_small = self.request_bytes <= SMALL_BYTES;
        let excerpt =
            |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(MAX_QUOTED_BYTES + 1)]);
        self.subject =
            Some(range.map(|bytes| if is_small { bytes.clone() } else { excerpt(bytes) }));
    }
}

/// Learns of each [open request](Call::set_open_request) once its response has been sent.
pub trait CallObserver: std::fmt::Debug + Send + Sync {
    /// `took` is the time until the head of the response was ready.
    fn call_ended(
        &self,
        connection: &ClientConnection,
        path: &str,
        took: Duration,
        summary: &CallSummary,
    );
}

/// A call, from its head until its response is sent.
#[derive(Debug)]
pub struct Call {
    /// The connection on which it has arrived.
    pub connection: Arc<ClientConnection>,
    /// How many bytes of the request the connection may buffer before they are read.
    pub max_buffered: AtomicUsize,
    /// The bytes of the response that have been written to the socket.
    pub(crate) sent: AtomicCount,
    /// The bytes of the [`Chunk`]s that exist.
    pub(crate) unsent: AtomicCount,
    /// Woken when a chunk is dropped.
    pub(crate) chunk_sent: AtomicWaker,
    is_long_lived: AtomicBool,
    is_json: AtomicBool,
    has_parts: AtomicBool,
    is_expensive: AtomicBool,
    start: Instant,
    state: Mutex<CallState>,
}

#[derive(Debug, Default)]
struct CallState {
    overhead: Permit,
    request: Permit,
    /// The permits for the next chunk.
    response: Vec<Permit>,
    /// The path of the gRPC method, while the call counts as an open request.
    open_request: Option<Uri>,
    /// The same once the response is ready, and how long that took.
    served: Option<(Uri, Duration)>,
    summary: CallSummary,
}

impl Call {
    /// Admits a call whose head has arrived. Returns `None` if there is no memory for it.
    pub fn begin(connection: &Arc<ClientConnection>, headers: &HeaderMap) -> Option<Arc<Call>> {
        connection.requests.add(1);

        let header_bytes =
            headers.iter().map(|(name, value)| 128 + name.as_str().len() + value.len());
        let bytes = CALL_BYTES + header_bytes.sum::<usize>() as u64;
        let Some(overhead) = connection.accounts.calls.try_acquire(bytes) else {
            connection.clients.rejected.add(1);
            return None;
        };

        connection.open_calls.add(1);
        *lock(&connection.last_used) = tokio::time::Instant::now();

        Some(Arc::new(Call {
            connection: Arc::clone(connection),
            max_buffered: usize::MAX.into(),
            sent: AtomicCount::default(),
            unsent: AtomicCount::default(),
            chunk_sent: AtomicWaker::new(),
            is_long_lived: AtomicBool::new(false),
            is_json: AtomicBool::new(false),
            has_parts: AtomicBool::new(false),
            is_expensive: AtomicBool::new(false),
            start: Instant::now(),
            state: Mutex::new(CallState { overhead, ..CallState::default() }),
        }))
    }

    /// The call of a request.
    pub fn from_extensions(extensions: &Extensions) -> &Arc<Call> {
        extensions.get().expect("the connection adds the call to each request")
    }

    /// Records that the response will be converted to JSON.
    pub fn set_json(&self) {
        self.is_json.store(true, Ordering::Relaxed);
    }

    /// Whether the response will be converted to JSON.
    pub fn is_json(&self) -> bool {
        self.is_json.load(Ordering::Relaxed)
    }

    /// Records that the one message of the response is produced in parts. The request is needed
    /// until the last part, which may be any time, so its memory moves to the pool for calls.
    ///
    /// # Errors
    ///
    /// If that pool has no room.
    pub fn set_has_parts(&self) -> Result<(), CallError> {
        self.has_parts.store(true, Ordering::Relaxed);
        let mut state = self.state();
        let bytes = state.overhead.amount() + state.request.amount();
        if state.overhead.try_resize(bytes) { Ok(()) } else { Err(self.reject()) }
    }

    /// Whether each chunk of the response must be sent before the next one is produced.
    pub(crate) fn is_streaming(&self) -> bool {
        self.is_long_lived() || self.has_parts.load(Ordering::Relaxed)
    }

    /// Records that the request is too expensive for the thread of its connection.
    pub(crate) fn set_expensive(&self) {
        self.is_expensive.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_expensive(&self) -> bool {
        self.is_expensive.load(Ordering::Relaxed)
    }

    /// Records the name of the caller.
    pub fn set_user(&self, user: &str) {
        user.clone_into(&mut self.state().summary.user);
        user.clone_into(&mut lock(&self.connection.user));
        self.connection.has_had_user.fetch_or(!user.is_empty(), Ordering::Relaxed);
    }

    /// Adds to what is logged if the call turns out to be slow.
    pub fn describe(&self, change: impl FnOnce(&mut CallSummary)) {
        change(&mut self.state().summary);
    }

    /// Counts this as a short call of a gRPC method, until [`Call::end_request`].
    pub fn set_open_request(&self, method: Uri) {
        if self.state().open_request.replace(method).is_none() {
            self.connection.clients.open_requests.add(1);
        }
    }

    /// Marks a call that may stay open for any time: a stream, or one that waits for a lock.
    ///
    /// # Errors
    ///
    /// If there is no memory for it.
    pub fn set_long_lived(&self) -> Result<(), CallError> {
        if self.is_long_lived.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut state = self.state();
        state.request = self.connection.accounts.calls.empty_permit();
        let bytes = state.overhead.amount() + LONG_LIVED_BYTES - CALL_BYTES;
        if state.overhead.try_resize(bytes) { Ok(()) } else { Err(self.reject()) }
    }

    /// Whether the call may stay open for any time.
    pub fn is_long_lived(&self) -> bool {
        self.is_long_lived.load(Ordering::Relaxed)
    }

    /// Counts a rejection for lack of memory, and returns its error.
    pub fn reject(&self) -> CallError {
        self.connection.clients.rejected.add(1);
        CallError::NoMemory
    }

    /// Waits until the request may take this many bytes in total.
    ///
    /// A long-lived call never returns its permit, so others must not wait for it. It takes the
    /// memory for its largest message from the pool for calls instead.
    ///
    /// # Errors
    ///
    /// If the pool for calls has no room.
    pub async fn reserve_request(&self, bytes: u64) -> Result<(), CallError> {
        let accounts = &self.connection.accounts;

        let _parked = {
            let request = &mut self.state().request;
            let held = request.amount();

            if bytes <= held.max(SMALL_BYTES) {
                return Ok(());
            }
            if self.is_long_lived() {
                return if request.try_resize(bytes) { Ok(()) } else { Err(self.reject()) };
            }

            if held > 0 && (held >= accounts.requests.largest() || request.try_resize(bytes)) {
                return Ok(());
            }

            // Two requests that wait while holding a permit could wait for each other. So what has
            // been received counts as queued in the meantime.
            let parked = accounts.calls.try_acquire(held / 2).ok_or_else(|| self.reject())?;
            *request = Permit::default();
            parked
        };

        let permit = accounts.requests.acquire(bytes).await;
        self.state().request = permit;
        Ok(())
    }

    /// Like [`Call::reserve_request`], for a request of `bytes` that takes `extra` more once its
    /// many fields are decoded.
    ///
    /// # Errors
    ///
    /// Also if that can never fit.
    pub async fn reserve_decoded(&self, bytes: u64, extra: u64) -> Result<(), CallError> {
        if extra > SMALL_BYTES && extra > self.connection.accounts.requests.largest() {
            return Err(CallError::NeverFits);
        }
        self.reserve_request(bytes + extra).await
    }

    /// Whether this call holds memory for its request that another request waits for.
    pub(crate) fn blocks_a_request(&self) -> bool {
        let holds_some = !self.is_long_lived() && self.state().request.amount() > 0;
        holds_some && self.connection.accounts.requests.blocks_a_request()
    }

    /// Records that the request is served, and the head of the response is ready.
    pub fn end_request(&self) {
        let mut state = self.state();
        if let Some(method) = state.open_request.take() {
            self.connection.clients.open_requests.subtract(1);
            state.served = Some((method, self.start.elapsed()));
        }
        if !self.is_long_lived() {
            state.request = Permit::default();
        }
    }

    /// Keeps the permit of a response until the next chunk is sent.
    pub fn hold(&self, permit: Permit) {
        if permit.amount() > 0 {
            self.state().response.push(permit);
        }
    }

    /// The size of the permits that wait for the next chunk.
    pub fn held(&self) -> u64 {
        self.state().response.iter().map(Permit::amount).sum()
    }

    /// Attaches permits to the next bytes of the response. Bytes that nobody has reserved overdraw
    /// the budget, since they exist already. Returns `None` if that happens to a short call while
    /// there is no room: any number of those could follow.
    pub fn chunk(self: &Arc<Call>, data: Bytes) -> Option<Chunk> {
        let bytes = data.len() as u64;
        let mut state = self.state();
        state.summary.response_bytes += bytes;
        let mut permits = std::mem::take(&mut state.response);
        drop(state);

        let covered: u64 = permits.iter().map(Permit::amount).sum();
        match &mut permits[..] {
            // Small chunks may stay unsent for any time, so they must not hold up a pool.
            _ if bytes <= SMALL_BYTES => permits.clear(),
            // The other copies are gone.
            [only] if covered >= bytes => {
                only.try_resize(bytes);
            }
            _ if bytes <= covered => {}
            _ => {
                let mut rest = self.connection.accounts.responses.empty_permit();
                if !rest.force_resize(bytes - covered) && covered == 0 && !self.is_long_lived() {
                    self.connection.clients.rejected.add(1);
                    return None;
                }
                permits.push(rest);
            }
        }

        self.unsent.add(bytes);
        self.connection.clients.unsent_bytes.add(bytes);
        Some(Chunk { data, bytes, call: Arc::clone(self), _permits: permits })
    }

    fn state(&self) -> MutexGuard<'_, CallState> {
        lock(&self.state)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end_request();
        self.connection.open_calls.subtract(1);
        let state = self.state();
        if let (Some((uri, took)), Some(observer)) = (&state.served, &self.connection.observer) {
            observer.call_ended(&self.connection, uri.path(), *took, &state.summary);
        }
    }
}

/// Bytes of a response, with the permits for them and for their call.
#[derive(Debug)]
pub struct Chunk {
    data: Bytes,
    bytes: u64,
    call: Arc<Call>,
    _permits: Vec<Permit>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
        self.call.sent.add(count as u64);
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.call.unsent.subtract(self.bytes);
        self.call.connection.clients.unsent_bytes.subtract(self.bytes);
        self.call.chunk_sent.wake();
    }
}

/// A transfer that moves fewer than [`MIN_PROGRESS_BYTES`] in this time is stalled.
const STALL_PERIOD: Duration = Duration::from_secs(3);
const MIN_PROGRESS_BYTES: u64 = 64 << 10;
/// A stream may get nothing for this many periods while its connection is busy with other streams.
const SHARED_PERIODS: u32 = 10;

/// Detects a transfer that makes no progress while others wait for its memory. While nobody waits,
/// a client may be as slow as it likes.
#[derive(Debug, Default)]
pub(crate) struct StallDetector(Option<StallPeriod>);

#[derive(Debug)]
struct StallPeriod {
    timer: Pin<Box<Sleep>>,
    /// The bytes moved by the transfer and by its connection when the period began.
    moved: [u64; 2],
    /// How many periods in a row had no progress.
    stalled: u32,
}

impl StallDetector {
    /// Call this while the transfer is blocked, with the bytes that it and its whole connection
    /// have moved so far. Returns whether to end it; otherwise the task is woken for the next
    /// check.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
        moved: [u64; 2],
        others_wait: impl Fn() -> bool,
    ) -> bool {
        let new = || StallPeriod { timer: Box::pin(sleep(STALL_PERIOD)), moved, stalled: 0 };
        let period = self.0.get_or_insert_with(new);

        while period.timer.as_mut().poll(context).is_ready() {
            let [moves, connection_moves] =
                [0, 1].map(|of| moved[of] - period.moved[of] >= MIN_PROGRESS_BYTES);
            let stalled = if moves { 0 } else { period.stalled.saturating_add(1) };
            if stalled > u32::from(connection_moves) * SHARED_PERIODS && others_wait() {
                return true;
            }
            *period = StallPeriod { stalled, ..new() };
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    /// After how many periods a transfer is ended, if it and its connection move this much in each.
    async fn ended_after(rates: [u64; 2], others_wait: bool) -> Option<u64> {
        let mut stall = StallDetector::default();
        for period in 0..100 {
            let moved = rates.map(|rate| rate * period);
            if poll_fn(|context| Poll::Ready(stall.poll(context, moved, || others_wait))).await {
                return Some(period);
            }
            sleep(STALL_PERIOD).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_transfer_that_others_wait_for_is_ended() {
        let enough = MIN_PROGRESS_BYTES;
        assert_eq!(ended_after([0, 0], false).await, None);
        assert_eq!(ended_after([enough, enough], true).await, None);
        assert_eq!(ended_after([enough - 1, enough - 1], true).await, Some(1));
        assert_eq!(ended_after([0, enough], true).await, Some(11));
    }
}
