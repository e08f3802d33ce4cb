//! Checks the headers of gRPC messages as soon as they arrive.
//!
//! A header contains the length of its message. If that length is corrupt, this node could wait for
//! megabytes that never come, and would read the peer's later heartbeats as parts of the same
//! message. The checksum of the message would detect this too late, so each header has its own
//! checksum.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use balsa_panics::CatchDrop;
use balsa_proto::checksummed::{self, CHECKSUM_BYTES, ChecksumError, HEAD_BYTES};
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// The size of a header and its checksum.
const HEADER_BYTES: usize = HEAD_BYTES + CHECKSUM_BYTES;

/// A request body that fails at the first corrupt header.
pub(crate) struct CheckedHeaders<B> {
    body: CatchDrop<B>,
    headers: HeaderCheck,
}

/// The parser's state: how much of the current header or message has arrived.
#[derive(Default)]
struct HeaderCheck {
    /// The part of the header that has arrived.
    head: [u8; HEADER_BYTES],
    filled: usize,
    /// The bytes of the current message that are still missing.
    left: usize,
}

impl<B> CheckedHeaders<B> {
    pub(crate) fn new(body: B) -> CheckedHeaders<B> {
        CheckedHeaders { body: CatchDrop::new(body), headers: HeaderCheck::default() }
    }
}

impl<B> Body for CheckedHeaders<B>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin,
{
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some(frame) = ready!(Pin::new(&mut *self.body).poll_frame(context)) else {
            return Poll::Ready(None);
        };
        let frame = frame.map_err(Into::into)?;
        if let Some(bytes) = frame.data_ref() {
            self.headers.check(bytes).map_err(tonic::Status::from)?;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl HeaderCheck {
    /// Checks the headers in the next bytes of the stream. A header may be split across several
    /// calls.
    fn check(&mut self, mut bytes: &[u8]) -> Result<(), ChecksumError> {
        while !bytes.is_empty() {
            if self.left > 0 {
                let passed = self.left.min(bytes.len());
                self.left -= passed;
                bytes = &bytes[passed..];
                continue;
            }

            let taken = (HEADER_BYTES - self.filled).min(bytes.len());
            self.head[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
            self.filled += taken;
            bytes = &bytes[taken..];
            if self.filled == HEADER_BYTES {
                self.filled = 0;
                self.left = self.length()?;
            }
        }

        Ok(())
    }

    /// Checks the complete header. Returns the length of its message.
    fn length(&self) -> Result<usize, ChecksumError> {
        let [a, b, c, d, e, checksum @ ..] = self.head;
        checksummed::check_head([a, b, c, d, e], checksum)?;
        let bytes = u32::from_be_bytes([b, c, d, e]) as usize;
        bytes.checked_sub(CHECKSUM_BYTES).ok_or(ChecksumError::TooShort { bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_reader_of_a_body_learns_that_a_header_is_damaged() {
        let mut damaged = stream(&[10]);
        damaged[2] ^= 1;
        let mut body =
            tonic::body::Body::new(CheckedHeaders::new(SingleChunkBody(Some(damaged.into()))));
        let ended = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        let status = ended.expect("the body yields a frame").expect_err("the frame is an error");
        assert!(balsa_proto::checksum_error(&status).is_some(), "{status:?}");
    }

    /// A body that arrives as one chunk.
    struct SingleChunkBody(Option<Bytes>);

    impl Body for SingleChunkBody {
        type Data = Bytes;
        type Error = Box<dyn std::error::Error + Send + Sync>;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
        }
    }

    /// A stream with messages of these lengths.
    fn stream(lengths: &[usize]) -> Vec<u8> {
        let mut stream = Vec::new();
        for length in lengths {
            let head = checksummed::head((CHECKSUM_BYTES + length) as u32);
            stream.extend(head);
            stream.extend(checksummed::head_checksum(head).to_le_bytes());
            stream.extend(std::iter::repeat_n(0xa5, *length));
        }
        stream
    }

    #[test]
    fn valid_messages_pass_however_they_are_split() {
        let stream = stream(&[0, 1, 300, 4, 70_000]);
        for chunk_bytes in [1, 2, 3, 7, 64, 1000, stream.len()] {
            let mut headers = HeaderCheck::default();
            assert!(
                stream.chunks(chunk_bytes).all(|bytes| headers.check(bytes).is_ok()),
                "{chunk_bytes}"
            );
            assert_eq!((headers.filled, headers.left), (0, 0));
        }
    }

    #[test]
    fn a_flipped_bit_in_a_header_is_detected_before_the_message() {
        let stream = stream(&[10, 20]);
        for (first, end) in [(0, HEADER_BYTES), (HEADER_BYTES + 10, 2 * HEADER_BYTES + 10)] {
            for bit in 8 * first..8 * end {
                let mut damaged = stream.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                let rejected = HeaderCheck::default().check(&damaged[..end]);
                assert!(rejected.is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn a_message_without_room_for_its_checksum_is_rejected() {
        let head = checksummed::head(3);
        let bytes = [&head[..], &checksummed::head_checksum(head).to_le_bytes()].concat();
        assert_eq!(HeaderCheck::default().check(&bytes), Err(ChecksumError::TooShort { bytes: 3 }));
    }
}
