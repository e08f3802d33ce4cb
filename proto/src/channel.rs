//! A gRPC channel whose server cannot make its client panic.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use balsa_panics::CatchDrop;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{self, channel};

/// tonic panics if this header of a reply is not base64. Nothing here reads it.
const DETAILS: &str = "grpc-status-details-bin";

/// tonic's channel, without the header `grpc-status-details-bin` in replies and their trailers. All
/// of Balsa's clients use it, or call [`without_details`] themselves.
#[derive(Clone, Debug)]
pub struct Channel(transport::Channel);

impl From<transport::Channel> for Channel {
    fn from(channel: transport::Channel) -> Channel {
        Channel(channel)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        ResponseFuture(self.0.call(request))
    }
}

/// The response to a call on a [`Channel`].
#[derive(Debug)]
pub struct ResponseFuture(channel::ResponseFuture);

impl Future for ResponseFuture {
    type Output = Result<Response<Body>, transport::Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map_ok(|response| without_details(response).map(Body::new))
    }
}

/// Removes the header `grpc-status-details-bin` from a reply and from its trailers.
pub fn without_details<B>(mut response: Response<B>) -> Response<ResponseBody<B>> {
    response.headers_mut().remove(DETAILS);
    response.map(|body| ResponseBody(CatchDrop::new(body)))
}

/// The body of a reply, as [`without_details`] returns it.
#[derive(Debug)]
pub struct ResponseBody<B>(CatchDrop<B>);

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let mut frame = ready!(Pin::new(&mut *self.0).poll_frame(context));
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            trailers.remove(DETAILS);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
