//! A TCP proxy that adds a fixed latency, without limiting bandwidth.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// The maximum size of a relayed chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// The maximum number of chunks in flight on one connection.
const MAX_CHUNKS: usize = 4096;

/// A running proxy. It stops when it is dropped.
pub struct Proxy(JoinHandle<()>);

impl Proxy {
    /// Accepts connections on `from` and relays them to `to`.
    pub async fn start(from: SocketAddr, to: SocketAddr, one_way: Duration) -> Proxy {
        let listener = TcpListener::bind(from).await.expect("bind address");
        Proxy(tokio::spawn(async move {
            let mut relays = JoinSet::new();
            loop {
                let (incoming, _) = listener.accept().await.expect("accept connection");
                relays.spawn(relay(incoming, to, one_way));
                while relays.try_join_next().is_some() {}
            }
        }))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Relays a connection. If the other address does not listen, the connection is closed.
async fn relay(incoming: TcpStream, to: SocketAddr, one_way: Duration) {
    let Ok(outgoing) = TcpStream::connect(to).await else { return };
    for stream in [&incoming, &outgoing] {
        stream.set_nodelay(true).expect("set TCP_NODELAY");
    }
    let ((incoming_read, incoming_write), (outgoing_read, outgoing_write)) =
        (incoming.into_split(), outgoing.into_split());
    tokio::join!(
        copy_with_delay(incoming_read, outgoing_write, one_way),
        copy_with_delay(outgoing_read, incoming_write, one_way)
    );
}

/// Copies data in one direction, with the delay. The end of the connection is delayed, too.
async fn copy_with_delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, one_way: Duration) {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let chunk = (Instant::now() + one_way, buffer[..length].to_vec());
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            tokio::time::sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
