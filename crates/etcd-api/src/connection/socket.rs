//! A client's socket. It counts the traffic, limits how much is read at a time, and fails if the
//! client does not read while others wait for its memory.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use crate::call::Stall;
use crate::clients::ClientConnection;

/// An HTTP/2 client starts with these bytes, and a SETTINGS frame (RFC 9113, section 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The head of a frame starts with its length, in three bytes.
pub const FRAME_HEAD_BYTES: usize = 9;
/// A longer frame is invalid, which the HTTP/2 library then reports.
pub const MAX_FRAME_BYTES: usize = 16 << 10;
/// Some clients send requests without waiting for the handshake. Reading ahead stops at this size.
const MAX_UNREAD_BYTES: usize = 16 << 10;

/// How many more bytes may be read. At zero, reading is pending and no task is woken: a caller that
/// lowers the credit must poll again after raising it.
pub type ReadCredit = Arc<AtomicUsize>;

#[derive(Debug)]
pub struct Socket<S> {
    inner: S,
    connection: Arc<ClientConnection>,
    /// Bytes that were read before the connection was served, and must be read again.
    unread: BytesMut,
    credit: ReadCredit,
    stall: Stall,
}

impl<S: AsyncRead + Unpin> Socket<S> {
    pub fn new(inner: S, connection: Arc<ClientConnection>) -> Socket<S> {
        let credit = Arc::new(usize::MAX.into());
        Socket { inner, connection, unread: BytesMut::new(), credit, stall: Stall::default() }
    }

    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// The credit for reading, which starts out unlimited.
    pub fn credit(&self) -> ReadCredit {
        Arc::clone(&self.credit)
    }

    /// Waits until the client has sent HTTP/2's whole preface, or something else. Returns which.
    pub async fn read_preface(&mut self) -> io::Result<bool> {
        let mut start = BytesMut::with_capacity(256);
        let is_http2 = loop {
            if !start.iter().zip(PREFACE).all(|(found, expected)| found == expected) {
                break false;
            }
            if let Some(&[high, middle, low, ..]) = start.get(PREFACE.len()..) {
                let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                if length > MAX_FRAME_BYTES
                    || start.len() >= PREFACE.len() + FRAME_HEAD_BYTES + length
                {
                    break true;
                }
            }
            if self.inner.read_buf(&mut start).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        };
        self.connection.received.add(start.len() as u64);
        self.unread = start;
        Ok(is_http2)
    }

    /// Returns when the client disconnects, unless it sends more than [`MAX_UNREAD_BYTES`] first.
    /// What it sends is kept for later reads. This is cancel safe.
    pub async fn closed(&mut self) {
        while self.unread.len() < MAX_UNREAD_BYTES {
            match self.inner.read_buf(&mut self.unread).await {
                Ok(0) | Err(_) => return,
                Ok(bytes) => self.connection.received.add(bytes as u64),
            }
        }
        std::future::pending().await
    }
}

impl<S> Socket<S> {
    /// Counts what a write has written. If it is pending, checks whether the client has stalled.
    fn count(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let connection = &self.connection;
        let others_wait = || connection.accounts.responses.blocks_a_request();
        match &written {
            Poll::Ready(Ok(bytes)) => connection.sent.add(*bytes as u64),
            Poll::Pending if self.stall.poll(context, [connection.sent.get(); 2], others_wait) => {
                connection.clients.stalled.add(1);
                return Poll::Ready(Err(io::Error::other(
                    "the client does not read its responses",
                )));
            }
            _ => {}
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
        if !self.unread.is_empty() {
            let length = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..length]);
            self.unread.advance(length);
            return Poll::Ready(Ok(()));
        }
        let (credit, before) = (self.credit.load(Ordering::Relaxed), buffer.filled().len());
        if credit == 0 {
            return Poll::Pending;
        }
        ready!(Pin::new(&mut self.inner).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        self.credit.store(credit.saturating_sub(bytes), Ordering::Relaxed);
        self.connection.received.add(bytes as u64);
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
        self.stall = Stall::default();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
