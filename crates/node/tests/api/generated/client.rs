//! Sends a case over its transport, and counts what goes out and what comes back.

use std::cell::Cell;
use std::error::Error;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{SinkExt as _, StreamExt as _, stream};
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue, Request};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_util::io::InspectWriter;

use super::case::{Case, Transport};

/// A window so large that the server never waits for the client.
const WINDOW_BYTES: u32 = 1 << 30;

/// What a client has seen so far.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The bytes written to the socket.
    pub sent_bytes: Cell<u64>,
    /// The size of all responses that are not errors.
    pub result_bytes: Cell<u64>,
    pub longest_error_bytes: Cell<u64>,
}

impl Traffic {
    fn add_result(&self, result: &[u8]) {
        self.result_bytes.update(|bytes| bytes + result.len() as u64);
    }

    fn add_error(&self, error: &[u8]) {
        self.longest_error_bytes.update(|bytes| bytes.max(error.len() as u64));
    }

    /// The gateway also reports errors within a successful response.
    fn add_body(&self, is_success: bool, body: &[u8]) {
        if is_success && !body.starts_with(b"{\"error\"") && !body.starts_with(b"{\"code\"") {
            self.add_result(body);
        } else {
            self.add_error(body);
        }
    }

    fn add_grpc_status(&self, headers: &HeaderMap) {
        self.add_error(headers.get("grpc-message").map_or(&[], HeaderValue::as_bytes));
    }
}

/// An exchange may break off in any way, since most requests are invalid.
type Outcome = Result<(), Box<dyn Error>>;

/// Returns when the server has ended all calls or the connection.
pub(crate) async fn send(case: &Case, address: SocketAddr, token: &str, traffic: &Traffic) {
    let socket = TcpStream::connect(address).await.expect("connect to the server");
    socket.set_nodelay(true).expect("disable Nagle's algorithm");
    // An orderly close would wait behind the bytes that the server has chosen not to read.
    socket.set_zero_linger().expect("make closing reset the connection");
    let socket = InspectWriter::new(socket, |written: &[u8]| {
        traffic.sent_bytes.update(|bytes| bytes + written.len() as u64);
    });

    let mut headers = case.headers.clone();
    if case.is_user {
        let (name, value) = match case.transport {
            Transport::WebSocket => ("sec-websocket-protocol", format!("Bearer, {token}")),
            _ => ("authorization", token.to_owned()),
        };
        headers.entry(name).or_insert(value.parse().expect("a token is a valid header"));
    }

    let _: Outcome = match case.transport {
        Transport::Grpc | Transport::JsonOverHttp2 => http2(case, headers, socket, traffic).await,
        Transport::JsonOverHttp1 => http1(case, headers, socket, traffic).await,
        Transport::WebSocket => websocket(case, headers, socket, traffic).await,
    };
}

/// Makes all calls at once.
async fn http2(
    case: &Case,
    headers: HeaderMap,
    socket: impl AsyncRead + AsyncWrite + Unpin,
    traffic: &Traffic,
) -> Outcome {
    let (sender, connection) = h2::client::Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(socket)
        .await?;

    let body = Bytes::from(case.messages.concat());
    let call = |_| http2_call(case, headers.clone(), body.clone(), sender.clone(), traffic);
    tokio::select! {
        biased;
        _ = join_all((0..case.calls).map(call)) => Ok(()),
        ended = connection => Ok(ended?),
    }
}

async fn http2_call(
    case: &Case,
    headers: HeaderMap,
    mut body: Bytes,
    sender: SendRequest<Bytes>,
    traffic: &Traffic,
) -> Outcome {
    let uri = format!("http://balsa{}", case.path);
    let mut request = Request::builder().method(&case.verb).uri(uri).body(())?;
    *request.headers_mut() = headers;
    let (response, mut stream) = sender.ready().await?.send_request(request, body.is_empty())?;
    while !body.is_empty() {
        let frame = body.split_to(case.frame_bytes.min(body.len()));
        stream.send_data(frame, body.is_empty())?;
    }

    let (head, mut body) = response.await?.into_parts();
    traffic.add_grpc_status(&head.headers);
    while let Some(data) = body.data().await {
        traffic.add_body(head.status.is_success(), &data?);
    }
    traffic.add_grpc_status(&body.trailers().await?.unwrap_or_default());
    Ok(())
}

/// Pipelines the calls.
async fn http1(
    case: &Case,
    mut headers: HeaderMap,
    socket: impl AsyncRead + AsyncWrite,
    traffic: &Traffic,
) -> Outcome {
    let mut requests = Vec::new();
    headers.insert("content-length", case.body_bytes().into());
    for call in 1..=case.calls {
        if call == case.calls {
            headers.insert("connection", HeaderValue::from_static("close"));
        }
        requests.extend(format!("{} {} HTTP/1.1\r\n", case.verb, case.path).into_bytes());
        for (name, value) in &headers {
            requests.extend([name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat());
        }
        requests.extend(b"\r\n");
        requests.extend(case.messages.concat());
    }

    let (reader, mut writer) = tokio::io::split(socket);
    let (_, read) = tokio::join!(writer.write_all(&requests), read_http1(reader, traffic));
    read
}

/// Reads responses line by line, which is how the gateway separates the messages of a stream.
async fn read_http1(socket: impl AsyncRead + Unpin, traffic: &Traffic) -> Outcome {
    let mut lines = BufReader::new(socket).split(b'\n');
    let mut is_success = false;
    let mut is_head = false;
    while let Some(line) = lines.next_segment().await? {
        // A body need not end with a newline, so the next status line may follow it directly.
        let line = String::from_utf8_lossy(&line);
        if let Some((body, status)) = line.rsplit_once("HTTP/1.1 ") {
            traffic.add_body(is_success, body.as_bytes());
            is_success = status.starts_with('2');
            is_head = true;
        } else if is_head {
            is_head = line != "\r";
        } else {
            traffic.add_body(is_success, line.as_bytes());
        }
    }
    Ok(())
}

async fn websocket(
    case: &Case,
    headers: HeaderMap,
    socket: impl AsyncRead + AsyncWrite + Unpin,
    traffic: &Traffic,
) -> Outcome {
    let mut request = format!("ws://balsa{}", case.path).into_client_request()?;
    request.headers_mut().extend(headers);
    let (socket, _) = client_async(request, socket).await?;
    let (mut sink, mut responses) = socket.split();

    let mut messages = stream::iter(case.messages.iter().cloned().map(Message::Binary).map(Ok));
    let read = async {
        while let Some(Ok(response)) = responses.next().await {
            traffic.add_body(true, &response.into_data());
        }
    };
    let (sent, ()) = tokio::join!(sink.send_all(&mut messages), read);
    Ok(sent?)
}
