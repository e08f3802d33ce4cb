//! Admission control: checks each gRPC call before its body is read, and limits open requests.
//!
//! ```text
//!   head ─▶ is it valid gRPC? ─▶ below the limits? ─▶ may the caller? ─▶ body, counted ─▶ service
//!                │                      │                   │                  │
//!                ▼                      ▼                   ▼                  ▼
//!        rejected as in Go       too many requests       see `auth`     too many, too slow
//! ```
//!
//! A call over the limits is rejected as soon as its headers arrive. The body is not read, so a
//! rejection is fast and cheap. An admitted call holds a [`RequestPermit`] for all its bytes until
//! the response is sent, the client disconnects, or the call times out.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body as HttpBody;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{Extensions, Request, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Sleep;
use tokio_util::either::Either;
use tonic::Status;
use tonic::server::NamedService;
use tower_service::Service;

use crate::auth::{AnonymousCall, Authenticator, MAX_ANONYMOUS_BYTES};
use crate::metrics::ClientBytes;
use crate::{go_grpc, status};

/// A boxed response future.
type Responding = Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, Infallible>> + Send>>;

/// The path of the lease keep-alive stream.
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Wraps a gRPC service with admission checks.
#[derive(Clone)]
pub struct Admission<S> {
    inner: S,
    authenticator: Arc<Authenticator>,
    message_bytes: usize,
    /// Traffic counters for the metrics.
    bytes: Arc<ClientBytes>,
    limits: Option<(Arc<OpenRequests>, RequestLimits)>,
}

impl<S> Admission<S> {
    /// Checks only the request headers. `message_bytes` is the service's message size limit, which
    /// appears in errors.
    pub fn new(
        inner: S,
        authenticator: Arc<Authenticator>,
        message_bytes: usize,
        bytes: Arc<ClientBytes>,
    ) -> Admission<S> {
        Admission { inner, authenticator, message_bytes, bytes, limits: None }
    }

    /// Also rejects calls over the limits.
    pub fn with_limits(self, open: Arc<OpenRequests>, limits: RequestLimits) -> Admission<S> {
        Admission { limits: Some((open, limits)), ..self }
    }

    /// Admits a call. Returns no permit if there are no limits, or for a keep-alive stream: permits
    /// are for short requests.
    fn admit(&self, request: &Request<HttpBody>) -> Result<Option<Arc<RequestPermit>>, Overloaded> {
        let limits = self.limits.as_ref().filter(|_| request.uri().path() != KEEP_ALIVE);
        let Some((open, limits)) = limits else { return Ok(None) };
        open.admit_answer(UnreadBytes::of(request.extensions()).get(), limits)?;
        RequestPermit::acquire(open, *limits).map(Some)
    }
}

impl<S: NamedService> NamedService for Admission<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<HttpBody>> for Admission<S>
where
    S: Service<Request<RequestBody>, Response = Response<tonic::body::Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Responding;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<HttpBody>) -> Self::Future {
        let timeout = match go_grpc::check_head(&request) {
            Ok(timeout) => timeout,
            Err(rejection) => return reject(rejection.status, rejection.http),
        };
        let Ok(permit) = self.admit(&request) else {
            return reject(status::too_many_requests(), StatusCode::OK);
        };
        let (uri, message_bytes) = (request.uri().clone(), self.message_bytes);
        let (received, bytes) = (Arc::clone(&self.bytes), Arc::clone(&self.bytes));
        let request = request.map(|body| RequestBody::new(body, received, permit.clone()));
        let answer = match self.authenticator.ignores(&request) {
            true => Either::Left(self.inner.call(request)),
            false => {
                let (inner, authenticator) = (self.inner.clone(), Arc::clone(&self.authenticator));
                Either::Right(Box::pin(call_if_permitted(inner, authenticator, request)))
            }
        };
        Box::pin(async move {
            let mut deadline = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
            let mut response = tokio::select! {
                biased;
                response = answer => response?,
                () = passed(&mut deadline) => {
                    let response = status::deadline_exceeded().into_http();
                    return Ok(response.map(|()| ResponseBody::empty()));
                }
            };
            go_grpc::reword_status(response.headers_mut(), uri.path(), message_bytes);
            let unread = response.extensions_mut().remove::<Arc<UnreadResponse>>();
            let anonymous = response.extensions_mut().remove();
            Ok(response.map(|inner| ResponseBody {
                inner,
                bytes: Some(bytes),
                deadline,
                _permit: permit,
                _unread: unread,
                _anonymous: anonymous,
            }))
        })
    }
}

async fn call_if_permitted<S>(
    mut service: S,
    authenticator: Arc<Authenticator>,
    mut request: Request<RequestBody>,
) -> Result<S::Response, S::Error>
where
    S: Service<Request<RequestBody>, Response = Response<tonic::body::Body>>,
{
    match authenticator.admit(&mut request).await {
        Ok(None) => service.call(request).await,
        Ok(Some(anonymous)) => {
            request.body_mut().limit(MAX_ANONYMOUS_BYTES);
            let mut response = service.call(request).await?;
            response.extensions_mut().insert(anonymous);
            Ok(response)
        }
        Err(rejection) => Ok(rejection.into_http()),
    }
}

/// Waits for the deadline, or forever if there is none.
async fn passed(deadline: &mut Option<Pin<Box<Sleep>>>) {
    match deadline {
        Some(deadline) => deadline.await,
        None => std::future::pending().await,
    }
}

fn reject(rejection: Status, http: StatusCode) -> Responding {
    let mut response = rejection.into_http().map(|()| ResponseBody::empty());
    *response.status_mut() = http;
    Box::pin(std::future::ready(Ok(response)))
}

/// A request body that fails when it exceeds the limits or arrives too slowly.
pub struct RequestBody {
    inner: HttpBody,
    /// Traffic counters for the metrics.
    bytes: Arc<ClientBytes>,
    permit: Option<Arc<RequestPermit>>,
    /// How many more bytes the body may contain.
    bytes_left: u64,
    /// Starts when the service first waits for data.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// The body of an admitted request. Without a permit it has no limits.
    fn new(
        inner: HttpBody,
        bytes: Arc<ClientBytes>,
        permit: Option<Arc<RequestPermit>>,
    ) -> RequestBody {
        RequestBody { inner, bytes, permit, bytes_left: u64::MAX, deadline: None }
    }

    /// Makes reading fail after `max_bytes`. A task reads the body eagerly and drops the excess.
    /// Otherwise HTTP/2 would buffer a megabyte while the service is not reading.
    fn limit(&mut self, max_bytes: usize) {
        let mut chunks = std::mem::take(&mut self.inner).into_data_stream();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut bytes = 0;
            while bytes <= max_bytes {
                let chunk = tokio::select! {
                    chunk = chunks.next() => chunk,
                    () = sender.closed() => None,
                };
                let Some(chunk) = chunk else { return };
                bytes += chunk.as_ref().map_or(max_bytes + 1, |chunk| chunk.len().max(1));
                // Copy, because a slice would keep the connection's whole buffer alive.
                let _ = sender.send(chunk.map(|chunk| Bytes::copy_from_slice(&chunk)));
            }
        });
        self.inner = HttpBody::from_stream(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        self.bytes_left = max_bytes as u64;
    }

    fn is_too_late(&mut self, context: &mut Context<'_>) -> bool {
        let Some(permit) = &self.permit else { return false };
        let timeout = permit.limits.send_timeout;
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        deadline.as_mut().poll(context).is_ready()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = match Pin::new(&mut self.inner).poll_frame(context) {
            Poll::Ready(frame) => frame,
            Poll::Pending if self.is_too_late(context) => {
                return Poll::Ready(Some(Err(status::sent_too_slowly().into())));
            }
            Poll::Pending => return Poll::Pending,
        };
        let Some(frame) = frame else { return Poll::Ready(None) };
        let frame = frame.map_err(BoxError::from)?;
        if let Some(data) = frame.data_ref() {
            let bytes = data.len() as u64;
            self.bytes.received.fetch_add(bytes, Ordering::Relaxed);
            let Some(left) = self.bytes_left.checked_sub(bytes) else {
                return Poll::Ready(Some(Err(status::too_large_without_user().into())));
            };
            self.bytes_left = left;
            if self.permit.as_ref().is_some_and(|permit| permit.add_bytes(bytes).is_err()) {
                return Poll::Ready(Some(Err(status::too_many_requests().into())));
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A response body. Until dropped, it holds the call's permit and counts as unread. It ends with an
/// error when the client's deadline passes.
pub struct ResponseBody {
    inner: tonic::body::Body,
    /// Counts the bytes sent; `None` for an empty body.
    bytes: Option<Arc<ClientBytes>>,
    deadline: Option<Pin<Box<Sleep>>>,
    _permit: Option<Arc<RequestPermit>>,
    _unread: Option<Arc<UnreadResponse>>,
    _anonymous: Option<Arc<AnonymousCall>>,
}

impl ResponseBody {
    fn empty() -> ResponseBody {
        let inner = tonic::body::Body::empty();
        ResponseBody {
            inner,
            bytes: None,
            deadline: None,
            _permit: None,
            _unread: None,
            _anonymous: None,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) {
            if let (Some(bytes), Some(Ok(frame))) = (&self.bytes, &frame) {
                let sent = frame.data_ref().map_or(0, Bytes::len) as u64;
                bytes.sent.fetch_add(sent, Ordering::Relaxed);
            }
            return Poll::Ready(frame);
        }
        let Some(deadline) = &mut self.deadline else { return Poll::Pending };
        ready!(deadline.as_mut().poll(context));
        Poll::Ready(Some(Err(status::deadline_exceeded())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Limits on open requests and unread responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum number of open requests.
    pub requests: u64,
    /// The maximum total size of open requests, in bytes. A request may exceed it if it is the only
    /// one.
    pub bytes: u64,
    /// Requests up to this size, in bytes, are exempt from `bytes`.
    pub small_bytes: u64,
    /// How long a client may take to send a whole request.
    pub send_timeout: Duration,
    /// If a connection has this many bytes of unread answers, its requests are rejected.
    pub unread_bytes: u64,
    /// If all connections together have this many bytes of unread answers, requests are rejected on
    /// each connection that has unread answers.
    pub all_unread_bytes: u64,
}

/// Counts the open requests of one node.
#[derive(Debug, Default)]
pub struct OpenRequests {
    requests: AtomicU64,
    bytes: AtomicU64,
    unread: AtomicU64,
    rejected: AtomicU64,
}

/// The node is at its limits. The client may retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

impl OpenRequests {
    /// The number of open requests.
    pub fn count(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The bytes received so far for all open requests.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The total size of unread responses, in bytes.
    pub fn unread_bytes(&self) -> u64 {
        self.unread.load(Ordering::Relaxed)
    }

    /// The number of rejected requests.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Checks whether a connection with `unread` bytes outstanding may get another response.
    ///
    /// # Errors
    ///
    /// If the connection is at its limit, or has unread responses while the node is at its limit.
    pub fn admit_answer(&self, unread: u64, limits: &RequestLimits) -> Result<(), Overloaded> {
        let is_total_reached = unread > 0 && self.unread_bytes() >= limits.all_unread_bytes;
        self.reject_if(unread >= limits.unread_bytes || is_total_reached)
    }

    /// Like [`OpenRequests::admit_response`], for a response that may be large.
    ///
    /// # Errors
    ///
    /// If the connection or the node is at its limit, even if this connection has nothing unread.
    pub fn admit_large_answer(
        &self,
        unread: u64,
        limits: &RequestLimits,
    ) -> Result<(), Overloaded> {
        let is_total_reached = self.unread_bytes() >= limits.all_unread_bytes;
        self.reject_if(unread >= limits.unread_bytes || is_total_reached)
    }

    fn reject_if(&self, is_over_limit: bool) -> Result<(), Overloaded> {
        if is_over_limit { Err(self.reject()) } else { Ok(()) }
    }

    /// Counts a rejection.
    fn reject(&self) -> Overloaded {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        Overloaded
    }
}

/// Counts one open request and its bytes until dropped.
#[derive(Debug)]
pub struct RequestPermit {
    open: Arc<OpenRequests>,
    limits: RequestLimits,
    bytes: AtomicU64,
}

impl RequestPermit {
    /// Admits a request whose headers have arrived.
    ///
    /// # Errors
    ///
    /// If too many requests are open.
    pub fn acquire(
        open: &Arc<OpenRequests>,
        limits: RequestLimits,
    ) -> Result<Arc<RequestPermit>, Overloaded> {
        let before = open.requests.fetch_add(1, Ordering::Relaxed);
        // On rejection, dropping the permit undoes the increment.
        let permit = RequestPermit { open: Arc::clone(open), limits, bytes: AtomicU64::new(0) };
        if before >= limits.requests {
            return Err(open.reject());
        }
        Ok(Arc::new(permit))
    }

    /// Adds newly received bytes to the request.
    ///
    /// # Errors
    ///
    /// If the open requests exceed the byte limit, unless this one is small or the only one.
    pub fn add_bytes(&self, bytes: u64) -> Result<(), Overloaded> {
        let before = self.open.bytes.fetch_add(bytes, Ordering::Relaxed);
        let own = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let of_others = before.saturating_sub(own);
        let is_small = own + bytes <= self.limits.small_bytes;
        if !is_small && of_others > 0 && before.saturating_add(bytes) > self.limits.bytes {
            return Err(self.open.reject());
        }
        Ok(())
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.open.requests.fetch_sub(1, Ordering::Relaxed);
        self.open.bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
    }
}

/// The response bytes that one connection's client has not read yet. Every request carries its
/// connection's counter in its extensions.
#[derive(Debug, Default)]
pub struct UnreadBytes(AtomicU64);

impl UnreadBytes {
    /// The counter of the request's connection, or a new one if there is none.
    pub fn of(extensions: &Extensions) -> Arc<UnreadBytes> {
        extensions.get::<Arc<UnreadBytes>>().cloned().unwrap_or_default()
    }

    /// The current number of bytes.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The maximum number of keep-alive streams per connection. Some clients open one per lease, others
/// share a single one. An idle stream takes 20 kB.
const MAX_RENEWAL_STREAMS: usize = 5000;

/// Limits a connection's keep-alive streams. Every request carries this in its extensions.
#[derive(Clone, Debug)]
pub struct RenewalStreams(Arc<Semaphore>);

impl RenewalStreams {
    /// The limiter of the request's connection, or a new one if there is none.
    pub fn of(extensions: &Extensions) -> RenewalStreams {
        extensions.get::<RenewalStreams>().cloned().unwrap_or_default()
    }

    /// Admits one more stream, which counts until the permit is dropped.
    ///
    /// # Errors
    ///
    /// If the connection has too many.
    pub fn admit(self) -> Result<OwnedSemaphorePermit, Overloaded> {
        self.0.try_acquire_owned().map_err(|_| Overloaded)
    }
}

impl Default for RenewalStreams {
    fn default() -> RenewalStreams {
        RenewalStreams(Arc::new(Semaphore::new(MAX_RENEWAL_STREAMS)))
    }
}

/// Counts a response as unread until dropped, when the client has read it or disconnected.
#[derive(Debug)]
pub struct UnreadResponse {
    open: Arc<OpenRequests>,
    unread: Arc<UnreadBytes>,
    bytes: u64,
}

impl UnreadResponse {
    /// Counts an answer of this size.
    pub fn new(open: &Arc<OpenRequests>, unread: &Arc<UnreadBytes>, bytes: u64) -> UnreadResponse {
        open.unread.fetch_add(bytes, Ordering::Relaxed);
        unread.0.fetch_add(bytes, Ordering::Relaxed);
        UnreadResponse { open: Arc::clone(open), unread: Arc::clone(unread), bytes }
    }
}

impl Drop for UnreadResponse {
    fn drop(&mut self) {
        self.open.unread.fetch_sub(self.bytes, Ordering::Relaxed);
        self.unread.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(requests: u64, bytes: u64) -> RequestLimits {
        RequestLimits {
            requests,
            bytes,
            small_bytes: 5,
            send_timeout: Duration::from_secs(1),
            unread_bytes: 10,
            all_unread_bytes: 15,
        }
    }

    #[test]
    fn clients_that_do_not_read_are_rejected() {
        let (open, limits) = (Arc::new(OpenRequests::default()), limits(9, 9));
        let connection = Arc::new(UnreadBytes::default());
        let nine = UnreadResponse::new(&open, &connection, 9);
        assert_eq!(open.admit_answer(connection.get(), &limits), Ok(()));
        let one = UnreadResponse::new(&open, &connection, 1);
        assert_eq!(open.admit_answer(connection.get(), &limits), Err(Overloaded));
        let other = Arc::new(UnreadBytes::default());
        let five = UnreadResponse::new(&open, &other, 5);
        assert_eq!(open.admit_answer(other.get(), &limits), Err(Overloaded), "the total is 15");
        assert_eq!(open.admit_answer(0, &limits), Ok(()), "this connection has read all");
        assert_eq!(open.admit_large_answer(0, &limits), Err(Overloaded));
        drop(one);
        assert_eq!(open.admit_large_answer(other.get(), &limits), Ok(()));
        assert_eq!((open.unread_bytes(), open.rejected()), (14, 3));
        drop((nine, five));
        assert_eq!((open.unread_bytes(), connection.get(), other.get()), (0, 0, 0));
    }

    #[test]
    fn too_many_requests_are_rejected() {
        let open = Arc::new(OpenRequests::default());
        let first = RequestPermit::acquire(&open, limits(2, 100)).expect("none is open");
        let second = RequestPermit::acquire(&open, limits(2, 100)).expect("one is open");
        assert_eq!(RequestPermit::acquire(&open, limits(2, 100)).err(), Some(Overloaded));
        assert_eq!((open.count(), open.rejected()), (2, 1));
        drop(first);
        let third = RequestPermit::acquire(&open, limits(2, 100)).expect("one is open again");
        drop((second, third));
        assert_eq!((open.count(), open.bytes()), (0, 0));
    }

    #[test]
    fn too_many_bytes_are_rejected() {
        let open = Arc::new(OpenRequests::default());
        let first = RequestPermit::acquire(&open, limits(9, 100)).expect("it is admitted");
        first.add_bytes(90).expect("it is below the limit");
        let second =
            RequestPermit::acquire(&open, limits(9, 100)).expect("its size is not known yet");
        assert_eq!(second.add_bytes(11), Err(Overloaded));
        drop(second);
        first.add_bytes(10).expect("it is just at the limit");
        let third =
            RequestPermit::acquire(&open, limits(9, 100)).expect("its size is not known yet");
        assert_eq!(third.add_bytes(5), Ok(()), "it is small");
        assert_eq!(third.add_bytes(1), Err(Overloaded), "it is no longer small");
        drop((first, third));
        assert_eq!((open.count(), open.bytes(), open.rejected()), (0, 0, 2));
    }

    #[test]
    fn a_request_above_the_limit_is_admitted_alone() {
        let open = Arc::new(OpenRequests::default());
        let large = RequestPermit::acquire(&open, limits(9, 100)).expect("none is open");
        large.add_bytes(60).expect("it is below the limit");
        large.add_bytes(60).expect("it is the only one");
        let other =
            RequestPermit::acquire(&open, limits(9, 100)).expect("its size is not known yet");
        assert_eq!(other.add_bytes(6), Err(Overloaded));
        drop(large);
        other.add_bytes(6).expect("it is the only one now");
    }

    #[tokio::test]
    async fn a_body_above_its_limit_is_dropped_though_the_service_does_not_read() {
        let (client, mut sent) = mpsc::unbounded_channel::<Result<Bytes, Infallible>>();
        let body = HttpBody::from_stream(stream::poll_fn(move |cx| sent.poll_recv(cx)));
        let mut body = RequestBody::new(body, Arc::default(), None);
        body.limit(4);
        ["four", "more"].into_iter().for_each(|text| client.send(Ok(text.into())).unwrap());
        tokio::time::timeout(Duration::from_secs(30), client.closed())
            .await
            .expect("it is dropped");
        let mut chunks = HttpBody::new(body).into_data_stream();
        assert_eq!(chunks.next().await.unwrap().unwrap(), "four");
        assert!(chunks.next().await.unwrap().is_err());
    }
}
