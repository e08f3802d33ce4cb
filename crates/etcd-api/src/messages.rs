//! Reads and writes the messages of gRPC calls.
//!
//! Requests are read within the memory budget and the time limits. Response streams are encoded
//! without keeping a buffer between messages.
//!
//! Compressed requests are decompressed here and not by tonic, so that every limit applies to their
//! decompressed size. Responses are never compressed; gRPC does not require it.

use std::io::{ErrorKind, Read as _};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use balsa_http_server::offload::{self, let_others_run};
use balsa_http_server::{BLOCKING_BYTES, BodyReader, Call, encode_protobuf};
use balsa_kv_service::server::SMALL_BYTES;
use balsa_kv_statemachine::MAX_TXN_DEPTH;
use balsa_panics::lock;
use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use futures_util::{Stream, StreamExt as _, stream};
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

use crate::chunks::Chunks;
use crate::metrics::ClientBytes;
use crate::status;

/// The size of the prefix of a gRPC message: a compression flag and the message's length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The flag of a compressed message.
const COMPRESSED: u8 = 1;

/// Roughly how many times more CPU time it takes to decompress a byte than to copy it.
const GZIP_COST: u64 = 8;

/// The largest compression ratio at which a message is still processed on the connection's thread.
///
/// With a higher ratio, a client could cause much work by sending few bytes. For example, a message
/// of 1 KiB that decompresses to more than 4 KiB is processed on a blocking thread.
const MAX_CHEAP_EXPANSION: usize = 4;

/// The memory that one comparison or operation of a transaction takes after decoding, in bytes. On
/// the wire, the same item may take as little as two bytes.
pub(crate) const STEP_BYTES: u64 = 384;

/// A message with more fields than this is processed on a blocking thread. Each operation of a
/// transaction counts as two fields.
const MAX_CHEAP_FIELDS: usize = 1400;

/// Protobuf field numbers: `NESTED` is the nested transaction in a `RequestOp`, and `COMPARE` is
/// the list of comparisons in a `TxnRequest`.
const NESTED: u32 = 4;
const COMPARE: u32 = 1;

/// The maximum size of a batch of small stream messages that are sent together.
const BATCH_BYTES: usize = 32 << 10;

/// Passes the gRPC messages of a request to the service one at a time. Each message waits until
/// memory has been reserved for it.
pub(crate) struct RequestReader {
    pub incoming: BodyReader,
    /// The bytes that have been received but not yet passed to the service.
    pub buffer: Bytes,
    /// The maximum size of a message. No memory is reserved for a longer message, because the
    /// service rejects it as soon as it sees the length prefix.
    pub message_bytes: usize,
    /// How many more bytes the caller may send if it is anonymous. `None` if this limit does not
    /// apply to the call.
    pub anonymous_bytes: Option<usize>,
    /// Whether messages may be compressed.
    pub is_gzip: bool,
    pub is_txn: bool,
    pub traffic: Arc<ClientBytes>,
}

impl RequestReader {
    /// Converts the reader into the request body that the gRPC service reads.
    pub(crate) fn into_body(self) -> Body {
        Body::from_stream(stream::try_unfold(self, async |mut requests| {
            let message = requests.next().await?;
            Ok::<_, Status>((!message.is_empty()).then_some((message, requests)))
        }))
    }

    /// Returns the next message, including its gRPC prefix. If the body ends before a whole message
    /// has arrived, returns the remaining bytes, which may be empty.
    async fn next(&mut self) -> Result<Bytes, Status> {
        self.fill(PREFIX_BYTES).await?;

        let length = self.buffer.get(1..PREFIX_BYTES).and_then(|length| length.try_into().ok());
        let length = length.map(|length| u32::from_be_bytes(length) as usize);
        let length =
            PREFIX_BYTES + length.filter(|length| *length <= self.message_bytes).unwrap_or(0);

        if let Some(left) = &mut self.anonymous_bytes {
            let length = if self.buffer.is_empty() { 0 } else { length };
            *left = left.checked_sub(length).ok_or_else(status::too_large_without_user)?;
        }

        // Reserve twice the length, because the message is copied when it is decoded, and again
        // into the log entry. At most two copies exist at a time.
        let call = Arc::clone(&self.incoming.call);
        let bytes = 2 * length as u64;
        if bytes > SMALL_BYTES {
            call.reserve_request(bytes).await.map_err(status::from_call_error)?;
            self.incoming.restart();
        }

        self.fill(length).await?;
        let mut message = self.buffer.split_to(length.min(self.buffer.len()));
        let received = message.len();
        if received == 0 {
            return Ok(message);
        }

        self.incoming.take_turns(received).await;

        if self.is_gzip && message.first() == Some(&COMPRESSED) {
            // Boxed, so that other calls do not pay for the size of this future.
            message = Box::pin(self.decompress(message)).await?;
        }

        let encoded = message.get(PREFIX_BYTES..).unwrap_or_default();
        if message.len() > MAX_CHEAP_EXPANSION * received || has_many_fields(encoded, self.is_txn) {
            offload::leave_connection_thread(&call).await;
        }

        if self.is_txn {
            let decoded_bytes = txn_items(encoded, 0) * STEP_BYTES;
            call.reserve_decoded(2 * message.len() as u64, decoded_bytes)
                .await
                .map_err(status::from_call_error)?;
        }

        if call.is_long_lived() {
            self.incoming.restart();
        }

        call.describe(|summary| summary.request_bytes += message.len() as u64);
        self.traffic.received.fetch_add(message.len() as u64, Ordering::Relaxed);
        Ok(message)
    }

    /// Decompresses a message. The argument and the result both include the gRPC prefix. Memory is
    /// reserved before any output is produced.
    async fn decompress(&mut self, message: Bytes) -> Result<Bytes, Status> {
        let compressed = message.slice(PREFIX_BYTES.min(message.len())..);
        if !message[1..].starts_with(&(compressed.len() as u32).to_be_bytes()) {
            // The message is too long or truncated. Pass it on, so that the service reports the
            // error.
            return Ok([&[0], &message[1..]].concat().into());
        }

        let allowance = self.anonymous_bytes.map(|left| left + compressed.len());
        let limit = self.message_bytes.min(allowance.unwrap_or(usize::MAX));

        // A gzip stream ends with its uncompressed size. That size is only a hint: the client may
        // lie, or the stream may have several parts, of which the size covers only the last. So try
        // the hint first, and then the limit.
        let hint = compressed.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
        for capacity in [hint, limit].into_iter().filter(|capacity| *capacity <= limit) {
            let bytes = capacity.max(compressed.len()) as u64;
            self.incoming.call.reserve_request(2 * bytes).await.map_err(status::from_call_error)?;

            let is_cheap = GZIP_COST * bytes <= BLOCKING_BYTES
                && capacity <= MAX_CHEAP_EXPANSION * compressed.len();

            let decompressed = if is_cheap {
                // Yield first, because setting up the decoder is expensive even for a tiny message.
                let_others_run().await;
                gunzip(&compressed, capacity)
            } else {
                let compressed = compressed.clone();
                offload::run(&self.incoming.call, move || gunzip(&compressed, capacity))
                    .await
                    .map_err(status::from_call_error)?
            };

            if let Some(message) = decompressed? {
                let used = compressed.len().max(message.len() - PREFIX_BYTES);
                self.anonymous_bytes = allowance.map(|allowance| allowance - used);
                return Ok(message);
            }
        }

        if limit < self.message_bytes {
            return Err(status::too_large_without_user());
        }

        let text = format!("grpc: received message after decompression larger than max {limit}");
        Err(Status::resource_exhausted(text))
    }

    /// Reads until the buffer has this many bytes, or the body has ended.
    async fn fill(&mut self, length: usize) -> Result<(), Status> {
        if self.buffer.is_empty() {
            // Drop the empty buffer, which would otherwise keep its allocation alive.
            self.buffer = Bytes::new();
            self.buffer = self
                .incoming
                .next(false)
                .await
                .map_err(status::from_call_error)?
                .unwrap_or_default();
        }
        if self.buffer.is_empty() || self.buffer.len() >= length {
            return Ok(());
        }

        let mut joined = BytesMut::with_capacity(length);
        joined.put(std::mem::take(&mut self.buffer));
        while joined.len() < length
            && let Some(data) = self.incoming.next(true).await.map_err(status::from_call_error)?
        {
            joined.put(data);
        }
        self.buffer = joined.freeze();
        Ok(())
    }
}

/// Decompresses a message, and prepends the gRPC prefix. Returns `None` as soon as the output
/// exceeds `capacity` bytes. Error messages begin with the same text as in grpc-go.
fn gunzip(compressed: &[u8], capacity: usize) -> Result<Option<Bytes>, Status> {
    let mut decoder = MultiGzDecoder::new(compressed);
    let step = match decoder.header() {
        Some(_) => "read decompressed data",
        None => "decompress the message",
    };

    let mut message = Vec::with_capacity(PREFIX_BYTES + capacity + 1);
    message.resize(PREFIX_BYTES, 0);

    let read = decoder.by_ref().take(capacity as u64 + 1).read_to_end(&mut message);
    let length = read.map_err(|error| {
        Status::internal(match error.kind() {
            ErrorKind::UnexpectedEof => format!("grpc: failed to {step}: unexpected EOF"),
            _ => format!("grpc: failed to {step}: {error}"),
        })
    })?;

    message[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    Ok((length <= capacity).then(|| message.into()))
}

/// Whether a message has more than [`MAX_CHEAP_FIELDS`] fields.
///
/// For a transaction, the fields of its operations and nested transactions count too. Counting
/// stops at the limit, because even counting a million fields is expensive.
fn has_many_fields(message: &[u8], is_txn: bool) -> bool {
    if !is_txn {
        return fields(message).nth(MAX_CHEAP_FIELDS).is_some();
    }

    let mut count = 0;
    let mut pending = Vec::new();
    let mut next = Some(message);

    while let Some(txn) = next {
        for (field, item) in fields(txn) {
            count += 1;
            let step = if field == COMPARE { &[] } else { item };
            for (variant, content) in fields(step).take(MAX_CHEAP_FIELDS) {
                count += 1;
                pending.extend((variant == NESTED).then_some(content));
            }
            if count > MAX_CHEAP_FIELDS {
                return true;
            }
        }
        next = pending.pop();
    }
    false
}

/// Counts the comparisons and operations in an encoded transaction, up to the first invalid field.
fn txn_items(txn: &[u8], depth: u32) -> u64 {
    /// The maximum nesting depth that is counted. The protobuf decoder rejects a deeper transaction
    /// anyway.
    const MAX_DEPTH: u32 = 50;
    const _: () = assert!(MAX_TXN_DEPTH < MAX_DEPTH, "every valid transaction is counted");

    let item = |(field, item)| {
        let nested = fields(item).filter(|(inner, _)| field != COMPARE && *inner == NESTED);
        1 + nested.map(|(_, txn)| txn_items(txn, depth + 1)).sum::<u64>()
    };
    if depth > MAX_DEPTH { 0 } else { fields(txn).map(item).sum() }
}

/// Iterates over the length-delimited fields of a protobuf message, yielding each field's number
/// and content.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (field, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((field, message.split_off(..length)?));
            }
            skip_field(kind, field, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Responds with a stream of messages that may be large.
///
/// tonic would keep a buffer as large as the largest message for as long as the stream is open. To
/// avoid that, tonic is given an empty stream, and [`take_stream`] later replaces the response's
/// body with the real one.
///
/// `put` encodes a message.
pub(crate) fn stream_response<M: Message + 'static>(
    call: Arc<Call>,
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
    put: fn(&mut Chunks, M),
) -> Response<BoxStream<M>> {
    // The gateway expects whole messages.
    let put = if call.is_json() { Chunks::put_message } else { put };
    let batches = MessageBatches { messages: Some(messages.boxed()), put, error: None };
    with_body(stream::empty().boxed(), call, batches.boxed())
}

/// Responds with a single message that is sent in several pieces. `parts` must yield the encoded
/// message, starting with its gRPC prefix.
///
/// If `parts` yields an error, the call ends in the middle of the message. A client cannot mistake
/// that for a complete response.
pub(crate) fn response_in_parts<M: Default>(
    call: Arc<Call>,
    parts: impl Stream<Item = Result<Chunks, Status>> + Send + 'static,
) -> Response<M> {
    with_body(M::default(), call, parts.boxed())
}

fn with_body<T>(placeholder: T, call: Arc<Call>, parts: BoxStream<Chunks>) -> Response<T> {
    let body = PartsBody { call, current: Chunks::default(), parts: Some(parts) };
    let body = tonic::body::Body::new(body);
    let mut response = Response::new(placeholder);
    response.extensions_mut().insert(StreamBody(Arc::new(Mutex::new(body))));
    response
}

/// Replaces the placeholder body of a [`stream_response`] or a [`response_in_parts`] with the real
/// body. Does nothing to other responses.
pub(crate) fn take_stream(response: &mut http::Response<tonic::body::Body>) {
    if let Some(StreamBody(body)) = response.extensions_mut().remove() {
        std::mem::swap(response.body_mut(), &mut lock(&body));
    }
}

#[derive(Clone)]
struct StreamBody(Arc<Mutex<tonic::body::Body>>);

/// Encodes the messages of a stream, and joins those that are ready at the same time.
struct MessageBatches<M> {
    /// The messages to send, or `None` once the stream has ended.
    messages: Option<BoxStream<M>>,
    put: fn(&mut Chunks, M),
    /// The error that has ended the stream, kept until the messages before it are sent.
    error: Option<Status>,
}

impl<M: Message> Stream for MessageBatches<M> {
    type Item = Result<Chunks, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch = Chunks::default();
        while batch.len() < BATCH_BYTES
            && let Some(messages) = &mut self.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            match next.map(|message| encode(message?, self.put, &mut batch)) {
                Some(Ok(())) => {}
                end => {
                    self.messages = None;
                    self.error = end.and_then(Result::err);
                }
            }
        }

        if batch.len() > 0 {
            return Poll::Ready(Some(Ok(batch)));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.error.take().map(Err))
    }
}

/// A response body that sends its parts chunk by chunk, and then the status.
struct PartsBody {
    call: Arc<Call>,
    current: Chunks,
    /// The parts after the current one, or `None` once the status has been sent.
    parts: Option<BoxStream<Chunks>>,
}

impl http_body::Body for PartsBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let status = loop {
            if let Some(chunk) = this.current.next(&this.call) {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            let Some(parts) = &mut this.parts else { return Poll::Ready(None) };
            match ready!(parts.poll_next_unpin(context)) {
                Some(Ok(part)) => this.current = part,
                Some(Err(status)) => break status,
                None => break Status::ok(""),
            }
        };
        this.parts = None;
        Poll::Ready(Some(trailers(status)))
    }
}

fn trailers(status: Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

fn encode<M: Message>(message: M, put: fn(&mut Chunks, M), out: &mut Chunks) -> Result<(), Status> {
    let bytes = message.encoded_len();
    out.put_prefix(i32::try_from(bytes).map_err(|_| status::too_large_for_grpc())?);
    encode_protobuf(bytes, move || put(out, message));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use balsa_kv_service::MemoryLimit;
    use balsa_kv_service::server::Pools;
    use balsa_proto::etcdserverpb::request_op::Request;
    use balsa_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use futures_util::FutureExt as _;

    use super::*;
    use crate::metrics::Metrics;

    const MESSAGE_BYTES: usize = 1 << 20;

    fn pools() -> Pools {
        MemoryLimit::from_bytes(MemoryLimit::MIN_BYTES).pools()
    }

    /// A call on a new connection that sends these messages, compressed.
    fn compressed(pools: &Pools, messages: &[&[u8]]) -> RequestReader {
        let mut body = Vec::new();
        for message in messages {
            let mut gzip = Vec::new();
            GzEncoder::new(*message, Compression::best()).read_to_end(&mut gzip).expect("compress");
            body.put_u8(COMPRESSED);
            body.put_u32(gzip.len() as u32);
            body.extend(gzip);
        }

        let metrics = Metrics::default();
        let connection = metrics.clients().open(None, pools, None);
        let call = Call::begin(&connection, &HeaderMap::new()).expect("there is room for a call");
        RequestReader {
            incoming: BodyReader::new(body.into(), call, Duration::from_secs(60)),
            buffer: Bytes::new(),
            message_bytes: MESSAGE_BYTES,
            anonymous_bytes: None,
            is_gzip: true,
            is_txn: false,
            traffic: Arc::default(),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_compressed_message_waits_for_the_memory_of_its_real_size() {
        let pools = pools();
        let take = || pools.requests.account().try_acquire(MESSAGE_BYTES as u64);
        let others: Vec<_> = std::iter::from_fn(take).collect();
        let mut requests = compressed(&pools, &[&vec![7; MESSAGE_BYTES]]);

        let mut message = Box::pin(requests.next());
        assert!(message.as_mut().now_or_never().is_none());
        assert_eq!(pools.requests.usage().waiting, 1);

        drop(others);
        assert_eq!(message.await.expect("decompress").len(), PREFIX_BYTES + MESSAGE_BYTES);
        assert_eq!(pools.requests.usage().used, 2 * MESSAGE_BYTES as u64);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn compression_evades_no_limit() {
        let mut anonymous = compressed(&pools(), &[&[7; 5000], &[7; 5000]]);
        anonymous.anonymous_bytes = Some(8000);
        anonymous.next().await.expect("the first message is within the limit");
        let error = anonymous.next().await.expect_err("both together are not");
        assert_eq!(error.message(), status::too_large_without_user().message());

        let mut txn = compressed(&pools(), &[&[0x12, 0x00].repeat(200_000)]);
        txn.is_txn = true;
        let error = txn.next().await.expect_err("the decoded steps do not fit");
        assert_eq!(error.message(), status::too_many_fields().message());
    }

    #[test]
    fn the_items_of_nested_transactions_are_counted() {
        let inner = TxnRequest { compare: vec![Compare::default(); 3], ..TxnRequest::default() };
        let nested = RequestOp { request: Some(Request::RequestTxn(inner.clone())) };
        let txn =
            TxnRequest { success: vec![nested; 2], failure: vec![RequestOp::default()], ..inner };
        assert_eq!(txn_items(&txn.encode_to_vec(), 0), 3 + 2 * (1 + 3) + 1);
        assert_eq!(txn_items(&[0x12, 0x00, 0x12, 0x7f], 0), 1, "the second step is cut off");
    }
}
