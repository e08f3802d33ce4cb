//! The checksum of each message between nodes.
//!
//! Messages between nodes become part of a replicated log, where a flipped bit would stay forever.
//! TCP's checksum is too weak to rule that out, and is not end-to-end across proxies. So each
//! message carries its own checksum:
//!
//! ```text
//!   checksum, 4 bytes, little-endian │ the message in protobuf
//! ```
//!
//! The checksum is the CRC32C of the message, continued from the previous message in the same
//! direction of the same stream, and from 0 for the first one. So if a message in the middle of a
//! stream is lost, the next one has a wrong checksum. The receiver compares it before it decodes
//! the message. After one wrong checksum, the rest of the stream cannot be used.
//!
//! With the feature `grpc`, `ChecksumCodec` does this for whole services. gRPC prefixes each
//! message with a header that holds its length. With a corrupt length, a receiver would wait for
//! bytes that never come, so the header has its own checksum, which is verified as soon as it
//! arrives:
//!
//! ```text
//!   gRPC's header: 0, length (4 bytes) │ checksum of the header │ checksum │ the message
//! ```

use std::error::Error;
use std::fmt;

/// The length of a checksum, in bytes.
pub const CHECKSUM_BYTES: usize = 4;

/// The length of gRPC's message header, in bytes.
pub const HEAD_BYTES: usize = 5;

/// gRPC's header of an uncompressed message with this length in bytes, checksums included.
pub fn head(bytes: u32) -> [u8; HEAD_BYTES] {
    let [a, b, c, d] = bytes.to_be_bytes();
    [0, a, b, c, d]
}

/// Compares gRPC's message header with the checksum that follows it.
///
/// # Errors
///
/// If they differ. Then the end of the message is not known.
pub fn check_head(
    head: [u8; HEAD_BYTES],
    checksum: [u8; CHECKSUM_BYTES],
) -> Result<(), ChecksumError> {
    let expected = u32::from_le_bytes(checksum);
    let found = head_checksum(head);
    if expected == found { Ok(()) } else { Err(ChecksumError::WrongChecksum { expected, found }) }
}

/// The checksum that follows gRPC's message header.
pub fn head_checksum(head: [u8; HEAD_BYTES]) -> u32 {
    crc32c::crc32c(&head)
}

/// The running checksum of one direction of a stream, at the sender or at the receiver.
#[derive(Clone, Debug, Default)]
pub struct StreamChecksum {
    /// The checksum of the last message.
    last: u32,
}

/// A message that is corrupt, or that does not follow the previous message of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChecksumError {
    /// It is shorter than a checksum.
    TooShort {
        /// Its length.
        bytes: usize,
    },
    /// The computed checksum is not the one that was sent.
    WrongChecksum {
        /// The checksum that was sent.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
}

impl StreamChecksum {
    /// Adds the next message and returns its checksum.
    pub fn next(&mut self, message: &[u8]) -> u32 {
        self.last = crc32c::crc32c_append(self.last, message);
        self.last
    }

    /// Checks the next received message, and returns it without its checksum.
    ///
    /// # Errors
    ///
    /// If the checksum is wrong. The rest of the stream cannot be used then.
    pub fn open<'a>(&mut self, checksummed: &'a [u8]) -> Result<&'a [u8], ChecksumError> {
        let Some((checksum, message)) = checksummed.split_first_chunk::<CHECKSUM_BYTES>() else {
            return Err(ChecksumError::TooShort { bytes: checksummed.len() });
        };
        let expected = u32::from_le_bytes(*checksum);
        let found = self.next(message);
        if expected != found {
            return Err(ChecksumError::WrongChecksum { expected, found });
        }
        Ok(message)
    }
}

impl fmt::Display for ChecksumError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChecksumError::TooShort { bytes } => {
                write!(f, "a message was truncated in transit: {bytes} bytes of it are left")
            }
            ChecksumError::WrongChecksum { expected, found } => write!(
                f,
                "a message was damaged in transit: its checksum is {found:08x}, not \
                 {expected:08x}"
            ),
        }
    }
}

impl Error for ChecksumError {}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksummed(checksum: &mut StreamChecksum, message: &[u8]) -> Vec<u8> {
        [&checksum.next(message).to_le_bytes(), message].concat()
    }

    #[test]
    fn a_message_round_trips() {
        let mut sender = StreamChecksum::default();
        let mut receiver = StreamChecksum::default();
        for message in [&b"one"[..], b"", b"three"] {
            let checksummed = checksummed(&mut sender, message);
            assert_eq!(receiver.open(&checksummed), Ok(message));
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let whole = checksummed(&mut StreamChecksum::default(), b"to be replicated");
        for bit in 0..8 * whole.len() {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let opened = StreamChecksum::default().open(&damaged);
            assert!(matches!(opened, Err(ChecksumError::WrongChecksum { .. })), "bit {bit}");
        }
    }

    #[test]
    fn a_missing_or_repeated_message_is_noticed() {
        let mut sender = StreamChecksum::default();
        let messages = [&b"one"[..], b"two", b"three"].map(|each| checksummed(&mut sender, each));
        for wrong in [[0, 2], [0, 0]] {
            let mut receiver = StreamChecksum::default();
            assert!(receiver.open(&messages[wrong[0]]).is_ok());
            assert!(receiver.open(&messages[wrong[1]]).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn every_flipped_bit_of_a_head_is_noticed() {
        let checksum = head_checksum(head(1000)).to_le_bytes();
        assert_eq!(check_head(head(1000), checksum), Ok(()));
        for bit in 0..8 * HEAD_BYTES {
            let mut damaged = head(1000);
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(check_head(damaged, checksum).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_message_without_a_whole_checksum_is_rejected() {
        let rejected =
            StreamChecksum::default().open(&[1, 2, 3]).expect_err("the message is too short");
        assert_eq!(rejected, ChecksumError::TooShort { bytes: 3 });
        assert!(rejected.to_string().contains("3 bytes"), "{rejected}");
    }
}
