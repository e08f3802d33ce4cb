//! Serves the gateway's streaming methods over WebSockets. Each WebSocket message carries one JSON
//! request or one JSON response.
//!
//! A WebSocket is the only way for browser JavaScript to read a response while it is still sending
//! requests. JavaScript cannot set headers on a WebSocket, so it passes the auth token as a
//! subprotocol: `new WebSocket("ws://HOST:2379/v3/watch", ["Bearer", token])`.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::{Message, Utf8Bytes, WebSocket, WebSocketUpgrade};
use balsa_http_server::Call;
use balsa_panics::{Scope, contain};
use bytes::Bytes;
use futures_util::stream::SplitSink;
use futures_util::{SinkExt as _, StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, header};
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use super::{Gateway, rejection};
use crate::status;

/// The maximum size of a client message. Streaming requests are small.
const MESSAGE_BYTES: usize = 64 * 1024;
/// The memory reserved for a WebSocket's read buffers, which hold the current frame and the earlier
/// fragments of the same message.
const READ_BUFFER_BYTES: u64 = 2 * MESSAGE_BYTES as u64;
/// How many of the client's messages may wait for the gRPC service to read them.
const WAITING_MESSAGES: usize = 1;
/// How long a client may take to complete the close handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts a WebSocket, and connects it to the method at the request's path.
pub(crate) fn handle(
    gateway: Arc<Gateway>,
    upgrade: WebSocketUpgrade,
    request: &Request<Body>,
) -> Response<Body> {
    let open_call = Arc::clone(Call::from_extensions(request.extensions()));
    let Some(buffers) = open_call.presumed_accounts().calls.try_acquire(READ_BUFFER_BYTES) else {
        return rejection(&status::from_call_error(open_call.reject()));
    };

    let (sender, receiver) = mpsc::channel(WAITING_MESSAGES);
    let messages = stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|message| (Ok::<Bytes, Infallible>(message), receiver))
    });

    let mut call = Request::new(Body::from_stream(messages));
    *call.method_mut() = Method::POST;
    *call.uri_mut() = request.uri().clone();
    *call.extensions_mut() = request.extensions().clone();
    if let Some(token) = token(request.headers()) {
        call.headers_mut().insert(header::AUTHORIZATION, token);
    }

    upgrade
        .protocols(["Bearer"])
        .max_message_size(MESSAGE_BYTES)
        .max_frame_size(MESSAGE_BYTES)
        .read_buffer_size(MESSAGE_BYTES / 16)
        .on_upgrade(async move |socket| {
            let evicted = &open_call.connection.evicted;
            let serving = contain(Scope::Connection, run(gateway, call, sender, socket));
            evicted.run_until_cancelled(serving).await;
            drop(buffers);
        })
}

/// Translates the subprotocol list `Bearer, TOKEN` to `Authorization: Bearer TOKEN`.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (_, token) = protocols.split_once("Bearer,")?;
    HeaderValue::try_from(format!("Bearer {}", token.trim())).ok()
}

/// Relays messages between the WebSocket and the gRPC method, until the response is complete or the
/// client disconnects.
async fn run(
    gateway: Arc<Gateway>,
    request: Request<Body>,
    requests: mpsc::Sender<Bytes>,
    socket: WebSocket,
) {
    let (mut sink, mut messages) = socket.split();

    let receive = async {
        while let Some(Ok(message)) = messages.next().await {
            if let Message::Text(_) | Message::Binary(_) = message {
                // Sending fails if the method reads only one request. Its further requests are
                // ignored.
                let _ = requests.send(message.into_data()).await;
            }
            // Yield regularly, or a flood of ignored messages would starve other tasks.
            consume_budget().await;
        }
    };
    let mut receive = pin!(receive);

    let call = Arc::clone(Call::from_extensions(request.extensions()));
    let respond = async {
        let response = gateway.handle(request).await;
        call.end_request();
        send_lines(response, &call, &mut sink).await.is_ok()
    };

    let is_complete = tokio::select! {
        () = receive.as_mut() => return,
        is_complete = respond => is_complete,
    };

    let close = async {
        if is_complete {
            let _ = sink.close().await;
        }
        receive.await;
    };
    let _ = timeout(CLOSE_TIMEOUT, close).await;
}

async fn send_lines(
    response: Response<Body>,
    call: &Arc<Call>,
    sink: &mut SplitSink<WebSocket, Message>,
) -> Result<(), axum::Error> {
    let mut chunks = response.into_body().into_data_stream();
    // The socket's write buffer grows to the size of the largest message, and never shrinks.
    let mut buffer = call.accounts().calls.empty_permit();

    // Each chunk of the gateway is one line.
    while let Some(mut line) = chunks.next().await.transpose()? {
        line.truncate(line.len() - usize::from(line.ends_with(b"\n")));
        let fits = buffer.try_resize(buffer.amount().max(line.len() as u64));
        let line =
            call.chunk(line).filter(|_| fits).ok_or_else(|| axum::Error::new(call.reject()))?;
        let line = Bytes::from_owner(line);
        let text = Utf8Bytes::try_from(line.clone()).map_err(axum::Error::new)?;
        sink.send(Message::Text(text)).await?;
    }
    Ok(())
}
