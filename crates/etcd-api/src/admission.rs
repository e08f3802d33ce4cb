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
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::Body as HttpBody;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;
use tokio::time::Sleep;
use tokio_util::either::Either;
use tonic::Status;
use tonic::server::NamedService;
use tower_service::Service;

use crate::auth::{AnonymousCall, Authenticator, MAX_ANONYMOUS_BYTES};
use crate::limits::{
    OpenRequests, Overloaded, RequestLimits, RequestPermit, UnreadBytes, UnreadResponse,
};
use crate::metrics::ClientBytes;
use crate::{go_grpc, status};

/// A boxed response future.
type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, Infallible>> + Send>>;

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
        open.admit_response(UnreadBytes::of(request.extensions()).get(), limits)?;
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
    type Future = ResponseFuture;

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
        let call = match self.authenticator.ignores(&request) {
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
                response = call => response?,
                () = expired(&mut deadline) => {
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
async fn expired(deadline: &mut Option<Pin<Box<Sleep>>>) {
    match deadline {
        Some(deadline) => deadline.await,
        None => std::future::pending().await,
    }
}

fn reject(rejection: Status, http: StatusCode) -> ResponseFuture {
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

    fn has_timed_out(&mut self, context: &mut Context<'_>) -> bool {
        let Some(permit) = &self.permit else { return false };
        let timeout = permit.send_timeout();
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
            Poll::Pending if self.has_timed_out(context) => {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_body_above_its_limit_is_dropped_though_the_service_does_not_read() {
        let (client, mut sent) = mpsc::unbounded_channel::<Result<Bytes, Infallible>>();
        let body = HttpBody::from_stream(stream::poll_fn(move |cx| sent.poll_recv(cx)));
        let mut body = RequestBody::new(body, Arc::default(), None);
        body.limit(4);
        ["four", "more"].into_iter().for_each(|text| client.send(Ok(text.into())).unwrap());
        tokio::time::timeout(Duration::from_secs(30), client.closed())
            .await
            .expect("the body is dropped in time");
        let mut chunks = HttpBody::new(body).into_data_stream();
        assert_eq!(chunks.next().await.unwrap().unwrap(), "four");
        assert!(chunks.next().await.unwrap().is_err());
    }
}
