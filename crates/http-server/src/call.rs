//! One call of a client, over gRPC or HTTP, and the memory that it holds.
//!
//! ```text
//!   head arrives ──── request ────▶ served ──── response ────▶ written to the socket
//!        ├──────────────────────── pool `calls` ─────────────────────────┤
//!             ├─── pool `requests` ────┤
//!                                 ├────────── pool `responses` ──────────┤
//! ```
//!
//! The connection creates the [`Call`] and puts it into the request's extensions. A service
//! reserves memory for its response by taking a *permit* from the memory budget, and hands that
//! permit to the call. The connection attaches the permit to the bytes that it sends ([`Chunk`]),
//! so the memory stays reserved exactly as long as those bytes exist.
//!
//! A client could hold memory forever by not finishing its request or by not reading its response.
//! The server therefore aborts a call that makes no progress while other calls wait for memory; see
//! [`StallDetector`].

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Context;
use std::time::{Duration, Instant};

use balsa_memory_budget::{Accounts, Permit, SMALL_BYTES};
use balsa_panics::lock;
use bytes::{Buf, Bytes};
use futures_util::task::AtomicWaker;
use http::{Extensions, HeaderMap, Uri};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Sleep, sleep};

use crate::clients::{AtomicCount, Client, ClientConnection};
use crate::quote::MAX_QUOTED_BYTES;

/// The memory that every call reserves in addition to its headers, in bytes. It covers the call's
/// task and a small request or response.
pub(crate) const CALL_BYTES: u64 = (8 << 10) + SMALL_BYTES;
/// The memory that a long-lived call reserves in place of [`CALL_BYTES`].
const LONG_LIVED_BYTES: u64 = CALL_BYTES + (2 << 10);

/// The most bytes that may be parsed or encoded directly on a connection's thread. A larger
/// conversion would delay the other clients of that thread.
pub const BLOCKING_BYTES: u64 = 256 << 10;

/// Roughly how many times faster a message is encoded as protobuf than as JSON.
const PROTOBUF_SPEEDUP: u64 = 8;

/// Runs a function that encodes a response of `bytes` bytes.
///
/// Encoding a response that is larger than [`BLOCKING_BYTES`] would delay the other tasks of this
/// thread. On a multi-threaded runtime, those tasks are therefore moved to another thread first.
pub fn convert<T>(bytes: u64, conversion: impl FnOnce() -> T) -> T {
    if bytes > BLOCKING_BYTES && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(conversion)
    } else {
        conversion()
    }
}

/// Like [`convert`], but for encoding a message as protobuf.
///
/// Protobuf is much faster to encode than JSON, so only a larger message makes the other tasks move
/// to another thread. A typical chunk of a range response or batch of watch events is not that
/// large.
pub fn encode_protobuf<T>(bytes: usize, encoding: impl FnOnce() -> T) -> T {
    convert(bytes as u64 / PROTOBUF_SPEEDUP, encoding)
}

/// Why a call cannot continue. The service converts this error into a response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The memory budget is exhausted at the moment.
    #[error("there is no memory for the call")]
    NoMemory,
    /// The decoded request would be larger than the whole memory pool for requests.
    #[error("the request does not fit in the memory for requests")]
    NeverFits,
    /// The client has sent more than [`Call::max_buffered`] bytes that the service has not read
    /// yet.
    #[error("the request is larger than this client may send")]
    TooMuchBuffered,
    /// The client did not send a message in time, or stalled while other calls waited for memory.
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
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Stopped,
}

/// The details of a call that are logged if the call is slow.
#[derive(Debug, Default)]
pub struct CallSummary {
    /// The name of the caller, if it has one.
    pub user: String,
    /// The start and the end of the range that the request is about, such as a range of keys.
    pub subject: Option<[Bytes; 2]>,
    /// The size of the request's messages.
    pub request_bytes: u64,
    /// The size of the response's body.
    pub response_bytes: u64,
    /// How long the service has worked on the request, without the time in queues.
    pub work: Duration,
    /// How long the request has waited for memory or for its turn.
    pub queue_wait: Duration,
    /// How long the service has waited for other servers.
    pub peer_wait: Duration,
}

impl CallSummary {
    /// Sets the range that the request is about. If the request is large, the two bounds are
    /// truncated and copied, so that the summary does not keep the request's buffer alive.
    pub fn set_subject(&mut self, range: [&Bytes; 2]) {
        let is_small = self.request_bytes <= SMALL_BYTES;
        let excerpt =
            |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(MAX_QUOTED_BYTES + 1)]);
        self.subject =
            Some(range.map(|bytes| if is_small { bytes.clone() } else { excerpt(bytes) }));
    }
}

/// Receives a notification when the response to an [open request](Call::set_open_request) has been
/// sent.
pub trait CallObserver: std::fmt::Debug + Send + Sync {
    /// Reports a finished call. `took` is the time from `start` until the response headers were
    /// ready.
    fn call_ended(
        &self,
        connection: &ClientConnection,
        path: &str,
        start: Instant,
        took: Duration,
        summary: &CallSummary,
    );
}

/// One request and its response. It exists from the arrival of the request headers until the
/// response has been sent.
#[derive(Debug)]
pub struct Call {
    /// The connection on which the call arrived.
    pub connection: Arc<ClientConnection>,
    /// The client that the call acts for, from the moment that this is first needed.
    client: OnceLock<Arc<Client>>,
    /// The client of the connection's previous call. It pays for the memory that the call needs
    /// before its user is known.
    presumed: Arc<Client>,
    /// How many bytes of the request the connection may buffer before the service reads them.
    pub max_buffered: AtomicUsize,
    /// The bytes of the response that have been written to the socket.
    pub(crate) sent: AtomicCount,
    /// The total size of this call's [`Chunk`]s that have not been dropped yet.
    pub(crate) unsent: AtomicCount,
    /// Woken when a chunk is dropped.
    pub(crate) chunk_sent: AtomicWaker,
    is_long_lived: AtomicBool,
    is_json: AtomicBool,
    has_parts: AtomicBool,
    is_expensive: AtomicBool,
    /// Whether a [`BodyReader`](crate::BodyReader) has been created for the request.
    pub(crate) has_reader: AtomicBool,
    start: Instant,
    state: Mutex<CallState>,
}

#[derive(Debug, Default)]
struct CallState {
    overhead: Permit,
    request: Permit,
    /// The memory permits that will be attached to the next chunk of the response.
    response: Vec<Permit>,
    /// The path of the gRPC method. It is set from [`Call::set_open_request`] until the response is
    /// ready.
    open_request: Option<Uri>,
    /// The path of the gRPC method and the time that the call took, once the response is ready.
    served: Option<(Uri, Duration)>,
    /// Whether the call has been added to its client's requests.
    is_counted: bool,
    summary: CallSummary,
}

impl Call {
    /// Starts a call whose request headers have arrived. Returns `None` if there is no memory for
    /// it.
    pub fn begin(connection: &Arc<ClientConnection>, headers: &HeaderMap) -> Option<Arc<Call>> {
        let presumed = connection.latest_client();

        let header_bytes =
            headers.iter().map(|(name, value)| 128 + name.as_str().len() + value.len());
        let bytes = CALL_BYTES + header_bytes.sum::<usize>() as u64;
        let Some(overhead) = presumed.accounts.calls.try_acquire(bytes) else {
            presumed.traffic.requests.add(1);
            connection.clients.rejected.add(1);
            return None;
        };

        connection.open_calls.add(1);
        *lock(&connection.last_used) = tokio::time::Instant::now();

        Some(Arc::new(Call {
            connection: Arc::clone(connection),
            client: OnceLock::new(),
            presumed,
            max_buffered: usize::MAX.into(),
            sent: AtomicCount::default(),
            unsent: AtomicCount::default(),
            chunk_sent: AtomicWaker::new(),
            is_long_lived: AtomicBool::new(false),
            is_json: AtomicBool::new(false),
            has_parts: AtomicBool::new(false),
            is_expensive: AtomicBool::new(false),
            has_reader: AtomicBool::new(false),
            start: Instant::now(),
            state: Mutex::new(CallState { overhead, ..CallState::default() }),
        }))
    }

    /// Returns the call that the connection has stored in a request's extensions.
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

    /// Records that the response is a single message that is produced in several parts.
    ///
    /// The request stays in memory until the last part is produced, which may take arbitrarily
    /// long. Other requests must not wait for that memory. It is therefore charged to the `calls`
    /// pool, which rejects callers instead of making them wait.
    ///
    /// # Errors
    ///
    /// If the `calls` pool has no room for the request.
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

    /// Records that the request is too expensive to process on the connection's thread.
    pub(crate) fn set_expensive(&self) {
        self.is_expensive.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_expensive(&self) -> bool {
        self.is_expensive.load(Ordering::Relaxed)
    }

    /// Records the name of the caller. Call this before the request is read, or the call acts for
    /// the connection's certificate or address.
    pub fn set_user(&self, user: &str) {
        user.clone_into(&mut self.state().summary.user);
        self.client.get_or_init(|| self.connection.client(user));
        self.connection.has_had_user.fetch_or(!user.is_empty(), Ordering::Relaxed);
    }

    /// The client that the call acts for.
    pub fn client(&self) -> &Client {
        self.client.get_or_init(|| self.connection.client(""))
    }

    /// The accounts of [that client](Call::client).
    pub fn accounts(&self) -> &Arc<Accounts> {
        &self.client().accounts
    }

    /// The accounts for work that may come before [`Call::set_user`].
    pub fn presumed_accounts(&self) -> &Accounts {
        &self.client.get().unwrap_or(&self.presumed).accounts
    }

    /// Updates the summary that is logged if the call turns out to be slow.
    pub fn describe(&self, change: impl FnOnce(&mut CallSummary)) {
        change(&mut self.state().summary);
    }

    /// Counts this call as an *open request*, a short-lived gRPC call in flight, until
    /// [`Call::end_request`] is called.
    pub fn set_open_request(&self, method: Uri) {
        if self.state().open_request.replace(method).is_none() {
            self.connection.clients.open_requests.add(1);
        }
    }

    /// Marks the call as long-lived, which means that it may stay open indefinitely. Examples are
    /// streams and calls that wait for a lock.
    ///
    /// # Errors
    ///
    /// If the `calls` pool has no room for the extra memory that a long-lived call needs.
    pub fn set_long_lived(&self) -> Result<(), CallError> {
        if self.is_long_lived.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut state = self.state();
        state.request = self.presumed_accounts().calls.empty_permit();
        let bytes = state.overhead.amount() + LONG_LIVED_BYTES - CALL_BYTES;
        if state.overhead.try_resize(bytes) { Ok(()) } else { Err(self.reject()) }
    }

    /// Whether the call may stay open indefinitely, like a stream.
    pub fn is_long_lived(&self) -> bool {
        self.is_long_lived.load(Ordering::Relaxed)
    }

    /// Counts the call as rejected for lack of memory, and returns the error to report.
    pub fn reject(&self) -> CallError {
        self.connection.clients.rejected.add(1);
        CallError::NoMemory
    }

    /// Grows the request's memory reservation to `bytes`, and waits for the memory if necessary.
    ///
    /// A long-lived call, such as a stream, is handled differently. It keeps enough memory for its
    /// largest message until it ends, so other requests could wait forever for that memory. It
    /// therefore reserves from the `calls` pool instead of the `requests` pool, and fails if that
    /// pool is full.
    ///
    /// # Errors
    ///
    /// If the `calls` pool has no room.
    pub async fn reserve_request(&self, bytes: u64) -> Result<(), CallError> {
        let accounts = self.accounts();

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

            // Release the current permit before waiting, or two requests could deadlock by waiting
            // for each other's memory. In the meantime, the bytes already received are charged to
            // the pool for calls.
            let parked = accounts.calls.try_acquire(held / 2).ok_or_else(|| self.reject())?;
            *request = Permit::default();
            parked
        };

        let timer = QueueTimer { call: self, start: Instant::now() };
        let permit = accounts.requests.acquire(bytes).await;
        drop(timer);
        self.state().request = permit;
        Ok(())
    }

    /// Like [`Call::reserve_request`], but reserves `bytes` for the encoded request plus `extra`
    /// bytes for its decoded fields.
    ///
    /// # Errors
    ///
    /// The errors of [`Call::reserve_request`], and [`CallError::NeverFits`] if `extra` exceeds the
    /// whole `requests` pool.
    pub async fn reserve_decoded(&self, bytes: u64, extra: u64) -> Result<(), CallError> {
        if extra > SMALL_BYTES && extra > self.accounts().requests.largest() {
            return Err(CallError::NeverFits);
        }
        self.reserve_request(bytes + extra).await
    }

    /// Whether this call holds memory in the `requests` pool that another request is waiting for.
    pub(crate) fn blocks_a_request(&self) -> bool {
        let holds_some = !self.is_long_lived() && self.state().request.amount() > 0;
        holds_some && self.accounts().requests.blocks_a_request()
    }

    /// Records that the response headers are ready. Unless the call is long-lived, this releases
    /// the memory of the request.
    pub fn end_request(&self) {
        let mut state = self.state();
        if !std::mem::replace(&mut state.is_counted, true) {
            self.client().traffic.requests.add(1);
        }
        if let Some(method) = state.open_request.take() {
            self.connection.clients.open_requests.subtract(1);
            state.served = Some((method, self.start.elapsed()));
        }
        if !self.is_long_lived() {
            state.request = Permit::default();
        }
    }

    /// Keeps a response's memory permit until the next chunk of the response has been sent.
    pub fn hold(&self, permit: Permit) {
        if permit.amount() > 0 {
            self.state().response.push(permit);
        }
    }

    /// The total size of the permits that were passed to [`Call::hold`] and are not attached to a
    /// chunk yet.
    pub fn held(&self) -> u64 {
        self.state().response.iter().map(Permit::amount).sum()
    }

    /// Takes those permits back, for a response whose memory must outlast its next chunk.
    pub fn take_held(&self) -> Vec<Permit> {
        std::mem::take(&mut self.state().response)
    }

    /// Wraps the next bytes of the response in a [`Chunk`]. The chunk takes over the permits that
    /// were passed to [`Call::hold`].
    ///
    /// If the data is larger than the permits, the difference is charged to the `responses` pool.
    /// The charge is made even if it overdraws the pool, because the data is already in memory.
    ///
    /// There is one exception: if the pool is full and a short-lived call holds no permit at all,
    /// this returns `None`. Otherwise any number of such calls could overdraw the pool.
    pub fn chunk(self: &Arc<Call>, data: Bytes) -> Option<Chunk> {
        let bytes = data.len() as u64;
        let mut state = self.state();
        state.summary.response_bytes += bytes;
        let mut permits = std::mem::take(&mut state.response);
        drop(state);

        let covered: u64 = permits.iter().map(Permit::amount).sum();
        match &mut permits[..] {
            // Release the permits of a small chunk. It may stay unsent indefinitely without being
            // treated as stalled, so no other call may depend on its memory.
            _ if bytes <= SMALL_BYTES => permits.clear(),
            // The permit also covered temporary copies made during encoding, which are freed by
            // now.
            [only] if covered >= bytes => {
                only.try_resize(bytes);
            }
            _ if bytes <= covered => {}
            _ => {
                let mut rest = self.accounts().responses.empty_permit();
                if !rest.force_resize(bytes - covered) && covered == 0 && !self.is_long_lived() {
                    self.connection.clients.rejected.add(1);
                    return None;
                }
                permits.push(rest);
            }
        }

        self.unsent.add(bytes);
        self.client().traffic.sent_bytes.add(bytes);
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
            observer.call_ended(&self.connection, uri.path(), self.start, *took, &state.summary);
        }
    }
}

/// Adds its lifetime to [`CallSummary::queue_wait`], so that a wait counts even if it is cancelled.
struct QueueTimer<'a> {
    call: &'a Call,
    start: Instant,
}

impl Drop for QueueTimer<'_> {
    fn drop(&mut self) {
        self.call.state().summary.queue_wait += self.start.elapsed();
    }
}

/// A piece of a response body. The memory for the chunk and for its [`Call`] stays reserved until
/// the chunk is dropped.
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
/// How many consecutive [`STALL_PERIOD`]s a stream may be stalled, provided that other streams of
/// the same connection are making progress.
const SHARED_PERIODS: u32 = 10;

/// Detects a request or response that is not being transferred while other calls wait for its
/// memory.
///
/// A client may be arbitrarily slow while no other call is waiting for memory. Otherwise the client
/// must transfer at least 64 KiB every 3 s. A stream gets about 30 s more if its connection is busy
/// with other streams, because those streams may be using up the bandwidth.
#[derive(Debug, Default)]
pub(crate) struct StallDetector(Option<StallPeriod>);

#[derive(Debug)]
struct StallPeriod {
    timer: Pin<Box<Sleep>>,
    /// How many bytes the transfer, and its whole connection, had moved when this period began.
    moved: [u64; 2],
    /// How many periods in a row had no progress.
    stalled: u32,
}

impl StallDetector {
    /// Returns whether the transfer has stalled and must be aborted. If it has not, a timer will
    /// wake the task for the next check.
    ///
    /// Call this while the transfer is blocked. `moved` holds two running totals of bytes: the
    /// first for this transfer, and the second for its whole connection. `others_wait` returns
    /// whether other calls are waiting for the transfer's memory.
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
