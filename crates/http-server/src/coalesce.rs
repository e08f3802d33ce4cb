//! Coalesces the frames that an HTTP/2 connection sends.
//!
//! Many calls of a connection finish at the same time, for example because they arrived in one read
//! or were committed in one batch. Each call is a task that passes its response to `h2`, and `h2`
//! flushes after every message. A system call and a TCP segment per response would cost more than
//! all other work on a small call, on both the server and the client.
//!
//! Small writes therefore stay in a buffer even when `h2` flushes. The connection's task sends the
//! buffer at the end of its next turn (its next poll), after the other ready tasks have added their
//! responses.
//!
//! `h2` also writes each frame of a large response separately, and most clients accept only frames
//! of 16 KiB. So the buffer grows to hold many frames, as long as the memory budget has room.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use balsa_memory_budget::Permit;
use balsa_panics::lock;
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How many bytes a connection may buffer without a permit.
pub(crate) const BUFFER_BYTES: usize = 16 * 1024;
/// The size of the buffer with a permit. Larger writes are not buffered.
const LARGE_BUFFER_BYTES: usize = 224 * 1024;

/// A stream with a write buffer. `h2` owns one clone, and the connection's task keeps another to
/// call [`CoalescingStream::end_turn`].
#[derive(Debug)]
pub(crate) struct CoalescingStream<S>(Arc<Mutex<Buffered<S>>>);

#[derive(Debug)]
struct Buffered<S> {
    inner: S,
    buffer: BytesMut,
    /// Reserves the memory for a buffer that has outgrown [`BUFFER_BYTES`].
    memory: Permit,
    /// Whether the buffer must be sent at the end of the connection's next poll. This is set once
    /// the bytes have been held back for one poll.
    is_due: bool,
}

impl<S> Clone for CoalescingStream<S> {
    fn clone(&self) -> CoalescingStream<S> {
        CoalescingStream(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    /// Creates the stream. `memory` is an empty permit, which grows with the buffer.
    pub(crate) fn new(inner: S, memory: Permit) -> CoalescingStream<S> {
        let buffered = Buffered { inner, buffer: BytesMut::new(), memory, is_due: false };
        CoalescingStream(Arc::new(Mutex::new(buffered)))
    }

    /// Call this at the end of each poll of the connection. It sends the buffer if the bytes were
    /// already held back in the previous poll. If bytes remain in the buffer, the task is woken
    /// again.
    pub(crate) fn end_turn(&self, context: &mut Context<'_>) -> io::Result<()> {
        let mut this = lock(&self.0);
        if this.is_due {
            let _sent_or_blocked = this.poll_send(context)?;
        } else if !this.buffer.is_empty() {
            this.is_due = true;
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Sends the buffer now.
    pub(crate) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.0).poll_send(context)
    }
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    /// Writes the buffered bytes to the inner stream, and flushes that stream.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;

        // TLS buffers whatever the socket did not accept until it is flushed.
        let flushed = Pin::new(&mut self.inner).poll_flush(context);
        self.is_due = flushed.is_pending();
        flushed
    }

    /// Writes the buffered bytes to the inner stream, without flushing it.
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }

        // Free the memory, so that idle connections hold none.
        self.buffer = BytesMut::new();
        self.memory.try_resize(0);
        self.is_due = false;
        Poll::Ready(Ok(()))
    }

    /// Makes room for `length` more bytes in the buffer. Returns whether that was possible.
    fn reserve(&mut self, length: usize) -> bool {
        if self.memory.amount() > 0 {
            return length <= self.buffer.capacity() - self.buffer.len();
        }

        let total = self.buffer.len() + length;
        if total <= BUFFER_BYTES {
            return true;
        }
        let may_grow =
            total <= LARGE_BUFFER_BYTES && self.memory.try_resize(LARGE_BUFFER_BYTES as u64);
        if may_grow {
            self.buffer.reserve(LARGE_BUFFER_BYTES - self.buffer.len());
        }
        may_grow
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut this = lock(&self.0);
        let length: usize = slices.iter().map(|slice| slice.len()).sum();

        if !this.reserve(length) {
            // Drain without flushing. A successful flush would reset the socket's stall detection,
            // although the client may still not be reading.
            ready!(this.poll_drain(context))?;
            if !this.reserve(length) {
                return Pin::new(&mut this.inner).poll_write_vectored(context, slices);
            }
        }

        for slice in slices {
            this.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.0).inner.is_write_vectored()
    }

    /// Flushes only if the buffer is empty. Buffered bytes are sent later, by
    /// [`CoalescingStream::end_turn`].
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = lock(&self.0);
        if this.buffer.is_empty() { this.poll_send(context) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = lock(&self.0);
        ready!(this.poll_send(context))?;
        Pin::new(&mut this.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use balsa_memory_budget::{Limits, Pool};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, duplex};

    use super::*;
    use crate::clients::ClientRegistry;
    use crate::socket::Socket;

    /// A stream that records each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn writes(stream: &CoalescingStream<Writes>) -> Vec<Vec<u8>> {
        lock(&stream.0).inner.0.clone()
    }

    fn pool(common: u64) -> Pool {
        Pool::new(Limits { common, reserve: 0, share: u64::MAX, minimum: 0 })
    }

    /// An empty permit of a pool that is exhausted.
    fn no_memory() -> Permit {
        let pool = pool(1 << 20);
        std::mem::forget(pool.account().try_acquire(1 << 20).expect("the pool is new"));
        pool.account().empty_permit()
    }

    /// Counts how often a task was woken.
    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn the_writes_of_two_turns_are_sent_together_in_spite_of_flushes() -> io::Result<()> {
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(wakes.clone());
        let context = &mut Context::from_waker(&waker);
        let mut stream = CoalescingStream::new(Writes::default(), no_memory());

        for turn in [b"abc", b"def"] {
            for byte in turn {
                stream.write_u8(*byte).await?;
                stream.flush().await?;
            }
            assert!(writes(&stream).is_empty());
            stream.end_turn(context)?;
            assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "only the first turn asks for another");
        }
        assert_eq!(writes(&stream), [b"abcdef"]);

        stream.end_turn(context)?;
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "there was nothing to send");
        Ok(())
    }

    #[tokio::test]
    async fn a_large_write_sends_the_buffer_first() -> io::Result<()> {
        let mut stream = CoalescingStream::new(Writes::default(), no_memory());
        let large = vec![7; BUFFER_BYTES + 1];
        stream.write_all(b"small").await?;
        stream.write_all(&large).await?;
        assert_eq!(writes(&stream), [b"small".to_vec(), large]);
        Ok(())
    }

    #[tokio::test]
    async fn a_blocked_write_does_not_wake_its_own_task() {
        let pools = crate::test_pools();
        let connection = Arc::new(ClientRegistry::default()).open(None, &pools, None);
        let (mut client, server) = duplex(100);
        client.write_all(&[0; 100]).await.expect("there is room");
        let mut stream = CoalescingStream::new(Socket::new(server, connection), no_memory());
        stream.write_all(&[0; 100]).await.expect("the bytes are buffered");

        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(wakes.clone());
        let context = &mut Context::from_waker(&waker);
        for _turn in 0..10 {
            let _ = Pin::new(&mut stream).poll_read(context, &mut ReadBuf::new(&mut [0; 10]));
            let large = [0; BUFFER_BYTES + 1];
            assert!(Pin::new(&mut stream).poll_write(context, &large).is_pending());
            stream.end_turn(context).expect("the client is there");
        }
        assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn the_frames_of_a_large_response_are_sent_together_and_charged() -> io::Result<()> {
        const FRAME_BYTES: usize = 9 + (16 << 10);
        let account = pool(1 << 20).account();
        let mut stream = CoalescingStream::new(Writes::default(), account.empty_permit());
        for _ in 0..30 {
            stream.write_all(&[1; FRAME_BYTES]).await?;
            stream.flush().await?;
            assert_eq!(account.held(), LARGE_BUFFER_BYTES as u64);
        }
        stream.shutdown().await?;

        let frames: Vec<_> =
            writes(&stream).iter().map(|write| write.len() / FRAME_BYTES).collect();
        assert_eq!(frames, [13, 13, 4]);
        assert_eq!(account.held(), 0);
        Ok(())
    }

    #[tokio::test]
    async fn the_buffer_stays_small_without_memory() -> io::Result<()> {
        let mut stream = CoalescingStream::new(Writes::default(), no_memory());
        for _ in 0..100 {
            stream.write_all(&[1; 1000]).await?;
        }
        assert_eq!(writes(&stream), vec![vec![1; 16_000]; 6]);
        Ok(())
    }

    #[tokio::test]
    async fn a_shutdown_sends_the_buffer() -> io::Result<()> {
        let mut stream = CoalescingStream::new(Writes::default(), no_memory());
        stream.write_all(b"bye").await?;
        stream.shutdown().await?;
        assert_eq!(writes(&stream), [b"bye"]);
        Ok(())
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_order_at_a_slow_reader_without_a_shutdown() -> io::Result<()> {
        let (mut reader, writer) = duplex(700);
        let sizes = [1, 300, BUFFER_BYTES, LARGE_BUFFER_BYTES + 1, 5, BUFFER_BYTES + 3, 0, 4000, 9];
        let sent: Vec<u8> = (0..20 * sizes.iter().sum::<usize>()).map(|at| at as u8).collect();
        let expected = sent.clone();

        // Like TLS, this stream has a second buffer.
        let stream =
            CoalescingStream::new(BufWriter::new(writer), pool(1 << 20).account().empty_permit());
        let mut writer = stream.clone();
        let writing = async move {
            let mut left = &sent[..];
            for size in sizes.iter().cycle().take(20 * sizes.len()) {
                let (chunk, rest) = left.split_at(*size);
                writer.write_all(chunk).await?;
                writer.flush().await?;
                left = rest;
            }
            std::future::pending::<io::Result<()>>().await
        };
        tokio::spawn(async move {
            let mut writing = pin!(writing);
            poll_fn(|context| {
                let written = writing.as_mut().poll(context);
                stream.end_turn(context)?;
                written
            })
            .await
        });

        let mut received = vec![0; expected.len()];
        reader.read_exact(&mut received).await?;
        assert!(received == expected);
        Ok(())
    }
}
