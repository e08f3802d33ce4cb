//! HTTP/2 connections, directly on the `h2` library.
//!
//! Isolating clients from each other needs three things that hyper does not expose
//! (docs/adr/0018-memory.md):
//!
//! - **Receiving is separate from flow control.** A stream's frames are always taken from `h2`
//!   immediately, because `h2` closes a connection on which many small frames pile up. The client
//!   may send more only when the service has read the data. The connection's window is as large as
//!   possible, so a waiting stream never blocks other streams. The window of each stream adapts to
//!   the load ([`WindowController`]).
//! - **A stream can be reset at any time**, even while its response waits for the client's window.
//! - **Connections take turns.** In one *turn*, a connection reads a limited number of bytes and
//!   accepts a limited number of streams. Then it yields to the other connections.

use std::future::{pending, poll_fn};
use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use axum::BoxError;
use axum::body::Body;
use balsa_memory_budget::{Permit, SMALL_BYTES};
use balsa_panics::{CatchDrop, Scope, contain, lock};
use bytes::Bytes;
use futures_util::stream;
use h2::server::{Builder, Connection, SendResponse};
use h2::{FlowControl, Ping, PingPong, Reason, RecvStream, SendStream};
use http::{HeaderValue, Request, Response, header};
use http_body::Body as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use crate::call::{CALL_BYTES, Call, CallError, Chunk, StallDetector};
use crate::clients::ClientConnection;
use crate::coalesce::CoalescingStream;
use crate::frames::STREAM_CREDIT;
use crate::server::{ConnectionConfig, ConnectionHandler, Endpoint, HttpService, is_grpc};
use crate::socket::{ReadCredit, Socket};
use crate::window::{MAX_WINDOW, Registration, StreamRegistry, WindowController};

/// How many new streams a connection may accept before it yields to other tasks. A connection that
/// reads many bytes yields sooner, because streams and bytes share one budget.
pub const TURN_STREAMS: usize = 32;
const TURN_BYTES: usize = TURN_STREAMS * STREAM_CREDIT;

/// The memory that `h2` allocates for a stream. `h2` does not free it when the stream closes, so a
/// connection is charged for its peak number of concurrent streams.
const STREAM_SLOT_BYTES: u64 = 1 << 10;

/// The limit on the total size of the small DATA frames that are buffered in `h2`, in bytes.
///
/// `h2` counts each small frame as 256 bytes, and closes the connection if the sum exceeds this
/// limit. Frames from many turns of the connection can pile up if the task that consumes them is
/// delayed. The limit is therefore far above what a connection reads in one turn.
const FRAME_BUDGET_BYTES: usize = 32 << 20;

/// The maximum size of a request's headers, in bytes.
const HEADER_BYTES: u32 = 16 << 10;

/// Serves a connection until it ends.
pub(crate) async fn serve<S: HttpService>(
    handler: &ConnectionHandler<S>,
    socket: Box<Socket<impl AsyncRead + AsyncWrite + Unpin>>,
    endpoint: Endpoint<S>,
) -> Result<(), BoxError> {
    let credit = socket.credit();
    let output = CoalescingStream::new(
        socket,
        endpoint.connection.by_address.accounts.responses.empty_permit(),
    );

    // One connection can use at most half of the pool for calls. Announce a stream limit that fits
    // in that half, so that the client queues further calls instead of having them rejected.
    let pool = handler.port.pools.calls.usage().capacity;
    let streams =
        u32::try_from(pool / 2 / (CALL_BYTES + 2 * STREAM_SLOT_BYTES)).unwrap_or(u32::MAX);
    let streams = match handler.settings.concurrent_streams {
        0 => streams,
        limit => streams.min(limit),
    };

    let mut evicted = pin!(endpoint.connection.evicted.cancelled());
    let handshake = Box::pin(
        Builder::new()
            .max_concurrent_streams(streams)
            .initial_connection_window_size(MAX_WINDOW)
            .data_frame_budget(FRAME_BUDGET_BYTES)
            // Allow a client to cancel every call that the connection reads before it yields.
            .max_pending_accept_reset_streams(TURN_BYTES / 16)
            .max_header_list_size(HEADER_BYTES)
            .handshake(output.clone()),
    );

    let mut connection = tokio::select! {
        connection = handshake => connection?,
        () = &mut evicted => return Ok(()),
    };

    let mut window =
        WindowController::new(&endpoint.connection.clients, pool, handler.settings.message_bytes);
    let mut slots = endpoint.connection.by_address.accounts.calls.empty_permit();
    let pings = connection.ping_pong().expect("the pings of a new connection are not taken");
    let mut silent = pin!(until_silent(pings, &endpoint.connection, &handler.settings));

    let mut stop = pin!(handler.until_draining());
    let endpoint = Arc::new(endpoint.clone());
    let mut is_stopping = false;

    poll_fn(|context| {
        if evicted.as_mut().poll(context).is_ready() {
            close_now(&mut connection, &credit, context);
            let _ = output.poll_send(context);
            return Poll::Ready(Ok(()));
        }
        if !is_stopping && stop.as_mut().poll(context).is_ready() {
            is_stopping = true;
            connection.graceful_shutdown();
        }

        if silent.as_mut().poll(context).is_ready() {
            return Poll::Ready(Ok(()));
        }

        let streams = window.streams();
        if take_turn(&mut connection, &credit, &mut slots, streams, &endpoint, context)?.is_ready()
        {
            return Poll::Ready(Ok(()));
        }
        window.adjust(&mut connection, context);
        output.end_turn(context)?;
        Poll::Pending
    })
    .await
}

/// Closes a connection without waiting. Pending responses and a GOAWAY frame are written only if
/// the socket has room for them.
///
/// The GOAWAY frame tells the client which calls the server has not read, so that the client can
/// retry them on a new connection.
fn close_now(
    connection: &mut Connection<impl AsyncRead + AsyncWrite + Unpin, Chunk>,
    credit: &ReadCredit,
    context: &mut Context<'_>,
) {
    credit.store(0, Ordering::Relaxed);
    if connection.poll_closed(context).is_pending() {
        connection.abrupt_shutdown(Reason::NO_ERROR);
        let _ = connection.poll_closed(context);
    }
}

/// Reads and writes frames until the connection must yield, and spawns a task for each new stream.
/// `slots` reserves the memory that `h2` keeps for each stream.
fn take_turn(
    connection: &mut Connection<impl AsyncRead + AsyncWrite + Unpin, Chunk>,
    credit: &ReadCredit,
    slots: &mut Permit,
    receiving: &Arc<StreamRegistry>,
    endpoint: &Arc<Endpoint<impl HttpService>>,
    context: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>> {
    credit.store(TURN_BYTES, Ordering::Relaxed);
    let mut streams = endpoint.connection.open_calls.get();

    while let Poll::Ready(accepted) = connection.poll_accept(context) {
        let Some((request, mut respond)) = accepted.transpose()? else {
            return Poll::Ready(Ok(()));
        };
        streams += 1;

        match Call::begin(&endpoint.connection, request.headers()) {
            Some(call) => {
                let receiving = Arc::clone(receiving);
                let request = request.map(CatchDrop::new);
                let serving = serve_stream(Arc::clone(endpoint), receiving, call, request, respond);
                // Boxed, since spawning would copy this large future ten times.
                tokio::spawn(contain(Scope::Request, Box::pin(serving)));
            }
            None => {
                // The client may have reset the stream.
                let _ = respond.send_response(endpoint.reject(&request).map(drop), true);
            }
        }
    }

    // This can overdraw the pool, but only by the streams of one turn, because further calls are
    // rejected while the pool is full.
    slots.force_resize(slots.amount().max(streams * STREAM_SLOT_BYTES));

    if credit.load(Ordering::Relaxed) == 0 {
        context.waker().wake_by_ref();
    }
    Poll::Pending
}

/// Pings the client whenever the client has been silent for the keepalive interval. Returns when a
/// ping times out.
async fn until_silent(
    mut pings: PingPong,
    connection: &ClientConnection,
    settings: &ConnectionConfig,
) {
    /// How many times per keepalive interval to check whether the client has sent anything.
    const CHECKS: u32 = 4;

    let mut received = connection.received.get();
    let mut silent_checks = 0;

    while !settings.keepalive_interval.is_zero() && !settings.keepalive_timeout.is_zero() {
        sleep(settings.keepalive_interval / CHECKS).await;
        let before = std::mem::replace(&mut received, connection.received.get());
        silent_checks = if received == before { silent_checks + 1 } else { 0 };

        if silent_checks >= CHECKS {
            match timeout(settings.keepalive_timeout, pings.ping(Ping::opaque())).await {
                Ok(Ok(_)) => {
                    received = connection.received.get();
                    silent_checks = 0;
                }
                // The connection reports why it is broken.
                Ok(Err(_)) => break,
                Err(_) => return,
            }
        }
    }
    pending().await
}

async fn serve_stream(
    endpoint: Arc<Endpoint<impl HttpService>>,
    receiving: Arc<StreamRegistry>,
    call: Arc<Call>,
    request: Request<CatchDrop<RecvStream>>,
    mut respond: SendResponse<Chunk>,
) {
    let is_grpc = is_grpc(&request);
    let (head, frames) = request.into_parts();
    let (body, mut receiver) =
        poll_once(|context| BodyReceiver::start(frames, &receiving, &call, context)).await;

    let mut response = pin!(endpoint.respond(Request::from_parts(head, body), &call));

    let mut serving = pin!(async {
        let response = poll_fn(|context| match response.as_mut().poll(context) {
            Poll::Ready(Ok(response)) => Poll::Ready(Some(response)),
            Poll::Pending => respond.poll_reset(context).map(|_| None),
        });
        let (mut head, body) = response.await?.into_parts();
        call.end_request();
        if !is_grpc {
            add_http_headers(&mut head.headers, &body);
        }
        let is_empty = body.is_end_stream();
        let mut stream = respond.send_response(Response::from_parts(head, ()), is_empty).ok()?;
        if !is_empty && send_body(body, &mut stream, &call).await.is_none() {
            // gRPC clients report this as `Internal`, after which they resume their streams.
            stream.send_reset(Reason::INTERNAL_ERROR);
        }
        Some(())
    });

    poll_fn(|context| {
        if let Some(receiver) = &mut receiver {
            receiver.poll(&call, context);
        }
        serving.as_mut().poll(context)
    })
    .await;
}

async fn poll_once<T>(poll: impl FnOnce(&mut Context<'_>) -> T) -> T {
    let mut poll = Some(poll);
    poll_fn(|context| Poll::Ready(poll.take().expect("the future is ready at once")(context))).await
}

fn add_http_headers(headers: &mut http::HeaderMap, body: &Body) {
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        headers.entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert(header::DATE, date);
    }
}

/// Sends a body, and waits until it is written. Returns `None` if the stream must be reset.
async fn send_body(mut body: Body, stream: &mut SendStream<Chunk>, call: &Arc<Call>) -> Option<()> {
    loop {
        let frame = poll_fn(|context| match Pin::new(&mut body).poll_frame(context) {
            Poll::Ready(frame) => Poll::Ready(frame.transpose().ok()),
            Poll::Pending => stream.poll_reset(context).map(|_| None),
        });
        let (data, is_last) = match frame.await?.map(|frame| frame.into_data()) {
            Some(Ok(data)) => (data, body.is_end_stream()),
            Some(Err(trailers)) => {
                break stream.send_trailers(trailers.into_trailers().ok()?).ok()?;
            }
            None => (Bytes::new(), true),
        };

        stream.send_data(call.chunk(data)?, is_last).ok()?;
        if is_last {
            break;
        }

        // Apply backpressure only to streaming responses. Other responses have a single chunk,
        // which should be written together with the trailers.
        if call.is_streaming() {
            until_written(stream, call).await?;
        }
    }
    drop(body);
    until_written(stream, call).await
}

/// Waits until at most [`SMALL_BYTES`] of the response are unsent. Returns `None` if the client has
/// stalled or reset the stream.
async fn until_written(stream: &mut SendStream<Chunk>, call: &Call) -> Option<()> {
    let connection = &call.connection;
    let mut stall = StallDetector::default();

    poll_fn(|context| {
        if call.unsent.get() > SMALL_BYTES {
            call.chunk_sent.register(context.waker());
        }
        if call.unsent.get() <= SMALL_BYTES {
            return Poll::Ready(Some(()));
        }

        let others_wait = || connection.blocks_a_response();
        if stall.poll(context, [call.sent.get(), connection.sent.get()], others_wait) {
            connection.clients.stalled.add(1);
            return Poll::Ready(None);
        }
        stream.poll_reset(context).map(|_| None)
    })
    .await
}

/// Takes the frames of a request from `h2` as they arrive, and queues their bytes for the service.
struct BodyReceiver {
    frames: CatchDrop<RecvStream>,
    queue: Arc<Mutex<BodyQueue>>,
    has_ended: bool,
    registration: Registration,
}

#[derive(Default)]
struct BodyQueue {
    data: Vec<u8>,
    memory: Permit,
    /// How many bytes have arrived in total.
    received: u64,
    /// Whether the request body ended normally or with an error. It is `None` until the body ends.
    end: Option<Result<(), CallError>>,
    reader: Option<Waker>,
}

/// Request bytes that have been passed to the service.
///
/// The client may send more data only after this chunk is dropped, which releases its flow-control
/// capacity. While the service is not reading a request, at most one window of data is therefore
/// buffered.
struct RequestChunk {
    data: Vec<u8>,
    window: FlowControl,
    _memory: Permit,
}

impl AsRef<[u8]> for RequestChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for RequestChunk {
    fn drop(&mut self) {
        // Skip this while unwinding, because a second panic inside `h2` would abort the process.
        if !std::thread::panicking() {
            // This fails only if the stream is closed.
            let _ = self.window.release_capacity(self.data.len());
        }
    }
}

impl BodyReceiver {
    /// Returns the request body for the service, and a receiver that the caller must poll to fill
    /// that body. No receiver is returned if the request has already arrived completely, as most
    /// small requests have.
    fn start(
        mut frames: CatchDrop<RecvStream>,
        receiving: &Arc<StreamRegistry>,
        call: &Call,
        context: &mut Context<'_>,
    ) -> (Body, Option<BodyReceiver>) {
        let first = frames.poll_data(context);
        let first = match first {
            Poll::Ready(None) => return (Body::empty(), None),
            Poll::Ready(Some(Ok(data)))
                if frames.is_end_stream() && data.len() as u64 <= SMALL_BYTES =>
            {
                let _ = frames.flow_control().release_capacity(data.len());
                return (data.into(), None);
            }
            first => first,
        };

        let queue = Arc::<Mutex<BodyQueue>>::default();
        if let Poll::Ready(first) = first {
            lock(&queue).push(first, call);
        }
        let window = frames.flow_control().clone();
        let registration = receiving.register(window.clone());
        let receiver =
            BodyReceiver { frames, queue: Arc::clone(&queue), has_ended: false, registration };

        let body = stream::poll_fn(move |context| {
            let mut queue = lock(&queue);
            if queue.data.is_empty() {
                queue.reader = Some(context.waker().clone());
                let end = ready!(queue.end.clone().map_or(Poll::Pending, Poll::Ready));
                return Poll::Ready(end.err().map(Err));
            }

            let data = take(&mut queue.data);
            let _memory = take(&mut queue.memory);
            Poll::Ready(Some(Ok(Bytes::from_owner(RequestChunk {
                data,
                window: window.clone(),
                _memory,
            }))))
        });

        (Body::from_stream(body), Some(receiver))
    }

    fn poll(&mut self, call: &Call, context: &mut Context<'_>) {
        let mut queue = lock(&self.queue);
        let mut has_more = false;

        while !self.has_ended
            && let Poll::Ready(frame) = self.frames.poll_data(context)
        {
            self.has_ended = !matches!(frame, Some(Ok(_)));
            queue.push(frame, call);
            has_more = true;
        }

        if self.has_ended && has_more {
            // Nobody reads trailers, and `h2` would keep them until the stream ends.
            let _ = self.frames.poll_trailers(context);
        }
        self.registration.update(call, queue.received);

        // The reader is usually this same task, which polls the body next and needs no wakeup.
        let reader = queue.reader.take_if(|reader| has_more && !reader.will_wake(context.waker()));
        drop(queue);
        reader.into_iter().for_each(Waker::wake);
    }
}

impl BodyQueue {
    fn push(&mut self, frame: Option<Result<Bytes, h2::Error>>, call: &Call) {
        let end = match frame {
            _ if self.end.is_some() => return,
            None => Ok(()),
            Some(Err(_)) => Err(CallError::Reset),
            Some(Ok(data)) => {
                self.received += data.len() as u64;

                // Grow by a quarter instead of doubling, because the whole capacity is charged to
                // the budget.
                if data.len() > self.data.capacity() - self.data.len() {
                    self.data.reserve_exact(data.len().max(self.data.len() / 4));
                }
                self.data.extend_from_slice(&data);
                let bytes = self.data.capacity() as u64;

                if bytes > SMALL_BYTES && self.memory.amount() == 0 {
                    self.memory = call.presumed_accounts().calls.empty_permit();
                }

                if self.data.len() > call.max_buffered.load(Ordering::Relaxed) {
                    Err(CallError::TooMuchBuffered)
                } else if bytes > SMALL_BYTES && !self.memory.try_resize(bytes) {
                    Err(call.reject())
                } else {
                    return;
                }
            }
        };

        if end.is_err() {
            self.data = Vec::new();
            self.memory = Permit::default();
        }
        self.end = Some(end);
    }
}
