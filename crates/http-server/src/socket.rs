//! A wrapper for a client's socket, underneath HTTP/1, HTTP/2 and WebSockets.
//!
//! The wrapper counts the traffic, and limits how much is read at a time. It closes the connection
//! if the client does not read its responses while other clients wait for the memory that those
//! responses hold.
//!
//! **Reading is throttled while writes block.** The protocol libraries respond to some input
//! themselves, such as pings, and queue those responses without a limit. Without the throttle, a
//! client that keeps sending but never reads could exhaust memory. A response that waits for HTTP/2
//! flow control does not count as a blocked write, so the client's window updates are still read.
//!
//! **The libraries' buffers are charged to the memory budget.** The libraries do not report the
//! sizes of their buffers, so the wrapper estimates them from the reads and writes that it sees.
//! The connection fails if there is no memory for the buffers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use balsa_memory_budget::Permit;
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use crate::call::StallDetector;
use crate::clients::ClientConnection;
use crate::coalesce;
use crate::frames::{self, FrameScanner, TOO_MANY_PINGS};

/// The most bytes that are buffered while the HTTP/2 handshake is delayed. Some clients send
/// requests without waiting for the handshake.
const MAX_UNREAD_BYTES: usize = 16 << 10;

/// How many bytes a socket must write for each byte that it reads, while its writes are blocking.
///
/// Reading cannot stop entirely. A large response on a slow link blocks writes all the time, and
/// the client's cancellations and lease renewals must still get through. For example, after reading
/// 100 bytes, the socket must write 3,200 bytes before it reads again.
///
/// This ratio keeps memory bounded. The automatic responses of the protocol libraries, such as ping
/// acknowledgements, are less than 32 times as large as the input that causes them.
const WRITTEN_PER_READ_BYTE: usize = 32;

/// The initial size of the read buffer in hyper and `h2`. A read of more than half this size is
/// taken as a sign that the buffer grows, and the connection is charged for the growth.
const INITIAL_READ_BUFFER_BYTES: usize = 8 << 10;
/// The most data that the TLS layer buffers while writes block.
const TLS_WRITE_BUFFER_BYTES: usize = 64 << 10;

/// The memory that `h2` may hold while it waits for a CONTINUATION frame. A partial header block
/// can decode to hundreds of short headers, and there is no call yet to charge them to.
const SPLIT_HEADERS_BYTES: usize = 128 << 10;

/// How many more bytes the connection may read before it must yield.
///
/// When the credit is zero, reads return `Pending` without registering a waker. The code that
/// raises the credit must therefore poll the connection again itself.
pub(crate) type ReadCredit = Arc<AtomicUsize>;

#[derive(Debug)]
pub(crate) struct Socket<S> {
    inner: S,
    connection: Arc<ClientConnection>,
    /// Bytes that have been received, but not yet passed to the protocol library.
    unread: BytesMut,
    /// How many bytes at the start of `unread` have been scanned, and may be passed on.
    scanned: usize,
    credit: ReadCredit,
    stall: StallDetector,
    /// Whether the latest write or flush was pending.
    is_blocked: bool,
    /// How many more bytes must be written before reading resumes. This applies only while writes
    /// are blocking.
    write_debt: usize,
    /// The task to wake when the socket may be read again.
    reader: Option<Waker>,
    /// The frame scanner, if the client speaks HTTP/2.
    frames: Option<FrameScanner>,
    /// How much the read buffers have grown, in bytes. They do not shrink.
    read_buffer_growth: usize,
    /// Reserves the memory for buffers that have grown. The buffers of a quiet connection are
    /// covered by a fixed charge in the connection table.
    memory: Permit,
    /// A sender that is dropped with the socket, which completes [`Socket::dropped`].
    alive: Option<oneshot::Sender<()>>,
}

impl<S: AsyncRead + Unpin> Socket<S> {
    pub(crate) fn new(inner: S, connection: Arc<ClientConnection>) -> Socket<S> {
        Socket {
            inner,
            memory: connection.by_address.accounts.calls.empty_permit(),
            connection,
            unread: BytesMut::new(),
            scanned: 0,
            credit: Arc::new(usize::MAX.into()),
            stall: StallDetector::default(),
            is_blocked: false,
            write_debt: 0,
            reader: None,
            frames: None,
            read_buffer_growth: 0,
            alive: None,
        }
    }

    pub(crate) fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Returns a future that completes when the socket is dropped.
    pub(crate) fn dropped(&mut self) -> oneshot::Receiver<()> {
        let (alive, dropped) = oneshot::channel();
        self.alive = Some(alive);
        dropped
    }

    /// Returns a handle to the socket's [`ReadCredit`], which is initially unlimited.
    pub(crate) fn credit(&self) -> ReadCredit {
        Arc::clone(&self.credit)
    }

    /// Reads enough of the client's first bytes to identify the protocol. Returns `true` for
    /// HTTP/2.
    pub(crate) async fn read_preface(&mut self, min_ping_interval: Duration) -> io::Result<bool> {
        let mut start = BytesMut::with_capacity(256);

        let is_http2 = loop {
            if let Some(is_http2) = frames::is_http2(&start) {
                break is_http2;
            }
            if self.inner.read_buf(&mut start).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        };

        self.connection.received.add(start.len() as u64);
        self.unread = start;
        self.frames = is_http2.then(|| FrameScanner::new(min_ping_interval));
        Ok(is_http2)
    }

    /// Whether the first request has the method `GET` or `HEAD`. Call this after the preface.
    pub(crate) fn begins_with_read(&self) -> bool {
        matches!(self.unread.first(), Some(b'G' | b'H'))
    }

    /// Returns when the client disconnects. This is cancel safe.
    ///
    /// Any bytes that the client sends in the meantime are kept for later reads. Once
    /// [`MAX_UNREAD_BYTES`] are buffered, this stops reading and no longer detects a disconnect.
    pub(crate) async fn closed(&mut self) {
        while self.unread.len() < MAX_UNREAD_BYTES {
            match self.inner.read_buf(&mut self.unread).await {
                Ok(0) | Err(_) => return,
                Ok(bytes) => self.connection.received.add(bytes as u64),
            }
            if self.charge_read(self.unread.len(), 0).is_err() {
                return;
            }
        }
        std::future::pending().await
    }
}

impl<S> Socket<S> {
    fn may_read(&self) -> bool {
        !self.is_blocked || self.write_debt == 0
    }

    fn has_split_headers(&self) -> bool {
        self.frames.as_ref().is_some_and(|frames| frames.has_split_headers)
    }

    /// Returns how many of these bytes may be passed to the protocol library, and deducts them from
    /// the read credit.
    fn scan(&mut self, bytes: &mut [u8]) -> usize {
        let mut credit = self.credit.load(Ordering::Relaxed);
        let scanned = match &mut self.frames {
            Some(frames) => frames.scan(bytes, &mut credit, self.connection.sent.get()),
            None => bytes.len(),
        };
        self.credit.store(credit.saturating_sub(scanned), Ordering::Relaxed);
        scanned
    }

    /// If it is time to acknowledge a [deferred ping](crate::bdp), inserts that ping in front of
    /// the unread bytes.
    fn insert_due_ping(&mut self) {
        if self.scanned == 0
            && let Some(frames) = &mut self.frames
            && let Some(ping) = frames.take_due_ping(self.connection.sent.get())
        {
            let rest = std::mem::replace(&mut self.unread, ping.into());
            self.unread.extend_from_slice(&rest);
            self.scanned = ping.len();
        }
    }

    /// Copies as many of the unread bytes into `buffer` as the scanner allows. Returns their
    /// number.
    fn take_unread(&mut self, buffer: &mut ReadBuf<'_>) -> usize {
        if self.scanned == 0 {
            let mut unread = std::mem::take(&mut self.unread);
            self.scanned = self.scan(&mut unread);
            self.unread = unread;
        }

        let bytes = self.scanned.min(buffer.remaining());
        buffer.put_slice(&self.unread[..bytes]);
        self.scanned -= bytes;
        self.unread.advance(bytes);
        if self.unread.is_empty() {
            // Free the memory, so that idle connections hold none.
            self.unread = BytesMut::new();
        }
        bytes
    }

    /// Updates the estimated size of the read buffers after a read, and charges it to the budget.
    /// `bytes` were read into a buffer with `room` bytes of free space.
    fn charge_read(&mut self, bytes: usize, room: usize) -> io::Result<()> {
        // A large free space reveals that the library has grown its buffer, even if the data
        // arrives in small pieces.
        let size = bytes.max(room.saturating_sub(INITIAL_READ_BUFFER_BYTES));
        if size > INITIAL_READ_BUFFER_BYTES / 2 {
            // Buffers grow by doubling.
            self.read_buffer_growth = self.read_buffer_growth.max(2 * size);
        }
        self.charge()
    }

    fn charge(&mut self) -> io::Result<()> {
        let mut bytes = self.read_buffer_growth;

        if self.has_split_headers() {
            bytes += SPLIT_HEADERS_BYTES;
        }
        if self.is_blocked {
            bytes += coalesce::BUFFER_BYTES
                + if self.connection.is_tls() { TLS_WRITE_BUFFER_BYTES } else { 0 };
        }

        if self.memory.force_resize(bytes as u64) {
            return Ok(());
        }
        self.connection.clients.rejected.add(1);
        Err(io::Error::other("there is no memory for the buffers of the connection"))
    }

    /// Counts the bytes of a completed write. If the write is pending, checks whether the client
    /// has stalled.
    fn count(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.is_blocked = written.is_pending();
        self.charge()?;

        if let Poll::Ready(Ok(bytes)) = written {
            self.connection.sent.add(bytes as u64);
            self.write_debt = self.write_debt.saturating_sub(bytes);
        }

        if self.may_read()
            && let Some(reader) = self.reader.take()
        {
            reader.wake();
        }

        let connection = &self.connection;
        let others_wait = || connection.blocks_a_response();
        if self.is_blocked && self.stall.poll(context, [connection.sent.get(); 2], others_wait) {
            connection.clients.stalled.add(1);
            return Poll::Ready(Err(io::Error::other("the client does not read its responses")));
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.may_read() {
            self.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        if self.scanned == 0 && self.credit.load(Ordering::Relaxed) == 0 {
            return Poll::Pending;
        }

        self.insert_due_ping();

        let start = buffer.filled().len();
        let room = buffer.remaining();
        let mut bytes = if self.unread.is_empty() { 0 } else { self.take_unread(buffer) };

        // Any bytes still in `unread` are an incomplete frame, so read more from the socket.
        while bytes == 0 && room > 0 {
            ready!(Pin::new(&mut self.inner).poll_read(context, buffer))?;
            let received = &mut buffer.filled_mut()[start..];
            self.connection.received.add(received.len() as u64);
            self.charge_read(received.len(), room)?;

            if received.is_empty() {
                // The connection has ended. Pass on any incomplete frame, so that the library
                // reports it.
                self.scanned = self.unread.len();
                bytes = self.take_unread(buffer);
                break;
            }

            // Usually all received bytes can be passed on in place, without a copy.
            if self.unread.is_empty() {
                bytes = self.scan(received);
            }
            self.unread.extend_from_slice(&received[bytes..]);
            buffer.set_filled(start + bytes);
            if bytes == 0 {
                bytes = self.take_unread(buffer);
            }
        }

        if self.has_split_headers() {
            self.charge()?;
        }
        if self.is_blocked {
            self.write_debt = bytes * WRITTEN_PER_READ_BYTE;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.count(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.count(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(context).map_ok(|()| 0);
        ready!(self.count(context, flushed))?;
        self.stall = StallDetector::default();

        if self.frames.as_ref().is_some_and(|frames| frames.pings.is_exceeded()) {
            // If the frame cannot be written immediately, the client does not learn the reason.
            let _ = Pin::new(&mut self.inner).poll_write(context, TOO_MANY_PINGS);
            return Poll::Ready(Err(io::Error::other("the client pings too often")));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use balsa_memory_budget::Pools;
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::task::coop::unconstrained;

    use super::*;
    use crate::bdp::BDP_PING;
    use crate::clients::ClientRegistry;
    use crate::frames::{END_HEADERS, HEADERS, PREFACE, STREAM_CREDIT};

    /// A client and its socket, with room for `capacity` bytes in each direction.
    fn connect(pools: &Pools, capacity: usize) -> (DuplexStream, Socket<DuplexStream>) {
        let (client, server) = duplex(capacity);
        let clients = Arc::new(ClientRegistry::default());
        let connection = clients.open(None, pools, None);
        (client, Socket::new(server, connection))
    }

    fn pools() -> Pools {
        crate::test_pools()
    }

    /// How many bytes can be read now, up to `limit`.
    fn try_read(socket: &mut Socket<DuplexStream>, limit: usize) -> Option<usize> {
        socket.read(&mut vec![0; limit]).now_or_never().map(|read| read.expect("read"))
    }

    fn write_until_blocked(socket: &mut Socket<DuplexStream>) {
        assert!(socket.write_all(&[0; 4096]).now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_blocked_socket_is_read_only_as_its_client_reads() {
        let (mut client, mut socket) = connect(&pools(), 1000);
        client.write_all(&[0; 1000]).await.expect("send");
        write_until_blocked(&mut socket);
        assert_eq!(try_read(&mut socket, 10), Some(10));
        assert_eq!(try_read(&mut socket, 10), None);

        client.read_exact(&mut [0; 10 * WRITTEN_PER_READ_BYTE - 1]).await.expect("receive");
        write_until_blocked(&mut socket);
        assert_eq!(try_read(&mut socket, 10), None);

        client.read_exact(&mut [0; 1]).await.expect("receive");
        write_until_blocked(&mut socket);
        assert_eq!(try_read(&mut socket, 10), Some(10));

        client.read_exact(&mut [0; 1]).await.expect("receive");
        socket.write_all(&[0]).await.expect("the last byte fits");
        assert_eq!(try_read(&mut socket, 1000), Some(980));
    }

    #[tokio::test]
    async fn a_turn_passes_on_only_the_streams_that_its_credit_covers() {
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let headers = [0, 0, 4, HEADERS, 0, 0, 0, 0, 1, 0, 0, 0, HEADERS];
        let sent = [PREFACE, &settings, &headers.repeat(20)].concat();
        for bytes_per_read in [1, 5, 13, 1000] {
            let (mut client, mut socket) = connect(&pools(), 1000);
            client.write_all(&sent).await.expect("send");
            assert!(socket.read_preface(Duration::ZERO).await.expect("read the preface"));

            let mut received = Vec::new();
            let mut buffer = vec![0; bytes_per_read];
            for turn in 1..=5 {
                socket.credit().store(4 * STREAM_CREDIT, Ordering::Relaxed);
                while let Some(read) = socket.read(&mut buffer).now_or_never() {
                    received.extend_from_slice(&buffer[..read.expect("read")]);
                }
                let frames = received.len() - PREFACE.len() - settings.len();
                // The rest of a turn's last frame may follow in the next turn.
                assert_eq!(frames.div_ceil(headers.len()), 4 * turn);
            }

            socket.credit().store(usize::MAX, Ordering::Relaxed);
            drop(client);
            socket.read_to_end(&mut received).await.expect("read the rest");
            assert_eq!(received, sent);
        }
    }

    #[tokio::test]
    async fn a_bdp_ping_is_acknowledged_once_a_window_is_sent() {
        let settings =
            |window: u32| [&[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4], &window.to_be_bytes()[..]].concat();
        let keepalive = [&BDP_PING[..9], &[0; 8]].concat();
        let ack = |ping: &[u8]| [&ping[..4], &[1], &ping[5..]].concat();

        for bytes_per_write in [1, 1000] {
            let (mut client, mut socket) = connect(&pools(), 1000);
            let connection = Arc::clone(&socket.connection);
            client.write_all(&[PREFACE, &settings(1000)].concat()).await.expect("send");
            assert!(socket.read_preface(Duration::ZERO).await.expect("read the preface"));
            let mut server = h2::server::handshake(socket).await.expect("handshake");

            let mut response_to = async |frame: &[u8]| {
                assert!(unconstrained(server.accept()).now_or_never().is_none());
                for piece in frame.chunks(bytes_per_write) {
                    client.write_all(piece).await.expect("send");
                    assert!(unconstrained(server.accept()).now_or_never().is_none());
                }
                let mut response = Vec::new();
                unconstrained(client.read_to_end(&mut response)).now_or_never();
                response
            };

            for window in [100_000, 200_000] {
                response_to(&settings(window)).await;
                assert_eq!(response_to(BDP_PING).await, b"");

                connection.sent.add(u64::from(window) - 100);
                assert_eq!(response_to(&keepalive).await, ack(&keepalive));

                connection.sent.add(100);
                assert_eq!(response_to(&[]).await, ack(BDP_PING));
            }
        }
    }

    #[tokio::test]
    async fn a_header_block_is_charged_if_it_has_several_frames() {
        let pools = pools();
        let (mut client, mut socket) = connect(&pools, 1000);
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        client.write_all(&[PREFACE, &settings].concat()).await.expect("send");
        assert!(socket.read_preface(Duration::ZERO).await.expect("read the preface"));

        for (flags, charged) in [(END_HEADERS, 0), (0, SPLIT_HEADERS_BYTES)] {
            client.write_all(&[0, 0, 1, HEADERS, flags, 0, 0, 0, 1, 0x82]).await.expect("send");
            while try_read(&mut socket, 1).is_some() {}
            assert_eq!(pools.calls.usage().used as usize, charged);
        }
    }

    #[tokio::test]
    async fn buffers_are_charged_as_they_fill() {
        let pools = pools();
        let used = || pools.calls.usage().used as usize;
        let (mut client, mut socket) = connect(&pools, 1000);
        client.write_all(&[0; 1000]).await.expect("send");
        socket.read_exact(&mut [0; 100]).await.expect("receive");
        assert_eq!(used(), 0);

        write_until_blocked(&mut socket);
        assert_eq!(used(), coalesce::BUFFER_BYTES);
        socket.flush().await.expect("flush");
        assert_eq!(used(), 0);

        try_read(&mut socket, 32 << 10);
        assert!(used() >= 32 << 10);

        let mut others = pools.calls.account().empty_permit();
        others.force_resize(8 << 20);
        client.write_all(&[0]).await.expect("send");
        socket.read(&mut vec![0; 8 << 20]).await.expect_err("the pool has no room");
    }
}
