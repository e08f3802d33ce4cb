//! Admission control: checks each gRPC call before its body is read.
//!
//! ```text
//!   head ─▶ is it valid gRPC? ─▶ may the caller? ─▶ each message waits for memory ─▶ service
//!                │                     │                        │
//!        rejected as in Go         see `auth`             see `messages`
//! ```
//!
//! While a message waits for memory, the server does not read it, so HTTP/2 flow control pushes
//! back on the client. The call ends at the client's deadline. If a message turns out to be
//! expensive to process, the rest of the call runs on a blocking thread; see
//! `balsa_http_server::offload`.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body as HttpBody;
use balsa_http_server::{BodyReader, Call, convert, offload};
use balsa_raft_runtime::Trace;
use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::{Request, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use tokio::time::Sleep;
use tonic::Status;
use tonic::codegen::BoxFuture;

use crate::auth::{AnonymousCall, Authenticator, MAX_ANONYMOUS_BYTES};
use crate::messages::{RequestReader, take_stream};
use crate::metrics::{ClientBytes, Metrics};
use crate::readiness::ReadinessGate;
use crate::service::standby;
use crate::{go_grpc, status};

/// The state and the limits that the admission checks of all gRPC services share.
#[derive(Clone)]
pub(crate) struct AdmissionChecks {
    pub gate: ReadinessGate,
    pub authenticator: Arc<Authenticator>,
    pub metrics: Arc<Metrics>,
    /// The maximum size of a request message, in bytes.
    pub message_bytes: usize,
    /// How long a client may take to send one message.
    pub sending_timeout: Duration,
}

/// Starts a call of a generated gRPC service.
pub(crate) type Handler = Box<
    dyn Fn(Request<HttpBody>) -> BoxFuture<Response<tonic::body::Body>, Infallible> + Send + Sync,
>;

/// A gRPC service behind its admission checks.
pub(crate) struct Admission {
    pub handler: Handler,
    pub checks: AdmissionChecks,
}

impl Admission {
    pub(crate) fn call(
        self: Arc<Self>,
        request: Request<HttpBody>,
    ) -> BoxFuture<Response<ResponseBody>, Infallible> {
        Box::pin(async move {
            let mut deadline = match go_grpc::check_head(&request) {
                Ok(timeout) => timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout))),
                Err(rejection) => return Ok(reject(rejection.status, rejection.http)),
            };

            let result = tokio::select! {
                biased;
                result = self.checks.serve(&self.handler, request) => result,
                Some(()) = OptionFuture::from(deadline.as_mut()) => Err(status::deadline_exceeded()),
            };

            Ok(match result {
                Ok(response) => response.map(|body| ResponseBody { deadline, ..body }),
                Err(status) => reject(status, StatusCode::OK),
            })
        })
    }
}

impl AdmissionChecks {
    async fn serve(
        &self,
        handler: &Handler,
        mut request: Request<HttpBody>,
    ) -> Result<Response<ResponseBody>, Status> {
        let call = Arc::clone(Call::from_extensions(request.extensions()));
        let uri = request.uri().clone();

        let is_short = self.metrics.methods().is_short(uri.path());
        if is_short {
            call.set_open_request(uri.clone())
        } else {
            call.set_long_lived().map_err(status::from_call_error)?
        }

        self.gate.admit(uri.path()).await?;
        standby::admit(&self.gate.backend, &request, is_short)?;

        let anonymous = if self.authenticator.ignores(&request) {
            None
        } else {
            Box::pin(self.authenticator.admit(&mut request)).await?
        };
        standby::admit_command(&self.gate.backend, uri.path())?;

        let is_gzip = go_grpc::take_gzip_encoding(request.headers_mut());
        let requests = |body| RequestReader {
            incoming: BodyReader::new(body, Arc::clone(&call), self.sending_timeout),
            buffer: Bytes::new(),
            message_bytes: self.message_bytes,
            anonymous_bytes: anonymous.is_some().then_some(MAX_ANONYMOUS_BYTES),
            is_gzip,
            is_txn: uri.path() == "/etcdserverpb.KV/Txn",
            traffic: self.metrics.client_bytes(),
        };

        let serving = handler(request.map(|body| requests(body).into_body()));
        let Ok(mut response) = offload::drive(&call, serving, Trace::continue_in)
            .await
            .map_err(status::from_call_error)?;
        take_stream(&mut response);
        go_grpc::reword_status(response.headers_mut(), uri.path(), self.message_bytes);

        let unencoded_bytes = call.held();
        let traffic = Some(self.metrics.client_bytes());
        Ok(response.map(|inner| ResponseBody {
            inner,
            unencoded_bytes,
            traffic,
            deadline: None,
            _anonymous: anonymous,
        }))
    }
}

fn reject(rejection: Status, http: StatusCode) -> Response<ResponseBody> {
    let mut response = rejection.into_http();
    *response.status_mut() = http;
    response
}

/// A response body. It ends with an error when the client's deadline passes.
#[derive(Default)]
pub(crate) struct ResponseBody {
    inner: tonic::body::Body,
    /// The memory reserved for the response message, in bytes. It serves as an estimate of the work
    /// of encoding the message, which happens when the body is first polled. Before a large message
    /// is encoded, the thread's other tasks are moved to another thread.
    unencoded_bytes: u64,
    traffic: Option<Arc<ClientBytes>>,
    deadline: Option<Pin<Box<Sleep>>>,
    _anonymous: Option<Arc<AnonymousCall>>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let bytes = std::mem::take(&mut self.unencoded_bytes);
        let polled = convert(bytes, || Pin::new(&mut self.inner).poll_frame(context));

        if let Poll::Ready(mut frame) = polled {
            if let Some(Ok(frame)) = &mut frame
                && let Some(trailers) = frame.trailers_mut()
            {
                go_grpc::shorten_reflection_error(trailers);
            }
            if let (Some(traffic), Some(Ok(frame))) = (&self.traffic, &frame) {
                let sent = frame.data_ref().map_or(0, Bytes::len) as u64;
                traffic.sent.fetch_add(sent, Ordering::Relaxed);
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
