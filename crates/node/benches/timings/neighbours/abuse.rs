//! Clients that flood a member, do not read, or do not finish their requests.

use std::error::Error;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use balsa_testkit::process::lower_priority;
use balsa_testkit::process::methods::framed;
use bytes::Bytes;
use futures_util::future::try_join_all;
use h2::client::SendRequest;
use tokio::io::{AsyncWriteExt as _, copy, sink};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::targets::{Protocol, Target};

/// How many gRPC connections there are, and how many of the other protocols.
const GRPC_CONNECTIONS: usize = 8;
const OTHER_CONNECTIONS: usize = 128;

/// A flood repeats a message this often on a stream.
const STREAM_MESSAGES: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Abuse {
    /// Ordinary requests, as fast as possible.
    Flood,
    /// Ordinary requests whose responses are never read.
    Unread,
    /// The largest request without its last byte.
    HalfSent,
    /// The largest request, as fast as possible.
    Largest,
}

/// Any error ends a connection, and the client connects again.
type Ended = Result<(), Box<dyn Error + Send + Sync>>;

/// A target with its encoded request.
struct Request {
    target: Target,
    bytes: Bytes,
}

struct Attack {
    abuse: Abuse,
    requests: Vec<Request>,
    begun: AtomicU64,
}

impl Abuse {
    pub(crate) const ALL: [Abuse; 4] =
        [Abuse::Flood, Abuse::Unread, Abuse::HalfSent, Abuse::Largest];

    /// Abuses targets of one protocol, and returns how many requests were begun. In production the
    /// clients would run on other machines, so their thread has a low priority.
    pub(crate) async fn run(self, targets: Vec<Target>, duration: Duration) -> u64 {
        let is_grpc = targets[0].protocol == Protocol::Grpc;
        let requests =
            targets.into_iter().map(|target| Request { bytes: self.encode(&target), target });
        let attack =
            Arc::new(Attack { abuse: self, requests: requests.collect(), begun: 0.into() });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(lower_priority)
            .enable_all()
            .build()
            .expect("build runtime");
        for number in 0..if is_grpc { GRPC_CONNECTIONS } else { OTHER_CONNECTIONS } {
            let attack = Arc::clone(&attack);
            runtime.spawn(async move {
                loop {
                    let _ = if is_grpc { attack.grpc().await } else { attack.http(number).await };
                    sleep(Duration::from_millis(10)).await;
                }
            });
        }
        sleep(duration).await;
        tokio::task::block_in_place(|| drop(runtime));
        attack.begun.load(Ordering::Relaxed)
    }

    fn encode(self, target: &Target) -> Bytes {
        let is_large = matches!(self, Abuse::HalfSent | Abuse::Largest);
        let message = if is_large { &target.largest } else { &target.ordinary };
        let count = if target.is_stream && !is_large { STREAM_MESSAGES } else { 1 };
        let mut bytes = match target.protocol {
            Protocol::Grpc => framed(0, message).repeat(count),
            Protocol::Http => {
                let verb = if target.ordinary.is_empty() { "GET" } else { "POST" };
                let length = message.len() * count;
                let head = format!(
                    "{verb} {} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n",
                    target.path
                );
                [head.into_bytes(), message.repeat(count)].concat()
            }
            Protocol::WebSocket => websocket_frame(message).repeat(count),
        };
        bytes.truncate(bytes.len() - usize::from(self == Abuse::HalfSent));
        bytes.into()
    }
}

impl Attack {
    async fn grpc(&self) -> Ended {
        let socket = TcpStream::connect(&self.requests[0].target.endpoint).await?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(1 << 30).initial_window_size(64 << 10);
        let (client, connection) = builder.handshake(socket).await?;
        let streams = if self.abuse == Abuse::Unread { 500 } else { 64 };
        let calls = try_join_all((0..streams).map(|_| self.grpc_calls(client.clone())));
        tokio::select! {
            ended = connection => Ok(ended?),
            ended = calls => ended.map(drop),
        }
    }

    /// Makes one call after the other.
    async fn grpc_calls(&self, mut client: SendRequest<Bytes>) -> Ended {
        loop {
            let number = self.begun.fetch_add(1, Ordering::Relaxed) as usize;
            let Request { target, bytes } = &self.requests[number % self.requests.len()];
            let head = http::Request::post(format!("http://a{}", target.path));
            let head = head.header("content-type", "application/grpc").body(())?;
            client = client.ready().await?;
            let (response, mut body) = client.send_request(head, false)?;
            body.send_data(bytes.clone(), self.abuse != Abuse::HalfSent && !target.is_stream)?;
            if matches!(self.abuse, Abuse::Unread | Abuse::HalfSent) {
                return pending().await;
            }
            // Some calls never end.
            let _ = tokio::time::timeout(Duration::from_secs(1), async {
                let mut body = response.await?.into_body();
                while let Some(data) = body.data().await {
                    body.flow_control().release_capacity(data?.len())?;
                }
                Ok::<_, h2::Error>(())
            })
            .await;
        }
    }

    /// Sends requests on one connection without waiting for the responses.
    async fn http(&self, number: usize) -> Ended {
        let Request { target, bytes } = &self.requests[number % self.requests.len()];
        let (mut input, mut output) = TcpStream::connect(&target.endpoint).await?.into_split();
        if target.protocol == Protocol::WebSocket {
            let head = format!(
                "GET {} HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                 sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
                target.path
            );
            output.write_all(head.as_bytes()).await?;
            input.readable().await?;
        }
        let send = async {
            loop {
                self.begun.fetch_add(1, Ordering::Relaxed);
                output.write_all(bytes).await?;
                if self.abuse == Abuse::HalfSent {
                    return pending().await;
                }
                // Otherwise this would only fill the socket's buffer.
                sleep(Duration::from_millis(1)).await;
            }
        };
        let mut nowhere = sink();
        tokio::select! {
            ended = send => ended,
            read = copy(&mut input, &mut nowhere), if self.abuse != Abuse::Unread => Ok(read.map(drop)?),
        }
    }
}

/// A text frame with a mask of zeros (RFC 6455, section 5.2).
fn websocket_frame(message: &[u8]) -> Vec<u8> {
    [&[0x81, 0xff][..], &(message.len() as u64).to_be_bytes(), &[0; 4], message].concat()
}
