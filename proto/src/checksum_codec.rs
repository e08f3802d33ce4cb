//! The gRPC codec that adds and checks the checksums of [`checksummed`].

use std::error::Error as _;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::checksummed::{self, CHECKSUM_BYTES, ChecksumError, StreamChecksum};

/// A buffer that is larger than this, in bytes, is not reused.
const KEPT_BYTES: usize = 1 << 20;

/// The codec of a service whose messages have checksums.
#[derive(Debug)]
pub struct ChecksumCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ChecksumCodec<T, U> {
    fn default() -> ChecksumCodec<T, U> {
        ChecksumCodec(PhantomData)
    }
}

impl<T, U> Codec for ChecksumCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ChecksumEncoder<T>;
    type Decoder = ChecksumDecoder<U>;

    fn encoder(&mut self) -> ChecksumEncoder<T> {
        ChecksumEncoder {
            checksum: StreamChecksum::default(),
            buffer: Vec::new(),
            messages: PhantomData,
        }
    }

    fn decoder(&mut self) -> ChecksumDecoder<U> {
        ChecksumDecoder { checksum: StreamChecksum::default(), messages: PhantomData }
    }
}

/// The checksum error that ended a call or stream on this side. `None` if it ended for another
/// reason, also if the other side reported a checksum error.
pub fn checksum_error(status: &Status) -> Option<ChecksumError> {
    status.source()?.downcast_ref().copied()
}

/// Encodes the messages of a stream with their checksums.
pub struct ChecksumEncoder<T> {
    checksum: StreamChecksum,
    /// The encoded message. Its checksum must be written before it.
    buffer: Vec<u8>,
    messages: PhantomData<T>,
}

impl<T> fmt::Debug for ChecksumEncoder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChecksumEncoder").field("checksum", &self.checksum).finish_non_exhaustive()
    }
}

impl<T: Message> Encoder for ChecksumEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.buffer.clear();
        message.encode(&mut self.buffer).expect("a vector has room for any message");
        let bytes = 2 * CHECKSUM_BYTES + self.buffer.len();
        let Ok(length) = u32::try_from(bytes) else {
            return Err(Status::resource_exhausted("a message above 4 GB cannot be sent"));
        };

        out.reserve(bytes);
        out.put_u32_le(checksummed::head_checksum(checksummed::head(length)));
        out.put_u32_le(self.checksum.next(&self.buffer));
        out.put_slice(&self.buffer);

        if self.buffer.capacity() > KEPT_BYTES {
            self.buffer = Vec::new();
        }
        Ok(())
    }
}

/// Checks and decodes the messages of a stream.
#[derive(Debug)]
pub struct ChecksumDecoder<U> {
    checksum: StreamChecksum,
    messages: PhantomData<U>,
}

impl<U: Message + Default> Decoder for ChecksumDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, checksummed: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The checksum of the header was compared earlier, if at all. Now the length is certainly
        // right.
        if checksummed.remaining() < CHECKSUM_BYTES {
            return Err(ChecksumError::TooShort { bytes: checksummed.remaining() }.into());
        }
        checksummed.advance(CHECKSUM_BYTES);

        // The message is contiguous, so the chunk is the whole message.
        self.checksum.open(checksummed.chunk())?;
        checksummed.advance(CHECKSUM_BYTES);

        let message = U::decode(checksummed)
            .map_err(|error| Status::invalid_argument(format!("not a peer's message: {error}")))?;
        Ok(Some(message))
    }
}

/// The status of a call or stream that ended with a checksum error.
impl From<ChecksumError> for Status {
    fn from(checksum: ChecksumError) -> Status {
        let mut status = Status::data_loss(checksum.to_string());
        status.set_source(Arc::new(checksum));
        status
    }
}
