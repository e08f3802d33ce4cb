//! Coalesces the writes to a client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// The maximum number of buffered bytes.
const BUFFER_BYTES: usize = 16 * 1024;
/// Larger writes are not buffered, since copying them costs more than it saves.
const LARGE_WRITE_BYTES: usize = BUFFER_BYTES / 2;

/// A stream that coalesces small writes, and sends them once all ready tasks have run.
///
/// Applying a batch of commands completes many requests at once. Each is a task that passes its
/// response to the connection. Without the buffer, the connection would run after each task and
/// write the responses one by one, which would cost more CPU than the rest of the request.
///
/// So a flush returns success before the bytes are written. It wakes the task, and the next poll
/// writes them. This only works for a connection task, which reads or flushes on every poll and
/// shuts the stream down when it ends.
#[derive(Debug)]
pub(crate) struct ClientStream<S> {
    inner: S,
    buffer: BytesMut,
    /// Whether a flush was requested since the buffer was last written.
    is_due: bool,
    /// Whether the connection uses HTTP/1, which has one response at a time and flushes
    /// immediately.
    is_http1: bool,
    /// Dropped with the stream.
    _alive: Option<oneshot::Sender<()>>,
}

impl<S> ClientStream<S> {
    pub(crate) fn new(inner: S) -> ClientStream<S> {
        ClientStream {
            inner,
            buffer: BytesMut::new(),
            is_due: false,
            is_http1: false,
            _alive: None,
        }
    }

    /// Drops the sender when the stream ends.
    pub(crate) fn signal_end(self, alive: oneshot::Sender<()>) -> ClientStream<S> {
        ClientStream { _alive: Some(alive), ..self }
    }
}

impl<S: AsyncWrite + Unpin> ClientStream<S> {
    /// Returns the buffer for a write of `length` bytes, or `None` if the write is too large to
    /// buffer. First drains the buffer if it lacks room.
    fn poll_reserve(
        &mut self,
        context: &mut Context<'_>,
        length: usize,
    ) -> Poll<io::Result<Option<&mut BytesMut>>> {
        if self.buffer.len() + length > BUFFER_BYTES || length > LARGE_WRITE_BYTES {
            ready!(self.poll_write_buffer(context))?;
        }
        Poll::Ready(Ok((length <= LARGE_WRITE_BYTES).then_some(&mut self.buffer)))
    }

    /// Writes the buffer to the connection.
    fn poll_write_buffer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let written = Pin::new(&mut self.inner).poll_write(context, &self.buffer);
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }

        // Free the memory, so that idle connections hold none.
        self.buffer = BytesMut::new();
        // TLS buffers whatever the socket did not accept until it is flushed.
        ready!(Pin::new(&mut self.inner).poll_flush(context))?;

        self.is_due = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_due
            && let Poll::Ready(Err(error)) = self.poll_write_buffer(context)
        {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_http1 |= bytes.starts_with(b"HTTP/1.");
        let written = match ready!(self.poll_reserve(context, bytes.len()))? {
            Some(buffer) => {
                buffer.extend_from_slice(bytes);
                bytes.len()
            }
            None => ready!(Pin::new(&mut self.inner).poll_write(context, bytes))?,
        };
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [bytes] = slices {
            return self.poll_write(context, bytes);
        }

        self.is_http1 |= slices.first().is_some_and(|slice| slice.starts_with(b"HTTP/1."));

        let length = slices.iter().map(|slice| slice.len()).sum();
        if let Some(buffer) = ready!(self.poll_reserve(context, length))? {
            slices.iter().for_each(|slice| buffer.extend_from_slice(slice));
            return Poll::Ready(Ok(length));
        }
        Pin::new(&mut self.inner).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_http1 && !self.buffer.is_empty() && !self.is_due {
            self.is_due = true;
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        self.poll_write_buffer(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffer(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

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

    /// Counts how often a task was woken.
    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn is_done<T>(poll: Poll<io::Result<T>>) -> bool {
        matches!(poll, Poll::Ready(Ok(_)))
    }

    #[test]
    fn writes_before_the_next_poll_are_written_together() {
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(wakes.clone());
        let context = &mut Context::from_waker(&waker);
        let mut stream = ClientStream::new(Writes::default());
        let mut stream = Pin::new(&mut stream);
        assert!(is_done(stream.as_mut().poll_write(context, b"a")));
        assert!(is_done(stream.as_mut().poll_flush(context)));
        assert_eq!(
            wakes.0.load(Ordering::Relaxed),
            1,
            "without a wake-up the buffer would stay unwritten"
        );
        let parts = [IoSlice::new(b"b"), IoSlice::new(b"c")];
        assert!(is_done(stream.as_mut().poll_write_vectored(context, &parts)));
        assert!(stream.inner.0.is_empty());
        assert!(is_done(stream.as_mut().poll_flush(context)));
        assert_eq!(stream.inner.0, [b"abc"]);
        assert!(is_done(stream.as_mut().poll_flush(context)));
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "there was nothing to flush");
    }

    #[test]
    fn a_large_write_flushes_the_buffer_first() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut stream = ClientStream::new(Writes::default());
        let mut stream = Pin::new(&mut stream);
        let large = vec![7; LARGE_WRITE_BYTES + 1];
        assert!(is_done(stream.as_mut().poll_write(context, b"small")));
        assert!(is_done(stream.as_mut().poll_write(context, &large)));
        assert_eq!(stream.inner.0, [b"small".to_vec(), large]);
    }

    #[test]
    fn the_buffer_has_a_size_limit() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut stream = ClientStream::new(Writes::default());
        let mut stream = Pin::new(&mut stream);
        for _ in 0..100 {
            assert!(is_done(stream.as_mut().poll_write(context, &[1; 1000])));
            assert!(stream.buffer.len() <= BUFFER_BYTES);
        }
        assert_eq!(stream.inner.0.len(), 6);
        assert!(stream.inner.0.iter().all(|write| write.len() > BUFFER_BYTES - 1000));
    }

    #[test]
    fn a_shutdown_writes_the_buffer() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut stream = ClientStream::new(Writes::default());
        let mut stream = Pin::new(&mut stream);
        assert!(is_done(stream.as_mut().poll_write(context, b"bye")));
        assert!(is_done(stream.as_mut().poll_shutdown(context)));
        assert_eq!(stream.inner.0, [b"bye"]);
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_order_at_a_slow_reader() {
        let (mut reader, writer) = duplex(700);
        let sizes =
            [1, 300, LARGE_WRITE_BYTES, LARGE_WRITE_BYTES + 1, 5, 4000, BUFFER_BYTES + 3, 0, 9];
        let sent: Vec<u8> = (0..20 * sizes.iter().sum::<usize>()).map(|at| at as u8).collect();
        let expected = sent.clone();
        let writing = tokio::spawn(async move {
            let mut writer = ClientStream::new(writer);
            let mut left = &sent[..];
            for size in sizes.iter().cycle().take(20 * sizes.len()) {
                let (chunk, rest) = left.split_at(*size);
                writer.write_all(chunk).await.expect("the reader is open");
                writer.flush().await.expect("the reader is open");
                left = rest;
            }
            writer.shutdown().await.expect("the reader is open");
        });
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.expect("read to the end");
        writing.await.expect("join the task");
        assert!(received == expected);
    }

    #[tokio::test]
    async fn a_read_writes_the_buffer_first() {
        let (mut client, server) = duplex(64);
        let serving = tokio::spawn(async move {
            // Like TLS, this stream has its own buffer.
            let mut server = ClientStream::new(tokio::io::BufWriter::new(server));
            server.write_all(b"welcome").await.expect("the client is there");
            server.flush().await.expect("the client is there");
            let mut bytes = [0; 8];
            poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut bytes);
                Pin::new(&mut server).poll_read(context, &mut buffer)
            })
            .await
        });
        let mut received = [0; 7];
        client.read_exact(&mut received).await.expect("the data arrives without a request");
        assert_eq!(&received, b"welcome");
        drop(client);
        serving.await.expect("join the task").expect("the end is no error");
    }
}
